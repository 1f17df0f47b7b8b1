//! Bookmarks against a model that keeps all events, and the bounds of the table.

use std::ops::ControlFlow;
use std::sync::Arc;

use daymark_api::daymark::v1::check_position_response::Verdict;
use daymark_api::etcdserverpb as etcd;
use daymark_core::command::{BookmarkCommand, BookmarkTick, Command, FormatStep};
use daymark_core::request::Reply;
use daymark_storage::LogId;
use daymark_storage::backend::MemBackend;
use daymark_storage::mvcc::Event;
use daymark_storage::mvcc::layout::{FORMAT_KEY, FORMAT_VERSION_MAX};
use daymark_test_support::seeds;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::rows::{EventId, Page};
use super::*;
use crate::apply::state::ReplicatedState;
use crate::published::mailbox::CommandResult;
use crate::query::encode_event;

struct Member {
    keyspace: Arc<Keyspace>,
    writer: Writer,
    state: ReplicatedState,
}

impl Member {
    fn new() -> Self {
        let (keyspace, writer) = Keyspace::open(MemBackend::new()).unwrap();
        Self { state: ReplicatedState::open(&keyspace).unwrap(), keyspace, writer }
    }

    fn apply(&mut self, command: Command) -> CommandResult {
        self.state.apply(&mut self.writer, None, command).unwrap()
    }

    fn commit(&mut self) {
        self.writer.commit(LogId { term: 1, index: 1 }).unwrap();
        self.writer.publish();
    }

    fn rows(&mut self, prefix: &str) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.commit();
        let mut rows = Vec::new();
        let visit = &mut |key: &[u8], value: &[u8]| {
            rows.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        };
        let end = [prefix.as_bytes(), &[0xff]].concat();
        self.keyspace.table_scan(Family::Meta, prefix.as_bytes(), &end, visit).unwrap();
        rows
    }

    fn listing(&mut self) -> Listing {
        self.commit();
        let listing = Listing::read(&*self.keyspace).unwrap();
        let opened = ReplicatedState::open(&self.keyspace).unwrap();
        assert_eq!([self.state.held_bytes(), opened.held_bytes()], [listing.held_bytes() as u64; 2]);
        listing
    }

    fn bookmark(&mut self, name: &str, unix_secs: i64) -> Bookmark {
        self.listing().bookmarks(unix_secs).find(|bookmark| bookmark.name == name).unwrap()
    }
}

fn request(name: &str, key: &str, range_end: &str) -> pb::CreateRequest {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    pb::CreateRequest { name: name.into(), key, range_end, ..Default::default() }
}

fn create(request: pb::CreateRequest) -> Command {
    Command::Bookmark(BookmarkCommand::Create(request))
}

fn advance(name: &str, id: i64, revision: i64) -> Command {
    Command::Bookmark(BookmarkCommand::Advance(pb::AdvanceRequest { name: name.into(), id, revision }))
}

fn delete(name: &str) -> Command {
    Command::Bookmark(BookmarkCommand::Delete(pb::DeleteRequest { name: name.into() }))
}

fn tick(unix_secs: i64) -> Command {
    Command::Bookmark(BookmarkCommand::Tick(BookmarkTick { unix_secs, quota_bytes: 0 }))
}

fn put(key: &str, bytes: usize) -> Command {
    Command::Put(etcd::PutRequest { key: key.to_owned().into(), value: vec![7; bytes].into(), ..Default::default() })
}

fn delete_range(key: &'static str, range_end: &'static str) -> Command {
    Command::DeleteRange(etcd::DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false })
}

