//! Tests the protocol without a socket: the errors of RFC 9113, windows, shutdown, floods, and random frames.

use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use daymark_core::limits;
use daymark_core::response::ResponseMemory;
use proptest::prelude::*;

use super::frame::{self, ConnectionError, FRAME_HEADER_BYTES, FrameHeader, Reason};
use super::hpack::put_field;
use super::receive::*;
use super::send::{SEND_ORDER_SLACK, WRITE_BUFFER_BYTES};
use super::streams::*;

mod hostile;
mod rules;

/// Counts how often a stream was told that it may send more.
#[derive(Debug, Default)]
struct Room(Rc<std::cell::Cell<usize>>);

impl Owner for Room {
    fn on_writable(&self) {
        self.0.set(self.0.get() + 1);
    }
}

/// The protocol of one connection, and received bytes that it has not handled yet.
struct Server {
    receiver: Receiver,
    streams: Streams<Room>,
    read: BytesMut,
    second: u64,
}

/// An event that can be compared.
#[derive(Debug, PartialEq)]
enum Seen {
    Head(u32, String, bool),
    Data(u32, Bytes, bool),
    Reset,
    Ping,
    Pong,
}

impl Server {
    /// A connection after the preface and settings of both sides.
    fn new() -> Self {
        Self::with_streams(100)
    }

    fn with_streams(streams_max: usize) -> Self {
        Self::begun_in(0, streams_max)
    }

    fn begun_in(second: u64, streams_max: usize) -> Self {
        let mut server =
            Self { receiver: Receiver::new(second), streams: Streams::new(streams_max), read: BytesMut::new(), second };
        assert_eq!(server.says(&[PREFACE, &frame(frame::SETTINGS, 0, 0, &[])].concat()), Ok(vec![]));
        let out = server.out();
        assert_eq!(kinds(&out), [frame::SETTINGS, frame::WINDOW_UPDATE, frame::SETTINGS]);
        server
    }

    fn says(&mut self, bytes: &[u8]) -> Result<Vec<Seen>, ConnectionError> {
        self.read.extend_from_slice(bytes);
        let mut seen = Vec::new();
        while let Some(event) = self.receiver.next(&mut self.streams, &mut self.read, self.second)? {
            seen.push(match event {
                Event::Head { stream, head, ends } => {
                    Seen::Head(stream, String::from_utf8_lossy(head.path()).into_owned(), ends)
                }
                Event::Data { stream, data, ends } => Seen::Data(stream, data, ends),
                Event::Reset(_) => Seen::Reset,
                Event::Ping(payload) => {
                    self.streams.out.put_pong(&payload);
                    Seen::Ping
                }
                Event::Pong(_) => Seen::Pong,
            });
        }
        Ok(seen)
    }

    /// Sends a response of one message.
    fn respond(&mut self, stream: u32, data: Bytes, share: Option<super::send::Charge>) {
        self.streams.send_response(stream, &block(&HEAD), (data, None), block(&OK).into(), share);
    }

    /// The frames that were sent since the last call.
    fn out(&mut self) -> Vec<(FrameHeader, Vec<u8>)> {
        let mut all = Vec::new();
        loop {
            self.streams.send_queued();
            let mut bytes = Vec::new();
            self.streams.out.swap(&mut bytes);
            if bytes.is_empty() {
                return all;
            }
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                let head = FrameHeader::read(rest).expect("a head");
                all.push((head, rest[FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + head.length].to_vec()));
                rest = &rest[FRAME_HEADER_BYTES + head.length..];
            }
        }
    }

    /// The stream that has been reset, and why; panics if anything else was sent.
    fn only_reset(&mut self) -> (u32, Reason) {
        let out = self.out();
        let [(head, payload)] = &out[..] else { panic!("{out:?}") };
        assert_eq!(head.kind, frame::RST_STREAM);
        (head.stream, Reason(u32::from_be_bytes(*payload.first_chunk().expect("a reason"))))
    }
}

