//! Snapshots of the state: made, transferred piece by piece and installed; interrupted, damaged and crashed at every
//! step. Real backends where their files matter, the simulated disk where crashes do.

mod replacement;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use daymark_test_support::{cases, seeds};
use proptest::prelude::*;

use daymark_storage::backend::{Backend, CopyMode, Family, MemBackend};
use daymark_storage::codec::crc32c;
use daymark_storage::disk::{Disk, OpenMode, RealDisk};
use daymark_storage::mvcc::{KeyRange, Keyspace, ReadError, Writer};
use daymark_storage::sim_disk::SimDisk;
use daymark_storage::snapshot::{
    KEPT_FOR, MANIFEST_FILE, Manifest, OUTGOING_MAX, Received, SnapshotFile, SnapshotPosition, SnapshotStore, recover,
};
use daymark_storage::{LogId, StorageError};

const CLUSTER: u64 = 0xc1;
const ROW: &[u8] = b"raft/membership";
const PIECE: usize = 1000;

fn log_id(index: u64) -> LogId {
    LogId { term: 3, index }
}

/// Puts `count` keys, each in its own revision.
fn fill(writer: &mut Writer, from: u64, count: u64) {
    for number in from..from + count {
        let mut txn = writer.begin();
        txn.put(Bytes::from(format!("key {number:05}")), Bytes::from(vec![number as u8; 100]), 0).unwrap();
        txn.finish();
        writer.table_put(Family::Meta, ROW, b"the members");
        writer.commit(log_id(number)).unwrap();
        writer.publish();
    }
}

fn store(dir: &Path, keyspace: &Arc<Keyspace>) -> Arc<SnapshotStore> {
    let disk = Arc::new(RealDisk::new());
    disk.create_dir_all(dir).unwrap();
    SnapshotStore::new(disk, dir, CLUSTER, keyspace.clone(), ROW, 0)
}

/// Transfers `pieces` pieces of a snapshot from where the receiver continues; true once it is complete.
fn carry(from: &SnapshotStore, to: &SnapshotStore, pieces: usize) -> (u64, bool) {
    let made = from.snapshot(None, 7).unwrap();
    let (turn, mut at) = to.receive(made.manifest.clone()).unwrap();
    for _ in 0..pieces {
        let Some(file) = made.manifest.files.get(at.file as usize) else { return (turn, true) };
        if at.offset >= file.bytes {
            at = SnapshotPosition { file: at.file + 1, offset: 0 };
            continue;
        }
        let bytes = made.read(at, PIECE).unwrap();
        to.write(turn, at, &bytes).unwrap();
        at.offset += bytes.len() as u64;
    }
    (turn, (at.file as usize) >= made.manifest.files.len())
}

fn keys(keyspace: &Keyspace) -> i64 {
    let txn = keyspace.read(0).unwrap();
    let mut count = 0;
    txn.for_each(&KeyRange::all(), &mut |_, _| {
        count += 1;
        std::ops::ControlFlow::Continue(())
    })
    .unwrap();
    count
}

