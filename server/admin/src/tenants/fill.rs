//! The online restore: fills a tenant of a running cluster from a snapshot file of etcd or Daymark. Restores, moves and
//! splits use it.
//!
//! The data goes through the cluster's log in small batches, one after the other, so other tenants are served meanwhile.
//! No client sees the tenant before the last one, and a tenant that it replaces serves until then. A canceled restore
//! leaves an unfinished tenant, which the next one with that name deletes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use daymark_api::authpb;
use daymark_client::Client;
use daymark_client::tenant::{
    CreateTenantRequest, FillChange, FillLease, FillTenantRequest, MoveOrigin, Tenant, Tenants,
};
use daymark_state::apply::state::auth::StoredAuth;
use daymark_state::snapshot_writer::Lease;
use prost::Message;
use tokio::sync::mpsc;

use super::checks::check_client_names;
use super::profile::Profile;
use super::replacement::Replacement;
use super::sieve::Sieve;
use crate::snapshot::{Change, EtcdFile, NewestChanges, Numbering};
use crate::{Context, Error, ErrorKind, Progress, Result};

/// A batch has at most this many bytes, unless one pair has more. Larger batches would delay the writes of other tenants.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// A batch has at most this many changes, leases, users and roles.
const BATCH_ITEMS_MAX: usize = 1_000;
/// How long a batch is sent again while the cluster does not answer, as during a restart.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The tenant that a restore creates.
#[derive(Clone, Default)]
pub struct Destination {
    /// Its name.
    pub name: String,
    /// A tenant that replaces another one takes the settings and the layout of that one instead.
    pub profile: Profile,
    /// Whether a tenant with this name may exist. It is deleted once the new one is complete.
    pub replace: bool,
    /// Whether the cluster may have tenants although its authentication is off.
    pub allow_unprotected: bool,
    /// Set if it is the copy of a move.
    pub origin: Option<MoveOrigin>,
    /// If set, it gets only the keys of the part with this prefix.
    pub only: Option<bytes::Bytes>,
}

/// What a restore reports.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The cluster has stored `bytes` more, of at most about `total_bytes`.
    Sent { bytes: u64, total_bytes: u64 },
    /// The name or a client name has used later revisions, so the tenant continues at `revision`, without history.
    Raised { name: String, revision: i64 },
    /// The tenant keeps its current users, because those of the snapshot could give its clients more access.
    UsersKept { name: String },
    /// A lost tenant does not get these client names, which it lacked in the backup, and to which the backup's users
    /// would give access.
    ClientNamesWithheld { name: String, client_names: Vec<String> },
    /// A lost tenant keeps these client names, to which the users of a snapshot give access. A snapshot does not show
    /// whether the tenant had them then.
    ClientNamesUnchecked { name: String, client_names: Vec<String> },
}

/// Creates the tenant `destination` from `file`, without the file's alarms. Returns the tenant, and the revision at
/// which it continues. After a failure, deletes what it has created. `root` is a client of the cluster's root.
pub async fn fill(
    root: &Client,
    destination: &Destination,
    file: Arc<EtcdFile>,
    numbering: Numbering,
    progress: &Progress<Event>,
) -> Result<(Tenant, i64)> {
    stage(root, destination, file, numbering, progress).await?.finish().await
}

