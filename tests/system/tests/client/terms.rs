//! Sessions, locks, elections and controllers: one holder at a time, and no write by a former one.

use std::{
    cell::RefCell,
    time::{Duration, Instant},
};

use daymark_client::{Controller, Error, Key, Next};
use daymark_tests::{process::Program, retry, wait::eventually_async};
use futures_util::future::join_all;
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::{LONG, client_behind_link, connect, isolation::PeerLinks, members, pairs, set, stays_pending};
use crate::link::Link;

against_both!(
    a_lock_has_one_holder_and_serves_in_order,
    a_former_leader_writes_nothing,
    a_session_ends_without_renewals,
    a_delayed_campaign_does_not_block_the_queue,
    a_candidate_leaves_a_member_without_peers,
    a_controller_retries_and_ends_gracefully,
);

async fn a_lock_has_one_holder_and_serves_in_order(program: Program) {
    let cluster = members(&program, 1).start();
    let client = cluster.client();
    let queued = async |count| {
        eventually_async("the candidates are queued", async || pairs(&client, "l/").await.len() == count).await
    };
    let session = client.session(LONG).await.unwrap();
    let first = session.lead("l", "first").await.unwrap();
    let impatient = tokio::spawn(session.lock("l"));
    queued(2).await;
    let mut second = tokio::spawn(session.lead("l", "second"));
    queued(3).await;
    let (lock, lease) = (client.lock(), client.lease().grant(300, 0).await.unwrap().id);
    let mut by_server = tokio::spawn(async move { lock.lock("l", lease).await });
    queued(4).await;
    impatient.abort();
    queued(3).await;
    assert!(stays_pending(&mut second).await);
    assert_eq!(client.leader("l").await.unwrap().unwrap().value, "first");
    let token = first.token();
    first.release().await;
    let second = second.await.unwrap().unwrap();
    assert!(second.token() > token && !second.has_ended());
    assert!(stays_pending(&mut by_server).await);
    let waiting = tokio::spawn(session.lock("l"));
    session.close().await.unwrap();
    assert!(second.has_ended() && matches!(waiting.await.unwrap(), Err(Error::LeaseGone)));
    client.lock().unlock(by_server.await.unwrap().unwrap().key).await.unwrap();
    assert_eq!(client.leader("l").await.unwrap(), None);
}

async fn a_former_leader_writes_nothing(program: Program) {
    let cluster = members(&program, 1).start();
    let ((far, link), near) = (client_behind_link(&cluster), cluster.client());
    let term = far.session(LONG).await.unwrap().lead("e", "far").await.unwrap();
    let fenced = near.fenced(&term).namespace("k/");
    fenced.put("a", "1").await.unwrap();
    // The leader cannot learn that its term is over, so only the cluster can refuse its writes.
    link.cut();
    near.delete_prefix("e/").await.unwrap();
    let _successor = near.session(LONG).await.unwrap().lead("e", "near").await.unwrap();
    assert!(matches!(fenced.put("a", "2").if_absent().await, Err(Error::TermOver)));
    assert!(matches!(near.delete("k/a").only_while(&term).await, Err(Error::TermOver)));
    assert!(matches!(near.put("k/b", "2").and(fenced.delete("a")).await, Err(Error::TermOver)));
    assert!(matches!(fenced.stm(async |tx| tx.put_json("a", &2)).await, Err(Error::TermOver)));
    assert!(!term.has_ended());
    assert_eq!(pairs(&near, "k/").await, ["k/a=1"]);
    link.restore();
    term.ended().await;
}

async fn a_session_ends_without_renewals(program: Program) {
    let cluster = members(&program, 1).start();
    let ((far, link), near) = (client_behind_link(&cluster), cluster.client());
    let (session, dropped) = (far.session(Duration::from_secs(6)).await.unwrap(), far.session(LONG).await.unwrap());
    far.put("k/kept", "").lease(&session).and(far.put("k/dropped", "").lease(&dropped)).await.unwrap();
    let term = session.lock("l").await.unwrap();
    drop(dropped);
    assert!(tokio::time::timeout(Duration::from_secs(7), session.ended()).await.is_err(), "it outlives its TTL");
    eventually_async("the dropped session is revoked", async || pairs(&near, "k/").await == ["k/kept="]).await;
    link.cut();
    let _successor = near.session(LONG).await.unwrap().lock("l").await.unwrap();
    assert!(term.has_ended() && session.has_ended());
    assert!(pairs(&near, "k/").await.is_empty());
}

async fn a_delayed_campaign_does_not_block_the_queue(program: Program) {
    let cluster = members(&program, 1).start();
    let ((far, link), near) = (client_behind_link(&cluster), cluster.client());
    let session = far.session(LONG).await.unwrap();
    let lost = link.lose_answer("other-lock/");
    session.lock("other-lock").await.unwrap().release().await;
    lost.await;
    let delayed = link.delay_write("the-lock/");
    session.lock("the-lock").await.unwrap().release().await;
    let mut events = near.events("the-lock/", near.list("the-lock/").await.unwrap().revision);
    delayed.deliver().await;
    assert!(events.next().await.unwrap()[0].entry.is_some(), "the delayed write creates the key again");
    let _next = near.session(LONG).await.unwrap().lock("the-lock").await.unwrap();
    assert!(!session.has_ended());
}