fn random_command(rng: &mut SmallRng, revision: i64) -> Command {
    let name = ["one", "two", "three", "four"][rng.random_range(0..4)];
    match rng.random_range(0..100) {
        0..45 => put(["a", "ab", "b", "c"][rng.random_range(0..4)], rng.random_range(0..40)),
        45..50 => delete_range("a", "c"),
        50..65 => {
            let (key, range_end) = [("a", ""), ("a", "b"), ("a", "b"), ("\0", "\0")][rng.random_range(0..4)];
            let (revisions, bytes) = (rng.random_range(0..12), rng.random_range(0..600));
            let (max_lag, lease) = (Some(pb::Lag { revisions, bytes, seconds: 0 }), rng.random_range(0..2));
            create(pb::CreateRequest { max_lag, lease, prev_kv: rng.random_bool(0.2), ..request(name, key, range_end) })
        }
        65..85 => advance(name, 0, revision + 1 - rng.random_range(0..8)),
        85..88 => delete(name),
        88..92 => tick(1),
        92..95 => Command::Compact(etcd::CompactionRequest { revision, physical: false }),
        95..99 => Command::LeaseGrant(etcd::LeaseGrantRequest { id: 1, ttl: 5 }),
        _ => Command::LeaseRevoke(etcd::LeaseRevokeRequest { id: 1 }),
    }
}

/// Moves `bookmark` back to `revision`, with the events of `history` up to `last_revision`.
fn rewind(history: &[Event], bookmark: &Bookmark, revision: i64, last_revision: i64) -> Command {
    let range = KeyRange::from_wire(&bookmark.key, &bookmark.range_end);
    let is_needed = |event: &&Event| {
        (revision + 1..=last_revision).contains(&event.kv.mod_revision) && range.contains(&event.kv.key)
    };
    let convert = |event: &Event| crate::query::event(event, event.prev.as_ref().filter(|_| bookmark.prev_kv));
    let (name, events) = (bookmark.name.clone(), history.iter().filter(is_needed).map(convert).collect());
    Command::Bookmark(BookmarkCommand::Rewind(pb::RewindRequest { name, id: 0, revision, last_revision, events }))
}

/// A step back. Some steps leave a gap, and some repeat a part of an earlier one.
fn random_rewind(rng: &mut SmallRng, history: &[Event], bookmark: &Bookmark) -> Command {
    let last_revision = bookmark.revision + [-1, 0, 0, 0, 2][rng.random_range(0..5)];
    rewind(history, bookmark, bookmark.revision - rng.random_range(0..8), last_revision)
}

/// The encoded events that a bookmark has not acknowledged, and their lag.
fn missed(history: &[Event], bookmark: &Bookmark) -> (Vec<u8>, pb::Lag) {
    let range = KeyRange::from_wire(&bookmark.key, &bookmark.range_end);
    let events =
        history.iter().filter(|event| event.kv.mod_revision > bookmark.revision && range.contains(&event.kv.key));
    let encode = |event: &Event| encode_event(event, event.prev.as_ref().filter(|_| bookmark.prev_kv));
    let bytes: Vec<u8> = events.clone().flat_map(encode).collect();
    let revisions = events.map(|event| event.kv.mod_revision).collect::<BTreeSet<_>>().len() as i64;
    let lag = pb::Lag { revisions, bytes: bytes.len() as i64, seconds: 0 };
    (bytes, lag)
}

/// All pages of a bookmark. Each one must end with a whole revision.
fn read_pages(keyspace: &Keyspace, record: &Record, bytes_max: usize) -> Vec<u8> {
    let (mut next, mut all) = (record.bookmark.revision + 1, Vec::new());
    while next <= keyspace.current_revision() {
        let revisions = next..=keyspace.current_revision();
        let mut page = Page::read(keyspace, record.journal, revisions, bytes_max).unwrap();
        assert!(page.events.len() <= bytes_max);
        if page.last_revision < next {
            page = Page::read(keyspace, record.journal, next..=next, usize::MAX).unwrap();
            assert!(page.events.len() > bytes_max);
        }
        let events = etcd::WatchResponse::decode(&page.events[..]).unwrap().events;
        assert!(
            events.iter().all(|event| (next..=page.last_revision).contains(&event.kv.as_ref().unwrap().mod_revision))
        );
        all.extend(page.events);
        next = page.last_revision + 1;
    }
    all
}

