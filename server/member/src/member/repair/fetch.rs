//! The repair itself, before a member starts: asks the other members in turn for a snapshot, and installs the first
//! intact one in the place of the damaged state.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use daymark_core::machine::unix_secs;
use daymark_state::apply::state::members::MEMBERSHIP;
use daymark_storage::backend::rocks::{RocksBackend, RocksOptions};
use daymark_storage::backend::{Backend, CopyMode};
use daymark_storage::disk::{Disk, RealDisk};
use daymark_storage::snapshot::{Received, Replacement};
use daymark_storage::wal::{self, Identity, Vote, Wal, WalOptions};

use super::notes::{DAMAGE_FILE, Notes, Peer};
use crate::background::disk_space::Directory;
use crate::bootstrap::pairing::Pairing;
use crate::bootstrap::start_error::{REPLACE, StartError};
use crate::config::Config;
use crate::member::{WAL_SEGMENT_BYTES, current_thread_runtime, storage, wal_dir};
use crate::peers::connect::dial_url;
use crate::peers::tls::PeerTls;

/// For how many election timeouts the other members are asked, once in each. They may be starting, too.
const ELECTIONS_MAX: u32 = 60;

/// Replaces the state, in which `damage` was found. Changes nothing if the log is damaged or does not belong to it.
pub(super) fn replace_state(config: &Config, notes: &Notes, damage: &str) -> Result<(), StartError> {
    let (disk, wal_dir): (Arc<dyn Disk>, _) = (Arc::new(RealDisk::new()), wal_dir(config));
    // The start explains a missing log.
    let Some(identity) = Wal::identity_on_disk(&*disk, &wal_dir)? else { return Ok(()) };
    let _lock = storage::lock_data_dir(&*disk, &config.data_dir)?;
    let sources = notes.sources(config);
    if config.force_new_cluster || sources.is_empty() {
        return Ok(notes.clear_damage()?);
    }
    let pairing = Pairing::new(&*disk, &config.data_dir, &wal_dir);
    pairing.check(identity)?;
    let options =
        WalOptions { segment_bytes: WAL_SEGMENT_BYTES, salt: rand::random(), ..WalOptions::new(&wal_dir, identity) };
    let (log, worker, _) = Wal::open(disk.clone(), options)?;
    pairing.adopt_log(identity)?;
    // Whoever waits for the log gets its error.
    let worker = wal::run(worker, drop);
    let volume_bytes = disk.volume_bytes(notes.dir()).unwrap_or(u64::MAX);
    let reserve_bytes = Directory::on_volume(notes.dir().into(), volume_bytes).reserve_bytes;
    let mut replacement = Replacement::new(disk.clone(), notes.dir(), reserve_bytes);
    let tls = config.peer_tls.as_ref().map(PeerTls::open).transpose()?;
    let runtime = current_thread_runtime().map_err(|error| StartError::new(error, "see the limits of this process"))?;

    tracing::warn!(damage, "repairing the state: asking the other members for a snapshot");
    let begun = Instant::now();
    let fetched = runtime.block_on(fetch(config, identity, sources, tls.as_deref(), &log, &mut replacement));
    let (received, vote) = fetched.map_err(|why| {
        let note = notes.dir().join(DAMAGE_FILE);
        StartError::new(
            format!("the state is damaged ({damage}), and no other member has sent an intact one: {why}"),
            format!(
                "start the other members, and then this one again; to start with the state as it is, remove {}; else \
                 {REPLACE}",
                note.display()
            ),
        )
    })?;
    let (applied, bytes) = (received.manifest().applied, received.manifest().total_bytes());
    runtime.block_on(daymark_raft::fit_log(&log, applied, vote))?;
    drop(log);
    // The start opens the log again, so its lock must be free. A worker does not pass a panic on.
    let _ = worker.join();
    notes.add_repair(unix_secs())?;
    let kept = replacement.install(received)?.map(|path| path.display().to_string());
    notes.clear_damage()?;
    let (took_ms, remedy) = (begun.elapsed().as_millis() as u64, "check the disk; then remove the damaged files");
    tracing::warn!(%applied, bytes, took_ms, "damaged-files" = kept, remedy, "repaired the state");
    Ok(())
}

/// Returns an intact snapshot and the vote of its sender, or else why each of `sources` has sent none.
async fn fetch(
    config: &Config,
    identity: Identity,
    sources: Vec<Peer>,
    tls: Option<&PeerTls>,
    log: &Wal,
    replacement: &mut Replacement,
) -> Result<(Received, Vote), String> {
    let begun = Instant::now();
    // Why each has failed, and whether its snapshot was bad. It would send the same one again.
    let mut failures = vec![(String::new(), false); sources.len()];
    loop {
        for ((id, url), failure) in sources.iter().zip(&mut failures).filter(|(_, (_, is_bad))| !is_bad) {
            let fetched = match dial_url(url, tls).await {
                Ok(stream) => daymark_raft::fetch_state(stream, identity, *id, log, replacement).await,
                Err(error) => Err(error.to_string()),
            };
            let (why, is_bad) = match fetched.map(|vote| (replacement.verify(MEMBERSHIP, open), vote)) {
                Ok((Ok(received), vote)) => return Ok((received, vote)),
                Ok((Err(error), _)) => (format!("{url}: {error}"), true),
                Err(why) => (format!("{url}: {why}"), false),
            };
            if why != failure.0 {
                tracing::warn!(error = why, "a member has sent no intact snapshot for the repair");
            }
            *failure = (why, is_bad);
        }
        if failures.iter().all(|(_, is_bad)| *is_bad) || begun.elapsed() >= ELECTIONS_MAX * config.election {
            return Err(failures.into_iter().map(|(why, _)| why).collect::<Vec<_>>().join("; "));
        }
        tokio::time::sleep(config.election).await;
    }
}

fn open(dir: &Path) -> daymark_storage::Result<Arc<dyn Backend>> {
    Ok(RocksBackend::open_as(
        RocksOptions { memory_budget_bytes: 8 << 20, ..RocksOptions::new(dir) },
        CopyMode::ReadOnly,
    )?)
}
