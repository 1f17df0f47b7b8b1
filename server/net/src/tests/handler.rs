//! A handler that answers by itself.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_api::v3lockpb::LockResponse;
use daymark_core::error::Error;
use daymark_core::request::{Context, MessageParts, Reply, Request, RequestStream, Sink, StreamRequest};
use daymark_core::rpc::Rpc;
use daymark_test_support::HANG_TIMEOUT;
use futures_util::StreamExt;
use prost::Message;
use tokio::sync::Notify;

use super::large;
use crate::handler::{Condition, Handler};

/// The size of the previous value, for a Put of the key `previous`.
pub(super) const PREVIOUS_BYTES: usize = 900_000;

/// Answers by the key of a request; counts what it sees.
pub(crate) struct FakeHandler {
    pub seen: Arc<Seen>,
}

#[derive(Default)]
pub(crate) struct Seen {
    pub calls: AtomicUsize,
    /// Calls and streams whose future has been dropped or has ended.
    pub ended: AtomicUsize,
    pub pushed: AtomicUsize,
    pub corrupt: AtomicUsize,
    pub uncounted: AtomicUsize,
    pub learner: AtomicUsize,
    /// Whether authentication is enabled.
    pub auth: AtomicUsize,
    /// Internal errors that the transport gave to a service.
    pub fatal: AtomicUsize,
}

impl Seen {
    /// As in the real handler, such an error stops the member.
    fn look_at(&self, error: &Error) {
        if matches!(error, Error::Internal(_)) {
            self.fatal.fetch_add(1, Ordering::SeqCst);
        }
    }
}

struct Ended(Arc<Seen>);

impl Drop for Ended {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Ordering::SeqCst);
    }
}

impl Handler for FakeHandler {
    fn client(&self, context: &Context) -> daymark_core::subject::Client {
        daymark_core::subject::Client { peer: context.caller.peer, ..Default::default() }
    }

