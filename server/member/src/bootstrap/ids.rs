//! Derives member ids and cluster ids, for the first start of a cluster, for `MemberAdd` and for restores. Daymark uses
//! the same hashes as etcd, so the same flags give the same ids in both programs. The exception is the id of a restored
//! cluster: see [`restored_identity`].

use daymark_raft::MemberInfo;
use daymark_storage::wal::Identity;
use sha1::{Digest, Sha1};

/// Returns the identity (cluster id and member id) of the member `member_id` in a new cluster. As in etcd, the cluster
/// id is a hash of the ids of `founders`, the initial members.
pub(super) fn derive_identity(founders: &[MemberInfo], member_id: u64) -> Identity {
    let mut ids: Vec<u64> = founders.iter().map(|founder| founder.id).collect();
    ids.sort_unstable();
    let mut hash = Sha1::new();
    ids.iter().for_each(|id| hash.update(id.to_be_bytes()));
    Identity { cluster_id: first_u64(&hash.finalize()), member_id }
}

/// Derives a member id as etcd does, from the member's sorted peer URLs and a salt. For an initial member, the salt is
/// the cluster token. For a member that is added later, the salt is the Unix time in seconds.
pub fn derive_member_id(peer_urls: &[String], salt: &str) -> u64 {
    let mut hash = Sha1::new();
    peer_urls.iter().for_each(|url| hash.update(url));
    hash.update(salt);
    first_u64(&hash.finalize())
}

/// Returns the first eight bytes of `hash` as a big-endian number.
pub fn first_u64(hash: &[u8]) -> u64 {
    hash.iter().take(8).fold(0, |id, byte| id << 8 | u64::from(*byte))
}

/// Returns the identity of a member that is restored from a snapshot. `founder` is the identity that the member would
/// derive from its flags in a new cluster. `digest`, a hash of the restored state, replaces the lower 32 bits of the
/// cluster id.
///
/// Raft compares only logs, so it cannot notice that members were restored from different snapshots, or that one was
/// not restored at all. With the digest, such members have different cluster ids and refuse each other's connections.
pub fn restored_identity(founder: Identity, digest: u32) -> Identity {
    let cluster_id = (founder.cluster_id & !u64::from(u32::MAX)) | u64::from(digest);
    Identity { cluster_id, ..founder }
}
