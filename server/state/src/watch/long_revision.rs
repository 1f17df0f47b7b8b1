//! Sends a revision whose previous values do not fit into memory, such as the delete of a large range.
//!
//! A revision is one message, and gRPC needs its length first. So the values are read twice: once to measure the events,
//! and then piece by piece as fast as each client reads. A client that stalls holds the keys and two pieces, and delays
//! other ones only if the keys of such revisions exhaust the member's memory.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use daymark_core::budget::Share;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::request::LongMessage;
use daymark_storage::mvcc::{Event, Pin, ReadError};
use futures_util::{StreamExt, stream};
use tokio::sync::oneshot;

use super::catch_up::BlockingPool;
use super::chunk::Matches;
use super::encode::FRAGMENT;
use super::watcher::Flags;
use super::{Engine, SlotKey};
use crate::query::encode_event;

/// The events of one revision, without their previous values.
pub struct LongRevision {
    pin: Arc<Pin>,
    events: Vec<Event>,
    /// The encoded length of each event, with its previous value.
    lengths: Vec<usize>,
    matches: Matches,
    _share: Share,
}

impl LongRevision {
    /// `pin` must have the revision before that of `events`. Their memory is added to `share`.
    pub(super) fn measure(
        pin: Arc<Pin>,
        events: Vec<Event>,
        matches: Matches,
        mut share: Share,
    ) -> Result<Self, ReadError> {
        share.grow_unchecked(events.iter().map(|event| size_of::<Event>() + event.byte_len()).sum());
        let lengths = events.iter().map(|event| Ok(encode(&pin, event)?.len())).collect::<Result<_, ReadError>>()?;
        Ok(Self { pin, events, lengths, matches, _share: share })
    }

    /// The places in `matches` of the events that `group` wants.
    pub(super) fn places_of(&self, group: SlotKey) -> Range<usize> {
        self.matches.partition_point(|(of, _)| *of < group)..self.matches.partition_point(|(of, _)| *of <= group)
    }

    /// Takes events from the front of `places`: at least one, and more while they stay below `bytes_max`. Also returns
    /// their length.
    fn take(&self, places: &mut Range<usize>, bytes_max: usize) -> Option<(Range<usize>, usize)> {
        let length = |place: usize| self.lengths[self.matches[place].1 as usize];
        let first = places.next()?;
        let mut bytes = length(first);
        while places.start < places.end && bytes + length(places.start) < bytes_max {
            bytes += length(places.start);
            places.start += 1;
        }
        Some((first..places.start, bytes))
    }

    fn read(&self, (places, bytes): (Range<usize>, usize)) -> Result<Bytes, Error> {
        let mut piece = Vec::with_capacity(bytes);
        for (_, index) in &self.matches[places] {
            piece.extend(encode(&self.pin, &self.events[*index as usize])?);
        }
        assert_eq!(piece.len(), bytes, "pinned history does not change");
        Ok(piece.into())
    }

    fn message(
        self: Arc<Self>,
        prefix: Bytes,
        (mut places, bytes): (Range<usize>, usize),
        pool: Rc<dyn BlockingPool>,
    ) -> LongMessage {
        let bytes = prefix.len() + bytes;
        let reads = std::iter::from_fn(move || {
            let piece = self.take(&mut places, limits::RANGE_PIECE_BYTES)?;
            let revision = self.clone();
            let (done, result) = oneshot::channel();
            pool.run(Box::new(move || drop(done.send(revision.read(piece)))));
            Some(result)
        });
        let events = stream::iter(reads).then(|result| async { result.await.unwrap_or(Err(Error::Stopped)) });
        LongMessage { bytes, pieces: stream::iter([Ok(prefix)]).chain(events).boxed_local() }
    }
}

fn encode(pin: &Pin, event: &Event) -> Result<Vec<u8>, ReadError> {
    let previous = if event.is_create() { None } else { pin.read(event.kv.mod_revision - 1).get(&event.kv.key)? };
    Ok(encode_event(event, previous.as_ref()))
}

/// Sends `revision` to the watcher `key`, which must need it next, and must be in no list.
pub(super) fn send(engine: &mut Engine, key: SlotKey, revision: &Arc<LongRevision>) {
    let watcher = &mut engine.watchers[key];
    let sink = &engine.streams[watcher.stream].sink;
    let group = watcher.group;
    let prefix = engine.headers.prefixes(engine.keyspace.current_revision()).get(watcher.watch_id);
    // No client accepts a larger message, so it gets fragments even if it has not asked for them.
    let message_bytes_max = engine.groups.fragment_bytes(group, &engine.options).min(limits::RESPONSE_BYTES_MAX);
    let bytes_max = message_bytes_max.saturating_sub(prefix.len() + FRAGMENT.len());
    let mut places = revision.places_of(group);
    engine.events_sent += places.len() as u64;
    while let Some(part) = revision.take(&mut places, bytes_max) {
        (engine.on_events)(sink, part.1, false, &|| engine.groups.rows[group].interest.range());
        let prefix = if places.is_empty() { prefix.clone() } else { [&prefix[..], FRAGMENT].concat().into() };
        sink.push_long(revision.clone().message(prefix, part, engine.catch_up.pool.clone()));
        watcher.flags.set(Flags::QUIET, false);
    }
    watcher.next_revision += 1;
    engine.stalls.entry(watcher.stream).or_default();
}
