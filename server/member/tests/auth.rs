//! Authentication cases that the scripts cannot show: permissions that change during a request, callers that wait, and
//! where passwords are written.

use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_api::v3lockpb::{LockRequest, UnlockRequest};
use daymark_core::command::Identity;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::request::{Context, NextMessage, Reply, Request, Sink, StreamRequest};
use daymark_member::access::Refusal;
use daymark_member::access::TOKEN_WAIT;
use daymark_member::access::TOKEN_WAITS_MAX;
use daymark_member::config::requests::Settings;
use daymark_member::frontend::Frontend;
use daymark_member::peers::Change;
use daymark_state::auth::token::{Clock, TokenSpec, Tokens};
use daymark_test_support::time_limit;
use futures_util::FutureExt;
use futures_util::future::join_all;
use std::task::Waker;
use tokio::task::JoinHandle;

use crate::member::{TestMember, keep_alive};
use crate::{language, leases};

/// A member with fast logins.
fn member() -> TestMember {
    TestMember::with_settings(Settings { bcrypt_cost: 4, ..Settings::default() })
}

async fn ask(frontend: &Rc<Frontend>, context: &Context, line: &str) -> Result<Reply, Error> {
    frontend.call(context, language::request(line).expect("a request")).await
}

async fn all(frontend: &Rc<Frontend>, context: &Context, lines: &[&str]) {
    for line in lines {
        ask(frontend, context, line).await.unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}

async fn login(frontend: &Rc<Frontend>, name: &str, password: &str) -> Result<Context, Error> {
    match ask(frontend, &Context::default(), &format!("auth login {name} {password}")).await? {
        Reply::Authenticate(reply) => {
            Ok(Context::from(daymark_core::request::Caller { token: Some(reply.token.into()), ..Default::default() }))
        }
        other => panic!("{other:?}"),
    }
}

/// Creates root and bob, who may read keys with the prefix `list/`, and enables authentication. Returns their contexts.
async fn users(frontend: &Rc<Frontend>) -> [Context; 2] {
    let lines = [
        "user add root rootpw",
        "user grant root root",
        "user add bob bobpw",
        "role add r",
        "role grant r read list/ list0",
        "user grant bob r",
        "auth enable",
    ];
    all(frontend, &Context::default(), &lines).await;
    [login(frontend, "root", "rootpw").await.expect("root"), login(frontend, "bob", "bobpw").await.expect("bob")]
}

/// Writes more than a range reads on the net thread.
async fn put_long_list(frontend: &Rc<Frontend>) {
    let context = &Context::default();
    let puts = (0..3 * limits::RANGE_INLINE_BYTES_MAX / 1000).map(|n| {
        let put =
            pb::PutRequest { key: format!("list/{n:04}").into(), value: vec![b'v'; 1000].into(), ..Default::default() };
        frontend.call(context, Request::Put(put))
    });
    assert!(join_all(puts).await.iter().all(Result::is_ok));
}

/// The data may be newer than the permissions that were checked before the read.
#[test]
fn a_read_fails_if_permissions_change_meanwhile() {
    let member = member();
    member.wait(async |frontend| {
        put_long_list(&frontend).await;
        let [root, bob] = users(&frontend).await;
        let range = pb::RangeRequest { key: "list/".into(), range_end: "list0".into(), ..Default::default() };
        let op = pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range.clone())) };
        let txn = pb::TxnRequest { success: vec![op], ..Default::default() };
        let reads = [Request::Range(range.clone()), Request::Txn(txn)];
        for read in reads {
            assert!(frontend.call(&bob, read.clone()).await.is_ok(), "bob may read");
            let (release, held) = mpsc::channel::<()>();
            let occupied = tokio::task::spawn_blocking(move || held.recv());
            let mut answer = Box::pin(frontend.call(&bob, read));
            assert!((&mut answer).now_or_never().is_none(), "it is read on the pool");
            all(&frontend, &root, &["user revoke bob r", "user grant bob r"]).await;
            release.send(()).expect("it is held");
            assert_eq!(answer.await.err(), Some(Error::OldAuthRevision));
            occupied.await.expect("no panic").expect("released");
        }
    });
    member.stop();
}

