//! The behaviour of the log without failures.

use daymark_storage::StorageError;
use daymark_storage::sim_disk::SimDisk;
use daymark_storage::wal::{StepOutcome, Wal, WalOptions};

use super::support::*;

#[test]
fn a_new_log_is_empty_and_knows_its_owner() {
    let disk = SimDisk::new(1);
    assert_eq!(Wal::identity_on_disk(&disk, DIR.as_ref()).unwrap(), None);
    let (wal, worker, recovered) = open(&disk).unwrap();
    assert_eq!((recovered.vote, recovered.last, recovered.released, recovered.cut), (None, None, None, None));
    assert_eq!(content(&wal).unwrap().entries, []);
    stop(wal, worker);
    assert_eq!(Wal::identity_on_disk(&disk, DIR.as_ref()).unwrap(), Some(IDENTITY));
}

#[test]
fn entries_are_readable_at_once_and_durable_after_one_sync() {
    let disk = SimDisk::new(1);
    let (wal, mut worker, _) = open(&disk).unwrap();
    let told = Told::default();
    let entries: Vec<_> = (0..9).map(|index| entry(1, index, 40)).collect();
    for (number, one) in entries.iter().enumerate() {
        wal.append(vec![one.clone()], told.done(number as u64)).unwrap();
    }
    assert_eq!(wal.entries(0, 9, u64::MAX).unwrap(), entries);
    assert!(told.all().is_empty());
    let before = disk.operations();
    assert_eq!(worker.step().unwrap(), StepOutcome::Worked(9));
    assert_eq!(disk.operations() - before, 2, "one write and one sync");
    assert_eq!(told.successes(), (0..9).collect::<Vec<_>>());
    assert_eq!(worker.step().unwrap(), StepOutcome::Idle);
    assert_eq!(wal.stats().sync_count, 1);
}

/// The kernel reads a page that is not cached before it changes a part of it.
#[test]
fn a_page_is_written_whole_when_it_is_first_used() {
    let disk = SimDisk::new(1);
    let options = WalOptions { segment_bytes: 64 << 10, ..options() };
    let (wal, mut worker, _) = Wal::open(std::sync::Arc::new(disk.clone()), options).unwrap();
    // The header and the first frame end at 4,072, the second frame at 4,224, and the third at 4,376.
    let entries = [entry(1, 0, 3512), entry(1, 1, 104), entry(1, 2, 104)];
    let written = entries.clone().map(|one| {
        wal.append(vec![one], ignore()).unwrap();
        let before = disk.written_bytes();
        worker.step().unwrap();
        disk.written_bytes() - before
    });
    assert_eq!(written, [3560, 8192 - 4072, 152]);
    assert_eq!(content(&wal).unwrap().entries, entries);
}

/// Candidates wait for the disks of voters.
#[test]
fn a_vote_takes_one_sync_and_its_victory_none() {
    let disk = SimDisk::new(1);
    let (wal, mut worker, _) = open(&disk).unwrap();
    let before = disk.operations();
    let (seen, (tell, told)) = (disk.clone(), std::sync::mpsc::channel());
    let done = move |saved: daymark_storage::Result<()>| tell.send((saved.is_ok(), seen.operations())).unwrap();
    wal.save_vote(vote(2, Some(3), false), Box::new(done)).unwrap();
    drain(&mut worker).unwrap();
    assert_eq!(told.recv().unwrap(), (true, before + 2), "one write and one sync");
    assert_eq!(disk.operations(), before + 4, "the other copy follows");
    let won = Some(vote(2, Some(3), true));
    wal.save_vote(won.clone().unwrap(), ignore()).unwrap();
    drain(&mut worker).unwrap();
    assert_eq!((wal.vote(), disk.operations()), (won.clone(), before + 4));
    stop(wal, worker);
    assert_eq!(open(&disk).unwrap().2.vote, won);
}

#[test]
fn everything_is_there_after_a_stop() {
    let disk = SimDisk::new(1);
    let (wal, mut worker, _) = open(&disk).unwrap();
    for index in 0..60 {
        append(&wal, &mut worker, vec![entry(1 + index / 20, index, 200)]);
    }
    wal.save_vote(vote(4, Some(2), true), ignore()).unwrap();
    wal.truncate_after(Some(id(3, 54)), ignore()).unwrap();
    wal.append(vec![entry(4, 55, 10)], ignore()).unwrap();
    wal.release(id(1, 5)).unwrap();
    let before = content(&wal).unwrap();
    assert_eq!(before.entries.len(), 50);
    drain(&mut worker).unwrap();
    assert_eq!(content(&wal).unwrap(), before, "most of it read from files now");
    stop(wal, worker);
    let (wal, _worker, recovered) = open(&disk).unwrap();
    assert_eq!(content(&wal).unwrap(), before);
    assert_eq!(recovered.cut, None);
    assert_eq!((recovered.vote, recovered.last), (before.vote, before.last));
}

