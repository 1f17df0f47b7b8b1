//! Every row of the table of RPCs passes the admission, inside and outside a tenant. The rule for learners shows that.

use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::watch_request::RequestUnion;
use daymark_core::error::Error;
use daymark_core::request::{Caller, Context, NextMessage, Request, RequestStream, Route, Sink, StreamRequest};
use daymark_core::rpc::{Rpc, Scope};
use daymark_member::access::Refusal;
use daymark_member::tenants::router::Router;
use daymark_member::tenants::{Options, Tenants};
use daymark_net::handler::Handler;
use daymark_state::published::members::MemberList;
use futures_util::{StreamExt, stream};

use crate::member::TestMember;

/// A learner serves these whatever their request is.
const FOR_LEARNERS: [Rpc; 5] =
    [Rpc::Status, Rpc::MemberStatus, Rpc::Snapshot, Rpc::ReflectionV1, Rpc::ReflectionV1Alpha];

/// Runs `test` with the router of a member that has a tenant, and a context for each of the two stores.
fn with_router(test: impl AsyncFnOnce(&Rc<Router>, [Context; 2])) {
    let member = TestMember::new();
    member.wait(async |frontend| {
        let tenants = Tenants::new(frontend.shared.clone(), member.registry.clone(), Options::default());
        let router = Router::new(frontend, tenants);
        let create = v1::CreateTenantRequest { name: "blue".into(), allow_unprotected: true, ..Default::default() };
        router.call(&Context::default(), Request::TenantCreate(Box::new(create))).await.expect("a tenant");
        let route = Some(Arc::new(Route { name: Some("blue".into()), ..Route::default() }));
        test(&router, [Context::default(), Caller { route, ..Caller::default() }.into()]).await;
    });
    member.stop();
}

fn set_learner(router: &Router, is_learner: bool) {
    let published = &router.zero.shared.published;
    let mut list = MemberList::clone(&published.members.load());
    list.members[0].is_learner = is_learner;
    published.publish_members(Arc::new(list));
}

/// Serves a stream up to its first response, or to its error.
async fn outcome(serve: impl AsyncFnOnce(Sink)) -> Result<(), Error> {
    let sink = Sink::new(1 << 20);
    let first = poll_fn(|task| match sink.take(task.waker()) {
        NextMessage::Pending => Poll::Pending,
        NextMessage::End(end) => Poll::Ready(end),
        NextMessage::Message(_) | NextMessage::Long(_) => Poll::Ready(Ok(())),
    });
    let serving = async {
        serve(sink.clone()).await;
        std::future::pending().await
    };
    tokio::select! {
        outcome = first => outcome,
        never = serving => never,
    }
}

/// The messages of a client that leaves at once.
fn canceled<M: 'static>() -> RequestStream<M> {
    stream::iter([Err(Error::Canceled)]).boxed_local()
}

/// Calls `rpc` with an empty request, through the method of [`Handler`] that all transports use for it.
async fn call(router: &Rc<Router>, context: Context, rpc: Rpc) -> Result<(), Error> {
    if rpc.scope() == Scope::Transport {
        return router.admit_builtin(&context, rpc).await;
    }
    if let Some(request) = Request::decode(rpc, &[][..]) {
        return router.call(&context, request.expect("all fields are optional")).await.map(drop);
    }
    outcome(async |sink| match rpc {
        Rpc::Watch => router.watch(context, canceled(), sink).await,
        Rpc::BookmarkWatch => router.watch_bookmark(context, canceled(), sink).await,
        Rpc::LeaseKeepAlive => router.lease_keep_alive(context, canceled(), sink).await,
        Rpc::RangeStream => router.stream(context, StreamRequest::RangeStream(Default::default()), sink).await,
        Rpc::Observe => router.stream(context, StreamRequest::Observe(Default::default()), sink).await,
        Rpc::Snapshot => router.stream(context, StreamRequest::Snapshot(Default::default()), sink).await,
        _ => panic!("add the stream {rpc:?} to this test"),
    })
    .await
}

#[test]
fn the_rule_for_learners_reaches_every_method() {
    with_router(async |router, contexts| {
        set_learner(router, true);
        for context in contexts {
            let is_in_tenant = context.caller.route.is_some();
            for &rpc in Rpc::ALL {
                let expected = match rpc.scope() {
                    Scope::Cluster | Scope::Tenants if is_in_tenant => Err(Error::NotInTenant),
                    _ if FOR_LEARNERS.contains(&rpc) => Ok(()),
                    _ => Err(Error::NotForLearners),
                };
                assert_eq!(call(router, context.clone(), rpc).await, expected, "{rpc:?}, in a tenant: {is_in_tenant}");
            }
        }
    });
}

#[test]
fn the_rule_for_learners_reaches_messages_on_streams() {
    /// The member becomes a learner after the stream was opened, when `message` is read.
    fn late<M: 'static>(router: &Rc<Router>, message: M) -> RequestStream<M> {
        set_learner(router, false);
        let router = router.clone();
        stream::iter([Ok(message)]).inspect(move |_| set_learner(&router, true)).boxed_local()
    }

    with_router(async |router, contexts| {
        for context in contexts {
            let create = RequestUnion::CreateRequest(pb::WatchCreateRequest::default());
            let requests = late(router, pb::WatchRequest { request_union: Some(create) });
            let watched = outcome(async |sink| router.watch(context.clone(), requests, sink).await).await;
            let Refusal::Unidentified(told) = Error::NotForLearners.into() else { panic!("it ends the stream") };
            assert_eq!(watched, Err(told));

            let requests = late(router, pb::LeaseKeepAliveRequest { id: 7 });
            let renewed = outcome(async |sink| router.lease_keep_alive(context.clone(), requests, sink).await).await;
            assert_eq!(renewed, Err(Error::NotForLearners));

            let start = v1::watch_request::Request::Start(v1::WatchStart { name: "b".into(), ..Default::default() });
            let requests = late(router, v1::WatchRequest { request: Some(start) });
            let started = outcome(async |sink| router.watch_bookmark(context, requests, sink).await).await;
            assert_eq!(started, Err(Error::NotForLearners));
        }
    });
}
