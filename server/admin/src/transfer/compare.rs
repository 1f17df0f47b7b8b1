//! Verifies that the new cluster is an exact copy of the old one. `daymark migrate` copies a running (old) cluster into
//! a new cluster, and runs this check before the clients switch to the new one. The check reads all keys of both
//! clusters at the same revision, page by page.

use std::time::Instant;

use bytes::Bytes;
use daymark_client::kv::GetOptions;
use daymark_client::{Client, KeyRange};
use prost::Message;

use super::{Event, REPORT_INTERVAL};
use crate::{Context, Progress, Result};

/// Pages aim at this size, and have at most this many keys.
const PAGE_BYTES: usize = 2 << 20;
const PAGE_KEYS_MAX: usize = 2_000;

/// Compares the `keys` of the clusters `old` and `new` at `revision`. Fails if only
/// one cluster has a key, or if a key differs in its value, revisions, version or lease. Also fails if a read fails.
pub async fn all_keys(
    old: &Client,
    new: &Client,
    keys: KeyRange,
    revision: i64,
    progress: &Progress<Event>,
) -> Result<()> {
    let (mut start, last_end) = keys.into_wire();
    let rest =
        |start| if last_end[..] == [0] { KeyRange::From(start) } else { KeyRange::Between(start, last_end.clone()) };
    let (mut limit, mut keys, mut reported_at) = (16, 0, Instant::now());
    loop {
        let options = GetOptions { revision, limit: limit as i64, ..GetOptions::default() };
        let copy = new.kv().get_with(rest(start.clone()), options).await.context("the new cluster")?;
        // etcd walks through a whole range to count it, whatever the limit. So the old cluster gets a bounded range.
        let end = copy.kvs.last().filter(|_| copy.more).map(|last| Bytes::from([&last.key[..], &[0]].concat()));
        let range = end.clone().map_or(rest(start.clone()), |end| KeyRange::Between(start, end));
        let options = GetOptions { revision, limit: limit as i64 + 1, ..GetOptions::default() };
        let original = old.kv().get_with(range, options).await.context("the old cluster")?.kvs;
        if let Some(at) = (0..original.len().max(copy.kvs.len())).find(|&at| original.get(at) != copy.kvs.get(at)) {
            let key =
                original.get(at).into_iter().chain(copy.kvs.get(at)).map(|kv| &kv.key[..]).min().unwrap_or_default();
            fail!(Diverged, "the clusters differ in the key {} at revision {revision}", key.escape_ascii());
        }
        keys += original.len();
        let Some(end) = end else {
            progress.report(Event::Compared { keys, revision });
            return Ok(());
        };
        if reported_at.elapsed() >= REPORT_INTERVAL {
            let keys = keys as i64;
            progress.report(Event::Comparing { keys, total: keys + copy.count - original.len() as i64 });
            reported_at = Instant::now();
        }
        let bytes: usize = original.iter().map(Message::encoded_len).sum();
        (start, limit) = (end, (limit * PAGE_BYTES / bytes.max(1)).clamp(1, PAGE_KEYS_MAX.min(limit * 4)));
    }
}
