//! Locks and elections: the order of waiting callers, keys of callers that disconnect, and the errors of inner
//! requests.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::mpsc;
use std::task::Waker;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_api::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ResignRequest,
};
use daymark_api::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use daymark_core::error::{Code, Error};
use daymark_core::limits;
use daymark_core::request::{Context, NextMessage, Reply, Request, Sink, StreamRequest};
use daymark_member::frontend::Frontend;
use daymark_state::watch::Engine;
use daymark_test_support::size;
use futures_util::FutureExt;
use futures_util::future::join_all;
use prost::Message;

use crate::member::{TestMember, long_timeout};

async fn call(frontend: &Rc<Frontend>, request: Request) -> Result<Reply, Error> {
    frontend.call(&Context::default(), request).await
}

async fn grant(frontend: &Rc<Frontend>, id: i64) {
    let granted = call(frontend, Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 600 })).await;
    assert!(matches!(granted, Ok(Reply::LeaseGrant(_))), "{granted:?}");
}

async fn lock(frontend: Rc<Frontend>, lease: i64) -> Result<LockResponse, Error> {
    match call(&frontend, Request::Lock(LockRequest { name: "l".into(), lease })).await? {
        Reply::Lock(response) => Ok(response),
        other => panic!("{other:?}"),
    }
}

async fn unlock(frontend: &Rc<Frontend>, key: Bytes) -> i64 {
    match call(frontend, Request::Unlock(UnlockRequest { key })).await {
        Ok(Reply::Unlock(response)) => response.header.expect("a header").revision,
        other => panic!("{other:?}"),
    }
}

async fn keys(frontend: &Rc<Frontend>) -> Vec<Bytes> {
    let range = pb::RangeRequest { key: "l/".into(), range_end: "l0".into(), ..Default::default() };
    match call(frontend, Request::Range(range)).await.expect("a list").into_whole().await {
        Ok(Reply::Range(range)) => range.kvs.into_iter().map(|kv| kv.key).collect(),
        other => panic!("{other:?}"),
    }
}

