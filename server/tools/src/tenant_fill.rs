//! The online restore: fills a tenant of a running cluster from a snapshot file of etcd or Daymark. `daymark tenant
//! restore`, `daymark tenant move` and the restore of a continuous backup use it.
//!
//! The data goes through the cluster's log in small parts, one after the other, so other tenants are served meanwhile.
//! No client sees the tenant before the last part, and a tenant that it replaces serves until then.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use bytes::Bytes;
use daymark_api::authpb;
use daymark_client::tenant::{
    CreateTenantRequest, FillChange, FillLease, FillTenantRequest, ListTenantsRequest, MoveOrigin, SharedName, Tenant,
    TenantLayout, TenantSettings, Tenants,
};
use daymark_client::{Client, ClientError};
use daymark_core::error::Error as ServerError;
use daymark_storage::mvcc::Revision;
use prost::Message;

use crate::blocking::Background;
use crate::client_flags::{ClientFlags, server_error};
use crate::etcd_snapshot::import::{LaterChanges, Numbering};
use crate::etcd_snapshot::progress::Progress;
use crate::etcd_snapshot::reader::{Change, EtcdFile};
use crate::etcd_snapshot::writer::Lease;
use crate::sieve::Sieve;
use crate::source::ENDED_LEASE_TTL_SECS;

/// A part has at most this many bytes, unless one pair has more. Larger parts would delay the writes of other tenants.
const PART_BYTES_MAX: usize = 256 << 10;
/// A part has at most this many changes, leases, users and roles.
const PART_ITEMS_MAX: usize = 1_000;
/// How long a part is sent again while the cluster does not answer, as during a restart.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A cluster of 0.3.0 does not know the revisions that a name has used. The tenant that is replaced there may make so
/// many more before the end of the restore.
const REPLACED_REVISIONS: i64 = 1_000_000_000;

/// The remedy for "permission denied" from the Tenants service.
const NEEDS_CLUSTER_ROOT: &str = "only root of the cluster manages tenants, and not with the certificate of a tenant";

/// Parts of the refusals of the Tenants service, and what the operator can do about each.
const REMEDIES: [(&str, &str); 8] = [
    ("the tenant is protected", "`daymark tenant update NAME --protected=false` does"),
    ("in version 0.4.0 or later", "`daymark status` shows which member is down or needs an upgrade"),
    ("(Unimplemented)", "this server has no tenants: it is etcd, or a Daymark that needs an upgrade"),
    ("a tenant is selected, but", "to move all of it into a tenant, give --from-cluster"),
    ("need authentication outside", "run `daymark auth enable` first, or accept that with --allow-unprotected"),
    ("needs all members to run", "`daymark status` shows which member is down or needs an upgrade"),
    ("with this name exists", "choose another name, or see it with `daymark tenant show`"),
    ("cannot also be a user", "issue a certificate with another common name, or delete that user"),
];

/// The tenant that a restore creates.
#[derive(Clone, Debug, Default)]
pub struct Destination {
    /// Its name.
    pub name: String,
    /// Its settings. A tenant that replaces another one takes the settings of that one instead.
    pub settings: TenantSettings,
    /// Whether a tenant with this name may exist. It is deleted once the new one is complete.
    pub replace: bool,
    /// Whether the cluster may have tenants although its authentication is off.
    pub allow_unprotected: bool,
    /// Those of its client names that may lead to another tenant. The others have to lead to this one.
    pub shared_names: Vec<String>,
    /// Set if it is the copy of a move.
    pub origin: Option<MoveOrigin>,
    /// Whether the Kamaji mode is to treat it as one of its own.
    pub kamaji: bool,
    /// Set if a fleet has split it. A tenant that replaces another one takes the layout of that one instead.
    pub layout: Option<TenantLayout>,
    /// If set, it gets only the keys of the part with this prefix.
    pub only: Option<Bytes>,
}

