//! A load of unary calls that costs the sender far less than the member, so that one core can overload another. It
//! writes HTTP/2 frames itself, and reads of an answer only whether it has a message.
//!
//! As with gRPC's clients, the fixed headers come from the HPACK table, and each call has a `grpc-timeout` of its own.

use std::collections::{BTreeMap, VecDeque};
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes, BytesMut};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
/// On SETTINGS and PING the same bit is the acknowledgement.
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const WINDOW: u32 = 1 << 30;
/// Calls wait in a connection's queue while this much is unwritten.
const UNWRITTEN_BYTES_MAX: usize = 64 << 10;

/// When the next call is made.
#[derive(Copy, Clone)]
pub enum Pace {
    /// So many are under way at any time.
    Clients(usize),
    /// So many a second, whatever has become of the earlier ones.
    Rate(f64),
}

/// The calls of a load.
pub struct Torrent {
    /// Such as `/etcdserverpb.KV/Put`.
    pub path: &'static str,
    /// Messages of less than 16 KiB with gRPC's prefix, which are sent in turn.
    pub messages: Vec<Bytes>,
    /// Counts from the time at which a call is due.
    pub deadline: Duration,
}

/// What has become of the calls.
#[derive(Debug, Default)]
pub struct Tally {
    /// For each second, the calls that have succeeded in it, within their deadlines.
    pub served: Vec<u64>,
    /// Calls that were written to a socket.
    pub sent: u64,
    /// Calls that have failed within their deadlines.
    pub refused: u64,
    /// Calls whose deadline has passed before their answer, or before they could be sent.
    pub late: u64,
}

struct Connection {
    socket: TcpStream,
    /// The header block of the next call, without its timeout.
    block: Vec<u8>,
    /// The deadlines of the calls that are not sent yet.
    queued: VecDeque<Instant>,
    /// For each open stream its deadline, and whether a message has come.
    open: BTreeMap<u32, (Instant, bool)>,
    next_stream: u32,
    window: usize,
    unwritten: BytesMut,
    unread: BytesMut,
}

fn put_frame(out: &mut BytesMut, kind: u8, flags: u8, stream: u32, parts: &[&[u8]]) {
    out.put_uint(parts.iter().map(|part| part.len() as u64).sum(), 3);
    out.put_slice(&[kind, flags]);
    out.put_u32(stream);
    parts.iter().for_each(|part| out.put_slice(part));
}

