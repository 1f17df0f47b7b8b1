//! Tests connections on the thread of the test, which can check them after each turn.

use std::io::Write;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Wake, Waker};

use bytes::BytesMut;
use daymark_api::etcdserverpb as pb;
use daymark_core::error::Code;
use daymark_core::memory::Use;
use daymark_core::metrics::Metrics;
use daymark_core::rpc::Rpc;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::task::{LocalSet, spawn_local};

use super::*;
use crate::NetOptions;
use crate::connection::ClientStreams;
use crate::grpc::framing::{self, MessageReader};
use crate::http2::frame::{self, FRAME_HEADER_BYTES, FrameHeader};
use crate::http2::receive::PREFACE;
use crate::http2::stream::Pipe;
use crate::http2::{RecvStream, SendStream, pacing, put_field};
use crate::listen::client::ClientConnection;
use crate::listen::listener::Role;
use crate::partial_requests::PartialRequest;
use crate::tests::{FakeHandler, Seen, Server};
use crate::thread::NetThread;
use daymark_core::eviction::EvictionQueue;

/// A net thread.
struct Net {
    thread: Rc<NetThread<FakeHandler>>,
    seen: Arc<Seen>,
    _stop: watch::Sender<bool>,
}

impl Net {
    fn with(options: NetOptions, requests: PartialRequests) -> Self {
        let (stop, stopping) = watch::channel(false);
        let (metrics, seen) = (Metrics::new(1, false, Arc::new(|_, _| {})), Arc::<Seen>::default());
        let handler = Rc::new(FakeHandler { seen: seen.clone() });
        let mut thread =
            NetThread::new(handler, Arc::new(options), metrics, 0, stopping, EvictionQueue::new(1), requests);
        let http2 = Rc::get_mut(&mut thread.http2).expect("nobody has it yet");
        http2.answer_check_interval = Duration::from_millis(20);
        Self { thread: Rc::new(thread), seen, _stop: stop }
    }

    /// Serves a connection that has received `said`. Returns the client's end, and the most bytes that ever waited to
    /// be written.
    fn serve(&self, said: &[u8]) -> (UnixStream, Rc<Cell<usize>>) {
        let (mut client, server) = StdUnixStream::pair().expect("sockets");
        client.write_all(&[&frame(frame::SETTINGS, 0, 0, &[])[..], said].concat()).expect("it fits in");
        let [client, server] = [client, server].map(|socket| {
            socket.set_nonblocking(true).expect("a socket");
            UnixStream::from_std(socket).expect("a socket")
        });
        let waited = Rc::<Cell<usize>>::default();
        spawn_local(drive(self.thread.clone(), server, waited.clone()));
        (client, waited)
    }
}

/// Like [`serve`], but checks the connection after each turn.
async fn drive(
    thread: Rc<NetThread<FakeHandler>>,
    socket: impl tokio::io::AsyncRead + AsyncWrite + Unpin + Send + 'static,
    waited: Rc<Cell<usize>>,
) {
    type Streams = ClientStreams<FakeHandler>;
    let client = ClientConnection {
        peer: None,
        role: Role::Client,
        is_secure: true,
        certificate_name: None,
        routes: Default::default(),
        responses: thread.options.answers.of_connection(),
    };
    let (context, client) = (thread.http2.clone(), Rc::new(client));
    let streams = ClientStreams::new(thread, client);
    let mut connection = Connection::new(streams, context.clone(), Box::new(socket), PREFACE.to_vec(), None);
    let handle = connection.handle.clone();
    let turns = poll_fn(|cx| {
        let end = connection.poll(cx);
        waited.set(waited.get().max(connection.unwritten()));
        end
    });
    tokio::select! {
        biased;
        _ = supervise::<Streams>(&handle, &context, Default::default()) => {}
        _ = turns => {}
    }
    connection.cancel_all();
}

fn run<F: Future<Output = ()>>(test: impl FnOnce(Net) -> F) {
    run_with(Server::options(Server::transport()), test);
}

fn run_with<F: Future<Output = ()>>(options: NetOptions, test: impl FnOnce(Net) -> F) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
    LocalSet::new().block_on(&runtime, async {
        tokio::time::timeout(Duration::from_secs(60), test(Net::with(options, PartialRequests::default())))
            .await
            .expect("in time");
    });
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    frame::put(&mut out, kind, flags, stream, payload);
    out
}

