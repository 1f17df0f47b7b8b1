//! Which tenants a cluster had, and where their backups are.
//!
//! Each tenant has series of its own, in a `Place` below that of the cluster. The files of changes of the cluster
//! itself carry a [`Roster`], which ties them together: a restore reads from it which tenants existed at a time, with
//! their names and settings. So it also notices a tenant whose files are missing.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use daymark_admin::{Context, Result};
use daymark_api::daymark::v1::{Tenant, TenantSettings};
use parking_lot::Mutex;
use prost::Message;

use super::place::Place;
use crate::time::Time;

/// The place inside that of the cluster which holds the places of the tenants.
const TENANTS: &str = "tenants";

/// Identifies a tenant through renames. The id alone does not, because a restored cluster uses ids again.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TenantKey {
    pub id: u64,
    pub created_unix_secs: i64,
}

impl TenantKey {
    pub fn of(tenant: &Tenant) -> Self {
        Self { id: tenant.id, created_unix_secs: tenant.created_unix_seconds }
    }

    /// The tenant whose place has this name.
    pub fn parse(name: &str) -> Option<Self> {
        let (id, created) = name.split_once('-')?;
        let key = Self { id: id.parse().ok()?, created_unix_secs: created.parse().ok()? };
        (key.name() == name).then_some(key)
    }

    /// The tenants that have a place inside `cluster`, by their ids.
    pub fn all_in(cluster: &Place) -> Result<Vec<Self>> {
        let names =
            cluster.inner(TENANTS).places().with_context(|| format!("could not list the tenants in {cluster}"))?;
        // Backups of 0.6.0 and 0.7.0 may have a place with the id 0, which belongs to no tenant.
        let mut keys: Vec<_> = names.iter().filter_map(|name| Self::parse(name)).filter(|key| key.id != 0).collect();
        keys.sort_unstable();
        Ok(keys)
    }

    /// The place of this tenant's backups.
    pub fn place(self, cluster: &Place) -> Place {
        cluster.inner(TENANTS).inner(&self.name()).of_tenant(self)
    }

    fn name(self) -> String {
        format!("{}-{}", self.id, self.created_unix_secs)
    }
}

/// The tenants that the cluster has listed while one file of changes was recorded.
#[derive(Clone, PartialEq, Message)]
pub struct Roster {
    /// The time of the first list.
    #[prost(int64, tag = "1")]
    pub first_millis: i64,
    /// The time of the last list.
    #[prost(int64, tag = "2")]
    pub last_millis: i64,
    /// A tenant whose name, settings or users have changed meanwhile has one for each version.
    #[prost(message, repeated, tag = "3")]
    pub records: Vec<TenantRecord>,
    /// One for each version, the oldest first. Version 0.4.0 wrote none.
    #[prost(message, repeated, tag = "4")]
    pub directories: Vec<DirectoryRecord>,
}

/// One version of what the cluster's directory has beside the records of its tenants.
#[derive(Clone, PartialEq, Message)]
pub struct DirectoryRecord {
    /// The time of the first list with this version.
    #[prost(int64, tag = "1")]
    pub since_millis: i64,
    #[prost(message, optional, tag = "2")]
    pub defaults: Option<TenantSettings>,
    /// For each client name that does not reach all tenants that have it, the name of the one that it reaches, if any.
    #[prost(btree_map = "string, string", tag = "3")]
    pub first_tenants: BTreeMap<String, String>,
}

/// How far one tenant is saved, for a reader that cannot decrypt the [`Roster`].
#[derive(Copy, Clone, PartialEq, Message)]
pub struct SavedTenant {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(int64, tag = "2")]
    pub created_unix_secs: i64,
    #[prost(uint32, optional, tag = "3")]
    pub series: Option<u32>,
    #[prost(int64, tag = "4")]
    pub revision: i64,
    #[prost(int64, tag = "5")]
    pub listed_revision: i64,
    #[prost(uint64, tag = "6")]
    pub auth_version: u64,
    #[prost(int64, tag = "7")]
    pub version: i64,
}