/// Members that are slightly behind read a few entries at a time.
#[test]
fn reads_of_files_are_hardly_larger_than_requested() {
    let disk = SimDisk::new(1);
    let mut larger = options();
    larger.segment_bytes = 1 << 20;
    let (wal, mut worker, _) = Wal::open(std::sync::Arc::new(disk.clone()), larger).unwrap();
    let entries: Vec<_> = (0..1000).map(|index| entry(1, index, 300)).collect();
    append(&wal, &mut worker, entries.clone());
    wal.evict_up_to(999);
    for (first, count) in [(100, 1), (100, 64), (936, 64)] {
        let before = disk.read_bytes();
        let found = wal.entries(first, first + count, u64::MAX).unwrap();
        assert!(found == entries[first as usize..][..count as usize]);
        let read = disk.read_bytes() - before;
        assert!(read <= count * 400, "{count} entries from {first} on: {read} bytes");
    }
}

#[test]
fn the_size_of_the_log_after_an_entry_is_known() {
    let disk = SimDisk::new(1);
    let (wal, mut worker, _) = open(&disk).unwrap();
    assert_eq!(wal.bytes_after(0), 0);
    append(&wal, &mut worker, (0..=60).map(|index| entry(1, index, 200)).collect());
    assert_eq!(wal.bytes_after(60), 0);
    let after = |index| wal.bytes_after(index);
    assert!((200..400).contains(&after(59)), "one entry: {}", after(59));
    assert!((8000..16_000).contains(&after(10)), "fifty, some of them empty: {}", after(10));
    for index in [0_u64, 1, 10, 59, 60] {
        assert_eq!(wal.last_followed_by(after(index)), Some(id(1, index)));
        let one_more = index.checked_sub(1).map(|before| id(1, before));
        assert_eq!(wal.last_followed_by(after(index) + 1), one_more, "entry {index} has too little behind it");
    }
    wal.release(id(1, 30)).unwrap();
    assert_eq!((after(0), after(29)), (after(30), after(30)), "what is released does not count");
    wal.append(vec![entry(1, 61, 200)], ignore()).unwrap();
    assert_eq!(after(60), 0, "it is not on disk yet");
    drain(&mut worker).unwrap();
    assert!(after(60) > 0);
}

#[test]
fn segments_released_before_a_stop_are_not_read_again() {
    let disk = SimDisk::new(1);
    let (wal, mut worker, _) = open(&disk).unwrap();
    for index in 0..60 {
        append(&wal, &mut worker, vec![entry(1, index, 200)]);
    }
    wal.release(id(1, 59)).unwrap();
    stop(wal, worker);
    let segments = disk.contents().keys().filter(|path| path.extension().is_some_and(|it| it == "wal")).count();
    assert_eq!(segments, 1);
    let (_wal, _worker, recovered) = open(&disk).unwrap();
    assert_eq!((recovered.last, recovered.released), (Some(id(1, 59)), Some(id(1, 59))));
}

#[test]
fn released_segments_are_used_again() {
    let disk = SimDisk::new(1);
    let (wal, mut worker, _) = open(&disk).unwrap();
    let mut most = 0;
    for index in 0..400 {
        append(&wal, &mut worker, vec![entry(1, index, 200)]);
        if index >= 20 {
            wal.release(id(1, index - 20)).unwrap();
        }
        most = most.max(disk.contents().len());
    }
    assert!(most <= 7, "{most} files: segments were not recycled");
    assert!(wal.stats().live_bytes <= 4 * 4096);
    let before = content(&wal).unwrap();
    assert_eq!(before.entries.len(), 20);
    stop(wal, worker);
    let (wal, _worker, _) = open(&disk).unwrap();
    assert_eq!(content(&wal).unwrap(), before);
}

#[test]
fn a_log_may_begin_anywhere_after_a_snapshot() {
    let disk = SimDisk::new(1);
    let (wal, mut worker, _) = open(&disk).unwrap();
    append(&wal, &mut worker, vec![entry(1, 0, 10), entry(1, 1, 10)]);
    wal.release(id(7, 1000)).unwrap();
    assert_eq!(wal.last(), Some(id(7, 1000)));
    append(&wal, &mut worker, vec![entry(7, 1001, 10)]);
    stop(wal, worker);
    let (wal, _worker, recovered) = open(&disk).unwrap();
    assert_eq!((recovered.released, recovered.last), (Some(id(7, 1000)), Some(id(7, 1001))));
    assert_eq!(wal.entries(1001, 1002, 1).unwrap(), [entry(7, 1001, 10)]);
    assert_eq!(wal.entries(1000, 1002, 1).unwrap(), [], "released");
}

