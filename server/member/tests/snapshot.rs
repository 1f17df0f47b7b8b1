//! The snapshot stream as a client sees it. Other tests check the file with etcd's own tools.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::task::Waker;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_core::error::Error;
use daymark_core::request::{Context, NextMessage, Request, Sink, StreamRequest};
use daymark_member::frontend::Frontend;
use daymark_member::services::snapshot::SNAPSHOTS_MAX;
use daymark_state::published::DiskSpace;
use daymark_state::snapshot_writer::Export;
use daymark_storage::disk::Disk;
use daymark_storage::sim_disk::SimDisk;
use daymark_test_support::time_limit;
use prost::Message;
use sha2::{Digest, Sha256};

use crate::member::TestMember;

const PIECE_BYTES: usize = 32 * 1024;

fn put(member: &TestMember, key: &str, bytes: usize) {
    let value = vec![b'v'; bytes].into();
    let put = pb::PutRequest { key: key.to_owned().into(), value, ..Default::default() };
    member.call(Request::Put(put)).expect("put");
}

/// All messages of a stream, and its end. `meanwhile` runs after the first message.
async fn stream(
    frontend: Rc<Frontend>,
    meanwhile: impl AsyncFnOnce(),
) -> (Vec<pb::SnapshotResponse>, Result<(), Error>) {
    let sink = Sink::new(256 * 1024);
    let serving =
        frontend.serve_stream(Context::default(), StreamRequest::Snapshot(pb::SnapshotRequest {}), sink.clone());
    let mut meanwhile = Some(meanwhile);
    let read = async {
        let mut messages = Vec::new();
        loop {
            match sink.take(Waker::noop()) {
                NextMessage::Message(parts) => {
                    let bytes: Bytes = parts.concat().into();
                    messages.push(pb::SnapshotResponse::decode(bytes).expect("a response"));
                    if let Some(meanwhile) = meanwhile.take() {
                        meanwhile().await;
                    }
                }
                NextMessage::End(end) => return (messages, end),
                NextMessage::Long(_) => unreachable!("no large previous values are watched"),
                NextMessage::Pending => tokio::time::sleep(std::time::Duration::from_millis(1)).await,
            }
        }
    };
    let (_, heard) = tokio::join!(serving, read);
    heard
}

#[test]
fn a_snapshot_has_remaining_bytes_and_a_checksum() {
    let member = TestMember::new();
    for n in 0..60 {
        put(&member, &format!("key/{n}"), 10_000);
        put(&member, "often", n);
    }
    let compact = pb::CompactionRequest { revision: 40, physical: true };
    member.call(Request::Compact(compact)).expect("compacted");
    let later = async |frontend: Rc<Frontend>| {
        let delete = pb::DeleteRangeRequest { key: "key/".into(), range_end: "key0".into(), ..Default::default() };
        frontend.call(&Context::default(), Request::DeleteRange(delete)).await.expect("deleted");
        let compact =
            pb::CompactionRequest { revision: frontend.shared.published.keyspace.current_revision(), physical: true };
        frontend.call(&Context::default(), Request::Compact(compact)).await.expect("compacted");
    };
    let (mut messages, end) =
        member.wait(async |frontend| stream(frontend.clone(), async || later(frontend).await).await);
    assert_eq!(end, Ok(()));
    let checksum = messages.pop().expect("a checksum");
    let file: Vec<u8> = messages.iter().flat_map(|message| message.blob.to_vec()).collect();
    assert_eq!((checksum.remaining_bytes, &checksum.blob[..]), (0, &Sha256::digest(&file)[..]));
    assert!(file.len() > 600_000 && file.len().is_multiple_of(4096), "{}", file.len());
    let mut left = file.len();
    for message in &messages {
        assert_eq!(message.blob.len(), left.min(PIECE_BYTES));
        left -= message.blob.len();
        assert_eq!((message.remaining_bytes, &*message.version), (left as u64, "3.7.0"));
        assert!(message.header.is_none());
    }
    let keyspace = &member.frontend.shared.published.keyspace;
    keyspace.drop_history().expect("dropped");
    assert_eq!(keyspace.history_floor(), keyspace.compact_revision(), "the snapshot keeps no history any more");
    member.stop();
}

/// The whole file, exported with this much memory and disk space.
fn exported(member: &TestMember, disk: &SimDisk, memory_bytes: usize, disk_bytes_max: u64) -> Vec<u8> {
    let (published, dir) = (&member.frontend.shared.published, Path::new("/data"));
    disk.create_dir_all(dir).expect("a directory");
    let export = Export {
        disk,
        dir,
        memory_bytes,
        disk_bytes_max,
        keyspace: &published.keyspace,
        members: &published.members.load_full(),
        check_cancelled: &|| Ok(()),
    };
    let exported = export.prepare().expect("it is read");
    let mut file = Vec::new();
    let written = exported.write(&|| Ok(()), &mut |pages| {
        file.extend(pages);
        Ok(())
    });
    assert_eq!((written, file.len() as u64), (Ok(()), exported.byte_len()));
    file
}

