//! [`Fingerprint`] tells whether a cluster still has the history that a follower has read. Backups, mirrors and other
//! programs that continue from a revision check it first.
//!
//! A revision alone does not identify a state. A restore, an older copy of the data directory and a cluster that was
//! rebuilt with the same flags all use revisions again, and may keep the cluster id. This module only reads, and works
//! with etcd, too.

use std::{collections::HashSet, fmt};

use bytes::{Buf, BufMut, Bytes};
use daymark_api::{
    etcdserverpb::{HashKvRequest, RangeResponse, maintenance_client::MaintenanceClient},
    mvccpb::{Event, KeyValue, event::EventType},
};
use futures_util::future::try_join_all;
use tonic::Code;

use super::{
    bookmark::Bookmarks,
    channel::Pool,
    error::{ClientError, Result},
    key_range::KeyRange,
    kv::{GetOptions, Kv},
    refusal::Refusal,
    retry,
};

/// The first byte of an encoded fingerprint.
const FORMAT: u8 = 1;

/// The most samples. At most half of them are deleted keys, because many histories lack a key.
const SAMPLES_MAX: usize = 16;
/// Longer keys are not sampled, so that a fingerprint stays below 9 KiB.
const SAMPLE_KEY_BYTES_MAX: usize = 512;

/// A summary reads all keys of a range up to this size. It only counts the keys of a larger one.
const SUM_KEYS_MAX: i64 = 10_000;
const SUM_BYTES_MAX: usize = 8 << 20;
const PAGE_KEYS: i64 = 100;

/// Identifies the state of a key range at one revision of one history.
///
/// | evidence | differs if |
/// |---|---|
/// | cluster id | the cluster is another one, or Daymark has restored it |
/// | revision | the cluster is empty, or went back and has not reached the revision again |
/// | samples | the last writes were others |
/// | summary | any key differs. Of a large range in etcd, only the number of keys is known |
///
/// A watch resumes by itself, also in another history. So a follower checks *after* its watch has opened a stream, and
/// before it uses the events of that stream.
///
/// ```no_run
/// # use daymark_client::{Client, KeyRange, Result, history::{Fingerprint, Verdict}, watch::{Update, WatchOptions}};
/// # async fn example(client: Client) -> Result<()> {
/// let history = client.history(KeyRange::All);
/// let mut seen = history.fingerprint(0).await?;
/// let options = WatchOptions { start_revision: seen.revision + 1, ..Default::default() };
/// let (mut watcher, mut checked) = (client.watch().start(KeyRange::All, options).await?, None);
/// while let Some(Update::Events(events)) = watcher.next().await? {
///     if checked.replace(watcher.epoch()) != Some(watcher.epoch()) {
///         assert_eq!(history.check(&seen).await?, Verdict::Same);
///     }
///     seen.advance(&events);
///     history.summarize(&mut seen).await?;
///     assert_eq!(Fingerprint::from_bytes(&seen.to_bytes()).as_ref(), Some(&seen));
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Fingerprint {
    /// The id of the cluster.
    pub cluster_id: u64,
    /// The revision of the state.
    pub revision: i64,
    /// Some keys as they were at `revision`, the most recently changed first.
    pub samples: Vec<Sample>,
    /// The newest summary; `summary.revision <= revision`.
    pub summary: Option<Summary>,
}

/// One key of a [`Fingerprint`].
///
/// ```
/// # use daymark_client::{api::mvccpb::KeyValue, history::Sample};
/// let pair = KeyValue { key: "a".into(), create_revision: 2, mod_revision: 2, version: 1, ..Default::default() };
/// assert!(Sample::of(&pair).matches(Some(&pair)) && !Sample::of(&pair).matches(None));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Sample {
    /// The key.
    pub key: Bytes,
    /// 0 if the key does not exist.
    pub create_revision: i64,
    /// The [`digest`] of the key-value pair; 0 if the key does not exist.
    pub digest: u64,
}

/// All keys of a range at one revision, in a few numbers. See [`Fingerprint`] for an example.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Summary {
    /// The revision of the state.
    pub revision: i64,
    /// The number of keys.
    pub key_count: i64,
    /// `None` if the keys were too many to read.
    pub hash: Option<Hash>,
}

/// A hash of all keys with their values, revisions, versions and leases. See [`Fingerprint`] for an example.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Hash {
    /// Daymark's answer to `HashKV`. etcd's answer is of no use: it reads the whole database, and changes with each
    /// compaction.
    Keyspace(u32),
    /// The wrapping sum of the [`digest`] of each pair.
    Sum(u64),
}

