//! What a server serves, and how it starts and stops.

use std::io::ErrorKind;

use daymark_client::{Client, Config, Error};
use daymark_testing::Server;
use tokio::task::JoinSet;

use crate::{LONG, run};

#[tokio::test]
async fn many_servers_run_side_by_side() {
    run(async {
        let servers = JoinSet::from_iter((0..16).map(|_| Server::start())).join_all().await;
        for server in servers.iter().map(|server| server.as_ref().unwrap()) {
            let client = server.client();
            assert_eq!(client.put("mine", "").if_absent().await.unwrap().revision, 2);
            let members = client.cluster().member_list(true).await.unwrap().members;
            assert_eq!(members[0].client_ur_ls, [format!("http://{}", server.endpoint())]);
        }
    })
    .await;
}

#[tokio::test]
async fn unusable_flags_are_errors() {
    for (flag, expected) in [
        ("--no-such-flag", "not defined"),
        ("--max-txn-ops=many", "invalid value"),
        ("stray", "not a flag"),
        ("--help", "no server"),
        ("--config-file=etcd.yaml", "no --config-file"),
    ] {
        let error = Server::start_with(&[flag]).await.unwrap_err();
        assert!(error.kind() == ErrorKind::InvalidInput && error.to_string().contains(expected), "{flag}: {error}");
    }
    let cluster = "--initial-cluster=default=http://127.0.0.1:0,other=http://127.0.0.2:0";
    let error = Server::start_with(&[cluster]).await.unwrap_err();
    assert!(error.to_string().contains("alone"), "{error}");
}

/// A full command batch and the largest request make the largest entry. These writes fill several files of the log.
#[tokio::test]
async fn the_log_takes_the_largest_requests() {
    run(async {
        for (flag, bytes_max) in [("--name=usual", 1536 << 10), ("--max-request-bytes=5242880", 5 << 20)] {
            // The election timeout extends the time that the server allows for a request.
            let server = Server::start_with(&[flag, "--election-timeout=50000"]).await.unwrap();
            let link = server.link().unwrap();
            let client = Client::new(Config { request_timeout: None, ..Config::new([link.endpoint()]) }).unwrap();
            let sizes = [1000 << 10, bytes_max - 100].repeat(3);
            let puts = sizes.iter().enumerate().map(|(key, size)| client.put(key.to_string(), vec![7; *size]));
            for written in JoinSet::from_iter(puts).join_all().await {
                written.unwrap();
            }
            assert_eq!(client.list("").await.unwrap().iter().map(|entry| entry.value.len()).collect::<Vec<_>>(), sizes);
        }
    })
    .await;
}

#[tokio::test]
async fn a_compaction_keeps_only_the_current_revision() {
    run(async {
        let server = Server::start().await.unwrap();
        let client = server.client();
        assert_eq!(server.compact().await.unwrap(), 1);
        client.put("k", "1").await.unwrap();
        client.put("k", "2").await.unwrap();
        assert_eq!([server.compact().await.unwrap(), server.compact().await.unwrap()], [3, 3]);
        assert!(matches!(client.events("k", 1).next().await, Err(Error::Compacted)));
        assert_eq!(client.events("k", 2).next().await.unwrap()[0].revision, 3);
    })
    .await;
}

#[tokio::test]
async fn an_ended_lease_loses_its_keys_at_once() {
    run(async {
        let server = Server::start().await.unwrap();
        let client = server.client();
        let (ended, other) = (client.session(LONG).await.unwrap(), client.session(LONG).await.unwrap());
        client.put("ended", "").lease(&ended).and(client.put("other", "").lease(&other)).await.unwrap();
        server.end_lease(ended.id()).await.unwrap();
        assert_eq!(client.list("").await.unwrap().iter().map(|entry| entry.key.name()).collect::<Vec<_>>(), ["other"]);
        assert!(matches!(server.end_lease(ended.id()).await, Err(Error::LeaseGone)));
    })
    .await;
}
