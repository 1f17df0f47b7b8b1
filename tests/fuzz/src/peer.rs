//! What members send each other: frames, Raft's messages, memberships, manifests of snapshots, and the calls between
//! servers. Frames arrive as they were sent, and an accepted message survives our encoder.
//!
//! Each part of an input is a byte that names a decoder, and a payload. The harness sends the parts as frames with
//! right checksums, and also reads the input itself as frames.

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_core::command::Identity;
use daymark_core::error::Error;
use daymark_member::bootstrap::cluster_mismatch::ClusterInfo;
use daymark_member::peers::{Change, Changed, HashSource, MemberHash, PeerReply, PeerRequest, wire};
use daymark_raft::internals::{self, MESSAGE_TYPES, encode_frame};
use daymark_raft::{MemberInfo, encode_members, membership_of};
use daymark_state::published::members::Role;
use daymark_storage::LogId;
use daymark_storage::codec::crc32c;
use daymark_storage::snapshot::{Manifest, SnapshotFile};
use futures_util::FutureExt;

use crate::Target;
use crate::input::{parts, tagged};
use crate::socket::Socket;

// The reader reserves the announced length of a frame, up to 37 MiB.
pub const TARGET: Target = Target { name: "peer", harness, seeds, memory_mib_max: 40 };

const MEMBERSHIP: u8 = MESSAGE_TYPES;
/// A manifest without its checksum.
const MANIFEST: u8 = MESSAGE_TYPES + 1;
const REQUEST: u8 = MESSAGE_TYPES + 2;
const REPLY: u8 = MESSAGE_TYPES + 3;
const CLUSTER: u8 = MESSAGE_TYPES + 4;

fn read_frames(bytes: Vec<u8>, pace: u8) -> Vec<(u8, Bytes)> {
    let mut reading = Box::pin(internals::read_frames(Socket::new(bytes, pace).closed_when(|_| true)));
    std::iter::repeat_with(|| (&mut reading).now_or_never()).flatten().next().expect("it repeats without end")
}

/// Decodes a payload and encodes it again; `None` if it is refused.
fn recode(decoder: u8, payload: Bytes) -> Option<Bytes> {
    match decoder {
        MEMBERSHIP => {
            // The encoder needs a voter.
            let found = membership_of(&payload).ok().filter(|found| found.members.iter().any(|it| it.has_vote))?;
            Some(encode_members(found.id, &found.members))
        }
        MANIFEST => {
            let manifest = Manifest::decode(&[&payload[..], &crc32c(&payload).to_le_bytes()].concat()).ok()?;
            let bytes: u128 = manifest.files.iter().map(|file| u128::from(file.bytes)).sum();
            assert_eq!(u128::from(manifest.total_bytes()), bytes);
            assert!(manifest.files.iter().all(|file| !file.name.contains('/') && !file.name.starts_with('.')));
            Some(without_checksum(&manifest))
        }
        REQUEST => wire::decode_request(payload).ok().map(|request| wire::encode_request(&request)),
        REPLY => wire::decode_reply(payload).ok().map(|reply| wire::encode_reply(&reply)),
        CLUSTER => wire::decode_cluster(payload).ok().map(|cluster| wire::encode_cluster(&cluster)),
        _ => internals::recode(decoder, payload),
    }
}

fn without_checksum(manifest: &Manifest) -> Bytes {
    let encoded = Bytes::from(manifest.encode());
    encoded.slice(..encoded.len() - 4)
}

fn harness(input: &[u8]) -> bool {
    let unchecked = read_frames(input.to_vec(), 0);
    let encode =
        |frames: &[(u8, Bytes)]| frames.iter().flat_map(|(tag, bytes)| encode_frame(*tag, bytes)).collect::<Vec<_>>();
    assert!(input.starts_with(&encode(&unchecked)), "a frame that was not sent");

    let parts = parts(input).into_iter().filter_map(<[u8]>::split_first);
    let frames: Vec<_> = parts.map(|(tag, payload)| (*tag, Bytes::copy_from_slice(payload))).collect();
    assert_eq!(read_frames(encode(&frames), input.len() as u8), frames);
    let mut is_accepted = !unchecked.is_empty();
    for (decoder, payload) in frames {
        let Some(encoded) = recode(decoder, payload) else { continue };
        // The first pass may normalise, for example by replacing what is not UTF-8 and cutting the result.
        let again = recode(decoder, encoded).expect("the decoder accepts what the encoder writes");
        assert_eq!(recode(decoder, again.clone()), Some(again));
        is_accepted = true;
    }
    is_accepted
}

