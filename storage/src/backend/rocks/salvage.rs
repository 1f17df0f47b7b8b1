//! Finds the newest intact version of a copied or damaged database, for `daymark snapshot salvage`.
//!
//! RocksDB's manifest is a log of the changes to its set of tables. A copy of a running database often has a manifest
//! that names a table which was written after the tables were copied. Each prefix of the manifest is what a crash could
//! have left, so it describes a consistent, earlier database, which the Raft log may bring up to date.

use std::path::Path;

use super::copy::copy_file;
use super::{RocksBackend, RocksOptions};
use crate::backend::CopyMode;
use crate::disk::{Disk, OpenMode, replace_file};
use crate::error::{Result, StorageError};
use crate::scrub;

/// The manifest consists of blocks of records. A record begins with a checksum (4 bytes), a length (2) and a type (1).
const BLOCK_BYTES: usize = 32 << 10;
const RECORD_HEADER_BYTES: usize = 7;
/// So many prefixes are tried. A flush adds about ten records, and the tables of older versions are soon deleted.
const PREFIXES_MAX: usize = 64;

/// Creates a database in `to` that has the newest intact version of the one in `from`, which stays unchanged. Returns
/// what is wrong with the latest version, if an earlier one was taken.
pub fn copy_intact(disk: &dyn Disk, from: &Path, to: &Path) -> Result<Option<StorageError>> {
    let names = disk.list(from)?;
    let manifest = names.iter().filter(|name| name.starts_with("MANIFEST-")).max_by_key(|name| (name.len(), *name));
    let manifest =
        manifest.ok_or_else(|| StorageError::Lost { path: from.into(), what: "it has no manifest".into() })?;
    disk.create_dir_all(to)?;
    for name in names.iter().filter(|name| name.ends_with(".sst") || name.ends_with(".blob")) {
        // Not a hard link: an earlier version would reuse the names of later tables, and overwrite them.
        copy_file(disk, &from.join(name), &to.join(name))?;
    }
    replace_file(disk, to, "CURRENT", format!("{manifest}\n").as_bytes())?;
    let file = disk.open(&from.join(manifest), OpenMode::Read)?;
    let mut bytes = vec![0; file.len()? as usize];
    file.read_at(&mut bytes, 0)?;
    let check = |length: usize| {
        replace_file(disk, to, manifest, &bytes[..length])?;
        scrub::verify(&*RocksBackend::open_as(RocksOptions::new(to), CopyMode::ReadOnly)?)
    };
    let Err(fault) = check(bytes.len()) else { return Ok(None) };
    if fault.damaged_path().is_some()
        && record_starts(&bytes).into_iter().rev().take(PREFIXES_MAX).any(|at| check(at).is_ok())
    {
        return Ok(Some(fault));
    }
    Err(fault)
}

fn record_starts(manifest: &[u8]) -> Vec<usize> {
    let mut starts = Vec::new();
    for (number, block) in manifest.chunks(BLOCK_BYTES).enumerate() {
        let mut at = 0;
        while let Some(&[.., low, high, 1..=u8::MAX]) = block.get(at..at + RECORD_HEADER_BYTES) {
            starts.push(number * BLOCK_BYTES + at);
            at += RECORD_HEADER_BYTES + usize::from(u16::from_le_bytes([low, high]));
        }
    }
    starts
}
