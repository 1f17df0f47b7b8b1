//! Raft's membership: the ids and peer URLs of all members, and which of them vote. This file encodes the membership
//! for log entries and for the applied state (`docs/formats/raft-entries.md`), and converts it to [`MemberInfo`] for
//! the server. The encoding is stored on disk and must not change.
//!
//! Names and client URLs are not part of the membership: the server replicates them in ordinary log entries. The module
//! `membership_change` adds and removes members.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};

use daymark_storage::LogId;

use crate::types::{MemberNode, RaftMembership, StoredMembership, log_id, raft_log_id};

/// One member of the cluster, in the form that this crate and the server exchange.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberInfo {
    /// Never reused, not even after the member is removed.
    pub id: u64,
    /// Human-readable; not part of the membership.
    pub name: String,
    /// The URLs at which other members reach this member.
    pub peer_urls: Vec<String>,
    /// The URLs at which clients reach this member; not part of the membership.
    pub client_urls: Vec<String>,
    /// Whether the member stays without a vote until it is promoted. A replica is a learner, too.
    pub is_learner: bool,
    /// Whether the member is a replica: a learner that serves all calls.
    pub is_replica: bool,
    /// Whether the member votes now. False for a learner, and also for a member that was added as a voter but has not
    /// caught up with the log yet.
    pub has_vote: bool,
}

/// First byte of a membership in which no member has flags. A new layout takes the next unused number.
const FORMAT: u8 = 1;
/// First byte of a membership that has a byte of flags for each member.
const FORMAT_WITH_FLAGS: u8 = 2;
/// [`MemberNode::joins_as_voter`].
const FLAG_JOINS_AS_VOTER: u8 = 1;
/// [`MemberNode::is_replica`]. No member has both flags.
const FLAG_REPLICA: u8 = 2;

/// Why an encoded membership cannot be decoded.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub(crate) enum DecodeError {
    #[error("it ends too early")]
    Truncated,
    #[error("bytes are left over behind it")]
    Trailing,
    #[error("format {0} is unknown: it was written by a newer version")]
    Format(u8),
    #[error("an address is not UTF-8")]
    Utf8,
    #[error("a voter has no address record")]
    Unlisted,
    #[error("flags {0:#x} of a member are unknown: they were written by a newer version")]
    Flags(u8),
}

impl From<TryGetError> for DecodeError {
    fn from(_: TryGetError) -> Self {
        Self::Truncated
    }
}

/// Encodes a membership as the payload of its log entry.
pub(crate) fn encode(membership: &RaftMembership) -> Bytes {
    let mut out = BytesMut::with_capacity(128);
    put_membership(&mut out, membership);
    out.freeze()
}

/// Decodes the result of [`encode`].
pub(crate) fn decode(bytes: &[u8]) -> Result<RaftMembership, DecodeError> {
    let mut rest = bytes;
    let membership = take_membership(&mut rest)?;
    if rest.is_empty() { Ok(membership) } else { Err(DecodeError::Trailing) }
}

/// Encodes a membership together with the id of its log entry. The applied state and snapshots store this form.
pub(crate) fn encode_stored(id: LogId, membership: &RaftMembership) -> Bytes {
    let mut out = BytesMut::with_capacity(144);
    out.put_u64_le(id.term);
    out.put_u64_le(id.index);
    put_membership(&mut out, membership);
    out.freeze()
}

/// Decodes the result of [`encode_stored`].
pub(crate) fn decode_stored(bytes: &[u8]) -> Result<StoredMembership, DecodeError> {
    let mut rest = bytes;
    let id = LogId { term: rest.try_get_u64_le()?, index: rest.try_get_u64_le()? };
    Ok(StoredMembership::new(Some(raft_log_id(id)), decode(rest)?))
}

/// A decoded membership, for the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipInfo {
    /// The id of the log entry that contained the membership.
    pub id: LogId,
    /// All members, ordered by id. Names and client URLs are empty, because the membership does not contain them.
    pub members: Vec<MemberInfo>,
}

/// Decodes an [`EntryBody::Membership`](crate::EntryBody::Membership), or says what is wrong with it.
pub fn membership_of(stored: &[u8]) -> Result<MembershipInfo, String> {
    let stored = decode_stored(stored).map_err(|error| error.to_string())?;
    let id = stored_id(&stored).expect("it was stored with the id of its entry");
    Ok(MembershipInfo { id, members: members_in(stored.membership()) })
}

/// Lists the members, ordered by id, with empty names and client URLs.
pub(crate) fn members_in(membership: &RaftMembership) -> Vec<MemberInfo> {
    let member = |(id, node): (&u64, &MemberNode)| {
        let has_vote = membership.voter_ids().any(|voter| voter == *id);
        MemberInfo {
            id: *id,
            name: String::new(),
            peer_urls: node.peer_urls.clone(),
            client_urls: Vec::new(),
            is_learner: !has_vote && !node.joins_as_voter,
            is_replica: !has_vote && node.is_replica,
            has_vote,
        }
    };
    membership.nodes().map(member).collect()
}