/// One member commits each command and has watchers. The other one commits and restarts at random.
#[test]
fn bookmarks_hold_what_is_not_acknowledged_on_every_member() {
    let (mut lost, mut checked, mut rewound) = (0, 0, 0);
    for seed in seeds(20) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let (mut member, mut other, mut history) = (Member::new(), Member::new(), Vec::new());
        let mut before: Vec<Bookmark> = Vec::new();
        let mut origins = BTreeMap::new();
        for _ in 0..300 {
            let command = match before.get(rng.random_range(0..20)) {
                Some(bookmark) => random_rewind(&mut rng, &history, bookmark),
                None => random_command(&mut rng, member.writer.latest_revision()),
            };
            other.state.set_wants_events(false);
            other.state.deleted_bytes_max = [0, 300, usize::MAX][seed as usize % 3];
            let answers = [member.apply(command.clone()), other.apply(command)].map(|answer| format!("{answer:?}"));
            assert_eq!(answers[0], answers[1], "seed {seed}");
            let events = member.state.take_effects().events;
            history.extend(events.iter().cloned());
            let listing = member.listing();
            member.keyspace.drop_history().unwrap();
            for (record, bookmark) in listing.records.iter().zip(listing.bookmarks(0)) {
                let ((bytes, lag), max) = (missed(&history, &bookmark), record.max_lag());
                let exceeds = (1..lag.revisions).contains(&max.revisions) || (1..lag.bytes).contains(&max.bytes);
                let was_lost = before.iter().any(|old| old.id == bookmark.id && old.state() == State::Lost);
                let range = KeyRange::from_wire(&bookmark.key, &bookmark.range_end);
                let has_event = events.iter().any(|event| range.contains(&event.kv.key));
                assert_eq!(record.is_lost(), was_lost || (exceeds && has_event), "seed {seed}: {bookmark:?}, {lag:?}");
                lost += usize::from(record.is_lost() && !was_lost);
                if !record.is_lost() {
                    assert_eq!(bookmark.lag, Some(lag), "seed {seed}");
                    assert_eq!(read_pages(&member.keyspace, record, rng.random_range(1..200)), bytes, "seed {seed}");
                    if bookmark.state() == State::New {
                        origins.insert(bookmark.id, bookmark.revision);
                    }
                    let of_range = history.iter().filter(|event| range.contains(&event.kv.key));
                    let acknowledged =
                        of_range.map(|event| event.kv.mod_revision).filter(|at| *at <= bookmark.revision);
                    let gone = acknowledged.clone().fold(origins[&bookmark.id], i64::max);
                    if gone > origins[&bookmark.id] {
                        let number = acknowledged.filter(|at| *at == gone).count() as u64;
                        let verdicts =
                            [number - 1, number].map(|number| record.verdict(EventId { revision: gone, number }));
                        assert_eq!(verdicts, [Verdict::Skipped, Verdict::Complete], "seed {seed}");
                    }
                    assert!(!record.holds_events_from(gone) && record.holds_events_from(gone + 1), "seed {seed}");
                    checked += lag.revisions;
                    let moved_back = |old: &Bookmark| old.id == bookmark.id && old.revision > bookmark.revision;
                    rewound += usize::from(before.iter().any(moved_back));
                }
            }
            before = listing.bookmarks(0).collect();
            if rng.random_bool(0.1) {
                assert_eq!(other.rows("bookmark/"), member.rows("bookmark/"), "seed {seed}");
                if rng.random() {
                    other.state = ReplicatedState::open(&other.keyspace).unwrap();
                }
            }
        }
        before.iter().for_each(|bookmark| drop(member.apply(delete(&bookmark.name))));
        member.apply(tick(1)).unwrap();
        assert_eq!(member.rows("bookmark/").len(), 1, "seed {seed}: only the last id stays");
    }
    assert!(lost > 20 && checked > 5000, "{lost} lost, {checked} revisions checked");
    assert!(rewound > 50, "{rewound} rewound");
}

#[test]
fn only_unacknowledged_events_of_the_range_are_kept_once() {
    let mut member = Member::new();
    for command in [create(request("fast", "a", "b")), create(request("slow", "a", "b"))] {
        member.apply(command).unwrap();
    }
    for key in ["a1", "b", "a2", "a3"] {
        member.apply(put(key, 1)).unwrap();
    }
    member.apply(advance("fast", 0, 5)).unwrap();
    assert_eq!(member.rows("bookmark/event/").len(), 3);
    assert_eq!(member.listing().held_bytes(), member.bookmark("slow", 0).lag.unwrap().bytes);
    member.apply(advance("slow", 0, 4)).unwrap();
    assert_eq!(member.rows("bookmark/event/").len(), 1);
}

