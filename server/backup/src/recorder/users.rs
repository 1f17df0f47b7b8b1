//! Saves each version of a store's users and roles that the recorder sees, see `files/users.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use daymark_admin::source::{self, auth_version_of};
use daymark_admin::{Context, Error, ErrorKind, Result, require, snapshot};
use daymark_api::daymark::v1::{ExportAuthResponse, ListedTenant, TenantAuthStatusResponse};
use daymark_client::{Client, ClientError, Refusal};
use futures_util::{StreamExt, stream};
use prost::Message;

use super::sieve::Sieve;
use super::{RETRY_PAUSE_MAX, Recorder};
use crate::event::RecorderEvent;
use crate::files::catalog::Catalog;
use crate::files::changes::pack;
use crate::files::users::{INITIAL, UNRECORDED, UsersFile};
use crate::time::Time;

/// A mark waits this long for new users, so that it names a version that is saved even if they change again at once.
const READ_WAIT: Duration = Duration::from_millis(500);
/// Concurrent `AuthStatus` calls to a cluster that cannot answer for all its tenants at once.
const STATUS_CALLS_MAX: usize = 32;

/// The users of one series. They are read on a thread, because that may take a whole snapshot.
pub(super) struct UserSaver {
    series: u32,
    /// The auth versions that have a file.
    saved: BTreeSet<u64>,
    /// The content of the files that could not be written yet.
    unwritten: BTreeMap<u64, Vec<u8>>,
    reading: Option<mpsc::Receiver<Result<ExportAuthResponse>>>,
    /// Chooses the member that is asked first for a snapshot.
    failures: usize,
    retry_at: Instant,
}

impl UserSaver {
    pub fn new(series: u32, catalog: &Catalog) -> Self {
        let mut saver = Self {
            series,
            saved: BTreeSet::new(),
            unwritten: BTreeMap::new(),
            reading: None,
            failures: 0,
            retry_at: Instant::now(),
        };
        saver.note_files(catalog);
        saver
    }

    /// Takes in a new listing, so that a lost file is saved again.
    pub fn note_files(&mut self, catalog: &Catalog) {
        self.saved = catalog.users(self.series).map(|file| file.auth_version).collect();
    }

    pub fn is_saved(&self, version: u64) -> bool {
        version <= INITIAL || self.saved.contains(&version)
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
            let file = UsersFile { series: self.series, auth_version: *entry.key(), time: Time::now() };
            recorder.place.write(&file.name(), |write| Ok(write(entry.get(), 0)?))?;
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
            let work = move || drop(sender.send(runtime.block_on(export(&client, &endpoints))));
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
        let table = table.context("could not read the users and roles")?;
        if !self.is_read(found) {
            while self.unwritten.values().map(Vec::len).sum::<usize>() > recorder.bounds.file_bytes_max {
                self.unwritten.pop_first();
            }
            self.unwritten.insert(found, pack(&ExportAuthResponse { header: None, ..table })?);
        }
        Ok(found.max(version))
    }
}

/// Calls a method of Daymark's Backup service. Returns `None` if the server lacks it.
async fn call<R: Message + Default>(client: &Client, method: &str) -> Result<Option<R>, ClientError> {
    match client.raw().read(&format!("/daymark.v1.Backup/{method}"), Bytes::new()).await {
        Err(error) if error.refusal() == Some(Refusal::Unimplemented) => Ok(None),
        response => R::decode(response?).map(Some).map_err(|_| ClientError::Protocol("an invalid response")),
    }
}

async fn export(client: &Client, endpoints: &[String]) -> Result<ExportAuthResponse> {
    if let Some(table) = call(client, "ExportAuth").await? {
        return Ok(table);
    }
    let endpoint = source::member_with(client, endpoints, &source::header(client).await?).await?;
    let mut sieve = Sieve::default();
    snapshot::receive(client, &endpoint, |piece, _| sieve.add(piece)).await?;
    let auth = sieve.auth()?;
    Ok(ExportAuthResponse {
        header: None,
        enabled: auth.is_enabled,
        auth_revision: auth.revision,
        users: auth.users.values().map(|record| Message::decode(&record[..])).collect::<Result<_, _>>()?,
        roles: auth.roles.values().map(|record| Message::decode(&record[..])).collect::<Result<_, _>>()?,
    })
}

/// The auth versions of the `listed` tenants, by id. A tenant is left out if the member cannot tell, for example because
/// it has just been deleted.
pub(super) async fn of_tenants(root: &Client, listed: &[ListedTenant]) -> Result<BTreeMap<u64, u64>, ClientError> {
    if listed.is_empty() {
        return Ok(BTreeMap::new());
    }
    if let Some(TenantAuthStatusResponse { tenants, .. }) = call(root, "TenantAuthStatus").await? {
        return Ok(tenants.iter().map(|it| (it.id, auth_version_of(it.auth_revision, it.enabled))).collect());
    }
    let ask = async |listed: &ListedTenant| -> Result<Option<(u64, u64)>, ClientError> {
        let Some((tenant, usage)) = listed.tenant.as_ref().zip(listed.usage.as_ref()) else { return Ok(None) };
        let status = match in_tenant(root, &tenant.name)?.auth().status().await {
            Err(error @ ClientError::Refused { .. }) if !error.is_retryable() => return Ok(None),
            status => status?,
        };
        let is_same = status.header.is_some_and(|header| header.cluster_id == usage.cluster_id);
        Ok(is_same.then(|| (tenant.id, auth_version_of(status.auth_revision, status.enabled))))
    };
    let mut responses = stream::iter(listed).map(&ask).buffer_unordered(STATUS_CALLS_MAX);
    let mut versions = BTreeMap::new();
    while let Some(version) = responses.next().await {
        versions.extend(version?);
    }
    Ok(versions)
}

/// A client of the tenant `name`, in whatever state that is.
pub(super) fn in_tenant(root: &Client, name: &str) -> Result<Client, ClientError> {
    Ok(root.in_tenant(name)?.as_host().aware_of_parts().aware_of_remains())
}