/// Encodes `members` in the form that [`membership_of`] decodes, as if they came from the log entry `at`. This is for a
/// state that is built without a Raft log, such as one restored from a snapshot file. Every member that is not a
/// learner becomes a voter, whatever its `has_vote` says.
pub fn encode_members(at: LogId, members: &[MemberInfo]) -> Bytes {
    let voters = members.iter().filter(|member| !member.is_learner).map(|member| member.id).collect();
    let node = |member: &MemberInfo| MemberNode {
        peer_urls: member.peer_urls.clone(),
        joins_as_voter: false,
        is_replica: member.is_replica,
    };
    let nodes: BTreeMap<u64, MemberNode> = members.iter().map(|member| (member.id, node(member))).collect();
    let membership = RaftMembership::new(vec![voters], nodes).expect("every voter is one of the members");
    encode_stored(at, &membership)
}

/// Whether `member_id` is the only voter. During a change of voters, it must be the only voter in both the old and the
/// new set.
pub(crate) fn is_sole_voter(membership: &RaftMembership, member_id: u64) -> bool {
    let mut voters = membership.voter_ids();
    voters.next() == Some(member_id) && voters.next().is_none()
}

/// Whether `member_id` is the only member. Learners count as members.
pub(crate) fn is_alone(membership: &RaftMembership, member_id: u64) -> bool {
    is_sole_voter(membership, member_id) && membership.nodes().count() == 1
}

/// The ids of the replicas, sorted.
pub(crate) fn replica_ids(membership: &RaftMembership) -> impl Iterator<Item = u64> {
    membership.non_write_voter_ids().filter(|id| membership.get_node(id).is_some_and(|node| node.is_replica))
}

/// The id of the log entry that contained the membership; `None` before the first membership.
pub(crate) fn stored_id(stored: &StoredMembership) -> Option<LogId> {
    stored.log_id().as_ref().map(log_id)
}

fn put_membership(out: &mut BytesMut, membership: &RaftMembership) {
    let has_flags = membership.nodes().any(|(_, node)| flags_of(node) != 0);
    out.put_u8(if has_flags { FORMAT_WITH_FLAGS } else { FORMAT });
    let configs = membership.get_joint_config();
    out.put_u8(u8::try_from(configs.len()).expect("raft has one voter set, or two while it changes"));
    for voters in configs {
        put_count(out, voters.len());
        for id in voters {
            out.put_u64_le(*id);
        }
    }
    put_count(out, membership.nodes().count());
    for (id, node) in membership.nodes() {
        out.put_u64_le(*id);
        if has_flags {
            out.put_u8(flags_of(node));
        }
        put_count(out, node.peer_urls.len());
        for url in &node.peer_urls {
            put_count(out, url.len());
            out.put_slice(url.as_bytes());
        }
    }
}

fn flags_of(node: &MemberNode) -> u8 {
    match node {
        MemberNode { is_replica: true, .. } => FLAG_REPLICA,
        MemberNode { joins_as_voter: true, .. } => FLAG_JOINS_AS_VOTER,
        _ => 0,
    }
}

fn put_count(out: &mut BytesMut, count: usize) {
    out.put_u16_le(u16::try_from(count).expect("the server bounds members, addresses and their lengths"));
}

fn take_membership(rest: &mut &[u8]) -> Result<RaftMembership, DecodeError> {
    let format = rest.try_get_u8()?;
    if format != FORMAT && format != FORMAT_WITH_FLAGS {
        return Err(DecodeError::Format(format));
    }
    let mut configs = Vec::new();
    for _ in 0..rest.try_get_u8()? {
        let mut voters = BTreeSet::new();
        for _ in 0..rest.try_get_u16_le()? {
            voters.insert(rest.try_get_u64_le()?);
        }
        configs.push(voters);
    }
    let mut nodes = BTreeMap::new();
    for _ in 0..rest.try_get_u16_le()? {
        let id = rest.try_get_u64_le()?;
        let mut node = MemberNode::default();
        match if format == FORMAT_WITH_FLAGS { rest.try_get_u8()? } else { 0 } {
            0 => {}
            FLAG_JOINS_AS_VOTER => node.joins_as_voter = true,
            FLAG_REPLICA => node.is_replica = true,
            other => return Err(DecodeError::Flags(other)),
        }
        for _ in 0..rest.try_get_u16_le()? {
            node.peer_urls.push(take_string(rest)?);
        }
        nodes.insert(id, node);
    }
    RaftMembership::new(configs, nodes).map_err(|_| DecodeError::Unlisted)
}