/// The result of [`History::check`]. See [`Fingerprint`] for an example.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The cluster had that state, so its later revisions continue it.
    Same,
    /// The revision is compacted, and nothing in the current state contradicts the fingerprint.
    Compacted {
        /// Whether a sampled key still exists, and was created at the same revision.
        is_related: bool,
    },
    /// The cluster has another history.
    Replaced(Difference),
}

/// How a replaced history shows. Its text is a clause for a message. See [`Fingerprint`] for an example.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Difference {
    /// The cluster has another id.
    Cluster,
    /// The revision of the cluster is lower.
    Revision,
    /// The keys differ.
    Keys,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Cluster => "the cluster id has changed",
            Self::Revision => "the revision has gone back",
            Self::Keys => "the same revision has other keys now",
        })
    }
}

/// Returns a hash of a pair with its revisions, version and lease. It is stored, so it must never change. It detects
/// accidents, and does not resist a client that looks for a collision. See [`Sample`] for an example.
pub fn digest(pair: &KeyValue) -> u64 {
    let numbers = [pair.key.len() as i64, pair.create_revision, pair.mod_revision, pair.version, pair.lease];
    let numbers = numbers.map(i64::to_le_bytes);
    // FNV-1a. Its low bits are weak, which would show in a sum, so the finalizer of SplitMix64 follows.
    let bytes = numbers.as_flattened().iter().chain(&pair.key).chain(&pair.value);
    let hash =
        bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, &byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
    let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

impl Sample {
    /// The sample of a key that exists.
    pub fn of(pair: &KeyValue) -> Self {
        // A copy, because the key may share its memory with a large response.
        Self { key: Bytes::copy_from_slice(&pair.key), create_revision: pair.create_revision, digest: digest(pair) }
    }

    /// Whether `found`, the result of a read of the key, is what was sampled.
    pub fn matches(&self, found: Option<&KeyValue>) -> bool {
        found.map_or((0, 0), |pair| (pair.create_revision, digest(pair))) == (self.create_revision, self.digest)
    }

    fn exists(&self) -> bool {
        self.create_revision != 0
    }
}

impl Fingerprint {
    /// The fingerprint of a state that has these `pairs`, without a summary.
    pub(crate) fn of(cluster_id: u64, revision: i64, pairs: &[KeyValue]) -> Self {
        let short = pairs.iter().filter(|pair| pair.key.len() <= SAMPLE_KEY_BYTES_MAX);
        Self { cluster_id, revision, samples: short.take(SAMPLES_MAX).map(Sample::of).collect(), summary: None }
    }

    /// Moves the fingerprint past `events`, which must be whole revisions that follow it without a gap. The summary
    /// stays at its revision.
    pub fn advance(&mut self, events: &[Event]) {
        let changes = || events.iter().rev().filter_map(|event| Some((event.r#type(), event.kv.as_ref()?)));
        self.revision = changes().next().map_or(self.revision, |(_, pair)| pair.mod_revision);
        let (mut seen, mut samples, mut deleted) = (HashSet::new(), Vec::new(), 0);
        let mut has_room = |exists: bool| {
            deleted += usize::from(!exists);
            exists || deleted <= SAMPLES_MAX / 2
        };
        for (kind, pair) in changes().filter(|(_, pair)| pair.key.len() <= SAMPLE_KEY_BYTES_MAX) {
            if samples.len() == SAMPLES_MAX {
                break;
            }
            if seen.insert(&pair.key) && has_room(kind == EventType::Put) {
                samples.push(match kind {
                    EventType::Put => Sample::of(pair),
                    EventType::Delete => Sample { create_revision: 0, digest: 0, ..Sample::of(pair) },
                });
            }
        }
        samples.extend(self.samples.drain(..).filter(|old| !seen.contains(&old.key) && has_room(old.exists())));
        samples.truncate(SAMPLES_MAX);
        self.samples = samples;
    }

    /// Encodes the fingerprint, as `docs/formats/backup.md` describes.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = vec![FORMAT];
        bytes.put_u64(self.cluster_id);
        bytes.put_i64(self.revision);
        let Summary { revision, key_count, hash } =
            self.summary.unwrap_or(Summary { revision: 0, key_count: 0, hash: None });
        bytes.put_i64(revision);
        bytes.put_i64(key_count);
        let (kind, hash) = match hash {
            None => (0, 0),
            Some(Hash::Keyspace(hash)) => (1, u64::from(hash)),
            Some(Hash::Sum(sum)) => (2, sum),
        };
        bytes.put_u8(kind);
        bytes.put_u64(hash);
        for sample in &self.samples {
            bytes.put_i64(sample.create_revision);
            bytes.put_u64(sample.digest);
            bytes.put_u32(sample.key.len() as u32);
            bytes.put_slice(&sample.key);
        }
        bytes
    }

    /// Decodes the result of [`to_bytes`](Self::to_bytes). Returns `None` for anything else.
    pub fn from_bytes(mut bytes: &[u8]) -> Option<Self> {
        bytes.try_get_u8().ok().filter(|format| *format == FORMAT)?;
        let (cluster_id, revision) = (bytes.try_get_u64().ok()?, bytes.try_get_i64().ok()?);
        let (summarized, key_count) = (bytes.try_get_i64().ok()?, bytes.try_get_i64().ok()?);
        let hash = match (bytes.try_get_u8().ok()?, bytes.try_get_u64().ok()?) {
            (0, _) => None,
            (1, hash) => Some(Hash::Keyspace(hash.try_into().ok()?)),
            (2, sum) => Some(Hash::Sum(sum)),
            _ => return None,
        };
        let mut samples = Vec::new();
        while !bytes.is_empty() {
            let (create_revision, digest) = (bytes.try_get_i64().ok()?, bytes.try_get_u64().ok()?);
            let length = bytes.try_get_u32().ok()? as usize;
            samples.push(Sample { key: Bytes::copy_from_slice(bytes.split_off(..length)?), create_revision, digest });
        }
        let summary = (summarized > 0).then_some(Summary { revision: summarized, key_count, hash });
        Some(Self { cluster_id, revision, samples, summary })
    }
}

/// Takes and checks the fingerprints of one key range. The user needs the right to read that range. See [`Fingerprint`]
/// for an example.
#[derive(Clone, Debug)]
pub struct History {
    pool: Pool,
    range: KeyRange,
}

impl History {
    pub(crate) fn new(pool: Pool, range: KeyRange) -> Self {
        Self { pool, range }
    }

    /// Takes the fingerprint of `revision`, or of the current revision for 0. See [`Fingerprint`] for an example.
    pub async fn fingerprint(&self, revision: i64) -> Result<Fingerprint> {
        let options = GetOptions { revision, limit: SAMPLES_MAX as i64, ..Default::default() };
        let first = self.get(self.range.clone(), options).await?;
        let header = first.header.unwrap_or_default();
        let revision = if revision > 0 { revision } else { header.revision };
        let mut fingerprint = Fingerprint::of(header.cluster_id, revision, &first.kvs);
        self.summarize(&mut fingerprint).await?;
        Ok(fingerprint)
    }

    /// Brings the summary of `fingerprint` to its revision, unless that is compacted. The cluster must have the history
    /// of the fingerprint. This is cheap for all keys of Daymark and the user root, and otherwise reads up to 8 MiB.
    /// See [`Fingerprint`] for an example.
    pub async fn summarize(&self, fingerprint: &mut Fingerprint) -> Result<()> {
        let revision = fingerprint.revision;
        if fingerprint.summary.is_some_and(|summary| summary.revision == revision) {
            return Ok(());
        }
        let summary = async {
            let key_count = self.count(revision).await?;
            let hash = match self.keyspace_hash(revision).await? {
                None if key_count <= SUM_KEYS_MAX => self.sum(revision, SUM_BYTES_MAX).await?,
                hash => hash,
            };
            Ok(Summary { revision, key_count, hash })
        };
        fingerprint.summary = unless_compacted(summary.await)?.or(fingerprint.summary);
        Ok(())
    }

    /// Whether the cluster has the history of `fingerprint`. See [`Fingerprint`] for an example.
    pub async fn check(&self, fingerprint: &Fingerprint) -> Result<Verdict> {
        match self.compare(fingerprint).await {
            // The cluster was replaced between two of the reads.
            Err(error) if error.refusal() == Some(Refusal::FutureRevision) => {
                Ok(Verdict::Replaced(Difference::Revision))
            }
            verdict => verdict,
        }
    }

    async fn compare(&self, fingerprint: &Fingerprint) -> Result<Verdict> {
        // The first key of the range, because the user may have no right to others.
        let first = KeyRange::Key(self.range.clone().into_wire().0);
        let options = GetOptions { count_only: true, ..Default::default() };
        let now = self.get(first.clone(), options.clone()).await?.header.unwrap_or_default();
        if now.cluster_id != fingerprint.cluster_id {
            return Ok(Verdict::Replaced(Difference::Cluster));
        }
        if now.revision < fingerprint.revision {
            return Ok(Verdict::Replaced(Difference::Revision));
        }
        let then = async {
            // There may be no samples, whose reads would show a compaction.
            self.get(first, GetOptions { revision: fingerprint.revision, ..options }).await?;
            self.read_samples(fingerprint, fingerprint.revision).await
        };
        let Some(then) = unless_compacted(then.await)? else {
            return Ok(judge_compacted(fingerprint, &self.read_samples(fingerprint, 0).await?));
        };
        let mut is_same = fingerprint.samples.iter().zip(&then).all(|(sample, found)| sample.matches(found.as_ref()));
        if let Some(summary) = fingerprint.summary.filter(|_| is_same) {
            is_same = unless_compacted(self.agrees_with(summary).await)? != Some(false);
        }
        Ok(if is_same { Verdict::Same } else { Verdict::Replaced(Difference::Keys) })
    }

    async fn agrees_with(&self, Summary { revision, key_count, hash }: Summary) -> Result<bool> {
        let found = match hash {
            Some(Hash::Sum(_)) => self.sum(revision, usize::MAX).await?,
            Some(Hash::Keyspace(_)) => match self.keyspace_hash(revision).await {
                // The member undoes all changes since the revision. Another attempt would take even longer.
                Err(ClientError::TimedOut(_)) => return Ok(true),
                found => found?,
            },
            None => None,
        };
        Ok(if found.is_some() { found == hash } else { self.count(revision).await? == key_count })
    }

    async fn read_samples(&self, fingerprint: &Fingerprint, revision: i64) -> Result<Vec<Option<KeyValue>>> {
        let read = |sample: &Sample| self.get(sample.key.clone().into(), GetOptions { revision, ..Default::default() });
        let answers = try_join_all(fingerprint.samples.iter().map(read)).await?;
        Ok(answers.into_iter().map(|mut answer| answer.kvs.pop()).collect())
    }

    async fn count(&self, revision: i64) -> Result<i64> {
        Ok(self.get(self.range.clone(), GetOptions { revision, count_only: true, ..Default::default() }).await?.count)
    }

    /// Reads all keys. Returns `None` if they exceed `bytes_max`.
    async fn sum(&self, revision: i64, bytes_max: usize) -> Result<Option<Hash>> {
        let (mut range, mut sum, mut bytes, mut limit) = (self.range.clone(), 0_u64, 0, 1);
        let end = range.clone().into_wire().1;
        loop {
            let page = self.get(range, GetOptions { revision, limit, ..Default::default() }).await?;
            sum = page.kvs.iter().map(digest).fold(sum, u64::wrapping_add);
            bytes += page.kvs.iter().map(|pair| pair.key.len() + pair.value.len()).sum::<usize>();
            let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(Some(Hash::Sum(sum))) };
            if bytes > bytes_max {
                return Ok(None);
            }
            let next = [&last.key[..], &[0]].concat().into();
            range = if end[..] == [0] { KeyRange::From(next) } else { KeyRange::Between(next, end.clone()) };
            // The first pages are small, because the values may be large.
            limit = (limit * 4).min(PAGE_KEYS);
        }
    }

    /// Returns `None` unless the range has all keys, the server is Daymark, and the user is root.
    async fn keyspace_hash(&self, revision: i64) -> Result<Option<Hash>> {
        if self.range.clone().into_wire() != KeyRange::All.into_wire() {
            return Ok(None);
        }
        // Only Daymark has bookmarks. It does not matter whether this one exists.
        match Box::pin(Bookmarks::new(self.pool.clone()).get("history")).await {
            Ok(_) | Err(ClientError::Refused { code: Code::NotFound, .. }) => {}
            Err(ClientError::Refused { .. }) => return Ok(None),
            Err(error) => return Err(error),
        }
        let answer = Box::pin(retry::read(&self.pool, |channel| {
            let request = self.pool.request(HashKvRequest { revision });
            async move {
                // The call is not linearizable. A member that is behind has the revision soon, or another one has it.
                let is_behind =
                    |status: &tonic::Status| Refusal::from_message(status.message()) == Some(Refusal::FutureRevision);
                let answer = MaintenanceClient::new(channel).hash_kv(request).await;
                answer.map_err(|status| {
                    if is_behind(&status) { tonic::Status::unavailable("the member is behind") } else { status }
                })
            }
        }));
        match answer.await {
            Ok(answer) => Ok(Some(Hash::Keyspace(answer.hash))),
            Err(ClientError::Refused { code: Code::PermissionDenied | Code::Unimplemented, .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The futures of calls are boxed here. They are large, and a check would otherwise overflow the stack of a program
    /// that is built without optimization.
    async fn get(&self, range: KeyRange, options: GetOptions) -> Result<RangeResponse> {
        Box::pin(Kv::new(self.pool.for_transfer()).get_with(range, options)).await
    }
}

/// Judges by `now`, the current pairs of the samples. A key that has not changed since the fingerprint must still be
/// what was sampled, and a key that is older than the fingerprint must have existed then.
fn judge_compacted(fingerprint: &Fingerprint, now: &[Option<KeyValue>]) -> Verdict {
    let mut is_related = false;
    for (sample, pair) in
        fingerprint.samples.iter().zip(now).filter_map(|(sample, pair)| Some((sample, pair.as_ref()?)))
    {
        let is_old = pair.create_revision <= fingerprint.revision;
        let is_unchanged = pair.mod_revision <= fingerprint.revision;
        if (is_old && pair.create_revision != sample.create_revision) || (is_unchanged && !sample.matches(Some(pair))) {
            return Verdict::Replaced(Difference::Keys);
        }
        is_related |= is_old;
    }
    Verdict::Compacted { is_related }
}

fn unless_compacted<T>(outcome: Result<T>) -> Result<Option<T>> {
    match outcome {
        Err(error) if error.refusal() == Some(Refusal::Compacted) => Ok(None),
        outcome => outcome.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(key: &str, create_revision: i64, mod_revision: i64) -> KeyValue {
        KeyValue { key: key.to_owned().into(), create_revision, mod_revision, version: 1, ..Default::default() }
    }

    fn event(kind: EventType, key: &str, revision: i64) -> Event {
        Event { r#type: kind.into(), kv: Some(pair(key, revision, revision)), prev_kv: None }
    }

    #[test]
    fn a_large_delete_leaves_samples_that_exist() {
        let mut fingerprint = Fingerprint::of(1, 3, &[pair("stays", 2, 2), pair("0", 3, 3)]);
        let deletes: Vec<_> = (0..100).map(|key| event(EventType::Delete, &key.to_string(), 4)).collect();
        fingerprint.advance(&deletes);
        fingerprint.advance(&[event(EventType::Put, "99", 5)]);
        let existing = fingerprint.samples.iter().filter(|sample| sample.exists());
        assert_eq!(existing.map(|sample| &sample.key).collect::<Vec<_>>(), ["99", "stays"]);
        assert_eq!((fingerprint.revision, fingerprint.samples.len()), (5, 9));
    }

    #[test]
    fn the_encoding_is_stable_and_read_back() {
        let mut fingerprint = Fingerprint::of(7, 3, &[pair("a", 2, 3)]);
        assert_eq!(fingerprint.samples[0].digest, 0x2b8f_97c8_344b_209e);
        for hash in [None, Some(Hash::Keyspace(5)), Some(Hash::Sum(u64::MAX))] {
            let bytes = fingerprint.to_bytes();
            assert_eq!(Fingerprint::from_bytes(&bytes).as_ref(), Some(&fingerprint));
            assert_eq!(Fingerprint::from_bytes(&bytes[..bytes.len() - 1]), None);
            fingerprint.summary = Some(Summary { revision: 2, key_count: 1, hash });
        }
        assert_eq!(Fingerprint::from_bytes(&fingerprint.to_bytes()), Some(fingerprint));
    }

    #[test]
    fn a_compacted_history_is_judged_by_its_old_keys() {
        let fingerprint = Fingerprint::of(1, 10, &[pair("a", 4, 6)]);
        let replaced = Verdict::Replaced(Difference::Keys);
        for (now, verdict) in [
            (Some(pair("a", 4, 6)), Verdict::Compacted { is_related: true }),
            (Some(pair("a", 4, 11)), Verdict::Compacted { is_related: true }),
            (Some(pair("a", 11, 11)), Verdict::Compacted { is_related: false }),
            (None, Verdict::Compacted { is_related: false }),
            (Some(pair("a", 4, 5)), replaced),
            (Some(pair("a", 3, 11)), replaced),
        ] {
            assert_eq!(judge_compacted(&fingerprint, std::slice::from_ref(&now)), verdict, "{now:?}");
        }
    }
}
