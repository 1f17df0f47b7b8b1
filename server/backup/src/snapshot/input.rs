//! Opens a snapshot from a file or a stream. Reading it needs random access, so a stream is first copied to a
//! [`TemporaryFile`].

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use daymark_admin::snapshot::{Checksum, EtcdFile, Integrity, TemporaryFile};
use daymark_admin::{Context, Progress, Result};
use parking_lot::Mutex;

use crate::event::{Event, Meter, Stage};

/// Where a snapshot comes from.
#[derive(Clone)]
pub struct Input {
    pub(crate) path: PathBuf,
    stream: Option<Arc<Mutex<dyn Read + Send>>>,
}

impl Input {
    /// A file or a named pipe.
    pub fn file(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into(), stream: None }
    }

    /// Any other stream, which messages call `name`. It can be opened only once.
    pub fn stream(name: &str, stream: impl Read + Send + 'static) -> Self {
        Self { path: name.into(), stream: Some(Arc::new(Mutex::new(stream))) }
    }

    /// Opens the snapshot, and returns whether its checksum is verified. A stream is copied to a temporary file in `dir`.
    pub fn open(&self, dir: &Path, checksum: Checksum, progress: &Progress<Event>) -> Result<(EtcdFile, Integrity)> {
        let path = &self.path;
        let copy = if let Some(stream) = &self.stream {
            self.copy(&mut *stream.lock(), dir, progress)?
        } else if fs::metadata(path).is_ok_and(|found| found.file_type().is_fifo()) {
            let mut pipe = File::open(path).with_context(|| format!("could not open {}", path.display()))?;
            self.copy(&mut pipe, dir, progress)?
        } else {
            let _meter = Meter::begin(progress, Stage::Checking, 0);
            return Ok(EtcdFile::open(path, checksum)?);
        };
        copy.open(checksum).with_context(|| format!("the snapshot from {}", path.display()))
    }

    fn copy(&self, stream: &mut dyn Read, dir: &Path, progress: &Progress<Event>) -> Result<TemporaryFile> {
        let copy = TemporaryFile::create(dir)?;
        let meter = Meter::begin(progress, Stage::Reading, 0);
        let mut buffer = vec![0; 1 << 20];
        loop {
            match stream.read(&mut buffer) {
                Ok(0) => return Ok(copy),
                Ok(count) => {
                    copy.write(&buffer[..count])?;
                    meter.add(count as u64);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error).with_context(|| format!("could not read {}", self.path.display())),
            }
        }
    }
}