/// The connection's window once everything is released and announced.
fn whole_window(streams: &Streams<Room>) -> i64 {
    streams.receive_window + streams.released + streams.open.values().map(|stream| stream.held).sum::<i64>()
}

fn kinds(out: &[(FrameHeader, Vec<u8>)]) -> Vec<u8> {
    out.iter().map(|(head, _)| head.kind).collect()
}

/// The bytes of a frame.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    frame::put(&mut out, kind, flags, stream, payload);
    out
}

fn block(fields: &[(&str, &str)]) -> Vec<u8> {
    let mut out = Vec::new();
    fields.iter().for_each(|(name, value)| put_field(&mut out, name, value.as_bytes()));
    out
}

const HEAD: [(&str, &str); 2] = [(":status", "200"), ("content-type", "application/grpc")];
const OK: [(&str, &str); 2] = [("grpc-status", "0"), ("grpc-message", "")];
const POST: [(&str, &str); 4] =
    [(":method", "POST"), (":scheme", "http"), (":path", "/a.B/C"), ("content-type", "application/grpc")];

/// The head of a request whose body follows.
fn post(stream: u32) -> Vec<u8> {
    frame(frame::HEADERS, frame::END_HEADERS, stream, &block(&POST))
}

fn data(stream: u32, bytes: &[u8], ends: bool) -> Vec<u8> {
    frame(frame::DATA, if ends { frame::END_STREAM } else { 0 }, stream, bytes)
}

fn setting(name: u16, value: u32) -> Vec<u8> {
    frame(frame::SETTINGS, 0, 0, &[&name.to_be_bytes()[..], &value.to_be_bytes()].concat())
}

fn window(stream: u32, more: u32) -> Vec<u8> {
    frame(frame::WINDOW_UPDATE, 0, stream, &more.to_be_bytes())
}

fn head_seen(stream: u32) -> Seen {
    Seen::Head(stream, "/a.B/C".into(), false)
}

#[test]
fn calls_are_received_however_their_bytes_are_split() {
    let bytes = [post(1), data(1, b"hello", true), post(3), data(3, b"", true)].concat();
    for step in 1..bytes.len() {
        let mut server = Server::new();
        let mut seen = Vec::new();
        bytes.chunks(step).for_each(|chunk| seen.extend(server.says(chunk).expect("good")));
        let hello = Seen::Data(1, Bytes::from_static(b"hello"), true);
        assert_eq!(seen, [head_seen(1), hello, head_seen(3), Seen::Data(3, Bytes::new(), true)]);
        server.respond(1, Bytes::from_static(b"\0\0\0\0\0"), None);
        let out = server.out();
        assert_eq!(kinds(&out), [frame::HEADERS, frame::DATA, frame::HEADERS]);
        assert_eq!((out[0].0.flags, out[1].0.flags, out[2].0.flags), (4, 0, 5));
        server.respond(3, Bytes::from_static(b"\0\0\0\0\0"), None);
        server.out();
        assert!(!server.streams.is_open(1) && !server.streams.is_open(3));
    }
}

