//! Damage that a crash cannot explain is reported with file and offset. It is never repaired by guessing, and nothing
//! is changed.

use std::sync::Arc;

use daymark_storage::sim_disk::SimDisk;
use daymark_storage::wal::{LogEntry, Recovered, Wal, WalOptions};
use daymark_storage::{LogId, StorageError};
use daymark_test_support::size;

use super::support::*;

/// A log with several segments that was not stopped. Everything in it was acknowledged.
fn busy_log() -> (SimDisk, Content) {
    let disk = SimDisk::new(1);
    let (wal, mut worker, _) = open(&disk).unwrap();
    for index in 0..40 {
        append(&wal, &mut worker, vec![entry(1, index, 300)]);
    }
    let content = content(&wal).unwrap();
    let found = disk.after_process_exit();
    (found, content)
}

fn bytes_of(disk: &SimDisk, path: &std::path::Path) -> Vec<u8> {
    disk.contents()[path].clone()
}

/// The segment and the offset of the frame with that entry.
fn place_of(disk: &SimDisk, wanted: LogId) -> (std::path::PathBuf, usize) {
    for sequence in 1..20 {
        let path = segment_path(sequence);
        let Some(bytes) = disk.contents().remove(&path) else { continue };
        for at in (512..bytes.len() - 48).step_by(8) {
            let field = |from: usize| u64::from_le_bytes(bytes[at + from..at + from + 8].try_into().unwrap());
            if field(16) == wanted.term && field(24) == wanted.index && (1..4).contains(&bytes[at + 8]) {
                return (path, at);
            }
        }
    }
    panic!("entry {wanted} is in no segment")
}

#[test]
fn a_flipped_bit_in_any_frame_but_the_last_is_found() {
    let (disk, _) = busy_log();
    for index in 0..39 {
        let (path, offset) = place_of(&disk, id(1, index));
        for place in [0, 5, 8, 13, 20, 30, 35, 41, 45, 60] {
            let damaged = disk.after_process_exit();
            damaged.flip_bit(&path, offset + place, 3);
            let blank_has_none = index % 7 == 1 && place == 60;
            if blank_has_none {
                continue;
            }
            let case = format!("entry {index}, byte {place}");
            assert_eq!(assert_corrupt(&damaged, &case), (path.clone(), offset as u64), "{case}");
        }
    }
}

#[test]
fn after_a_clean_stop_the_last_frame_is_protected_too() {
    let disk = SimDisk::new(1);
    let (wal, mut worker, _) = open(&disk).unwrap();
    append(&wal, &mut worker, vec![entry(1, 2, 100)]);
    append(&wal, &mut worker, vec![entry(1, 3, 100)]);
    let without = disk.after_process_exit();
    stop(wal, worker);
    let (path, offset) = place_of(&disk, id(1, 3));
    disk.flip_bit(&path, offset + 50, 0);
    assert_eq!(assert_corrupt(&disk, "stopped"), (path.clone(), offset as u64));
    // Without the clean stop this could be a torn write.
    without.flip_bit(&path, offset + 50, 0);
    let (wal, _worker, recovered) = open(&without).unwrap();
    let cut = recovered.cut.unwrap();
    assert_eq!((cut.path, cut.offset, cut.bytes), (path, offset as u64, 48 + 104));
    assert_eq!(wal.last(), Some(id(1, 2)));
}

/// A running log whose last write, the entries 3 and 4, is marked as durable. Also returns the files before that write.
fn marked_log() -> (SimDisk, SimDisk) {
    let disk = SimDisk::new(1);
    let (wal, mut worker, _) = open(&disk).unwrap();
    append(&wal, &mut worker, vec![entry(1, 2, 600)]);
    let earlier = disk.after_process_exit();
    append(&wal, &mut worker, vec![entry(1, 3, 100), entry(1, 4, 100)]);
    wal.save_vote(vote(2, Some(7), false), ignore()).unwrap();
    drain(&mut worker).unwrap();
    worker.mark_durable();
    (disk.after_process_exit(), earlier)
}

