//! The membership of an etcd cluster, as one of its members has recorded it.
//!
//! Up to 3.5, the member list in etcd's database is not the one that etcd uses: it can lack promotions, and keep the
//! members from before a restore. So the list comes from the newest Raft snapshot and the changes in the log after it.
//! From 3.6 on it comes from the database. But 3.6 still takes its voters from Raft's snapshot and log, so it serves
//! although its list has members from before a restore. These are left out. The roles always come from Raft before 3.7,
//! because most of these versions list a learner as a voter after `member update`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use daymark_raft::MemberInfo;
use daymark_storage::codec::crc32c;
use prost::Message;
use serde_json::Value;

const ADD_VOTER: i32 = 0;
const REMOVE: i32 = 1;
const UPDATE: i32 = 2;
const ADD_LEARNER: i32 = 3;

#[derive(Message)]
struct SnapshotFile {
    #[prost(uint32, tag = "1")]
    checksum: u32,
    #[prost(bytes = "bytes", tag = "2")]
    snapshot: Bytes,
}

#[derive(Message)]
struct RaftSnapshot {
    /// The tree of etcd's v2 store, as JSON.
    #[prost(bytes = "bytes", tag = "1")]
    store: Bytes,
    #[prost(message, optional, tag = "2")]
    metadata: Option<SnapshotMetadata>,
}

#[derive(Message)]
struct SnapshotMetadata {
    #[prost(message, optional, tag = "1")]
    conf_state: Option<ConfState>,
}

/// The members as etcd's Raft knows them.
#[derive(Clone, Message)]
pub(crate) struct ConfState {
    #[prost(uint64, repeated, tag = "1")]
    voters: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    learners: Vec<u64>,
}

#[derive(Message)]
struct ConfChange {
    #[prost(int32, tag = "2")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    member_id: u64,
    /// The member, as JSON.
    #[prost(bytes = "bytes", tag = "4")]
    context: Bytes,
}

/// The current and the former members. Each function returns `None` for input that it cannot decode.
#[derive(Default)]
pub struct EtcdMembers {
    pub current: BTreeMap<u64, MemberInfo>,
    pub removed: BTreeSet<u64>,
    /// The members that etcd lists although its Raft does not have them.
    pub left_over: BTreeSet<u64>,
}

impl EtcdMembers {
    /// Reads the members from the tree of a Raft snapshot.
    pub(crate) fn of_store(store: &Value) -> Option<Self> {
        let folder = |name: &str| store["Root"]["Children"]["0"]["Children"][name]["Children"].as_object();
        let mut members = Self::default();
        for (id, node) in folder("members")? {
            let part = |name: &str| serde_json::from_str::<Value>(node["Children"][name]["Value"].as_str()?).ok();
            let mut member = member(parse_id(id.as_bytes())?, &part("raftAttributes")?)?;
            member.name = part("attributes").unwrap_or_default()["name"].as_str().unwrap_or_default().into();
            members.current.insert(member.id, member);
        }
        for (id, _) in folder("removed_members").into_iter().flatten() {
            members.removed.insert(parse_id(id.as_bytes())?);
        }
        Some(members)
    }

    /// Decodes the rows of the buckets `members` and `members_removed`.
    pub(crate) fn of_buckets(
        current: &BTreeMap<Vec<u8>, Vec<u8>>,
        removed: &BTreeMap<Vec<u8>, Vec<u8>>,
    ) -> Option<Self> {
        let decode = |(id, json): (&Vec<u8>, &Vec<u8>)| {
            let id = parse_id(id)?;
            Some((id, member(id, &serde_json::from_slice(json).ok()?)?))
        };
        Some(Self {
            current: current.iter().map(decode).collect::<Option<_>>()?,
            removed: removed.keys().map(|id| parse_id(id)).collect::<Option<_>>()?,
            left_over: BTreeSet::new(),
        })
    }

