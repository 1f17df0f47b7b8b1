//! What each fault of a link does, and what it leaves alone.

use daymark_client::Error;
use daymark_testing::Server;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::{run, stays_pending, until};

/// Opens a connection, and asks for the version. The server keeps the connection open.
async fn ask_version(endpoint: &str) -> TcpStream {
    let mut stream = TcpStream::connect(endpoint).await.unwrap();
    // This fails if the link has already closed the connection.
    let _ = stream.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
    stream
}

/// Whether a whole answer arrives before the connection ends.
async fn has_answer(stream: &mut TcpStream) -> bool {
    let mut answer = Vec::new();
    while stream.read_buf(&mut answer).await.is_ok_and(|count| count > 0) {
        if answer.trim_ascii_end().ends_with(b"}") {
            return answer.starts_with(b"HTTP/1.1 200");
        }
    }
    false
}

#[tokio::test]
async fn a_cut_closes_old_and_new_connections() {
    run(async {
        let server = Server::start().await.unwrap();
        let (link, other) = (server.link().unwrap(), server.link().unwrap());
        let mut old = ask_version(link.endpoint()).await;
        assert!(has_answer(&mut old).await);
        link.cut();
        assert!(!has_answer(&mut ask_version(link.endpoint()).await).await);
        assert!(has_answer(&mut ask_version(other.endpoint()).await).await);
        link.restore();
        assert_eq!(old.read(&mut [0]).await.unwrap(), 0);
        assert!(has_answer(&mut ask_version(link.endpoint()).await).await);
    })
    .await;
}

#[tokio::test]
async fn no_write_passes_after_a_cut() {
    run(async {
        let server = Server::start().await.unwrap();
        let link = server.link().unwrap();
        for _ in 0..100 {
            let kv = link.client().kv();
            kv.put("before", "").await.unwrap();
            link.cut();
            kv.put("after", "").await.unwrap_err();
            link.restore();
        }
        assert_eq!(server.client().get("after").await.unwrap(), None);
    })
    .await;
}

#[tokio::test]
async fn a_freeze_holds_both_directions_and_loses_nothing() {
    run(async {
        let server = Server::start().await.unwrap();
        let (link, near) = (server.link().unwrap(), server.client());
        let far = link.client();
        let mut watcher = far.watch().start("down", Default::default()).await.unwrap();
        link.freeze();
        near.put("down", "").await.unwrap();
        let (mut put, mut new) = (tokio::spawn(far.put("up", "")), ask_version(link.endpoint()).await);
        assert!(stays_pending(watcher.next()).await && stays_pending(&mut put).await);
        assert!(stays_pending(new.readable()).await);
        assert_eq!(near.get("up").await.unwrap(), None);
        link.restore();
        put.await.unwrap().unwrap();
        assert!(watcher.next().await.unwrap().is_some() && has_answer(&mut new).await);
    })
    .await;
}

#[tokio::test]
async fn only_the_next_matching_write_loses_its_answer() {
    run(async {
        let server = Server::start().await.unwrap();
        let (link, near) = (server.link().unwrap(), server.client());
        let mut lost = link.lose_answer("the-key");
        let far = link.client();
        far.put("another-one", "").await.unwrap();
        far.get("the-key").await.unwrap();
        far.stm(async |tx| tx.get_json::<u32>("the-key").await).await.unwrap();
        let read = daymark_client::txn::Op::get("the-key", Default::default());
        far.kv().txn(daymark_client::txn::Txn::new().then([read])).await.unwrap();
        assert!(stays_pending(&mut lost).await);

        assert!(matches!(far.put("the-key", "").await, Err(Error::OutcomeUnknown(_))));
        assert!(near.get("the-key").await.unwrap().is_some());
        lost.await;
        link.client().put("the-key", "").await.unwrap();

        // These are no transactions, and the text lies beyond the first frame.
        let value = [&[0; 100_000][..], b"the-end"].concat();
        link.lose_answer("the-end");
        assert!(link.client().kv().put("the-key", value).await.unwrap_err().outcome_unknown());
        assert_eq!(near.get("the-key").await.unwrap().unwrap().version, 3);
        link.lose_answer("");
        assert!(link.client().kv().delete("the-key").await.unwrap_err().outcome_unknown());
        assert_eq!(near.get("the-key").await.unwrap(), None);
    })
    .await;
}

#[tokio::test]
async fn delayed_writes_arrive_in_the_order_of_delivery() {
    run(async {
        let server = Server::start().await.unwrap();
        let (link, near) = (server.link().unwrap(), server.client());
        let [first, second, never] = ["first", "second", "never"].map(|value| link.delay_write(value));
        for value in ["first", "second", "never"] {
            assert!(link.client().put("k", value).await.unwrap_err().outcome_unknown());
        }
        assert_eq!(near.get("k").await.unwrap(), None);
        drop(never);
        link.cut();
        second.deliver().await;
        first.deliver().await;
        let entry = near.get("k").await.unwrap().unwrap();
        assert_eq!((&entry.value[..], entry.version), (&b"first"[..], 2));
    })
    .await;
}

#[tokio::test]
async fn a_cut_ends_the_watches_at_the_server() {
    run(async {
        let server = Server::start().await.unwrap();
        let link = server.link().unwrap();
        let watchers = async |count: u32| {
            let (mut stream, mut metrics) = (TcpStream::connect(server.endpoint()).await.unwrap(), String::new());
            stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").await.unwrap();
            stream.read_to_string(&mut metrics).await.unwrap();
            metrics.contains(&format!("\netcd_debugging_mvcc_watcher_total {count}\n"))
        };
        let _watcher = link.client().watch().start("k", Default::default()).await.unwrap();
        until("the server has the watch", async || watchers(1).await).await;
        link.cut();
        until("the watch is gone", async || watchers(0).await).await;
    })
    .await;
}

#[tokio::test]
#[should_panic = "ended before the answer"]
async fn a_lost_answer_does_not_wait_for_a_dropped_link() {
    let server = Server::start().await.unwrap();
    let lost = server.link().unwrap().lose_answer("k");
    run(lost).await;
}
