//! The client library behind a network that falls silent. `tests/system` has the faults that need several
//! members, or a process.

use std::time::Duration;

use daymark_client::{Change, Changes, Client, Config, Controller, Next};
use daymark_testing::{Link, Server};

use crate::{LONG, run, until};

/// The next change as `+key`, `-key`, or `~key` for a new value.
async fn next<T: std::fmt::Debug>(changes: &mut Changes<T>) -> String {
    match changes.next().await.unwrap() {
        Change::Put { old: None, new } => format!("+{}", new.key),
        Change::Put { new, .. } => format!("~{}", new.key),
        Change::Deleted { old } => format!("-{}", old.key),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn an_instance_is_gone_only_if_an_outage_outlasts_its_ttl() {
    run(async {
        let server = Server::start().await.unwrap();
        let (link, near) = (server.link().unwrap(), server.client());
        let far = link.client();
        let mut observers = Vec::new();
        for client in [&near, &far] {
            observers.push(client.service("web").await.unwrap().store().changes());
        }
        let patient = far.register("web", "patient", Duration::from_secs(18)).await.unwrap();
        let brief = far.register("web", "brief", Duration::from_secs(2)).await.unwrap();
        let first = near.get("web/patient").await.unwrap().unwrap();
        let ttl_secs = async || near.lease().time_to_live(first.lease.unwrap(), false).await.unwrap().ttl;
        let is_listed = async || near.get("web/brief").await.unwrap().is_some();

        link.freeze();
        until("the short lease has expired", async || !is_listed().await && !brief.is_registered()).await;
        near.register("web", "passing", LONG).await.unwrap().close().await.unwrap();
        // A session renews its lease after a third of the TTL.
        until("the long lease has missed a renewal", async || ttl_secs().await < 11).await;
        link.restore();
        until("the long lease is renewed", async || ttl_secs().await > 11).await;
        until("the instance is back", async || brief.is_registered() && is_listed().await).await;
        assert_eq!(near.get("web/patient").await.unwrap(), Some(first));
        patient.close().await.unwrap();

        // On a loaded machine the short lease may expire more often, so the history says what happened.
        let (mut history, mut expected) = (near.events("web/", 0), Vec::new());
        while !expected.contains(&"-web/patient".to_owned()) {
            for event in history.next().await.unwrap() {
                let sign = event.entry.map_or('-', |entry| if entry.version == 1 { '+' } else { '~' });
                expected.push(format!("{sign}{}", event.key));
            }
        }
        for changes in &mut observers {
            for change in &expected {
                assert_eq!(next(changes).await, *change, "of {expected:?}");
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_compaction_in_a_silent_outage_gives_the_difference() {
    run(async {
        let server = Server::start().await.unwrap();
        let (link, near) = (server.link().unwrap(), server.client());
        let (keepalive_interval, keepalive_timeout) = (Duration::from_secs(1), Duration::from_secs(3));
        let config =
            Config { keepalive_interval, keepalive_timeout, request_timeout: None, ..Config::new([link.endpoint()]) };
        let far = Client::new(config).unwrap();
        let put = |key: &str| near.put(key, "");
        put("db/changed").and(put("db/gone")).await.unwrap();
        let mut changes = far.store("db/").await.unwrap().changes();
        put("db/same").await.unwrap();
        for expected in ["+db/changed", "+db/gone", "+db/same"] {
            assert_eq!(next(&mut changes).await, expected);
        }

        link.freeze();
        for key in ["db/changed", "db/passing", "db/new", "db/changed"] {
            put(key).await.unwrap();
        }
        near.delete("db/gone").and(near.delete("db/passing")).await.unwrap();
        server.compact().await.unwrap();
        // The link holds the events. They are lost when the client gives its connection up, which also ends this call.
        far.kv().put("other", "").await.unwrap_err();
        link.restore();
        for expected in ["-db/gone", "~db/changed", "+db/new"] {
            assert_eq!(next(&mut changes).await, expected);
        }
        put("db/last").await.unwrap();
        assert_eq!(next(&mut changes).await, "+db/last");
    })
    .await;
}

#[tokio::test]
async fn the_late_write_of_a_former_controller_is_refused() {
    run(async {
        let server = Server::start().await.unwrap();
        let (old, new, near) = (server.link().unwrap(), server.link().unwrap(), server.client());
        let start = async |link: &Link, name: &'static str| {
            let apps = link.client().store("apps/").await.unwrap();
            tokio::spawn(Controller::new(&apps).elect("c", name, LONG).run(move |_, client| async move {
                client.put("status", name).await?;
                Ok(Next::OnChange)
            }));
        };
        let status = async || near.get("status").await.unwrap();
        near.put("apps/web", "").await.unwrap();
        let delayed = old.delay_write("status");
        start(&old, "old").await;
        until("the controller has repeated its write", async || status().await.is_some()).await;

        old.freeze();
        start(&new, "new").await;
        server.end_lease(near.leader("c").await.unwrap().unwrap().lease.unwrap()).await.unwrap();
        until("the successor has written", async || status().await.unwrap().value == "new").await;
        delayed.deliver().await;
        assert_eq!(status().await.unwrap().value, "new");

        // The former leader still has a term as far as it knows, and it gets work at once.
        near.put("apps/db", "").await.unwrap();
        let mut writes = near.events("status", status().await.unwrap().mod_revision);
        old.restore();
        until("it is a candidate again", async || near.list("c/").await.unwrap().len() == 2).await;
        let end = near.put("status", "new").await.unwrap().revision;
        while writes.revision() < end {
            assert!(writes.next().await.unwrap().into_iter().all(|write| write.entry.unwrap().value == "new"));
        }
    })
    .await;
}