/// Apply remembers that bob may write all keys of a lease, but only as long as this is true.
#[test]
fn a_remembered_lease_permission_ends_with_any_key() {
    let member = member();
    member.wait(async |frontend| {
        let [root, bob] = users(&frontend).await;
        let denied = async |context: &Context, line: &str| {
            assert_eq!(ask(&frontend, context, line).await.err(), Some(Error::PermissionDenied), "{line}");
        };
        all(&frontend, &root, &["role grant r readwrite w/ w0", "role grant r readwrite x", "grant 7 100"]).await;
        all(&frontend, &bob, &["put w/1 v lease=7", "put w/2 v lease=7", "put x v lease=7", "put w/3 v lease=7"]).await;
        // Root attaches a key that bob may not write.
        all(&frontend, &root, &["put z v lease=7"]).await;
        denied(&bob, "put w/4 v lease=7").await;
        denied(&bob, "revoke 7").await;
        all(&frontend, &root, &["del z"]).await;
        all(&frontend, &bob, &["put w/4 v lease=7", "put w/5 v lease=7"]).await;
        // Bob loses the permission for one key, and gets it back.
        all(&frontend, &root, &["role revoke r x"]).await;
        denied(&bob, "put w/6 v lease=7").await;
        all(&frontend, &root, &["role grant r readwrite x"]).await;
        all(&frontend, &bob, &["put w/6 v lease=7", "put w/7 v lease=7"]).await;
        // Anybody may attach keys while authentication is disabled.
        all(&frontend, &root, &["auth disable"]).await;
        all(&frontend, &Context::default(), &["put z v lease=7", "auth enable"]).await;
        let bob = login(&frontend, "bob", "bobpw").await.expect("bob");
        denied(&bob, "put w/8 v lease=7").await;
    });
    member.stop();
}

/// The measurement reads all keys of the lease, and reserves memory that other requests then lack.
#[test]
fn a_revocation_is_measured_after_its_permission_check() {
    const MEMORY: u64 = 16 << 20;
    let member =
        TestMember::with_settings(Settings { bcrypt_cost: 4, delete_memory_bytes_max: MEMORY, ..Settings::default() });
    member.wait(async |frontend| {
        all(&frontend, &Context::default(), &["grant 7 1000"]).await;
        leases::put_large_values(&frontend, 7).await;
        let [root, bob] = users(&frontend).await;
        assert_eq!(ask(&frontend, &bob, "revoke 7").await.err(), Some(Error::PermissionDenied));
        assert_eq!(ask(&frontend, &root, "revoke 7").await.err(), Some(Error::DeleteTooLarge(MEMORY)));
    });
    member.stop();
}

/// Long reads may occupy the whole pool, and the lease could expire before they end.
#[test]
fn a_lease_with_many_keys_is_renewed_while_long_reads_wait() {
    let member = member();
    member.wait(async |frontend| {
        let [root, bob] = users(&frontend).await;
        all(&frontend, &root, &["role grant r readwrite w/ w0", "grant 7 100"]).await;
        // More keys than one turn checks.
        let puts = (0..1000).map(|n| {
            let put = pb::PutRequest { key: format!("w/{n:060}").into(), lease: 7, ..Default::default() };
            frontend.call(&bob, Request::Put(put))
        });
        assert!(join_all(puts).await.iter().all(Result::is_ok));
        let (release, held) = mpsc::channel::<()>();
        let occupied = tokio::task::spawn_blocking(move || held.recv());
        let renew = async || {
            let renewed = keep_alive(&frontend, &bob, pb::LeaseKeepAliveRequest { id: 7 }).await;
            renewed.map(|renewed| renewed.ttl)
        };
        assert_eq!(renew().await, Ok(100));
        all(&frontend, &root, &["put z v lease=7"]).await;
        assert_eq!(renew().await, Err(Error::PermissionDenied), "bob may not write the last key");
        release.send(()).expect("it is held");
        occupied.await.expect("no panic").expect("released");
    });
    member.stop();
}