#[test]
fn a_long_journal_is_deleted_in_steps() {
    let mut member = Member::new();
    member.apply(create(request("one", "a", "b"))).unwrap();
    for number in 0..6000 {
        member.apply(put(&format!("a{number}"), 0)).unwrap();
    }
    member.apply(delete_range("a", "b")).unwrap();
    member.apply(advance("one", 0, 6002)).unwrap();
    let mut ticks = 0;
    while member.listing().has_garbage() {
        member.apply(tick(1)).unwrap();
        ticks += 1;
    }
    assert_eq!((ticks, member.rows("bookmark/event/").len()), (2, 0));
}

#[test]
fn a_rewind_completes_a_revision_that_is_partly_deleted() {
    let mut member = Member::new();
    member.apply(put("A", 0)).unwrap();
    (0..6000).for_each(|number| drop(member.apply(put(&format!("a{number}"), 0)).unwrap()));
    // The key outside of the range makes the sub-revisions of the journal begin at 1.
    for command in [create(request("one", "a", "b")), delete_range("A", "b"), advance("one", 0, 6003)] {
        member.apply(command).unwrap();
    }
    assert!((1..6000).contains(&member.rows("bookmark/event/").len()));
    member.apply(create(request("two", "a", "b"))).unwrap();
    let (history, bookmark) = (member.state.take_effects().events, member.bookmark("two", 0));
    member.apply(rewind(&history, &bookmark, 6000, 6003)).unwrap();
    let (bytes, lag) = missed(&history, &member.bookmark("two", 0));
    let record = member.listing().records.remove(1);
    assert!(read_pages(&member.keyspace, &record, usize::MAX) == bytes);
    assert_eq!((member.bookmark("two", 0).lag, lag.revisions), (Some(lag), 3));
}

#[test]
fn a_rewind_is_refused_rather_than_lose_a_bookmark() {
    let mut member = Member::new();
    (0..10).for_each(|_| drop(member.apply(put("a", 10_000)).unwrap()));
    member.apply(create(request("one", "a", ""))).unwrap();
    let tick = BookmarkTick { unix_secs: 1, quota_bytes: 180_000 };
    member.apply(Command::Bookmark(BookmarkCommand::Tick(tick))).unwrap();
    let (history, bookmark) = (member.state.take_effects().events, member.bookmark("one", 0));
    assert_eq!(member.apply(rewind(&history, &bookmark, 1, 11)).unwrap_err(), Error::BookmarksHoldTooMuch);
    let foreign = Bookmark { key: "\0".into(), range_end: "\0".into(), ..bookmark.clone() };
    let mut forged = history.clone();
    forged[9].kv.key = "b".into();
    assert_eq!(member.apply(rewind(&forged, &foreign, 9, 11)).unwrap_err(), Error::BookmarkEventsInvalid);
    forged = history.iter().rev().cloned().collect();
    assert_eq!(member.apply(rewind(&forged, &bookmark, 9, 11)).unwrap_err(), Error::BookmarkEventsInvalid);
    assert_eq!(member.bookmark("one", 0), bookmark);
    member.apply(rewind(&history, &bookmark, 9, 11)).unwrap();
    assert_eq!(member.bookmark("one", 0).lag.unwrap().revisions, 2);
}

#[test]
fn no_time_counts_for_past_revisions_without_events() {
    let mut member = Member::new();
    let max_lag = Some(pb::Lag { seconds: 10, ..Default::default() });
    for command in [put("a", 1), put("b", 1), create(pb::CreateRequest { max_lag, ..request("one", "a", "") })] {
        member.apply(command).unwrap();
    }
    let (history, bookmark) = (member.state.take_effects().events, member.bookmark("one", 0));
    member.apply(rewind(&history, &bookmark, 2, 3)).unwrap();
    assert_eq!(member.listing().tick_due(), None);
    for command in [rewind(&history, &bookmark, 1, 3), tick(100), advance("one", 0, 2)] {
        member.apply(command).unwrap();
    }
    assert_eq!(member.listing().tick_due(), None);
}

