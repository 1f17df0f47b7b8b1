//! Encodes and decodes the requests ("questions") and replies ("answers") that members exchange outside the Raft
//! protocol. Raft's transport carries them as opaque bytes. Each message has a tag, which gives its type. The messages
//! form two protocols, each with its own set of tags. In the first, members of one cluster exchange [`PeerRequest`] and
//! [`PeerReply`]. In the second, any process may request the member list.
//!
//! Members of different versions must understand each other, so an existing message never changes: a new field needs a
//! new tag. `docs/formats/peer-calls.md` lists all messages.
//!
//! ```text
//! question, answer = format (u8 = 1), tag (u8), fields
//! numbers are varints, texts and lists begin with their length
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};
use daymark_api::daymark::v1::Consumer;
use daymark_api::etcdserverpb as pb;
use daymark_core::command::Identity;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_state::published::members::Role;
use prost::Message;
use prost::encoding::{decode_varint, encode_varint};

use super::{Change, Changed, HashSource, MemberHash, PeerReply, PeerRequest};
use crate::bootstrap::cluster_mismatch::ClusterInfo;

const FORMAT: u8 = 1;

// The tags of questions.
const LEASE_RENEW: u8 = 1;
const LEASE_TIME_TO_LIVE: u8 = 2;
const MEMBER_ADD: u8 = 3;
const MEMBER_PROMOTE: u8 = 4;
const MEMBER_REMOVE: u8 = 5;
const HASH: u8 = 6;
const DISK_SPACE: u8 = 7;
/// A change of members together with the user who asks for it.
const MEMBER_CHANGE_FOR: u8 = 8;
const KEYSPACE_FORMAT: u8 = 9;
const REPORT: u8 = 10;
const LOAD: u8 = 11;
const REPLICA_ADD: u8 = 12;
const MEMBER_DEMOTE: u8 = 13;
const QUOTA: u8 = 14;
const APPLIED: u8 = 15;
/// A tenant's id, and then a whole question.
const IN_TENANT: u8 = 16;
const HAS_MEMBER: u8 = 17;
const TENANT_LOAD: u8 = 18;
const LAST_HOUR: u8 = 19;
const CONSUMERS: u8 = 22;
const STATUS: u8 = 23;

// The tags of answers.
const REFUSED: u8 = 1;
const LEASE_RENEWED: u8 = 2;
const LEASE_TIME: u8 = 3;
const CHANGED: u8 = 4;
const HASHED: u8 = 5;
const DISK_SPACE_REPLY: u8 = 6;
const KEYSPACE_FORMAT_REPLY: u8 = 7;
const REPORT_REPLY: u8 = 8;
const LOAD_REPLY: u8 = 9;
const APPLIED_REPLY: u8 = 10;
const HAS_MEMBER_REPLY: u8 = 11;
const CONSUMERS_REPLY: u8 = 13;
const STATUS_REPLY: u8 = 14;

/// The value of an unused field of questions and answers about the time of a lease.
const NO_KEYS: u64 = 0;

/// The tag of the request for the member list, and of its answer.
const CLUSTER: u8 = 1;
/// The question for the status of a member that takes over etcd's data. The answer is JSON.
pub(crate) const TAKE_OVER_QUESTION: &[u8] = &[FORMAT, 2];
/// The question for the take-over from which a running member's state comes. The answer is an encoded `Origin`.
pub(crate) const ORIGIN_QUESTION: &[u8] = &[FORMAT, 3];

/// In the member list, a voter has 0 and a learner 1.
const LISTED_REPLICA: u64 = 2;

/// The reason why bytes cannot be decoded.
type Unreadable = &'static str;

