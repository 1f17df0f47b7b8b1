//! Saves each version of a store's users and roles that the recorder sees, see `files/users.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use daymark_admin::source::{self, auth_version_of};
use daymark_admin::{Context, Error, ErrorKind, Result, require, users};
use daymark_api::daymark::v1::{ExportAuthResponse, ListedTenant, TenantAuthStatusResponse};
use daymark_client::{Client, ClientError, Refusal};
use prost::Message;

use super::{RETRY_PAUSE_MAX, Recorder, Series};
use crate::event::RecorderEvent;
use crate::files::catalog::Catalog;
use crate::files::changes::Position;
use crate::files::place::Place;
use crate::files::users::{INITIAL, UNRECORDED, UsersFile, digest_of};

/// A mark waits this long for new users, so that it names a version that is saved even if they change again at once.
const READ_WAIT: Duration = Duration::from_millis(500);

/// etcd sends a snapshot whenever a run begins, so that its users can be compared. Above this size, that would
/// make each incremental backup of a cron job as expensive as a full one.
const COMPARED_SNAPSHOT_BYTES_MAX: i64 = 64 << 20;

const UNREADABLE: &str = "could not read the users and roles";
const REPLACED: &str = "it is of another cluster, or this one was restored since";

/// The users of one series. They are read on a thread, because that may take a whole snapshot.
pub(super) struct UserSaver {
    series: u32,
    /// The auth versions that have a file.
    saved: BTreeSet<u64>,
    /// The digests of the latest versions.
    digests: BTreeMap<u64, u64>,
    /// The content of the files that could not be written yet.
    unwritten: BTreeMap<u64, ExportAuthResponse>,
    reading: Option<mpsc::Receiver<Result<ExportAuthResponse>>>,
    /// Chooses the member that is asked first for a snapshot.
    failures: usize,
    retry_at: Instant,
}

impl UserSaver {
    pub fn new(series: u32) -> Self {
        Self {
            series,
            saved: BTreeSet::new(),
            digests: BTreeMap::new(),
            unwritten: BTreeMap::new(),
            reading: None,
            failures: 0,
            retry_at: Instant::now(),
        }
    }

    /// Takes in a new listing, so that a lost file is saved again. So is a damaged file of the `current` version.
    pub fn note_files(&mut self, place: &Place, catalog: &Catalog, current: u64) -> Result<()> {
        let mut saved = BTreeSet::new();
        for file in catalog.users(self.series).rev() {
            self.digests.entry(file.auth_version).or_insert(file.digest);
            if file.auth_version != current || (!saved.contains(&current) && file.is_intact(place)?) {
                saved.insert(file.auth_version);
            }
        }
        self.digests.retain(|version, _| *version >= current);
        self.saved = saved;
        Ok(())
    }

    pub fn is_saved(&self, version: u64) -> bool {
        version <= INITIAL || self.saved.contains(&version)
    }

    /// Why the store cannot continue the series at `position`, even if it has the same keys.
    /// A cluster that was rebuilt or restored may have reached the same version with other passwords, or may
    /// yet reach one that a killed run has saved after its last mark.
    pub fn obstacle(&self, recorder: &Recorder, position: &Position) -> Result<Option<String>> {
        let version = recorder.auth_version()?;
        if let Some(why) = recorder.if_newly_protected(version, position)? {
            return Ok(Some(why));
        }
        let reached = self.digests.keys().copied().fold(position.marked_auth_version, u64::max);
        let Some(digest) = self.digests.get(&version).filter(|_| version >= reached) else {
            return Ok(if_older(version, reached));
        };
        let read = users::export_within(&recorder.client, &recorder.endpoints, COMPARED_SNAPSHOT_BYTES_MAX);
        let table = recorder.runtime.block_on(read).context(UNREADABLE)?;
        let differs = table.is_some_and(|table| {
            auth_version_of(table.auth_revision, table.enabled) == version && digest_of(&table) != *digest
        });
        Ok(differs.then(|| format!("{REPLACED} (its users differ)")))
    }

    /// Works towards saving `version`, which the store has just had. Returns it, or a later one that was read meanwhile.
    /// A failure is only reported, because the changes of keys must still be recorded.
    pub fn follow(&mut self, recorder: &Recorder, version: u64) -> u64 {
        // A version that is not read now may be lost, so a failed write does not delay reading.
        if Instant::now() < self.retry_at && (self.unwritten.is_empty() || self.is_read(version)) {
            return version;
        }
        let wait = if self.reading.is_some() { Duration::ZERO } else { READ_WAIT };
        let read = self.read(recorder, version, wait);
        let newest = *read.as_ref().unwrap_or(&version);
        if let Err(error) = read.and(self.write(recorder)) {
            self.retry_at = Instant::now() + RETRY_PAUSE_MAX.min(recorder.schedule.every);
            recorder.report(RecorderEvent::UpkeepFailed(error));
        }
        newest
    }