/// Lets other tasks run, to check that nothing happens.
async fn settle() {
    // Several sleeps give the other tasks several turns, even if the machine stalls during one.
    for _ in 0..10 {
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
}

/// Waits until the queue has this many keys.
async fn queued(frontend: &Rc<Frontend>, count: usize) {
    while keys(frontend).await.len() != count {
        settle().await;
    }
}

/// Writes so many keys behind the queue that a range over all of them is read on the pool.
async fn lengthen_queue(frontend: &Rc<Frontend>) {
    for n in 0..=limits::RANGE_INLINE_BYTES_MAX / 1000 {
        let key = format!("l/{}{n}", "z".repeat(1000)).into();
        call(frontend, Request::Put(pb::PutRequest { key, ..Default::default() })).await.expect("put");
    }
}

/// Waits until the engine has this many watchers.
async fn watched(engine: &Rc<RefCell<Engine>>, count: usize) {
    while engine.borrow().stats().watchers != count {
        settle().await;
    }
}

/// Runs a test on a new member with its watch engine and the leases 1 to `leases`.
fn among(leases: i64, test: impl AsyncFn(Rc<Frontend>, Rc<RefCell<Engine>>)) {
    let member = TestMember::new();
    let engine = member.engine.clone();
    member.wait(async |frontend| {
        for lease in 1..=leases {
            grant(&frontend, lease).await;
        }
        test(frontend, engine).await;
    });
    member.stop();
}

#[test]
fn a_lock_is_granted_in_the_order_of_requests() {
    let member = TestMember::new();
    member.wait(async |frontend| {
        for lease in [0x1a, -0x1b, 0x1c] {
            grant(&frontend, lease).await;
        }
        let first = lock(frontend.clone(), 0x1a).await.expect("free");
        assert_eq!((&first.key[..], first.header.as_ref().expect("a header").revision), (&b"l/1a"[..], 2));
        assert_ne!(first.header.expect("a header").member_id, 0);
        let again = lock(frontend.clone(), 0x1a).await.expect("the holder asks again");
        assert_eq!((&again.key[..], again.header.expect("a header").revision), (&b"l/1a"[..], 2));

        let mut second = tokio::task::spawn_local(lock(frontend.clone(), -0x1b));
        queued(&frontend, 2).await;
        let mut third = tokio::task::spawn_local(lock(frontend.clone(), 0x1c));
        queued(&frontend, 3).await;
        settle().await;
        assert!((&mut second).now_or_never().is_none() && (&mut third).now_or_never().is_none());
        assert_eq!(keys(&frontend).await, ["l/-1b", "l/1a", "l/1c"]);

        let released = unlock(&frontend, first.key).await;
        let second = second.await.expect("no panic").expect("its turn");
        assert_eq!((&second.key[..], second.header.expect("a header").revision), (&b"l/-1b"[..], released));
        settle().await;
        assert!((&mut third).now_or_never().is_none());
        unlock(&frontend, second.key).await;
        assert_eq!(&third.await.expect("no panic").expect("its turn").key[..], b"l/1c");
    });
    member.stop();
}

#[test]
fn only_a_disconnected_caller_leaves_the_queue() {
    among(3, async |frontend, engine| {
        let first = lock(frontend.clone(), 1).await.expect("free");
        let second = tokio::task::spawn_local(lock(frontend.clone(), 2));
        queued(&frontend, 2).await;
        let third = tokio::task::spawn_local(lock(frontend.clone(), 3));
        watched(&engine, 2).await;
        second.abort();
        queued(&frontend, 2).await;
        assert_eq!(keys(&frontend).await, ["l/1", "l/3"]);
        // Now the third one waits for the first one.
        watched(&engine, 1).await;
        unlock(&frontend, first.key).await;
        assert_eq!(&third.await.expect("no panic").expect("its turn").key[..], b"l/3");
        assert_eq!(engine.borrow().stats().streams, 0);
    });
}

/// Long reads may occupy the whole pool.
#[test]
fn a_free_lock_is_granted_while_long_reads_wait() {
    among(1, async |frontend, _| {
        let (release, held) = mpsc::channel::<()>();
        let occupied = tokio::task::spawn_blocking(move || held.recv());
        let locked = lock(frontend.clone(), 1).await.expect("free");
        unlock(&frontend, locked.key).await;
        campaign(frontend.clone(), 1, "one").await.expect("alone");
        release.send(()).expect("it is held");
        occupied.await.expect("no panic").expect("released");
    });
}

/// The holder works under the lock, and does not know that its second call has ended.
#[test]
fn a_canceled_second_request_keeps_the_held_lock() {
    among(2, async |frontend, engine| {
        lock(frontend.clone(), 1).await.expect("free");
        let mut second = tokio::task::spawn_local(lock(frontend.clone(), 2));
        watched(&engine, 1).await;
        lengthen_queue(&frontend).await;
        // The pool reads whether there are keys before it.
        let (release, held) = mpsc::channel::<()>();
        let occupied = tokio::task::spawn_blocking(move || held.recv());
        let again = tokio::task::spawn_local(lock(frontend.clone(), 1));
        settle().await;
        assert!(!again.is_finished());
        again.abort();
        release.send(()).expect("it is held");
        occupied.await.expect("no panic").expect("released");
        settle().await;
        assert_eq!(keys(&frontend).await[..2], ["l/1", "l/2"]);
        assert!((&mut second).now_or_never().is_none(), "the first one holds the lock");
    });
}

/// A member that stops leaves the keys of its waiting callers. They repeat the request at another member.
#[test]
fn a_repeated_request_takes_over_its_old_key() {
    among(2, async |frontend, engine| {
        let first = lock(frontend.clone(), 1).await.expect("free");
        let put = || Request::Put(pb::PutRequest { key: "l/2".into(), lease: 2, ..Default::default() });
        call(&frontend, put()).await.expect("put");
        let second = tokio::task::spawn_local(lock(frontend.clone(), 2));
        watched(&engine, 1).await;
        second.abort();
        queued(&frontend, 1).await;
        assert_eq!(keys(&frontend).await, ["l/1"]);
        call(&frontend, put()).await.expect("put");
        let second = tokio::task::spawn_local(lock(frontend.clone(), 2));
        watched(&engine, 1).await;
        unlock(&frontend, first.key).await;
        assert_eq!(&second.await.expect("no panic").expect("its turn").key[..], b"l/2");
    });
}

#[test]
fn a_caller_that_disconnects_early_leaves_no_key() {
    let member = TestMember::new();
    member.wait(async |frontend| {
        grant(&frontend, 1).await;
        grant(&frontend, 2).await;
        lock(frontend.clone(), 1).await.expect("free");
        let revision = || frontend.shared.published.keyspace.current_revision();
        let before = revision();
        member.hold_apply();
        let second = tokio::task::spawn_local(lock(frontend.clone(), 2));
        settle().await;
        second.abort();
        settle().await;
        member.release_apply();
        // Its key appears and is deleted.
        while revision() < before + 2 {
            settle().await;
        }
        assert_eq!(keys(&frontend).await, ["l/1"]);
    });
    member.stop();
}

/// The key of the first call is written after its caller has disconnected. The second call then gets the lock with this
/// key.
#[test]
fn a_lock_requested_again_survives_the_first_caller() {
    let member = TestMember::new();
    member.wait(async |frontend| {
        grant(&frontend, 1).await;
        member.hold_apply();
        let first = tokio::task::spawn_local(lock(frontend.clone(), 1));
        settle().await;
        first.abort();
        let second = tokio::task::spawn_local(lock(frontend.clone(), 1));
        settle().await;
        member.release_apply();
        assert_eq!(&second.await.expect("no panic").expect("free").key[..], b"l/1");
        settle().await;
        assert_eq!(keys(&frontend).await, ["l/1"]);
    });
    member.stop();
}

#[test]
fn a_waiting_caller_learns_that_its_key_was_deleted() {
    among(2, async |frontend, engine| {
        let first = lock(frontend.clone(), 1).await.expect("free");
        let second = tokio::task::spawn_local(lock(frontend.clone(), 2));
        watched(&engine, 1).await;
        call(&frontend, Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 2 })).await.expect("revoked");
        unlock(&frontend, first.key).await;
        let error = second.await.expect("no panic").expect_err("its lease is gone");
        assert_eq!((error.code(), &error.text()[..]), (Code::Unknown, "mutex: session is expired"));

        let error = lock(frontend.clone(), 77).await.expect_err("no such lease");
        assert_eq!((error.code(), &error.text()[..]), (Code::Unknown, "etcdserver: requested lease not found"));
    });
}