/// A whole call.
fn call(stream: u32, path: &str, message: &impl prost::Message) -> Vec<u8> {
    call_with(stream, path, &[], message)
}

fn call_with(stream: u32, path: &str, fields: &[(&str, &str)], message: &impl prost::Message) -> Vec<u8> {
    let mut block = Vec::new();
    for (name, value) in
        [(":method", "POST"), (":scheme", "http"), (":path", path), ("content-type", "application/grpc")]
            .iter()
            .chain(fields)
    {
        put_field(&mut block, name, value.as_bytes());
    }
    let head = frame(frame::HEADERS, frame::END_HEADERS, stream, &block);
    [head, frame(frame::DATA, frame::END_STREAM, stream, &framing::encode(message))].concat()
}

fn put(stream: u32, key: &str) -> Vec<u8> {
    let put = pb::PutRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..Default::default() };
    call(stream, "/etcdserverpb.KV/Put", &put)
}

/// The next frame of that kind.
async fn next(client: &mut (impl AsyncReadExt + Unpin), kind: u8) -> (FrameHeader, Vec<u8>) {
    loop {
        let mut head = [0; FRAME_HEADER_BYTES];
        client.read_exact(&mut head).await.expect("the connection stands");
        let head = FrameHeader::read(&head).expect("a head");
        let mut payload = vec![0; head.length];
        client.read_exact(&mut payload).await.expect("the connection stands");
        if head.kind == kind {
            return (head, payload);
        }
    }
}

#[test]
fn only_frequent_probes_of_grpc_go_are_answered_late() {
    use crate::http2::pings::PROBE;
    run(async |net| {
        let [probe, keepalive] = [PROBE, [0; 8]].map(|payload| frame(frame::PING, 0, 0, &payload));
        let (mut client, _) = net.serve(&[&probe[..], &probe, &put(1, "key")].concat());
        assert_eq!(next(&mut client, frame::PING).await.1, PROBE, "the first one");
        // `next` would drop an answer that came before the call's.
        next(&mut client, frame::DATA).await;
        assert_eq!(next(&mut client, frame::PING).await.1, PROBE, "by the timer");

        let (mut client, _) = net.serve(&[&probe[..], &probe, &keepalive, &put(1, "key")].concat());
        for payload in [PROBE, PROBE, [0; 8]] {
            assert_eq!(next(&mut client, frame::PING).await.1, payload);
        }
        next(&mut client, frame::DATA).await;
    });
}

#[test]
fn a_client_that_does_not_read_is_not_answered_ahead() {
    const REQUESTS: u32 = 20_000;
    run(async |net| {
        // The long path is sent once, and each further request refers to it.
        let path = [&b"/"[..], &[0xff; 3700], b"/m"].concat();
        let first = [&b"\x83\x86\x44\x7f\xf8\x1b"[..], &path, b"\x5f\x10application/grpc"].concat();
        let flags = frame::END_HEADERS | frame::END_STREAM;
        let (client, waited) = net.serve(&frame(frame::HEADERS, flags, 1, &first));
        let (client, mut writer) = client.into_split();
        let more = (1..REQUESTS).flat_map(|number| frame(frame::HEADERS, flags, 2 * number + 1, b"\x83\x86\xbf\xbe"));
        let more: Vec<u8> = more.collect();
        // The task returns the writer, so that it is not dropped before the end of the test.
        let _writing = spawn_local(async move { writer.write_all(&more).await.map(|()| writer) });
        // Waits until the socket takes no more.
        while waited.get() == 0 {
            tokio::task::yield_now().await;
        }
        let mut client = tokio::io::BufReader::new(client);
        for number in 0..REQUESTS {
            let (head, payload) = next(&mut client, frame::HEADERS).await;
            assert_eq!(head.stream, 2 * number + 1);
            assert!(payload.len() < 2048);
        }
        assert!(waited.get() < 4 * WRITE_BUFFER_BYTES, "{} bytes waited", waited.get());
    });
}