#[test]
fn time_counts_only_while_events_wait() {
    let mut member = Member::new();
    let max_lag = Some(pb::Lag { seconds: 10, ..Default::default() });
    member.apply(create(pb::CreateRequest { max_lag, ..request("one", "a", "") })).unwrap();
    member.apply(put("b", 1)).unwrap();
    assert_eq!(member.listing().tick_due(), None);
    for command in [tick(100), put("a", 1), tick(200), tick(210)] {
        member.apply(command).unwrap();
    }
    assert_eq!((member.bookmark("one", 207).lag.unwrap().seconds, member.listing().tick_due()), (7, Some(211)));
    for command in [put("a", 1), advance("one", 0, 3), tick(211), tick(221)] {
        member.apply(command).unwrap();
    }
    assert_eq!(member.bookmark("one", 221).state(), State::Active);
    member.apply(tick(222)).unwrap();
    assert_eq!(member.bookmark("one", 222).lost_reason, "it lagged by more than 10 seconds");
    assert_eq!(member.apply(advance("one", 0, 4)).unwrap_err(), Error::BookmarkLost);
    assert_eq!((member.listing().tick_due(), member.rows("bookmark/event/").len()), (None, 0));
}

#[test]
fn a_replaced_bookmark_is_new_and_has_another_id() {
    let mut member = Member::new();
    let bounded =
        pb::CreateRequest { max_lag: Some(pb::Lag { revisions: 1, ..Default::default() }), ..request("one", "a", "") };
    for command in [create(bounded.clone()), advance("one", 0, 1), create(bounded.clone())] {
        member.apply(command).unwrap();
    }
    let first = member.bookmark("one", 0);
    assert_eq!(first.state(), State::Active);
    assert_eq!(member.apply(create(request("one", "b", ""))).unwrap_err(), Error::BookmarkExists);
    for command in [put("a", 1), put("a", 1), create(bounded)] {
        member.apply(command).unwrap();
    }
    assert_eq!(member.apply(advance("one", first.id, 3)).unwrap_err(), Error::BookmarkNotFound);
    let Ok(Reply::BookmarkAdvance(stale)) = member.apply(advance("one", 0, 2)) else { panic!("it exists") };
    assert_eq!(stale.bookmark.map(|second| (second.state(), second.revision)), Some((State::New, 3)));
    assert_eq!(member.apply(advance("one", 0, 4)).unwrap_err(), Error::FutureRevision);
}

#[test]
fn bookmarks_and_their_overlaps_are_bounded() {
    let mut member = Member::new();
    for number in 0..JOURNALS_OF_KEY_MAX {
        member.apply(create(request(&format!("nested {number}"), &format!("m{number}"), "n"))).unwrap();
    }
    assert_eq!(member.apply(create(request("around", "a", "z"))).unwrap_err(), Error::BookmarksOverlap);
    member.apply(create(request("beside", "a", "m7"))).unwrap();
    for number in JOURNALS_OF_KEY_MAX + 1..BOOKMARKS_MAX {
        member.apply(create(request(&format!("same {number}"), "m7", "n"))).unwrap();
    }
    assert_eq!(member.apply(create(request("more", "z", ""))).unwrap_err(), Error::TooManyBookmarks);
    member.apply(create(request("beside", "a", "m7"))).unwrap();
}

#[test]
fn a_huge_revision_loses_the_bookmark() {
    let mut member = Member::new();
    for number in 0..66 {
        member.apply(put(&format!("a{number}"), 1 << 20)).unwrap();
    }
    member.apply(create(pb::CreateRequest { prev_kv: true, ..request("values", "a", "b") })).unwrap();
    member.apply(create(request("keys", "a", "b"))).unwrap();
    member.apply(delete_range("a", "b")).unwrap();
    assert!(member.bookmark("values", 0).lost_reason.starts_with("one revision"));
    assert_eq!(member.bookmark("keys", 0).lag.unwrap().revisions, 1);
}

