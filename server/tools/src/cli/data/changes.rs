//! Reads the past changes of a key range, for `daymark history` and `daymark undo`. Reads at earlier revisions cannot look
//! behind a delete, so the changes come from a watch that starts in the past. This uses only etcd's API.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::bail;
use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_api::mvccpb::Event;
use daymark_client::ClientError;
use daymark_client::watch::{Update, WatchOptions, Watcher};

use super::arguments::key_range;
use super::session::Session;
use crate::source::is_compacted;

/// How long a watch may be silent until it is asked whether it is complete.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The fields `key` and `range_end` of a request.
pub type WireRange = (Bytes, Bytes);

/// Reads one key at `revision`; 0 is the current one.
pub async fn read(session: &Session, key: &Bytes, revision: i64) -> Result<pb::RangeResponse, ClientError> {
    session.read("KV/Range", pb::RangeRequest { key: key.clone(), revision, ..Default::default() }).await
}

/// The current revision. This fails unless the user may read the first key of `range`.
pub async fn current_revision(session: &Session, range: &WireRange) -> Result<i64, ClientError> {
    let request = pb::RangeRequest { key: range.0.clone(), count_only: true, ..Default::default() };
    Ok(session.read::<pb::RangeResponse>("KV/Range", request).await?.header.unwrap_or_default().revision)
}

/// `revision`, or the oldest one that can be read if that is later.
pub async fn oldest_from(session: &Session, range: &WireRange, mut revision: i64) -> Result<i64, ClientError> {
    loop {
        match read(session, &range.0, revision).await {
            // Only a watch tells the revision of the compaction.
            Err(error) if is_compacted(&error) => {
                let options = WatchOptions { start_revision: revision, ..Default::default() };
                let ended = async { session.client.watch().start(range.0.clone(), options).await?.next().await };
                match session.in_time(ended).await {
                    Err(ClientError::Compacted { compact_revision }) => revision = compact_revision,
                    // That member had not applied the compaction yet.
                    other => drop(other?),
                }
            }
            answer => return answer.map(|_| revision),
        }
    }
}

/// The changes of a range in some revisions.
pub struct Changes<'a> {
    session: &'a Session,
    range: WireRange,
    watcher: Watcher,
    last: i64,
    /// Every change up to this revision has been received.
    received: i64,
    waiting: VecDeque<Event>,
}

impl<'a> Changes<'a> {
    /// Begins with the revision `first`, and ends with `last`.
    pub async fn open(session: &'a Session, range: &WireRange, first: i64, last: i64) -> Result<Self, ClientError> {
        let (keys, options) = (key_range(range.0.clone(), range.1.clone()), WatchOptions::default());
        let start = session.client.watch();
        let watcher = session.in_time(start.start(keys, WatchOptions { start_revision: first, ..options })).await?;
        Ok(Self { session, range: range.clone(), watcher, last, received: first - 1, waiting: VecDeque::new() })
    }

    /// Whether [`Changes::next`] would return at once. Otherwise all changes of the last revision have been returned.
    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The next change. Each has its `kv`.
    pub async fn next(&mut self) -> anyhow::Result<Option<Event>> {
        while self.waiting.is_empty() && self.received < self.last {
            let Ok(update) = tokio::time::timeout(PROGRESS_INTERVAL, self.watcher.next()).await else {
                // A long history takes its time, but a watch would also wait for ever for a cluster that is gone.
                current_revision(self.session, &self.range).await?;
                self.watcher.request_progress().await;
                continue;
            };
            match update? {
                Some(Update::Events(events)) => {
                    let wanted = self.received + 1..=self.last;
                    let is_wanted =
                        |event: &Event| event.kv.as_ref().is_some_and(|kv| wanted.contains(&kv.mod_revision));
                    self.waiting.extend(events.into_iter().filter(is_wanted));
                }
                Some(Update::Progress(_)) => {}
                None => bail!("the server has canceled the watch of the history"),
            }
            self.received = self.received.max(self.watcher.next_revision() - 1);
        }
        Ok(self.waiting.pop_front())
    }
}
