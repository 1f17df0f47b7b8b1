//! The progress notification that follows a read reaches kube-apiserver, but no client that reads again after each
//! watch response. Such a client would never come to rest.

use daymark_api::etcdserverpb::{self as pb, watch_request::RequestUnion};
use daymark_tests::{
    caller::{Caller, Stream, get},
    process::{Program, Server},
};

fn request(union: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(union) }
}

/// A connection that watches `pods/` with `progress_notify`.
struct Watching {
    caller: Caller,
    stream: Stream<pb::WatchResponse>,
}

impl Watching {
    async fn start(caller: Caller) -> Self {
        let create = pb::WatchCreateRequest {
            key: "pods/".into(),
            range_end: "pods0".into(),
            progress_notify: true,
            ..Default::default()
        };
        let mut stream = caller.stream(request(RequestUnion::CreateRequest(create))).await.expect("a stream");
        assert!(stream.message().await.created);
        Self { caller, stream }
    }

    async fn request_progress(&mut self) {
        self.stream.send(&request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})));
        assert_eq!(self.stream.message().await.watch_id, -1);
    }

    /// The revisions of the notifications that `read` causes. They precede the response to a later watch request.
    async fn notified_by(&mut self, read: pb::RangeRequest) -> Vec<i64> {
        self.caller.ok(read).await;
        let create = pb::WatchCreateRequest { key: "unused".into(), ..Default::default() };
        self.stream.send(&request(RequestUnion::CreateRequest(create)));
        let mut revisions = Vec::new();
        loop {
            let response = self.stream.message().await;
            if response.created {
                return revisions;
            }
            revisions.push(response.header.expect("a header").revision);
        }
    }
}

fn list() -> pb::RangeRequest {
    pb::RangeRequest { range_end: "pods0".into(), ..get("pods/") }
}

/// `caller` must be a new connection to a store that nobody else writes to.
pub async fn assert_notifies_only_who_waits(caller: Caller) {
    let mut client = Watching::start(caller).await;
    client.caller.put("pods/1", "").await;
    client.stream.events(1).await;
    assert_eq!(client.notified_by(list()).await, [0; 0], "a reload on an idle store");
    client.caller.put("other", "").await;
    assert_eq!(client.notified_by(list()).await, [0; 0], "a reload on a busy store");
    assert_eq!(client.notified_by(get("pods")).await, [0; 0], "the stream has not requested progress");

    client.request_progress().await;
    assert_eq!(client.notified_by(get("pods")).await, [0; 0], "the response to the request had this revision");
    let revision = client.caller.put("other", "").await;
    assert_eq!(client.notified_by(list()).await, [0; 0], "a reload beside a client that requests progress");
    assert_eq!(client.notified_by(pb::RangeRequest { serializable: true, ..get("pods") }).await, [0; 0]);
    assert_eq!(client.notified_by(get("pods")).await, [revision], "the read of kube-apiserver");
    assert_eq!(client.notified_by(get("pods")).await, [0; 0], "the notification had this revision");
    client.caller.put("pods/2", "").await;
    client.stream.events(1).await;
    assert_eq!(client.notified_by(get("pods")).await, [0; 0], "the event had this revision");
}

#[tokio::test]
async fn a_read_notifies_only_a_client_that_waits_for_progress() {
    let server = Server::start(&Program::daymark(), &[]);
    assert_notifies_only_who_waits(Caller::connect(&server.endpoint()).await).await;
}