#[test]
fn windows_bound_what_is_sent_and_streams_take_turns() {
    let mut server = Server::new();
    let large = Bytes::from(vec![7; 100_000]);
    server.says(&[post(1), data(1, b"x", true), post(3), data(3, b"x", true)].concat()).expect("good");
    server.respond(1, large.clone(), None);
    server.respond(3, large.clone(), None);
    let sent = |out: &[(FrameHeader, Vec<u8>)], stream: u32| -> usize {
        let of_stream = out.iter().filter(|(head, _)| head.stream == stream && head.kind == frame::DATA);
        of_stream.map(|(head, _)| head.length).sum()
    };
    let out = server.out();
    assert_eq!(sent(&out, 1) + sent(&out, 3), 65_535, "the connection's window");
    assert!(sent(&out, 1) < 40_000 && sent(&out, 3) < 40_000, "both have their share");
    assert!(out.iter().all(|(head, _)| head.length <= 16_384));
    let before = (sent(&out, 1), sent(&out, 3));
    server.says(&window(0, 1_000_000)).expect("good");
    let out = server.out();
    assert_eq!((before.0 + sent(&out, 1), before.1 + sent(&out, 3)), (65_535, 65_535), "the streams' windows");
    server.says(&window(1, 1_000_000)).expect("good");
    let out = server.out();
    assert_eq!(sent(&out, 1), 100_000 - 65_535);
    assert_eq!(out.last().map(|(head, _)| (head.kind, head.flags)), Some((frame::HEADERS, 5)));
    // A larger initial window counts for streams that are open, a smaller one may make a window negative.
    server.says(&setting(frame::SETTINGS_INITIAL_WINDOW_SIZE, 70_000)).expect("good");
    assert_eq!(sent(&server.out(), 3), 70_000 - 65_535);
    server.says(&setting(frame::SETTINGS_INITIAL_WINDOW_SIZE, 0)).expect("good");
    server.says(&window(3, 70_000)).expect("good");
    assert_eq!(sent(&server.out(), 3), 0);
    server.says(&window(3, 1)).expect("good");
    assert_eq!(sent(&server.out(), 3), 1);
    server.says(&setting(frame::SETTINGS_INITIAL_WINDOW_SIZE, 70_000)).expect("good");
    assert_eq!(sent(&server.out(), 3), 100_000 - 70_001);
    assert!(!server.streams.is_open(3));
}

#[test]
fn large_frames_respect_the_write_buffer() {
    let mut server = Server::new();
    let size = setting(frame::SETTINGS_MAX_FRAME_SIZE, (1 << 24) - 1);
    let windows = [setting(frame::SETTINGS_INITIAL_WINDOW_SIZE, 8 << 20), window(0, 8 << 20)].concat();
    server.says(&[size, windows, post(1), data(1, b"x", true)].concat()).expect("good");
    server.respond(1, Bytes::from(vec![7; 3_000_000]), None);
    server.streams.send_queued();
    let waits = server.streams.out.len();
    assert!(waits <= 2 * WRITE_BUFFER_BYTES, "{waits}");
    assert_eq!(server.out().iter().map(|(head, _)| head.length).max(), Some(WRITE_BUFFER_BYTES));
    assert!(!server.streams.is_open(1));
}

#[test]
fn unread_answers_are_reported_when_memory_is_short() {
    let answers = std::sync::Arc::new(ResponseMemory::new(250_000));
    let mut server = Server::new();
    server.says(&[setting(frame::SETTINGS_INITIAL_WINDOW_SIZE, 0), window(0, 1 << 20)].concat()).expect("good");
    for stream in [1, 3, 5] {
        server.says(&[post(stream), data(stream, b"x", true)].concat()).expect("good");
        // The messages of a streaming call have no share, because they are counted elsewhere. Its client may read
        // slowly.
        let share = (stream < 5).then(|| (answers.count(100_000), stream == 3));
        server.respond(stream, Bytes::from(vec![7; 100_000]), share);
    }
    server.out();
    assert!(server.streams.unread_answers(answers.is_tight()).is_empty(), "they may have begun just now");
    // On a slow line, one response may make progress while the others wait.
    server.says(&window(1, limits::ANSWER_PROGRESS_BYTES as u32)).expect("good");
    server.out();
    assert!(server.streams.unread_answers(answers.is_tight()).is_empty());
    assert_eq!(server.streams.unread_answers(answers.is_tight()), [3], "the response to a write stays");
    server.streams.abort(3, block(&[("grpc-status", "14")]).into());
    let out = server.out();
    assert_eq!((kinds(&out), answers.used()), (vec![frame::HEADERS], 100_000), "with an end, without a window");
    assert!(out[0].0.has(frame::END_STREAM) && !server.streams.is_open(3));
    assert!(server.streams.unread_answers(answers.is_tight()).is_empty(), "there is memory again");
    assert!(server.streams.is_open(1) && server.streams.is_open(5));
}