#[test]
fn damage_to_a_marked_last_write_is_found() {
    let (disk, earlier) = marked_log();
    for index in [3, 4] {
        let (path, offset) = place_of(&disk, id(1, index));
        let flipped = disk.after_process_exit();
        flipped.flip_bit(&path, offset + 60, 0);
        assert_eq!(assert_corrupt(&flipped, "a flipped bit"), (path, offset as u64));
    }
    // This sector has the end of entry 2, and all frames that prove it durable.
    let (zeroed, path) = (disk.after_process_exit(), segment_path(1));
    let mut bytes = bytes_of(&disk, &path);
    bytes[1024..1536].fill(0);
    zeroed.set_content(&path, Some(bytes));
    assert_eq!(assert_corrupt(&zeroed, "a zeroed sector"), (path.clone(), 512));
    for path in [path, superblock_path()] {
        let stale = disk.after_process_exit();
        stale.set_content(&path, Some(bytes_of(&earlier, &path)));
        assert_eq!(assert_corrupt(&stale, "a stale file").0, path);
    }
}

#[test]
fn a_damaged_or_foreign_mark_refuses_nothing() {
    let (disk, _) = marked_log();
    let path = std::path::Path::new(DIR).join("durable-mark");
    for byte in 0..32 {
        let (flipped, short) = (disk.after_process_exit(), disk.after_process_exit());
        flipped.flip_bit(&path, byte, 6);
        short.set_content(&path, Some(bytes_of(&disk, &path)[..byte].to_vec()));
        for damaged in [flipped, short] {
            assert_eq!(open(&damaged).unwrap().2.last, Some(id(1, 4)), "byte {byte}");
        }
    }
    let other = SimDisk::new(1);
    drop(Wal::open(Arc::new(other.clone()), WalOptions { salt: 9, ..options() }).unwrap());
    other.set_content(&path, Some(bytes_of(&disk, &path)));
    assert_eq!(open(&other).unwrap().2.last, None);
}

#[test]
fn a_log_of_which_only_the_mark_is_left_is_not_created_anew() {
    let (disk, _) = marked_log();
    let (emptied, path) = (SimDisk::new(1), std::path::Path::new(DIR).join("durable-mark"));
    emptied.set_content(&path, Some(bytes_of(&disk, &path)));
    assert_eq!(assert_corrupt(&emptied, "only the mark"), (superblock_path(), 0));
}

#[test]
fn a_torn_write_behind_the_mark_is_cut() {
    let (disk, _) = marked_log();
    let (wal, mut worker, _) = open(&disk).unwrap();
    worker.mark_durable();
    append(&wal, &mut worker, vec![entry(2, 5, 100)]);
    let torn = disk.after_process_exit();
    let (path, offset) = place_of(&torn, id(2, 5));
    torn.flip_bit(&path, offset + 60, 0);
    assert_eq!(open(&torn).unwrap().2.last, Some(id(1, 4)));
}

#[test]
fn behind_the_end_of_a_stopped_log_nothing_is_looked_at() {
    let (stopped, running) = (SimDisk::new(1), SimDisk::new(1));
    let (wal, mut worker, _) = open(&stopped).unwrap();
    append(&wal, &mut worker, vec![entry(1, 2, 100)]);
    stop(wal, worker);
    // The same log with more frames. The second of them says that the first was durable.
    let (wal, mut worker, _) = open(&running).unwrap();
    for index in 2..5 {
        append(&wal, &mut worker, vec![entry(1, index, 100)]);
    }
    drop((wal, worker));
    let segment = segment_path(1);
    stopped.set_content(&segment, Some(bytes_of(&running, &segment)));
    for damaged in [false, true] {
        let disk = stopped.after_process_exit();
        if damaged {
            disk.flip_bit(&segment, place_of(&running, id(1, 3)).1 + 50, 0);
        }
        let (wal, mut worker, recovered) = open(&disk).unwrap();
        assert_eq!((recovered.last, recovered.cut), (Some(id(1, 2)), None));
        // It continues from there, and everything behind it is checked again.
        append(&wal, &mut worker, vec![entry(2, 3, 50)]);
        drop((wal, worker));
        assert_eq!(open(&disk).unwrap().2.last, Some(id(2, 3)));
    }
}

