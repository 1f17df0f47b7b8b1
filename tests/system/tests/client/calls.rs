//! Reads and writes: their answers, their errors, and what a faulty member costs.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use daymark_client::{Client, Config, Error, KeyRange, auth::Access};
use daymark_tests::{process::Program, wait::eventually_async};

use super::{LONG, client_behind_link, connect, members, pairs, set, stays_pending};

against_both!(
    calls_are_values_with_conditions,
    a_list_has_one_revision_in_all_pages,
    errors_can_be_told_apart,
    a_lost_answer_is_an_unknown_outcome,
    a_frozen_member_costs_one_slow_call,
);

async fn calls_are_values_with_conditions(program: Program) {
    let cluster = members(&program, 1).start();
    let (client, methods) = (cluster.client(), Arc::new(Mutex::new(Vec::new())));
    let seen = methods.clone();
    let team = client.namespace("team/").on_call(move |call| seen.lock().unwrap().push(call.method));
    let name = String::from("a");
    let (first, other) = (team.put(&name, b"1").if_absent(), team.put(vec![0xff, 0], &name));
    drop(name);
    let first = tokio::spawn(first).await.unwrap().unwrap();
    other.await.unwrap();
    let (entry, missing) = tokio::try_join!(team.get("a").json::<u32>(), team.get("b")).unwrap();
    assert_eq!(*methods.lock().unwrap(), ["Txn", "Txn", "Range", "Range"]);
    let read = entry.clone().unwrap();
    assert_eq!((read.key.name(), read.value, read.mod_revision, read.lease), ("a".into(), 1, first.revision, None));

    team.put_json("a", &2).if_unchanged(&entry).await.unwrap();
    let stale = team.put("b", "x").if_unchanged(&missing).and(team.delete("a").if_unchanged(&entry)).await;
    assert!(matches!(&stale, Err(Error::Conflict(Some(now))) if now.key == "a" && now.value == "2"), "{stale:?}");
    assert!(matches!(team.put("a", "3").if_absent().await, Err(Error::Conflict(Some(_)))));
    assert!(matches!(team.put("b", "3").if_mod_revision(first.revision).await, Err(Error::Conflict(None))));
    assert_eq!(team.get("a").at(first.revision).await.unwrap().unwrap().value, "1");

    set(&client, "team0", "outside").await;
    assert_eq!(team.delete_prefix("").await.unwrap().deleted, 2);
    assert_eq!(pairs(&client, "").await, ["team0=outside"]);
}

async fn a_list_has_one_revision_in_all_pages(program: Program) {
    let cluster = members(&program, 1).start();
    let client = cluster.client();
    for part in 0..25 {
        let puts = (0..100).map(|number| client.put(format!("k/{:04}", part * 100 + number), "0"));
        puts.reduce(|all, put| all.and(put)).unwrap().await.unwrap();
    }
    // The first and the last key always have the same value.
    let writes = async {
        for round in 1..i32::MAX {
            client.put_json("k/0000", &round).and(client.put_json("k/2499", &round)).await.unwrap();
        }
    };
    let lists = async {
        for _ in 0..5 {
            let listing = client.list("k/").json::<u32>().await.unwrap();
            assert!(listing.iter().map(|entry| entry.key.name()).eq((0..2500).map(|number| format!("{number:04}"))));
            assert_eq!(listing[0].value, listing[2499].value);
        }
    };
    tokio::select! {
        () = writes => {}
        () = lists => {}
    }
}