/// The server opens the window of a large request only when there is memory for it.
#[test]
fn a_request_may_be_let_in_by_and_by() {
    let mut server = Server::new();
    server.says(&post(1)).expect("good");
    server.streams.fix_window(1);
    let chunk = vec![1; 16_384];
    let send = |server: &mut Server, bytes: usize| {
        for _ in 0..bytes / chunk.len() {
            server.says(&data(1, &chunk, false)).expect("good");
            server.streams.release(1, chunk.len());
        }
    };
    send(&mut server, STREAM_WINDOW_BYTES as usize);
    assert!(server.out().is_empty(), "released bytes do not open it");
    server.streams.open_window(1, 3 * chunk.len());
    assert_eq!(server.out()[0].1, (3 * chunk.len() as u32).to_be_bytes());
    send(&mut server, 3 * chunk.len());
    // Padding counts against the window.
    server.streams.open_window(1, 3);
    server.out();
    server.says(&frame(frame::DATA, frame::PADDED, 1, &[1, b'x', 0])).expect("good");
    assert_eq!(server.out()[0].1, 2_u32.to_be_bytes());
    server.says(&data(1, b"xy", false)).expect("good");
    assert_eq!(server.says(&data(1, b"x", false)), Ok(vec![Seen::Reset]), "more than the window");
    // Padding that arrived before `fix_window` is released, too.
    server.says(&[post(3), frame(frame::DATA, frame::PADDED, 3, &[1, b'x', 0])].concat()).expect("good");
    server.out();
    server.streams.fix_window(3);
    assert_eq!(server.out()[0].1, 2_u32.to_be_bytes());
}

#[test]
fn a_response_ends_while_another_waits_for_its_window() {
    let mut server = Server::new();
    server.says(&[post(1), data(1, b"x", true), post(3), data(3, b"x", true)].concat()).expect("good");
    server.respond(1, Bytes::from(vec![7; 100_000]), None);
    server.out();
    server.streams.send_head(3, &block(&[(":status", "200"), ("grpc-status", "5")]), true);
    assert_eq!(kinds(&server.out()), [frame::HEADERS]);
}

#[test]
fn trailers_follow_the_last_data_whoever_waits_for_a_window() {
    for small_comes_first in [false, true] {
        let mut server = Server::new();
        server.says(&[post(1), data(1, b"x", true), post(3), data(3, b"x", true)].concat()).expect("good");
        let (large, small) = if small_comes_first { (3, 1) } else { (1, 3) };
        // They take turns: the small one ends just where the connection's window does, or a frame before.
        for stream in [1, 3] {
            let bytes = if stream == small { 65_535 - 2 * 16_384 } else { 100_000 };
            server.respond(stream, Bytes::from(vec![7; bytes]), None);
        }
        server.out();
        assert!(!server.streams.is_open(small) && server.streams.is_open(large), "{small_comes_first}");
    }
}

#[test]
fn room_is_announced_when_all_is_sent() {
    let mut server = Server::new();
    server.says(&[post(1), data(1, b"x", true)].concat()).expect("good");
    let rooms = server.streams.owner_mut(1).expect("open").0.clone();
    server.streams.send_head(1, &block(&[(":status", "200")]), false);
    server.streams.send_data(1, Bytes::from(vec![7; 60_000]), false);
    assert_eq!(server.streams.room(1), Some(0));
    server.out();
    assert_eq!((server.streams.room(1), rooms.get()), (Some(5535), 1));
    server.streams.send_data(1, Bytes::from(vec![7; 10_000]), false);
    server.out();
    assert_eq!((server.streams.room(1), rooms.get()), (Some(0), 1), "the window is used up");
    server.says(&[window(0, 100_000), window(1, 100_000)].concat()).expect("good");
    server.out();
    assert_eq!((server.streams.room(1), rooms.get()), (Some(95_535), 2));
    server.streams.send_data(1, Bytes::from_static(b"end"), true);
    let out = server.out();
    assert_eq!(out.last().map(|(head, _)| (head.kind, head.flags)), Some((frame::DATA, 1)));
    assert_eq!(server.streams.room(1), None);
}

