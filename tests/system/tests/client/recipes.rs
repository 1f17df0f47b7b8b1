//! Transactions, the registry and mirrors, with lost and delayed requests.

use std::{
    cell::Cell,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use daymark_client::{
    Client, Config, Controller, Error, Namespace, Next,
    api::etcdserverpb::{RangeRequest, kv_client::KvClient},
};
use daymark_tests::{
    command::{Run, daymark},
    process::Program,
    wait::eventually_async,
};
use futures_util::future::join_all;

use super::{LONG, client_behind_link, members, pairs, raise_no_space, restore, run, set};
use crate::link::Link;

against_both!(
    a_transaction_sees_one_revision_and_its_writes,
    a_transaction_happens_once_without_an_answer,
    a_transaction_knows_its_outcome_without_space,
    a_channel_follows_the_instances,
    a_registration_survives_the_loss_of_its_first_lease,
    a_mirror_resumes_and_repairs_its_copy,
    controllers_and_mirrors_wait_for_space,
);

/// Adds 1 to a counter, and returns the new value.
async fn count(namespace: &Namespace) -> Result<u32, Error> {
    let counted = namespace.stm(async |tx| {
        let next = tx.get_json::<u32>("counter").await?.unwrap_or(0) + 1;
        tx.put_json("counter", &next)?;
        Ok(next)
    });
    counted.await
}

async fn a_transaction_sees_one_revision_and_its_writes(program: Program) {
    let cluster = members(&program, 1).start();
    let client = cluster.client();
    let mut counts: Vec<_> = join_all((0..20).map(|_| count(&client))).await.into_iter().flatten().collect();
    counts.sort_unstable();
    assert!(counts.into_iter().eq(1..=20));

    let attempts = Cell::new(0);
    let moved = client.stm(async |tx| {
        let first = tx.get("k/a").await?;
        if attempts.replace(attempts.get() + 1) == 0 {
            client.put("k/a", "1").and(client.put("k/b", "1")).await?;
        }
        assert_eq!(tx.get("k/b").await?, first);
        tx.delete("k/a");
        tx.put("k/c", first.unwrap_or_default());
        assert_eq!(tx.get("k/a").await?, None);
        Ok(())
    });
    moved.await.unwrap();
    let failed = client.stm(async |tx| {
        tx.delete("k/b");
        tx.get_json::<String>("k/c").await
    });
    assert!(matches!(failed.await, Err(Error::InvalidValue { .. })));
    assert_eq!((attempts.get(), pairs(&client, "k/").await), (2, vec!["k/b=1".to_owned(), "k/c=1".to_owned()]));

    client.delete_prefix(".stm/").await.unwrap();
    assert_eq!(count(&client).await.unwrap(), 21, "deleted markers are replaced");
}

async fn a_transaction_happens_once_without_an_answer(program: Program) {
    let cluster = members(&program, 1).start();
    let ((far, link), near) = (client_behind_link(&cluster), cluster.client());
    let lost = link.lose_answer("committed");
    assert_eq!(count(&far).await.unwrap(), 1);
    lost.await;

    // The transaction reads nothing, so only its marker can stop the delayed commit.
    let delayed = link.delay_write("committed");
    far.stm(async |tx| tx.put_json("blind", &1)).await.unwrap();
    delayed.deliver().await;
    assert_eq!(near.get("blind").await.unwrap().unwrap().version, 1);
    assert_eq!(pairs(&near, ".stm/").await.len(), 1, "one marker serves all");

    // Without its marker, the outcome cannot be known.
    near.delete_prefix(".stm/").await.unwrap();
    link.lose_answer("committed");
    let outcome = count(&far).await;
    assert!(matches!(outcome, Err(Error::OutcomeUnknown(_))), "{outcome:?}");

    // The same holds for the first commit of a new marker, if the marker is deleted right after it.
    let outcome = count_without_answer(&far, &link, async { near.delete_prefix(".stm/").await.unwrap() }).await;
    assert!(matches!(outcome, Err(Error::OutcomeUnknown(_))), "{outcome:?}");
    assert_eq!(pairs(&near, "counter").await, ["counter=2"]);

    // If the first write of a marker has no answer, another marker takes its place.
    let lost = link.lose_answer("unused");
    assert_eq!(count(&far).await.unwrap(), 3);
    lost.await;
}

/// Loses the answer to the commit of [`count`], and runs `meanwhile` before the client can ask for the outcome.
async fn count_without_answer(far: &Namespace, link: &Link, meanwhile: impl Future) -> Result<u32, Error> {
    let (lost, mut counting) = (link.lose_answer("committed"), pin!(count(far)));
    tokio::select! {
        biased;
        () = lost => {}
        outcome = &mut counting => panic!("the commit has no answer yet: {outcome:?}"),
    }
    meanwhile.await;
    counting.await
}

async fn a_transaction_knows_its_outcome_without_space(program: Program) {
    let cluster = members(&program, 1).start();
    let (far, link) = client_behind_link(&cluster);
    assert_eq!(count_without_answer(&far, &link, raise_no_space(&cluster)).await.unwrap(), 1);
    let outcome = count(&far).await;
    assert!(matches!(outcome, Err(Error::NoSpace)), "the marker still tells of the first commit: {outcome:?}");
    assert_eq!(pairs(&far, "counter").await, ["counter=1"]);
}

/// Only Daymark has the commands for snapshots in the binary of the server.
#[tokio::test]
async fn a_restored_marker_confirms_no_later_transaction() {
    run(Program::daymark(), async |program| {
        let mut cluster = members(&program, 1).start();
        let (far, link) = client_behind_link(&cluster);
        count(&far).await.unwrap();
        let snapshot = cluster.data_dir(0).with_extension("db").display().to_string();
        daymark(&["snapshot", "save", &snapshot, "--endpoints", &cluster.endpoint(0)]).run().expect(0, &[]);
        count(&far).await.unwrap();
        restore(&mut cluster, &snapshot, &[]).await;
        link.lose_answer("committed");
        let outcome = count(&far).await;
        assert!(matches!(outcome, Err(Error::OutcomeUnknown(_))), "{outcome:?}");
        assert_eq!(count(&far).await.unwrap(), 2);
    })
    .await;
}

async fn a_channel_follows_the_instances(program: Program) {
    // Each instance is a server with another value of the same key.
    let [first, second] = [(); 2].map(|()| members(&program, 1).start());
    let client = first.client();
    set(&client, "name", "first").await;
    set(&second.client(), "name", "second").await;
    let service = client.service("web").await.unwrap();
    let mut kv = KvClient::new(service.channel());
    let mut ask = async || {
        let answer = kv.range(RangeRequest { key: "name".into(), ..Default::default() }).await.unwrap();
        answer.into_inner().kvs.remove(0).value
    };
    let old = client.register("web", &first.endpoint(0), LONG).await.unwrap();
    assert_eq!(ask().await, "first");
    let new = client.register("web", &second.endpoint(0), LONG).await.unwrap();
    eventually_async("the new instance gets calls", async || ask().await == "second").await;
    old.close().await.unwrap();
    let mut in_a_row = 0;
    eventually_async("the old instance gets no calls", async || {
        in_a_row = if ask().await == "second" { in_a_row + 1 } else { 0 };
        in_a_row == 20
    })
    .await;
    assert_eq!(service.addresses(), [second.endpoint(0)]);

    let lease = client.list("web/").await.unwrap()[0].lease.unwrap();
    client.lease().revoke(lease).await.unwrap();
    eventually_async("it has registered again", async || {
        pairs(&client, "web/").await.len() == 1 && new.is_registered()
    })
    .await;
    drop(new);
    eventually_async("the dropped instance is gone", async || service.addresses().is_empty()).await;
}

/// The lease of a process that is paused during its first put ends in the same way.
async fn a_registration_survives_the_loss_of_its_first_lease(program: Program) {
    let cluster = members(&program, 1).start();
    let (direct, link) = (cluster.client(), Link::to(&cluster.endpoint(0)).unwrap());
    let pause = Duration::from_secs(3);
    let client =
        Client::new(Config { backoff_min: pause, backoff_max: pause, ..Config::new([link.endpoint()]) }).unwrap();
    let lost = link.lose_answer("web/a:1");
    let mut registering = pin!(client.register("web", "a:1", LONG));
    tokio::select! {
        biased;
        () = lost => {}
        _ = &mut registering => panic!("the put has no answer yet"),
    }
    let lease = async || direct.get("web/a:1").await.unwrap().and_then(|entry| entry.lease);
    eventually_async("the put is executed", async || lease().await.is_some()).await;
    let first = lease().await.unwrap();
    direct.lease().revoke(first).await.unwrap();
    let _registration = registering.await.unwrap();
    assert!(lease().await.is_some_and(|second| second != first));
}

async fn a_mirror_resumes_and_repairs_its_copy(program: Program) {
    let [from, to] = [(); 2].map(|()| members(&program, 1).start());
    let (source, copy) = (from.client(), to.client().namespace("copy/"));
    let (target, link) = client_behind_link(&to);
    let start = || tokio::spawn(source.mirror("k/", &target.namespace("copy/")));
    let equal = async || {
        eventually_async("both are equal", async || pairs(&source, "k/").await == pairs(&copy, "k/").await).await
    };
    for part in 0..3 {
        (0..100)
            .map(|n| source.put(format!("k/many/{part}/{n}"), ""))
            .reduce(|all, put| all.and(put))
            .unwrap()
            .await
            .unwrap();
    }
    set(&source, "k/stays", "").await;
    set(&copy, "k/stale", "").await;
    set(&copy, "other", "").await;
    let mirror = start();
    equal().await;
    assert_eq!(source.delete_prefix("k/many/").await.unwrap().deleted, 300);
    equal().await;

    let (lost, delayed) = (link.lose_answer("lost-answer"), link.delay_write("delayed"));
    for value in ["lost-answer", "delayed"] {
        set(&source, "k/a", value).await;
        equal().await;
    }
    set(&source, "k/a", "newer").await;
    equal().await;
    tokio::join!(lost, delayed.deliver());
    mirror.abort();
    for value in ["1", "2"] {
        set(&source, "k/a", value).await;
    }
    let mirror = start();
    equal().await;
    assert_eq!(copy.get("k/a").await.unwrap().unwrap().version, 5, "each change is applied once");

    mirror.abort();
    source.delete("k/a").await.unwrap();
    source.kv().compact(set(&source, "k/b", "").await, true).await.unwrap();
    let mirror = start();
    equal().await;
    assert!(!mirror.is_finished() && copy.get("other").await.unwrap().is_some());
}

async fn controllers_and_mirrors_wait_for_space(program: Program) {
    let cluster = members(&program, 1).start();
    let client = cluster.client();
    set(&client, "apps/a", "1").await;
    let alarm = raise_no_space(&cluster).await;
    let refusals = [(); 2].map(|()| Arc::new(AtomicU32::new(0)));
    let [of_controller, of_mirror] = refusals.clone().map(|refusals| {
        client.on_call(move |call| {
            refusals.fetch_add(u32::from(matches!(call.error, Some(Error::NoSpace))), Ordering::Relaxed);
        })
    });
    let apps = of_controller.store("apps/").await.unwrap();
    let controller = Controller::new(&apps).elect("c", "me", LONG).run(async |app, client| {
        client.put("done", &app.value).await?;
        Ok(Next::OnChange)
    });
    let script = async {
        eventually_async("both try again", async || refusals.iter().all(|count| count.load(Ordering::Relaxed) >= 2))
            .await;
        client.maintenance().alarm_disarm(alarm).await.unwrap();
        eventually_async("the controller works", async || pairs(&client, "done").await == ["done=1"]).await;
        eventually_async("the mirror works", async || pairs(&client, "copy/apps/").await == ["copy/apps/a=1"]).await;
    };
    let mirror = client.mirror("apps/", &of_mirror.namespace("copy/"));
    tokio::select! {
        ended = controller => panic!("the controller has ended: {ended:?}"),
        ended = mirror => panic!("the mirror has ended: {ended:?}"),
        () = script => {}
    }
}
