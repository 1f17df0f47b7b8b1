//! [`Namespace::mirror`] copies the keys under a prefix into another namespace or cluster, and keeps the copy current,
//! much like `etcdctl make-mirror`. It lists both sides, writes the difference, and then applies the events of a watch.
//! It stores its position in the target, and never writes to the source.

use std::{
    collections::{BTreeMap, HashSet},
    convert::Infallible,
};

use bytes::Bytes;
use daymark_api::{
    etcdserverpb::RangeRequest,
    mvccpb::{self, KeyValue, event::EventType},
};
use tokio::time::Instant;
use tonic::Code;

use super::{
    entry::{Entry, Key},
    events::Event,
    failure::Error,
    namespace::Namespace,
    read::Listing,
};
use crate::low_level::{
    config::REQUEST_TIMEOUT,
    history::{Difference, Fingerprint, Hash, History, Summary, Verdict, digest},
    key_range::KeyRange,
};

/// The most changes and bytes in one transaction. They leave room below the server's defaults of 128 and 1.5 MiB.
const BATCH_CHANGES_MAX: usize = 120;
const BATCH_BYTES_MAX: usize = 1 << 20;

/// The lower bound of [`Mirror::batch_bytes`].
const BATCH_BYTES_MIN: usize = 16 << 10;

/// Where the target keeps the positions of its mirrors. These keys are not copied or deleted.
const POSITIONS: &[u8] = b".mirror/";
/// The key of the source's fingerprint is that of the position with this ending.
const FINGERPRINT_ENDING: &[u8] = b".history";

/// The samples in a stored fingerprint. They are few, because each transaction writes them, and they only matter after
/// a compaction.
const STORED_SAMPLES_MAX: usize = 4;

/// Restores are advised to raise the revision by this much. They also compact, which hides what they have undone.
const RESTORE_GAP: i64 = 1_000_000_000;

impl Namespace {
    /// Makes the keys with `prefix` in `target` equal to those in this namespace, and keeps them equal through outages
    /// of both clusters. It **deletes** other keys with that prefix in the target. Leases are not copied. The two
    /// ranges must not overlap.
    ///
    /// Revisions are applied in order. A revision with at most 120 changes and 1 MiB is applied atomically and exactly
    /// once; a larger one is applied in parts. The key `.mirror/PREFIX` in the target holds the last applied revision,
    /// so a restarted mirror continues there. If the source has compacted that revision, the mirror compares both sides
    /// again, and the key holds 0 until they are equal.
    ///
    /// The key `.mirror/PREFIX.history` holds a [`Fingerprint`] of the source. The mirror checks it at its start and
    /// after each broken watch, for which it reads all keys with the prefix.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Error};
    /// # async fn example(primary: Client, standby: Client) -> Result<(), Error> {
    /// let Err(error) = primary.mirror("config/", &standby.namespace("primary/")).await;
    /// # Err(error) }
    /// ```
    ///
    /// # Errors
    /// It ends only with an error that no new attempt can fix, such as [`Error::Denied`]. It waits while the target
    /// has no space.
    ///
    /// [`Error::HistoryReplaced`] if the source was restored, rebuilt or exchanged, and following it would change or
    /// delete keys of the copy. That includes a source that has compacted the position and has none of the old keys.
    /// [`mirror_overwriting`](Self::mirror_overwriting) accepts the new source.
    pub fn mirror<P: AsRef<[u8]>>(
        &self,
        prefix: P,
        target: &Self,
    ) -> impl Future<Output = Result<Infallible, Error>> + Send + use<P> {
        Mirror::new(self, prefix.as_ref(), target, Consent::WithoutPosition).run()
    }

    /// As [`mirror`](Self::mirror), but replaces a copy of another history. This holds only for the start: a history
    /// that is replaced later ends this mirror, too.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Error};
    /// # async fn example(restored: Client, standby: Client) -> Result<(), Error> {
    /// let Err(error) = restored.mirror_overwriting("config/", &standby).await;
    /// # Err(error) }
    /// ```
    ///
    /// # Errors
    /// As [`mirror`](Self::mirror).
    pub fn mirror_overwriting<P: AsRef<[u8]>>(
        &self,
        prefix: P,
        target: &Self,
    ) -> impl Future<Output = Result<Infallible, Error>> + Send + use<P> {
        Mirror::new(self, prefix.as_ref(), target, Consent::Given).run()
    }
}

