//! [`Namespace::mirror`] copies the keys under a prefix into another namespace or cluster, and keeps the copy current,
//! much like `etcdctl make-mirror`. It lists both sides, writes the difference, and then applies the events of a watch.
//! It stores its position in the target, and never writes to the source.

use std::{
    collections::{BTreeMap, HashSet},
    convert::Infallible,
};

use bytes::Bytes;

use super::{entry::Key, failure::Error, namespace::Namespace};

/// The most changes and bytes in one transaction. They leave room below the server's defaults of 128 and 1.5 MiB.
const BATCH_CHANGES_MAX: usize = 120;
const BATCH_BYTES_MAX: usize = 1 << 20;

/// Where the target keeps the positions of its mirrors. These keys are not copied or deleted.
const POSITIONS: &[u8] = b".mirror/";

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
    pub fn mirror<P: AsRef<[u8]>>(
        &self,
        prefix: P,
        target: &Self,
    ) -> impl Future<Output = Result<Infallible, Error>> + Send + use<P> {
        let position_key = Key::new([POSITIONS, prefix.as_ref()].concat());
        Mirror { source: self.clone(), target: target.clone(), prefix: Key::new(prefix), position_key, guard: 0 }.run()
    }
}

/// A key and its new value; `None` deletes.
type Update = (Key, Option<Bytes>);

/// Each write to the target also writes the position, and requires that the position has not changed. So a write that
/// is repeated or delayed, or that comes from a second mirror, cannot undo a later one.
struct Mirror {
    source: Namespace,
    target: Namespace,
    prefix: Key,
    position_key: Key,
    /// The `mod_revision` of the position.
    guard: i64,
}

impl Mirror {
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
        let stored = self.target.get(&self.position_key).json::<i64>().await?;
        self.guard = stored.as_ref().map_or(0, |position| position.mod_revision);
        if let Some(position) = stored.filter(|position| position.value > 0) {
            let Err(error) = self.follow(position.value).await;
            if !matches!(error, Error::Compacted) {
                return Err(error);
            }
        }
        let position = self.copy().await?;
        self.follow(position).await
    }

    /// Writes the difference between both sides. Returns the revision of the source.
    async fn copy(&mut self) -> Result<i64, Error> {
        // First, so that no delayed write can change the target after it was listed.
        self.write(&[], 0).await?;
        let (source, target) = tokio::try_join!(self.source.list(&self.prefix), self.target.list(&self.prefix))?;
        let mut stale: BTreeMap<_, _> = target.into_iter().map(|entry| (entry.key, entry.value)).collect();
        let revision = source.revision;
        let changed = source.into_iter().filter(|entry| stale.remove(&entry.key).as_ref() != Some(&entry.value));
        let mut updates: Vec<Update> = changed.map(|entry| (entry.key, Some(entry.value))).collect();
        updates.extend(stale.into_keys().map(|key| (key, None)));
        self.write_in_parts(&updates, 0, revision).await?;
        Ok(revision)
    }

    async fn follow(&mut self, mut position: i64) -> Result<Infallible, Error> {
        let mut events = self.source.events(&self.prefix, position);
        loop {
            let events = events.next().await?;
            // Several revisions share a transaction, so that the mirror keeps up with many writers.
            let (mut batch, mut keys, mut last) = (Vec::<Update>::new(), HashSet::new(), position);
            for revision in events.chunk_by(|one, next| one.revision == next.revision) {
                let before = batch.len();
                let value = |event: &crate::Event| event.entry.as_ref().map(|entry| entry.value.clone());
                batch.extend(revision.iter().map(|event| (event.key.clone(), value(event))));
                let repeats_key = revision.iter().any(|event| keys.contains(&event.key));
                if before > 0 && (repeats_key || fitting(&batch) < batch.len()) {
                    self.write_in_parts(&batch[..before], position, last).await?;
                    batch.drain(..before);
                    keys.clear();
                    position = last;
                }
                keys.extend(revision.iter().map(|event| event.key.clone()));
                last = revision[0].revision;
            }
            self.write_in_parts(&batch, position, last).await?;
            position = last;
        }
    }

    /// The position moves from `before` to `after` with the last part.
    async fn write_in_parts(&mut self, mut updates: &[Update], before: i64, after: i64) -> Result<(), Error> {
        loop {
            let (part, rest) = updates.split_at(fitting(updates));
            if rest.is_empty() {
                return self.write(part, after).await;
            }
            self.write(part, before).await?;
            updates = rest;
        }
    }

    async fn write(&mut self, updates: &[Update], position: i64) -> Result<(), Error> {
        let mut write = self.target.put_json(&self.position_key, &position).if_mod_revision(self.guard);
        for (key, value) in updates.iter().filter(|(key, _)| !key.starts_with(POSITIONS)) {
            write = write.and(match value {
                Some(value) => self.target.put(key, value),
                None => self.target.delete(key),
            });
        }
        self.guard = write.await?.revision;
        Ok(())
    }
}

/// How many of the first updates fit into one transaction; at least one if there are any.
fn fitting(updates: &[Update]) -> usize {
    let mut bytes = 0;
    let fit = updates.iter().take(BATCH_CHANGES_MAX).take_while(|(key, value)| {
        bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
        bytes <= BATCH_BYTES_MAX
    });
    fit.count().max(1).min(updates.len())
}
