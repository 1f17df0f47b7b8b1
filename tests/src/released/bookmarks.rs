//! The bookmarks of the recorded cluster of 0.2.0, compared with `bookmarks.txt` and `behind-events.txt`.

use base64::{Engine, engine::general_purpose::STANDARD};
use daymark_client::{
    Client,
    api::mvccpb::Event,
    bookmark::{State, must_list_again},
    watch::Update,
};
use tokio::time::timeout;

use super::{V0_2_0, client_config};
use crate::{
    command::{Run, daymark},
    wait::WAIT_MAX,
    wire::runtime,
};

/// The member lists the recorded bookmarks. Their lag is the recorded one only as long as nothing has been written.
pub fn assert_lists_recorded(endpoint: &str) {
    let list = ["bookmark", "list", "--endpoints", endpoint, "--dial-timeout=60s", "--command-timeout=60s"];
    let table = daymark(&list).run().expect(0, &[]).stdout;
    let columns = |line: &str| line.split_whitespace().take(4).collect::<Vec<_>>().join(" ") + "\n";
    // 0.2.0 has shown a lost bookmark as if it had caught up.
    let recorded = V0_2_0.fixture("bookmarks.txt").replace("lost jobs/* 35 0", "lost jobs/* 35 -");
    assert_eq!(table.lines().map(columns).collect::<String>(), recorded, "{endpoint}");
}

/// The bookmark `behind` delivers the recorded events, although their history is compacted, and `lost` stays lost.
/// Acknowledges nothing.
pub fn assert_delivers_recorded(endpoint: &str) {
    runtime().block_on(async {
        let bookmarks = Client::new(client_config(endpoint)).expect("a valid endpoint").bookmarks();
        let mut watcher = bookmarks.watch(&bookmarks.get("behind").await.expect("it is there"));
        let mut found = String::new();
        // The first update without events says that the consumer has caught up.
        while let Update::Events(events) = timeout(WAIT_MAX, watcher.next()).await.expect("in time").expect("events") {
            found.extend(events.iter().map(row));
        }
        assert_eq!(found, V0_2_0.fixture("behind-events.txt"), "{endpoint}");

        let lost = bookmarks.get("lost").await.expect("it is there");
        assert_eq!(lost.state(), State::Lost, "{endpoint}");
        let answer = timeout(WAIT_MAX, bookmarks.watch(&lost).next()).await.expect("in time");
        assert!(answer.as_ref().is_err_and(must_list_again), "{endpoint}: {answer:?}");
    });
}

/// Type, key, revision and value.
fn row(event: &Event) -> String {
    let kv = event.kv.as_ref().expect("each event has a key");
    let (key, value) = (STANDARD.encode(&kv.key), STANDARD.encode(&kv.value));
    format!("{} {key} {} {value}\n", event.r#type().as_str_name(), kv.mod_revision)
}