    /// Applies a committed change. etcd validates a change after it has committed it, so some have no effect.
    pub(crate) fn apply(&mut self, change: Bytes, learners_max: usize) -> Option<()> {
        let ConfChange { kind, member_id: id, context } = ConfChange::decode(change).ok()?;
        if kind == REMOVE {
            self.removed.extend(self.current.remove(&id).map(|member| member.id));
            return Some(());
        }
        let context: Value = serde_json::from_slice(&context).ok()?;
        if context["isPromote"] == true {
            self.current.entry(id).and_modify(|member| (member.is_learner, member.has_vote) = (false, true));
            return Some(());
        }
        let changed = member(id, &context)?;
        let others = || self.current.values().filter(|other| other.id != id);
        let is_url_taken = others().flat_map(|other| &other.peer_urls).any(|url| changed.peer_urls.contains(url));
        let learners = others().filter(|other| other.is_learner).count();
        match kind {
            _ if is_url_taken || self.removed.contains(&id) => {}
            ADD_LEARNER if learners >= learners_max => {}
            ADD_VOTER | ADD_LEARNER => _ = self.current.entry(id).or_insert(changed),
            UPDATE => _ = self.current.entry(id).and_modify(|member| member.peer_urls = changed.peer_urls),
            _ => return None,
        }
        Some(())
    }

    /// Makes the list agree with Raft's snapshot and the committed `changes` after it. Returns `None` if a member of Raft is
    /// not listed. If the list `may_be_newer` than the log, it may also show a change that is not among `changes`.
    pub(crate) fn follow_raft(&mut self, snapshot: &ConfState, changes: &[Bytes], may_be_newer: bool) -> Option<()> {
        let mut ids: BTreeSet<_> = snapshot.voters.iter().chain(&snapshot.learners).copied().collect();
        // The list tells which of the additions etcd has rejected.
        let mut added = BTreeSet::new();
        for change in changes {
            match ConfChange::decode(change.clone()).ok()? {
                ConfChange { kind: REMOVE, member_id, .. } => _ = (ids.remove(&member_id), added.remove(&member_id)),
                ConfChange { kind: ADD_VOTER | ADD_LEARNER, member_id, .. } => _ = added.insert(member_id),
                _ => {}
            }
        }
        // A member that has just been added has not announced its name.
        let is_new = |member: &MemberInfo| added.contains(&member.id) || may_be_newer && member.name.is_empty();
        let left_over = self.current.extract_if(.., |id, member| !ids.contains(id) && !is_new(member));
        self.left_over = left_over.map(|(id, _)| id).collect();
        ids.iter().all(|id| self.current.contains_key(id) || self.removed.contains(id)).then_some(())
    }

    /// Gives each member the role that it has in Raft. The arguments are those of [`Self::follow_raft`].
    pub(crate) fn take_roles(&mut self, snapshot: &ConfState, changes: &[Bytes], may_be_newer: bool) -> Option<()> {
        let mut learners: BTreeSet<_> = snapshot.learners.iter().copied().collect();
        for change in changes {
            match ConfChange::decode(change.clone()).ok()? {
                ConfChange { kind: ADD_LEARNER, member_id, .. } => _ = learners.insert(member_id),
                ConfChange { kind: ADD_VOTER, member_id, .. } => _ = learners.remove(&member_id),
                _ => {}
            }
        }
        for member in self.current.values_mut() {
            if snapshot.voters.contains(&member.id) {
                (member.is_learner, member.has_vote) = (false, true);
            } else if learners.contains(&member.id) && !may_be_newer {
                (member.is_learner, member.has_vote) = (true, false);
            }
        }
        Some(())
    }

    /// The voters, with their peer URLs.
    pub fn voters(&self) -> BTreeMap<u64, Vec<String>> {
        self.current.values().filter(|it| !it.is_learner).map(|voter| (voter.id, voter.peer_urls.clone())).collect()
    }

    /// Removes all members but `id`, for `--force-new-cluster`.
    pub fn keep_only(&mut self, id: u64) {
        self.removed.extend(self.current.keys().filter(|other| **other != id));
        self.current.retain(|other, _| *other == id);
        self.current.entry(id).and_modify(|member| (member.is_learner, member.has_vote) = (false, true));
    }
}

/// Decodes the content of a `.snap` file: the tree of etcd's v2 store, and Raft's members.
pub(crate) fn decode_snapshot(file: &[u8]) -> Option<(Value, ConfState)> {
    let file = SnapshotFile::decode(file).ok().filter(|file| crc32c(&file.snapshot) == file.checksum)?;
    let RaftSnapshot { store, metadata } = RaftSnapshot::decode(file.snapshot).ok()?;
    Some((serde_json::from_slice(&store).ok()?, metadata?.conf_state?))
}