/// The client keeps the pieces that it has, and gets no more.
#[test]
fn a_range_stream_ends_if_permissions_change_meanwhile() {
    let member = member();
    member.wait(async |frontend| {
        put_long_list(&frontend).await;
        let [root, bob] = users(&frontend).await;
        let range = || pb::RangeRequest { key: "list/".into(), range_end: "list0".into(), ..Default::default() };
        let outside = pb::RangeRequest { range_end: "m".into(), ..range() };
        let sink = Sink::new(1);
        frontend.serve_stream(bob.clone(), StreamRequest::RangeStream(outside), sink.clone()).await;
        assert!(matches!(sink.take(Waker::noop()), NextMessage::End(Err(Error::PermissionDenied))));
        let sink = Sink::new(1);
        let mut stream =
            Box::pin(frontend.serve_stream(bob.clone(), StreamRequest::RangeStream(range()), sink.clone()));
        assert!((&mut stream).now_or_never().is_none(), "the sink is full");
        all(&frontend, &root, &["role grant r read x"]).await;
        let mut messages = 0;
        let end = loop {
            match sink.take(Waker::noop()) {
                NextMessage::Message(_) | NextMessage::Long(_) => messages += 1,
                NextMessage::End(end) => break end,
                NextMessage::Pending => assert!((&mut stream).now_or_never().is_some() || messages < 100),
            }
            tokio::task::yield_now().await;
        };
        assert_eq!(end, Err(Error::OldAuthRevision));
        assert_eq!(messages, 1);
    });
    member.stop();
}

#[test]
fn tokens_of_future_log_entries_delay_no_other_request() {
    let member = member();
    member.wait(async |frontend| {
        let [root, _] = users(&frontend).await;
        let token = Some(Bytes::from_static(b"abcdefghijklmnop.99999999"));
        let waits = Context::from(daymark_core::request::Caller { token, ..Default::default() });
        let begun = Instant::now();
        let mut waiting: Vec<_> = (0..1000).map(|_| Box::pin(ask(&frontend, &waits, "get a"))).collect();
        for _ in 0..3 {
            // Only a limited number of requests waits for the entry.
            waiting.retain_mut(|call| match call.now_or_never() {
                None => true,
                Some(answer) => {
                    assert_eq!(answer.err(), Some(Error::InvalidAuthToken));
                    false
                }
            });
            assert!(waiting.len() == TOKEN_WAITS_MAX || begun.elapsed() >= TOKEN_WAIT);
            all(&frontend, &root, &["put a 1", "get a"]).await;
        }
        let known = Some(Bytes::from_static(b"abcdefghijklmnop.1"));
        let unknown = ask(
            &frontend,
            &Context::from(daymark_core::request::Caller { token: known, ..Default::default() }),
            "get a",
        )
        .await;
        assert_eq!(unknown.err(), Some(Error::InvalidAuthToken));
    });
    member.stop();
}

/// After a restore, the log begins again, so clients have tokens of entries that never come. They log in again once
/// their token is refused, which must happen before they give up after some seconds.
#[test]
fn a_token_of_an_entry_that_never_comes_is_refused_soon() {
    let member = member();
    member.wait(async |frontend| {
        users(&frontend).await;
        let token = Some(Bytes::from_static(b"abcdefghijklmnop.99999999"));
        let waits = Context::from(daymark_core::request::Caller { token, ..Default::default() });
        let answer = tokio::time::timeout(time_limit(Duration::from_secs(3)), ask(&frontend, &waits, "get a")).await;
        assert_eq!(answer.expect("an answer").err(), Some(Error::InvalidAuthToken));
    });
    member.stop();
}

/// A clock that the test sets, and that counts its readers.
#[derive(Default)]
struct TestClock {
    now_ms: AtomicU64,
    reads: AtomicU64,
}

impl Clock for TestClock {
    fn monotonic(&self) -> Duration {
        self.reads.fetch_add(1, Ordering::Relaxed);
        Duration::from_millis(self.now_ms.load(Ordering::Relaxed))
    }

    fn wall(&self) -> SystemTime {
        SystemTime::now() + Duration::from_millis(self.now_ms.load(Ordering::Relaxed))
    }
}