/// A key and its new value; `None` deletes.
type Update = (Key, Option<Bytes>);

/// Whether the caller allows the mirror to destroy keys of the target that may not come from this source.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Consent {
    Given,
    /// Only if no mirror has written there before.
    WithoutPosition,
    /// The mirror has started, so the consent is used up.
    Spent,
}

/// What the target knows about its source.
struct Position {
    /// The revision of the source that the copy equals, or 0 while the copy is incomplete.
    revision: i64,
    /// Of `revision`, or of the state that is being copied. A position that 0.2.0 stored has none.
    fingerprint: Option<Fingerprint>,
    /// Whether some parts of the next revision are written. The source may have lost that revision.
    has_parts: bool,
}

/// The keys of the source at one revision, without their values.
struct Original {
    /// Has no summary.
    fingerprint: Fingerprint,
    digests: BTreeMap<Key, u64>,
    /// The wrapping sum of `digests`.
    sum: u64,
}

impl Original {
    fn new(source: &Namespace, cluster_id: u64, listing: &Listing) -> Self {
        let pairs: Vec<_> = listing.iter().map(|entry| pair(source, entry)).collect();
        let digests: BTreeMap<_, _> =
            listing.iter().map(|entry| entry.key.clone()).zip(pairs.iter().map(digest)).collect();
        let sum = digests.values().copied().fold(0, u64::wrapping_add);
        Self { fingerprint: Fingerprint::of(cluster_id, listing.revision, &pairs), digests, sum }
    }

    fn advance(&mut self, source: &Namespace, events: &[Event]) {
        let apply = |event: &Event| {
            let (kind, kv, old) = match &event.entry {
                Some(entry) => {
                    let kv = pair(source, entry);
                    let new = digest(&kv);
                    self.sum = self.sum.wrapping_add(new);
                    (EventType::Put, kv, self.digests.insert(event.key.clone(), new))
                }
                None => {
                    let kv = KeyValue {
                        key: source.full_key(&event.key),
                        mod_revision: event.revision,
                        ..KeyValue::default()
                    };
                    (EventType::Delete, kv, self.digests.remove(&event.key))
                }
            };
            self.sum = self.sum.wrapping_sub(old.unwrap_or(0));
            mvccpb::Event { r#type: kind.into(), kv: Some(kv), prev_kv: None }
        };
        let events: Vec<_> = events.iter().map(apply).collect();
        self.fingerprint.advance(&events);
    }

    /// The fingerprint that is stored in the target.
    fn summarized(&self) -> Fingerprint {
        let Fingerprint { cluster_id, revision, ref samples, .. } = self.fingerprint;
        let samples = samples.iter().filter(|sample| sample.create_revision != 0).take(STORED_SAMPLES_MAX);
        let summary = Summary { revision, key_count: self.digests.len() as i64, hash: Some(Hash::Sum(self.sum)) };
        Fingerprint { cluster_id, revision, samples: samples.cloned().collect(), summary: Some(summary) }
    }
}

/// Each write to the target also writes the position, and requires that the position has not changed. So a write that
/// is repeated or delayed, or that comes from a second mirror, cannot undo a later one.
struct Mirror {
    source: Namespace,
    target: Namespace,
    prefix: Key,
    position_key: Key,
    fingerprint_key: Key,
    /// The `mod_revision` of the position.
    guard: i64,
    /// The size up to which changes that need not be atomic share a transaction. It adapts to the link to the target.
    batch_bytes: usize,
    consent: Consent,
}

impl Mirror {
    fn new(source: &Namespace, prefix: &[u8], target: &Namespace, consent: Consent) -> Self {
        Self {
            source: source.clone(),
            target: target.clone(),
            prefix: Key::new(prefix),
            position_key: Key::new([POSITIONS, prefix].concat()),
            fingerprint_key: Key::new([POSITIONS, prefix, FINGERPRINT_ENDING].concat()),
            guard: 0,
            batch_bytes: BATCH_BYTES_MAX,
            consent,
        }
    }