/// Creates the tenant `destination` from the snapshot `file` and the `later` changes. Returns the tenant, and the
/// revision at which it continues. After a failure, deletes what it has created.
///
/// `root` is a client of the cluster's root that belongs to `runtime`. This function blocks, so it must not be called
/// within [`Background::wait`]. The alarms of the snapshot are left out, and [`LaterChanges::check`] is not called.
pub(crate) fn fill(
    runtime: &Background,
    root: &Client,
    destination: &Destination,
    file: &EtcdFile,
    later: Option<&dyn LaterChanges>,
    numbering: Numbering,
) -> anyhow::Result<(Tenant, i64)> {
    // History would be sent only to be dropped if the revision is raised.
    let compact = match numbering {
        Numbering::Keep => file.compact_revision()?.max(0),
        _ => file.revision()?.max(later.map_or(0, LaterChanges::last_revision)),
    };
    let Destination { name, settings, replace, allow_unprotected, shared_names, origin, kamaji, layout, only } =
        destination.clone();
    let (tenants, settings, compact_revision) = (root.tenants(), Some(settings), compact);
    let request = CreateTenantRequest {
        name,
        settings,
        allow_unprotected,
        fill: true,
        compact_revision,
        replace,
        origin,
        kamaji,
        layout,
    };
    let tenant = runtime.wait(tenants.create_with(request))?;
    let sieve = only.map(|prefix| Sieve::new(prefix, None));
    let mut sender = Sender { runtime, tenants, tenant, sieve, part: Default::default(), part_bytes: 0, part_items: 0 };
    let checked = runtime.wait(check_client_names(root, &sender.tenant, &shared_names));
    let sent = checked.and_then(|()| send_all(&mut sender, file, later, compact, numbering));
    let revision = sent.map_err(|error| sender.abandon(error))?;
    // The cluster raises the revision further if the name has used it before. The restore is complete in any case.
    let listed = runtime.wait(sender.tenants.get(&destination.name)).ok().flatten();
    let compacted = listed.and_then(|listed| listed.usage).map_or(0, |usage| usage.compact_revision);
    if compacted > revision {
        errln!(
            "the name {} or one of its client names has used later revisions, so the tenant continues at {compacted}; \
             its history is compacted, and running clients list again",
            destination.name
        );
    }
    Ok((sender.tenant, revision.max(compacted)))
}

/// Fails if `tenant` lacks the protection that was `asked` for. A member of 0.3.0 drops that setting in silence.
pub(crate) fn check_protection(tenant: &Tenant, asked: &TenantSettings) -> anyhow::Result<()> {
    let has_it = tenant.settings.as_ref().is_some_and(|settings| settings.protected);
    anyhow::ensure!(
        has_it || !asked.protected,
        "the tenant {} is NOT protected, because a member runs Daymark 0.3.0; its other settings are stored",
        tenant.name
    );
    Ok(())
}

/// The client names of `tenant` that do not reach it by themselves.
pub(crate) async fn shared_names(root: &Client, tenant: &Tenant) -> Result<Vec<SharedName>, ClientError> {
    let names = tenant.settings.iter().flat_map(|settings| &settings.client_names);
    if tenant.replaces || daymark_state::published::tenancy::is_part(tenant) || names.clone().next().is_none() {
        return Ok(Vec::new());
    }
    if tenant.epoch != 0 {
        let request = ListTenantsRequest { name: tenant.name.clone(), ..Default::default() };
        let mut listed = root.tenants().list_with(request).await?.tenants.into_iter();
        let own = listed.find(|listed| listed.tenant.as_ref().is_some_and(|listed| listed.id == tenant.id));
        return Ok(own.map(|own| own.shared_names).unwrap_or_default());
    }
    // A member of 0.3.0 does not say which tenant has got a name first. The oldest one is the best guess.
    let mut older: Vec<_> = root.tenants().list().await?.into_iter().filter_map(|listed| listed.tenant).collect();
    older.retain(|other| other.id < tenant.id && !other.replaces);
    let shared = |name: &String| {
        let has_name = |other: &&Tenant| other.settings.as_ref().is_some_and(|it| it.client_names.contains(name));
        let first = older.iter().filter(has_name).min_by_key(|other| other.id)?;
        Some(SharedName { client_name: name.clone(), reaches: first.name.clone() })
    };
    Ok(names.filter_map(shared).collect())
}

/// Fails if a client name of `tenant` would lead its certificate elsewhere, unless it is one of `shared`.
pub(crate) async fn check_client_names(root: &Client, tenant: &Tenant, shared: &[String]) -> anyhow::Result<()> {
    let taken = shared_names(root, tenant).await?.into_iter().find(|name| !shared.contains(&name.client_name));
    let Some(SharedName { client_name, reaches }) = taken else { return Ok(()) };
    let there = if reaches.is_empty() { "no tenant".to_owned() } else { format!("the tenant {reaches}") };
    bail!(
        "a certificate with the client name {client_name:?} would reach {there}, and not {}: give one of the tenants \
         another client name",
        tenant.name
    )
}