/// A payload of each of Raft's messages, by `docs/formats/peer.md`, with the number of its type.
fn raft_payloads(membership: &[u8]) -> Vec<(u8, Vec<u8>)> {
    let numbers = |numbers: &[u64]| numbers.iter().flat_map(|number| number.to_le_bytes()).collect::<Vec<_>>();
    let (vote, id) = (&[numbers(&[2, 1]), vec![1]].concat()[..], &tagged(1, &numbers(&[2, 7]))[..]);
    let entry =
        |index, kind, bytes: usize| [numbers(&[2, index]), tagged(kind, &(bytes as u32).to_le_bytes())].concat();
    let heads = [entry(8, 0, 0), entry(9, 1, 17), entry(10, 2, membership.len())].concat();
    vec![
        (0, [&b"DAYMARKP\x01\0\x01"[..], &numbers(&[1, 2, 3]), b"\x050.3.0"].concat()),
        (1, [&b"DAYMARKP\x01\x01\0"[..], &numbers(&[1, 2]), b"\x050.3.0"].concat()),
        (2, [&numbers(&[1, 1])[..], vote, id, id, &[3, 0, 0, 0], &heads, &[1; 17], membership].concat()),
        (3, tagged(0, id)),
        (4, [vote, id, id].concat()),
        (5, tagged(3, vote)),
        (6, [vote, id, &[0]].concat()),
        (7, [vote, &[1], id].concat()),
        (8, [vote, &numbers(&[3]), id].concat()),
        (9, tagged(0, &numbers(&[7]))),
        (10, [numbers(&[7]), vec![1]].concat()),
        (11, [numbers(&[1_800_000_000_000, 7]), vec![1]].concat()),
    ]
}

fn seeds() -> Vec<Vec<u8>> {
    let (applied, peer_urls) = (LogId { term: 2, index: 7 }, vec!["http://example.org:2380".to_owned()]);
    let member = |id, is_replica| MemberInfo {
        id,
        name: String::new(),
        peer_urls: peer_urls.clone(),
        client_urls: Vec::new(),
        is_learner: is_replica,
        is_replica,
        has_vote: !is_replica,
    };
    let membership = encode_members(applied, &[member(1, false), member(2, true)]);
    let files = ["000007.sst", "CURRENT"].map(|name| SnapshotFile { name: name.into(), bytes: 1 << 62, crc: 1 }).into();
    let manifest = Manifest { id: 1, cluster_id: 1, applied, revision: 5, membership: membership.clone(), files };
    let members = vec![pb::Member { id: 2, name: "b".into(), peer_ur_ls: peer_urls.clone(), ..Default::default() }];
    let cluster = ClusterInfo { cluster_id: 1, members, replicas: vec![2], removed: vec![3] };
    let caller = Some(Identity { user: "root".into(), auth_revision: 3 });
    let requests = [
        PeerRequest::LeaseRenew { id: 5 }.about(1),
        PeerRequest::Change { caller, change: Change::Add { peer_urls, role: Role::Learner } },
        PeerRequest::Hash { revision: 5, source: HashSource::Records },
        PeerRequest::Load(Default::default()),
    ];
    let replies = [
        PeerReply::Refused(Error::LeaseNotFound),
        PeerReply::Changed(Changed { id: 2, index: 7 }),
        PeerReply::Hash(MemberHash { revision: 5, current_revision: 6, compact_revision: 1, sum: 1 << 100 }),
        PeerReply::Report("{}".into()),
    ];
    let mut seeds = vec![
        encode_frame(8, b"ping").to_vec(),
        tagged(MEMBERSHIP, &membership),
        tagged(MANIFEST, &without_checksum(&manifest)),
        tagged(CLUSTER, &wire::encode_cluster(&cluster)),
    ];
    seeds.extend(requests.iter().map(|request| tagged(REQUEST, &wire::encode_request(request))));
    seeds.extend(replies.iter().map(|reply| tagged(REPLY, &wire::encode_reply(reply))));
    // In an entry, a membership has no log id before it.
    for (decoder, payload) in raft_payloads(&membership[16..]) {
        seeds.push(tagged(decoder, &recode(decoder, payload.into()).expect("a valid message")));
    }
    seeds
}
