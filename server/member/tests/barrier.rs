//! Every linearizable read waits until its member has applied what is committed. Another member may have acknowledged
//! that already.

use daymark_core::request::Context;
use futures_util::FutureExt;

use crate::{language, leases};

/// Each write changes the reply to the read beside it.
const WRITES_AND_READS: [(&str, &str); 11] = [
    ("put a 1", "get a"),
    ("put a 2", "txn [ ] { get a } { }"),
    ("put a 3", "txn [ value a = 3 ] { get b } { }"),
    ("put a 4", "txn [ ] { get b serializable ; get a } { }"),
    ("put a 5", "txn [ ] { txn [ ] { get a } { } } { }"),
    ("grant 7 600", "ttl 7 keys"),
    ("role add r", "role list"),
    ("role grant r read a", "role get r"),
    ("user add bob - no_password", "user list"),
    ("user grant bob r", "user get bob"),
    ("role add s", "auth status"),
];

#[test]
fn every_kind_of_read_waits_for_a_committed_write() {
    let member = leases::member_with_learner();
    member.wait(async |frontend| {
        let (context, request) = (Context::default(), |line| language::request(line).expect("a request"));
        for (write, read) in WRITES_AND_READS {
            let before = frontend.call(&context, request(read)).await.map(|reply| language::reply(&reply));
            member.hold_request(context.clone(), request(write)).await;
            let mut reading = Box::pin(frontend.call(&context, request(read)));
            assert!((&mut reading).now_or_never().is_none(), "`{read}` does not wait");
            member.release_apply();
            assert_ne!(reading.await.map(|reply| language::reply(&reply)), before, "`{read}` misses `{write}`");
        }
    });
    member.stop();
}
