//! The replicated table of cluster members, from which the replies to MemberList are made.
//!
//! Raft's membership gives the id and the peer URLs of each member, and says which members are learners. The state
//! machine passes the membership to this table when it applies a membership entry of the log. Members are added and
//! removed only in this way, so the table always has the same members as raft. Each member announces its own name and
//! client URLs with a command. Until a member has done so, MemberList shows the name that the initial cluster
//! configuration gives that member. The rows are in the column family `meta`:
//!
//! ```text
//! family meta:  "raft/membership"                -> the latest membership, encoded by raft
//!               "member/attributes/" | id u64 BE -> MemberAttributes
//!               "member/peer-urls/"  | id u64 BE -> MemberPeerUrls, if they were changed
//!               "member/removed/"    | id u64 BE -> (), never deleted
//!               "take-over/origin"               -> Origin, written only by a take-over
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use daymark_core::command::{FounderName, MemberAttributes, MemberPeerUrls};
use daymark_core::error::Error;
use daymark_raft::{MemberInfo, MembershipInfo};
use daymark_storage::backend::Family;
use daymark_storage::mvcc::import::Import;
use daymark_storage::mvcc::{Keyspace, Writer};
use daymark_storage::{LogId, Result, StorageError};
use prost::Message;

use daymark_api::etcdserverpb as pb;

use super::rows::Tables;
use crate::published::members::{MemberList, Origin};

/// Key of the row that holds raft's encoded membership.
pub const MEMBERSHIP: &[u8] = b"raft/membership";
/// Key of the row that holds the [`Origin`].
pub const ORIGIN: &[u8] = b"take-over/origin";
/// Key ranges of rows: the prefix, which the member id follows, and the exclusive end.
const ATTRIBUTES: [&[u8]; 2] = [b"member/attributes/", b"member/attributes0"];
const PEER_URLS: [&[u8]; 2] = [b"member/peer-urls/", b"member/peer-urls0"];
const REMOVED: [&[u8]; 2] = [b"member/removed/", b"member/removed0"];

/// The member table, as a copy in memory of the stored rows.
#[derive(Default)]
pub struct Members {
    membership: Option<Bytes>,
    /// The log entry that `membership` comes from.
    based_on: Option<LogId>,
    /// The members in `membership`, decoded.
    infos: Vec<MemberInfo>,
    removed: BTreeSet<u64>,
    attributes: BTreeMap<u64, MemberAttributes>,
    /// Changed peer URLs, which replace those in the membership.
    peer_urls: BTreeMap<u64, MemberPeerUrls>,
    origin: Option<Origin>,
}

impl Members {
    /// Reads the table from `keyspace`.
    pub fn open(keyspace: &Keyspace) -> Result<Self> {
        let mut members = Self::default();
        if let Some(bytes) = keyspace.meta(MEMBERSHIP)? {
            let MembershipInfo { id, members: infos } = decode_membership(&bytes)?;
            (members.based_on, members.infos) = (Some(id), infos);
            members.membership = Some(bytes.into());
        }
        let id = |key: &[u8], _: &[u8]| key.last_chunk().map(|id| u64::from_be_bytes(*id));
        members.removed = keyspace.decoded(Family::Meta, REMOVED, id)?.into_iter().collect();
        let attributes = |_: &[u8], value: &[u8]| MemberAttributes::decode(value).ok().map(|row| (row.id, row));
        members.attributes = keyspace.decoded(Family::Meta, ATTRIBUTES, attributes)?.into_iter().collect();
        let peer_urls = |_: &[u8], value: &[u8]| MemberPeerUrls::decode(value).ok().map(|row| (row.id, row));
        members.peer_urls = keyspace.decoded(Family::Meta, PEER_URLS, peer_urls)?.into_iter().collect();
        members.origin = keyspace.meta(ORIGIN)?.and_then(|row| Origin::decode(&row));
        Ok(members)
    }

    /// Returns the last applied membership as raft has encoded it; `None` before the first one.
    pub fn membership(&self) -> Option<Bytes> {
        self.membership.clone()
    }

    /// Stores a new membership, as raft has encoded it. A member that only the previous membership contains is recorded
    /// as removed.
    pub fn set_membership(&mut self, writer: &mut Writer, bytes: Bytes) -> Result<()> {
        let MembershipInfo { id, members } = decode_membership(&bytes)?;
        let remaining: BTreeSet<u64> = members.iter().map(|info| info.id).collect();
        let before = std::mem::replace(&mut self.infos, members);
        for removed in before.iter().filter(|info| !remaining.contains(&info.id)) {
            self.remove(writer, removed.id);
        }
        writer.table_put(Family::Meta, MEMBERSHIP, &bytes);
        self.membership = Some(bytes);
        self.based_on = Some(id);
        Ok(())
    }

