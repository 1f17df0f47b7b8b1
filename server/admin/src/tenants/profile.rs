//! [`Profile`]: everything about a tenant that has no revision, and that no watch therefore reports.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use daymark_client::tenant::{ListedTenant, Tenant, TenantLayout, TenantSettings};
use daymark_state::apply::state::auth::StoredAuth;

/// Nobody compacts a part by revision, because Kubernetes knows only those of the home. This is its own interval.
const PART_HISTORY_SECS: i64 = 300;
/// A part exists because it is busy.
const PART_WEIGHT: i64 = 16;

/// What a copy of a tenant needs besides its keys and leases.
///
/// Code that copies or compares tenants destructures this type without `..`, so a new field does not compile until each
/// such place has decided about it. For the same reason, the type is exhaustive.
#[derive(Clone, Default)]
pub struct Profile {
    /// Access, limits and history, with the client names.
    pub settings: TenantSettings,
    /// The client names that lead to another tenant unless the client names this one.
    pub shared_names: Vec<String>,
    /// Whether the Kamaji mode manages the tenant.
    pub kamaji: bool,
    /// Set for the home and the parts of a split tenant.
    pub layout: Option<TenantLayout>,
    /// Users and roles. `None` if they were not read: a restore then takes those of its snapshot.
    pub users: Option<StoredAuth>,
    /// The last revision that its clients may have seen in another history, or 0. A restore continues above it.
    pub used_revision: i64,
}

/// A respect in which two [`Profile`]s differ.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Aspect {
    /// The client names, or the tenants that they lead to.
    ClientNames,
    /// Any other setting.
    Settings,
    /// Whether the Kamaji mode manages the tenant.
    Kamaji,
    /// The keys that splits have given to it or taken from it.
    Parts,
    /// Users, passwords, roles, or whether authentication is enabled.
    Users,
}

impl Profile {
    /// The profile of a new tenant.
    pub fn new(settings: TenantSettings) -> Self {
        Self { settings, ..Self::default() }
    }

    /// What the record of a tenant says.
    pub fn of(tenant: &Tenant) -> Self {
        let Tenant {
            settings,
            kamaji,
            layout,
            // These describe one copy, and are never passed on.
            id: _,
            name: _,
            version: _,
            filling: _,
            replaces: _,
            created_unix_seconds: _,
            epoch: _,
            cluster_id: _,
            fence: _,
            origin: _,
        } = tenant.clone();
        let settings = settings.unwrap_or_default();
        Self { settings, shared_names: Vec::new(), kamaji, layout, users: None, used_revision: 0 }
    }

    /// Like [`Profile::of`], with the shared client names.
    pub fn of_listed(listed: &ListedTenant) -> Self {
        let ListedTenant { tenant, shared_names, usage: _ } = listed;
        let shared_names = shared_names.iter().map(|shared| shared.client_name.clone()).collect();
        Self { shared_names, ..tenant.as_ref().map(Self::of).unwrap_or_default() }
    }

    /// Adds the users and roles. They come from a snapshot, because no other call shows a changed password.
    #[must_use]
    pub fn with_users(self, users: StoredAuth) -> Self {
        Self { users: Some(users), ..self }
    }

    /// The profile of an independent copy under another name, which the clients of the original must not reach.
    #[must_use]
    pub fn for_copy(self) -> Self {
        let Self { settings, users, shared_names: _, kamaji: _, layout: _, used_revision: _ } = self;
        let settings = TenantSettings { client_names: Vec::new(), suspended: false, protected: false, ..settings };
        Self { settings, users, shared_names: Vec::new(), kamaji: false, layout: None, used_revision: 0 }
    }

