//! A member as its clients see it: calls and streams go to its router, as they do from a connection. A client that
//! stops waiting cancels its call.

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::watch_request::RequestUnion;
use daymark_core::error::Error;
use daymark_core::request::{Context, NextMessage, Reply, Request, Route, Sink};
use daymark_member::tenants::router::Router;
use daymark_net::handler::Handler;
use daymark_raft::Handle;
use daymark_state::apply::registry::Registry;
use daymark_state::published::Published;
use futures_util::future::LocalBoxFuture;
use futures_util::stream;
use prost::Message;
use tokio::sync::{mpsc, oneshot};

use super::journal::fail;

/// The user who may do everything.
pub const ROOT: &str = "root";

/// Something that runs in the member's process.
type Call = Box<dyn FnOnce(Rc<Router>) -> LocalBoxFuture<'static, ()>>;

/// What there is once a member serves clients.
#[derive(Clone)]
pub struct Serving {
    pub published: Arc<Published>,
    pub raft: Handle,
    pub registry: Arc<Registry>,
    /// When it started or installed a snapshot. It need not know simple tokens from before.
    pub loaded_at: Rc<Cell<Duration>>,
    /// The tenant whose answers are checked.
    pub tenant: Option<&'static str>,
    pub calls: mpsc::UnboundedSender<Call>,
}

/// What a caller shows.
#[derive(Clone)]
pub enum Credential {
    /// The certificate of [`ROOT`].
    Root,
    Token(Bytes),
    None,
}

impl Credential {
    /// The context of a call in a tenant, or outside the tenants.
    pub fn context_in(&self, tenant: Option<&str>) -> Context {
        let route = tenant.map(|name| Arc::new(Route { name: Some(name.into()), ..Route::default() }));
        Context::default().with_caller(|caller| {
            caller.route = route;
            match self {
                Self::Root => caller.certificate_name = Some(ROOT.into()),
                Self::Token(token) => caller.token = Some(token.clone()),
                Self::None => {}
            }
        })
    }
}

impl Serving {
    /// The state whose answers are checked. The member must have served a call in it.
    pub fn checked(&self) -> Arc<Published> {
        state_of(self.tenant, &self.published, &self.registry).expect("it has served")
    }

    /// Asks it something as root. None if its process is gone before it answers.
    pub async fn call(&self, request: Request) -> Option<Result<Reply, Error>> {
        self.call_in(self.tenant, request).await
    }

    /// The same in any tenant, or outside the tenants.
    pub async fn call_in(&self, tenant: Option<&'static str>, request: Request) -> Option<Result<Reply, Error>> {
        self.call_as(Credential::Root.context_in(tenant), request).await
    }

    /// The same for any caller.
    pub async fn call_as(&self, context: Context, request: Request) -> Option<Result<Reply, Error>> {
        self.answer(async move |router| router.call(&context, request).await?.into_whole().await).await
    }

    /// Renews a lease, on a keep-alive stream of its own.
    pub async fn keep_alive(&self, id: i64) -> Option<Result<pb::LeaseKeepAliveResponse, Error>> {
        let context = Credential::Root.context_in(self.tenant);
        self.answer(async move |router| {
            let (requests, sink) = (stream::iter([Ok(pb::LeaseKeepAliveRequest { id })]), Sink::new(1 << 10));
            router.lease_keep_alive(context, Box::pin(requests), sink.clone()).await;
            next(&sink).await?.ok_or_else(|| fail("a keep-alive stream ends without a response"))
        })
        .await
    }

    /// Watches all keys from a revision on, until the receiver is dropped. None if its process is gone.
    pub fn watch(&self, from: i64) -> Option<mpsc::UnboundedReceiver<pb::WatchResponse>> {
        let (key, range_end) = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
        let create = pb::WatchCreateRequest { key, range_end, start_revision: from, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        self.stream(64 << 10, async move |router, context, sink| {
            router.watch(context, Box::pin(stream::iter([Ok(request)])), sink).await;
        })
    }

    /// Watches a bookmark, until the receiver is dropped. None if its process is gone.
    pub fn resume(&self, start: v1::WatchStart) -> Option<mpsc::UnboundedReceiver<pb::WatchResponse>> {
        let request = v1::WatchRequest { request: Some(v1::watch_request::Request::Start(start)) };
        // The buffer is small, so that the stream falls behind now and then.
        self.stream(200, async move |router, context, sink| {
            router.watch_bookmark(context, Box::pin(stream::iter([Ok(request)])), sink).await;
        })
    }

    /// Runs `work` in the process for as long as the caller waits.
    async fn answer<T: 'static>(&self, work: impl AsyncFnOnce(Rc<Router>) -> T + 'static) -> Option<T> {
        let (mut answer, answered) = oneshot::channel();
        self.spawn(async move |router| {
            tokio::select! {
                biased;
                result = work(router) => drop(answer.send(result)),
                () = answer.closed() => {}
            }
        })?;
        answered.await.ok()
    }

    /// Passes the responses of a stream on. Closes it when it has ended or nobody listens.
    fn stream<M: Message + Default + 'static>(
        &self,
        buffer_bytes: usize,
        serve: impl AsyncFnOnce(Rc<Router>, Context, Sink) + 'static,
    ) -> Option<mpsc::UnboundedReceiver<M>> {
        let (context, (told, responses)) = (Credential::Root.context_in(self.tenant), mpsc::unbounded_channel());
        self.spawn(async move |router| {
            let sink = Sink::new(buffer_bytes);
            let telling = async {
                while let Ok(Some(response)) = next(&sink).await
                    && told.send(response).is_ok()
                {}
            };
            let passing = async {
                tokio::select! {
                    () = telling => {}
                    () = told.closed() => {}
                }
                sink.close();
            };
            tokio::join!(serve(router, context, sink.clone()), passing);
        })?;
        Some(responses)
    }

    fn spawn(&self, work: impl AsyncFnOnce(Rc<Router>) + 'static) -> Option<()> {
        self.calls.send(Box::new(move |router| Box::pin(async move { work(router).await }))).ok()
    }
}

/// The state of a tenant, or that outside the tenants.
pub fn state_of(tenant: Option<&str>, zero: &Arc<Published>, registry: &Registry) -> Option<Arc<Published>> {
    match tenant {
        Some(name) => registry.index().by_name.get(name)?.opened().cloned(),
        None => Some(zero.clone()),
    }
}

/// The next response of a stream; none after its end.
async fn next<M: Message + Default>(sink: &Sink) -> Result<Option<M>, Error> {
    poll_fn(|context| match sink.take(context.waker()) {
        NextMessage::Long(long) => {
            Poll::Ready(Ok(Some(M::decode(long.read_blocking()?).unwrap_or_else(|error| fail(error)))))
        }
        NextMessage::Pending => Poll::Pending,
        NextMessage::End(end) => Poll::Ready(end.map(|()| None)),
        NextMessage::Message(parts) => {
            Poll::Ready(Ok(Some(M::decode(&parts.concat()[..]).unwrap_or_else(|error| fail(error)))))
        }
    })
    .await
}