/// The first half of [`fill`]: sends all data, but changes nothing that a client can see.
pub async fn stage(
    root: &Client,
    destination: &Destination,
    file: Arc<EtcdFile>,
    numbering: Numbering,
    progress: &Progress<Event>,
) -> Result<Staged> {
    let Destination { name, profile, replace, allow_unprotected, origin, only } = destination.clone();
    let Profile { settings, shared_names, kamaji, layout, users, used_revision } = profile;
    let revision = file.revision()?;
    let mut bump_revision = numbering.bump(revision);
    if used_revision > 0 {
        // A watcher resumes one after its last revision, so that one has to be compacted, too.
        bump_revision = bump_revision.max(Numbering::RaiseTo(used_revision.saturating_add(2)).bump(revision));
    }
    require!(revision.checked_add(bump_revision).is_some(), InvalidArgument, "the raised revision is too large");
    // History would be sent only to be dropped if the revision is raised.
    let compact_revision = if bump_revision == 0 { file.compact_revision()?.max(0) } else { revision };
    let mut users = users.map_or_else(|| file.auth(), Ok)?;
    let sieve = only.map(|prefix| Sieve::new(prefix, None));
    let last = FillTenantRequest { finish: true, bump_revision, ..Default::default() };
    let request = CreateTenantRequest {
        name,
        settings: Some(settings),
        allow_unprotected,
        fill: true,
        compact_revision,
        replace,
        origin,
        kamaji,
        layout,
    };
    let tenant = root.tenants().create_with(request).await?;
    let mut staged =
        Staged { tenants: root.tenants(), tenant, revision, last, replacement: None, progress: progress.clone() };
    let sent = async {
        check_client_names(root, &staged.tenant, &shared_names).await?;
        if replace {
            let replacement = Replacement::begin(root, &destination.name, users.clone()).await?;
            if let Some(current) = replacement.kept_users().await? {
                users = current;
                progress.report(Event::UsersKept { name: destination.name.clone() });
            }
            staged.replacement = Some(replacement);
        }
        staged.last.auth_enabled = users.is_enabled;
        staged.last.auth_revision = users.revision;
        let total_bytes = file.reader.byte_len();
        let (full, mut batches) = mpsc::channel(1);
        let batcher = Batcher { full, sieve, batch: Default::default(), bytes: 0, items: 0 };
        let reading = tokio::task::spawn_blocking(move || batcher.read(&file, &users, compact_revision));
        while let Some(batch) = batches.recv().await {
            let bytes = batch.encoded_len() as u64;
            staged.send(batch).await?;
            progress.report(Event::Sent { bytes, total_bytes });
        }
        reading.await?
    };
    match sent.await {
        Ok(()) => Ok(staged),
        Err(error) => Err(staged.abandon(error).await),
    }
}

/// A tenant that has all its data, and does not serve yet.
#[must_use]
pub struct Staged {
    tenants: Tenants,
    /// The record after the latest batch.
    tenant: Tenant,
    /// The revision of the file.
    revision: i64,
    /// The request that completes the tenant.
    last: FillTenantRequest,
    replacement: Option<Replacement>,
    progress: Progress<Event>,
}

impl Staged {
    /// Lets the tenant serve. Returns it, and the revision at which it continues.
    pub async fn finish(mut self) -> Result<(Tenant, i64)> {
        if let Some(replacement) = &self.replacement
            && let Err(error) = replacement.check_unchanged().await
        {
            return Err(self.abandon(error).await);
        }
        // If this request was executed, the tenant serves, and the one that it has replaced is gone.
        self.send(self.last.clone())
            .await
            .context("the restore may be incomplete, which `daymark tenant list` shows")?;
        let revision = self.revision + self.last.bump_revision;
        // The cluster raises the revision further if the name has used it before. The restore is complete in any case.
        let listed = self.tenants.get(&self.tenant.name).await.ok().flatten();
        let compacted = listed.and_then(|listed| listed.usage).map_or(0, |usage| usage.compact_revision);
        if compacted > revision {
            self.progress.report(Event::Raised { name: self.tenant.name.clone(), revision: compacted });
        }
        Ok((self.tenant, revision.max(compacted)))
    }

    /// Deletes the unfinished tenant after `error`, and adds to `error` what has become of it.
    pub async fn abandon(self, error: Error) -> Error {
        let Tenant { name, id, .. } = &self.tenant;
        match self.tenants.delete_exactly(name, *id).await {
            Ok(_) => error.context("nothing was restored"),
            Err(_) => error
                .context(format!("nothing was restored; `daymark tenant delete {name} --unfinished` frees the space")),
        }
    }