fn parse_id(hex: &[u8]) -> Option<u64> {
    u64::from_str_radix(str::from_utf8(hex).ok()?, 16).ok()
}

/// The client URLs are left out: that a member has announced them shows that it has run Daymark.
fn member(id: u64, json: &Value) -> Option<MemberInfo> {
    let is_learner = json["isLearner"] == true;
    Some(MemberInfo {
        id,
        name: json["name"].as_str().unwrap_or_default().into(),
        peer_urls: serde_json::from_value(json["peerURLs"].clone()).ok()?,
        client_urls: Vec::new(),
        is_learner,
        is_replica: false,
        has_vote: !is_learner,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_that_etcd_rejects_have_no_effect() {
        let mut members = EtcdMembers::default();
        for (kind, member_id, context, expected) in [
            (ADD_VOTER, 1, r#"{"peerURLs":["a"]}"#, "1a"),
            (ADD_VOTER, 2, r#"{"peerURLs":["a"]}"#, "1a"),
            (ADD_LEARNER, 2, r#"{"peerURLs":["b"],"isLearner":true}"#, "1a 2b?"),
            (ADD_LEARNER, 3, r#"{"peerURLs":["c"],"isLearner":true}"#, "1a 2b?"),
            (ADD_VOTER, 2, r#"{"peerURLs":null,"isPromote":true}"#, "1a 2b"),
            (UPDATE, 2, r#"{"peerURLs":["a"]}"#, "1a 2b"),
            (UPDATE, 2, r#"{"peerURLs":["c"]}"#, "1a 2c"),
            (REMOVE, 1, "", "2c"),
            (ADD_VOTER, 1, r#"{"peerURLs":["a"]}"#, "2c"),
        ] {
            members.apply(ConfChange { kind, member_id, context: context.into() }.encode_to_vec().into(), 1).unwrap();
            let text =
                |it: &MemberInfo| format!("{}{}{}", it.id, it.peer_urls[0], if it.is_learner { "?" } else { "" });
            assert_eq!(members.current.values().map(text).collect::<Vec<_>>().join(" "), expected);
        }
    }

    #[test]
    fn listed_members_count_only_if_raft_has_them() {
        let listed = || {
            let row = |id: u64| (id.to_string().into_bytes(), br#"{"peerURLs":[],"isLearner":true}"#.to_vec());
            EtcdMembers::of_buckets(&[1, 2, 3].map(row).into(), &BTreeMap::new()).unwrap()
        };
        let change = |kind, member_id| ConfChange { kind, member_id, context: Bytes::new() }.encode_to_vec().into();
        let snapshot = ConfState { voters: vec![1, 4], learners: Vec::new() };
        let mut members = listed();
        members
            .follow_raft(&snapshot, &[change(ADD_LEARNER, 2), change(ADD_VOTER, 5), change(REMOVE, 4)], false)
            .unwrap();
        assert_eq!(members.current.keys().copied().collect::<Vec<_>>(), [1, 2]);
        assert_eq!(members.left_over, [3].into());
        assert_eq!(listed().follow_raft(&snapshot, &[], false), None);
    }

    #[test]
    fn the_roles_are_those_of_raft() {
        let change =
            |(kind, member_id)| Bytes::from(ConfChange { kind, member_id, context: Bytes::new() }.encode_to_vec());
        let changes = [(ADD_VOTER, 3), (ADD_LEARNER, 4), (UPDATE, 4)].map(change);
        let snapshot = ConfState { voters: vec![1], learners: vec![2, 3] };
        let row = |id: u64| {
            (id.to_string().into_bytes(), format!(r#"{{"peerURLs":[],"isLearner":{}}}"#, id == 1).into_bytes())
        };
        for (may_be_newer, voters) in [(false, vec![1, 3]), (true, vec![1, 2, 3, 4])] {
            let mut members = EtcdMembers::of_buckets(&[1, 2, 3, 4].map(row).into(), &BTreeMap::new()).unwrap();
            members.take_roles(&snapshot, &changes, may_be_newer).unwrap();
            assert_eq!(members.voters().into_keys().collect::<Vec<_>>(), voters);
        }
    }
}
