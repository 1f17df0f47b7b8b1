//! The last revision of each name, so that no name uses a revision twice.
//!
//! Clients know a tenant by its name or by their certificate, and not by its id. One that has seen revision 500 and then
//! reaches another tenant would resume its watch at 501, and miss in silence how the two differ. So when a name leaves
//! a tenant, the directory keeps a [`Mark`]. The next tenant that gets the name begins above it, with all earlier
//! revisions compacted. Such a client then gets an error, and reads its keys again.

use std::collections::BTreeMap;

/// How far above its last known revision a history may have got in another cluster. It is room for hundreds of
/// restores there.
pub(super) const ELSEWHERE_REVISIONS: i64 = 1_000_000_000_000;
/// How far a tenant that has lost a name may get while it answers the calls that it has admitted under that name.
const ADMITTED_REVISIONS: i64 = 1_000_000;
/// Leaves room for more writes than a store will ever see.
const REVISION_MAX: i64 = 1 << 62;

/// What the clients of a name may have seen.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct Mark {
    /// The last revision of the last tenant with the name.
    pub revision: i64,
    /// The cluster id of that tenant, which identifies its history; 0 if that is unknown.
    pub cluster_id: u64,
    /// If it has moved to a store with another cluster id, such as an etcd: that id. Otherwise 0, or an epoch.
    pub destination: u64,
    /// Whether that history goes on in another cluster.
    pub has_moved: bool,
    /// Whether it goes on in this cluster, under other names.
    pub lives_on: bool,
    /// The name has shown the revisions below this one with other tenants, too. A new copy of this history may have them
    /// again, as when a move is taken back and repeated.
    pub others_below: i64,
}

/// The marks, by the keys of [`of_tenant`] and [`of_client`].
pub(super) type Marks = BTreeMap<String, Mark>;

/// The key of the name of a tenant.
pub(super) fn of_tenant(name: &str) -> String {
    format!("tenant/{name}")
}

/// The key of a client name.
pub(super) fn of_client(name: &str) -> String {
    format!("client/{name}")
}

impl Mark {
    /// The first revision that a tenant with `cluster_id` and `revision` may show under this name. `None` if the
    /// clients know no other history. `origin` is the cluster id of the store that it has moved from.
    pub fn first_revision(self, cluster_id: u64, origin: Option<u64>, revision: i64) -> Option<i64> {
        let is_same = self.cluster_id == cluster_id || (self.destination != 0 && origin == Some(self.destination));
        let ahead = i64::from(self.has_moved) * ELSEWHERE_REVISIONS + i64::from(self.lives_on) * ADMITTED_REVISIONS;
        let last = self.revision.saturating_add(ahead);
        // A watcher resumes one after its last revision, so that one has to be compacted, too.
        let past_last = (!is_same || revision < self.revision).then_some(last.min(REVISION_MAX) + 2);
        past_last.or((self.others_below > 0).then_some(self.others_below))
    }

    pub fn encode(self) -> Vec<u8> {
        let flags = u8::from(self.has_moved) | u8::from(self.lives_on) << 1;
        let mut value = [self.revision as u64, self.cluster_id, self.destination].map(u64::to_be_bytes).concat();
        value.push(flags);
        if self.others_below > 0 {
            value.extend(self.others_below.to_be_bytes());
        }
        value
    }

    pub fn decode(value: &[u8]) -> Option<Self> {
        let (first, rest) = value.split_at_checked(25)?;
        let ([revision, cluster_id, destination], [flags]) = first.as_chunks() else { return None };
        let others_below = if rest.is_empty() { 0 } else { i64::from_be_bytes(rest.try_into().ok()?) };
        let (revision, cluster_id) = (i64::from_be_bytes(*revision), u64::from_be_bytes(*cluster_id));
        let destination = u64::from_be_bytes(*destination);
        Some(Self {
            revision,
            cluster_id,
            destination,
            has_moved: flags & 1 != 0,
            lives_on: flags & 2 != 0,
            others_below,
        })
    }
}