/// For both backends: the state of a member is replaced by that of another one while it is read.
fn replaced(leader: Arc<dyn Backend>, follower: Arc<dyn Backend>, dirs: [PathBuf; 2]) {
    let (source, mut writer) = Keyspace::open(leader).unwrap();
    fill(&mut writer, 1, 500);
    writer.compact(300).unwrap();
    writer.commit(log_id(501)).unwrap();
    writer.publish();
    let (target, mut behind) = Keyspace::open(follower).unwrap();
    fill(&mut behind, 1, 20);
    let [from, to] = [(&dirs[0], &source), (&dirs[1], &target)].map(|(dir, keyspace)| store(dir, keyspace));

    let (_, done) = carry(&from, &to, 3);
    assert!(!done, "the first connection breaks early");
    // Written after the snapshot, so not part of it.
    fill(&mut writer, 502, 3);
    let (turn, done) = carry(&from, &to, usize::MAX);
    assert!(done);
    let received = to.check(to.complete(turn).unwrap()).unwrap();
    assert_eq!((received.manifest().applied, received.manifest().revision), (log_id(501), 501));

    let old = target.read(0).unwrap();
    let live = target.backend().open_copy(&received.install().unwrap(), CopyMode::ReadWrite).unwrap();
    let mut replaced = target.replace(live).unwrap();
    drop(behind);
    assert_eq!((target.current_revision(), target.compact_revision(), target.applied()), (501, 300, Some(log_id(501))));
    assert_eq!(
        (keys(&target), target.durable_applied().unwrap()),
        (500, Some(log_id(501))),
        "nothing waits to be flushed"
    );
    assert!(matches!(target.read(100).map(|_| ()), Err(ReadError::Compacted)));
    assert_eq!(target.hash(400, &|| false).unwrap(), source.hash(400, &|| false).unwrap());
    assert_eq!(
        target.history(400, 500, None, true, usize::MAX).unwrap(),
        source.history(400, 500, None, true, usize::MAX).unwrap()
    );
    let mut seen = 0;
    old.for_each(&KeyRange::all(), &mut |_, _| {
        seen += 1;
        std::ops::ControlFlow::Continue(())
    })
    .unwrap();
    assert_eq!((old.revision(), seen), (21, 20), "who has begun to read the old state ends there");
    fill(&mut replaced, 502, 10);
    assert_eq!((keys(&target), target.current_revision()), (510, 511));
}

#[test]
fn a_state_in_memory_is_replaced_under_its_readers() {
    let dir = tempfile::tempdir().unwrap();
    replaced(MemBackend::new(), MemBackend::new(), [dir.path().join("a"), dir.path().join("b")]);
}

#[cfg(feature = "rocksdb")]
#[test]
fn a_state_in_rocksdb_is_replaced_while_it_is_read() {
    use daymark_storage::backend::{RocksBackend, RocksOptions};
    let dir = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| dir.path().join(name));
    let open = |member: &Path| RocksBackend::open(RocksOptions::new(member.join("db"))).unwrap();
    replaced(open(&a), open(&b), [a.clone(), b.clone()]);
    let names = || RealDisk::new().list(&b).unwrap();
    assert_eq!(names(), ["db-0000000000000001"], "nobody reads the old state any more");
    let place = recover(&RealDisk::new(), &b).unwrap();
    assert_eq!((place.dir.clone(), place.installed), (b.join("db-0000000000000001"), Some(log_id(501))));
    let (keyspace, _writer) = Keyspace::open(RocksBackend::open(RocksOptions::new(place.dir)).unwrap()).unwrap();
    assert_eq!(keyspace.applied(), Some(log_id(511)), "closing has flushed what came after");
    assert_eq!(recover(&RealDisk::new(), &a).unwrap().installed, None);
    assert_eq!(RealDisk::new().list(&a).unwrap(), ["db"], "what was made to be sent is gone");
}

/// Closing a state may take long, and its last reader may be a thread that must not wait for the disk.
#[cfg(feature = "rocksdb")]
#[test]
fn the_last_reader_does_not_close_a_replaced_state() {
    use daymark_storage::backend::{RocksBackend, RocksOptions};
    let root = tempfile::tempdir().unwrap();
    let [old, new] = ["old", "new"].map(|name| root.path().join(name));
    let (keyspace, mut writer) = Keyspace::open(RocksBackend::open(RocksOptions::new(&old)).unwrap()).unwrap();
    fill(&mut writer, 1, 5);
    let (later, mut ahead) = Keyspace::open(RocksBackend::open(RocksOptions::new(&new)).unwrap()).unwrap();
    fill(&mut ahead, 1, 10);
    let read = keyspace.read(0).unwrap();
    drop(writer);
    let _writer = keyspace.replace(later.backend()).unwrap();
    keyspace.close_replaced();
    assert_eq!((read.count(&KeyRange::all()).unwrap(), keys(&keyspace)), (5, 10));
    drop(read);
    assert!(old.join("CURRENT").exists(), "the reader has only gone");
    keyspace.close_replaced();
    assert!(!old.exists() && new.exists());
}

#[test]
fn an_older_state_is_refused() {
    let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).unwrap();
    fill(&mut writer, 1, 5);
    let older = keyspace.replace(MemBackend::new()).map(|_| ()).unwrap_err();
    assert!(older.to_string().contains("it is older"), "{older}");
    assert_eq!(keys(&keyspace), 5);
}