    /// The profile with which the part `prefix` of this tenant begins. `whole` is the tenant's name.
    #[must_use]
    pub fn for_part(self, whole: &str, prefix: Bytes) -> Self {
        let Self { settings, users, used_revision, shared_names: _, kamaji: _, layout: _ } = self;
        let settings =
            TenantSettings { weight: PART_WEIGHT, keep_seconds: PART_HISTORY_SECS, keep_revisions: 0, ..settings };
        let layout = Some(TenantLayout { whole: whole.to_owned(), prefix, departures: Vec::new() });
        Self { settings, users, used_revision, shared_names: Vec::new(), kamaji: false, layout }
    }

    /// The profile of this tenant once it has taken over the keys and the load of `part`.
    #[must_use]
    pub fn with_part(self, part: &Self) -> Self {
        // A negative limit is none.
        let join = |own: i64, other: i64, by: fn(i64, i64) -> i64| if own.min(other) < 0 { -1 } else { by(own, other) };
        let own = self.settings;
        let settings = TenantSettings {
            quota_bytes: join(own.quota_bytes, part.settings.quota_bytes, i64::saturating_add),
            requests_per_second: join(own.requests_per_second, part.settings.requests_per_second, i64::max),
            max_watchers: join(own.max_watchers, part.settings.max_watchers, i64::max),
            ..own
        };
        Self { settings, ..self }
    }

    /// How `other` differs. Users that were read for only one of the two count as different.
    pub fn differences(&self, other: &Self) -> Vec<Aspect> {
        // Used revisions belong to the past of a name, and say nothing about the tenant's state.
        let Self { settings, shared_names, kamaji, layout, users, used_revision: _ } = self;
        let are_same = |one: &[String], other: &[String]| BTreeSet::from_iter(one) == BTreeSet::from_iter(other);
        let without_names = |settings: &TenantSettings| TenantSettings { client_names: Vec::new(), ..settings.clone() };
        let content = |auth: &StoredAuth| {
            // A copy may reach the same users in another number of steps.
            let StoredAuth { is_enabled, users, roles, revision: _ } = auth.clone();
            (is_enabled, users, roles)
        };
        let has_same_names = are_same(&settings.client_names, &other.settings.client_names)
            && are_same(shared_names, &other.shared_names);
        let compared = [
            (Aspect::ClientNames, has_same_names),
            (Aspect::Settings, without_names(settings) == without_names(&other.settings)),
            (Aspect::Kamaji, *kamaji == other.kamaji),
            (Aspect::Parts, *layout == other.layout),
            (Aspect::Users, users.as_ref().map(content) == other.users.as_ref().map(content)),
        ];
        compared.into_iter().filter(|(_, is_same)| !is_same).map(|(aspect, _)| aspect).collect()
    }
}

/// The authentication of a store without users and roles.
pub(crate) fn no_users() -> StoredAuth {
    StoredAuth { is_enabled: false, revision: 0, users: Default::default(), roles: Default::default() }
}

impl fmt::Display for Aspect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ClientNames => "client names",
            Self::Settings => "settings",
            Self::Kamaji => "management by Kamaji",
            Self::Parts => "parts",
            Self::Users => "users and roles",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn profile(client_names: &[&str], password: &str, revision: u64) -> Profile {
        let client_names = client_names.iter().map(|name| name.to_string()).collect();
        let users = [(b"alice".to_vec(), password.into())].into();
        let auth = StoredAuth { is_enabled: true, revision, users, roles: Default::default() };
        Profile::new(TenantSettings { client_names, ..Default::default() }).with_users(auth)
    }

    #[test]
    fn only_what_clients_notice_is_a_difference() {
        let original = profile(&["a", "b"], "old", 1);
        assert_eq!(original.differences(&profile(&["b", "a"], "old", 2)), []);
        assert_eq!(original.differences(&profile(&["a"], "new", 1)), [Aspect::ClientNames, Aspect::Users]);
        assert_eq!(original.differences(&original.clone().for_copy()), [Aspect::ClientNames]);
        let part = original.clone().for_part("big", "/pods".into());
        assert_eq!(original.differences(&part), [Aspect::Settings, Aspect::Parts]);
    }
}