#[test]
fn windows_that_are_set_many_times_at_once_are_looked_at_once() {
    let mut server = Server::new();
    server.says(&[post(1), data(1, b"x", true)].concat()).expect("good");
    let rooms = server.streams.owner_mut(1).expect("open").0.clone();
    server.says(&setting(frame::SETTINGS_INITIAL_WINDOW_SIZE, 0)).expect("good");
    let value = |number: u32| [&frame::SETTINGS_INITIAL_WINDOW_SIZE.to_be_bytes()[..], &number.to_be_bytes()].concat();
    let ascending: Vec<u8> = (70_000..72_000).flat_map(value).collect();
    server.says(&frame(frame::SETTINGS, 0, 0, &ascending)).expect("good");
    assert_eq!(rooms.get(), 1);
    let frames = || (73_600..74_000).flat_map(|value| setting(frame::SETTINGS_INITIAL_WINDOW_SIZE, value));
    server.says(&frames().collect::<Vec<u8>>()).expect("good");
    assert_eq!(rooms.get(), 1, "it had a window");
    let none = setting(frame::SETTINGS_INITIAL_WINDOW_SIZE, 0);
    server.says(&none.into_iter().chain(frames()).collect::<Vec<u8>>()).expect("good");
    assert_eq!(rooms.get(), 2, "once for all that was read");
    // The last setting counts.
    server.says(&window(0, 100_000)).expect("good");
    server.respond(1, Bytes::from(vec![7; 80_000]), None);
    let out = server.out();
    let sent = out.iter().filter(|(head, _)| head.kind == frame::DATA).map(|(head, _)| head.length);
    assert_eq!(sent.sum::<usize>(), 73_999);
}

#[test]
fn what_is_received_counts_until_it_is_released() {
    let mut server = Server::with_streams(1000);
    server.says(&post(1)).expect("good");
    let chunk = vec![1; 16_384];
    let in_window = STREAM_WINDOW_BYTES as usize / chunk.len();
    for _ in 0..in_window {
        server.says(&data(1, &chunk, false)).expect("good");
    }
    assert!(server.out().is_empty());
    // The stream's window opens once half of it is released. The connection's window is larger and does not open yet.
    for _ in 0..in_window / 2 {
        assert!(server.out().is_empty());
        server.streams.release(1, chunk.len());
    }
    let out = server.out();
    assert_eq!((kinds(&out), out[0].0.stream), (vec![frame::WINDOW_UPDATE], 1));
    // The service reads the body, so the window grows.
    let more = READ_WINDOW_BYTES - STREAM_WINDOW_BYTES / 2;
    assert_eq!(out[0].1, more.to_be_bytes());
    for _ in 0..more as usize / chunk.len() {
        server.says(&data(1, &chunk, false)).expect("good");
    }
    assert_eq!(server.says(&data(1, b"x", false)), Ok(vec![Seen::Reset]), "more than the window");
    assert_eq!(server.only_reset(), (1, Reason::FLOW_CONTROL_ERROR));
    // Streams that stay open hold what they have received, until the connection's window is used up as well.
    let mut stream = 3;
    let fault = loop {
        server.says(&post(stream)).expect("good");
        match server.says(&data(stream, &chunk, true)) {
            Ok(seen) => assert_eq!(seen.len(), 1),
            Err(fault) => break fault,
        }
        stream += 2;
    };
    assert_eq!(fault.reason, Reason::FLOW_CONTROL_ERROR);
}