/// Any part of the last write may be lost, but nothing that was durable before.
#[test]
fn only_the_last_write_can_be_a_torn_tail() {
    let disk = SimDisk::new(1);
    let (wal, mut worker, _) = open(&disk).unwrap();
    append(&wal, &mut worker, vec![entry(1, 2, 100), entry(1, 3, 100)]);
    append(&wal, &mut worker, vec![entry(1, 4, 100), entry(1, 5, 100), entry(1, 6, 100)]);
    for (index, survives) in [(2, None), (3, None), (4, Some(3)), (5, Some(4)), (6, Some(5))] {
        let damaged = disk.after_process_exit();
        let (path, offset) = place_of(&disk, id(1, index));
        damaged.flip_bit(&path, offset + 60, 7);
        match survives {
            None => assert_eq!(assert_corrupt(&damaged, "durable before the last write"), (path, offset as u64)),
            Some(last) => {
                let (wal, _worker, recovered) = open(&damaged).unwrap();
                assert_eq!(recovered.last, Some(id(1, last)));
                assert_eq!(recovered.cut.unwrap().offset, offset as u64);
                assert_eq!(wal.entries(2, 7, u64::MAX).unwrap().len() as u64, last - 1);
                drop((wal, _worker));
                let again = open(&damaged).unwrap().2;
                assert_eq!((again.last, again.cut), (Some(id(1, last)), None), "cut once, then gone for good");
            }
        }
    }
}

#[test]
fn truncated_segments_are_found() {
    let (disk, _) = busy_log();
    let newest = (1..20).rfind(|sequence| disk.contents().contains_key(&segment_path(*sequence))).unwrap();
    for sequence in [1, 2, newest] {
        for length in [0, 100, 512, 513, 2000, 4095] {
            let damaged = disk.after_process_exit();
            let path = segment_path(sequence);
            damaged.set_content(&path, Some(bytes_of(&disk, &path)[..length].to_vec()));
            let (named, offset) = assert_corrupt(&damaged, &format!("segment {sequence} cut to {length}"));
            assert_eq!((named, offset), (path, if length < 512 { 0 } else { length as u64 }));
        }
        let damaged = disk.after_process_exit();
        let mut longer = bytes_of(&disk, &segment_path(sequence));
        longer.push(0);
        damaged.set_content(&segment_path(sequence), Some(longer));
        assert_eq!(assert_corrupt(&damaged, "longer").0, segment_path(sequence));
    }
}

#[test]
fn missing_and_swapped_segments_are_found() {
    let (disk, _) = busy_log();
    let newest = (1..20).rfind(|sequence| disk.contents().contains_key(&segment_path(*sequence))).unwrap();
    assert!(newest >= 4);
    for sequence in 1..=newest {
        let damaged = disk.after_process_exit();
        damaged.set_content(&segment_path(sequence), None);
        assert_eq!(assert_corrupt(&damaged, "missing"), (segment_path(sequence), 0));
    }
    let swapped = disk.after_process_exit();
    swapped.set_content(&segment_path(2), Some(bytes_of(&disk, &segment_path(3))));
    swapped.set_content(&segment_path(3), Some(bytes_of(&disk, &segment_path(2))));
    assert_eq!(assert_corrupt(&swapped, "swapped"), (segment_path(2), 16));
    let doubled = disk.after_process_exit();
    doubled.set_content(&segment_path(newest + 1), Some(bytes_of(&disk, &segment_path(newest))));
    open(&doubled).expect("a file beyond the newest that is not that segment was never begun");
    let beyond = disk.after_process_exit();
    beyond.set_content(&segment_path(newest + 2), Some(bytes_of(&disk, &segment_path(newest))));
    assert_eq!(assert_corrupt(&beyond, "beyond"), (segment_path(newest + 2), 0));
}

#[test]
fn segments_of_another_log_are_found() {
    let (disk, _) = busy_log();
    let other = SimDisk::new(9);
    let (wal, mut worker, _) = open(&other).unwrap();
    for index in 0..40 {
        append(&wal, &mut worker, vec![entry(2, index, 300)]);
    }
    for sequence in 2..=3 {
        let mixed = disk.after_process_exit();
        mixed.set_content(&segment_path(sequence), Some(bytes_of(&other, &segment_path(sequence))));
        assert_corrupt(&mixed, "same identity, other content");
    }
    let foreign = disk.after_process_exit();
    let mut bytes = bytes_of(&disk, &segment_path(2));
    bytes[..8].copy_from_slice(b"\x7fELFabcd");
    foreign.set_content(&segment_path(2), Some(bytes));
    assert_eq!(assert_corrupt(&foreign, "foreign"), (segment_path(2), 0));
}