async fn a_candidate_leaves_a_member_without_peers(program: Program) {
    // A loaded machine may delay one try.
    retry::timing_async("a_candidate_leaves_a_member_without_peers", async || {
        let time = elect_beside_an_isolated_member(&program).await;
        println!("all candidates lead after {time:?}");
        if time < Duration::from_secs(5) { Ok(()) } else { Err(format!("the elections took {time:?}, not under 5 s")) }
    })
    .await;
}

/// Returns the time from the end of the old terms to the beginning of the last new one.
async fn elect_beside_an_isolated_member(program: &Program) -> Duration {
    let (mut cluster, peer_links) = PeerLinks::start(members(program, 3));
    let faulty = cluster.follower().await;
    let healthy = connect([cluster.endpoint((faulty + 1) % 3)]);
    let link = Link::to(&cluster.endpoint((faulty + 1) % 3)).unwrap();
    let leader = link.client().session(LONG).await.unwrap();
    // Three elections with each order of the endpoints, so that one candidate watches at each member.
    let (mut terms, mut candidates) = (Vec::new(), Vec::new());
    for first in 0..3 {
        let (name, client) = (format!("e/{first}"), connect((0..3).map(|next| cluster.endpoint((first + next) % 3))));
        terms.push(leader.lead(&name, "old").await.unwrap());
        candidates.push(tokio::spawn(client.session(LONG).await.unwrap().lead(name, "new")));
    }
    eventually_async("the candidates are queued", async || pairs(&healthy, "e/").await.len() == 6).await;
    assert!(stays_pending(&mut candidates[0]).await);
    peer_links.isolate(&cluster, faulty);
    // The old leader does not resign, so only the cluster can refuse its writes below.
    link.cut();
    let begun = Instant::now();
    healthy.lease().revoke(leader.id()).await.unwrap();
    let successors: Vec<_> = join_all(candidates).await.into_iter().map(|term| term.unwrap().unwrap()).collect();
    let time = begun.elapsed();

    // The member has missed the change of leaders.
    peer_links.rejoin(&mut cluster, faulty).await;
    let returned = connect([cluster.endpoint(faulty)]);
    for (old, new) in terms.iter().zip(&successors) {
        returned.put("plan", "new").only_while(new).await.unwrap();
        assert!(matches!(returned.put("plan", "old").only_while(old).await, Err(Error::TermOver)));
        assert!(!old.has_ended() && !new.has_ended());
    }
    time
}

async fn a_controller_retries_and_ends_gracefully(program: Program) {
    let cluster = members(&program, 1).start();
    let client = cluster.client();
    set(&client, "apps/a", "1").await;
    let (apps, nodes) = (client.store("apps/").json::<u32>().await.unwrap(), client.store("nodes/").await.unwrap());
    let ((stop, stopped), (tell, mut calls)) = (oneshot::channel::<()>(), mpsc::unbounded_channel());
    let (permits, outcomes) = (Semaphore::new(0), RefCell::new(vec![Ok(Next::After(Duration::ZERO)), Err("no")]));
    let controller = Controller::new(&apps).also(&nodes, |node| [Key::new(&node.value)]).workers(2);
    let controller = controller.elect("c", "me", LONG).until(stopped).run(async |app, client| {
        tell.send((format!("{}={}", app.key, app.value), client.token())).unwrap();
        permits.acquire().await?.forget();
        client.put("last", app.value.to_string()).await?;
        Ok(outcomes.borrow_mut().pop().unwrap_or(Ok(Next::OnChange))?)
    });
    let script = async {
        permits.add_permits(3);
        for why in ["the start", "the failure", "the timer"] {
            assert_eq!(calls.recv().await.unwrap().0, "apps/a=1", "after {why}");
        }
        assert!(stays_pending(calls.recv()).await);
        set(&client, "nodes/1", "apps/a").await;
        let (call, token) = calls.recv().await.unwrap();
        assert_eq!(call, "apps/a=1");
        // The call is still running. Its key waits for it, and another key does not.
        for (key, value) in [("apps/a", "2"), ("apps/a", "3"), ("apps/b", "4")] {
            set(&client, key, value).await;
        }
        assert_eq!(calls.recv().await.unwrap().0, "apps/b=4");
        set(&client, "apps/c", "5").await;
        assert!(stays_pending(calls.recv()).await, "there are two workers");

        client.delete("apps/b").and(client.delete("apps/c")).and(client.delete_prefix("c/")).await.unwrap();
        let (call, next_token) = calls.recv().await.unwrap();
        assert!(call == "apps/a=3" && next_token > token, "a new term begins with the newest entries");
        stop.send(()).unwrap();
        assert!(stays_pending(calls.recv()).await);
        permits.add_permits(1);
    };
    let (ended, ()) = tokio::join!(controller, script);
    ended.unwrap();
    assert_eq!(pairs(&client, "last").await, ["last=3"], "the running call has finished");
    assert_eq!(client.leader("c").await.unwrap(), None);
}

/// It is compiled and never run.
#[expect(dead_code)]
fn controllers_and_transactions_can_be_spawned(apps: daymark_client::Store<u32>) {
    tokio::spawn(Controller::new(&apps).elect("c", "me", LONG).run(|app, client| async move {
        client.stm(async |tx| tx.put_json(&app.key, &tx.get_json::<u32>("n").await?)).await?;
        Ok(Next::OnChange)
    }));
}
