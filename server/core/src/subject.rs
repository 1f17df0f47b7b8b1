//! Who makes a call, and which keys it is about. The log of slow requests, traces and `daymark top` show both.

use std::fmt;
use std::net::SocketAddr;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_api::v3electionpb::LeaderKey;

use crate::rpc::Request;

/// A [`Subject`] has at most this many bytes of each key. Kubernetes' keys are mostly below 150.
pub const KEY_BYTES_MAX: usize = 256;

/// The caller, as far as it is known.
#[derive(Clone, Debug, Default)]
pub struct Client {
    /// Unix sockets have no address.
    pub peer: Option<SocketAddr>,
    /// Empty if the caller has shown neither a valid token nor a certificate.
    pub user: Bytes,
    /// Whether the call is in a tenant. `user` is then `tenant/` and its name, and its keys are shown only to root.
    pub is_tenant: bool,
}

/// Writes the address of a client: `IP:port`, or `local` for a Unix socket.
pub fn address_text(peer: Option<SocketAddr>) -> String {
    match peer {
        // A listener for both families gets IPv4 addresses in the notation of IPv6.
        Some(peer) => SocketAddr::new(peer.ip().to_canonical(), peer.port()).to_string(),
        None => "local".to_owned(),
    }
}

/// The key range of a request, in etcd's notation. The key is empty if the request has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subject {
    pub key: Bytes,
    pub range_end: Bytes,
}

impl Subject {
    /// Copies a range, so that it keeps no message in memory. Keys are cut after [`KEY_BYTES_MAX`].
    pub fn copy_of(key: &[u8], range_end: &[u8]) -> Self {
        let copy = |key: &[u8]| match key.len() {
            0 => Bytes::new(),
            length => Bytes::copy_from_slice(&key[..length.min(KEY_BYTES_MAX)]),
        };
        Self { key: copy(key), range_end: copy(range_end) }
    }

    /// The same range among the keys of all stores: `user`, which names its tenant, and a colon come before each key.
    pub fn of_tenant(&self, user: &[u8]) -> Self {
        let range_end = match &self.range_end[..] {
            [] => Vec::new(),
            [0] => [user, b";"].concat(),
            end => [user, b":", end].concat(),
        };
        if self.key.is_empty() { Self::default() } else { Self::copy_of(&[user, b":", &self.key].concat(), &range_end) }
    }
}

/// What the name of a tenant follows where it stands for a user, or before a key.
pub const TENANT_PREFIX: &str = "tenant/";

impl fmt::Display for Subject {
    /// As in etcd's log: `key:"a" range_end:"b"`. Nothing without a key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.key.is_empty() {
            return Ok(());
        }
        let shown = |key: &[u8]| crate::text::name(key).replace('"', "\\\"");
        write!(f, "key:\"{}\"", shown(&self.key))?;
        if self.range_end.is_empty() { Ok(()) } else { write!(f, " range_end:\"{}\"", shown(&self.range_end)) }
    }
}

/// The key and the range end of a request. Both are empty if it has none. A transaction has those of its first
/// operation, or else of its first compare.
#[inline]
pub fn range_of(request: &Request) -> (&[u8], &[u8]) {
    fn of_leader(leader: &Option<LeaderKey>) -> (&[u8], &[u8]) {
        (leader.as_ref().map_or(&[], |leader| &leader.key), &[])
    }
    match request {
        Request::Put(put) => (&put.key, &[]),
        Request::Range(range) => (&range.key, &range.range_end),
        Request::DeleteRange(delete) => (&delete.key, &delete.range_end),
        Request::Txn(txn) => range_of_txn(txn).unwrap_or_default(),
        Request::Lock(lock) => (&lock.name, &[]),
        Request::Unlock(unlock) => (&unlock.key, &[]),
        Request::Campaign(campaign) => (&campaign.name, &[]),
        Request::Leader(leader) => (&leader.name, &[]),
        Request::Proclaim(proclaim) => of_leader(&proclaim.leader),
        Request::Resign(resign) => of_leader(&resign.leader),
        Request::BookmarkCreate(create) => (&create.key, &create.range_end),
        _ => (&[], &[]),
    }
}

fn range_of_txn(txn: &pb::TxnRequest) -> Option<(&[u8], &[u8])> {
    let of_operation = txn.success.iter().chain(&txn.failure).find_map(|op| match op.request.as_ref()? {
        Op::RequestPut(put) => Some((&put.key[..], &[][..])),
        Op::RequestRange(range) => Some((&range.key[..], &range.range_end[..])),
        Op::RequestDeleteRange(delete) => Some((&delete.key[..], &delete.range_end[..])),
        Op::RequestTxn(nested) => range_of_txn(nested),
    });
    of_operation.or_else(|| txn.compare.first().map(|compare| (&compare.key[..], &compare.range_end[..])))
}