    async fn send(&mut self, batch: FillTenantRequest) -> Result<()> {
        let batch = FillTenantRequest { id: self.tenant.id, version: self.tenant.version, ..batch };
        let begun = Instant::now();
        self.tenant = loop {
            match self.tenants.fill(batch.clone()).await {
                Err(error) if error.is_retryable() && begun.elapsed() < OUTAGE_MAX => {
                    tokio::time::sleep(RETRY_PAUSE).await
                }
                outcome => break outcome?,
            }
        };
        Ok(())
    }
}

/// Cuts a file into batches, on a thread that may block. It stops once nobody takes them.
struct Batcher {
    full: mpsc::Sender<FillTenantRequest>,
    sieve: Option<Sieve>,
    batch: FillTenantRequest,
    bytes: usize,
    items: usize,
}

impl Batcher {
    fn read(mut self, file: &EtcdFile, auth: &StoredAuth, compact: i64) -> Result<()> {
        let newest = NewestChanges::before(file, compact)?;
        let compact_of_file = file.compact_revision()?;
        file.changes(|change| {
            // etcd's tools raise the revision by adding a record with an empty key.
            if change.kv.key.is_empty() && change.at.main <= compact_of_file {
                Ok(())
            } else if change.at.main >= compact {
                self.add_change(change)
            } else if newest.contains(&change) && self.sieve.as_ref().is_none_or(|sieve| sieve.keeps(&change.kv.key)) {
                self.add(wire_change(change)?, |batch| &mut batch.compacted)
            } else {
                Ok(())
            }
        })?;
        if let Some(padding) = self.sieve.as_mut().and_then(Sieve::finish) {
            self.add(wire_change(padding)?, |batch| &mut batch.changes)?;
        }
        for Lease { id, ttl, remaining_ttl } in file.leases()? {
            self.add(FillLease { id, ttl, remaining_ttl }, |batch| &mut batch.leases)?;
        }
        for record in auth.roles.values() {
            self.add(authpb::Role::decode(&record[..])?, |batch| &mut batch.roles)?;
        }
        for record in auth.users.values() {
            self.add(authpb::User::decode(&record[..])?, |batch| &mut batch.users)?;
        }
        self.flush()?;
        Ok(file.check()?)
    }

    /// Adds the next change of the history.
    fn add_change(&mut self, change: Change) -> Result<()> {
        let Some(sieve) = &mut self.sieve else { return self.add(wire_change(change)?, |batch| &mut batch.changes) };
        sieve.pass(change).try_for_each(|change| self.add(wire_change(change)?, |batch| &mut batch.changes))
    }

    /// Adds `item` to a `list` of the next batch. A batch has only one list, so the cluster gets all items in this order.
    fn add<T: Message>(&mut self, item: T, list: fn(&mut FillTenantRequest) -> &mut Vec<T>) -> Result<()> {
        let bytes = item.encoded_len();
        if list(&mut self.batch).is_empty() || self.bytes + bytes > BATCH_BYTES_MAX || self.items == BATCH_ITEMS_MAX {
            self.flush()?;
        }
        list(&mut self.batch).push(item);
        self.bytes += bytes;
        self.items += 1;
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        if std::mem::take(&mut self.items) == 0 {
            return Ok(());
        }
        self.bytes = 0;
        let sent = self.full.blocking_send(std::mem::take(&mut self.batch));
        sent.map_err(|_| Error::new(ErrorKind::Internal, "the restore has ended"))
    }
}

fn wire_change(Change { at, mut kv, is_delete }: Change) -> Result<FillChange> {
    require!(
        is_delete || kv.mod_revision == at.main,
        Corrupt,
        "the record of revision {at} says it is of {}",
        kv.mod_revision
    );
    kv.mod_revision = at.main;
    Ok(FillChange { kv: Some(kv), sub: at.sub, deleted: is_delete })
}