/// Adds the remedy to the error of a call of the Tenants service. Other errors stay as they are.
pub(crate) fn explain(flags: &ClientFlags, error: anyhow::Error) -> anyhow::Error {
    let Some(cause) = error.downcast_ref::<ClientError>() else { return error };
    let (text, is_silent) =
        (cause.to_string(), matches!(cause, ClientError::Unreachable(_) | ClientError::TimedOut(_)));
    let explained = flags.explain(cause.clone(), NEEDS_CLUSTER_ROOT);
    match REMEDIES.iter().find(|(words, _)| text.contains(words)) {
        Some((_, remedy)) => anyhow!("{error:#}; {remedy}"),
        None if explained.chain().count() > 1 && !error.chain().any(|it| it.to_string() == explained.to_string()) => {
            anyhow!("{error:#}; {explained}")
        }
        None if is_silent => anyhow!("{error:#}; check the endpoints, and see `daymark status`"),
        None => error,
    }
}

/// Sends all data, and completes the tenant. Returns its revision.
fn send_all(
    sender: &mut Sender<'_>,
    file: &EtcdFile,
    later: Option<&dyn LaterChanges>,
    compact: i64,
    numbering: Numbering,
) -> anyhow::Result<i64> {
    let (newest, compact_of_file) = (NewestChanges::before(file, compact)?, file.compact_revision()?);
    let progress = Progress::begin("restoring", file.reader.byte_len());
    file.changes(|change| {
        progress.add((change.kv.key.len() + change.kv.value.len()) as u64 + 60);
        // etcd's tools raise the revision by adding a record with an empty key.
        if change.kv.key.is_empty() && change.at.main <= compact_of_file {
            Ok(())
        } else if change.at.main >= compact {
            sender.add_change(change)
        } else if newest.contains(&change) && sender.sieve.as_ref().is_none_or(|sieve| sieve.keeps(&change.kv.key)) {
            sender.add(wire_change(change)?, |part| &mut part.compacted)
        } else {
            Ok(())
        }
    })?;
    drop((progress, newest));

    let (mut revision, mut leases) = (file.revision()?.max(compact), file.leases()?);
    if let Some(later) = later {
        let mut attached = BTreeMap::new();
        let later_leases = later.visit(file.revision()?, &mut |change| {
            revision = revision.max(change.at.main);
            match change.is_delete || change.kv.lease == 0 {
                true => attached.remove(&change.kv.key),
                // A copy, because the key may share its memory with the value.
                false => attached.insert(Bytes::copy_from_slice(&change.kv.key), change.kv.lease),
            };
            sender.add_change(change)
        })?;
        // Renewals and revocations are not recorded. Of the later leases, only those with keys are known to exist.
        leases.iter_mut().for_each(|lease| lease.remaining_ttl = 0);
        let in_use: BTreeSet<_> = attached.into_values().collect();
        leases.extend(later_leases.into_iter().filter(|lease| in_use.contains(&lease.id)));
    }
    if let Some(padding) = sender.sieve.as_mut().and_then(Sieve::finish) {
        sender.add(wire_change(padding)?, |part| &mut part.changes)?;
    }
    for lease in wire_leases(leases) {
        sender.add(lease, |part| &mut part.leases)?;
    }
    let auth = file.auth()?;
    for record in auth.roles.values() {
        sender.add(authpb::Role::decode(&record[..])?, |part| &mut part.roles)?;
    }
    for record in auth.users.values() {
        sender.add(authpb::User::decode(&record[..])?, |part| &mut part.users)?;
    }
    sender.flush()?;

    let mut bump_revision = numbering.bump(revision);
    if sender.tenant.replaces && sender.tenant.epoch == 0 {
        let replaced = sender.runtime.wait(sender.tenants.get(&sender.tenant.name))?.and_then(|listed| listed.usage);
        let used = replaced.map_or(0, |usage| usage.revision);
        if revision.saturating_add(bump_revision) < used + REPLACED_REVISIONS / 2 || bump_revision == 0 {
            bump_revision = Numbering::RaiseTo(used + REPLACED_REVISIONS).bump(revision);
        }
    }
    let revision = revision.checked_add(bump_revision).context("the raised revision is too large")?;
    file.check()?;
    let (auth_enabled, auth_revision) = (auth.is_enabled, auth.revision);
    sender.part = FillTenantRequest { finish: true, auth_enabled, auth_revision, bump_revision, ..Default::default() };
    sender.send()?;
    Ok(revision)
}

fn wire_change(Change { at, mut kv, is_delete }: Change) -> anyhow::Result<FillChange> {
    ensure!(is_delete || kv.mod_revision == at.main, "the record of revision {at} says it is of {}", kv.mod_revision);
    kv.mod_revision = at.main;
    Ok(FillChange { kv: Some(kv), sub: at.sub, deleted: is_delete })
}

