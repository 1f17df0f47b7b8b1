//! A whole HTTP/1 connection: the routes, the JSON gateway and its WebSockets. hyper parses HTTP/1 itself. The
//! connection ends when the client has closed its side, and every response is HTTP.
//!
//! An input is a byte that chooses the size of the reads, and the bytes that the client sends.

use daymark_core::rpc::Rpc;
use daymark_net::internals::{Protocol, protobuf_to_json};

use crate::input::tagged;
use crate::socket::Socket;
use crate::{Target, samples, server};

pub const TARGET: Target = Target { name: "http1", harness, seeds, memory_mib_max: 128 };

fn harness(input: &[u8]) -> bool {
    let Some((pace, sent)) = input.split_first() else { return false };
    let outcome = server::serve(Protocol::Http1, Socket::new(sent.to_vec(), *pace));
    assert!(outcome.written.is_empty() || outcome.written.starts_with(b"HTTP/1."));
    // hyper's own refusal of a malformed request has no body, and nothing may follow it.
    let text = String::from_utf8_lossy(&outcome.written);
    let refusal = text.split_once("HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 0\r\n");
    assert!(
        refusal.and_then(|(_, rest)| rest.split_once("\r\n\r\n")).is_none_or(|(_, rest)| rest.is_empty()),
        "{text}"
    );
    !outcome.requests.is_empty() || outcome.written.starts_with(b"HTTP/1.1 200")
}

fn seeds() -> Vec<Vec<u8>> {
    let json = |rpc: Rpc| protobuf_to_json(&samples::request(rpc), &samples::request_type(rpc).expect("a type"));
    let post = |path: &str, body: Vec<u8>| {
        let fields = "Host: a.example.org\r\nAuthorization: a.1\r\nGrpc-Timeout: 100S\r\nGrpc-Metadata-Hasleader: true";
        let head = format!("POST /v3/{path} HTTP/1.1\r\n{fields}\r\nTransfer-Encoding: chunked\r\n\r\n");
        [format!("{head}{:x}\r\n", body.len()).as_bytes(), &body, b"\r\n0\r\n\r\n"].concat()
    };
    let get = |path: &str| format!("GET {path} HTTP/1.1\r\nHost: a\r\nOrigin: http://example.org\r\n\r\n").into_bytes();
    let upgrade = "GET /v3/watch HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\
                   Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: a\r\nSec-WebSocket-Protocol: Bearer, a.1\r\n\
                   Cookie: token=a.1\r\n\r\n";
    // A text in two frames with a ping between them, and a frame with a length of two bytes. The masks are zero.
    let frames = b"\x01\x81\0\0\0\0{\x89\x80\0\0\0\0\x80\x81\0\0\0\0}\x81\xfe\0\x02\0\0\0\0{}";
    let requests = [
        post("kv/put", json(Rpc::Put)),
        [post("kv/range", json(Rpc::Range)), post("kv/txn", json(Rpc::Txn))].concat(),
        post("lease/keepalive", json(Rpc::LeaseKeepAlive).repeat(2)),
        post("maintenance/snapshot", json(Rpc::Snapshot)),
        [upgrade.as_bytes(), frames].concat(),
        [get("/health?serializable=true&exclude=NOSPACE"), get("/readyz?verbose"), get("/livez")].concat(),
        get("/version"),
    ];
    requests.iter().flat_map(|request| [tagged(0, request), tagged(3, request)]).collect()
}