    /// Removes a member. Only its id is kept, because a removed member must not return.
    fn remove(&mut self, writer: &mut Writer, id: u64) {
        let row = |table: &[u8]| [table, &id.to_be_bytes()].concat();
        writer.table_put(Family::Meta, &row(REMOVED[0]), &[]);
        self.removed.insert(id);
        if self.attributes.remove(&id).is_some() {
            writer.table_delete(Family::Meta, &row(ATTRIBUTES[0]));
        }
        if self.peer_urls.remove(&id).is_some() {
            writer.table_delete(Family::Meta, &row(PEER_URLS[0]));
        }
    }

    /// Stores the name and client URLs that a member has announced, unless that member has been removed.
    /// `attributes.founders` lists the names of the other members in the initial cluster configuration. Each of these
    /// names is stored if the table has no name for that member yet.
    pub fn set_attributes(&mut self, writer: &mut Writer, mut attributes: MemberAttributes) {
        if self.removed.contains(&attributes.id) {
            return;
        }
        let founders = std::mem::take(&mut attributes.founders);
        self.put_attributes(writer, attributes);
        for FounderName { id, name } in founders {
            if self.infos.iter().any(|info| info.id == id) && !self.attributes.contains_key(&id) {
                self.put_attributes(writer, MemberAttributes { id, name, ..Default::default() });
            }
        }
    }

    fn put_attributes(&mut self, writer: &mut Writer, attributes: MemberAttributes) {
        let key = [ATTRIBUTES[0], &attributes.id.to_be_bytes()].concat();
        writer.table_put(Family::Meta, &key, &attributes.encode_to_vec());
        self.attributes.insert(attributes.id, attributes);
    }

    /// Replaces the peer URLs of a member. Fails if the member does not exist, or if another member has one of the
    /// URLs.
    pub fn set_peer_urls(&mut self, writer: &mut Writer, update: MemberPeerUrls) -> std::result::Result<(), Error> {
        if !self.infos.iter().any(|info| info.id == update.id) {
            return Err(Error::MemberNotFound);
        }
        let others = self.infos.iter().filter(|info| info.id != update.id);
        if others.flat_map(|info| self.peer_urls(info)).any(|url| update.peer_urls.contains(url)) {
            return Err(Error::PeerUrlsExist);
        }
        let key = [PEER_URLS[0], &update.id.to_be_bytes()].concat();
        writer.table_put(Family::Meta, &key, &update.encode_to_vec());
        self.peer_urls.insert(update.id, update);
        Ok(())
    }

    fn peer_urls<'a>(&'a self, info: &'a MemberInfo) -> &'a [String] {
        self.peer_urls.get(&info.id).map_or(&info.peer_urls, |update| &update.peer_urls)
    }

    /// Builds an immutable member list for other threads, ordered by id.
    pub fn list(&self) -> Arc<MemberList> {
        let mut members: Vec<_> = self.infos.iter().map(|info| self.member(info)).collect();
        members.sort_by_key(|member| member.id);
        let replicas = self.infos.iter().filter(|info| info.is_replica).map(|info| info.id).collect();
        Arc::new(MemberList {
            members,
            replicas,
            removed: self.removed.clone(),
            based_on: self.based_on,
            origin: self.origin,
        })
    }

    fn member(&self, info: &MemberInfo) -> pb::Member {
        let attributes = self.attributes.get(&info.id).cloned().unwrap_or_default();
        pb::Member {
            id: info.id,
            name: attributes.name,
            peer_ur_ls: self.peer_urls(info).to_vec(),
            client_ur_ls: attributes.client_urls,
            is_learner: info.is_learner,
        }
    }
}

/// Stores `members` during the import of an etcd snapshot file, which creates a new cluster with these members. `at`
/// becomes the log id of the cluster's first membership. The members announce their client URLs when they start.
pub fn import(import: &mut Import, at: LogId, members: &[MemberInfo]) -> Result<()> {
    import.row(Family::Meta, MEMBERSHIP, &daymark_raft::encode_members(at, members))?;
    for info in members {
        let key = [ATTRIBUTES[0], &info.id.to_be_bytes()].concat();
        let attributes = MemberAttributes { id: info.id, name: info.name.clone(), ..Default::default() };
        import.row(Family::Meta, &key, &attributes.encode_to_vec())?;
    }
    Ok(())
}

fn decode_membership(bytes: &[u8]) -> Result<MembershipInfo> {
    daymark_raft::membership_of(bytes).map_err(|what| StorageError::Invariant { what: format!("membership: {what}") })
}
