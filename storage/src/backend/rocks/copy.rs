//! The fallback for checkpoints on file systems that refuse hard links. RocksDB creates a checkpoint by linking its
//! files, and falls back to copying them only if linking fails with EXDEV or ENOTSUP. If linking fails with another
//! error, `RocksBackend::checkpoint` calls [`copy_database`].

use std::fs;
use std::path::Path;

use crate::disk::{Disk, OpenMode};
use crate::error::{Result, StorageError};

/// Bytes per write.
const COPY_BYTES: usize = 1 << 20;

/// The file that names the manifest, which lists all tables.
const CURRENT: &str = "CURRENT";

/// Whether `message`, the text of a RocksDB error, says that a hard link failed for a reason other than a full disk.
pub(super) fn is_link_refused(message: &str) -> bool {
    message.contains("while link file") && !super::errors::is_full(message)
}

/// Tests whether files of the database in `from` can be linked into the directory `to`. The test creates `to` and
/// removes it again.
pub(super) fn can_link(disk: &dyn Disk, from: &Path, to: &Path) -> Result<bool> {
    disk.create_dir_all(to)?;
    let is_linked = fs::hard_link(from.join(CURRENT), to.join(CURRENT)).is_ok();
    disk.remove_dir(to)?;
    Ok(is_linked)
}

/// Copies the open database in the directory `from` to the new directory `to`. The copy contains everything that was
/// flushed before the call. The caller must keep RocksDB from removing files meanwhile.
pub(super) fn copy_database(disk: &dyn Disk, from: &Path, to: &Path) -> Result<()> {
    disk.create_dir_all(to)?;
    // Copy the manifest first, because every table in it is complete and tables never change. Newer
    // tables may be copied as well, but nothing refers to them.
    copy_file(disk, &from.join(CURRENT), &to.join(CURRENT))?;
    let list = read_name(disk, &to.join(CURRENT))?;
    copy_file(disk, &from.join(&list), &to.join(&list))?;
    let names = disk.list(from)?.into_iter();
    let tables: Vec<_> = names.filter(|name| name.ends_with(".sst")).collect();
    let mut bytes = 0;
    for name in &tables {
        bytes += disk.open(&from.join(name), OpenMode::Read)?.len()?;
    }
    if !disk.has_space(to, bytes) {
        return Err(StorageError::Full { path: to.into() });
    }
    for name in tables {
        copy_file(disk, &from.join(&name), &to.join(&name))?;
    }
    disk.sync_dir(to)
}

pub(super) fn copy_file(disk: &dyn Disk, from: &Path, to: &Path) -> Result<()> {
    let (source, copy) = (disk.open(from, OpenMode::Read)?, disk.open(to, OpenMode::CreateNew)?);
    let (mut buffer, mut at) = (vec![0; COPY_BYTES], 0);
    loop {
        let count = source.read_at(&mut buffer, at)?;
        if count == 0 {
            return copy.sync_all();
        }
        copy.write_at(&buffer[..count], at)?;
        at += count as u64;
    }
}

fn read_name(disk: &dyn Disk, path: &Path) -> Result<String> {
    let mut bytes = [0; 256];
    let count = disk.open(path, OpenMode::Read)?.read_at(&mut bytes, 0)?;
    let name = std::str::from_utf8(&bytes[..count]).ok().and_then(|text| text.strip_suffix('\n'));
    name.map(str::to_owned).ok_or_else(|| StorageError::corrupt(path, 0, "it names no file"))
}
