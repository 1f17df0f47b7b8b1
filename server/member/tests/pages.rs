//! Reads a list in pages, as clients do that cannot hold all of it. Each page counts the keys from its first one on, at
//! the revision of the first page, no matter what is written meanwhile.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_core::request::{Context, Reply, Request};
use daymark_member::frontend::Frontend;

use crate::member::{TestMember, long_timeout};

async fn call(frontend: &Rc<Frontend>, request: Request) -> Reply {
    frontend.call(&Context::default(), request).await.expect("an answer").into_whole().await.expect("its pairs")
}

fn key(number: usize) -> Bytes {
    format!("k{number:04}").into()
}

async fn put(frontend: &Rc<Frontend>, number: usize, bytes: usize) {
    let put = pb::PutRequest { key: key(number), value: vec![b'v'; bytes].into(), ..Default::default() };
    call(frontend, Request::Put(put)).await;
}

/// Reads all pages of `limit` pairs at `revision`; 0 means the revision of the first page. Runs `meanwhile` between
/// them.
async fn list(
    frontend: &Rc<Frontend>,
    limit: i64,
    revision: i64,
    meanwhile: impl AsyncFn(usize),
) -> BTreeMap<Bytes, usize> {
    let (mut found, mut counts, mut pages) = (BTreeMap::new(), Vec::new(), 0);
    let mut request =
        pb::RangeRequest { key: "k".into(), range_end: "l".into(), limit, revision, ..Default::default() };
    loop {
        let Reply::Range(page) = call(frontend, Request::Range(request.clone())).await else { panic!("a range") };
        counts.push((found.len() as i64, page.count));
        assert!(page.kvs.len() as i64 <= limit && page.more == (page.count > page.kvs.len() as i64));
        if revision == 0 && request.revision == 0 {
            request.revision = page.header.expect("a header").revision;
        }
        found.extend(page.kvs.iter().map(|kv| (kv.key.clone(), kv.value.len())));
        if !page.more {
            break;
        }
        request.key = [&page.kvs.last().expect("a last one").key[..], &[0]].concat().into();
        meanwhile(pages).await;
        pages += 1;
    }
    for (before, count) in counts {
        assert_eq!(before + count, found.len() as i64, "a page counts its own keys and all later ones");
    }
    found
}

#[test]
fn each_page_counts_the_remaining_keys() {
    let member = TestMember::with_settings(long_timeout());
    member.wait(async |frontend| {
        // A page of small values is read at once, a page of large values in pieces.
        for bytes in [10, 9_000] {
            let mut expected = BTreeMap::new();
            for number in (0..60).step_by(2) {
                put(&frontend, number, bytes + number).await;
                expected.insert(key(number), bytes + number);
            }
            let Reply::Range(now) =
                call(&frontend, Request::Range(pb::RangeRequest { key: "k".into(), ..Default::default() })).await
            else {
                panic!("a range")
            };
            let before = now.header.expect("a header").revision;
            let change = async |page: usize| {
                put(&frontend, 2 * page + 1, 5).await;
                let gone = pb::DeleteRangeRequest { key: key(58 - 2 * (page % 20)), ..Default::default() };
                call(&frontend, Request::DeleteRange(gone)).await;
            };
            for limit in [1, 3, 7, 29, 30] {
                assert_eq!(list(&frontend, limit, before, change).await, expected, "of {limit}");
                let now = list(&frontend, limit, 0, async |_| ()).await;
                assert_eq!(list(&frontend, limit, 0, change).await, now, "of {limit}");
            }
            let all = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
            call(&frontend, Request::DeleteRange(all)).await;
        }
    });
    member.stop();
}
