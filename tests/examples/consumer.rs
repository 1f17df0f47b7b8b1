//! The Rust consumers of `jobs/` that `harness/models/{consumers,losses}.py` and `harness/bench/resume.py` run.
//!
//! ```text
//! consumer feed ENDPOINTS NAME                adds each event to the tally in `tally/NAME`; exits with 3 after a loss
//! consumer ledger ENDPOINTS HOLD BATCHES      does what `consumers/go/internal/ledger` does
//! consumer store ENDPOINTS DIRECTORY          prints the tally of its cache for each line of its input
//! consumer controller ENDPOINTS [DIRECTORY]   prints its figures at the first reconciliation, and exits
//! ```

use std::{
    path::Path,
    process::exit,
    time::{Duration, Instant},
};

use daymark_client::{Client, Config, Controller, Entry, Error};
use serde_json::json;
use sha2::{Digest, Sha256};

/// The number of events, and the sum of their hashes.
type Tally = (u64, u32);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let arguments: Vec<String> = std::env::args().collect();
    let client = Client::new(Config::new(arguments[2].split(',')))?;
    match arguments[1].as_str() {
        "feed" => match feed(&client, &arguments[3]).await {
            Err(Error::Compacted) => exit(3),
            ended => ended,
        },
        "ledger" => ledger(&client, arguments[3].as_ref(), arguments[4].parse().expect("a number")).await,
        "store" => store(&client, &arguments[3]).await,
        "controller" => controller(&client, arguments.get(3)).await,
        role => Err(Error::Local(format!("unknown role {role}"))),
    }
}

fn add((count, sum): Tally, key: &[u8], revision: i64, value: &[u8]) -> Tally {
    let hash = Sha256::digest([key, format!(" {revision} ").as_bytes(), value].concat());
    (count + 1, sum.wrapping_add(u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]])))
}

fn add_entry(tally: Tally, entry: &Entry) -> Tally {
    add(tally, &entry.key, entry.mod_revision, &entry.value)
}

async fn feed(client: &Client, name: &str) -> Result<(), Error> {
    let key = format!("tally/{name}");
    loop {
        let consume = async {
            let mut feed = client.feed(name, "jobs/").await?;
            if let Some(start) = feed.start().await? {
                start.done().and(client.put_json(&key, &start.entries.iter().fold((0, 0), add_entry))).await?;
            }
            loop {
                let batch = feed.next().await?;
                let mut tally = client.get(&key).json().await?.map_or((0, 0), |entry| entry.value);
                for event in &batch.events {
                    tally = add(tally, &event.key, event.revision, event.entry.as_ref().map_or(&[], |it| &it.value));
                }
                batch.done().and(client.put_json(&key, &tally)).await?;
            }
        };
        match consume.await {
            Err(Error::Conflict(_) | Error::OutcomeUnknown(_)) => {}
            Err(error) if error.is_transient() => {}
            ended => return ended,
        }
    }
}

async fn ledger(client: &Client, hold: &Path, batches_max: u32) -> Result<(), Error> {
    let mut batches = 0;
    let line = |kind: &str, key: &[u8], value: &[u8]| [kind.as_bytes(), b" ", key, b" ", value, b"\n"].concat();
    loop {
        let consume = async {
            let mut feed = client.feed("ledger", "jobs/").await?;
            if let Some(start) = feed.start().await? {
                let listed: Vec<_> = start.entries.iter().map(|entry| line("LIST", &entry.key, &entry.value)).collect();
                start.done().and(client.put("ledger", listed.concat())).await?;
            }
            loop {
                let batch = feed.next().await?;
                while hold.exists() {
                    println!("HELD");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                let Ok(stored) = client.get("ledger").await else { continue };
                let mut ledger = stored.map(|entry| entry.value.to_vec()).unwrap_or_default();
                for event in &batch.events {
                    ledger.extend(match &event.entry {
                        Some(entry) => line("PUT", &event.key, &entry.value),
                        None => line("DELETE", &event.key, b""),
                    });
                }
                // `next` returns what is not committed.
                batches += u32::from(batch.done().and(client.put("ledger", ledger)).await.is_ok());
                if batches_max > 0 && batches == batches_max {
                    return Ok(());
                }
            }
        };
        match consume.await {
            Err(Error::Compacted) => {
                println!("LOST");
                client.recover_feed("ledger").await?;
            }
            Err(Error::Conflict(_)) => {}
            Err(error) if error.is_transient() || error.outcome_unknown() => {}
            ended => return ended,
        }
    }
}

async fn store(client: &Client, directory: &str) -> Result<(), Error> {
    let store = loop {
        match client.store("jobs/").checkpoint("cache", directory).await {
            Err(error) if error.is_transient() => {}
            opened => break opened?,
        }
    };
    let has_line = || std::io::stdin().lines().next().is_some();
    while tokio::task::spawn_blocking(has_line).await.expect("it does not panic") {
        store.sync().await?;
        let tally = store.entries().iter().map(|entry| &**entry).fold((0, 0), add_entry);
        println!("{}", json!({ "tally": tally, "listed": store.list_reason().map(|it| format!("{it:?}")) }));
    }
    Ok(())
}

async fn controller(client: &Client, directory: Option<&String>) -> Result<(), Error> {
    let begun = Instant::now();
    let store = match directory {
        Some(directory) => client.store("jobs/").checkpoint("cache", directory).await?,
        None => client.store("jobs/").await?,
    };
    store.sync().await?;
    let seconds = begun.elapsed().as_secs_f64();
    let running = Controller::new(&store).run(async |_, _| {
        let versions: i64 = store.entries().iter().map(|entry| entry.version).sum();
        let listed = store.list_reason().map(|it| format!("{it:?}"));
        println!("{}", json!({ "seconds": seconds, "versions": versions, "listed": listed }));
        // The caller reads the counters of the connections, and then closes the input.
        std::io::stdin().lines().next();
        exit(0)
    });
    running.await
}