#[test]
fn a_closed_stream_returns_its_part_of_the_window() {
    let chunk = vec![1; 16_384];
    let window = i64::from(CONNECTION_WINDOW_BYTES);
    // The stream is answered without reading the body, reset by the server, or reset by the client.
    for end in 0..3 {
        let mut server = Server::new();
        for stream in (1..2000).step_by(2) {
            let said = server.says(&[post(stream), data(stream, &chunk, true)].concat());
            assert_eq!(said.map(|seen| seen.len()), Ok(2), "{end}, stream {stream}");
            match end {
                0 => server.streams.send_head(stream, &block(&[(":status", "200"), ("grpc-status", "12")]), true),
                1 => drop(server.streams.reset(stream, Reason::INTERNAL_ERROR)),
                _ => drop(server.says(&frame(frame::RST_STREAM, 0, stream, &[0, 0, 0, 8]))),
            }
            server.out();
            // A late release must not count twice.
            server.streams.release(stream, chunk.len());
            assert_eq!(whole_window(&server.streams), window);
        }
    }
}

#[test]
fn an_early_response_resets_the_rest_of_its_request() {
    let mut server = Server::new();
    server.says(&post(1)).expect("good");
    server.streams.send_head(1, &block(&[(":status", "200"), ("grpc-status", "12")]), true);
    let out = server.out();
    assert_eq!(kinds(&out), [frame::HEADERS, frame::RST_STREAM]);
    assert_eq!(out[1].1, [0; 4], "no error");
    let late = [data(1, b"late", false), window(1, 5), frame(frame::HEADERS, 5, 1, &block(&[("a", "b")]))].concat();
    assert_eq!(server.says(&late), Ok(vec![]));
    assert!(server.out().is_empty());
    assert_eq!(server.says(&post(3)), Ok(vec![head_seen(3)]));
}

#[test]
fn a_request_may_be_received_to_its_end_after_its_answer() {
    let mut server = Server::new();
    server.says(&[post(1), post(3)].concat()).expect("good");
    for stream in [1, 3] {
        server.streams.receive_to_end(stream);
        server.streams.send_head(stream, &block(&[(":status", "404")]), true);
        assert_eq!(kinds(&server.out()), [frame::HEADERS]);
    }
    let rest = Bytes::from_static(b"rest");
    assert_eq!(server.says(&data(1, &rest, false)), Ok(vec![Seen::Data(1, rest, false)]));
    assert_eq!(server.says(&data(1, b"end", true)), Ok(vec![Seen::Reset]));
    assert_eq!(server.says(&frame(frame::HEADERS, 5, 3, &block(&[("a", "b")]))), Ok(vec![Seen::Reset]));
    assert!(server.out().is_empty() && !server.streams.is_open(1) && !server.streams.is_open(3));
    assert_eq!(whole_window(&server.streams), i64::from(CONNECTION_WINDOW_BYTES));
    // Once it is answered, such a request does not keep the connection open.
    server.says(&post(5)).expect("good");
    server.streams.receive_to_end(5);
    server.streams.close(Reason::NO_ERROR, b"");
    assert!(!server.streams.is_drained());
    server.streams.send_head(5, &block(&[(":status", "404")]), true);
    assert!(server.streams.is_drained());
}

#[test]
fn a_drained_connection_serves_streams_on_their_way() {
    let mut server = Server::new();
    server.says(&[post(1), data(1, b"x", true)].concat()).expect("good");
    server.streams.drain();
    let out = server.out();
    assert_eq!(kinds(&out), [frame::GOAWAY, frame::PING]);
    assert_eq!(out[0].1[..8], [0x7f, 0xff, 0xff, 0xff, 0, 0, 0, 0]);
    assert_eq!(server.says(&post(3)), Ok(vec![head_seen(3)]), "the client did not know yet");
    let pong = frame(frame::PING, frame::ACK, 0, &out[1].1);
    assert_eq!(server.says(&pong), Ok(vec![Seen::Pong]));
    let out = server.out();
    assert_eq!((kinds(&out), &out[0].1[..8]), (vec![frame::GOAWAY], &[0, 0, 0, 3, 0, 0, 0, 0][..]));
    assert_eq!(server.says(&[post(5), data(5, b"x", false), window(5, 1)].concat()), Ok(vec![]), "too late");
    assert!(!server.streams.is_drained());
    server.says(&data(3, b"x", true)).expect("good");
    for stream in [1, 3] {
        server.respond(stream, Bytes::new(), None);
    }
    assert!(server.streams.is_drained());
}

