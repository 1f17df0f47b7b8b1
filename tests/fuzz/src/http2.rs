//! A whole HTTP/2 connection, with gRPC and plain HTTP on it. The server writes only valid frames and header blocks,
//! nothing on a stream that it has ended, and no more data than the client's window allows.
//!
//! The first part of an input has two bytes: options, and how often the last frame is repeated. Each further part is a
//! frame: type, flags, one byte of stream id, and the payload. The type 255 stands for raw bytes.

use std::collections::BTreeSet;

use daymark_core::rpc::Rpc;
use daymark_net::internals::{Decoder, Protocol};

use crate::input::{join, parts};
use crate::socket::Socket;
use crate::{Target, grpc, hpack, samples, server};

pub const TARGET: Target = Target { name: "http2", harness, seeds, memory_mib_max: 64 };

pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
const PRIORITY: u8 = 2;
const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
pub(crate) const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;
const RAW: u8 = 255;

pub(crate) const END_STREAM: u8 = 1;
pub(crate) const END_HEADERS: u8 = 4;

/// The most bytes of a repeated frame together. That is enough to fill a window, or to reach a limit on floods.
const REPEATED_BYTES_MAX: usize = 150_000;

pub(crate) struct Frame<'a> {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: &'a [u8],
}

pub(crate) fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
}

/// The complete frames at the start of `bytes`.
pub(crate) fn frames(mut bytes: &[u8]) -> impl Iterator<Item = Frame<'_>> {
    std::iter::from_fn(move || {
        let (&[a, b, c, kind, flags, d, e, f, g], rest) = bytes.split_first_chunk::<9>()?;
        let payload;
        (payload, bytes) = rest.split_at_checked(u32::from_be_bytes([0, a, b, c]) as usize)?;
        Some(Frame { kind, flags, stream: u32::from_be_bytes([d & 127, e, f, g]), payload })
    })
}

fn harness(input: &[u8]) -> bool {
    let parts = parts(input);
    let &[options, repeats] = parts[0] else { return false };
    let mut sent = frame(SETTINGS, 0, 0, &[]);
    let mut last = Vec::new();
    for part in &parts[1..] {
        last = match **part {
            [RAW, ref bytes @ ..] => bytes.to_vec(),
            [kind, flags, stream, ref payload @ ..] => frame(kind, flags, stream, payload),
            _ => continue,
        };
        sent.extend(&last);
    }
    // Floods are slow, so few values ask for one.
    if let Some(power) = repeats.checked_sub(241) {
        sent.extend(last.repeat((1 << power).min(REPEATED_BYTES_MAX / last.len().max(1))));
    }
    let protocol = if options & 4 == 0 { Protocol::Grpc } else { Protocol::Http2 };
    let outcome = server::serve(protocol, Socket::new([PREFACE, &sent].concat(), options));
    check_frames(&sent, &outcome.written) && !outcome.requests.is_empty()
}

/// Checks what the server has written in response to the frames `sent`. Returns false if it has sent GOAWAY.
pub(crate) fn check_frames(sent: &[u8], written: &[u8]) -> bool {
    let updates = frames(sent).filter(|frame| (frame.kind, frame.stream) == (WINDOW_UPDATE, 0));
    let increments = updates.filter_map(|frame| frame.payload.try_into().ok().map(u32::from_be_bytes));
    let mut window = 65_535 + increments.map(|more| i64::from(more & 0x7fff_ffff)).sum::<i64>();
    let (mut decoder, mut block) = (Decoder::default(), Vec::new());
    let (mut begun, mut ended, mut has_failed) = (BTreeSet::new(), BTreeSet::new(), false);
    for (number, Frame { kind, flags, stream, payload }) in frames(written).enumerate() {
        assert!(number > 0 || kind == SETTINGS, "the first frame has the type {kind}");
        match (kind, payload.len()) {
            (DATA, length) => {
                window -= length as i64;
                assert!(window >= 0, "more data than the window allows");
                assert!(begun.contains(&stream), "data before headers");
            }
            (HEADERS | CONTINUATION, _) => {
                block.extend(payload);
                if flags & END_HEADERS != 0 {
                    hpack::decode(&mut decoder, &std::mem::take(&mut block)).expect("a valid header block");
                }
            }
            (RST_STREAM, 4) => drop(ended.insert(stream)),
            (GOAWAY, 8..) => has_failed = true,
            (WINDOW_UPDATE, 4) => assert_ne!(payload, [0; 4], "an update of zero"),
            (SETTINGS, _) | (PING, 8) => assert_eq!(stream, 0),
            other => panic!("a frame of the type and length {other:?}"),
        }
        if matches!(kind, DATA | HEADERS) {
            assert!(stream % 2 == 1, "a response on stream {stream}");
            // A client that names a stream before it opens it may get a reset, and can then still open the stream.
            if kind == HEADERS && begun.insert(stream) {
                ended.remove(&stream);
            }
            assert!(!ended.contains(&stream), "a frame after the end of stream {stream}");
            ended.extend((flags & END_STREAM != 0).then_some(stream));
        }
    }
    !has_failed
}

