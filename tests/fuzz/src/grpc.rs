//! gRPC's framing and compression, in one call over valid HTTP/2. The handler gets exactly the messages that a simple
//! model finds in the body, however the body is divided, and the call ends with a status.
//!
//! An input is the number of a method, a byte of options, the size of the DATA frames, and the body.

use std::io::{Read, Write};
use std::time::{Duration, Instant};

use daymark_api::etcdserverpb as pb;
use daymark_core::rpc::{Request, Rpc, RpcKind};
use daymark_net::internals::{Decoder, Protocol};
use flate2::{Compression, read::MultiGzDecoder, write::GzEncoder};
use prost::Message;

use crate::http2::{self, DATA, END_HEADERS, END_STREAM, HEADERS, PREFACE, SETTINGS, WINDOW_UPDATE, frame, frames};
use crate::server::{self, MESSAGE_BYTES_MAX, TXN_OPS_MAX};
use crate::socket::Socket;
use crate::{Target, hpack, samples};

pub const TARGET: Target = Target { name: "grpc", harness, seeds, memory_mib_max: 64 };

/// The call announces gzip.
const GZIP: u8 = 4;
/// The harness compresses the body into one message, so that its checksum is right.
const COMPRESS: u8 = 8;

pub(crate) fn head(rpc: Rpc, more: &[(&str, &str)]) -> Vec<u8> {
    let path = format!("/{}/{}", rpc.service(), rpc.method());
    let fields = [(":method", "POST"), (":scheme", "http"), (":path", &path), ("content-type", "application/grpc")];
    hpack::encode(&[&fields[..], more].concat())
}

pub(crate) fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
    [&[flag][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

pub(crate) fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).and_then(|()| encoder.finish()).expect("memory takes everything")
}

/// The model: takes the next message of `body`, or returns `None` if there is no valid one.
fn take_message(body: &mut &[u8], is_gzip: bool) -> Option<Vec<u8>> {
    let (&[flag, length @ ..], rest) = body.split_first_chunk::<5>()?;
    let (bytes, rest) = rest.split_at_checked(u32::from_be_bytes(length) as usize)?;
    let mut message = Vec::new();
    match flag {
        0 => message.extend(bytes),
        1 if is_gzip && !bytes.is_empty() => {
            MultiGzDecoder::new(bytes).take(MESSAGE_BYTES_MAX as u64 + 1).read_to_end(&mut message).ok()?;
        }
        _ => return None,
    }
    *body = rest;
    (message.len() <= MESSAGE_BYTES_MAX).then_some(message)
}

/// The requests that the handler must get. `None` for the methods that the model does not know.
fn expected(rpc: Rpc, mut body: &[u8], is_gzip: bool) -> Option<Vec<String>> {
    fn streamed<M: Message + Default + std::fmt::Debug>(mut body: &[u8], is_gzip: bool) -> Vec<String> {
        let next = || M::decode(&take_message(&mut body, is_gzip)?[..]).ok();
        std::iter::from_fn(next).map(|request| format!("{request:?}")).collect()
    }
    match (rpc, rpc.kind()) {
        (Rpc::Watch, _) => Some(streamed::<pb::WatchRequest>(body, is_gzip)),
        (Rpc::LeaseKeepAlive, _) => Some(streamed::<pb::LeaseKeepAliveRequest>(body, is_gzip)),
        (_, RpcKind::Unary) => {
            let fits = |message: &Vec<u8>| rpc != Rpc::Txn || daymark_net::check_txn_size(message, TXN_OPS_MAX).is_ok();
            let message = take_message(&mut body, is_gzip).filter(|message| body.is_empty() && fits(message));
            let request = message.and_then(|message| Request::decode(rpc, &message[..])?.ok());
            Some(request.iter().map(|request| format!("{request:?}")).collect())
        }
        _ => None,
    }
}

fn harness(input: &[u8]) -> bool {
    let &[method, options, frame_bytes, ref body @ ..] = input else { return false };
    let rpc = Rpc::ALL[usize::from(method) % Rpc::ALL.len()];
    // This call never ends.
    if rpc == Rpc::HealthWatch {
        return false;
    }
    let is_gzip = options & GZIP != 0;
    // The high bits repeat the message, up to more than its limit.
    let body = if options & COMPRESS == 0 { body.to_vec() } else { repeated(body, options >> 4) };
    let mut sent =
        [frame(SETTINGS, 0, 0, &[0, 4, 0x7f, 0, 0, 0]), frame(WINDOW_UPDATE, 0, 0, &[0x7f, 0, 0, 0])].concat();
    let encoding = [("grpc-encoding", if is_gzip { "gzip" } else { "identity" })];
    sent.extend(frame(HEADERS, END_HEADERS, 1, &head(rpc, &encoding)));
    let mut pieces = body.chunks(if frame_bytes == 0 { 16_384 } else { frame_bytes.into() });
    // Some clients end the body with an empty frame.
    let last = if frame_bytes.is_multiple_of(2) { pieces.next_back() } else { None };
    pieces.for_each(|piece| sent.extend(frame(DATA, 0, 1, piece)));
    sent.extend(frame(DATA, END_STREAM, 1, last.unwrap_or_default()));

    let deadline = Instant::now() + Duration::from_secs(60);
    let has_ended = move |written: &[u8]| {
        frames(written).any(|frame| frame.kind == HEADERS && frame.flags & END_STREAM != 0) || Instant::now() > deadline
    };
    let outcome = server::serve(Protocol::Grpc, Socket::new([PREFACE, &sent].concat(), options).closed_when(has_ended));

    assert!(http2::check_frames(&sent, &outcome.written), "a body has ended the connection");
    let trailers = frames(&outcome.written).filter(|frame| frame.kind == HEADERS).last().expect("a response");
    let trailers = hpack::decode(&mut Decoder::default(), trailers.payload).expect("valid trailers");
    let (_, status) = trailers.iter().find(|(name, _)| name == b"grpc-status").expect("a status");
    if let Some(expected) = expected(rpc, &body, is_gzip) {
        assert_eq!(outcome.requests, expected);
    }
    !outcome.requests.is_empty() || status == b"0"
}

/// One compressed message that has `message` 2^`power` times. The body stays within the first window of its stream.
fn repeated(message: &[u8], power: u8) -> Vec<u8> {
    let times = (1 << power).min(2 * MESSAGE_BYTES_MAX / message.len().max(1));
    let mut body = framed(1, &gzip(&message.repeat(times)));
    body.truncate(60_000);
    body
}

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (method, &rpc) in Rpc::ALL.iter().enumerate() {
        let request = match rpc {
            Rpc::HealthWatch => continue,
            Rpc::HealthCheck => Vec::new(),
            rpc => samples::request(rpc),
        };
        let mut add = |options: u8, frame_bytes: u8, body: &[u8]| {
            seeds.push([&[method as u8, options, frame_bytes], body].concat());
        };
        add(0, 0, &framed(0, &request));
        if matches!(rpc, Rpc::Put | Rpc::Watch | Rpc::LeaseKeepAlive) {
            add(GZIP | COMPRESS, 0, &request);
            add(GZIP | 2, 3, &framed(1, &gzip(&request)));
        }
        if rpc == Rpc::Put {
            add(GZIP | COMPRESS | (11 << 4), 0, &request);
        }
        if rpc.kind() == RpcKind::BidiStream {
            add(3, 9, &framed(0, &request).repeat(3));
        }
    }
    seeds
}