#[test]
fn a_call_that_has_spent_its_time_in_the_socket_is_not_served() {
    const CALLS: u32 = 900;
    let hurried = |stream| {
        call_with(
            stream,
            "/etcdserverpb.KV/Put",
            &[("grpc-timeout", "400m")],
            &pb::PutRequest { key: "key".into(), ..Default::default() },
        )
    };
    run(async |net| {
        let calls = (0..CALLS).flat_map(|number| put(2 * number + 1, "busy"));
        let (mut client, _) = net.serve(&calls.chain(hurried(2 * CALLS + 1)).collect::<Vec<u8>>());
        for _ in 0..CALLS {
            next(&mut client, frame::DATA).await;
        }
        let is_served = async |client: &mut UnixStream, stream| loop {
            let (head, _) = next(client, frame::HEADERS).await;
            if head.stream == stream {
                break !head.has(frame::END_STREAM);
            }
        };
        assert!(!is_served(&mut client, 2 * CALLS + 1).await);
        // The connection finds its socket empty. The PINGs are still not answered.
        tokio::time::sleep(Duration::from_millis(20)).await;
        client.write_all(&hurried(2 * CALLS + 3)).await.expect("the connection stands");
        assert!(is_served(&mut client, 2 * CALLS + 3).await);
    });
}

#[test]
fn a_connection_with_much_to_do_lets_others_have_their_turns() {
    const CALLS: u32 = 400;
    // The calls use the CPU either at once or when they are woken.
    for key in ["busy", "busy later"] {
        run(async |net| {
            let calls: Vec<u8> = (0..CALLS).flat_map(|number| put(2 * number + 1, key)).collect();
            let (mut busy, _) = net.serve(&calls);
            let (mut other, _) = net.serve(&put(1, "later"));
            next(&mut other, frame::DATA).await;
            let ended = net.seen.ended.load(Ordering::SeqCst);
            assert!(ended < CALLS as usize / 2, "{key}: the other had to wait for {ended} calls");
            for _ in 0..CALLS {
                next(&mut busy, frame::DATA).await;
            }
        });
    }
}

/// After a reset, some clients would send the request again.
#[test]
fn unread_answers_end_with_a_status_when_memory_is_short() {
    let options =
        NetOptions { answers: Arc::new(ResponseMemory::new(150_000)), ..Server::options(Server::transport()) };
    run_with(options, async |net| {
        let no_window = [&frame::SETTINGS_INITIAL_WINDOW_SIZE.to_be_bytes()[..], &[0; 4]].concat();
        let range = pb::RangeRequest { key: Bytes::from_static(b"k"), limit: 100_000, ..Default::default() };
        let ask = [frame(frame::SETTINGS, 0, 0, &no_window), call(1, "/etcdserverpb.KV/Range", &range)].concat();
        let (mut client, _) = net.serve(&ask);
        next(&mut client, frame::HEADERS).await;
        let answers = &net.thread.options.answers;
        assert!(answers.used() > 100_000);
        let (head, _) = next(&mut client, frame::HEADERS).await;
        assert!(head.stream == 1 && head.has(frame::END_STREAM));
        assert_eq!(answers.used(), 0);
    });
}

struct Counted(AtomicUsize);