pub fn encode_request(request: &PeerRequest) -> Bytes {
    let mut out = begin();
    match request {
        PeerRequest::LeaseRenew { id } => put_numbers(&mut out, LEASE_RENEW, &[*id as u64]),
        PeerRequest::LeaseTimeToLive { id } => put_numbers(&mut out, LEASE_TIME_TO_LIVE, &[*id as u64, NO_KEYS]),
        PeerRequest::Change { caller, change } => {
            if let Some(caller) = caller {
                out.put_u8(MEMBER_CHANGE_FOR);
                put_bytes(&mut out, &caller.user);
                encode_varint(caller.auth_revision, &mut out);
            }
            put_change(&mut out, change);
        }
        PeerRequest::Hash { revision, source } => {
            put_numbers(&mut out, HASH, &[*revision as u64, u64::from(*source == HashSource::Records)]);
        }
        PeerRequest::DiskSpace => out.put_u8(DISK_SPACE),
        PeerRequest::Quota { added_bytes } => put_numbers(&mut out, QUOTA, &[*added_bytes]),
        PeerRequest::Applied { index } => put_numbers(&mut out, APPLIED, &[*index]),
        PeerRequest::HasMember { id } => put_numbers(&mut out, HAS_MEMBER, &[*id]),
        PeerRequest::InTenant(id, inner) => {
            put_numbers(&mut out, IN_TENANT, &[*id]);
            put_bytes(&mut out, &encode_request(inner));
        }
        PeerRequest::Format => out.put_u8(KEYSPACE_FORMAT),
        PeerRequest::Status => out.put_u8(STATUS),
        PeerRequest::Report => out.put_u8(REPORT),
        PeerRequest::TenantLoad => out.put_u8(TENANT_LOAD),
        PeerRequest::LastHour => out.put_u8(LAST_HOUR),
        PeerRequest::Consumers => out.put_u8(CONSUMERS),
        PeerRequest::Load(request) => {
            out.put_u8(LOAD);
            put_bytes(&mut out, &request.encode_to_vec());
        }
    }
    out.freeze()
}

/// Decodes a request. Fails, with a reason for the log, if it is malformed or its tag is unknown.
pub fn decode_request(mut bytes: Bytes) -> Result<PeerRequest, Unreadable> {
    let from = &mut bytes;
    let request = match take_tag(from)? {
        LEASE_RENEW => PeerRequest::LeaseRenew { id: take(from)? as i64 },
        LEASE_TIME_TO_LIVE => {
            let (id, _keys) = (take(from)? as i64, take(from)?);
            PeerRequest::LeaseTimeToLive { id }
        }
        tag @ (MEMBER_ADD | MEMBER_PROMOTE | MEMBER_REMOVE | REPLICA_ADD | MEMBER_DEMOTE) => {
            PeerRequest::Change { caller: None, change: take_change(tag, from)? }
        }
        MEMBER_CHANGE_FOR => {
            let caller = Identity { user: take_bytes(from)?, auth_revision: take(from)? };
            let tag = from.try_get_u8().map_err(|_| "it ends too early")?;
            PeerRequest::Change { caller: Some(caller), change: take_change(tag, from)? }
        }
        HASH => {
            let revision = take(from)? as i64;
            let source = if take(from)? == 0 { HashSource::Kept } else { HashSource::Records };
            PeerRequest::Hash { revision, source }
        }
        DISK_SPACE => PeerRequest::DiskSpace,
        QUOTA => PeerRequest::Quota { added_bytes: take(from)? },
        APPLIED => PeerRequest::Applied { index: take(from)? },
        HAS_MEMBER => PeerRequest::HasMember { id: take(from)? },
        IN_TENANT => {
            let (id, inner) = (take(from)?, take_bytes(from)?);
            if !matches!(inner.get(1), Some(&(LEASE_RENEW | LEASE_TIME_TO_LIVE | HASH | CONSUMERS))) {
                return Err("an unknown question about a tenant: a newer version asks");
            }
            PeerRequest::InTenant(id, Box::new(decode_request(inner)?))
        }
        KEYSPACE_FORMAT => PeerRequest::Format,
        STATUS => PeerRequest::Status,
        REPORT => PeerRequest::Report,
        TENANT_LOAD => PeerRequest::TenantLoad,
        LAST_HOUR => PeerRequest::LastHour,
        CONSUMERS => PeerRequest::Consumers,
        LOAD => PeerRequest::Load(Message::decode(take_bytes(from)?).map_err(|_| "its protobuf is malformed")?),
        _ => return Err("an unknown question: a newer version asks"),
    };
    end(from, request)
}

