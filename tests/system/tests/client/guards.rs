//! What a write checks and keeps: the key that was read, and the lease of the key that is written.

use daymark_client::Error;
use daymark_tests::process::Program;

use super::{LONG, members, pairs, set};

against_both!(
    a_guard_checks_the_key_that_was_read,
    an_update_keeps_the_lease_of_its_key,
    a_list_skips_the_librarys_keys
);

async fn a_guard_checks_the_key_that_was_read(program: Program) {
    let cluster = members(&program, 1).start();
    let client = cluster.client();
    let (flags, team) = (client.namespace("flags/"), client.namespace("team/"));
    let store = flags.store("").await.unwrap();
    let (read, cached) = (flags.get("freeze").observe().await.unwrap(), store.observe("freeze"));
    assert!(read.entry.is_none() && cached.entry.is_none());
    // The written key exists, which must not matter.
    set(&team, "deploy", "1").await;
    team.put("deploy", "2").if_unchanged(&read).if_unchanged(&cached).await.unwrap();
    set(&flags, "freeze", "on").await;
    for write in [team.put("new", "").if_unchanged(&read), team.put("new", "").if_unchanged(&cached)] {
        let refused = write.await;
        assert!(matches!(&refused, Err(Error::Conflict(Some(now))) if now.key == "freeze"), "{refused:?}");
    }

    // Both namespaces have this key with the same revision. Only the one that was read changes.
    flags.put("limit", "1").and(team.put("limit", "1")).await.unwrap();
    let limit = flags.get("limit").await.unwrap().unwrap();
    assert_eq!(limit, team.get("limit").await.unwrap().unwrap());
    team.update(&limit, "2").await.unwrap();
    assert!(matches!(team.put("new", "").if_unchanged(&limit).await, Err(Error::Conflict(Some(_)))));
    assert_eq!(pairs(&client, "").await, ["flags/freeze=on", "flags/limit=2", "team/deploy=2", "team/limit=1"]);
}

async fn an_update_keeps_the_lease_of_its_key(program: Program) {
    let cluster = members(&program, 1).start();
    let team = cluster.client().namespace("team/");
    let worker = team.session(LONG).await.unwrap();
    for key in ["update", "blind", "stm", "stm-blind", "plain", "detached", "stm-detached", "stm-again"] {
        team.put(format!("w/{key}"), "0").lease(&worker).await.unwrap();
    }
    let read = async |key: &str| team.get(key).await.unwrap().unwrap();
    let outdated = read("w/update").await;
    team.update_json(&outdated, &1).await.unwrap();
    assert!(matches!(team.update(&outdated, "2").await, Err(Error::Conflict(Some(_)))));
    team.put("w/blind", "1").keep_lease().await.unwrap();
    team.put("w/plain", "1").if_unchanged(&read("w/plain").await).await.unwrap();
    team.update(&read("w/detached").await, "1").without_lease().await.unwrap();
    team.put("w/new", "1").keep_lease().if_absent().await.unwrap();
    let updates = team.stm(async |tx| {
        for key in ["w/stm", "w/stm-new"] {
            tx.update_json(key, &(tx.get_json::<u32>(key).await?.unwrap_or(0) + 1))?;
        }
        tx.update("w/stm-blind", "1");
        tx.put_without_lease("w/stm-detached", "0");
        tx.update("w/stm-detached", "1");
        tx.delete("w/stm-again");
        tx.update("w/stm-again", "1");
        Ok(())
    });
    updates.await.unwrap();
    assert!(team.list("w/").await.unwrap().iter().all(|entry| entry.value == "1"));

    worker.close().await.unwrap();
    // The keys of a dead worker do not come back.
    assert!(matches!(team.put("w/blind", "2").keep_lease().await, Err(Error::Conflict(None))));
    assert!(matches!(team.stm(async |tx| tx.update_json("w/stm", &2)).await, Err(Error::Conflict(None))));
    let permanent = ["detached", "new", "plain", "stm-again", "stm-detached", "stm-new"];
    assert_eq!(pairs(&team, "w/").await, permanent.map(|key| format!("w/{key}=1")));
}

async fn a_list_skips_the_librarys_keys(program: Program) {
    let cluster = members(&program, 1).start();
    let (client, team) = (cluster.client(), cluster.client().namespace("team/"));
    team.stm(async |tx| tx.put_json("count", &1)).await.unwrap();
    for list in [team.list(""), client.list("team/")] {
        assert_eq!(list.json::<u32>().await.unwrap().len(), 1);
    }
    assert_eq!(team.list("").await.unwrap().len(), 2);
    assert!(matches!(team.list(".stm/").json::<u32>().await, Err(Error::InvalidValue { .. })));
    set(&team, ".stm", "text").await;
    assert!(matches!(team.list("").json::<u32>().await, Err(Error::InvalidValue { .. })));
}
