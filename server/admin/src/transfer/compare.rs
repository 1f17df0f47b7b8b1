//! Verifies that the new cluster is an exact copy of the old one, by reading all keys of both page by page. A migration
//! does that before its cutover, and a shadow does it again and again.

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use bytes::Bytes;
use daymark_api::mvccpb::KeyValue;
use daymark_client::kv::GetOptions;
use daymark_client::{Client, KeyRange};
use prost::Message;

use super::{Event, REPORT_INTERVAL};
use crate::{Context, Progress, Result};

/// Pages aim at this size, and have at most this many keys.
const PAGE_BYTES: usize = 2 << 20;
const PAGE_KEYS_MAX: usize = 2_000;
/// With a rate, a key counts as at least this large, because small keys cost a server more than their bytes.
const KEY_BYTES_MIN: usize = 512;
/// With a rate, the old cluster rests this many times as long as it took to respond. So a busy one gets fewer reads.
const REST_FACTOR: u32 = 4;

/// The position of a comparison.
pub struct Comparison {
    /// The number of the old cluster's keys that were read.
    pub keys: usize,
    /// The first key of the next page.
    start: Bytes,
    last_end: Bytes,
    limit: usize,
    /// The most bytes that are read from the old cluster in a second.
    rate: Option<NonZeroU64>,
    next_page_at: Instant,
}

/// The result for one page.
pub struct Page {
    /// The keys that only one cluster has, or that differ in their value, revisions, version or lease.
    pub differing: BTreeSet<Bytes>,
    /// About how many keys follow. `None` after the last page.
    pub remaining: Option<i64>,
}

impl Comparison {
    pub fn new(keys: KeyRange, rate: Option<NonZeroU64>) -> Self {
        let (start, last_end) = keys.into_wire();
        Self { keys: 0, start, last_end, limit: 16, rate, next_page_at: Instant::now() }
    }

    /// When the rate allows the next page.
    pub fn next_page_at(&self) -> Instant {
        self.next_page_at
    }

    /// Compares the next page at `revision`. If that fails or is canceled, the position stays.
    pub async fn next_page(&mut self, old: &Client, new: &Client, revision: i64) -> Result<Page> {
        tokio::time::sleep_until(self.next_page_at.into()).await;
        let rest = match self.last_end[..] {
            [0] => KeyRange::From(self.start.clone()),
            _ => KeyRange::Between(self.start.clone(), self.last_end.clone()),
        };
        let options = |limit: usize| GetOptions { revision, limit: limit as i64, ..GetOptions::default() };
        let mut copy = new.kv().get_with(rest.clone(), options(self.limit)).await.context("the new cluster")?;
        // etcd walks through a whole range to count it, whatever the limit. So the old cluster gets a bounded range.
        let mut end = copy.kvs.last().filter(|_| copy.more).map(key_after);
        let range = end.clone().map_or(rest, |end| KeyRange::Between(self.start.clone(), end));
        let asked_at = Instant::now();
        let original = old.kv().get_with(range, options(self.limit + 1)).await.context("the old cluster")?;
        // The copy lacks keys, so the old cluster's page ends first.
        if let Some(last) = original.kvs.last().filter(|_| original.more) {
            copy.kvs.retain(|kv| kv.key <= last.key);
            end = Some(key_after(last));
        }
        let mut bytes: usize = original.kvs.iter().map(Message::encoded_len).sum();
        let mut page_bytes = PAGE_BYTES;
        if let Some(rate) = self.rate {
            bytes = bytes.max(original.kvs.len() * KEY_BYTES_MIN);
            page_bytes = PAGE_BYTES.min((rate.get() / 8) as usize);
            let for_rate = Duration::from_secs_f64(bytes as f64 / rate.get() as f64);
            self.next_page_at = Instant::now() + for_rate.max(asked_at.elapsed() * REST_FACTOR);
        }
        self.keys += original.kvs.len();
        self.limit = (self.limit * page_bytes / bytes.max(1)).clamp(1, PAGE_KEYS_MAX.min(self.limit * 4));
        let remaining = end.map(|end| {
            self.start = end;
            copy.count - copy.kvs.len() as i64
        });
        Ok(Page { differing: differing(&original.kvs, &copy.kvs), remaining })
    }

    /// Compares all remaining pages at `revision`, and fails at the first difference.
    pub async fn require_equal(
        mut self,
        old: &Client,
        new: &Client,
        revision: i64,
        progress: &Progress<Event>,
    ) -> Result<()> {
        let mut reported_at = Instant::now();
        loop {
            let Page { differing, remaining } = self.next_page(old, new, revision).await?;
            if let Some(key) = differing.first() {
                fail!(Diverged, "the clusters differ in the key {} at revision {revision}", key.escape_ascii());
            }
            let Some(remaining) = remaining else {
                progress.report(Event::Compared { keys: self.keys, revision });
                return Ok(());
            };
            if reported_at.elapsed() >= REPORT_INTERVAL {
                let keys = self.keys as i64;
                progress.report(Event::Comparing { keys, total: keys + remaining });
                reported_at = Instant::now();
            }
        }
    }
}

fn key_after(kv: &KeyValue) -> Bytes {
    Bytes::from([&kv.key[..], &[0]].concat())
}

/// The keys of the pairs that are in only one of two sorted pages.
fn differing(one: &[KeyValue], other: &[KeyValue]) -> BTreeSet<Bytes> {
    if one == other {
        return BTreeSet::new();
    }
    let lacks = |page: &[KeyValue], kv: &KeyValue| {
        !page.binary_search_by(|found| found.key.cmp(&kv.key)).is_ok_and(|at| page[at] == *kv)
    };
    let unmatched = one.iter().filter(|kv| lacks(other, kv)).chain(other.iter().filter(|kv| lacks(one, kv)));
    unmatched.map(|kv| Bytes::copy_from_slice(&kv.key)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_extra_and_changed_keys_each_count_once() {
        let pair = |(key, lease): (&'static str, i64)| KeyValue { key: key.into(), lease, ..KeyValue::default() };
        let original = [("a", 0), ("b", 0), ("d", 0), ("e", 0)].map(pair);
        let copy = [("b", 0), ("c", 0), ("d", 7), ("e", 0)].map(pair);
        assert_eq!(Vec::from_iter(differing(&original, &copy)), ["a", "c", "d"]);
    }
}