impl Wake for Counted {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

/// A few bytes change the windows of all streams. Waking all of them would be expensive, and most have nothing to send.
#[test]
fn only_streams_that_wait_for_room_are_woken() {
    let window = |bytes: u32| {
        let setting = [&frame::SETTINGS_INITIAL_WINDOW_SIZE.to_be_bytes()[..], &bytes.to_be_bytes()].concat();
        frame(frame::SETTINGS, 0, 0, &setting)
    };
    let handle = ConnectionHandle::new(Streams::new(1));
    let mut receiver = Receiver::new(0);
    let mut says = |bytes: &[u8]| {
        let mut read = BytesMut::from(bytes);
        while receiver.next(&mut handle.streams.borrow_mut(), &mut read, 0).expect("good").is_some() {}
    };
    says(&[PREFACE, &window(0), &put(1, "k")].concat());
    let pipe = Pipe::new(&handle, 1);
    *handle.streams.borrow_mut().owner_mut(1).expect("a stream") = ServedBy::Task(pipe.clone());
    let woken = Arc::new(Counted(AtomicUsize::new(0)));
    let waker = Waker::from(woken.clone());
    let mut cx = Context::from_waker(&waker);
    let mut answer = SendStream::new(pipe);
    assert!(!answer.poll_cancelled(&mut cx));
    says(&window(1000));
    assert_eq!(woken.0.load(Ordering::SeqCst), 0, "it waits only for the end of the stream");
    says(&window(0));
    assert!(answer.poll_room(&mut cx).is_pending());
    says(&window(1000));
    assert_eq!(woken.0.load(Ordering::SeqCst), 1);
}

#[test]
fn calls_without_their_bodies_make_room_for_others() {
    run(async |net| {
        let said = put(1, "k");
        let head_bytes = FRAME_HEADER_BYTES + FrameHeader::read(&said).expect("a head").length;
        let (mut client, _) = net.serve(&said[..head_bytes]);
        while net.thread.partial_requests.bytes() == 0 {
            tokio::task::yield_now().await;
        }
        let mut other = PartialRequest::new(net.thread.partial_requests.clone());
        let mut cx = Context::from_waker(Waker::noop());
        assert!(other.poll_wait(Use::PartialRequests.bytes(), &mut cx).is_pending());
        let (head, _) = next(&mut client, frame::HEADERS).await;
        assert!(head.stream == 1 && head.has(frame::END_STREAM), "a status alone");
    });
}

#[test]
fn the_streams_of_a_thread_are_bounded() {
    run(async |net| {
        let watch = call(1, "/etcdserverpb.Watch/Watch", &pb::WatchRequest::default());
        let streams_max = crate::streams_of_thread_max(net.thread.options.threads);
        for (others, is_refused) in [(streams_max, true), (streams_max - 1, false)] {
            net.thread.streams.set(others);
            let (mut client, _) = net.serve(&watch);
            let (head, _) = next(&mut client, frame::HEADERS).await;
            assert_eq!(head.has(frame::END_STREAM), is_refused, "{others} others");
            if !is_refused {
                next(&mut client, frame::HEADERS).await;
            }
            assert_eq!(net.thread.streams.get(), others, "it has ended");
        }
    });
}

#[test]
fn unread_requests_are_bounded() {
    // A stream receives no more than its window.
    const STREAMS: [u32; 6] = [1, 5, 7, 9, 11, 13];
    const FRAMES: usize = 4;
    run(async |net| {
        let no_window = [&frame::SETTINGS_INITIAL_WINDOW_SIZE.to_be_bytes()[..], &[0; 4]].concat();
        let renewal = pb::LeaseKeepAliveRequest { id: 7 };
        let renewals = |stream| call(stream, "/etcdserverpb.Lease/LeaseKeepAlive", &renewal);
        let watch = call(3, "/etcdserverpb.Watch/Watch", &pb::WatchRequest::default());
        let head_bytes = |call: &[u8]| FRAME_HEADER_BYTES + FrameHeader::read(call).expect("a head").length;
        let (watch, watch_request) = watch.split_at(head_bytes(&watch));
        let head = |stream| {
            let renewals = renewals(stream);
            renewals[..head_bytes(&renewals)].to_vec()
        };
        let others: Vec<u8> = STREAMS[1..].iter().copied().flat_map(head).collect();
        let settings = frame(frame::SETTINGS, 0, 0, &no_window);
        let (mut client, _) = net.serve(&[settings, head(STREAMS[0]), watch.to_vec(), others].concat());
        // Each stream sends many more requests than the server answers before the client reads the first answer.
        let requests = framing::encode(&renewal).repeat(2000);
        for stream in STREAMS {
            let more = frame(frame::DATA, 0, stream, &requests);
            client.write_all(&more.repeat(FRAMES)).await.expect("there is a window for it");
        }
        let (unread, sent) = (&net.thread.http2.unread_bytes, FRAMES * requests.len());
        while unread.get() != STREAMS.len() * sent {
            tokio::task::yield_now().await;
        }
        // Other connections already hold as much as is allowed.
        unread.set(net.thread.http2.unread_bytes_max + sent);
        client.write_all(watch_request).await.expect("there is a window for it");
        let (head, reason) = next(&mut client, frame::RST_STREAM).await;
        assert!(STREAMS.contains(&head.stream), "not the watch");
        assert_eq!(reason, Reason::ENHANCE_YOUR_CALM.0.to_be_bytes());
        assert!(unread.get() <= net.thread.http2.unread_bytes_max + watch_request.len());
    });
}

#[test]
fn a_partial_message_does_not_keep_the_memory_of_others() {
    run(async |net| {
        let pipe = Pipe::new(&ConnectionHandle::new(Streams::new(1)), 1);
        let mut reader =
            MessageReader::new(RecvStream::new(pipe.clone()), 100, None, net.thread.partial_requests.clone());
        // The first message comes at once, the second in two parts.
        for (said, wanted) in [(&b"\0\0\0\0\x02ab\0"[..], &b"ab"[..]), (b"\0\0\0\x02cd\0", b"cd")] {
            pipe.push(said, false);
            let message = poll_fn(|cx| reader.poll_message(cx)).await.expect("no end").expect("a message");
            assert!(poll_fn(|cx| Poll::Ready(reader.poll_message(cx).is_pending())).await, "the next one has begun");
            assert_eq!((&message[..], message.is_unique()), (wanted, true));
        }
    });
}

#[test]
fn calls_are_counted_by_how_they_end() {
    run(async |net| {
        let puts: Vec<u8> =
            ["k", "missing lease", "k"].iter().zip([1, 3, 5]).flat_map(|(key, at)| put(at, key)).collect();
        let (mut client, waited) = net.serve(&puts);
        let mut answers = Vec::new();
        while answers.len() < 2 {
            let (head, message) = next(&mut client, frame::DATA).await;
            answers.push((head.stream, message));
        }
        let header = Some(pb::ResponseHeader::default());
        let message = framing::encode(&pb::PutResponse { header, prev_kv: None }).to_vec();
        assert_eq!(answers, [(1, message.clone()), (5, message.clone())]);
        assert!(waited.get() < 1 << 10);
        let counted = net.thread.counters.rpc(Rpc::Put);
        let handled = |code: Code| counted.handled[code as usize].value();
        assert_eq!((counted.started.value(), counted.received.value(), counted.sent.value()), (3, 3, 2));
        assert_eq!((counted.handled[0].value(), handled(Code::NotFound)), (2, 1));

        // A cancelled call is counted as such.
        let cancel = frame(frame::RST_STREAM, 0, 1, &8_u32.to_be_bytes());
        let (mut client, _) = net.serve(&[put(1, "never"), cancel, put(3, "k")].concat());
        assert_eq!(next(&mut client, frame::DATA).await.0.stream, 3);
        assert_eq!((handled(Code::Canceled), counted.handled[0].value()), (1, 3));
    });
}

#[test]
fn every_put_is_told_its_own_revision() {
    const PUTS: u32 = 200;
    run(async |net| {
        // The handler returns the length of the value as the revision.
        let put = |stream: u32| {
            let value = vec![7; stream as usize].into();
            call(stream, "/etcdserverpb.KV/Put", &pb::PutRequest { key: "k".into(), value, ..Default::default() })
        };
        let (mut client, _) = net.serve(&(0..PUTS).flat_map(|number| put(2 * number + 1)).collect::<Vec<u8>>());
        for _ in 0..PUTS {
            let (head, message) = next(&mut client, frame::DATA).await;
            let header = Some(pb::ResponseHeader { revision: i64::from(head.stream), ..Default::default() });
            assert_eq!(message, framing::encode(&pb::PutResponse { header, prev_kv: None }));
        }
        let counted = net.thread.counters.rpc(Rpc::Put);
        assert_eq!((counted.sent.value(), counted.handled[0].value()), (u64::from(PUTS), u64::from(PUTS)));
    });
}

#[test]
fn the_answer_to_a_put_waits_for_its_window() {
    run(async |net| {
        let window =
            |bytes: u32| [&frame::SETTINGS_INITIAL_WINDOW_SIZE.to_be_bytes()[..], &bytes.to_be_bytes()].concat();
        let (mut client, _) = net.serve(&[frame(frame::SETTINGS, 0, 0, &window(0)), put(1, "k")].concat());
        next(&mut client, frame::HEADERS).await;
        client.write_all(&frame(frame::SETTINGS, 0, 0, &window(100))).await.expect("it is read");
        assert_eq!(next(&mut client, frame::DATA).await.0.stream, 1);
        assert_eq!(net.seen.calls.load(Ordering::SeqCst), 1);
    });
}

/// Opens an HTTP/2 client on a new connection to `net`. Its library sends one frame of each request in turn.
async fn connect(net: &Net) -> h2::client::SendRequest<Bytes> {
    let (client, mut server) = UnixStream::pair().expect("sockets");
    let (send, connection) = h2::client::handshake(client).await.expect("a handshake");
    spawn_local(connection);
    server.read_exact(&mut [0; PREFACE.len()]).await.expect("the preface");
    spawn_local(drive(net.thread.clone(), server, Rc::default()));
    send
}

#[test]
fn a_burst_waits_at_its_clients_while_memory_is_in_use() {
    for (connections, puts, bytes) in [(1, 200, 60_000), (1, 500, 15_000), (1, 200, 70_000), (8, 30, 60_000)] {
        run(async |_| {
            let net = Net::with(Server::options(Server::transport()), PartialRequests::new(2 << 20, 1 << 18));
            let all = &net.thread.partial_requests;
            let memory = all.try_admit(1 << 18).expect("all of it");
            let clients = futures_util::future::join_all((0..connections).map(|_| connect(&net))).await;
            let burst = clients
                .iter()
                .cycle()
                .take(connections * puts)
                .map(|client| Upload::Grpc.is_served(client.clone(), bytes, 0));
            let release = async {
                // Waits until the clients get no further.
                let mut before = 0;
                while !all.is_short() || std::mem::replace(&mut before, all.bytes()) != all.bytes() {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                assert!(Upload::Grpc.is_served(connect(&net).await, 100, 0).await, "small requests pass");
                drop(memory);
            };
            let (served, ()) = tokio::join!(futures_util::future::join_all(burst), release);
            assert!(!served.contains(&false), "{connections} times {puts} of {bytes} bytes");
            assert_eq!(all.bytes(), 0);
        });
    }
}

/// The ways to send a put.
#[derive(Copy, Clone, Debug, PartialEq)]
enum Upload {
    Grpc,
    Json,
    JsonWithoutLength,
}

impl Upload {
    const ALL: [Self; 3] = [Self::Grpc, Self::Json, Self::JsonWithoutLength];

    /// Whether a put of about so many bytes is served, if its client holds back the last `missing` ones.
    async fn is_served(self, send: h2::client::SendRequest<Bytes>, bytes: usize, missing: usize) -> bool {
        let (mut head, body) = if self == Self::Grpc {
            let put = pb::PutRequest { key: "k".into(), value: vec![7; bytes].into(), ..Default::default() };
            let head = ::http::Request::post("http://x/etcdserverpb.KV/Put");
            (head.header("content-type", "application/grpc"), framing::encode(&put))
        } else {
            let put = format!(r#"{{"key":"aw==","value":"{}"}}"#, "A".repeat(bytes));
            (::http::Request::post("http://x/v3/kv/put"), put.into())
        };
        if self == Self::Json {
            head = head.header("content-length", body.len());
        }
        let mut send = send.ready().await.expect("ready");
        let (response, mut stream) = send.send_request(head.body(()).expect("a head"), false).expect("sent");
        stream.send_data(body.slice(..body.len() - missing), missing == 0).expect("sent");
        let response = response.await.expect("a response");
        response.status().is_success() && !response.headers().contains_key("grpc-status")
    }
}

#[test]
fn frozen_uploaders_keep_no_large_request_out() {
    for upload in Upload::ALL {
        run(async |_| {
            let net = Net::with(Server::options(Server::transport()), PartialRequests::new(32 << 20, 10 << 20));
            let mut frozen = Vec::new();
            for _ in 0..if upload == Upload::JsonWithoutLength { 3 } else { 8 } {
                let client = connect(&net).await;
                frozen.extend((0..4).map(|_| spawn_local(upload.is_served(client.clone(), 1_500_000, 1_400_000))));
            }
            while net.thread.partial_requests.bytes() < frozen.len() * 40_000 {
                tokio::task::yield_now().await;
            }
            assert!(upload.is_served(connect(&net).await, 1_500_000, 0).await, "{upload:?}");
            assert!(!frozen.iter().any(|call| call.is_finished()), "{upload:?} has waited until others failed");
        });
    }
}

#[test]
fn waiting_uploads_leave_the_connection_its_window() {
    for upload in Upload::ALL {
        run(async |_| {
            let net = Net::with(Server::options(Server::transport()), PartialRequests::new(4 << 20, 1 << 18));
            let client = connect(&net).await;
            let burst = (0..80).map(|_| upload.is_served(client.clone(), 150_000, 0));
            assert!(!futures_util::future::join_all(burst).await.contains(&false), "{upload:?}");
        });
    }
}

#[test]
fn a_pace_leaves_streaming_calls_their_windows() {
    let mut streams = Streams::<()>::new(10);
    [1, 3].into_iter().for_each(|stream| streams.open_stream(stream, false, None));
    streams.release(1, 0);
    streams.out.bytes.clear();
    [true, false, true].into_iter().for_each(|is_paced| pacing::set_paced(&mut streams, is_paced));
    streams.release(3, 0);
    let setting = |window: u32| frame(frame::SETTINGS, 0, 0, &[&[0, 4][..], &window.to_be_bytes()].concat());
    let update = |stream| frame(frame::WINDOW_UPDATE, 0, stream, &(62_u32 << 10).to_be_bytes());
    assert_eq!(streams.out.bytes, [setting(2048), update(1), setting(65_536), setting(2048), update(3)].concat());
}

#[test]
fn waiting_streams_do_not_fill_the_window_of_a_proxy() {
    let mut streams = Streams::<()>::new(1000);
    streams.widen_connection(SHARED_CONNECTION_WINDOW_BYTES);
    let mut read = BytesMut::from(&[PREFACE, &frame(frame::SETTINGS, 0, 0, &[])].concat()[..]);
    for stream in (1..200).step_by(2) {
        let call = put(stream, "k");
        read.extend_from_slice(&call[..FRAME_HEADER_BYTES + FrameHeader::read(&call).expect("a head").length]);
        read.extend_from_slice(&frame(frame::DATA, 0, stream, &[0; 16 << 10]).repeat(4));
    }
    let mut receiver = Receiver::new(0);
    while receiver.next(&mut streams, &mut read, 0).expect("there is a window for it").is_some() {}
    assert_eq!(streams.held(), 100 * (64 << 10));
}

#[test]
fn a_large_response_is_written_in_many_turns() {
    check_longest_turn(1);
}

#[test]
fn a_turn_grows_with_the_backlog_of_responses() {
    check_longest_turn(4);
}

fn check_longest_turn(responses: usize) {
    const BYTES: usize = 1_500_000;
    run(async |net| {
        let (mut client, server) = tokio::io::duplex(2 * responses * BYTES);
        let window = (1_u32 << 30).to_be_bytes();
        let range = pb::RangeRequest { key: "k".into(), limit: BYTES as i64, ..Default::default() };
        let said = [
            frame(frame::SETTINGS, 0, 0, &[&[0, 4][..], &window].concat()),
            frame(frame::WINDOW_UPDATE, 0, 0, &window),
            (0..responses as u32).flat_map(|n| call(2 * n + 1, "/etcdserverpb.KV/Range", &range)).collect(),
        ];
        client.write_all(&said.concat()).await.expect("it fits in");
        let mut serving = pin!(drive(net.thread.clone(), server, Rc::default()));
        let mut received = Vec::with_capacity(2 * responses * BYTES);
        let mut most = 0;
        while received.len() < responses * BYTES {
            assert!(futures_util::poll!(&mut serving).is_pending());
            let bytes = client.read_buf(&mut received).now_or_never().map_or(0, |read| read.expect("it stands"));
            most = bytes.max(most);
            tokio::task::yield_now().await;
        }
        assert_eq!(most / limits::TURN_WRITE_BYTES_MAX, responses, "{most} bytes in one turn");
    });
}

#[test]
fn calls_that_wait_for_their_rate_leave_the_memory_to_others() {
    run(async |_| {
        let net = Net::with(Server::options(Server::transport()), PartialRequests::new(1 << 20, 10_000));
        let put = |stream, key: &'static str| {
            let put = pb::PutRequest { key: key.into(), value: vec![7; 5000].into(), ..Default::default() };
            call(stream, "/etcdserverpb.KV/Put", &put)
        };
        let (mut client, _) = net.serve(&[put(1, "throttled"), put(3, "k")].concat());
        assert_eq!(next(&mut client, frame::DATA).await.0.stream, 3);
    });
}