#[test]
fn a_snapshot_is_the_same_with_little_memory_and_disk() {
    let member = TestMember::new();
    // The keys change in another order than their own.
    (0..200).for_each(|n| put(&member, &format!("key/{:03}", n * 37 % 200), 10_000 + n));
    (0..100).for_each(|n| put(&member, &format!("small/{n}"), n));
    let compact = pb::CompactionRequest { revision: 290, physical: false };
    member.call(Request::Compact(compact)).expect("compacted");
    // These changes are newer than the snapshot.
    (0..20).for_each(|n| put(&member, &format!("key/{n:03}"), 50));
    let delete = pb::DeleteRangeRequest { key: "key/020".into(), range_end: "key/030".into(), ..Default::default() };
    member.call(Request::DeleteRange(delete)).expect("deleted");
    let [unused, roomy, full] = [(); 3].map(|()| SimDisk::new(1));
    let file = exported(&member, &unused, 64 << 20, 0);
    assert!(file.len() > 2_000_000 && unused.written_bytes() == 0);
    assert!(exported(&member, &roomy, 100_000, u64::MAX) == file);
    assert!(roomy.written_bytes() > 2_000_000, "nothing is read twice");
    assert!(exported(&member, &full, 100_000, 0) == file);
    assert!(full.written_bytes() < 100_000, "{}", full.written_bytes());
    member.stop();
}

/// The disk may be full by now, or the client may have disconnected.
#[test]
fn an_export_of_long_history_can_be_canceled() {
    let member = TestMember::new();
    (0..20).for_each(|n| put(&member, &format!("key/{n}"), 100_000));
    let (published, asked) = (&member.frontend.shared.published, Cell::new(0));
    let export = Export {
        disk: &SimDisk::new(1),
        dir: Path::new("/data"),
        memory_bytes: 0,
        disk_bytes_max: 0,
        keyspace: &published.keyspace,
        members: &published.members.load_full(),
        check_cancelled: &|| {
            asked.set(asked.get() + 1);
            Ok(())
        },
    };
    assert!(export.prepare().is_ok() && asked.get() > 5, "{}", asked.get());
    member.stop();
}

#[test]
fn a_stalled_snapshot_does_not_block_others() {
    let member = TestMember::new();
    (0..60).for_each(|n| put(&member, &format!("key/{n}"), 10_000));
    member.wait(async |frontend| {
        let asleep = [(); SNAPSHOTS_MAX].map(|()| {
            // Its queue is so short that the client has half a second.
            let (frontend, sink) = (frontend.clone(), Sink::new(256));
            let (to, asked) = (sink.clone(), StreamRequest::Snapshot(pb::SnapshotRequest {}));
            tokio::task::spawn_local(async move { frontend.serve_stream(Context::default(), asked, to).await });
            sink
        });
        while asleep.iter().any(|sink| sink.credit() > 0) {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
        let third = stream(frontend.clone(), async || ());
        let heard = tokio::time::timeout(time_limit(std::time::Duration::from_secs(10)), third).await;
        assert_eq!(heard.expect("its turn").1, Ok(()));
        let is_given_up = |sink: &Sink| matches!(sink.take(Waker::noop()), NextMessage::End(Err(Error::AnswerUnread)));
        assert!(asleep.iter().any(is_given_up));
    });
    member.stop();
}

#[test]
fn a_snapshot_without_disk_space_is_refused() {
    let member = TestMember::new();
    put(&member, "key", 100);
    member.frontend.shared.published.set_disk_space(DiskSpace::Low);
    let (messages, end) = member.wait(async |frontend| stream(frontend, async || ()).await);
    assert_eq!((messages.len(), end), (0, Err(Error::NoSpaceForSnapshot)));
    member.frontend.shared.published.set_disk_space(DiskSpace::Ok);
    let (messages, end) = member.wait(async |frontend| stream(frontend, async || ()).await);
    assert_eq!((messages.len() > 1, end), (true, Ok(())));
    member.stop();
}

/// A snapshot keeps history that a compaction would free.
#[test]
fn a_snapshot_ends_when_disk_space_stays_low() {
    let member = TestMember::new();
    (0..100).for_each(|n| put(&member, &format!("key/{n}"), 10_000));
    let stop_reading = async |frontend: Rc<Frontend>| {
        let keyspace = &frontend.shared.published.keyspace;
        let compact = pb::CompactionRequest { revision: keyspace.current_revision(), physical: false };
        frontend.call(&Context::default(), Request::Compact(compact)).await.expect("compacted");
        frontend.shared.published.set_disk_space(DiskSpace::Low);
        while keyspace.history_floor() < keyspace.compact_revision() {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            keyspace.drop_history().expect("dropped");
        }
    };
    let (_, end) = member.wait(async |frontend| stream(frontend.clone(), async || stop_reading(frontend).await).await);
    assert_eq!(end, Err(Error::NoSpaceForSnapshot));
    member.stop();
}