impl Torrent {
    /// Makes calls for `seconds` on one connection to each of `endpoints`, and waits for the last answers.
    pub fn run(&self, endpoints: &[String], pace: Pace, seconds: u64) -> Tally {
        let mut connections: Vec<_> = endpoints.iter().map(|endpoint| Connection::open(endpoint, self.path)).collect();
        let (begun, mut made, mut tally, mut buffer) = (Instant::now(), 0, Tally::default(), vec![0; 256 << 10]);
        let end = begun + Duration::from_secs(seconds);
        loop {
            let now = Instant::now();
            let under_way: usize = connections.iter().map(|each| each.queued.len() + each.open.len()).sum();
            let due = match pace {
                _ if now >= end && under_way == 0 => return tally,
                _ if now >= end => 0,
                Pace::Clients(clients) => clients - under_way,
                Pace::Rate(rate) => ((now - begun).as_secs_f64() * rate) as usize - made,
            };
            assert!(now < end + 10 * self.deadline, "{under_way} calls get no answer");
            for call in made..made + due {
                connections[call % endpoints.len()].queued.push_back(now + self.deadline);
            }
            made += due;
            tally.served.resize((now - begun).as_secs() as usize + 1, 0);
            for connection in &mut connections {
                connection.send(&self.messages, now, &mut tally);
                connection.receive(&mut buffer, &mut tally);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Connection {
    fn open(endpoint: &str, path: &str) -> Self {
        let address = endpoint.trim_start_matches("http://");
        let socket = TcpStream::connect(address).expect("the member listens");
        socket.set_nodelay(true).and_then(|()| socket.set_nonblocking(true)).expect("a socket");
        let mut unwritten = BytesMut::from(&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..]);
        put_frame(&mut unwritten, SETTINGS, 0, 0, &[&[0, 4], &WINDOW.to_be_bytes()]);
        put_frame(&mut unwritten, WINDOW_UPDATE, 0, 0, &[&WINDOW.to_be_bytes()]);
        // POST and http are in the static table. The first call enters the other fields into the dynamic one.
        let mut block = vec![0x83, 0x86];
        for (name, value) in [
            (":path", path),
            (":authority", address),
            ("content-type", "application/grpc"),
            ("user-agent", "grpc-go/1.75.0"),
            ("te", "trailers"),
            ("client-api-version", "3.7"),
        ] {
            block.push(0x40);
            for text in [name, value] {
                block.push(text.len() as u8);
                block.extend_from_slice(text.as_bytes());
            }
        }
        let (queued, open, unread) = Default::default();
        Self { socket, block, queued, open, next_stream: 1, window: 65_535, unwritten, unread }
    }

    fn send(&mut self, messages: &[Bytes], now: Instant, tally: &mut Tally) {
        while let Some(&deadline) = self.queued.front() {
            let message = &messages[tally.sent as usize % messages.len()];
            if deadline <= now {
                tally.late += 1;
            } else if self.window < message.len() || self.unwritten.len() > UNWRITTEN_BYTES_MAX {
                break;
            } else {
                // No two calls of a real client have the same time left.
                let micros = ((deadline - now).as_micros() as u64).saturating_sub(tally.sent % 100);
                let (stream, timeout) = (self.next_stream, format!("{micros}u"));
                let block = [&self.block, &b"\0\x0cgrpc-timeout"[..], &[timeout.len() as u8], timeout.as_bytes()];
                put_frame(&mut self.unwritten, HEADERS, END_HEADERS, stream, &block);
                put_frame(&mut self.unwritten, DATA, END_STREAM, stream, &[message]);
                if stream == 1 {
                    // The newest entry of the dynamic table has the number 62.
                    self.block = [0x83, 0x86].into_iter().chain((62..68).rev().map(|entry| 0x80 | entry)).collect();
                }
                self.open.insert(stream, (deadline, false));
                (self.next_stream, self.window) = (stream + 2, self.window - message.len());
                tally.sent += 1;
            }
            self.queued.pop_front();
        }
        if !self.unwritten.is_empty() {
            match self.socket.write(&self.unwritten) {
                Ok(written) => self.unwritten.advance(written),
                Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock, "{error}"),
            }
        }
    }

    fn receive(&mut self, buffer: &mut [u8], tally: &mut Tally) {
        loop {
            match self.socket.read(buffer) {
                Ok(0) => panic!("the member has closed a connection"),
                Ok(read) => self.unread.put_slice(&buffer[..read]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) => panic!("{error}"),
            }
            let (now, mut data_bytes) = (Instant::now(), 0);
            while self.unread.len() >= 9 && self.unread.len() >= 9 + (&self.unread[..]).get_uint(3) as usize {
                let length = self.unread.get_uint(3) as usize;
                let (kind, flags, stream) = (self.unread.get_u8(), self.unread.get_u8(), self.unread.get_u32());
                let mut payload = self.unread.split_to(length);
                match (kind, flags & END_STREAM != 0) {
                    (DATA, _) => {
                        self.open.entry(stream).and_modify(|call| call.1 = true);
                        data_bytes += length as u32;
                    }
                    (HEADERS, true) | (RST_STREAM, _) => match self.open.remove(&stream) {
                        Some((deadline, _)) if deadline < now => tally.late += 1,
                        Some((_, true)) if kind == HEADERS => *tally.served.last_mut().expect("this second") += 1,
                        Some(_) => tally.refused += 1,
                        None => {}
                    },
                    (WINDOW_UPDATE, _) if stream == 0 => self.window += payload.get_u32() as usize,
                    (SETTINGS, false) => put_frame(&mut self.unwritten, SETTINGS, END_STREAM, 0, &[]),
                    (PING, false) => put_frame(&mut self.unwritten, PING, END_STREAM, 0, &[&payload]),
                    (GOAWAY, _) => panic!("the member ends a connection: {payload:?}"),
                    _ => {}
                }
            }
            if data_bytes > 0 {
                put_frame(&mut self.unwritten, WINDOW_UPDATE, 0, 0, &[&data_bytes.to_be_bytes()]);
            }
        }
    }
}