/// A manifest and the content of its files.
type Content = (Manifest, Vec<Vec<u8>>);

/// The content of a snapshot that no backend reads.
fn made_up() -> Content {
    made_up_of(vec![vec![1; 2500], vec![], (0..1700).map(|n| n as u8).collect()])
}

fn made_up_of(contents: Vec<Vec<u8>>) -> Content {
    let files = ["000007.sst", "CURRENT", "MANIFEST-000004"].iter().zip(&contents);
    let files = files.map(|(name, bytes)| SnapshotFile {
        name: name.to_string(),
        bytes: bytes.len() as u64,
        crc: crc32c(bytes),
    });
    let membership = Bytes::from_static(b"the members");
    let manifest =
        Manifest { id: 9, cluster_id: CLUSTER, applied: log_id(77), revision: 50, membership, files: files.collect() };
    (manifest, contents)
}

fn member() -> &'static Path {
    Path::new("/data/member")
}

fn sim_store(disk: &SimDisk) -> Arc<SnapshotStore> {
    let (keyspace, _writer) = Keyspace::open(MemBackend::new()).unwrap();
    SnapshotStore::new(Arc::new(disk.clone()), member(), CLUSTER, keyspace, ROW, 0)
}

/// A member with a state, on a disk without unsynced writes.
fn sim_member(seed: u64) -> SimDisk {
    let disk = SimDisk::new(seed);
    disk.create_dir_all(&member().join("db")).unwrap();
    disk.set_content(&member().join("db").join("CURRENT"), Some(b"old".to_vec()));
    disk
}

fn receive_all(disk: &SimDisk) -> Result<(), StorageError> {
    let store = sim_store(disk);
    let turn = receive_files(&store, 9)?;
    store.complete(turn)?.install().map(|_| ())
}

/// The whole snapshot with that id.
fn receive_files(store: &SnapshotStore, id: u64) -> Result<u64, StorageError> {
    let (manifest, contents) = made_up();
    receive_pieces(store, &(Manifest { id, ..manifest }, contents), PIECE)
}

/// Begins where the receiver asks, as a sender does.
fn receive_pieces(store: &SnapshotStore, content: &Content, piece_bytes: usize) -> Result<u64, StorageError> {
    let (manifest, contents) = content;
    let (turn, mut at) = store.receive(manifest.clone())?;
    while let Some(content) = contents.get(at.file as usize) {
        let rest = &content[at.offset as usize..];
        if rest.is_empty() {
            at = SnapshotPosition { file: at.file + 1, offset: 0 };
            continue;
        }
        let piece = &rest[..rest.len().min(piece_bytes)];
        store.write(turn, at, piece)?;
        at.offset += piece.len() as u64;
    }
    Ok(turn)
}

fn read_file(disk: &SimDisk, path: &Path) -> Vec<u8> {
    let file = disk.open(path, OpenMode::Read).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_at(&mut bytes, 0).unwrap();
    bytes
}

/// Checks that the state is the complete old one or the complete new one.
fn check_whole(disk: &SimDisk) -> bool {
    holds_whole(disk, &made_up())
}

fn holds_whole(disk: &SimDisk, (manifest, contents): &Content) -> bool {
    let place = recover(disk, member()).unwrap();
    let name = place.dir.file_name().unwrap().to_str().unwrap().to_string();
    assert_eq!(disk.list(member()).unwrap(), std::slice::from_ref(&name), "leftovers are gone");
    if name == "db" {
        assert_eq!((place.installed, read_file(disk, &place.dir.join("CURRENT"))), (None, b"old".to_vec()));
        return false;
    }
    assert_eq!(place.installed, Some(manifest.applied));
    for (file, content) in manifest.files.iter().zip(contents) {
        assert!(read_file(disk, &place.dir.join(&file.name)) == *content, "{}", file.name);
    }
    true
}