#[test]
fn streams_above_the_limit_are_refused() {
    let mut server = Server::with_streams(2);
    assert_eq!(server.says(&[post(1), post(3), post(5)].concat()), Ok(vec![head_seen(1), head_seen(3)]));
    assert_eq!(server.only_reset(), (5, Reason::REFUSED_STREAM));
    assert_eq!(server.says(&data(5, b"x", true)), Ok(vec![]), "the client did not know yet");
    server.respond(1, Bytes::new(), None);
    assert_eq!(server.says(&post(7)), Ok(vec![head_seen(7)]));
}

#[test]
fn headers_that_are_too_large_get_an_answer() {
    let mut server = Server::new();
    let large = "x".repeat(16_000);
    let mut fields = POST.to_vec();
    fields.extend([("a", &*large); 5]);
    let block = block(&fields);
    let mut pieces = block.chunks(16_000);
    let mut bytes = frame(frame::HEADERS, frame::END_STREAM, 1, pieces.next().expect("some"));
    pieces.for_each(|piece| bytes.extend(frame(frame::CONTINUATION, 0, 1, piece)));
    bytes.extend(frame(frame::CONTINUATION, frame::END_HEADERS, 1, &[]));
    assert_eq!(server.says(&bytes), Ok(vec![]));
    let out = server.out();
    assert!(kinds(&out) == [frame::HEADERS] && out[0].1.ends_with(b"431"), "{out:?}");
    assert_eq!(server.says(&post(3)), Ok(vec![head_seen(3)]));
}

#[test]
fn long_header_blocks_are_split() {
    let mut server = Server::new();
    server.says(&[post(1), data(1, b"x", true)].concat()).expect("good");
    server.streams.send_head(1, &block(&[(":status", "200"), ("grpc-message", &"x".repeat(40_000))]), true);
    let out = server.out();
    assert_eq!(kinds(&out), [frame::HEADERS, frame::CONTINUATION, frame::CONTINUATION]);
    assert_eq!(out.iter().map(|(head, _)| head.flags).collect::<Vec<_>>(), [1, 0, 4]);
}

#[test]
fn a_repeated_block_means_what_the_table_says_now() {
    let mut server = Server::new();
    // POST, http, and a path that is entered into the table, or else the table's newest entry.
    let (new, newest) = (|path: &[u8; 2]| [&b"\x83\x86\x44\x02"[..], path].concat(), b"\x83\x86\xbe".to_vec());
    let second = b"\x83\x86\xbf".to_vec();
    let blocks = [new(b"/a"), newest.clone(), newest.clone(), new(b"/b"), newest, new(b"/c"), new(b"/c"), second];
    for ((stream, block), path) in (1..).step_by(2).zip(blocks).zip(["/a", "/a", "/a", "/b", "/b", "/c", "/c", "/c"]) {
        let said = frame(frame::HEADERS, frame::END_HEADERS | frame::END_STREAM, stream, &block);
        assert_eq!(server.says(&said), Ok(vec![Seen::Head(stream, path.into(), true)]));
    }
}

#[test]
fn a_held_answer_to_a_probe_leaves_with_a_large_response() {
    let mut server = Server::new();
    server.says(&frame(frame::HEADERS, frame::END_HEADERS | frame::END_STREAM, 1, b"\x83\x86\x84")).expect("a request");
    server.streams.out.holds_pong = true;
    server.respond(1, vec![0; 60_000].into(), None);
    let kinds = kinds(&server.out());
    let pong = kinds.iter().position(|kind| *kind == frame::PING).expect("the answer");
    assert!(kinds[pong..].contains(&frame::DATA), "{kinds:?}");
}