fn take_string(rest: &mut &[u8]) -> Result<String, DecodeError> {
    let length = usize::from(rest.try_get_u16_le()?);
    let (text, behind) = rest.split_at_checked(length).ok_or(DecodeError::Truncated)?;
    *rest = behind;
    std::str::from_utf8(text).map(str::to_owned).map_err(|_| DecodeError::Utf8)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joint() -> RaftMembership {
        let nodes = BTreeMap::from([
            (1, node("http://a:2380", false)),
            (2, node("http://b:2380", false)),
            (9, MemberNode::default()),
        ]);
        RaftMembership::new(vec![BTreeSet::from([1]), BTreeSet::from([1, 2])], nodes).unwrap()
    }

    fn node(url: &str, joins_as_voter: bool) -> MemberNode {
        MemberNode { peer_urls: vec![url.to_string()], joins_as_voter, is_replica: false }
    }

    /// A voter, a member that becomes one, and a learner.
    fn growing() -> RaftMembership {
        let nodes = BTreeMap::from([(5, node("http://a", false)), (6, node("b", true)), (7, node("c", false))]);
        RaftMembership::new(vec![BTreeSet::from([5])], nodes).unwrap()
    }

    #[test]
    fn a_joint_membership_with_a_learner_round_trips() {
        let id = LogId { term: 3, index: 77 };
        let stored = decode_stored(&encode_stored(id, &joint())).unwrap();
        assert_eq!(stored_id(&stored), Some(id));
        assert_eq!(stored.membership(), &joint());
        assert_eq!(decode(&encode(&joint())).unwrap(), joint());
    }

    #[test]
    fn the_bytes_of_a_lone_voter_are_frozen() {
        let nodes = BTreeMap::from([(5, node("http://a", false))]);
        let lone = RaftMembership::new(vec![BTreeSet::from([5])], nodes).unwrap();
        let mut expected = vec![1, 1, 1, 0, 5, 0, 0, 0, 0, 0, 0, 0, 1, 0, 5, 0, 0, 0, 0, 0, 0, 0, 1, 0, 8, 0];
        expected.extend_from_slice(b"http://a");
        assert_eq!(encode(&lone), expected);
    }

    #[test]
    fn the_bytes_of_members_with_flags_are_frozen() {
        let mut expected = vec![2, 1, 1, 0, 5, 0, 0, 0, 0, 0, 0, 0, 3, 0];
        expected.extend_from_slice(b"\x05\0\0\0\0\0\0\0\x00\x01\0\x08\0http://a");
        expected.extend_from_slice(b"\x06\0\0\0\0\0\0\0\x01\x01\0\x01\0b");
        expected.extend_from_slice(b"\x07\0\0\0\0\0\0\0\x00\x01\0\x01\0c");
        assert_eq!(encode(&growing()), expected);
        assert_eq!(decode(&expected), Ok(growing()));
        // The first member has a vote, the last one has none.
        (expected[22], expected[57]) = (2, 2);
        let with_replica = decode(&expected).unwrap();
        assert_eq!(replica_ids(&with_replica).collect::<Vec<_>>(), [7]);
        assert_eq!(encode(&with_replica), expected);
        for unknown in [3, 4] {
            expected[22] = unknown;
            assert_eq!(decode(&expected), Err(DecodeError::Flags(unknown)));
        }
    }

    #[test]
    fn a_member_that_becomes_a_voter_is_no_learner() {
        let id = LogId { term: 2, index: 9 };
        let decoded = membership_of(&encode_stored(id, &growing())).unwrap();
        let kinds: Vec<_> =
            decoded.members.iter().map(|member| (member.id, member.is_learner, member.has_vote)).collect();
        assert_eq!((decoded.id, kinds), (id, vec![(5, false, true), (6, false, false), (7, true, false)]));
    }

    #[test]
    fn every_cut_and_every_addition_is_refused() {
        for membership in [joint(), growing()] {
            let whole = encode(&membership);
            for length in 0..whole.len() {
                assert!(decode(&whole[..length]).is_err(), "cut to {length} bytes");
            }
            let mut longer = whole.to_vec();
            longer.push(0);
            assert_eq!(decode(&longer), Err(DecodeError::Trailing));
            longer[0] = 3;
            assert_eq!(decode(&longer), Err(DecodeError::Format(3)));
        }
    }

    #[test]
    fn only_one_voter_in_one_set_is_a_sole_voter() {
        assert!(!is_sole_voter(&joint(), 1));
        let lone = RaftMembership::new_with_defaults(vec![BTreeSet::from([1])], [4]);
        assert!(is_sole_voter(&lone, 1), "learners do not vote");
        assert!(!is_alone(&lone, 1), "but they take part");
        assert!(!is_sole_voter(&lone, 2));
    }
}
