//! Reads the past changes of a key range, for a history or an undo. Reads at earlier revisions cannot look
//! behind a delete, so the changes come from a watch that starts in the past. This uses only etcd's API.

use std::time::Duration;

use bytes::Bytes;
use daymark_admin::source::is_compacted;
use daymark_admin::{Result, fail};
use daymark_api::etcdserverpb as pb;
use daymark_api::mvccpb::{Event, KeyValue};
use daymark_client::watch::{Update, WatchOptions, Watcher};
use daymark_client::{ClientError, KeyRange};
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::session::Session;

/// How long a watch may be silent until it is asked whether it is complete.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// So many keys are read in one transaction, which the rate of a tenant counts as one call. So many of these are under
/// way at once.
const KEYS_OF_READ: usize = 32;
const READS_MAX: usize = 2;

/// The fields `key` and `range_end` of a request.
pub type WireRange = (Bytes, Bytes);

/// The range that the fields `key` and `range_end` of a request name.
pub fn key_range(key: Bytes, range_end: Bytes) -> KeyRange {
    match range_end[..] {
        [] => KeyRange::Key(key),
        [0] => KeyRange::From(key),
        _ => KeyRange::Between(key, range_end),
    }
}

/// Reads one key at `revision`; 0 is the current one.
pub async fn read(session: &Session, key: &Bytes, revision: i64) -> Result<pb::RangeResponse, ClientError> {
    session.read("KV/Range", pb::RangeRequest { key: key.clone(), revision, ..Default::default() }).await
}

/// Reads each key at its revision; 0 is the current one.
pub async fn read_all(session: &Session, wanted: &[(Bytes, i64)]) -> Result<Vec<Option<KeyValue>>, ClientError> {
    let pairs = stream::iter(wanted.chunks(KEYS_OF_READ)).map(|some| read_some(session, some)).buffered(READS_MAX);
    pairs.try_concat().await
}

async fn read_some(session: &Session, wanted: &[(Bytes, i64)]) -> Result<Vec<Option<KeyValue>>, ClientError> {
    let range = |(key, revision): &(Bytes, i64)| {
        let request = pb::RangeRequest { key: key.clone(), revision: *revision, ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(request)) }
    };
    let request = pb::TxnRequest { success: wanted.iter().map(range).collect(), ..Default::default() };
    let pair = |result: pb::ResponseOp| match result.response {
        Some(pb::response_op::Response::ResponseRange(mut found)) => found.kvs.pop(),
        _ => None,
    };
    match session.read::<pb::TxnResponse>("KV/Txn", request).await {
        Ok(answer) if answer.responses.len() == wanted.len() => Ok(answer.responses.into_iter().map(pair).collect()),
        // The transaction may exceed a limit of the member. Any other error comes again.
        _ => {
            let mut pairs = Vec::new();
            for (key, revision) in wanted {
                pairs.push(read(session, key, *revision).await?.kvs.pop());
            }
            Ok(pairs)
        }
    }
}

/// The current header. This fails unless the user may read the first key of `range`.
pub async fn header(session: &Session, range: &WireRange) -> Result<pb::ResponseHeader, ClientError> {
    let request = pb::RangeRequest { key: range.0.clone(), count_only: true, ..Default::default() };
    Ok(session.read::<pb::RangeResponse>("KV/Range", request).await?.header.unwrap_or_default())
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
}

impl<'a> Changes<'a> {
    /// Begins with the revision `first`, and ends with `last`.
    pub async fn open(session: &'a Session, range: &WireRange, first: i64, last: i64) -> Result<Self, ClientError> {
        let (keys, options) = (key_range(range.0.clone(), range.1.clone()), WatchOptions::default());
        let start = session.client.watch();
        let watcher = session.in_time(start.start(keys, WatchOptions { start_revision: first, ..options })).await?;
        Ok(Self { session, range: range.clone(), watcher, last, received: first - 1 })
    }

    /// The changes of the next few revisions. Each has its `kv`.
    pub async fn next(&mut self) -> Result<Option<Vec<Event>>> {
        let mut found = Vec::new();
        while found.is_empty() && self.received < self.last {
            let Ok(update) = tokio::time::timeout(PROGRESS_INTERVAL, self.watcher.next()).await else {
                // A long history takes its time, but a watch would also wait for ever for a cluster that is gone.
                header(self.session, &self.range).await?;
                self.watcher.request_progress().await;
                continue;
            };
            match update? {
                Some(Update::Events(events)) => {
                    let wanted = self.received + 1..=self.last;
                    let is_wanted =
                        |event: &Event| event.kv.as_ref().is_some_and(|kv| wanted.contains(&kv.mod_revision));
                    found.extend(events.into_iter().filter(is_wanted));
                }
                Some(Update::Progress(_)) => {}
                None => fail!(Unavailable, "the server has canceled the watch of the history"),
            }
            self.received = self.received.max(self.watcher.next_revision() - 1);
        }
        Ok(Some(found).filter(|found| !found.is_empty()))
    }
}