/// An unused token expires.
#[test]
fn a_token_stays_valid_while_its_caller_waits_for_a_lock() {
    const LIFE_MS: u64 = 300;
    let clock = Arc::new(TestClock::default());
    let tokens = Tokens::with_clock(TokenSpec::Simple, Duration::from_millis(LIFE_MS), clock.clone());
    let member = TestMember::with_tokens(tokens);
    member.wait(async |frontend| {
        let [root, bob] = users(&frontend).await;
        all(&frontend, &root, &["role grant r readwrite l/ l0", "grant 7 600", "grant 8 600"]).await;
        let lock = |lease| Request::Lock(LockRequest { name: "l".into(), lease });
        let Ok(Reply::Lock(held)) = frontend.call(&root, lock(7)).await else { panic!("it is free") };
        let (waiter, request) = (frontend.clone(), lock(8));
        let waits = tokio::task::spawn_local(async move { waiter.call(&bob, request).await });
        while member.engine.borrow().stats().watchers == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        for _ in 0..4 {
            clock.now_ms.fetch_add(LIFE_MS / 2, Ordering::Relaxed);
            let reads = clock.reads.load(Ordering::Relaxed);
            while clock.reads.load(Ordering::Relaxed) == reads {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        assert_eq!(
            ask(&frontend, &root, "get l/7").await.err(),
            Some(Error::InvalidAuthToken),
            "the token was not used"
        );
        let root = login(&frontend, "root", "rootpw").await.expect("root");
        frontend.call(&root, Request::Unlock(UnlockRequest { key: held.key })).await.expect("unlocked");
        assert!(matches!(waits.await.expect("no panic"), Ok(Reply::Lock(_))));
    });
    member.stop();
}

/// Runs `test` on a member with JSON web tokens, on which root holds the lock `l` with lease 7 and bob waits for it
/// with lease 8. `test` gets the clock of the tokens, the context of root, and the call of bob.
fn with_jwt_waiter(test: impl AsyncFnOnce(Rc<Frontend>, &TestClock, Context, JoinHandle<Result<Reply, Error>>)) {
    let spec = "jwt,sign-method=ES256,ttl=1h,priv-key=../tests/keys/p256.pem";
    let clock = Arc::new(TestClock::default());
    let member =
        TestMember::with_tokens(Tokens::with_clock(spec.parse().expect("valid"), Duration::ZERO, clock.clone()));
    member.wait(async |frontend| {
        let [root, _] = users(&frontend).await;
        all(&frontend, &root, &["grant 7 600", "grant 8 600", "role grant r readwrite l/ l0"]).await;
        // The change of the role has outdated the tokens.
        let root = login(&frontend, "root", "rootpw").await.expect("root");
        let bob = login(&frontend, "bob", "bobpw").await.expect("bob");
        let lock = |lease| Request::Lock(LockRequest { name: "l".into(), lease });
        frontend.call(&root, lock(7)).await.expect("it is free");
        let (waiter, request) = (frontend.clone(), lock(8));
        let waits = tokio::task::spawn_local(async move { waiter.call(&bob, request).await });
        while member.engine.borrow().stats().watchers == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        test(frontend, &clock, root, waits).await;
    });
    member.stop();
}

#[test]
fn a_waiter_gets_the_lock_after_its_jwt_has_expired() {
    with_jwt_waiter(async |frontend, clock, root, waits| {
        clock.now_ms.store(2 * 3600 * 1000, Ordering::Relaxed);
        assert_eq!(ask(&frontend, &root, "get l/7").await.err(), Some(Error::InvalidAuthToken));
        // A login would not help: it takes the time for the new token from the real clock.
        let root = Context::from(daymark_core::request::Caller {
            certificate_name: Some("root".into()),
            ..Default::default()
        });
        all(&frontend, &root, &["del l/7"]).await;
        assert!(matches!(waits.await.expect("no panic"), Ok(Reply::Lock(_))));
    });
}

#[test]
fn a_waiter_with_an_outdated_jwt_leaves_no_key() {
    with_jwt_waiter(async |frontend, _, root, waits| {
        all(&frontend, &root, &["role add other"]).await;
        let root = login(&frontend, "root", "rootpw").await.expect("root");
        waits.abort();
        while !matches!(ask(&frontend, &root, "get l/8").await, Ok(Reply::Range(range)) if range.kvs.is_empty()) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
}

#[test]
fn a_waiter_that_has_lost_its_rights_gets_no_lock() {
    with_jwt_waiter(async |frontend, _, root, waits| {
        all(&frontend, &root, &["user revoke bob r"]).await;
        let root = login(&frontend, "root", "rootpw").await.expect("root");
        all(&frontend, &root, &["del l/7"]).await;
        assert_eq!(waits.await.expect("no panic").err(), Some(Error::PermissionDenied.inside()));
    });
}

/// Clients do not repeat a denied watch.
#[test]
fn a_watch_is_denied_only_if_its_caller_is_known() {
    let member = member();
    member.wait(async |frontend| {
        users(&frontend).await;
        let token = Some(Bytes::from_static(b"abcdefghijklmnop.99999999"));
        let waits = Context::from(daymark_core::request::Caller { token, ..Default::default() });
        let create = pb::WatchCreateRequest { key: "a".into(), ..Default::default() };
        let denied = frontend.admission.admit(&waits, create.clone()).await.map_err(Refusal::from);
        assert!(matches!(&denied, Err(Refusal::Denied(why)) if why.ends_with("invalid auth token")), "{denied:?}");
        // From here on, the member cannot know whether the token was committed, as without a quorum.
        frontend.shared.raft.stop().await;
        let undecided = frontend.admission.admit(&waits, create.clone()).await.map_err(Refusal::from);
        assert!(matches!(undecided, Err(Refusal::Unidentified(Error::Stopped))), "{undecided:?}");
    });
    member.stop();
}

/// A decoded request may need a hundred times the memory of its message, and these callers need no password.
#[test]
fn a_request_is_dropped_while_its_token_is_awaited() {
    let member = member();
    member.wait(async |frontend| {
        users(&frontend).await;
        let token = Some(Bytes::from_static(b"abcdefghijklmnop.99999999"));
        let waits = Context::from(daymark_core::request::Caller { token, ..Default::default() });
        let value = Bytes::from(vec![b'v'; 1000]);
        let put = pb::PutRequest { key: "k".into(), value: value.clone(), ..Default::default() };
        let mut call = Box::pin(frontend.call(&waits, Request::Put(put)));
        assert!((&mut call).now_or_never().is_none(), "it waits");
        assert!(value.is_unique());
    });
    member.stop();
}

/// The alarm NOSPACE refuses all writes until an operator disarms it, so a request without permission must not raise
/// it.
#[test]
fn only_a_permitted_request_raises_the_quota_alarm() {
    const QUOTA: usize = 1 << 20;
    let settings = Settings { bcrypt_cost: 4, quota_bytes: QUOTA as i64, ..Settings::default() };
    let member = TestMember::with_settings(settings);
    member.wait(async |frontend| {
        let [root, bob] = users(&frontend).await;
        let put = |key: String, bytes: usize| pb::PutRequest {
            key: key.into(),
            value: vec![0; bytes].into(),
            ..Default::default()
        };
        let op =
            |n: usize| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(format!("k{n}"), 0))) };
        let many = Request::Txn(pb::TxnRequest { success: (0..5000).map(op).collect(), ..Default::default() });
        let large = Request::Put(put("k".into(), QUOTA));
        let stranger = Context::default();
        for (who, request) in [(&stranger, &many), (&stranger, &large), (&bob, &large), (&root, &many)] {
            assert_eq!(frontend.call(who, request.clone()).await.err(), Some(Error::NoSpace));
        }
        assert!(frontend.shared.published.alarms.load().is_empty());
        all(&frontend, &root, &["put a 1"]).await;
        assert_eq!(frontend.call(&root, large).await.err(), Some(Error::NoSpace));
        assert_eq!(frontend.shared.published.alarms.load().len(), 1);
    });
    member.stop();
}

#[test]
fn passwords_are_never_stored_or_printed() {
    const SECRETS: [&str; 4] = ["correct-horse", "battery-staple", "in-spite-of-none", "never-right"];
    let member = member();
    member.wait(async |frontend| {
        let lines = [
            "user add root correct-horse",
            "user grant root root",
            "user add bob correct-horse",
            "user add cert in-spite-of-none no_password",
            "user passwd bob battery-staple",
            "user passwd cert in-spite-of-none",
            "auth enable",
        ];
        for line in lines {
            let request = language::request(line).expect("a request");
            let printed = format!("{request:?}");
            assert!(SECRETS.iter().all(|secret| !printed.contains(secret)), "{printed}");
            frontend.call(&Context::default(), request).await.expect(line);
        }
        assert_eq!(login(&frontend, "bob", "never-right").await.err(), Some(Error::AuthenticationFailed));
        let bob = login(&frontend, "bob", "battery-staple").await.expect("his password").caller;
        let token = String::from_utf8(bob.token.clone().expect("a token").to_vec()).expect("letters");
        assert!(!format!("{bob:?}").contains(&token), "{bob:?}");
    });
    let bytes = member.everything_written();
    let holds = |what: &str| bytes.windows(what.len()).any(|window| window == what.as_bytes());
    assert!(holds("auth/user/bob") && holds("$2a$04$"), "the test reads the right data");
    for secret in SECRETS {
        assert!(!holds(secret), "{secret}");
    }
    member.stop();
}

/// A faster refusal would reveal which users exist.
#[test]
fn a_login_of_an_unknown_user_takes_as_long_as_a_known_one() {
    // With the default bcrypt cost, a check takes some time.
    let member = TestMember::new();
    member.wait(async |frontend| {
        users(&frontend).await;
        let mut unknown = Box::pin(login(&frontend, "eve", "evepw"));
        assert!((&mut unknown).now_or_never().is_none());
        assert_eq!(unknown.await.err(), Some(Error::AuthenticationFailed));
        // Unknown users cannot fill the whole queue.
        let crowd = join_all((0..100).map(|_| login(&frontend, "eve", "evepw")));
        let (crowd, bob) = futures_util::future::join(crowd, login(&frontend, "bob", "bobpw")).await;
        assert!(bob.is_ok());
        assert!(crowd.iter().all(Result::is_err));
    });
    member.stop();
}

/// A change that one net thread has acknowledged is valid for all later requests.
#[test]
fn changed_permissions_are_valid_from_the_reply_on() {
    let member = member();
    member.wait(async |frontend| {
        let [root, bob] = users(&frontend).await;
        for round in 0..20 {
            let key = format!("own/{round}");
            assert_eq!(ask(&frontend, &bob, &format!("put {key} 1")).await.err(), Some(Error::PermissionDenied));
            all(&frontend, &root, &[&format!("role grant r readwrite {key}")]).await;
            all(&frontend, &bob, &[&format!("put {key} 1"), &format!("get {key}")]).await;
            all(&frontend, &root, &[&format!("role revoke r {key}")]).await;
            assert_eq!(ask(&frontend, &bob, &format!("get {key}")).await.err(), Some(Error::PermissionDenied));
        }
        let entries = frontend.shared.published.applied_index();
        let refused = (0..50).map(|_| ask(&frontend, &bob, "put own/0 1"));
        assert!(join_all(refused).await.iter().all(|answer| answer.as_ref().err() == Some(&Error::PermissionDenied)));
        assert_eq!(frontend.shared.published.applied_index(), entries, "a refused write takes no log entry");
    });
    member.stop();
}

/// Another member may have acknowledged them already.
#[test]
fn committed_permissions_are_valid_before_they_are_applied() {
    let member = leases::member_with_learner();
    member.wait(async |frontend| {
        let [root, bob] = users(&frontend).await;
        all(&frontend, &root, &["grant 7 600"]).await;
        let request = |line| language::request(line).expect("a request");
        for (change, refusal) in
            [("user grant bob root", Error::MemberNotFound), ("user revoke bob root", Error::PermissionDenied)]
        {
            member.hold_request(root.clone(), request(change)).await;
            let mut removal = Box::pin(ask(&frontend, &bob, "member_remove 4d"));
            assert!((&mut removal).now_or_never().is_none());
            member.release_apply();
            assert_eq!(removal.await.err(), Some(refusal), "{change}");
        }

        member.hold_request(root.clone(), request("role grant r readwrite l/ l0")).await;
        let mut lock = Box::pin(frontend.call(&bob, Request::Lock(LockRequest { name: "l".into(), lease: 7 })));
        assert!((&mut lock).now_or_never().is_none());
        member.release_apply();
        assert!(matches!(lock.await, Ok(Reply::Lock(_))));

        // The key of the lock is attached to this lease.
        member.hold_request(root.clone(), request("role revoke r l/ l0")).await;
        let mut keys = Box::pin(ask(&frontend, &bob, "ttl 7 keys"));
        assert!((&mut keys).now_or_never().is_none());
        member.release_apply();
        assert_eq!(keys.await.err(), Some(Error::PermissionDenied));
    });
    member.stop();
}

/// The member that has forwarded the request may have old permissions.
#[test]
fn the_leader_checks_permissions_for_membership_changes() {
    let member = leases::member_with_learner();
    member.wait(async |frontend| {
        users(&frontend).await;
        let user = |name: &'static str| Some(Identity { user: name.into(), auth_revision: 1 });
        for (caller, refusal) in [
            (None, Error::UserNameEmpty),
            (user("bob"), Error::PermissionDenied),
            (user("root"), Error::MemberNotFound),
        ] {
            let removed = frontend.cluster.lead_change(caller.as_ref(), &Change::Remove { id: 0x4d }).await;
            assert_eq!(removed, Err(refusal), "{caller:?}");
        }
    });
    member.stop();
}

/// An alarm is reported before a missing permission.
#[test]
fn refused_writes_take_no_log_entry() {
    let member = member();
    member.wait(async |frontend| {
        let [root, bob] = users(&frontend).await;
        let stranger = Context::default();
        let (nobody, denied) = (Error::UserNameEmpty, Error::PermissionDenied);
        for (alarm, put, delete) in [
            (None, [&nobody, &denied], [&nobody, &denied]),
            (Some("nospace"), [&Error::NoSpace; 2], [&nobody, &denied]),
            (Some("corrupt"), [&Error::Corrupt; 2], [&Error::Corrupt; 2]),
        ] {
            if let Some(alarm) = alarm {
                all(&frontend, &root, &[&format!("alarm activate {alarm} 1")]).await;
            }
            let entries = frontend.shared.published.applied_index();
            for (line, refusals) in [
                ("put a 1", put),
                ("txn [ ] { txn [ ] { put a 1 } { } } { }", put),
                ("del a", delete),
                ("txn [ ] { del a } { }", delete),
            ] {
                for (who, refusal) in [&stranger, &bob].into_iter().zip(refusals) {
                    assert_eq!(
                        ask(&frontend, who, line).await.err().as_ref(),
                        Some(refusal),
                        "{line}, alarm {alarm:?}"
                    );
                }
            }
            let hollow = ask(&frontend, &stranger, "txn [ ] { txn [ ] { } { } } { }").await;
            assert_eq!(hollow.err().as_ref(), Some(delete[0]));
            assert_eq!(frontend.shared.published.applied_index(), entries, "alarm {alarm:?}");
        }
    });
    member.stop();
}

/// Apply refuses a command if the permission was revoked after the front end had checked it.
#[test]
fn apply_checks_permissions_again() {
    let member = member();
    member.wait(async |frontend| {
        let [root, bob] = users(&frontend).await;
        all(&frontend, &root, &["role grant r readwrite k", "put k 1"]).await;
        // Both commands are in one batch, the change first.
        let change = ask(&frontend, &root, "role revoke r k");
        let write = ask(&frontend, &bob, "put k 2");
        let (changed, written) = futures_util::future::join(change, write).await;
        assert!(changed.is_ok());
        assert_eq!(written.err(), Some(Error::OldAuthRevision));
        match ask(&frontend, &root, "get k").await {
            Ok(Reply::Range(range)) => assert_eq!(range.kvs[0].value, "1"),
            other => panic!("{other:?}"),
        }
    });
    member.stop();
}
