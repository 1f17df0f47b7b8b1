//! etcd's snapshot file: bbolt's pages, and etcd's rows in them. Keys ascend, a bucket yields no more bytes than the
//! file has, and its last key is the last one of a scan.
//!
//! Each part of an input is a page without the zeros at its end. The harness sets the checksums of the meta pages.

use std::path::Path;

use daymark_admin::snapshot::{Checksum, EtcdFile};
use daymark_api::{authpb, etcdserverpb as pb, mvccpb};
use daymark_state::snapshot_writer::Lease;
use daymark_storage::bbolt::{BboltWriter, PAGE_BYTES};
use prost::Message;

use crate::Target;
use crate::input::{join, padded, parts, trimmed, with_file};

pub const TARGET: Target = Target { name: "bbolt", harness, seeds, memory_mib_max: 8 };

const PAGES_MAX: usize = 32;

fn harness(input: &[u8]) -> bool {
    let mut pages: Vec<_> = parts(input).iter().take(PAGES_MAX).map(|page| padded(page, PAGE_BYTES)).collect();
    // An input keeps a wrong checksum by setting the byte behind it.
    for meta in pages.iter_mut().take(2).filter(|meta| meta[80] == 0) {
        let fnv = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        let checksum = meta[16..72].iter().fold(0xcbf2_9ce4_8422_2325, fnv);
        meta[72..80].copy_from_slice(&checksum.to_le_bytes());
    }
    let file = pages.concat();
    with_file(&file, |path| check(path, file.len()))
}

fn check(path: &Path, file_bytes: usize) -> bool {
    let Ok((file, _)) = EtcdFile::open(path, Checksum::IfPresent) else { return false };
    let mut is_valid = true;
    for bucket in &file.buckets {
        let (mut last, mut bytes) = (None::<Vec<u8>>, 0);
        let scan = file.reader.for_each(bucket, &mut |key, value| {
            assert!(last.as_deref() < Some(key), "keys out of order");
            bytes += key.len() + value.len();
            last = Some(key.to_vec());
            Ok(())
        });
        assert!(bytes <= file_bytes, "a file of {file_bytes} bytes has yielded {bytes}");
        let found = file.reader.last_key(bucket);
        if scan.is_ok() {
            assert_eq!(found.ok(), Some(last), "the last key");
        }
        is_valid &= scan.is_ok();
    }
    let mut newest = 0;
    let changes = file.changes(|change| {
        newest = change.at.main;
        Ok::<(), Box<dyn std::error::Error>>(())
    });
    if let (Ok(()), Ok(revision)) = (&changes, file.revision()) {
        assert!(revision >= newest, "a change after the revision of the file");
    }
    let tables = [file.leases().is_ok(), file.auth().is_ok(), file.alarms().is_ok(), file.version().is_ok()];
    is_valid && changes.is_ok() && tables == [true; 4]
}

type Buckets = Vec<(&'static str, Vec<(Vec<u8>, Vec<u8>)>)>;

fn file_of(buckets: &Buckets) -> Vec<u8> {
    let write = |mut writer: BboltWriter| {
        for (name, rows) in buckets {
            let mut bucket = writer.bucket(name.as_bytes());
            rows.iter().for_each(|(key, value)| bucket.put(key, value));
            bucket.finish();
        }
        writer.finish()
    };
    write(BboltWriter::new(write(BboltWriter::draft()).0)).1
}

fn seeds() -> Vec<Vec<u8>> {
    let revision = |main: u64| [&main.to_be_bytes()[..], b"_", &[0; 8]].concat();
    let change = |main: u64, value_bytes: usize| {
        let kv = mvccpb::KeyValue { key: "key".into(), value: vec![0; value_bytes].into(), ..Default::default() };
        (revision(main), kv.encode_to_vec())
    };
    let row = |key: &str, value: Vec<u8>| (key.as_bytes().to_vec(), value);
    let user = authpb::User { name: "root".into(), ..Default::default() };
    let role = authpb::Role { name: "root".into(), ..Default::default() };
    let all: Buckets = vec![
        ("alarm", vec![(pb::AlarmMember { member_id: 1, alarm: 1 }.encode_to_vec(), Vec::new())]),
        ("auth", vec![row("authEnabled", vec![1]), row("authRevision", 3_u64.to_be_bytes().to_vec())]),
        ("authRoles", vec![row("root", role.encode_to_vec())]),
        ("authUsers", vec![row("root", user.encode_to_vec())]),
        ("key", vec![change(2, 1), ([revision(3), b"t".to_vec()].concat(), Vec::new())]),
        ("lease", vec![(5_i64.to_be_bytes().to_vec(), Lease { id: 5, ttl: 9, remaining_ttl: 1 }.encode_to_vec())]),
        ("meta", vec![row("finishedCompactRev", revision(2)), row("storageVersion", b"3.7.0".to_vec())]),
    ];
    // A branch above three leaves, one of them with an overflow page.
    let tree: Buckets = vec![("key", vec![change(2, 3900), change(3, 8120), change(4, 1)])];
    // Our writer stores no bucket inside its parent, as etcd does. So this one moves the only leaf into the root.
    let mut inline = file_of(&vec![("key", vec![change(2, 1)])]);
    let (leaf, root) = inline[3 * PAGE_BYTES..].split_at_mut(PAGE_BYTES);
    root[28] += 100;
    root[35] = 0;
    root[51..151].copy_from_slice(&leaf[..100]);
    [file_of(&all), file_of(&tree), inline].iter().map(|file| join(file.chunks(PAGE_BYTES).map(trimmed))).collect()
}