fn put_change(out: &mut BytesMut, change: &Change) {
    match change {
        Change::Add { peer_urls, role } => {
            match role {
                Role::Replica => out.put_u8(REPLICA_ADD),
                _ => put_numbers(out, MEMBER_ADD, &[u64::from(*role == Role::Learner)]),
            }
            put_texts(out, peer_urls);
        }
        Change::Promote { id } => put_numbers(out, MEMBER_PROMOTE, &[*id]),
        Change::Demote { id } => put_numbers(out, MEMBER_DEMOTE, &[*id]),
        Change::Remove { id } => put_numbers(out, MEMBER_REMOVE, &[*id]),
    }
}

fn take_change(tag: u8, from: &mut Bytes) -> Result<Change, Unreadable> {
    Ok(match tag {
        MEMBER_ADD => {
            let role = if take(from)? == 0 { Role::Voter } else { Role::Learner };
            Change::Add { role, peer_urls: take_texts(from)? }
        }
        REPLICA_ADD => Change::Add { role: Role::Replica, peer_urls: take_texts(from)? },
        MEMBER_DEMOTE => Change::Demote { id: take(from)? },
        MEMBER_PROMOTE => Change::Promote { id: take(from)? },
        MEMBER_REMOVE => Change::Remove { id: take(from)? },
        _ => return Err("an unknown change of members: a newer version asks"),
    })
}

pub fn encode_reply(reply: &PeerReply) -> Bytes {
    let mut out = begin();
    match reply {
        PeerReply::Refused(error) => {
            out.put_u8(REFUSED);
            put_bytes(&mut out, error.text().as_bytes());
        }
        PeerReply::LeaseRenewed { ttl_secs } => put_numbers(&mut out, LEASE_RENEWED, &[*ttl_secs as u64]),
        PeerReply::LeaseTime { ttl_secs, granted_secs } => {
            put_numbers(&mut out, LEASE_TIME, &[*ttl_secs as u64, *granted_secs as u64, NO_KEYS]);
        }
        PeerReply::Changed(changed) => put_numbers(&mut out, CHANGED, &[changed.id, changed.index]),
        PeerReply::Hash(hash) => {
            let [revision, current, compact] =
                [hash.revision, hash.current_revision, hash.compact_revision].map(|number| number as u64);
            put_numbers(&mut out, HASHED, &[revision, current, compact, (hash.sum >> 64) as u64, hash.sum as u64]);
        }
        PeerReply::DiskSpace { is_ok } => put_numbers(&mut out, DISK_SPACE_REPLY, &[u64::from(*is_ok)]),
        PeerReply::Format(version) => put_numbers(&mut out, KEYSPACE_FORMAT_REPLY, &[*version]),
        PeerReply::HasMember(has) => put_numbers(&mut out, HAS_MEMBER_REPLY, &[u64::from(*has)]),
        PeerReply::Applied => out.put_u8(APPLIED_REPLY),
        PeerReply::Consumers(consumers) => {
            put_numbers(&mut out, CONSUMERS_REPLY, &[consumers.len() as u64]);
            for consumer in consumers {
                encode_varint(consumer.bookmark_id as u64, &mut out);
                put_bytes(&mut out, consumer.address.as_bytes());
            }
        }
        PeerReply::Status(status) => {
            out.put_u8(STATUS_REPLY);
            put_bytes(&mut out, &status.encode_to_vec());
        }
        PeerReply::Report(text) => {
            out.put_u8(REPORT_REPLY);
            put_bytes(&mut out, text.as_bytes());
        }
        PeerReply::Load(report) => {
            out.put_u8(LOAD_REPLY);
            put_bytes(&mut out, report);
        }
    }
    out.freeze()
}

