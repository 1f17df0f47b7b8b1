//! Opens the snapshot that `daymark snapshot restore` or `status` reads. The snapshot may come from a file or from a
//! stream (a pipe or standard input). Reading a snapshot needs random access, so a stream is first copied to a
//! [`TemporaryFile`]. `daymark backup` and `daymark migrate` also use a `TemporaryFile` for snapshots that they
//! download.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, IsTerminal, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, OpenOptionsExt};
use std::path::Path;

use anyhow::{Context, ensure};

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
        return EtcdFile::open(path, checksum);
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

/// A temporary file that is unlinked right after its creation. The operating system frees the disk space when the file
/// is closed, even if the process crashes.
pub struct TemporaryFile(File);

impl TemporaryFile {
    /// Creates an empty file on the volume of `dir`. Creates `dir` too, if it is missing.
    pub fn create(dir: &Path) -> anyhow::Result<Self> {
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
    pub fn open(self, checksum: Checksum) -> anyhow::Result<(EtcdFile, Integrity)> {
        EtcdFile::open(Path::new(&format!("/proc/self/fd/{}", self.0.as_raw_fd())), checksum)
    }
}