/// Power cuts and process exits at every operation, with several outcomes for unsynced writes.
#[test]
fn a_crash_at_any_point_leaves_the_old_state_or_the_new_one() {
    let whole = sim_member(0);
    receive_all(&whole).unwrap();
    let operations = whole.operations();
    assert!(check_whole(&whole) && operations > 15, "{operations}");
    let (mut old, mut new) = (0, 0);
    for crash_at in 1..=operations {
        for seed in seeds(12) {
            let disk = sim_member(seed);
            disk.crash_at(crash_at);
            receive_all(&disk).unwrap_err();
            for found in [disk.after_power_cut(seed), disk.after_process_exit()] {
                let is_new = check_whole(&found);
                (old, new) = (old + u32::from(!is_new), new + u32::from(is_new));
                assert!(!is_new || crash_at >= operations - 1, "new before the swap");
                // In any case another attempt works.
                receive_all(&found).unwrap();
                assert!(check_whole(&found));
            }
        }
    }
    // Also a crash while the remains of a finished replacement are removed.
    for crash_at in 1..4 {
        let disk = sim_member(3);
        receive_all(&disk).unwrap();
        disk.crash_at(disk.operations() + crash_at);
        let _ = recover(&disk, member());
        assert!(check_whole(&disk.after_power_cut(crash_at)), "a finished swap stays");
    }
    assert!(old > 100 && new > 5, "{old} {new}");
}

#[test]
fn failing_operations_are_errors_and_leave_the_state() {
    let whole = sim_member(0);
    receive_all(&whole).unwrap();
    for fail_at in 1..=whole.operations() {
        let disk = sim_member(1);
        disk.fail_at(fail_at);
        // After a failure behind the rename the caller stops, and the next start finds one of the two states.
        receive_all(&disk).unwrap_err();
        check_whole(&disk.after_process_exit());
    }
}

fn receive_whole(store: &SnapshotStore, content: &Content) -> Result<Received, StorageError> {
    let turn = receive_pieces(store, content, 1 << 20)?;
    store.complete(turn)
}

/// A failed sync may lose any of its writes, and later ones succeed.
#[test]
fn a_transfer_begins_anew_after_any_error_of_the_disk() {
    // Large enough to be synced during the transfer, too.
    let large = (0..9_u32 << 20).map(|n| (n % 251) as u8 + 1).collect();
    let content = made_up_of(vec![large, vec![], vec![7; 1700]]);
    let whole = sim_member(0);
    let _received = receive_whole(&sim_store(&whole), &content).unwrap();
    let operations = whole.operations();
    assert!(operations > 20, "{operations}");
    for fail_at in 1..=operations {
        let disk = sim_member(fail_at);
        disk.fail_at(fail_at);
        let store = sim_store(&disk);
        assert!(receive_whole(&store, &content).is_err(), "{fail_at}");
        receive_whole(&store, &content).unwrap().install().unwrap();
        assert!(holds_whole(&disk.after_power_cut(fail_at), &content), "{fail_at}");
    }
}

#[test]
fn damage_on_the_way_is_found_before_the_swap() {
    let (manifest, contents) = made_up();
    for (place, content) in contents.iter().enumerate() {
        for at in (0..content.len()).step_by(611) {
            let disk = sim_member(1);
            let store = sim_store(&disk);
            let (turn, _) = store.receive(manifest.clone()).unwrap();
            for (number, content) in contents.iter().enumerate().filter(|(_, content)| !content.is_empty()) {
                let mut content = content.clone();
                let flipped = at.min(content.len() - 1);
                content[flipped] ^= u8::from(number == place) << 3;
                store.write(turn, SnapshotPosition { file: number as u32, offset: 0 }, &content).unwrap();
            }
            let error = store.complete(turn).map(|_| ()).unwrap_err();
            assert!(matches!(&error, StorageError::Corrupt { .. }), "{error}");
            assert!(!check_whole(&disk));
        }
    }
}

