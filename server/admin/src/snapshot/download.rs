//! Downloads a snapshot with the `Snapshot` call, and verifies its SHA-256 on the way.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use aws_lc_rs::digest;
use daymark_client::Client;

use super::{Checksum, EtcdFile, Integrity};
use crate::{Context, Result};

const CHECKSUM_BYTES: usize = 32;

/// A function that writes a file piece by piece. Its arguments are the next piece and the number of bytes that are
/// still to come after it.
pub type PieceWriter<'a> = dyn FnMut(&[u8], u64) -> std::io::Result<()> + 'a;

/// Passes a snapshot of the member at `endpoint` to `write`, which works like a [`PieceWriter`]. Returns the version that
/// the member reports, which may be empty. If `write` blocks for long, another thread must run the client's connections.
pub async fn receive(
    client: &Client,
    endpoint: &str,
    mut write: impl FnMut(&[u8], u64) -> io::Result<()>,
) -> Result<String> {
    let mut tail = Tail::default();
    let each = |piece: bytes::Bytes, remaining: u64| write(&piece, remaining).map(|()| tail.add(&piece));
    let version = client.maintenance().snapshot(endpoint, each).await?;
    tail.check()?;
    Ok(version)
}

/// Downloads a snapshot of the member at `endpoint` into a temporary file in `$TMPDIR`, and opens it.
pub async fn download(client: &Client, endpoint: &str) -> Result<EtcdFile> {
    let file = TemporaryFile::create(&std::env::temp_dir())?;
    receive(client, endpoint, |piece, _| file.write(piece)).await?;
    Ok(file.open(Checksum::Ignored)?.0)
}

/// A temporary file that is unlinked right after its creation. The operating system frees the disk space when the file
/// is closed, even if the process crashes.
pub struct TemporaryFile(File);

impl TemporaryFile {
    /// Creates an empty file on the volume of `dir`. Creates `dir` too, if it is missing.
    pub fn create(dir: &Path) -> Result<Self> {
        let path = dir.join(format!(".daymark-{:016x}", rand::random::<u64>()));
        let create = || {
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
            fs::remove_file(&path)?;
            io::Result::Ok(Self(file))
        };
        create().with_context(|| format!("could not create a temporary file in {}", dir.display()))
    }

    /// Appends bytes.
    pub fn write(&self, bytes: &[u8]) -> io::Result<()> {
        (&self.0).write_all(bytes).map_err(|error| io::Error::new(error.kind(), format!("temporary file: {error}")))
    }

    /// Opens the written bytes as a snapshot, like [`EtcdFile::open`].
    pub fn open(self, checksum: Checksum) -> Result<(EtcdFile, Integrity)> {
        Ok(EtcdFile::open(Path::new(&format!("/proc/self/fd/{}", self.0.as_raw_fd())), checksum)?)
    }
}

/// Hashes everything except the last bytes, which are the checksum.
struct Tail {
    hasher: digest::Context,
    bytes: u64,
    held: Vec<u8>,
}

impl Default for Tail {
    fn default() -> Self {
        Self { hasher: digest::Context::new(&digest::SHA256), bytes: 0, held: Vec::new() }
    }
}

impl Tail {
    fn add(&mut self, piece: &[u8]) {
        self.bytes += piece.len() as u64;
        self.held.extend_from_slice(piece);
        let done = self.held.len().saturating_sub(CHECKSUM_BYTES);
        self.hasher.update(&self.held[..done]);
        self.held.drain(..done);
    }

    fn check(self) -> Result<()> {
        require!(
            self.bytes % 512 == CHECKSUM_BYTES as u64,
            Corrupt,
            "sha256 checksum not found [bytes: {}]",
            self.bytes
        );
        require!(
            self.hasher.finish().as_ref() == self.held,
            Corrupt,
            "what was received is not what was sent: save it again"
        );
        Ok(())
    }
}
