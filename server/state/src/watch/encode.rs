//! Encodes `WatchResponse` messages in such a way that the responses for many watchers share the same bytes.
//!
//! Concatenated protobuf fields form a valid message. So a response is a short prefix with the header and the watch id
//! ([`Prefixes`]), followed by the encoded events ([`Payload`]). An event is encoded at most once with its previous
//! value and once without ([`EventBytes`]), however many watchers receive it.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_core::limits;
use daymark_core::request::{Backlog, MessageParts};
use daymark_core::response::{LongMessage, Piece};
use daymark_storage::mvcc::{Event, KeyValue};
use prost::Message;
use smallvec::SmallVec;

use crate::published::headers::{Responder, TermAndLeader};
use crate::query::{encode_event, encoded_event_len, put_event};

/// The field `fragment` of a response, set to true.
const FRAGMENT: &[u8] = &[7 << 3, 1];

/// An event that is encoded when it is first needed, with or without its previous value.
pub struct EventBytes<'a> {
    event: &'a Event,
    backlog: &'a Arc<Backlog>,
    plain: Option<Bytes>,
    with_prev: Option<Bytes>,
}

impl<'a> EventBytes<'a> {
    /// Wraps an event without encoding it yet. The encoded bytes will count in `backlog`, which limits the memory of
    /// unsent responses.
    pub fn new(event: &'a Event, backlog: &'a Arc<Backlog>) -> Self {
        Self { event, backlog, plain: None, with_prev: None }
    }

    /// Returns the event, encoded as one element of the field `events` of a response. It includes the previous value if
    /// `with_prev` is set and there is one.
    pub fn get(&mut self, with_prev: bool) -> Bytes {
        let encode = |prev| self.backlog.count(encode_event(self.event, prev));
        match self.event.prev.as_ref().filter(|_| with_prev) {
            Some(prev) => self.with_prev.get_or_insert_with(|| encode(Some(prev))).clone(),
            None => self.plain.get_or_insert_with(|| encode(None)).clone(),
        }
    }
}

/// The encoded events of one response. The response may be sent whole or in fragments.
#[derive(Clone, Default)]
pub struct Payload {
    events: SmallVec<Bytes, 1>,
    bytes: usize,
    /// All of `events` in one piece, after [`Payload::join`].
    joined: Option<Bytes>,
}

impl Payload {
    /// Encodes `events`, each with the previous pair to send, into one buffer. For events that no other payload has.
    pub fn unshared(events: &[(&Event, Option<&KeyValue>)], backlog: &Arc<Backlog>) -> Self {
        let lens: Vec<_> = events.iter().map(|(event, prev)| encoded_event_len(event, *prev)).collect();
        let mut encoded = Vec::with_capacity(lens.iter().sum());
        events.iter().for_each(|(event, prev)| put_event(event, *prev, &mut encoded));
        let joined = backlog.count(encoded);
        let mut rest = joined.clone();
        Self { events: lens.iter().map(|len| rest.split_to(*len)).collect(), bytes: joined.len(), joined: Some(joined) }
    }

    /// Appends an event that [`EventBytes::get`] has encoded.
    pub fn push(&mut self, event: Bytes) {
        self.bytes += event.len();
        self.events.push(event);
        self.joined = None;
    }

    /// Whether the payload has no events.
    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// The number of events.
    pub fn len(&self) -> usize {
        self.events.len()
    }

    /// The total size of the encoded events.
    pub fn byte_len(&self) -> usize {
        self.bytes
    }

    /// Copies the events into one shared buffer, if that saves memory. Without the copy, each of the `receivers`
    /// watchers needs its own list of references to the events. So the copy saves memory if the events are small or the
    /// watchers are many. The copy counts in `backlog`.
    pub fn join(&mut self, receivers: usize, backlog: &Arc<Backlog>) {
        let lists_bytes = receivers.saturating_mul(self.len() * size_of::<Bytes>());
        if self.joined.is_none() && self.bytes < lists_bytes {
            self.joined = Some(match &self.events[..] {
                [only] => only.clone(),
                events => backlog.count(events.concat()),
            });
        }
    }

    /// Returns the response as one message: `prefix`, from [`Prefixes::get`], followed by all events. If many watchers
    /// get the payload, call [`Payload::join`] first.
    pub fn whole(&self, prefix: Bytes) -> MessageParts {
        let mut parts: MessageParts = [prefix].into();
        match &self.joined {
            Some(joined) => parts.push(joined.clone()),
            None => parts.extend(self.events.iter().cloned()),
        }
        parts
    }

