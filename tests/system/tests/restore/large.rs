//! What a member announces of a snapshot that takes long to begin, as that of a large cluster does.

use std::time::Instant;

use daymark_api::etcdserverpb::{SnapshotRequest, maintenance_client::MaintenanceClient};
use daymark_tests::command::daymark;
use daymark_tests::process::{Program, Server};
use daymark_tests::wait::WAIT_MAX;
use daymark_tests::wire::runtime;

use super::channel;
use super::running::{client, run};

#[test]
fn the_estimate_of_a_snapshot_includes_the_tenants() {
    let server = Server::start(&Program::daymark(), &[]);
    runtime().block_on(async {
        let create = ["tenant", "create", "blue", "--open", "--allow-unprotected", "--endpoints", &server.endpoint()];
        run(&mut daymark(&create)).await.expect("created");
        let blue = client(&server).in_tenant("blue").expect("a name");
        for n in 0..16 {
            blue.kv().put(format!("large/{n}"), vec![n; 1_000_000]).await.expect("put");
        }
        // Snapshots that nobody reads take all turns, and then the next one has to wait.
        let (begun, mut unread) = (Instant::now(), Vec::new());
        let estimate = loop {
            assert!(begun.elapsed() < 3 * WAIT_MAX, "each snapshot has begun at once");
            let mut maintenance = MaintenanceClient::new(channel(&server).await);
            let mut stream = maintenance.snapshot(SnapshotRequest {}).await.expect("a stream").into_inner();
            let first = stream.message().await.expect("no error").expect("a message");
            if first.blob.is_empty() {
                break first.remaining_bytes;
            }
            unread.push((maintenance, stream));
        };
        assert!((16_000_000..17_000_000).contains(&estimate), "{estimate}");
    });
}