#[test]
fn a_transfer_resumes_only_for_the_last_connection() {
    let disk = sim_member(1);
    let store = sim_store(&disk);
    let (manifest, contents) = made_up();
    let (first, at) = store.receive(manifest.clone()).unwrap();
    assert_eq!(at, SnapshotPosition::default());
    store.write(first, at, &contents[0][..1234]).unwrap();
    let (second, at) = store.receive(manifest.clone()).unwrap();
    assert_eq!(at, SnapshotPosition { file: 0, offset: 1234 });
    let stale = store.write(first, at, b"late").unwrap_err();
    assert!(matches!(stale, StorageError::Stopped), "{stale}");
    let skipped = store.write(second, SnapshotPosition { file: 0, offset: 1300 }, b"gap").unwrap_err();
    assert!(skipped.to_string().contains("were due"), "{skipped}");
    let long = store.write(second, at, &[0; 2000]).unwrap_err();
    assert!(long.to_string().contains("were due"), "{long}");
    let early = store.complete(second).map(|_| ()).unwrap_err();
    assert!(early.to_string().contains("called whole"), "{early}");
    // Another snapshot begins at its start.
    let (_, at) = store.receive(Manifest { id: 10, ..manifest.clone() }).unwrap();
    assert_eq!(at, SnapshotPosition::default());
    let stranger = store.receive(Manifest { cluster_id: 5, ..manifest }).unwrap_err();
    assert!(stranger.to_string().contains("of cluster 5"), "{stranger}");
}

/// The connection may break while a snapshot is checked, or another leader may send its own.
#[test]
fn a_transfer_does_not_change_a_complete_snapshot() {
    for is_installed in [true, false] {
        let disk = sim_member(1);
        let store = sim_store(&disk);
        let turn = receive_files(&store, 9).unwrap();
        let whole = store.complete(turn).unwrap();
        let again = store.receive(made_up().0).map(|_| ()).unwrap_err();
        assert!(again.to_string().contains("ask again later"), "{again}");
        let turn = receive_files(&store, 10).unwrap();
        match is_installed {
            true => drop(whole.install().unwrap()),
            false => drop(whole),
        }
        let other = store.complete(turn).unwrap();
        assert_eq!(other.manifest().id, 10);
        drop(other);
        assert!(store.receive(made_up().0).is_ok(), "nobody checks it any more");
        drop(store);
        assert_eq!(check_whole(&disk), is_installed);
    }
}

/// Its sender may be gone, and the log of the next leader may reach back far enough.
#[test]
fn an_abandoned_transfer_is_deleted() {
    let disk = sim_member(1);
    let store = sim_store(&disk);
    let (manifest, contents) = made_up();
    let is_there = || disk.list(member()).unwrap().len() > 1;
    for round in 0..2 {
        let (turn, at) = store.receive(manifest.clone()).unwrap();
        store.write(turn, at, &contents[0][at.offset as usize..][..1000]).unwrap();
        disk.pass(KEPT_FOR * 2 / 3);
        store.tidy();
        assert!(is_there(), "round {round}");
    }
    disk.pass(KEPT_FOR / 3);
    store.tidy();
    assert!(!is_there());
    assert_eq!(store.receive(manifest).unwrap().1, SnapshotPosition::default(), "it begins anew");
}

#[test]
fn a_snapshot_without_disk_space_is_refused() {
    let disk = sim_member(1);
    disk.set_capacity(4000);
    let error = sim_store(&disk).receive(made_up().0).map(|_| ()).unwrap_err();
    assert!(matches!(error, StorageError::Full { .. }), "{error}");
}

/// A leader whose disk space is low keeps little log, so other members depend on its snapshots.
#[cfg(feature = "rocksdb")]
#[test]
fn only_a_snapshot_of_hard_links_may_use_the_reserve() {
    use daymark_storage::backend::{RocksBackend, RocksOptions};
    use std::os::unix::fs::MetadataExt;
    let dir = tempfile::tempdir().unwrap();
    let backend = RocksBackend::open(RocksOptions::new(dir.path().join("db"))).unwrap();
    let (keyspace, mut writer) = Keyspace::open(backend).unwrap();
    fill(&mut writer, 1, 5);
    // No disk has this reserve.
    let store_in =
        |dir: &Path| SnapshotStore::new(Arc::new(RealDisk::new()), dir, CLUSTER, keyspace.clone(), ROW, u64::MAX);
    let store = store_in(dir.path());
    let made = store.snapshot(None, 1).unwrap();
    assert_eq!(made.manifest.applied, log_id(5));
    assert!(matches!(store.receive(made.manifest.clone()), Err(StorageError::Full { .. })));

    // Hard links cannot lead to another file system, if this machine has one.
    let device = |dir: &tempfile::TempDir| dir.path().metadata().unwrap().dev();
    if let Some(other) = tempfile::tempdir_in("/dev/shm").ok().filter(|other| device(other) != device(&dir)) {
        assert!(matches!(store_in(other.path()).snapshot(None, 2), Err(StorageError::Full { .. })));
        assert!(RealDisk::new().list(other.path()).unwrap().is_empty());
    }
}

