//! Invalid connections: strangers, wrong frames, members of other clusters. None of them harms the member or stays
//! open.

use std::sync::Arc;
use std::time::Duration;

use daymark_raft::PeerStream;
use daymark_storage::disk::RealDisk;
use daymark_test_support::{seed, time_limit};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::{IDENTITY, MEMBER, Member, State, WAIT_TIMEOUT};

const KINDS: [u8; 5] = [1, 2, 4, 5, 6];

fn frame(tag: u8, payload: &[u8]) -> Vec<u8> {
    let sum = crc32c::crc32c_append(crc32c::crc32c(&[tag]), payload);
    [&(payload.len() as u32).to_le_bytes()[..], &sum.to_le_bytes(), &[tag], payload].concat()
}

fn hello(protocol: u16, kind: u8, cluster: u64, sender: u64, target: u64) -> Vec<u8> {
    hello_of("0.7.0", protocol, kind, cluster, sender, target)
}

fn hello_of(version: &str, protocol: u16, kind: u8, cluster: u64, sender: u64, target: u64) -> Vec<u8> {
    let ids: Vec<u8> = [cluster, sender, target].iter().flat_map(|id| id.to_le_bytes()).collect();
    frame(
        1,
        &[b"DAYMARKP", &protocol.to_le_bytes()[..], &[kind], &ids, &[version.len() as u8], version.as_bytes()].concat(),
    )
}

/// How long a connection is watched that must stay open.
const LOOK: Duration = Duration::from_millis(300);
/// How long closing an invalid connection may take: less than the five seconds after which a silent one is closed.
const END_MAX: Duration = Duration::from_secs(4);

/// Sends bytes and reads until the member closes the connection; `None` if that takes longer than `limit`.
async fn send(member: &Member, bytes: &[u8], limit: Duration) -> Option<Vec<u8>> {
    let (mut near, far) = tokio::io::duplex(1 << 20);
    member.handle.accept_peer(Box::new(far) as PeerStream);
    // The member may have closed the connection before everything was written.
    let _ = near.write_all(bytes).await;
    let mut answer = Vec::new();
    match tokio::time::timeout(limit, near.read_to_end(&mut answer)).await {
        Ok(_) => Some(answer),
        Err(_) => None,
    }
}

fn refusal(answer: &[u8]) -> u8 {
    assert_eq!((answer[8], &answer[9..17]), (2, &b"DAYMARKP"[..]), "{answer:?}");
    answer[17]
}

fn with_member(test: impl AsyncFnOnce(&Member)) {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::start(Arc::new(RealDisk::new()), dir.path(), State::default());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(6 * WAIT_TIMEOUT, test(&member)).await.expect("in time") });
    member.propose(1, vec![1; 10]);
    member.expect_applied(1);
    assert!(member.fatal.try_recv().is_err(), "the member is unharmed");
    member.stop();
}

#[test]
fn a_refused_connection_gets_the_reason() {
    let cluster = IDENTITY.cluster_id;
    let cases = [
        (hello(1, 2, cluster + 1, 7, MEMBER), 1),
        (hello(1, 2, cluster, 7, MEMBER + 1), 2),
        (hello(1, 2, cluster, MEMBER, MEMBER), 2),
        (hello(2, 2, cluster, 7, MEMBER), 4),
        (hello_of("0.6.0", 1, 2, cluster, 7, MEMBER), 4),
        (hello(1, 99, cluster, 7, MEMBER), 5),
    ];
    with_member(async |member| {
        for (hello, expected) in cases {
            let answer = send(member, &hello, time_limit(END_MAX)).await.expect("it is closed");
            assert_eq!(refusal(&answer), expected);
        }
        let welcome = send(member, &hello(1, 2, cluster, 7, MEMBER), LOOK).await;
        assert_eq!(welcome, None, "one that fits stays open");
    });
}

/// A leader confirms its reads with such heartbeats, which name no entry.
#[test]
fn an_outdated_heartbeat_is_answered_with_the_later_vote() {
    let vote = |term: u64, member: u64| [&term.to_le_bytes()[..], &member.to_le_bytes(), &[1]].concat();
    let number = 5u64.to_le_bytes();
    let heartbeat = frame(34, &[&number[..], &vote(0, 7), &[0, 0]].concat());
    with_member(async |member| {
        let expected = frame(36, &[&number[..], &[3], &vote(member.handle.term(), MEMBER)].concat());
        let (mut near, far) = tokio::io::duplex(1024);
        member.handle.accept_peer(Box::new(far));
        near.write_all(&[hello(1, 2, IDENTITY.cluster_id, 7, MEMBER), heartbeat].concat()).await.unwrap();
        let mut answers = Vec::new();
        while !answers.ends_with(&expected) {
            assert_ne!(near.read_buf(&mut answers).await.unwrap(), 0, "{answers:?}");
        }
    });
}

#[test]
fn strangers_and_lies_end_the_connection() {
    let greeted = |kind, rest: Vec<u8>| [hello(1, kind, IDENTITY.cluster_id, 7, MEMBER), rest].concat();
    let mut wrong_sum = frame(34, b"12345678");
    wrong_sum[4] ^= 1;
    let mut cases = vec![
        b"GET /version HTTP/1.1\r\n\r\n".to_vec(),
        vec![0xff; 64],
        // Only small frames are allowed before the handshake.
        [&(100_000u32).to_le_bytes()[..], &[0; 5]].concat(),
        greeted(2, wrong_sum),
        greeted(2, [&(u32::MAX).to_le_bytes()[..], &[0; 5]].concat()),
        greeted(2, frame(34, b"short")),
        greeted(2, frame(200, b"12345678")),
        greeted(1, frame(34, b"12345678")),
        greeted(4, frame(68, b"too short")),
        // A command batch with the id of another member.
        greeted(4, frame(68, &[&1u64.to_le_bytes()[..], &9u64.to_le_bytes()[..], &[0; 20]].concat())),
        greeted(1, frame(16, &[0; 200])),
        greeted(3, vec![]),
    ];
    cases.push(greeted(5, frame(16, b"12345678")));
    with_member(async |member| {
        for bytes in cases {
            assert!(send(member, &bytes, time_limit(END_MAX)).await.is_some(), "kept open after {bytes:?}");
        }
    });
}

/// Frames with valid checksums and invalid content, as a bug in another member would send them.
#[test]
fn random_content_harms_nothing() {
    let seed = seed();
    println!("seed {seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let tags = [8, 9, 16, 17, 32, 33, 34, 35, 36, 65, 66, 67, 68, 69, 70, 80, 81];
    let mut streams = Vec::new();
    for round in 0..400 {
        let kind = KINDS[round % KINDS.len()];
        let mut bytes = hello(1, kind, IDENTITY.cluster_id, 7, MEMBER);
        for _ in 0..random.random_range(1..6) {
            let mut payload = vec![0; random.random_range(0..120)];
            random.fill(&mut payload[..]);
            // Small numbers get further into a decoder than large ones. Votes of this term or a later one would be
            // valid.
            payload.iter_mut().for_each(|byte| *byte &= [0, 1, 1, 3][random.random_range(0..4)]);
            let tag = tags[random.random_range(0..tags.len())];
            if tag == 32 || tag == 34 || tag == 16 {
                payload.truncate(random.random_range(0..16));
            }
            bytes.extend(frame(tag, &payload));
        }
        streams.push(bytes);
    }
    with_member(async |member| {
        for chunk in streams.chunks(50) {
            futures_util::future::join_all(chunk.iter().map(|bytes| send(member, bytes, LOOK))).await;
        }
    });
}