    /// Calls `send` with the response. If the response has `bytes_max` bytes or more, it is split as in etcd, and
    /// `send` is called for each fragment. A fragment has at least one event and stays below `bytes_max` if possible.
    /// All fragments but the last have the field `fragment` set.
    pub fn fragments(&self, prefix: Bytes, bytes_max: usize, mut send: impl FnMut(MessageParts)) {
        if prefix.len() + self.bytes < bytes_max || self.events.len() < 2 {
            return send(self.whole(prefix));
        }
        let mark = Bytes::from_static(FRAGMENT);
        let (mut rest, mut offset) = (&self.events[..], 0);
        while !rest.is_empty() {
            let (mut bytes, mut count) = (rest[0].len(), 1);
            while count < rest.len() && prefix.len() + mark.len() + bytes + rest[count].len() < bytes_max {
                bytes += rest[count].len();
                count += 1;
            }
            let mut parts: MessageParts = [prefix.clone()].into();
            if count < rest.len() {
                parts.push(mark.clone());
            }
            match &self.joined {
                Some(joined) => parts.push(joined.slice(offset..offset + bytes)),
                None => parts.extend(rest[..count].iter().cloned()),
            }
            offset += bytes;
            send(parts);
            rest = &rest[count..];
        }
    }
}

/// As [`Payload::fragments`], for `events` that are read while they are sent. No client accepts a message above 2 GiB,
/// so such a response is split whatever `bytes_max` is. The last message begins with `prefix`, and the others with
/// `partial_prefix`, which must not be longer.
pub fn long_fragments(
    partial_prefix: Bytes,
    prefix: Bytes,
    events: &[Piece],
    bytes_max: usize,
) -> impl Iterator<Item = LongMessage> {
    let bytes_max = bytes_max.min(limits::RESPONSE_BYTES_MAX).saturating_sub(prefix.len() + FRAGMENT.len());
    let mut events = events.iter().cloned().peekable();
    std::iter::from_fn(move || {
        let mut message = LongMessage::from_iter([events.next()?]);
        while let Some(piece) = events.next_if(|piece| message.byte_len() + piece.byte_len() < bytes_max) {
            message.push(piece);
        }
        Some(match events.peek() {
            Some(_) => message.after(FRAGMENT).after(partial_prefix.clone()),
            None => message.after(prefix.clone()),
        })
    })
}

/// Builds the headers of watch responses.
///
/// Clients such as APISIX resume after the revision in a header, so it names a revision up to which the watcher has all
/// its events. There are two exceptions, on which etcd's clients rely. The response to a create request has the
/// store's revision. All fragments have the header of the whole response, because the Go client keeps the first one.
#[derive(Clone)]
pub struct Headers {
    pub responder: Responder,
    pub term_and_leader: Rc<dyn Fn() -> TermAndLeader>,
}

impl Headers {
    /// The header with this revision, and the current term and leader.
    pub fn at(&self, revision: i64) -> pb::ResponseHeader {
        self.responder.header(revision, (self.term_and_leader)())
    }

    /// Builds a progress response: a response without events, which tells the client that a watcher has received all
    /// events up to `revision`.
    pub fn progress(&self, revision: i64, watch_id: i64) -> pb::WatchResponse {
        pb::WatchResponse { header: Some(self.at(revision)), watch_id, ..Default::default() }
    }

    /// Encodes the header for responses at `revision`. The result builds each watcher's prefix from that header.
    pub fn prefixes(&self, revision: i64) -> Prefixes {
        let response = pb::WatchResponse { header: Some(self.at(revision)), ..Default::default() };
        Prefixes { header: response.encode_to_vec().into(), by_id: Default::default() }
    }
}

/// Builds the prefixes of the responses at one revision. Most watch streams number their watchers from 0, so the
/// prefixes for low watch ids are encoded once and shared by all streams. They name the leader, so they must not be
/// kept for a later delivery.
pub struct Prefixes {
    header: Bytes,
    by_id: Vec<Option<Bytes>>,
}

/// The prefixes of watch ids below this value are cached.
const SHARED_IDS: usize = 256;

impl Prefixes {
    /// Returns the encoded header and `watch_id`, which precede the events in a response.
    pub fn get(&mut self, watch_id: i64) -> Bytes {
        let id = usize::try_from(watch_id).unwrap_or(usize::MAX);
        if !(1..SHARED_IDS).contains(&id) {
            return prefix(&self.header, watch_id);
        }
        if self.by_id.len() <= id {
            self.by_id.resize(id + 1, None);
        }
        self.by_id[id].get_or_insert_with(|| prefix(&self.header, watch_id)).clone()
    }
}