#[test]
fn the_first_bookmark_raises_the_format() {
    let mut member = Member::new();
    assert_eq!(member.keyspace.meta(FORMAT_KEY).unwrap().unwrap(), [1, 0, 0, 0]);
    member.apply(create(request("one", "a", ""))).unwrap();
    member.commit();
    assert_eq!(member.keyspace.meta(FORMAT_KEY).unwrap().unwrap(), [2, 0, 0, 0]);
    assert!(Keyspace::open(member.keyspace.backend()).is_ok());
}

fn raise_format(member: &mut Member) {
    member.apply(Command::Format(FormatStep { version: FORMAT_VERSION_MAX, large_keys: Vec::new() })).unwrap();
}

#[test]
fn the_slowest_bookmarks_are_lost_before_the_quota_is_reached() {
    const QUOTA_BYTES: i64 = 1 << 20;
    let mut member = Member::new();
    for (name, key) in [("gone", "a"), ("slow", "b"), ("quick", "a")] {
        member.apply(create(request(name, key, ""))).unwrap();
    }
    raise_format(&mut member);
    member
        .apply(Command::Bookmark(BookmarkCommand::Tick(BookmarkTick { unix_secs: 1, quota_bytes: QUOTA_BYTES })))
        .unwrap();
    let mut lost = Vec::new();
    for turn in 0..400 {
        member.apply(put("a", 10_000)).unwrap();
        member.apply(put("b", 2000)).unwrap();
        let revision = member.writer.latest_revision();
        member.apply(advance("quick", 0, revision)).unwrap();
        member.apply(Command::Compact(etcd::CompactionRequest { revision, physical: false })).unwrap();
        if turn == 300 {
            member.apply(put("keys", 900_000)).unwrap();
        }
        assert!(member.writer.latest_bytes() + member.state.held_bytes() < QUOTA_BYTES as u64, "turn {turn}");
        for record in member.listing().records.into_iter().filter(Record::is_lost) {
            if !lost.iter().any(|(name, _)| *name == record.bookmark.name) {
                lost.push((record.bookmark.name, turn));
            }
        }
    }
    assert!(matches!(&lost[..], [(gone, 70..80), (slow, 300)] if gone == "gone" && slow == "slow"), "{lost:?}");
}

#[test]
fn any_number_of_positions_hides_no_acknowledged_event() {
    let mut member = Member::new();
    raise_format(&mut member);
    member.apply(create(request("all", "\0", "\0"))).unwrap();
    member.apply(put("secret", 1)).unwrap();
    (0..5000).for_each(|_| drop(member.apply(put(".feed/other", 1)).unwrap()));
    member.apply(advance("all", 0, member.writer.latest_revision())).unwrap();
    let record = member.listing().records.remove(0);
    let verdicts = [1, 2].map(|revision| record.verdict(EventId { revision, number: u64::MAX }));
    assert_eq!(verdicts, [Verdict::Skipped, Verdict::Complete]);
}

/// The transaction reads only the first 8 MiB of them by itself.
#[test]
fn a_journal_gets_all_previous_values_of_a_large_delete() {
    let mut member = Member::new();
    raise_format(&mut member);
    (0..12).for_each(|number| drop(member.apply(put(&format!("a{number}"), 1 << 20)).unwrap()));
    member.apply(create(pb::CreateRequest { prev_kv: true, ..request("one", "a", "b") })).unwrap();
    member.state.previous_bytes_left = 8 << 20;
    member.apply(delete_range("a", "b")).unwrap();
    assert!(member.state.take_effects().events.iter().any(crate::published::mailbox::lacks_previous));
    let record = member.listing().records.remove(0);
    let events = etcd::WatchResponse::decode(&read_pages(&member.keyspace, &record, usize::MAX)[..]).unwrap().events;
    assert!(events.len() == 12 && events.iter().all(|event| event.prev_kv.as_ref().unwrap().value == vec![7; 1 << 20]));
}