    /// Saves `version` or a later one. Fails if `deadline` passes first.
    pub fn finish(&mut self, recorder: &Recorder, version: u64, deadline: Option<Instant>) -> Result<()> {
        loop {
            let newest = self.read(recorder, version, READ_WAIT)?;
            if self.is_read(newest) {
                return self.write(recorder);
            }
            let has_time = deadline.is_none_or(|deadline| Instant::now() < deadline);
            require!(has_time, Incomplete, "the last changes of users and roles are missing");
        }
    }

    /// Writes the versions that have been read.
    pub fn write(&mut self, recorder: &Recorder) -> Result<()> {
        while let Some(entry) = self.unwritten.last_entry() {
            UsersFile::write(&recorder.place, self.series, entry.get())?;
            self.saved.insert(entry.remove_entry().0);
        }
        Ok(())
    }

    fn is_read(&self, version: u64) -> bool {
        self.is_saved(version) || self.unwritten.contains_key(&version)
    }

    /// Begins to read the users if `version` is new, and waits for them. Returns the newest version that is known.
    fn read(&mut self, recorder: &Recorder, version: u64, wait: Duration) -> Result<u64> {
        if self.reading.is_none() && !self.is_read(version) {
            let (sender, reading) = mpsc::channel();
            let runtime = recorder.runtime.clone();
            let client = recorder.client.clone();
            let mut endpoints = recorder.endpoints.clone();
            endpoints.rotate_left(self.failures % recorder.endpoints.len().max(1));
            let work = move || drop(sender.send(runtime.block_on(users::export(&client, &endpoints))));
            std::thread::Builder::new().name("users".into()).spawn(work)?;
            self.reading = Some(reading);
        }
        let table = match self.reading.as_ref().map(|reading| reading.recv_timeout(wait)) {
            None | Some(Err(RecvTimeoutError::Timeout)) => return Ok(version),
            Some(Err(RecvTimeoutError::Disconnected)) => {
                Err(Error::new(ErrorKind::Internal, "its thread has panicked"))
            }
            Some(Ok(table)) => table,
        };
        self.reading = None;
        let found = table.as_ref().map_or(UNRECORDED, |table| auth_version_of(table.auth_revision, table.enabled));
        // The snapshot of a member that lags has older users.
        self.failures += usize::from(found < version);
        let table = table.context(UNREADABLE)?;
        if !self.is_read(found) {
            while self.unwritten.values().map(Message::encoded_len).sum::<usize>() > recorder.bounds.file_bytes_max {
                self.unwritten.pop_first();
            }
            self.digests.entry(found).or_insert_with(|| digest_of(&table));
            self.unwritten.insert(found, table);
        }
        Ok(found.max(version))
    }
}

/// etcd 3.4 has no auth version, so its restores have the users of a full backup. A series therefore ends when
/// authentication is enabled, and none of its full backups can open later keys.
impl Recorder {
    /// Why a store with the auth version `version` cannot continue the series of `position`.
    pub(super) fn if_newly_protected(&self, version: u64, position: &Position) -> Result<Option<String>, ClientError> {
        let is_new = version == UNRECORDED && !position.is_cluster_protected && self.needs_login()?;
        Ok(is_new.then(|| "authentication is enabled, and its full backup may have it disabled".to_owned()))
    }

    /// Called before and after each full backup. Otherwise a protected etcd is not asked, because it logs each attempt.
    pub(super) fn note_disabled_login(&self, series: &mut Series) -> Result<()> {
        if series.auth_version() == UNRECORDED && series.pending.position.is_cluster_protected {
            series.pending.position.is_cluster_protected = self.needs_login()?;
        }
        Ok(())
    }

    /// Whether authentication is enabled. The refusal of a login without a name shows that.
    pub(super) fn needs_login(&self) -> Result<bool, ClientError> {
        match self.runtime.block_on(self.client.raw().read("/etcdserverpb.Auth/Authenticate", Bytes::new())) {
            Err(error) if error.refusal() == Some(Refusal::AuthNotEnabled) => Ok(false),
            Err(error) if error.refusal() != Some(Refusal::AuthenticationFailed) => Err(error),
            _ => Ok(true),
        }
    }
}

/// Why a store with the auth version `version` cannot continue after a mark with the version `marked`.
pub(super) fn if_older(version: u64, marked: u64) -> Option<String> {
    (version != UNRECORDED && version < marked).then(|| format!("{REPLACED} (its users are older)"))
}

/// The auth versions of the `listed` tenants, by id. A tenant is left out if the member cannot tell, for example because
/// it has just been deleted.
pub(super) async fn of_tenants(root: &Client, listed: &[ListedTenant]) -> Result<BTreeMap<u64, u64>, ClientError> {
    if listed.is_empty() {
        return Ok(BTreeMap::new());
    }
    let TenantAuthStatusResponse { tenants, .. } = source::call_backup(root, "TenantAuthStatus").await?;
    Ok(tenants.iter().map(|it| (it.id, auth_version_of(it.auth_revision, it.enabled))).collect())
}

/// A client of the tenant `name`, in whatever state that is.
pub(super) fn in_tenant(root: &Client, name: &str) -> Result<Client, ClientError> {
    Ok(root.in_tenant(name)?.as_host().aware_of_parts().aware_of_remains())
}