fn prefix(header: &Bytes, watch_id: i64) -> Bytes {
    if watch_id == 0 {
        return header.clone();
    }
    let response = pb::WatchResponse { watch_id, ..Default::default() };
    [&header[..], &response.encode_to_vec()].concat().into()
}

/// Encodes a whole response into one buffer. This is for responses without events, because such responses share no
/// bytes.
pub fn message(response: &pb::WatchResponse) -> MessageParts {
    [Bytes::from(response.encode_to_vec())].into()
}

#[cfg(test)]
mod tests {
    use daymark_api::mvccpb;
    use daymark_storage::mvcc::{EventKind, KeyValue};
    use daymark_test_support::cases;
    use proptest::prelude::*;

    use super::*;
    use crate::query::pair;

    fn any_pair() -> impl Strategy<Value = KeyValue> {
        let bytes = || prop::collection::vec(any::<u8>(), 0..200).prop_map(Bytes::from);
        let number = || prop_oneof![Just(0), Just(1), Just(i64::MAX), any::<i64>()];
        (bytes(), number(), number(), number(), number(), bytes()).prop_map(
            |(key, create_revision, mod_revision, version, lease, value)| KeyValue {
                key,
                create_revision,
                mod_revision,
                version,
                lease,
                value,
            },
        )
    }

    fn event() -> impl Strategy<Value = Event> {
        let kind = prop_oneof![Just(EventKind::Put), Just(EventKind::Delete)];
        (kind, any_pair(), prop::option::of(any_pair())).prop_map(|(kind, kv, prev)| Event { kind, kv, prev, sub: 0 })
    }

    fn message_event(event: &Event, with_prev: bool) -> mvccpb::Event {
        let kind = match event.kind {
            EventKind::Put => mvccpb::event::EventType::Put,
            EventKind::Delete => mvccpb::event::EventType::Delete,
        };
        mvccpb::Event {
            r#type: kind as i32,
            kv: Some(pair(event.kv.clone())),
            prev_kv: event.prev.clone().filter(|_| with_prev).map(pair),
        }
    }

    proptest! {
        #![proptest_config(cases!())]

        #[test]
        fn responses_equal_those_of_prost(
            events in prop::collection::vec(event(), 1..5),
            with_prev: bool,
            watch_id in prop_oneof![-2i64..12, any::<i64>()],
            revision: i64,
            term: u64,
            leader: Option<u64>,
            fragment_bytes in 0usize..2000,
        ) {
            let term_and_leader = Rc::new(move || (term, leader));
            let headers = Headers { responder: Responder::new(u64::MAX, 3, None), term_and_leader };
            let mut prefixes = headers.prefixes(revision);
            let mut payload = Payload::default();
            let backlog = Backlog::new(0);
            events.iter().for_each(|event| payload.push(EventBytes::new(event, &backlog).get(with_prev)));
            let expected = pb::WatchResponse {
                header: Some(headers.at(revision)),
                watch_id,
                events: events.iter().map(|event| message_event(event, with_prev)).collect(),
                ..Default::default()
            };
            for _ in 0..2 {
                let bytes = payload.whole(prefixes.get(watch_id)).concat();
                prop_assert_eq!(bytes.len(), expected.encoded_len());
                prop_assert_eq!(pb::WatchResponse::decode(&bytes[..]).unwrap(), expected.clone());
                let mut fragments = Vec::new();
                payload.fragments(prefixes.get(watch_id), fragment_bytes, |parts| fragments.push(parts.concat()));
                let splits = expected.encoded_len() >= fragment_bytes && events.len() > 1;
                prop_assert!(splits || fragments.len() == 1);
                let mut sent = Vec::new();
                for (number, bytes) in fragments.iter().enumerate() {
                    let mut response = pb::WatchResponse::decode(&bytes[..]).unwrap();
                    prop_assert!(bytes.len() < fragment_bytes || response.events.len() == 1 || !splits);
                    prop_assert_eq!(response.fragment, number + 1 < fragments.len());
                    sent.append(&mut response.events);
                    response.fragment = false;
                    prop_assert_eq!(response, pb::WatchResponse { events: Vec::new(), ..expected.clone() });
                }
                prop_assert_eq!(&sent, &expected.events);
                payload.join(usize::MAX, &backlog);
            }
        }
    }
}