#[test]
fn releasing_missing_entries_does_nothing() {
    let disk = SimDisk::new(1);
    let (wal, mut worker, _) = open(&disk).unwrap();
    append(&wal, &mut worker, vec![entry(1, 5, 10), entry(1, 6, 10)]);
    wal.release(id(1, 2)).unwrap();
    assert_eq!((wal.released(), wal.log_id(5)), (None, Some(id(1, 5))));
    wal.release(id(1, 5)).unwrap();
    wal.release(id(1, 5)).unwrap();
    stop(wal, worker);
    let (_, _, recovered) = open(&disk).unwrap();
    assert_eq!((recovered.released, recovered.last), (Some(id(1, 5)), Some(id(1, 6))));
}

#[test]
fn invalid_operations_are_refused_without_an_effect() {
    let disk = SimDisk::new(1);
    let (wal, mut worker, _) = open(&disk).unwrap();
    append(&wal, &mut worker, vec![entry(2, 0, 10), entry(2, 1, 10)]);
    wal.release(id(2, 0)).unwrap();
    wal.save_vote(vote(3, None, false), ignore()).unwrap();
    let before = content(&wal).unwrap();
    let broken = [
        wal.append(vec![entry(2, 3, 10)], ignore()),
        wal.append(vec![entry(1, 2, 10)], ignore()),
        wal.truncate_after(None, ignore()),
        wal.truncate_after(Some(id(1, 1)), ignore()),
        wal.truncate_after(Some(id(2, 2)), ignore()),
        wal.save_vote(vote(2, None, false), ignore()),
    ];
    for (case, result) in broken.into_iter().enumerate() {
        assert!(matches!(result, Err(StorageError::Invariant { .. })), "case {case}: {result:?}");
    }
    let large = wal.append(vec![entry(2, 2, 4096)], ignore());
    assert!(matches!(large, Err(StorageError::TooLarge { bytes: 4096, bytes_max: 3536 })), "{large:?}");
    assert_eq!(content(&wal).unwrap(), before);
    wal.append(vec![entry(2, 2, 3536)], ignore()).unwrap();
    drain(&mut worker).unwrap();
    stop(wal.clone(), worker);
    assert!(matches!(wal.append(vec![entry(2, 3, 1)], ignore()), Err(StorageError::Stopped)));
}

#[test]
fn the_queue_is_bounded() {
    let disk = SimDisk::new(1);
    let mut few = options();
    few.queue_bytes_max = 1000;
    let (wal, mut worker, _) = Wal::open(std::sync::Arc::new(disk.clone()), few).unwrap();
    wal.append(vec![entry(1, 0, 2000)], ignore()).expect("the first is always taken");
    let refused = wal.append(vec![entry(1, 1, 0)], ignore());
    assert!(matches!(refused, Err(StorageError::QueueFull { .. })), "{refused:?}");
    drain(&mut worker).unwrap();
    wal.append(vec![entry(1, 1, 0)], ignore()).unwrap();
}

#[test]
fn a_directory_has_one_owner_and_one_member() {
    let disk = SimDisk::new(1);
    let (wal, worker, _) = open(&disk).unwrap();
    assert!(matches!(open(&disk), Err(StorageError::InUse { .. })));
    drop((wal, worker));
    let mut other = options();
    other.identity.member_id = 0xb;
    let before = disk.contents();
    let refused = Wal::open(std::sync::Arc::new(disk.clone()), other);
    assert!(matches!(refused, Err(StorageError::Format { .. })));
    assert_same(&before, &disk.contents(), "another member");
}

#[test]
fn the_worker_stops_with_the_last_handle() {
    let disk = SimDisk::new(1);
    let (wal, mut worker, _) = open(&disk).unwrap();
    let told = Told::default();
    wal.append(vec![entry(1, 0, 10)], told.done(1)).unwrap();
    drop(wal);
    assert_eq!(worker.step().unwrap(), StepOutcome::Stopped);
    assert_eq!(told.successes(), [1]);
}

#[test]
fn segments_of_another_size_stay_readable() {
    let disk = SimDisk::new(1);
    let (wal, mut worker, _) = open(&disk).unwrap();
    for index in 0..40 {
        append(&wal, &mut worker, vec![entry(1, index, 300)]);
    }
    stop(wal, worker);
    let mut larger = options();
    larger.segment_bytes = 8192;
    let (wal, mut worker, _) = Wal::open(std::sync::Arc::new(disk.clone()), larger).unwrap();
    for index in 40..90 {
        append(&wal, &mut worker, vec![entry(1, index, 300)]);
    }
    wal.release(id(1, 60)).unwrap();
    drain(&mut worker).unwrap();
    let before = content(&wal).unwrap();
    assert_eq!(before.entries.len(), 29);
    stop(wal, worker);
    let (wal, _worker, _) = open(&disk).unwrap();
    assert_eq!(content(&wal).unwrap(), before);
}