impl SavedTenant {
    /// As much of the tenant's record as is needed to check its files.
    pub fn record(&self) -> TenantRecord {
        let Self { id, created_unix_secs, series, revision, listed_revision, auth_version, version } = *self;
        let name = format!("with the id {id}");
        let tenant = Tenant { id, name, version, created_unix_seconds: created_unix_secs, ..Tenant::default() };
        TenantRecord {
            tenant,
            revision: listed_revision,
            series,
            saved_revision: revision,
            auth_version,
            ..TenantRecord::default()
        }
    }
}

/// One version of a tenant in a [`Roster`].
#[derive(Clone, PartialEq, Message)]
pub struct TenantRecord {
    #[prost(message, required, tag = "1")]
    pub tenant: Tenant,
    /// The time of the first list with this version.
    #[prost(int64, tag = "2")]
    pub since_millis: i64,
    /// The time of the first list without it, or 0.
    #[prost(int64, tag = "3")]
    pub until_millis: i64,
    /// The tenant's revision in the last list with this version, or 0 if the member did not know it.
    #[prost(int64, tag = "4")]
    pub revision: i64,
    /// The series that was being recorded for the tenant.
    #[prost(uint32, optional, tag = "5")]
    pub series: Option<u32>,
    /// That series could restore this revision, or none if this is 0.
    #[prost(int64, tag = "6")]
    pub saved_revision: i64,
    /// The version of its users and roles.
    #[prost(uint64, tag = "7")]
    pub auth_version: u64,
    /// Whether the alarm of a cutover has stopped it. A fence is part of `tenant`.
    #[prost(bool, tag = "8")]
    pub is_switched: bool,
    // Tag 9 is reserved.
}

impl Roster {
    /// The rest of the directory at `time`, or in the last list.
    pub fn directory_at(&self, time: Option<Time>) -> Option<&DirectoryRecord> {
        self.directories
            .iter()
            .rfind(|it| time.is_none_or(|time| it.since_millis <= time.0))
            .or(self.directories.first())
    }

    /// The tenants that existed at `time`, or in the last list.
    pub fn at(&self, time: Option<Time>) -> impl Iterator<Item = &TenantRecord> {
        let millis = time.map_or(i64::MAX, |time| time.0.max(self.first_millis));
        let exists = move |record: &&TenantRecord| {
            record.since_millis <= millis && (record.until_millis == 0 || millis < record.until_millis)
        };
        self.records.iter().filter(exists)
    }
}

impl TenantRecord {
    pub fn saved(&self) -> SavedTenant {
        let TenantKey { id, created_unix_secs } = self.key();
        SavedTenant {
            id,
            created_unix_secs,
            series: self.series,
            revision: self.saved_revision,
            listed_revision: self.revision,
            auth_version: self.auth_version,
            version: self.tenant.version,
        }
    }

    /// Whether the two agree in everything that has no revision.
    pub fn is_same_version(&self, other: &Self) -> bool {
        self.tenant == other.tenant && self.auth_version == other.auth_version && self.is_switched == other.is_switched
    }

    pub fn key(&self) -> TenantKey {
        TenantKey::of(&self.tenant)
    }
}

/// Calls `work` for each of `keys`, a few at a time, because each call waits for the place. Returns the results in the
/// order of `keys`, or the first error. Once many calls have failed, the place seems down, and no further one begins.
pub fn in_parallel<K: Sync, T: Send>(keys: &[K], work: impl Fn(&K) -> Result<T> + Sync) -> Result<Vec<T>> {
    const THREADS: usize = 8;
    const FAILURES_MAX: usize = 16;
    let (next, failures, results) = (AtomicUsize::new(0), AtomicUsize::new(0), Mutex::new(BTreeMap::new()));
    std::thread::scope(|scope| {
        for _ in 0..THREADS.min(keys.len()) {
            scope.spawn(|| {
                while failures.load(Ordering::Relaxed) < FAILURES_MAX {
                    let place = next.fetch_add(1, Ordering::Relaxed);
                    let Some(result) = keys.get(place).map(&work) else { break };
                    failures.fetch_add(usize::from(result.is_err()), Ordering::Relaxed);
                    results.lock().insert(place, result);
                }
            });
        }
    });
    results.into_inner().into_values().collect()
}