/// Of several records of one lease, the last one with a TTL counts.
fn wire_leases(leases: Vec<Lease>) -> impl Iterator<Item = FillLease> {
    let mut known = BTreeMap::new();
    for Lease { id, ttl, remaining_ttl } in leases {
        if ttl > 0 {
            known.insert(id, FillLease { id, ttl, remaining_ttl });
        } else {
            known.entry(id).or_insert(FillLease { id, ttl: ENDED_LEASE_TTL_SECS, remaining_ttl });
        }
    }
    known.into_values()
}

/// The position of each key's last change before the compact revision. A file has earlier ones, too, if its compaction
/// was under way, or if the restore raises the revision. Keys are held as hashes of 128 bits, so that a store with long
/// keys needs no more memory.
#[derive(Default)]
struct NewestChanges {
    hashers: [RandomState; 2],
    positions: BTreeMap<[u64; 2], Revision>,
}

impl NewestChanges {
    fn before(file: &EtcdFile, compact: i64) -> anyhow::Result<Self> {
        let mut newest = Self::default();
        if compact > 0 {
            file.changes(|change| {
                if change.at.main < compact {
                    newest.positions.insert(newest.hash(&change), change.at);
                }
                Ok(())
            })?;
        }
        Ok(newest)
    }

    fn contains(&self, change: &Change) -> bool {
        self.positions.get(&self.hash(change)) == Some(&change.at)
    }

    fn hash(&self, change: &Change) -> [u64; 2] {
        self.hashers.each_ref().map(|hasher| hasher.hash_one(&change.kv.key))
    }
}

/// Collects the data into parts, and sends each when it is full.
struct Sender<'a> {
    runtime: &'a Background,
    tenants: Tenants,
    /// The tenant after the last part.
    tenant: Tenant,
    sieve: Option<Sieve>,
    part: FillTenantRequest,
    part_bytes: usize,
    part_items: usize,
}

impl Sender<'_> {
    /// Adds the next change of the history.
    fn add_change(&mut self, change: Change) -> anyhow::Result<()> {
        let Some(sieve) = &mut self.sieve else { return self.add(wire_change(change)?, |part| &mut part.changes) };
        sieve.pass(change).try_for_each(|change| self.add(wire_change(change)?, |part| &mut part.changes))
    }

    /// Adds `item` to a `list` of the next part. A part has only one list, so the cluster gets all items in this order.
    fn add<T: Message>(&mut self, item: T, list: fn(&mut FillTenantRequest) -> &mut Vec<T>) -> anyhow::Result<()> {
        let (bytes, is_other_list) = (item.encoded_len(), list(&mut self.part).is_empty());
        if is_other_list || self.part_bytes + bytes > PART_BYTES_MAX || self.part_items == PART_ITEMS_MAX {
            self.flush()?;
        }
        list(&mut self.part).push(item);
        (self.part_bytes, self.part_items) = (self.part_bytes + bytes, self.part_items + 1);
        Ok(())
    }

    fn flush(&mut self) -> anyhow::Result<()> {
        if self.part_items == 0 { Ok(()) } else { self.send() }
    }

    fn send(&mut self) -> anyhow::Result<()> {
        (self.part.id, self.part.version) = (self.tenant.id, self.tenant.version);
        let begun = Instant::now();
        self.tenant = loop {
            match self.runtime.wait(self.tenants.fill(self.part.clone())) {
                Err(error) if may_pass(&error) && begun.elapsed() < OUTAGE_MAX => std::thread::sleep(RETRY_PAUSE),
                outcome => break outcome?,
            }
        };
        (self.part, self.part_bytes, self.part_items) = Default::default();
        Ok(())
    }

    /// Deletes the unfinished tenant after `error`, and adds to `error` what has become of it.
    fn abandon(&self, error: anyhow::Error) -> anyhow::Error {
        // If the last part was executed, the tenant serves, and the one that it has replaced is gone.
        if self.part.finish {
            return error.context("the restore may be incomplete, which `daymark tenant list` shows");
        }
        match self.runtime.wait(self.tenants.delete_exactly(&self.tenant.name, self.tenant.id)) {
            Ok(_) => error.context("nothing was restored"),
            Err(_) => error.context("nothing was restored; `daymark tenant delete --unfinished` frees the space"),
        }
    }
}

fn may_pass(error: &ClientError) -> bool {
    matches!(error, ClientError::Unreachable(_) | ClientError::Unavailable(_) | ClientError::TimedOut(_))
        || server_error(error) == Some(ServerError::TooManyRequests)
}