fn seeds() -> Vec<Vec<u8>> {
    let part = |kind: u8, flags: u8, stream: u8, payload: &[u8]| [&[kind, flags, stream], payload].concat();
    let call = |rpc: Rpc, stream: u8| {
        let head = grpc::head(rpc, &[("grpc-timeout", "100S"), ("token", "a.1"), ("daymark-tenant", "one")]);
        let message = grpc::framed(0, &samples::request(rpc));
        vec![part(HEADERS, END_HEADERS, stream, &head), part(DATA, END_STREAM, stream, &message)]
    };
    let put = grpc::head(Rpc::Put, &[("content-length", "5"), ("hasleader", "true"), ("client-api-version", "3.7")]);
    let split = vec![
        part(HEADERS, 0x28, 1, &[&[2, 0, 0, 0, 0, 9], &put[..9], &[0, 0]].concat()),
        part(CONTINUATION, END_HEADERS, 1, &put[9..]),
        part(DATA, 8, 1, &[1, 0, 0, 0, 0, 0, 0]),
        part(HEADERS, END_HEADERS | END_STREAM, 1, &hpack::encode(&[("trailer", "1")])),
    ];
    let control = vec![
        part(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 9, 0, 5, 0, 0, 0x80, 0, 0, 2, 0, 0, 0, 0]),
        part(SETTINGS, 1, 0, &[]),
        part(PING, 0, 0, b"12345678"),
        part(PRIORITY, 0, 9, &[0, 0, 0, 0, 1]),
    ];
    let windows = vec![
        part(WINDOW_UPDATE, 0, 1, &[0, 0, 0, 50]),
        part(WINDOW_UPDATE, 0, 0, &[0, 1, 0, 0]),
        part(SETTINGS, 0, 0, &[0, 4, 0, 1, 0, 0]),
        part(GOAWAY, 0, 0, &[0; 8]),
    ];
    let stream = vec![
        part(HEADERS, END_HEADERS, 3, &grpc::head(Rpc::Watch, &[])),
        part(DATA, 0, 3, &grpc::framed(0, &samples::request(Rpc::Watch))),
    ];
    let large = vec![
        part(HEADERS, END_HEADERS, 3, &grpc::head(Rpc::Put, &[])),
        part(DATA, 0, 3, &[0, 0, 1, 0x20, 0]),
        part(DATA, 0, 3, &[b'x'; 576]),
    ];
    let fields = [(":method", "POST"), (":scheme", "https"), (":path", "/v3/kv/put"), (":authority", "a.example.org")];
    let json = vec![
        part(HEADERS, END_HEADERS, 1, &hpack::encode(&[&fields[..], &[("expect", "100-continue")]].concat())),
        part(DATA, END_STREAM, 1, br#"{"key":"YQ=="}"#),
        part(HEADERS, END_HEADERS | END_STREAM, 3, hpack::COMPRESSED[0]),
        part(HEADERS, END_HEADERS | END_STREAM, 5, hpack::COMPRESSED[1]),
    ];
    let seed = |options: [u8; 2], frames: &[Vec<Vec<u8>>]| join([vec![options.to_vec()], frames.concat()].concat());
    vec![
        seed([0, 0], &[call(Rpc::Put, 1), call(Rpc::Put, 3), call(Rpc::Txn, 5)]),
        seed([3, 0], &[split]),
        seed([2, 0], &[control, call(Rpc::Range, 1), windows]),
        seed([2, 0], &[call(Rpc::Lock, 1), vec![part(RST_STREAM, 0, 1, &[0, 0, 0, 8])]]),
        seed([1, 243], &[call(Rpc::Snapshot, 1), stream]),
        seed([1, 248], &[call(Rpc::Put, 1), large]),
        seed([6, 0], &[json]),
    ]
}
