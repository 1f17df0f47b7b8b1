//! Inputs beyond the limits of the parsers. They are larger or more regular than what a fuzzer tries.

use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::Path;

use daymark_config::config::file;
use daymark_fuzz::input::{join, parts};
use daymark_fuzz::{bbolt, log};
use daymark_storage::bbolt::{BboltReader, BboltWriter, PAGE_BYTES};
use daymark_storage::sim_disk::SimDisk;

#[test]
fn a_configuration_with_very_many_keys_is_refused() {
    let keys = |count: usize| (0..count).map(|number| format!("key{number}: 1\n")).collect::<String>();
    assert!(file::parse(&keys(1000)).is_ok());
    assert_eq!(file::parse(&keys(1001)).err().as_deref(), Some("more than 1000 keys side by side"));
}

/// A pipe or a device has no size that could be checked before it is read.
#[test]
fn a_configuration_from_a_pipe_is_bounded() {
    let (reader, mut writer) = std::io::pipe().unwrap();
    let writing = std::thread::spawn(move || writer.write_all(&vec![b'\n'; 4 << 20]));
    let read = file::read(Path::new(&format!("/dev/fd/{}", reader.as_raw_fd())));
    drop(reader);
    assert!(read.is_err_and(|error| error.contains("exceeds 1 MiB")));
    assert!(writing.join().unwrap().is_err(), "it was read to its end");
}

/// Whether the buckets of a file with this many empty ones are listed.
fn lists_buckets(count: u32) -> bool {
    let write = |mut writer: BboltWriter| {
        (0..count).for_each(|number| writer.bucket(&number.to_be_bytes()).finish());
        writer.finish()
    };
    let (extent, file) = write(BboltWriter::new(write(BboltWriter::draft()).0));
    let (disk, path) = (SimDisk::new(0), Path::new("/db"));
    disk.set_content(path, Some(file));
    BboltReader::open(&disk, path, extent.byte_len()).unwrap().buckets().is_ok()
}

/// Buckets can share their pages, so each one may cost a scan of the whole file.
#[test]
fn a_snapshot_with_very_many_buckets_is_refused() {
    assert!(lists_buckets(256) && !lists_buckets(257));
}

/// The parts of a seed.
fn seed(target: &daymark_fuzz::Target, number: usize) -> Vec<Vec<u8>> {
    parts(&(target.seeds)()[number]).into_iter().map(<[u8]>::to_vec).collect()
}

/// A page of a few megabytes could otherwise yield a hundred gigabytes.
#[test]
fn elements_of_a_page_cannot_share_their_bytes() {
    let mut pages = seed(&bbolt::TARGET, 1);
    let (count, keys_at) = (100, 2000);
    let leaf = &mut pages[3];
    leaf.resize(PAGE_BYTES, 0);
    leaf[10] = count as u8;
    for place in 0..count {
        let at = 16 + 16 * place;
        // Each key is one zero longer than the one before.
        let fields = [0, keys_at - at, place + 1, 1900].map(|field| (field as u32).to_le_bytes());
        leaf[at..at + 16].copy_from_slice(fields.as_flattened());
    }
    assert!(!bbolt::TARGET.run(&join(pages)));
}

/// The last key is the revision of a snapshot.
#[test]
fn an_empty_last_leaf_does_not_hide_the_last_key() {
    let mut pages = seed(&bbolt::TARGET, 1);
    let last_leaf = pages.len() - 3;
    assert_eq!(pages[last_leaf][8..11], [2, 0, 1], "a leaf with one element");
    pages[last_leaf][10] = 0;
    assert!(bbolt::TARGET.run(&join(pages)));
}

/// Each field of each record takes extreme values, under a right checksum.
#[test]
fn no_number_in_a_log_overflows() {
    let mut failed = Vec::new();
    for number in [4, 7] {
        let records = seed(&log::TARGET, number);
        for (place, record) in records.iter().enumerate() {
            for at in (1..record.len().min(120).saturating_sub(7)).step_by(8) {
                for value in [0, 2, u64::from(u32::MAX), 1 << 63, u64::MAX] {
                    let mut records = records.clone();
                    records[place][at..at + 8].copy_from_slice(&value.to_le_bytes());
                    if std::panic::catch_unwind(|| log::TARGET.run(&join(records))).is_err() {
                        failed.push((number, place, at - 1, value));
                    }
                }
            }
        }
    }
    assert!(failed.is_empty(), "seed, record, offset and value: {failed:?}");
}

/// The member would otherwise vote and append as if it had entries that it lacks.
#[test]
fn a_log_cannot_be_truncated_to_an_entry_it_never_had() {
    const TRUNCATE_AFTER: u8 = 16;
    let records = seed(&log::TARGET, 2);
    let place = records.iter().position(|record| record.get(1 + 8) == Some(&TRUNCATE_AFTER)).expect("a truncation");
    let is_accepted = |term: u64, index: u64| {
        let mut records = records.clone();
        records[place][1 + 16..][..16].copy_from_slice(&[term.to_le_bytes(), index.to_le_bytes()].concat());
        log::TARGET.run(&join(records))
    };
    assert_eq!([is_accepted(1, 1), is_accepted(1, 2), is_accepted(2, 1)], [true, false, false]);
}