#[test]
fn superblock_damage_is_found_or_bridged() {
    let (disk, before) = busy_log();
    for (case, copies) in [("first", &[0][..]), ("second", &[1]), ("both", &[0, 1])] {
        let damaged = disk.after_process_exit();
        for copy in copies {
            damaged.flip_bit(&superblock_path(), copy * 16384 + 50, 1);
        }
        if copies.len() == 2 {
            assert_eq!(assert_corrupt(&damaged, case), (superblock_path(), 0));
        } else {
            let (wal, _worker, _) = open(&damaged).unwrap();
            assert_eq!(content(&wal).unwrap(), before, "{case} copy");
        }
    }
    let gone = disk.after_process_exit();
    gone.set_content(&superblock_path(), None);
    assert_eq!(assert_corrupt(&gone, "no superblock"), (superblock_path(), 0));
    let short = disk.after_process_exit();
    short.set_content(&superblock_path(), Some(Vec::new()));
    assert_eq!(assert_corrupt(&short, "empty superblock"), (superblock_path(), 0));
    let foreign = disk.after_process_exit();
    foreign.set_content(&superblock_path(), Some(b"something else entirely".repeat(2000)));
    assert_eq!(assert_corrupt(&foreign, "foreign superblock"), (superblock_path(), 0));
    assert!(matches!(Wal::identity_on_disk(&foreign, DIR.as_ref()), Err(StorageError::Corrupt { .. })));
}

/// If the newest vote were lost with a damaged copy, the member could vote twice.
#[test]
fn one_damaged_copy_never_brings_an_older_vote_back() {
    let disk = SimDisk::new(1);
    let (wal, mut worker, _) = open(&disk).unwrap();
    for term in 1..6 {
        wal.save_vote(vote(term, Some(term), false), ignore()).unwrap();
        drain(&mut worker).unwrap();
        for copy in 0..2 {
            let damaged = disk.after_power_cut(term);
            damaged.flip_bit(&superblock_path(), copy * 16384 + 80, 0);
            assert_eq!(open(&damaged).unwrap().2.vote, Some(vote(term, Some(term), false)));
        }
    }
}

/// While one copy is damaged, the other must stay until the damaged one is written again.
#[test]
fn repairing_a_copy_never_risks_the_other() {
    let disk = SimDisk::new(1);
    let (wal, mut worker, _) = open(&disk).unwrap();
    wal.save_vote(vote(7, Some(1), false), ignore()).unwrap();
    drain(&mut worker).unwrap();
    for copy in 0..2 {
        let damaged = disk.after_process_exit();
        damaged.flip_bit(&superblock_path(), copy * 16384 + 80, 0);
        let whole = damaged.after_process_exit();
        drop(open(&whole).unwrap());
        for crash_at in damaged.operations() + 1..=whole.operations() {
            for survival in 0..500 {
                let crashed = damaged.after_process_exit();
                crashed.crash_at(crash_at);
                assert!(open(&crashed).is_err());
                let (_, _, recovered) = open(&crashed.after_power_cut(survival)).unwrap();
                assert_eq!(recovered.vote, Some(vote(7, Some(1), false)));
            }
        }
    }
}

/// An old superblock would cut off later entries and bring an old vote back.
#[test]
fn a_superblock_from_before_the_last_opening_is_found() {
    for clean in [true, false] {
        let disk = SimDisk::new(1);
        let (wal, mut worker, _) = open(&disk).unwrap();
        append(&wal, &mut worker, vec![entry(1, 2, 100)]);
        match clean {
            true => stop(wal, worker),
            false => drop((wal, worker)),
        }
        let older = bytes_of(&disk, &superblock_path());
        let (wal, mut worker, _) = open(&disk).unwrap();
        wal.save_vote(vote(2, Some(1), true), ignore()).unwrap();
        append(&wal, &mut worker, vec![entry(2, 3, 100), entry(2, 4, 100)]);
        drop((wal, worker));
        disk.set_content(&superblock_path(), Some(older));
        let (path, offset) = place_of(&disk, id(2, 3));
        assert_eq!(assert_corrupt(&disk, &format!("stopped: {clean}")), (path, offset as u64));
    }
}

/// A client that knows the position of its value, and even the epoch, could make a torn write look like damage.
#[test]
fn values_that_look_like_frames_do_not_count_in_a_torn_write() {
    const SALT: u64 = 7;
    // With the same epoch, the low half of the salt, as if the client had guessed it.
    let recovered = open_torn_with_chosen_frames(SALT + (1 << 40), SALT).expect("nothing is damaged");
    assert_eq!(recovered.last, Some(id(1, 2)));
    assert!(recovered.cut.is_some());
    // The log is refused if the salt is known; otherwise the check above would prove nothing.
    assert!(open_torn_with_chosen_frames(SALT, SALT).is_err());
}