async fn errors_can_be_told_apart(program: Program) {
    let mut cluster = members(&program, 1).start();
    let client = cluster.client();
    let old = set(&client, "k", "text").await;
    client.kv().compact(set(&client, "k", "text").await, false).await.unwrap();
    assert!(matches!(client.get("k").at(old).await, Err(Error::Compacted)));
    assert!(matches!(client.list("k").at(old).await, Err(Error::Compacted)));
    assert!(matches!(client.events("k", old - 1).next().await, Err(Error::Compacted)));
    assert!(matches!(client.get("k").json::<u32>().await, Err(Error::InvalidValue { key, .. }) if key == "k"));
    let no_json = std::collections::BTreeMap::from([((1, 2), 3)]);
    assert!(matches!(client.delete("k").and(client.put_json("j", &no_json)).await, Err(Error::InvalidValue { .. })));
    assert!(matches!(client.put("", "").await, Err(Error::Refused { .. })));
    let session = client.session(LONG).await.unwrap();
    client.lease().revoke(session.id()).await.unwrap();
    assert!(matches!(client.put("k", "v").lease(&session).await, Err(Error::LeaseGone)));

    let auth = client.auth();
    for user in ["root", "guest"] {
        auth.user_add(user, "secret").await.unwrap();
        auth.role_add(user).await.unwrap();
        auth.user_grant_role(user, user).await.unwrap();
    }
    auth.role_grant_permission("guest", Access::ReadWrite, KeyRange::prefix("guest/")).await.unwrap();
    auth.enable().await.unwrap();
    let login = |password| Client::new(Config::new(cluster.endpoints()).with_user("guest", password)).unwrap();
    let guest = login("secret");
    for denied in [&client, &guest, &login("wrong")] {
        assert!(matches!(denied.put("k", "v").await, Err(Error::Denied(_))));
        assert!(matches!(denied.events("k", 1).next().await, Err(Error::Denied(_))));
    }
    // A user with rights on one prefix can use everything there.
    let own = guest.namespace("guest/");
    let (store, term) = (own.store("k").await.unwrap(), own.session(LONG).await.unwrap().lock("l").await.unwrap());
    own.fenced(&term).stm(async |tx| tx.put_json("k", &1)).await.unwrap();
    store.sync().await.unwrap();
    assert!(store.get("k").is_some());

    cluster.kill(0);
    let config = Config { request_timeout: Some(Duration::from_secs(2)), ..Config::new(cluster.endpoints()) };
    let error = Client::new(config).unwrap().put("k", "v").await.unwrap_err();
    assert!(matches!(&error, Error::Unreachable { endpoints, .. } if *endpoints == cluster.endpoints()), "{error}");
    assert!(error.is_transient() && !error.outcome_unknown());
}

async fn a_lost_answer_is_an_unknown_outcome(program: Program) {
    let cluster = members(&program, 1).start();
    let (client, link) = client_behind_link(&cluster);
    client.get("connected").await.unwrap();
    link.lose_answer("the-key");
    let error = client.put("the-key", "v").await.unwrap_err();
    assert!(matches!(error, Error::OutcomeUnknown(_)) && !error.is_transient(), "{error}");
    client.get("connected").await.unwrap();
    // A read whose connection breaks is repeated.
    link.freeze();
    let mut read = client.get("the-key");
    assert!(stays_pending(&mut read).await);
    link.cut();
    link.restore();
    assert_eq!(read.await.unwrap().unwrap().version, 1, "the write was not repeated");
}

async fn a_frozen_member_costs_one_slow_call(program: Program) {
    let mut cluster = members(&program, 3).start();
    let frozen = cluster.follower().await;
    let (reader, writer) = (cluster.client(), cluster.client());
    for _ in 0..3 {
        tokio::try_join!(reader.get("k"), writer.put("k", "v")).unwrap();
    }
    cluster.pause(frozen);
    let begun = Instant::now();
    let mut unknown = 0;
    for _ in 0..60 {
        let (read, write) = tokio::join!(reader.get("k"), writer.put("k", "v"));
        read.unwrap();
        unknown += usize::from(write.inspect_err(|error| assert!(error.outcome_unknown(), "{error}")).is_err());
    }
    // Twenty calls of each kind would go to that member, and the request timeout is a minute.
    assert!(unknown <= 3 && begun.elapsed() < Duration::from_secs(19), "{unknown} in {:?}", begun.elapsed());
    assert!(writer.avoided_endpoints().contains(&cluster.endpoint(frozen)));
    cluster.resume(frozen);
    eventually_async("the member is used again", async || {
        writer.get("k").await.is_ok() && writer.avoided_endpoints().is_empty()
    })
    .await;
}

/// Counts the calls that succeed in a minute, with a pause of 50 ms after each one. The control names only the running
/// members. It calls in the same minute, so a busy machine slows both alike.
#[tokio::test]
async fn calls_a_minute_beside_a_frozen_member() {
    let mut cluster = members(&Program::daymark(), 3).start();
    let member = cluster.follower().await;
    let count = async |client: Client, writes: bool| {
        let (begun, mut count) = (Instant::now(), 0);
        while begun.elapsed() < Duration::from_secs(60) {
            count += u32::from(if writes { client.put("k", "v").await.is_ok() } else { client.get("k").await.is_ok() });
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        f64::from(count)
    };
    let calls = async |endpoints: Vec<String>| {
        tokio::join!(count(connect(&endpoints), false), count(connect(&endpoints), true))
    };
    let running = (0..3).filter(|other| *other != member).map(|other| cluster.endpoint(other)).collect();
    cluster.pause(member);
    let (usual, frozen) = tokio::join!(calls(running), calls(cluster.endpoints()));
    println!("reads and writes: usually {usual:?}, beside a frozen member {frozen:?}");
    assert!(usual.0 > 0.0 && usual.1 > 0.0);
    assert!(frozen.0 >= 0.9 * usual.0 && frozen.1 >= 0.9 * usual.1);
}
