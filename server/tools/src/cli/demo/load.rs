//! The load of `daymark demo`: a few jobs that wait, run, finish and are deleted, again and again. The load reports
//! when its writes fail and when they succeed again, which shows what an outage means for a client.

use std::time::{Duration, Instant};

use daymark_client::{Client, ClientError, Config};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

const JOBS: u64 = 12;
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

pub fn connect(endpoints: Vec<String>) -> Result<Client, ClientError> {
    Client::new(Config { request_timeout: Some(WRITE_TIMEOUT), ..Config::new(endpoints) })
}

/// Writes up to `rate` times a second while `is_on` holds. Ends when its sender is dropped.
pub async fn run(client: Client, rate: u32, mut is_on: watch::Receiver<bool>) {
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / rate);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let (mut step, mut failing_since) = (0, None);
    while is_on.wait_for(|is_on| *is_on).await.is_ok() {
        ticks.tick().await;
        let begun = Instant::now();
        match write(&client, step).await {
            Ok(()) => {
                step += 1;
                if let Some(since) = failing_since.take() {
                    outln!("The writes of the load succeed again, after {:.1?}.", Instant::now() - since);
                }
            }
            Err(error) if failing_since.is_none() => {
                failing_since = Some(begun);
                outln!("The writes of the load fail: {error}");
            }
            Err(_) => {}
        }
    }
}

/// Moves one job to its next state. The jobs take turns, and are in different states.
async fn write(client: &Client, step: u64) -> Result<(), ClientError> {
    let (job, round) = (step % JOBS, step / JOBS + step % JOBS);
    let (key, run, worker) = (format!("demo/jobs/{:02}", job + 1), round / 4 + 1, format!("worker-{}", job % 3 + 1));
    let value = match round % 4 {
        0 => json!({ "run": run, "state": "waiting" }),
        1 => json!({ "run": run, "state": "running", "worker": worker }),
        2 => json!({ "run": run, "state": "done", "worker": worker }),
        _ => return client.kv().delete(key).await.map(drop),
    };
    client.kv().put(key, value.to_string()).await.map(drop)
}