/// Opens a log with that salt. Its last write is torn and contains frames that are valid with the other salt.
fn open_torn_with_chosen_frames(chosen_salt: u64, salt: u64) -> daymark_storage::Result<Recovered> {
    let open = |disk: &SimDisk, salt| Wal::open(Arc::new(disk.clone()), WalOptions { salt, ..options() });
    let (chosen, disk) = (SimDisk::new(1), SimDisk::new(1));
    let (wal, mut worker, _) = open(&chosen, chosen_salt).unwrap();
    for index in 2..6 {
        append(&wal, &mut worker, vec![entry(1, index, 100)]);
    }
    drop((wal, worker));
    let ((segment, start), (_, end)) = (place_of(&chosen, id(1, 3)), place_of(&chosen, id(1, 5)));
    let like_frames = bytes_of(&chosen, &segment)[start + 48..end + 152].to_vec();

    let (wal, mut worker, _) = open(&disk, salt).unwrap();
    append(&wal, &mut worker, vec![entry(1, 2, 100)]);
    append(&wal, &mut worker, vec![LogEntry { payload: like_frames.into(), ..entry(1, 3, 0) }]);
    drop((wal, worker));
    disk.flip_bit(&segment, start + 50, 0);
    open(&disk, salt).map(|(_, _, recovered)| recovered)
}

/// Every bit of a small log that was stopped cleanly: the log opens with the same content, or is refused.
#[test]
fn no_flipped_bit_is_ever_taken_for_other_content() {
    let disk = SimDisk::new(1);
    let (wal, mut worker, _) = open(&disk).unwrap();
    for index in 0..14 {
        append(&wal, &mut worker, vec![entry(1, index, 250)]);
    }
    wal.save_vote(vote(3, Some(1), true), ignore()).unwrap();
    wal.truncate_after(Some(id(1, 11)), ignore()).unwrap();
    wal.append(vec![entry(3, 12, 40)], ignore()).unwrap();
    wal.release(id(1, 1)).unwrap();
    drain(&mut worker).unwrap();
    let before = content(&wal).unwrap();
    stop(wal, worker);
    // Every seventh bit still hits each byte.
    let step = size(7, 1);
    let (mut refused, mut same) = (0, 0);
    for (path, bytes) in disk.contents() {
        for bit in (0..bytes.len() * 8).step_by(step) {
            // Behind the end of the log some places are enough, because there is nothing to damage.
            let unused = [0; 1200].starts_with(&bytes[(bit / 8).saturating_sub(600)..(bit / 8 + 600).min(bytes.len())]);
            if unused && bit % 997 != 0 {
                continue;
            }
            let damaged = disk.after_process_exit();
            damaged.flip_bit(&path, bit / 8, (bit % 8) as u8);
            match open(&damaged) {
                Ok((wal, _worker, recovered)) => {
                    assert_eq!(content(&wal).unwrap(), before, "{} bit {bit}", path.display());
                    assert_eq!(recovered.cut, None);
                    same += 1;
                }
                Err(StorageError::Corrupt { path: named, .. }) => {
                    assert_eq!(named, path, "bit {bit}");
                    refused += 1;
                }
                Err(other) => panic!("{} bit {bit}: {other}", path.display()),
            }
        }
    }
    assert!(refused * step > 8 * 4000 && same * step > 8 * 512, "refused {refused}, same {same}");
}

/// Damage that occurs while the log is open is found by the next read of the entry.
#[test]
fn reading_verifies_checksums() {
    let disk = SimDisk::new(1);
    let (wal, mut worker, _) = open(&disk).unwrap();
    for index in 0..30 {
        append(&wal, &mut worker, vec![entry(1, index, 300)]);
    }
    let (path, offset) = place_of(&disk, id(1, 4));
    disk.flip_bit(&path, offset + 100, 2);
    assert_eq!(wal.entries(0, 4, u64::MAX).unwrap().len(), 4);
    match wal.entries(0, 5, u64::MAX) {
        Err(StorageError::Corrupt { path: named, offset: at, .. }) => assert_eq!((named, at), (path, offset as u64)),
        other => panic!("{other:?}"),
    }
}
