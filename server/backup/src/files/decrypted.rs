//! Reads an encrypted file at any offset, so that a restore needs no decrypted copy of a full backup. age encrypts
//! chunks of 64 KiB that can each be checked alone, and a restore reads the pages of a snapshot mostly in order.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use age::stream::StreamReader;
use daymark_admin::Result;
use daymark_storage::StorageError;
use daymark_storage::disk::DiskFile;
use parking_lot::Mutex;

use super::encryption::{Identities, Unreadable};

/// The content of an encrypted file. It cannot be written.
pub struct Decrypted {
    stream: Mutex<StreamReader<BufReader<File>>>,
    length: u64,
    path: PathBuf,
}

impl Decrypted {
    /// Opens the file at `path` with one of these keys.
    pub fn open(path: &Path, identities: &Identities) -> Result<Arc<dyn DiskFile>, Unreadable> {
        let file = File::open(path).map_err(|error| Unreadable::Failed(error.into()))?;
        let mut stream = identities.decrypt(BufReader::new(file))?;
        // This checks the last chunk, so a file that is cut short does not pass for a shorter one.
        let length = stream.seek(SeekFrom::End(0)).map_err(Unreadable::from_io)?;
        Ok(Arc::new(Self { stream: stream.into(), length, path: path.into() }))
    }

    fn refuse_change(&self) -> Result<(), StorageError> {
        Err(StorageError::io("writing", &self.path, io::ErrorKind::ReadOnlyFilesystem.into()))
    }
}

impl DiskFile for Decrypted {
    fn len(&self) -> Result<u64, StorageError> {
        Ok(self.length)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        let count = self.length.saturating_sub(offset).min(buffer.len() as u64) as usize;
        let mut stream = self.stream.lock();
        // Within the current chunk, a seek costs nothing.
        let read = stream.seek(SeekFrom::Start(offset)).and_then(|_| stream.read_exact(&mut buffer[..count]));
        read.map(|()| count).map_err(|error| {
            let cause = io::Error::other(Unreadable::from_io(error).into_error());
            StorageError::io("decrypting", &self.path, cause)
        })
    }

    fn write_at(&self, _: &[u8], _: u64) -> Result<(), StorageError> {
        self.refuse_change()
    }

    fn sync_data(&self) -> Result<(), StorageError> {
        self.refuse_change()
    }

    fn sync_all(&self) -> Result<(), StorageError> {
        self.refuse_change()
    }

    fn allocate(&self, _: u64) -> Result<(), StorageError> {
        self.refuse_change()
    }
}