    fn count(&self, _: &crate::handler::Served<'_>) {}

    async fn call(self: &Rc<Self>, context: &Context, request: Request) -> Result<Reply, Error> {
        self.seen.calls.fetch_add(1, Ordering::SeqCst);
        let _ended = Ended(self.seen.clone());
        match request {
            Request::Put(put) => match &put.key[..] {
                b"error" => Err(Error::EmptyKey),
                b"missing lease" => Err(Error::LeaseNotFound),
                b"odd" => Err(Error::internal("50% ünderway\n")),
                b"throttled" => {
                    context.release_request();
                    std::future::pending().await
                }
                b"until closed" => {
                    let presence = context.caller.may_have_gone.as_ref().ok_or(Error::NotCapable)?;
                    while !presence.get() {
                        tokio::time::sleep(Duration::from_millis(1)).await;
                    }
                    Ok(Reply::Put(pb::PutResponse::default()))
                }
                b"never" => std::future::pending().await,
                // The thread pool has work that ignores the end.
                b"deaf" => {
                    let work = tokio::task::spawn_blocking(|| std::thread::sleep(2 * HANG_TIMEOUT));
                    work.await.map_err(|_| Error::Stopped)?;
                    Ok(Reply::Put(pb::PutResponse::default()))
                }
                b"later" => {
                    tokio::time::sleep(Duration::from_millis(30)).await;
                    Ok(Reply::Put(pb::PutResponse::default()))
                }
                b"busy" | b"busy later" => {
                    if put.key.len() > 4 {
                        tokio::task::yield_now().await;
                    }
                    std::thread::sleep(Duration::from_millis(1));
                    Ok(Reply::Put(pb::PutResponse::default()))
                }
                b"who" => {
                    let name = context.caller.certificate_name.clone().unwrap_or("nobody".into());
                    Err(Error::internal(name.to_string()))
                }
                b"previous" => {
                    tokio::time::sleep(Duration::from_millis(30)).await;
                    let value = Bytes::from(vec![7; PREVIOUS_BYTES]);
                    let prev_kv = daymark_api::mvccpb::KeyValue { value, ..Default::default() };
                    Ok(Reply::Put(pb::PutResponse { header: None, prev_kv: Some(prev_kv) }))
                }
                b"token" => {
                    let text =
                        String::from_utf8_lossy(context.caller.token.as_deref().unwrap_or_default()).into_owned();
                    Err(Error::internal(format!(
                        "{text} {} {:?}",
                        context.caller.requires_leader, context.caller.client_api_version
                    )))
                }
                _ => {
                    let header = pb::ResponseHeader { revision: put.value.len() as i64, ..Default::default() };
                    Ok(Reply::Put(pb::PutResponse { header: Some(header), prev_kv: None }))
                }
            },
            Request::Range(range) if range.key == "long" => Ok(large::long_list(range.limit)),
            // The limit is the number of bytes.
            Request::Range(range) => {
                let value = vec![7; range.limit as usize].into();
                let kvs = vec![daymark_api::mvccpb::KeyValue { key: range.key, value, ..Default::default() }];
                Ok(Reply::Range(pb::RangeResponse { kvs, ..Default::default() }))
            }
            Request::Lock(lock) if lock.name == b"held"[..] => std::future::pending().await,
            Request::Lock(lock) if lock.name.is_unique() => Ok(Reply::Lock(LockResponse::default())),
            _ => Err(Error::NotCapable),
        }
    }

    async fn watch_bookmark(
        self: &Rc<Self>,
        _: Context,
        _: RequestStream<daymark_api::daymark::v1::WatchRequest>,
        sink: Sink,
    ) {
        sink.finish(Err(Error::NotCapable));
    }

    /// A create request with key `flood` starts an endless series of messages of 1000 bytes, as credit allows; one with
    /// key `end` ends the call with an error; any other is echoed.
    async fn watch(self: &Rc<Self>, _: Context, mut requests: RequestStream<pb::WatchRequest>, sink: Sink) {
        let _ended = Ended(self.seen.clone());
        while let Some(request) = requests.next().await {
            let request = match request {
                Ok(request) => request,
                Err(error) => {
                    self.seen.look_at(&error);
                    return sink.finish(Err(error));
                }
            };
            let Some(pb::watch_request::RequestUnion::CreateRequest(create)) = request.request_union else { continue };
            match &create.key[..] {
                b"end" => return sink.finish(Err(Error::NoLeader)),
                b"flood" => self.flood(&sink).await,
                _ => sink.push(MessageParts::from_iter([create.key.slice(..1), create.key.slice(1..)])),
            }
        }
    }

    async fn lease_keep_alive(
        self: &Rc<Self>,
        _: Context,
        mut requests: RequestStream<pb::LeaseKeepAliveRequest>,
        sink: Sink,
    ) {
        while let Some(request) = requests.next().await {
            match request {
                Ok(request) => {
                    let response = pb::LeaseKeepAliveResponse { id: request.id, ttl: 5, ..Default::default() };
                    sink.push(MessageParts::from_iter([response.encode_to_vec().into()]));
                    self.seen.pushed.fetch_add(1, Ordering::SeqCst);
                    sink.wait_for_credit().await;
                }
                Err(error) => {
                    self.seen.look_at(&error);
                    return sink.finish(Err(error));
                }
            }
        }
    }

    async fn stream(self: &Rc<Self>, _: Context, request: StreamRequest, sink: Sink) {
        let _ended = Ended(self.seen.clone());
        match request {
            StreamRequest::RangeStream(range) => sink.push(MessageParts::from_iter([range.key])),
            StreamRequest::Snapshot(_) => large::send_in_vain(&sink).await,
            StreamRequest::Observe(_) => sink.finish(Err(Error::NotCapable)),
        }
    }

    async fn admit_builtin(&self, _: &Context, _: Rpc) -> Result<(), Error> {
        if self.condition().is_learner { Err(Error::NotForLearners) } else { Ok(()) }
    }

    async fn probe(self: &Rc<Self>, serializable: bool) -> Result<(), Error> {
        if serializable || self.seen.corrupt.load(Ordering::SeqCst) == 0 { Ok(()) } else { Err(Error::TimedOut) }
    }

    fn condition(&self) -> Condition {
        let corrupt = self.seen.corrupt.load(Ordering::SeqCst) > 0;
        let alarms = corrupt.then_some(pb::AlarmMember { member_id: 1, alarm: 2 });
        let auth_enabled = self.seen.auth.load(Ordering::SeqCst) > 0;
        let is_learner = self.seen.learner.load(Ordering::SeqCst) > 0;
        let alarms = alarms.into_iter().collect();
        let is_uncounted = self.seen.uncounted.load(Ordering::SeqCst) > 0;
        Condition { alarms, has_leader: true, is_learner, is_uncounted, auth_enabled, ..Condition::default() }
    }
}

impl FakeHandler {
    async fn flood(&self, sink: &Sink) {
        let credit = Rc::new(Notify::new());
        let wake = credit.clone();
        sink.on_credit(Rc::new(move || wake.notify_one()));
        loop {
            while sink.credit() > 0 && !sink.is_closed() {
                sink.push(MessageParts::from_iter([Bytes::from_static(&[1; 1000])]));
                self.seen.pushed.fetch_add(1, Ordering::SeqCst);
            }
            credit.notified().await;
        }
    }
}
