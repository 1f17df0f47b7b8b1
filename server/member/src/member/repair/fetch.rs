//! The repair itself, before a member starts: gets an intact snapshot from the module `sources`, and installs it in the
//! place of the damaged state.

use std::sync::Arc;
use std::time::Instant;

use daymark_core::machine::unix_secs;
use daymark_storage::disk::{Disk, RealDisk};
use daymark_storage::snapshot::{self, Replacement};
use daymark_storage::wal::{self, Wal, WalOptions};

use super::notes::{DAMAGE_FILE, Notes};
use super::sources::{Asking, NoSnapshot};
use crate::background::disk_space::Directory;
use crate::bootstrap::identity;
use crate::bootstrap::pairing::Pairing;
use crate::bootstrap::start_error::{REPLACE, StartError};
use crate::config::Config;
use crate::member::{WAL_SEGMENT_BYTES, current_thread_runtime, storage, wal_dir};
use crate::peers::tls::PeerTls;

/// The other members are asked until none has made progress for so many election timeouts. They may be starting, too.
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
    let asking = Asking {
        identity,
        least: log.released().unwrap_or_default(),
        tls: tls.as_deref(),
        election: config.election,
        timeout: ELECTIONS_MAX * config.election,
    };
    let (received, vote) = match runtime.block_on(asking.fetch(sources, &mut replacement)) {
        Ok(fetched) => fetched,
        Err(NoSnapshot::Removed) => return Err(identity::removed(identity.member_id)),
        Err(failure) => return Err(not_repaired(&*disk, notes, damage, &failure)),
    };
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

/// Explains why there is no new state, and what is left of the old one.
fn not_repaired(disk: &dyn Disk, notes: &Notes, damage: &str, failure: &NoSnapshot) -> StartError {
    let (error, first) = match failure {
        NoSnapshot::Disk(error) => {
            let cause = format!("the state is damaged ({damage}), and an intact one cannot be stored: {error}");
            (cause, format!("{}, and start this member again", StartError::from(error.clone()).remedy))
        }
        other => {
            let cause = format!("the state is damaged ({damage}), and no other member has sent an intact one: {other}");
            (cause, "start the other members, and then this one again".to_owned())
        }
    };
    let second = match snapshot::exists(disk, notes.dir()) {
        Ok(false) => "this member has no state any more, so it cannot go on alone".to_owned(),
        _ => format!("to start with the state as it is, remove {}", notes.dir().join(DAMAGE_FILE).display()),
    };
    StartError::new(error, format!("{first}; {second}; else {REPLACE}"))
}
