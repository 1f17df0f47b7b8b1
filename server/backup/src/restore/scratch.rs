//! The directory into which `daymark backup` restores a state that no member will use.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use daymark_admin::{Context, Progress, Result};

use crate::event::Event;

/// A directory that only its owner can read, and that is removed when dropped.
pub struct Scratch {
    path: PathBuf,
    progress: Progress<Event>,
}

impl Scratch {
    /// Creates a new directory inside `parent`.
    pub fn create(parent: &Path, progress: &Progress<Event>) -> Result<Self> {
        let path = parent.join(format!("daymark-verify-{:016x}", rand::random::<u64>()));
        let created = DirBuilder::new().mode(0o700).create(&path);
        created.with_context(|| format!("could not create a directory in {}: give --scratch-dir", parent.display()))?;
        Ok(Self { path, progress: progress.clone() })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            self.progress.report(Event::ScratchLeft { dir: self.path.clone(), error: error.into() });
        }
    }
}
