//! Decides when a series needs a full backup, and saves it on a thread while the watch continues.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use daymark_admin::{Context, Error, ErrorKind, Result, fail, source};
use daymark_api::etcdserverpb::ResponseHeader;
use daymark_client::history::{Fingerprint, Verdict};

use super::{Recorder, Series};
use crate::event::RecorderEvent;
use crate::files::catalog::{Catalog, Content, Entry};
use crate::files::sizes::Sizes;
use crate::snapshot::output::receive;
use crate::time::Time;

/// A restore reads all changes since a full backup. So the next full backup is due when the changes reach half the size
/// of the last full backup, but not before they reach this size.
const BYTES_BETWEEN_FULL_MIN: u64 = 256 << 20;

/// Whether a series needs a full backup, and why.
#[derive(Copy, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    #[default]
    None,
    /// The last one is old, or many changes follow it.
    Routine,
    /// There is none.
    ForRestore,
}

/// A full backup under way.
pub(super) struct FullBackup {
    pub entry: Entry,
    pub thread: JoinHandle<Result<Entry>>,
    /// The auth version of the cluster when the full backup began.
    auth_version: u64,
    /// The value of `Position::bytes_since_full` when the full backup began.
    bytes_since_full: u64,
}

impl Recorder {
    pub(super) fn need_of_full(&self, series: &Series) -> Need {
        let Some(full) = series.full else { return Need::ForRestore };
        let is_due = Time::now().since(full.time) >= self.schedule.full_every
            || series.pending.position.bytes_since_full >= BYTES_BETWEEN_FULL_MIN.max(full.bytes / 2);
        if is_due { Need::Routine } else { Need::None }
    }

    pub(super) fn begin_full_if_due(&mut self, series: &mut Series) -> Result<()> {
        if self.full.is_some() || self.need_of_full(series) == Need::None {
            return Ok(());
        }
        self.note_disabled_login(series)?;
        let bytes_since_full = series.pending.position.bytes_since_full;
        let Fingerprint { cluster_id, revision, .. } = series.fingerprint;
        let auth_version = series.auth_version();
        let entry = Entry { time: Time::now(), series: series.id, content: Content::Full { revision }, bytes: 0 };
        let (runtime, client, place) = (self.runtime.clone(), self.client.clone(), self.place.clone());
        let (endpoints, history, fingerprint) =
            (self.endpoints.clone(), self.history.clone(), series.fingerprint.clone());
        let header = ResponseHeader { cluster_id, revision, ..ResponseHeader::default() };
        let thread = std::thread::Builder::new().name("full backup".into()).spawn(move || {
            let endpoint = runtime.block_on(source::member_with(&client, &endpoints, &header))?;
            let bytes = place.write_with_note(&entry.name(), &[], |write| {
                runtime.block_on(receive(&client, &endpoint, write, &place.progress))?;
                match runtime.block_on(history.check(&fingerprint))? {
                    Verdict::Replaced(how) => fail!(Conflict, "the cluster was replaced meanwhile: {how}"),
                    Verdict::Same | Verdict::Compacted { .. } => Ok(()),
                }
            })?;
            Ok(Entry { bytes, ..entry })
        })?;
        series.pending.position.sizes.add_full(&entry);
        self.full = Some(FullBackup { entry, thread, auth_version, bytes_since_full });
        Ok(())
    }

    /// Waits for the full backup that is under way.
    pub(super) fn end_full(&mut self, series: &mut Series) -> Result<()> {
        let Some(FullBackup { entry: begun, thread, auth_version, bytes_since_full }) = self.full.take() else {
            return Ok(());
        };
        let entry = thread.join().map_err(|_| Error::new(ErrorKind::Internal, "its thread has panicked")).flatten();
        if entry.is_err() {
            // The member may refuse snapshots, for example because its disk is nearly full.
            self.endpoints.rotate_left(1);
            series.pending.position.sizes.remove_full(&begun);
        }
        let entry = entry.context("the full backup has failed")?;
        self.report(RecorderEvent::FullSaved { name: entry.name(), bytes: entry.bytes });
        if entry.series == series.id {
            let position = &mut series.pending.position;
            position.full_auth_version = auth_version;
            position.bytes_since_full = position.bytes_since_full.saturating_sub(bytes_since_full);
            position.sizes.add_full(&entry);
            series.full = Some(entry);
        }
        self.note_disabled_login(series)
    }

    /// The newest full backup of `series`, if the changes after it reach `revision` and none of these files is truncated.
    pub(super) fn full_leading_to(
        &self,
        catalog: &Catalog,
        series: u32,
        revision: i64,
        sizes: &mut Sizes,
    ) -> Option<Entry> {
        sizes.note_files(catalog, series, self.full.as_ref().map(|full| &full.entry));
        let full = catalog.full_backups(series).pop().filter(|full| catalog.span_of(full).to_revision >= revision);
        // A file that cannot be fetched must not stop the backup. The audit reports it.
        full.filter(|full| !sizes.check(&self.place, catalog, full).is_err_and(|it| it.kind() == ErrorKind::Corrupt))
    }

    /// Waits until no full backup is under way. Returns false if `deadline` passes first.
    pub(super) fn wait_for_full(&self, deadline: Option<Instant>) -> bool {
        while self.full.as_ref().is_some_and(|full| !full.thread.is_finished()) {
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return false;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        true
    }
}
