//! `daymark snapshot save`: saves the state of a running member, and checks it while it arrives.

use std::io::Write;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use clap::Args;
use daymark_storage::disk::{Disk, RealDisk};
use sha2::{Digest, Sha256};
use tokio::runtime::{Builder, Runtime};

use super::cli::Form;
use super::output::Output;
use super::progress::Progress;
use super::status::size;
use crate::client_flags::ClientFlags;

const CHECKSUM_BYTES: usize = 32;

#[derive(Args, Clone, Debug)]
pub struct SaveArgs {
    /// The output: a file, which is replaced, a pipe, or - for standard output.
    file: PathBuf,
    #[command(flatten)]
    reach: ClientFlags,
    /// Without effect, as with etcdctl.
    #[arg(short, long, hide = true, value_enum, default_value = "simple")]
    write_out: Form,
}

/// Saves a snapshot.
pub fn save(args: &SaveArgs) -> anyhow::Result<()> {
    args.reach.check_one_member()?;
    let output = Output::open(&args.file)?;
    let version = match fetch(args, &output) {
        Ok(version) => version,
        Err(error) => {
            output.discard();
            return Err(error);
        }
    };
    // The snapshot itself may go to standard output.
    let is_file = output.dir().is_some();
    let tell = |line: String| if is_file { println!("{line}") } else { eprintln!("{line}") };
    output.keep()?;
    tell(format!("Snapshot saved at {}", args.file.display()));
    if !version.is_empty() {
        tell(format!("Server version {version}"));
    }
    Ok(())
}

/// Receives the snapshot. Returns the version of the member.
fn fetch(args: &SaveArgs, output: &Output) -> anyhow::Result<String> {
    // The connection has its own thread, because it must answer the member while this thread waits for the
    // disk or for the reader of a pipe.
    let connection = runtime()?;
    let client = {
        let _inside = connection.enter();
        args.reach.client()?
    };
    std::thread::spawn(move || connection.block_on(std::future::pending::<()>()));
    let (mut file, mut tail, mut begun) = (output.writer(), Tail::default(), false);
    let progress = Progress::begin("saving", 0);
    let each = |piece: bytes::Bytes, remaining: u64| -> std::io::Result<()> {
        if !std::mem::replace(&mut begun, true) {
            let all = piece.len() as u64 + remaining;
            progress.set_length(all);
            check_disk_space(output, all)?;
        }
        file.write_all(&piece)?;
        tail.add(&piece);
        progress.add(piece.len() as u64);
        Ok(())
    };
    let maintenance = client.maintenance();
    let answer = runtime()?.block_on(async {
        let answer = maintenance.snapshot(args.reach.endpoint()?, each);
        match args.reach.limit() {
            None => Ok(answer.await),
            Some(limit) => tokio::time::timeout(limit, answer)
                .await
                .with_context(|| format!("no snapshot within the {limit:?} of --command-timeout")),
        }
    });
    let version =
        answer?.map_err(|error| args.reach.explain(error, "only a user with the role root may save the state"))?;
    tail.check()?;
    Ok(version)
}

fn runtime() -> std::io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

/// Fails early if the disk has too little space.
fn check_disk_space(output: &Output, bytes: u64) -> std::io::Result<()> {
    let Some(dir) = output.dir() else { return Ok(()) };
    // If the free space is not known, the writes will fail.
    let free = RealDisk::new().free_bytes(dir).unwrap_or(u64::MAX);
    if free >= bytes {
        return Ok(());
    }
    let text = format!("the snapshot has {}, and {} are free in {}", size(bytes), size(free), dir.display());
    Err(std::io::Error::new(std::io::ErrorKind::StorageFull, text))
}

/// Hashes everything except the last bytes, which are the checksum.
#[derive(Default)]
struct Tail {
    hasher: Sha256,
    bytes: u64,
    held: Vec<u8>,
}

impl Tail {
    fn add(&mut self, piece: &[u8]) {
        self.bytes += piece.len() as u64;
        self.held.extend_from_slice(piece);
        let done = self.held.len().saturating_sub(CHECKSUM_BYTES);
        self.hasher.update(&self.held[..done]);
        self.held.drain(..done);
    }

    fn check(self) -> anyhow::Result<()> {
        ensure!(self.bytes % 512 == CHECKSUM_BYTES as u64, "sha256 checksum not found [bytes: {}]", self.bytes);
        ensure!(self.hasher.finalize()[..] == self.held[..], "what was received is not what was sent: save it again");
        Ok(())
    }
}