/// Decodes a reply. Fails, with a reason for the log, if it is malformed or its tag is unknown.
pub fn decode_reply(mut bytes: Bytes) -> Result<PeerReply, Unreadable> {
    let from = &mut bytes;
    let reply = match take_tag(from)? {
        REFUSED => {
            let text = take_text(from)?;
            // Only internal errors cannot be recognized by their text. A member that has one stops, so the outcome is
            // unknown.
            PeerReply::Refused(Error::of_text(&text).unwrap_or(Error::TimedOut))
        }
        LEASE_RENEWED => PeerReply::LeaseRenewed { ttl_secs: take(from)? as i64 },
        LEASE_TIME => {
            let (ttl_secs, granted_secs, _keys) = (take(from)? as i64, take(from)? as i64, take(from)?);
            PeerReply::LeaseTime { ttl_secs, granted_secs }
        }
        CHANGED => PeerReply::Changed(Changed { id: take(from)?, index: take(from)? }),
        HASHED => PeerReply::Hash(MemberHash {
            revision: take(from)? as i64,
            current_revision: take(from)? as i64,
            compact_revision: take(from)? as i64,
            sum: u128::from(take(from)?) << 64 | u128::from(take(from)?),
        }),
        DISK_SPACE_REPLY => PeerReply::DiskSpace { is_ok: take(from)? != 0 },
        KEYSPACE_FORMAT_REPLY => PeerReply::Format(take(from)?),
        HAS_MEMBER_REPLY => PeerReply::HasMember(take(from)? != 0),
        APPLIED_REPLY => PeerReply::Applied,
        CONSUMERS_REPLY => {
            let consumers = (0..take(from)?).map(|_| {
                Ok(Consumer { bookmark_id: take(from)? as i64, address: take_text(from)?, ..Default::default() })
            });
            PeerReply::Consumers(consumers.collect::<Result<_, Unreadable>>()?)
        }
        STATUS_REPLY => PeerReply::Status(Message::decode(take_bytes(from)?).map_err(|_| "its protobuf is malformed")?),
        REPORT_REPLY => PeerReply::Report(take_text(from)?),
        LOAD_REPLY => PeerReply::Load(take_bytes(from)?),
        _ => return Err("an unknown answer: a newer version answers"),
    };
    end(from, reply)
}

/// Encodes the request for the cluster's id and member list.
pub(crate) fn encode_cluster_question() -> Bytes {
    let mut out = begin();
    out.put_u8(CLUSTER);
    out.freeze()
}

/// Whether `bytes` are the request that [`encode_cluster_question`] produces.
pub(super) fn is_cluster_question(mut bytes: Bytes) -> bool {
    take_tag(&mut bytes) == Ok(CLUSTER) && bytes.is_empty()
}

/// Encodes the answer to the request for the member list.
pub fn encode_cluster(cluster: &ClusterInfo) -> Bytes {
    let mut out = begin();
    let ClusterInfo { cluster_id, members, replicas, removed } = cluster;
    put_numbers(&mut out, CLUSTER, &[*cluster_id, members.len() as u64]);
    for member in members {
        encode_varint(member.id, &mut out);
        let role = if replicas.contains(&member.id) { LISTED_REPLICA } else { u64::from(member.is_learner) };
        encode_varint(role, &mut out);
        put_bytes(&mut out, member.name.as_bytes());
        put_texts(&mut out, &member.peer_ur_ls);
        put_texts(&mut out, &member.client_ur_ls);
    }
    encode_varint(removed.len() as u64, &mut out);
    removed.iter().for_each(|id| encode_varint(*id, &mut out));
    out.freeze()
}

/// Decodes the answer to the request for the member list.
pub fn decode_cluster(mut bytes: Bytes) -> Result<ClusterInfo, Unreadable> {
    let from = &mut bytes;
    if take_tag(from)? != CLUSTER {
        return Err("an unknown answer: a newer version answers");
    }
    let cluster_id = take(from)?;
    let mut replicas = Vec::new();
    let members = (0..take(from)?).map(|_| take_member(from, &mut replicas)).collect::<Result<_, _>>()?;
    let removed = (0..take(from)?).map(|_| take(from)).collect::<Result<_, _>>()?;
    end(from, ClusterInfo { cluster_id, members, replicas, removed })
}