#[test]
fn snapshots_to_be_sent_are_few_and_kept_only_while_needed() {
    let dir = tempfile::tempdir().unwrap();
    let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).unwrap();
    let store = store(dir.path(), &keyspace);
    let nothing = store.snapshot(None, 1).map(|_| ()).unwrap_err();
    assert!(nothing.to_string().contains("without entries"), "{nothing}");
    let made = |writer: &mut Writer, index| {
        fill(writer, index, 1);
        store.snapshot(Some(log_id(index)), index)
    };
    let first = made(&mut writer, 1).unwrap();
    assert!(Arc::ptr_eq(&first, &store.snapshot(None, 99).unwrap()), "one serves many");
    let second = made(&mut writer, 2).unwrap();
    assert_eq!((store.oldest_in_use(), store.newest_made()), (Some(log_id(1)), Some(second.manifest.clone())));
    let full = made(&mut writer, 3).map(|_| ()).unwrap_err();
    assert!(full.to_string().contains("are being sent already"), "{full}");
    drop(first);
    let third = made(&mut writer, 4).unwrap();
    assert_eq!((store.oldest_in_use(), store.oldest_kept()), (Some(log_id(2)), Some(log_id(2))));
    assert_eq!((OUTGOING_MAX, RealDisk::new().list(dir.path()).unwrap().len()), (2, 2));
    drop((second, third));
    assert_eq!(store.oldest_in_use(), Some(log_id(2)), "raft may ask for it once more right after it has arrived");
    assert_eq!(store.oldest_kept(), Some(log_id(2)));
    store.tidy();
    assert_eq!(RealDisk::new().list(dir.path()).unwrap().len(), 2, "somebody may come back for the rest");
    drop(store);
    assert!(RealDisk::new().list(dir.path()).unwrap().is_empty());
}

#[test]
fn every_cut_and_every_flipped_bit_of_a_manifest_is_noticed() {
    let (manifest, _) = made_up();
    let bytes = manifest.encode();
    assert_eq!(Manifest::decode(&bytes), Ok(manifest));
    for length in 0..bytes.len() {
        Manifest::decode(&bytes[..length]).unwrap_err();
    }
    for bit in 0..8 * bytes.len() {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        Manifest::decode(&flipped).unwrap_err();
    }
}

/// The checksum is no protection, because the sender of a manifest computes it.
#[test]
fn names_that_lead_elsewhere_are_refused() {
    let (manifest, _) = made_up();
    let with = |names: &[&str]| {
        let files = names.iter().map(|name| SnapshotFile { name: name.to_string(), bytes: 1, crc: 0 }).collect();
        Manifest::decode(&Manifest { files, ..manifest.clone() }.encode())
    };
    assert!(with(&["000001.sst", "OPTIONS-000002"]).is_ok());
    for names in [
        &["../x"][..],
        &["/etc"],
        &["a/b"],
        &[""],
        &["."],
        &[".."],
        &[MANIFEST_FILE],
        &["b", "a"],
        &["a", "a"],
        &["a\0"],
    ] {
        with(names).unwrap_err();
    }
}

proptest! {
    #![proptest_config(cases!())]

    #[test]
    fn any_bytes_decode_without_panic(mut bytes: Vec<u8>) {
        let _ = Manifest::decode(&bytes);
        let crc = crc32c(&bytes);
        bytes.splice(0..0, *b"DMRKSNAP\x01");
        bytes.extend(crc.to_le_bytes());
        let _ = Manifest::decode(&bytes);
        let crc = crc32c(&bytes);
        bytes.extend(crc.to_le_bytes());
        let _ = Manifest::decode(&bytes);
    }
}