/// Each caller waits for the previous one, so a release wakes only one.
#[test]
fn thousands_of_waiters_are_served_one_by_one() {
    const WAITERS: i64 = size(600, 3000);
    let member = TestMember::with_settings(long_timeout());
    let engine = member.engine.clone();
    member.wait(async |frontend| {
        let grants = (1..=WAITERS).map(|id| {
            let frontend = frontend.clone();
            async move { grant(&frontend, id).await }
        });
        join_all(grants).await;
        let mut waiting: Vec<_> =
            (1..=WAITERS).map(|id| tokio::task::spawn_local(lock(frontend.clone(), id))).collect();
        while keys(&frontend).await.len() < WAITERS as usize || engine.borrow().stats().watchers < WAITERS as usize - 1
        {
            settle().await;
        }
        let stats = engine.borrow().stats();
        assert_eq!((stats.watchers, stats.groups), (WAITERS as usize - 1, WAITERS as usize - 1));
        let mut revision = 0;
        for held in 0..WAITERS as usize {
            let got = (&mut waiting[held]).await.expect("no panic").expect("its turn");
            let now = got.header.expect("a header").revision;
            assert!(now > revision, "{held}: {now} after {revision}");
            if let Some(next) = waiting.get_mut(held + 1) {
                assert!(next.now_or_never().is_none(), "{held} holds it");
            }
            revision = unlock(&frontend, got.key).await - 1;
        }
        assert_eq!(engine.borrow().stats().streams, 0);
    });
    member.stop();
}

