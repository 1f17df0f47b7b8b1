//! Servers and links, and the client library behind them.

mod checkpoints;
mod feeds;
mod library;
mod links;
mod servers;

use std::time::Duration;

/// A TTL that no load of the machine lets expire.
const LONG: Duration = Duration::from_secs(300);

/// Runs a test, and fails if it hangs.
async fn run(test: impl Future<Output = ()>) {
    tokio::time::timeout(Duration::from_secs(120), test).await.expect("the test ends");
}

/// Waits until a condition holds.
async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), wait).await.unwrap_or_else(|_| panic!("waited in vain until {what}"));
}

/// Whether a future is still pending after a time in which it would usually have finished.
async fn stays_pending(future: impl Future) -> bool {
    tokio::time::timeout(Duration::from_millis(300), future).await.is_err()
}
