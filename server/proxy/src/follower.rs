//! Keeps a proxy's [`Table`] up to date: one list of the fleet directory, then a watch. After each break of the watch it
//! lists again, because the directory may have been restored or rebuilt meanwhile.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use daymark_api::mvccpb::Event;
use daymark_api::mvccpb::event::EventType;
use daymark_client::watch::{Update, WatchOptions};
use daymark_client::{ClientError, KeyRange};
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use crate::directory::{DirectoryError, decode, name_in};
use crate::records::{CELLS, ROOT, TENANTS};
use crate::table::Table;

/// The pause between two attempts, and between two looks at a quiet watch.
const PAUSE: Duration = Duration::from_millis(500);
/// A failure that lasts is logged once in so many attempts.
const ATTEMPTS_PER_WARNING: u32 = 60;

/// Lists the directory into `table`, and returns its revision. The read is serializable, so that a proxy starts also
/// while the directory has no quorum. Tries until it succeeds.
pub async fn load(table: &Table) -> i64 {
    let mut attempts = 0;
    loop {
        match table.directory.read(true).await {
            Ok(contents) => {
                contents.damaged.iter().for_each(|key| tracing::warn!(key, "ignored a damaged record of the fleet"));
                let revision = contents.revision;
                table.replace(contents);
                return revision;
            }
            Err(error) if attempts % ATTEMPTS_PER_WARNING == 0 => {
                let error =
                    if let DirectoryError::Call(cause) = &error { cause.to_string() } else { error.to_string() };
                tracing::warn!(error, "cannot read the fleet directory; known routes stay, and this is tried again");
            }
            Err(_) => {}
        }
        attempts += 1;
        sleep(PAUSE).await;
    }
}

/// Follows the directory from `revision` on. Never returns.
pub async fn run(table: Arc<Table>, mut revision: i64) {
    loop {
        let ended = watch(&table, revision).await;
        if table.is_following.swap(false, Ordering::Relaxed) {
            tracing::info!(
                error = ended.err().map(|error| error.to_string()),
                "the watch of the fleet directory broke"
            );
        }
        sleep(PAUSE).await;
        revision = load(&table).await;
    }
}

/// Returns when the watch has broken.
async fn watch(table: &Table, revision: i64) -> Result<(), ClientError> {
    let options = WatchOptions { start_revision: revision + 1, ..WatchOptions::default() };
    let watches = table.directory.client.watch().requiring_leader();
    let mut watcher = watches.start(KeyRange::prefix(ROOT), options).await?;
    let epoch = watcher.epoch();
    table.is_following.store(true, Ordering::Relaxed);
    loop {
        let update = timeout(PAUSE, watcher.next()).await;
        if watcher.epoch() != epoch {
            return Ok(());
        }
        match update {
            Ok(Ok(Some(Update::Events(events)))) => events.iter().for_each(|event| apply(table, event)),
            Ok(Ok(Some(Update::Progress(_)))) | Err(_) => {}
            Ok(ended) => return ended.map(drop),
        }
    }
}

fn apply(table: &Table, event: &Event) {
    let Some(pair) = &event.kv else { return };
    let applied = match (name_in(&pair.key, CELLS), name_in(&pair.key, TENANTS)) {
        (Some(name), _) => record_of(event).map(|cell| table.set_cell(name, cell)),
        (_, Some(name)) => record_of(event).map(|tenant| table.set_tenant(name, tenant, pair.mod_revision)),
        (None, None) => Ok(()),
    };
    if let Err(error) = applied {
        tracing::warn!(%error, "ignored a damaged record of the fleet");
    }
}

/// `None` for a delete.
fn record_of<T: DeserializeOwned>(event: &Event) -> Result<Option<T>, DirectoryError> {
    let put = event.kv.as_ref().filter(|_| event.r#type() == EventType::Put);
    put.map(|pair| Ok(decode(pair)?.record)).transpose()
}
