//! Streams whose clients do not read: little waits for them.

use super::*;

#[test]
fn few_keep_alives_are_answered_before_the_answers_are_read() {
    with_server(async |server| {
        let socket = tokio::net::TcpStream::connect(server.address).await.expect("connect");
        let client = h2::client::Builder::new().initial_window_size(0).handshake(socket).await;
        let (send, connection) = client.expect("handshake");
        let driver = tokio::spawn(connection);
        let mut send = send.ready().await.expect("ready");
        let head = Client::head("/etcdserverpb.Lease/LeaseKeepAlive", &[]);
        let (response, mut stream) = send.send_request(head, false).expect("sent");
        let requests = Bytes::from(frame(&pb::LeaseKeepAliveRequest { id: 7 }).repeat(10_000));
        stream.send_data(requests, false).expect("sent");
        let _answers = response.await.expect("headers");
        let (pushed, before) = (|| server.seen.pushed.load(Ordering::SeqCst), Cell::new(0));
        eventually("no more are answered", || pushed() > 0 && before.replace(pushed()) == pushed()).await;
        assert!(pushed() <= 100, "{} answers wait", pushed());
        driver.abort();
    });
}

#[test]
fn only_what_fits_into_the_window_is_compressed() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
    let server = Server::start();
    runtime.block_on(async {
        let client = server.connect().await;
        let [fits, does_not] = [50_000, 100_000].map(|length| frame(&watch_create("k".repeat(length).leak())));
        let body = [fits, does_not, frame(&watch_create("end"))].concat();
        let encoding = [("grpc-encoding", "gzip")];
        let answer = client.raw("/etcdserverpb.Watch/Watch", &encoding, body.into()).await.expect("call");
        let length = |at: usize| u32::from_be_bytes(*answer.body[at + 1..].first_chunk().expect("a prefix")) as usize;
        let second = 5 + length(0);
        assert!(answer.body[0] == 1 && second < 1000, "{second} bytes");
        assert_eq!((answer.body[second], length(second)), (0, 100_000));
    });
    assert!(server.threads.stop());
}

#[test]
fn a_stream_as_json_ends_although_nobody_reads_it() {
    with_server(async |server| {
        let mut socket = StdTcpStream::connect(server.address).expect("connect");
        let head = "POST /v3/maintenance/snapshot HTTP/1.1\r\nhost: x\r\nconnection: close";
        write!(socket, "{head}\r\ncontent-length: 2\r\n\r\n{{}}").expect("write");
        eventually("it is given up", || server.seen.ended.load(Ordering::SeqCst) == 1).await;
        let mut answer = String::new();
        socket.read_to_string(&mut answer).expect("read");
        assert!(answer.contains("{\"error\":{\"code\":1,"), "a client that reads on gets the error");
    });
}
