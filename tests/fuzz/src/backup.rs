//! The files of `daymark backup`: their names, files of changes, bundles, fingerprints and lists of tenants. What is
//! accepted survives our encoders, and the catalog never names a file that does not exist.
//!
//! The first byte of an input says what follows.

use std::time::Duration;

use daymark_api::daymark::v1::Tenant;
use daymark_api::mvccpb::{Event, KeyValue};
use daymark_backup::Time;
use daymark_backup::files::bundle;
use daymark_backup::files::catalog::{Catalog, Content, Entry, SeriesNumber};
use daymark_backup::files::changes::{Changes, Mark, Position, unpack};
use daymark_backup::files::roster::{Roster, TenantKey, TenantRecord};
use daymark_backup::files::users::UsersFile;
use daymark_client::history::Fingerprint;
use daymark_state::snapshot_writer::Lease;
use prost::Message;

use crate::input::tagged;
use crate::{Target, grpc};

pub const TARGET: Target = Target { name: "backup", harness, seeds, memory_mib_max: 64 };

/// Names of files, one a line.
const NAMES: u8 = 0;
const FILE: u8 = 1;
/// The content of a file, which the harness compresses so that its checksum is right.
const UNPACKED: u8 = 2;
const BUNDLE: u8 = 3;

/// The program's bound depends on the machine. This one keeps a run short.
const UNPACKED_BYTES_MAX: u64 = 64 << 10;

const ENTRY: Entry =
    Entry { time: Time(1_700_000_000_000), series: 7, content: Content::Changes { after: 5, last: 9 }, bytes: 0 };

fn harness(input: &[u8]) -> bool {
    match input.split_first() {
        Some((&NAMES, names)) => check_names(String::from_utf8_lossy(names).lines().map(str::to_owned).collect()),
        Some((&FILE, file)) => check_file(file.to_vec()),
        Some((&UNPACKED, content)) => check_file(grpc::gzip(content)),
        Some((&BUNDLE, bundle)) => check_bundle(bundle),
        _ => false,
    }
}

fn check_bundle(bytes: &[u8]) -> bool {
    let Ok(files) = bundle::files(bytes, ENTRY.time, bytes.len() as u64) else { return false };
    assert!(
        files.iter().all(|(_, entry, offset)| offset + entry.bytes <= bytes.len() as u64),
        "a file is beyond the end"
    );
    true
}

fn check_names(names: Vec<String>) -> bool {
    let files: Vec<_> = names.iter().map(|name| (name.clone(), 0)).collect();
    let catalog = Catalog::of_files(&files);
    let expired = catalog.expired(Duration::from_secs(3600));
    assert!(expired.iter().all(|name| names.contains(name)), "an expired file does not exist");
    assert!(catalog.entries().iter().all(|entry| names.contains(&entry.name())));
    assert!(catalog.spans().iter().all(|span| span.from_revision <= span.to_revision));
    for name in &names {
        TenantKey::parse(name);
    }
    catalog.newest(None).is_ok_and(|span| span.is_some())
}

fn check_file(content: Vec<u8>) -> bool {
    let read = |content: Vec<u8>| Changes::from_packed(&content, &ENTRY);
    let Ok(unpacked) = unpack(&content, UNPACKED_BYTES_MAX) else { return false };
    assert!(unpacked.is_empty() || unpack(&content, unpacked.len() as u64 - 1).is_err(), "the bound does not hold");
    let Ok(changes) = read(content) else { return false };
    assert_eq!(read(changes.pack().expect("memory takes everything")).ok().as_ref(), Some(&changes));
    let note = Position::decode(&changes.position.to_note(0)[..]).expect("a valid note");
    assert!(note.fingerprint().is_none_or(|fingerprint| fingerprint.samples.is_empty()), "a note shows keys");
    let fingerprint = changes.position.fingerprint();
    if let Some(fingerprint) = &fingerprint {
        assert_eq!(Fingerprint::from_bytes(&fingerprint.to_bytes()).as_ref(), Some(fingerprint));
    }
    fingerprint.is_some() && changes.roster().is_ok()
}

fn seeds() -> Vec<Vec<u8>> {
    let kv = KeyValue { key: "key".into(), value: "value".into(), mod_revision: 9, lease: 3, ..Default::default() };
    let mut changes = Changes::after(Position::default());
    // Cluster, revision and a summary, then one sample.
    let numbers = |numbers: &[u64]| numbers.iter().flat_map(|number| number.to_be_bytes()).collect::<Vec<_>>();
    let fingerprint = [tagged(1, &numbers(&[1, 9, 9, 1])), tagged(2, &numbers(&[5, 2, 7])), b"\0\0\0\x01a".to_vec()];
    changes.position.set_fingerprint(&Fingerprint::from_bytes(&fingerprint.concat()).expect("a fingerprint"));
    changes.marks.push(Mark { unix_millis: ENTRY.time.0, revision: 9, auth_version: 7 });
    changes.leases.push(Lease { id: 3, ttl: 60, remaining_ttl: 0 });
    changes.events.push(Event { kv: Some(kv), ..Default::default() });
    let tenant = Tenant { id: 1, name: "one".into(), ..Default::default() };
    let records = vec![TenantRecord { tenant, since_millis: 1, series: Some(8), ..Default::default() }];
    changes.set_roster(Some(Roster { first_millis: 1, last_millis: 2, records, ..Default::default() }));

    let full = |millis, revision| Entry { time: Time(millis), content: Content::Full { revision }, ..ENTRY }.name();
    let names = [
        full(1_600_000_000_000, 2),
        full(1_690_000_000_000, 5),
        format!("{}.part", full(1_680_000_000_000, 4)),
        ENTRY.name(),
        SeriesNumber { time: ENTRY.time, series: 7, number: 1 }.name(),
        UsersFile { time: ENTRY.time, series: 7, auth_version: 7, digest: 1, checksum: 2 }.name(),
        Catalog::cutover_name(&ENTRY),
        Catalog::deletion_name(ENTRY.time),
        "1-1700000000".into(),
    ];
    vec![
        tagged(NAMES, names.join("\n").as_bytes()),
        tagged(FILE, &changes.pack().expect("memory takes everything")),
        tagged(BUNDLE, &bundle::head([(TenantKey { id: 1, created_unix_secs: 2 }, ENTRY)].into_iter(), ENTRY.time)),
        tagged(UNPACKED, &changes.encode_to_vec()),
    ]
}
