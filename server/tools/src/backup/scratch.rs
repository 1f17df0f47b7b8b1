//! The directory into which `daymark backup` restores a state that no member will use.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::Context;

/// A directory that only its owner can read, and that is removed when dropped.
pub struct Scratch(PathBuf);

impl Scratch {
    /// Creates a new directory inside `parent`.
    pub fn create(parent: &Path) -> anyhow::Result<Self> {
        let path = parent.join(format!("daymark-verify-{:016x}", rand::random::<u64>()));
        let created = DirBuilder::new().mode(0o700).create(&path);
        created.with_context(|| format!("could not create a directory in {}: give --scratch-dir", parent.display()))?;
        Ok(Self(path))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            errln!("warning: could not remove {}, which may hold restored keys: {error}", self.0.display());
        }
    }
}
