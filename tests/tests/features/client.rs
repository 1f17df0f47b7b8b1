//! The client library against a real member: locks, elections, caches, transactions and feeds.

use std::time::Duration;

use daymark_client::Error;
use daymark_tests::wait::eventually_async;

use super::members;

const SESSION_TTL: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn a_lock_passes_to_the_client_that_waits() {
    let cluster = members(1).start();
    let client = cluster.client();
    let session = client.session(SESSION_TTL).await.unwrap();
    let held = session.lock("door").await.unwrap();
    // The server's lock service shares the queue with the library.
    let lease = client.lease().grant(3600, 0).await.unwrap().id;
    let service = client.lock();
    let waiter = tokio::spawn(async move { service.lock("door", lease).await });
    let queued = async || client.list("door/").await.unwrap().entries.len();
    eventually_async("the waiter is queued", async || queued().await == 2).await;
    assert!(!waiter.is_finished());
    held.release().await;
    client.lock().unlock(waiter.await.unwrap().unwrap().key).await.unwrap();
    assert_eq!(queued().await, 0);
}

#[tokio::test]
async fn an_election_fences_the_former_leader() {
    let cluster = members(1).start();
    let client = cluster.client();
    let first = client.session(SESSION_TTL).await.unwrap();
    let second = client.session(SESSION_TTL).await.unwrap();
    let old_term = first.lead("scheduler", "first").await.unwrap();
    let candidate = tokio::spawn(second.lead("scheduler", "second"));
    assert_eq!(client.leader("scheduler").await.unwrap().unwrap().value, "first");

    client.lease().revoke(first.id()).await.unwrap();
    let new_term = candidate.await.unwrap().unwrap();
    assert_eq!(client.leader("scheduler").await.unwrap().unwrap().value, "second");
    client.put("plan", "new").only_while(&new_term).await.unwrap();
    assert!(matches!(client.put("plan", "old").only_while(&old_term).await, Err(Error::TermOver)));
}

#[tokio::test]
async fn a_store_and_a_feed_resume_after_a_restart() {
    let mut cluster = members(1).start();
    let client = cluster.client();
    client.put_json("jobs/count", &1).await.unwrap();
    let store = client.store("jobs/").json::<u32>().await.unwrap();
    let mut feed = client.feed("worker", "jobs/").await.unwrap();

    cluster.terminate_async(0).await;
    cluster.start(0);
    let writer = cluster.client();
    writer
        .stm(async |tx| tx.put_json("jobs/count", &(tx.get_json("jobs/count").await?.unwrap_or(0) + 1)))
        .await
        .unwrap();
    eventually_async("the store has the change", async || store.entries()[0].value == 2).await;
    assert_eq!(feed.next().await.unwrap().events[0].entry.as_ref().unwrap().value, "2");
}