fn take_all_watchers(engine: &Rc<RefCell<Engine>>) {
    // Watchers of equal keys share an entry, but each one counts.
    let streams = [(); 5].map(|()| engine.borrow_mut().open(Sink::new(usize::MAX)));
    for (length, count) in [(1 << 20, 256), (1 << 10, 1000), (1, 10)] {
        let key = Bytes::from(vec![b'w'; length]);
        for stream in streams {
            for _ in 0..count {
                let create = pb::WatchCreateRequest { key: key.clone(), ..Default::default() };
                let union = pb::watch_request::RequestUnion::CreateRequest(create);
                let request = pb::WatchRequest { request_union: Some(union) };
                engine.borrow_mut().handle_request(stream, request);
            }
        }
    }
}

/// Without a watcher, a caller could only poll.
#[test]
fn a_caller_that_cannot_watch_is_refused() {
    among(2, async |frontend, engine| {
        campaign(frontend.clone(), 1, "one").await.expect("alone");
        take_all_watchers(&engine);
        let sink = Sink::new(1 << 20);
        let observe = StreamRequest::Observe(LeaderRequest { name: "l".into() });
        frontend.serve_stream(Context::default(), observe, sink.clone()).await;
        assert_eq!(told(&sink).len(), 1);
        let refused = Error::TooManyWatchers.inside();
        assert!(matches!(sink.take(Waker::noop()), NextMessage::End(Err(error)) if error == refused));
        assert_eq!(lock(frontend.clone(), 2).await, Err(refused));
        assert_eq!(keys(&frontend).await, ["l/1"], "its key was deleted");
    });
}

/// A refused caller leaves the queue before it gets the error.
#[test]
fn a_caller_that_disconnects_while_leaving_leaves_no_key() {
    among(2, async |frontend, engine| {
        lock(frontend.clone(), 1).await.expect("free");
        lengthen_queue(&frontend).await;
        take_all_watchers(&engine);
        let before = keys(&frontend).await;
        // The pool reads the key before it twice: to wait for that key, which is refused, and then to leave the queue.
        let occupy = || {
            let (release, held) = mpsc::channel::<()>();
            (release, tokio::task::spawn_blocking(move || held.recv()))
        };
        let (release_first, first) = occupy();
        let second = tokio::task::spawn_local(lock(frontend.clone(), 2));
        while frontend.shared.published.keyspace.read(0).expect("now").get(b"l/2").expect("it can be read").is_none() {
            settle().await;
        }
        settle().await;
        let (release_next, next) = occupy();
        release_first.send(()).expect("it is held");
        first.await.expect("no panic").expect("released");
        settle().await;
        assert!(!second.is_finished());
        second.abort();
        settle().await;
        release_next.send(()).expect("it is held");
        next.await.expect("no panic").expect("released");
        while keys(&frontend).await != before {
            settle().await;
        }
    });
}

/// Occupies the pool until `work` is done.
async fn while_pool_is_busy(frontend: &Rc<Frontend>, work: impl Future<Output = ()>) {
    let (release, held) = mpsc::channel::<()>();
    let occupied = tokio::task::spawn_blocking(move || held.recv());
    let long_read = || {
        let compare = vec![pb::Compare { key: "l/".into(), range_end: "l0".into(), ..Default::default() }];
        Box::pin(call(frontend, Request::Txn(pb::TxnRequest { compare, ..Default::default() })))
    };
    let mut reads: Vec<_> = (0..=limits::POOL_READS_MAX).map(|_| long_read()).collect();
    assert!(reads.iter_mut().all(|read| read.now_or_never().is_none()));
    work.await;
    drop(reads);
    release.send(()).expect("it is held");
    occupied.await.expect("no panic").expect("released");
}

