//! [`Location`], which every operation takes: where the backups are, and what is needed to work with them.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use daymark_admin::{Progress, Result};
use tokio::runtime::Handle;

use crate::event::Event;
use crate::files::encryption::{Identities, Recipients};
use crate::files::place::Place;
use crate::snapshot::input::Input;
use crate::store::s3::StoreOptions;

/// In the location of a fleet's backups, this stands for the name of a cell.
pub const CELL: &str = "{cell}";

/// A directory or a bucket with backups, or a single snapshot. Each operation lists it anew.
#[derive(Clone)]
pub struct Location {
    text: String,
    input: Option<Input>,
    pub(crate) runtime: Handle,
    /// How a bucket is reached.
    pub store: StoreOptions,
    /// The public keys to which new files are encrypted.
    pub recipients: Option<Arc<Recipients>>,
    /// The private keys with which files are decrypted.
    pub identities: Arc<Identities>,
    /// Where temporary copies go. Default: `$TMPDIR`.
    pub scratch_dir: PathBuf,
    /// Receives the events of all operations, possibly from several threads at once.
    pub progress: Progress<Event>,
}

impl Location {
    /// `text` is a path, `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX` or `az://CONTAINER/PREFIX`. Connections run on
    /// `runtime`, which another thread has to drive while an operation blocks.
    pub fn new(text: impl Into<String>, runtime: Handle) -> Self {
        Self {
            text: text.into(),
            input: None,
            runtime,
            store: StoreOptions::default(),
            recipients: None,
            identities: Arc::default(),
            scratch_dir: std::env::temp_dir(),
            progress: Progress::default(),
        }
    }

    /// Makes restores read this snapshot instead, such as one from a stream.
    pub fn set_snapshot(&mut self, input: Input) {
        self.input = Some(input);
    }

    /// Whether this is a single snapshot, and not a continuous backup.
    pub fn is_snapshot(&self) -> bool {
        self.snapshot().is_some()
    }

    pub(crate) fn snapshot(&self) -> Option<Input> {
        let is_file = Path::new(&self.text).metadata().is_ok_and(|found| !found.is_dir());
        self.input.clone().or_else(|| is_file.then(|| Input::file(&self.text)))
    }

    pub(crate) fn place(&self) -> Result<Place> {
        let place = Place::open(&self.text, &self.store, &self.runtime, self.progress.clone())?;
        Ok(place.with_keys(self.recipients.clone(), self.identities.clone()))
    }

    pub(crate) fn has_cells(&self) -> bool {
        self.text.contains(CELL)
    }

    pub(crate) fn in_cell(&self, cell: &str) -> Self {
        Self { text: self.text.replace(CELL, cell), ..self.clone() }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