/// Adds the member's id to `replicas` if it is one.
fn take_member(from: &mut Bytes, replicas: &mut Vec<u64>) -> Result<pb::Member, Unreadable> {
    let (id, role) = (take(from)?, take(from)?);
    replicas.extend((role == LISTED_REPLICA).then_some(id));
    let name = take_text(from)?;
    let (peer_ur_ls, client_ur_ls) = (take_texts(from)?, take_texts(from)?);
    Ok(pb::Member { id, name, peer_ur_ls, client_ur_ls, is_learner: role != 0 })
}

fn begin() -> BytesMut {
    let mut out = BytesMut::with_capacity(64);
    out.put_u8(FORMAT);
    out
}

fn put_numbers(out: &mut BytesMut, tag: u8, numbers: &[u64]) {
    out.put_u8(tag);
    numbers.iter().for_each(|number| encode_varint(*number, out));
}

fn put_texts(out: &mut BytesMut, texts: &[String]) {
    encode_varint(texts.len() as u64, out);
    texts.iter().for_each(|text| put_bytes(out, text.as_bytes()));
}

fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    encode_varint(bytes.len() as u64, out);
    out.put_slice(bytes);
}

fn take_tag(from: &mut Bytes) -> Result<u8, Unreadable> {
    if from.len() < 2 {
        return Err("it ends too early");
    }
    if from.get_u8() != FORMAT {
        return Err("its format is unknown: a newer version speaks");
    }
    Ok(from.get_u8())
}

fn take(from: &mut Bytes) -> Result<u64, Unreadable> {
    decode_varint(from).map_err(|_| "it ends too early")
}

fn take_bytes(from: &mut Bytes) -> Result<Bytes, Unreadable> {
    let length = take(from)? as usize;
    if length > from.len() {
        return Err("it ends too early");
    }
    Ok(from.split_to(length))
}

fn take_text(from: &mut Bytes) -> Result<String, Unreadable> {
    String::from_utf8(take_bytes(from)?.to_vec()).map_err(|_| "a text is not UTF-8")
}

fn take_texts(from: &mut Bytes) -> Result<Vec<String>, Unreadable> {
    let count = take(from)?;
    if count > limits::PEER_URLS_MAX as u64 {
        return Err("a list is too long");
    }
    (0..count).map(|_| take_text(from)).collect()
}

fn end<T>(from: &Bytes, read: T) -> Result<T, Unreadable> {
    if from.is_empty() { Ok(read) } else { Err("bytes are left over behind it") }
}

#[cfg(test)]
mod tests {
    use daymark_api::daymark::v1::{MemberStatus, TopRequest};

    use super::*;

    fn member(id: u64, is_learner: bool) -> pb::Member {
        let peer_ur_ls = vec![format!("http://{id}:1"), "unix://x".into()];
        pb::Member { id, name: format!("m{id}"), peer_ur_ls, client_ur_ls: vec!["http://c".into()], is_learner }
    }

    #[test]
    fn questions_come_back_and_their_bytes_are_frozen() {
        let add = Change::Add { role: Role::Learner, peer_urls: vec!["a".into(), "bc".into()] };
        let root = Identity { user: "root".into(), auth_revision: 300 };
        for (request, bytes) in [
            (PeerRequest::LeaseRenew { id: 300 }, &[1, 1, 0xac, 2][..]),
            (PeerRequest::LeaseTimeToLive { id: 5 }, &[1, 2, 5, 0]),
            (PeerRequest::Change { caller: None, change: add }, &[1, 3, 1, 2, 1, b'a', 2, b'b', b'c']),
            (PeerRequest::Change { caller: None, change: Change::Promote { id: 7 } }, &[1, 4, 7]),
            (PeerRequest::Change { caller: None, change: Change::Remove { id: 8 } }, &[1, 5, 8]),
            (
                PeerRequest::Change { caller: Some(root), change: Change::Remove { id: 8 } },
                &[1, 8, 4, b'r', b'o', b'o', b't', 0xac, 2, 5, 8],
            ),
            (PeerRequest::Hash { revision: 300, source: HashSource::Records }, &[1, 6, 0xac, 2, 1]),
            (PeerRequest::DiskSpace, &[1, 7]),
            (PeerRequest::Report, &[1, 10]),
            (PeerRequest::Status, &[1, 23]),
            (PeerRequest::LeaseRenew { id: 5 }.about(2), &[1, 16, 2, 3, 1, 1, 5]),
            (PeerRequest::Load(TopRequest { seconds: 9, ..Default::default() }), &[1, 11, 2, 0x10, 9]),
        ] {
            assert_eq!(encode_request(&request), bytes);
            assert_eq!(decode_request(Bytes::copy_from_slice(bytes)), Ok(request.clone()));
            for cut in 0..bytes.len() {
                assert!(decode_request(Bytes::copy_from_slice(&bytes[..cut])).is_err(), "{request:?} cut to {cut}");
            }
        }
        assert!(decode_request(Bytes::from_static(&[1, 99, 0])).is_err());
        assert!(decode_request(Bytes::from_static(&[1, 4, 7, 0])).is_err(), "bytes left over");
        assert!(decode_request(Bytes::from_static(&[1, 8, 1, b'u', 2, 1, 5])).is_err(), "no change of members");
    }