/// Other work may keep its lease alive, so nothing else would ever delete its key.
#[test]
fn a_disconnected_caller_leaves_while_the_pool_is_busy() {
    among(2, async |frontend, engine| {
        lock(frontend.clone(), 1).await.expect("free");
        let second = tokio::task::spawn_local(lock(frontend.clone(), 2));
        watched(&engine, 1).await;
        // The pool reads the key before it.
        lengthen_queue(&frontend).await;
        let leave = async {
            second.abort();
            settle().await;
        };
        while_pool_is_busy(&frontend, leave).await;
        while keys(&frontend).await.contains(&Bytes::from("l/2")) {
            settle().await;
        }
    });
}

/// After an error, its key would block the lock for all other callers.
#[test]
fn a_lock_is_granted_to_a_waiter_while_the_pool_is_busy() {
    among(2, async |frontend, engine| {
        let first = lock(frontend.clone(), 1).await.expect("free");
        let second = tokio::task::spawn_local(lock(frontend.clone(), 2));
        watched(&engine, 1).await;
        // The pool reads which key is the first one.
        lengthen_queue(&frontend).await;
        let hand_on = async {
            unlock(&frontend, first.key).await;
            settle().await;
        };
        while_pool_is_busy(&frontend, hand_on).await;
        assert_eq!(&second.await.expect("no panic").expect("its turn").key[..], b"l/2");
    });
}

async fn campaign(frontend: Rc<Frontend>, lease: i64, value: &'static str) -> Result<LeaderKey, Error> {
    let request = CampaignRequest { name: "l".into(), lease, value: value.into() };
    match call(&frontend, Request::Campaign(request)).await? {
        Reply::Campaign(response) => Ok(response.leader.expect("a leader")),
        other => panic!("{other:?}"),
    }
}

async fn leader(frontend: &Rc<Frontend>) -> Result<Bytes, Error> {
    match call(frontend, Request::Leader(LeaderRequest { name: "l".into() })).await? {
        Reply::Leader(response) => Ok(response.kv.expect("a pair").value),
        other => panic!("{other:?}"),
    }
}

async fn proclaim(frontend: &Rc<Frontend>, leader: Option<LeaderKey>, value: &'static str) -> Result<Reply, Error> {
    call(frontend, Request::Proclaim(ProclaimRequest { leader, value: value.into() })).await
}

fn told(sink: &Sink) -> Vec<(i64, Bytes)> {
    let mut told = Vec::new();
    while let NextMessage::Message(parts) = sink.take(Waker::noop()) {
        let response = LeaderResponse::decode(Bytes::from(parts.concat())).expect("a response");
        told.push((response.header.expect("a header").revision, response.kv.expect("a pair").value));
    }
    told
}