    async fn run(mut self) -> Result<Infallible, Error> {
        let mut failures = 0;
        loop {
            let guard = self.guard;
            let Err(error) = self.resume().await;
            if self.guard != guard {
                failures = 0;
            }
            if !error.is_fault() && !matches!(error, Error::Conflict(_) | Error::Compacted | Error::NoSpace) {
                return Err(error);
            }
            self.source.caller.pause(&mut failures, &error).await;
        }
    }

    async fn resume(&mut self) -> Result<Infallible, Error> {
        loop {
            let position = self.read_position().await?;
            let original = match &position {
                Some(position) if position.revision > 0 && !position.has_parts => self.recognise(position).await?.ok(),
                _ => None,
            };
            let original = match original {
                Some(original) => original,
                None => self.copy(position.as_ref()).await?,
            };
            self.consent = Consent::Spent;
            match self.follow(original).await {
                Ok(()) | Err(Error::Compacted) => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn read_position(&mut self) -> Result<Option<Position>, Error> {
        let stored = self.target.get(&self.position_key).json::<i64>().await?;
        self.guard = stored.as_ref().map_or(0, |position| position.mod_revision);
        let Some(Entry { value: revision, .. }) = stored else { return Ok(None) };
        let fingerprint = self.target.get(&self.fingerprint_key).await?;
        if fingerprint.as_ref().is_some_and(|entry| entry.mod_revision > self.guard) {
            return Err(Error::Conflict(None));
        }
        let is_older = fingerprint.as_ref().is_some_and(|entry| entry.mod_revision < self.guard);
        let fingerprint = fingerprint.and_then(|entry| Fingerprint::from_bytes(&from_hex(&entry.value)?));
        // A position that 0.2.0 stored may lie beside the fingerprint of another revision.
        let fingerprint = fingerprint.filter(|it| revision == 0 || it.revision == revision);
        Ok(Some(Position { revision, has_parts: is_older && fingerprint.is_some(), fingerprint }))
    }

    /// Reads the state of `position` from the source. The inner error says why the source does not have it.
    async fn recognise(&self, position: &Position) -> Result<Result<Original, Verdict>, Error> {
        const UNKNOWN: Verdict = Verdict::Compacted { is_related: false };
        let revision = position.fingerprint.as_ref().map_or(position.revision, |it| it.revision);
        if revision == 0 {
            return Ok(Err(UNKNOWN));
        }
        if let Some(fingerprint) = &position.fingerprint {
            let history =
                History::new(self.source.caller.pool.clone(), KeyRange::Prefix(self.source.full_key(&self.prefix)));
            // The summary is compared below, so that the keys are read only once.
            match history.check(&Fingerprint { summary: None, ..fingerprint.clone() }).await.map_err(Error::of_read)? {
                Verdict::Same => {}
                verdict => return Ok(Err(verdict)),
            }
        }
        let listing = match self.source.list(&self.prefix).at(revision).await {
            Err(Error::Compacted) => return Ok(Err(UNKNOWN)),
            Err(Error::Refused { code: Code::OutOfRange, .. }) => {
                return Ok(Err(Verdict::Replaced(Difference::Revision)));
            }
            listing => listing?,
        };
        let original = Original::new(&self.source, self.cluster_id().await?, &listing);
        let is_same = match &position.fingerprint {
            Some(fingerprint) => fingerprint.summary == original.summarized().summary,
            None => difference(&listing, &self.list_copy().await?).is_empty(),
        };
        Ok(if is_same { Ok(original) } else { Err(Verdict::Replaced(Difference::Keys)) })
    }

    async fn cluster_id(&self) -> Result<u64, Error> {
        let key = KeyRange::Prefix(self.source.full_key(&self.prefix)).into_wire().0;
        let answer = self.source.caller.range(RangeRequest { key, count_only: true, ..Default::default() }).await?;
        Ok(answer.header.unwrap_or_default().cluster_id)
    }

    async fn list_copy(&self) -> Result<BTreeMap<Key, Bytes>, Error> {
        let entries = self.target.list(&self.prefix).await?.into_iter();
        Ok(entries.filter(|entry| is_copied(&entry.key)).map(|entry| (entry.key, entry.value)).collect())
    }

    /// Writes the difference between both sides, unless that would destroy the copy of another history.
    async fn copy(&mut self, position: Option<&Position>) -> Result<Original, Error> {
        let (listing, copy) = tokio::try_join!(self.source.list(&self.prefix), self.list_copy())?;
        let original = Original::new(&self.source, self.cluster_id().await?, &listing);
        let updates = difference(&listing, &copy);
        // After the listing, so that a source that was replaced just before it is noticed.
        if let Some(doubt) = self.doubt(position, &listing, &copy).await? {
            let (destroyed, all) = (updates.iter().filter(|(key, _)| copy.contains_key(key)).count(), copy.len());
            if destroyed > 0 && self.consent != Consent::Given {
                let harm = format!("going on would change or delete {destroyed} of the {all} keys in the target");
                return Err(Error::HistoryReplaced(format!("{doubt}; {harm}")));
            }
            tracing::warn!(destroyed, "{doubt}; copying anew");
        }
        // This fails if a delayed write has changed the target since it was listed, and keeps later ones out.
        self.write(&[], 0, Some(&original)).await?;
        self.write_in_parts(&updates, 0, &original).await?;
        Ok(original)
    }

    /// Returns why `listing` may belong to another history than `copy`.
    async fn doubt(
        &self,
        position: Option<&Position>,
        listing: &Listing,
        copy: &BTreeMap<Key, Bytes>,
    ) -> Result<Option<String>, Error> {
        let Some(position) = position else {
            return Ok((self.consent == Consent::Spent).then(|| "the target has lost the mirror's position".to_owned()));
        };
        let replaced = |how: &str| Ok(Some(format!("the source has another history than the copy: {how}")));
        let mut is_related = match self.recognise(position).await? {
            Ok(_) | Err(Verdict::Same) => return Ok(None),
            Err(Verdict::Replaced(difference)) => return replaced(&difference.to_string()),
            Err(Verdict::Compacted { is_related }) => is_related,
        };
        // A complete copy has each key that is older than its position, and the value unless that has changed since.
        for entry in listing.iter().filter(|entry| is_copied(&entry.key) && entry.create_revision <= position.revision)
        {
            let is_unchanged = entry.mod_revision <= position.revision;
            if copy.get(&entry.key).is_none_or(|value| is_unchanged && *value != entry.value) {
                return replaced(&format!(
                    "they differ in the old key {:?}, unless a client has changed the copy",
                    entry.key
                ));
            }
            is_related |= is_unchanged;
        }
        let known = position.fingerprint.as_ref().map_or(position.revision, |it| it.revision);
        if known > 0 && listing.revision - known >= RESTORE_GAP {
            return replaced("the revision has jumped, as after a restore");
        }
        let unknown =
            "the source has compacted the mirror's position and has none of the old keys, as if it was rebuilt";
        Ok((!is_related).then(|| unknown.to_owned()))
    }

    /// Applies the events of the source. Returns if a new stream may come from another history.
    async fn follow(&mut self, mut original: Original) -> Result<(), Error> {
        let mut position = original.fingerprint.revision;
        let (mut watch, mut checked_epoch) = (self.source.events(&self.prefix, position), None);
        loop {
            let events = watch.advance().await?;
            if checked_epoch.replace(watch.epoch()) != Some(watch.epoch()) {
                let seen = Position { revision: position, fingerprint: Some(original.summarized()), has_parts: false };
                // On a narrow link, the reads wait behind events. A new watch would only send those again.
                if self.source.caller.persist(|| self.recognise(&seen)).await?.is_err() {
                    return Ok(());
                }
            }
            if events.is_empty() {
                // A quiet prefix is then checked at a revision that is not compacted.
                original.fingerprint.revision = watch.revision();
                // Otherwise only the next write would notice a target that was emptied or restored.
                if self.target.get(&self.position_key).await?.is_none_or(|stored| stored.mod_revision != self.guard) {
                    return Err(Error::Conflict(None));
                }
                continue;
            }
            // Several revisions share a transaction, so that the mirror keeps up with many writers.
            let (mut batch, mut keys) = (Vec::<Update>::new(), HashSet::new());
            for revision in events.chunk_by(|one, next| one.revision == next.revision) {
                let before = batch.len();
                // A revision may delete a key and put it again, but a transaction may name it only once.
                let value = |event: &Event| event.entry.as_ref().map(|entry| entry.value.clone());
                batch
                    .extend(revision.iter().map(|event| (event.key.clone(), value(event))).collect::<BTreeMap<_, _>>());
                let repeats_key = revision.iter().any(|event| keys.contains(&event.key));
                if before > 0 && (repeats_key || fitting(&batch, self.batch_bytes) < batch.len()) {
                    self.write_in_parts(&batch[..before], position, &original).await?;
                    batch.drain(..before);
                    keys.clear();
                    position = original.fingerprint.revision;
                }
                keys.extend(revision.iter().map(|event| event.key.clone()));
                original.advance(&self.source, revision);
            }
            self.write_in_parts(&batch, position, &original).await?;
            position = original.fingerprint.revision;
        }
    }

    /// The position moves from `before` to `after` with the last part.
    async fn write_in_parts(&mut self, mut updates: &[Update], before: i64, after: &Original) -> Result<(), Error> {
        loop {
            // Position 0 marks a copy. A single revision stays atomic on any link.
            let bytes_max = if before == 0 { self.batch_bytes } else { BATCH_BYTES_MAX };
            let (part, rest) = updates.split_at(fitting(updates, bytes_max));
            // A value near the limit of a request leaves no room for the fingerprint.
            if rest.is_empty() && part.iter().all(|update| bytes_of(update) <= BATCH_BYTES_MAX) {
                return self.write(part, after.fingerprint.revision, Some(after)).await;
            }
            self.write(part, before, None).await?;
            updates = rest;
        }
    }

    async fn write(&mut self, updates: &[Update], position: i64, original: Option<&Original>) -> Result<(), Error> {
        let mut write = self.target.put_json(&self.position_key, &position).if_mod_revision(self.guard);
        if let Some(original) = original {
            write = write.and(self.target.put(&self.fingerprint_key, to_hex(&original.summarized().to_bytes())));
        }
        for (key, value) in updates.iter().filter(|(key, _)| is_copied(key)) {
            write = write.and(match value {
                Some(value) => self.target.put(key, value),
                None => self.target.delete(key),
            });
        }
        let begun = Instant::now();
        let written = write.await;
        let bytes: usize = updates.iter().map(bytes_of).sum();
        let timeout = self.target.caller.pool.config().request_timeout.unwrap_or(REQUEST_TIMEOUT);
        match &written {
            Err(Error::OutcomeUnknown(_)) => self.batch_bytes = (bytes / 4).clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX),
            Ok(_) if begun.elapsed() < timeout / 4 => {
                self.batch_bytes = (2 * bytes).clamp(self.batch_bytes, BATCH_BYTES_MAX)
            }
            _ => {}
        }
        self.guard = written?.revision;
        Ok(())
    }
}

fn is_copied(key: &[u8]) -> bool {
    !key.starts_with(POSITIONS)
}

/// The updates that make `copy` equal to `listing`.
fn difference(listing: &Listing, copy: &BTreeMap<Key, Bytes>) -> Vec<Update> {
    let mut stale = copy.clone();
    let changed =
        listing.iter().filter(|entry| is_copied(&entry.key) && stale.remove(&entry.key).as_ref() != Some(&entry.value));
    let mut updates: Vec<Update> = changed.map(|entry| (entry.key.clone(), Some(entry.value.clone()))).collect();
    updates.extend(stale.into_keys().map(|key| (key, None)));
    updates
}

/// An entry of `source` as the server has it.
fn pair(source: &Namespace, entry: &Entry) -> KeyValue {
    let Entry { create_revision, mod_revision, version, lease, .. } = *entry;
    let (key, value) = (source.full_key(&entry.key), entry.value.clone());
    KeyValue { key, value, create_revision, mod_revision, version, lease: lease.unwrap_or(0) }
}

fn to_hex(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]).map(|digit| b"0123456789abcdef"[usize::from(digit)]).collect()
}

fn from_hex(text: &[u8]) -> Option<Vec<u8>> {
    text.chunks(2).map(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()).collect()
}

fn bytes_of((key, value): &Update) -> usize {
    key.len() + value.as_ref().map_or(0, Bytes::len)
}

/// How many of the first updates fit into one transaction; at least one if there are any.
fn fitting(updates: &[Update], bytes_max: usize) -> usize {
    let mut bytes = 0;
    let fit = updates.iter().take(BATCH_CHANGES_MAX).take_while(|update| {
        bytes += bytes_of(update);
        bytes <= bytes_max
    });
    fit.count().max(1).min(updates.len())
}