    #[test]
    fn answers_come_back() {
        for reply in [
            PeerReply::Refused(Error::TooManyLearners),
            PeerReply::LeaseRenewed { ttl_secs: 60 },
            PeerReply::LeaseTime { ttl_secs: -1, granted_secs: 0 },
            PeerReply::LeaseTime { ttl_secs: 3, granted_secs: 9 },
            PeerReply::Changed(Changed { id: u64::MAX, index: 12 }),
            PeerReply::Hash(MemberHash { revision: 3, current_revision: 9, compact_revision: -1, sum: u128::MAX - 7 }),
            PeerReply::DiskSpace { is_ok: true },
            PeerReply::Report("{}".into()),
            PeerReply::Status(Box::new(MemberStatus { member_id: 7, ..Default::default() })),
            PeerReply::Load("any".into()),
            PeerReply::Consumers(vec![Consumer { bookmark_id: 7, address: "local".into(), ..Default::default() }]),
        ] {
            assert_eq!(decode_reply(encode_reply(&reply)), Ok(reply));
        }
        let broken = encode_reply(&PeerReply::Refused(Error::internal("the disk")));
        assert_eq!(decode_reply(broken), Ok(PeerReply::Refused(Error::TimedOut)), "nothing of its inside is told");
    }

    #[test]
    fn an_introduction_comes_back() {
        let cluster = ClusterInfo {
            cluster_id: 9,
            members: vec![member(1, false), member(2, true)],
            replicas: vec![],
            removed: vec![3, 4],
        };
        let bytes = encode_cluster(&cluster);
        for cut in 0..bytes.len() {
            assert!(decode_cluster(bytes.slice(..cut)).is_err(), "cut to {cut}");
        }
        assert_eq!(decode_cluster(bytes), Ok(cluster));
        assert!(is_cluster_question(encode_cluster_question()));
        assert!(!is_cluster_question(Bytes::from_static(&[1, 2])));
    }

    #[test]
    fn what_concerns_replicas_is_frozen() {
        let change = |change| PeerRequest::Change { caller: None, change };
        for (request, bytes) in [
            (change(Change::Add { role: Role::Replica, peer_urls: vec!["a".into()] }), &[1, 12, 1, 1, b'a'][..]),
            (change(Change::Demote { id: 7 }), &[1, 13, 7]),
            (PeerRequest::Quota { added_bytes: 5 }, &[1, 14, 5]),
        ] {
            assert_eq!(encode_request(&request), bytes);
            assert_eq!(decode_request(encode_request(&request)), Ok(request));
        }
        let members = vec![member(4, true), member(5, true)];
        let cluster = ClusterInfo { cluster_id: 9, members, replicas: vec![4], removed: vec![] };
        assert_eq!(encode_cluster(&cluster)[..6], [1, 1, 9, 2, 4, 2]);
        assert_eq!(decode_cluster(encode_cluster(&cluster)), Ok(cluster));
    }
}
