//! Opens the snapshot that `daymark snapshot restore` or `status` reads. The snapshot may come from a file or from a
//! stream (a pipe or standard input). Reading a snapshot needs random access, so a stream is first copied to a
//! [`TemporaryFile`]. `daymark backup` and `daymark migrate` also use a `TemporaryFile` for snapshots that they
//! download.

use std::fs::{self, File};
use std::io::{self, IsTerminal, Read};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use anyhow::{Context, ensure};
pub use daymark_admin::snapshot::TemporaryFile;

use super::progress::Progress;
use super::reader::{Checksum, EtcdFile, Integrity};

/// Opens the snapshot at `path`, which is a file, a pipe, or `-` for standard input. A stream is copied to a temporary
/// file in `dir`. `checksum` says how to check the checksum at the end of the snapshot. Returns the snapshot, and
/// whether that checksum is verified.
pub fn open(path: &Path, dir: &Path, checksum: Checksum) -> anyhow::Result<(EtcdFile, Integrity)> {
    let mut stream: Box<dyn Read> = if path == Path::new("-") {
        ensure!(!io::stdin().is_terminal(), "standard input is a terminal: name a file");
        Box::new(io::stdin())
    } else if fs::metadata(path).is_ok_and(|found| found.file_type().is_fifo()) {
        Box::new(File::open(path).with_context(|| format!("could not open {}", path.display()))?)
    } else {
        let _progress = Progress::begin("checking", 0);
        return Ok(EtcdFile::open(path, checksum)?);
    };
    let copy = TemporaryFile::create(dir)?;
    let (progress, mut buffer) = (Progress::begin("reading", 0), vec![0; 1 << 20]);
    loop {
        match stream.read(&mut buffer) {
            Ok(0) => break,
            Ok(count) => {
                copy.write(&buffer[..count])?;
                progress.add(count as u64);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error).with_context(|| format!("could not read {}", path.display())),
        }
    }
    drop(progress);
    copy.open(checksum).with_context(|| format!("the snapshot from {}", path.display()))
}