#[test]
fn an_election_has_one_leader_with_visible_values() {
    among(2, async |frontend, engine| {
        let error = leader(&frontend).await.expect_err("nobody");
        assert_eq!((error.code(), &error.text()[..]), (Code::Unknown, "election: no leader"));
        let sink = Sink::new(1 << 20);
        let observe = StreamRequest::Observe(LeaderRequest { name: "l".into() });
        let (observer, observed) = (frontend.clone(), sink.clone());
        tokio::task::spawn_local(async move { observer.serve_stream(Context::default(), observe, observed).await });
        watched(&engine, 1).await;
        assert_eq!(told(&sink), []);

        let first = campaign(frontend.clone(), 1, "one").await.expect("alone");
        assert_eq!((&first.key[..], first.rev, first.lease), (&b"l/1"[..], 2, 1));
        let second = tokio::task::spawn_local(campaign(frontend.clone(), 2, "two"));
        queued(&frontend, 2).await;
        assert_eq!(leader(&frontend).await, Ok("one".into()));
        assert!(proclaim(&frontend, Some(first.clone()), "one again").await.is_ok());
        assert_eq!(campaign(frontend.clone(), 1, "once more").await.expect("it leads").rev, 2);
        assert!(call(&frontend, Request::Resign(ResignRequest { leader: Some(first.clone()) })).await.is_ok());
        let second = second.await.expect("no panic").expect("its turn");
        assert_eq!((leader(&frontend).await, second.rev), (Ok("two".into()), 3));
        let mut seen = told(&sink);
        while seen.len() < 4 {
            settle().await;
            seen.extend(told(&sink));
        }
        let values: Vec<_> = seen.iter().map(|(_, value)| &value[..]).collect();
        assert_eq!(values, [&b"one"[..], b"one again", b"once more", b"two"]);
        assert!(seen.is_sorted_by_key(|(revision, _)| *revision));

        let error = proclaim(&frontend, Some(first.clone()), "late").await.expect_err("it has resigned");
        assert_eq!((error.code(), &error.text()[..]), (Code::Unknown, "election: not leader"));
        assert!(call(&frontend, Request::Resign(ResignRequest { leader: Some(first) })).await.is_ok());
        let error = proclaim(&frontend, None, "").await.expect_err("whose?");
        assert_eq!((error.code(), &error.text()[..]), (Code::Unknown, "\"leader\" field must be provided"));
    });
}

/// A member notices a broken connection late, so the client may have repeated its call meanwhile.
#[test]
fn a_repeated_campaign_survives_the_end_of_the_first() {
    among(3, async |frontend, engine| {
        let first = campaign(frontend.clone(), 1, "one").await.expect("alone");
        let lost = tokio::task::spawn_local(campaign(frontend.clone(), 2, "two"));
        watched(&engine, 1).await;
        let second = tokio::task::spawn_local(campaign(frontend.clone(), 2, "two"));
        watched(&engine, 2).await;
        let mut third = tokio::task::spawn_local(campaign(frontend.clone(), 3, "three"));
        watched(&engine, 3).await;
        lost.abort();
        watched(&engine, 2).await;
        settle().await;
        assert_eq!(keys(&frontend).await, ["l/1", "l/2", "l/3"]);
        assert!(call(&frontend, Request::Resign(ResignRequest { leader: Some(first) })).await.is_ok());
        let second = second.await.expect("no panic").expect("its turn");
        settle().await;
        assert!((&mut third).now_or_never().is_none(), "the second leads");
        assert!(call(&frontend, Request::Resign(ResignRequest { leader: Some(second) })).await.is_ok());
        third.await.expect("no panic").expect("its turn");
    });
}

#[test]
fn a_candidate_whose_key_was_deleted_does_not_lead() {
    among(3, async |frontend, engine| {
        let first = campaign(frontend.clone(), 1, "one").await.expect("alone");
        let second = tokio::task::spawn_local(campaign(frontend.clone(), 2, "two"));
        watched(&engine, 1).await;
        let own = Bytes::from("l/2");
        let delete = pb::DeleteRangeRequest { key: own.clone(), ..Default::default() };
        call(&frontend, Request::DeleteRange(delete)).await.expect("deleted");
        let third = tokio::task::spawn_local(campaign(frontend.clone(), 3, "three"));
        watched(&engine, 2).await;
        // The key exists again, but behind the third one.
        let put = pb::PutRequest { key: own, lease: 2, ..Default::default() };
        call(&frontend, Request::Put(put)).await.expect("put");
        assert!(call(&frontend, Request::Resign(ResignRequest { leader: Some(first) })).await.is_ok());
        third.await.expect("no panic").expect("its turn");
        let error = second.await.expect("no panic").expect_err("the third leads");
        assert_eq!((error.code(), &error.text()[..]), (Code::Unknown, "election: not leader"));
    });
}
