//! [`Bundles`] keeps the files of changes of many tenants in a few files. A thousand control planes write in every
//! interval, and would otherwise make ten million files a week.
//!
//! The place of a tenant shows its bundled files beside its own, so nothing else in a backup or a restore knows of them.
//! A file that is written is first *staged* in memory. The scheduler of the tenants flushes all staged ones together, and
//! until then reports none of them as saved.
//!
//! The files of a bundle whose index cannot be read count as missing. So a backup replaces them by a full backup, and only
//! a restore that needs them fails.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use daymark_admin::{Context, Progress, Result, require};
use parking_lot::Mutex;
use prost::encoding::{decode_varint, encode_varint};

use super::bundle;
use super::catalog::Entry;
use super::roster::{TenantKey, in_parallel};
use crate::event::Event;
use crate::store::storage::Storage;
use crate::time::Time;

/// Whoever finds this much staged flushes it first.
const STAGED_BYTES_MAX: u64 = 64 << 20;
/// The list of the bundles is believed for this long. All tenants ask at about the same time.
const LISTED_TIME: Duration = Duration::from_secs(2);
/// The first read of a bundle has the index of some 3,000 tenants.
const BEGINNING_BYTES: u64 = 64 << 10;
/// An expired bundle is given up once it has no more files in use than this. They are stored on their own.
const SURVIVORS_MAX: usize = 16;
/// An index that could not be fetched is tried again after this time.
const RETRY_PAUSE: Duration = Duration::from_secs(60);
/// After so many failed fetches in a row, the older bundles are not tried, because each failure may take long.
const FAILURES_IN_A_ROW_MAX: usize = 16;

/// Selects bundles by the time in their names.
pub type Period<'a> = &'a dyn Fn(Time) -> bool;

/// The bundles of one cluster's backups.
pub struct Bundles {
    progress: Progress<Event>,
    storage: Storage,
    /// Whether new files of changes go into bundles.
    pub is_collecting: AtomicBool,
    /// Held while bundles are listed, written or deleted, so that a list misses none. Has the time of the last list.
    changing: Mutex<Option<Instant>>,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    /// Name, time and size of each bundle that was ever seen. The name is `None` once it is gone or has another size.
    bundles: Vec<(Option<String>, Time, u64)>,
    /// For each file of a tenant, as varints: the number of its bundle, its offset, and its entry. So a week of a
    /// thousand tenants takes 200 MB, and not thrice that.
    files: BTreeMap<TenantKey, Vec<u8>>,
    staged: BTreeMap<(TenantKey, Entry), Bytes>,
    staged_bytes: u64,
    /// The time and the size of each listed bundle that is not in `bundles` yet.
    unread: BTreeMap<String, (Time, u64)>,
    /// What is wrong with a bundle, and when that was found.
    faults: BTreeMap<String, (String, Instant)>,
}

/// One file in a bundle.
#[derive(Copy, Clone)]
struct Located {
    entry: Entry,
    bundle: usize,
    offset: u64,
}

impl Known {
    fn add(&mut self, name: String, time: Time, bytes: u64, files: Vec<(TenantKey, Entry, u64)>) {
        self.bundles.push((Some(name), time, bytes));
        let bundle = self.bundles.len() - 1;
        files.into_iter().for_each(|(key, entry, offset)| self.put(key, Located { entry, bundle, offset }));
    }

    fn put(&mut self, key: TenantKey, Located { entry, bundle, offset }: Located) {
        let out = self.files.entry(key).or_default();
        encode_varint(bundle as u64, out);
        encode_varint(offset, out);
        bundle::put_entry(&entry, self.bundles[bundle].1, out);
    }

    fn files_of(&self, key: TenantKey) -> impl Iterator<Item = Located> {
        let mut bytes = self.files.get(&key).map_or(&[][..], Vec::as_slice);
        let next = move || {
            let (bundle, offset) = (decode_varint(&mut bytes).ok()? as usize, decode_varint(&mut bytes).ok()?);
            Some(Located { entry: bundle::take_entry(&mut bytes, self.bundles[bundle].1)?, bundle, offset })
        };
        std::iter::from_fn(next).filter(|file| self.bundles[file.bundle].0.is_some())
    }

    fn staged_of(&self, key: TenantKey) -> impl Iterator<Item = (&Entry, &Bytes)> {
        self.staged.iter().filter(move |((of, _), _)| *of == key).map(|((_, entry), bytes)| (entry, bytes))
    }
}

impl Bundles {
    /// The bundles in `storage`. Nothing is read yet.
    pub fn new(storage: Storage, progress: Progress<Event>) -> Self {
        Self {
            progress,
            storage,
            is_collecting: AtomicBool::new(false),
            changing: Mutex::default(),
            known: Mutex::default(),
        }
    }

    /// Name and size of each bundled or staged file of the tenant `key`. Those outside `period` may be missing.
    pub fn list(&self, key: TenantKey, period: Period<'_>) -> Result<Vec<(String, u64)>> {
        self.refresh(period)?;
        let known = self.known.lock();
        let entries = known.files_of(key).map(|file| file.entry).chain(known.staged_of(key).map(|(entry, _)| *entry));
        Ok(entries.map(|entry| (entry.name(), entry.bytes)).collect())
    }

    /// Names the first bundle of `period` that was found unreadable, with the reason.
    pub fn fault_in(&self, period: Period<'_>) -> Option<String> {
        let known = self.known.lock();
        let (name, (why, _)) = known.faults.iter().find(|(name, _)| time_of(name).is_some_and(period))?;
        Some(format!("{name} in {} cannot be read: {why}", self.storage))
    }

    /// At most `bytes_max` from the beginning of a file of the tenant `key`, if it is bundled or staged.
    pub fn read(&self, key: TenantKey, name: &str, bytes_max: u64) -> Result<Option<Bytes>> {
        let Some(wanted) = Entry::parse(name, 0).filter(|entry| !entry.is_full()) else { return Ok(None) };
        let is_wanted = |entry: &Entry| Entry { bytes: 0, ..*entry } == wanted;
        let known = self.known.lock();
        if let Some((_, bytes)) = known.staged_of(key).find(|(entry, _)| is_wanted(entry)) {
            return Ok(Some(bytes.slice(..(bytes.len() as u64).min(bytes_max) as usize)));
        }
        let Some(file) = known.files_of(key).find(|file| is_wanted(&file.entry)) else { return Ok(None) };
        let bundle = known.bundles[file.bundle].0.clone().unwrap_or_default();
        drop(known);
        let bytes = self.storage.read_range(&bundle, file.offset..file.offset + file.entry.bytes.min(bytes_max));
        bytes.map(Some).with_context(|| format!("could not read {bundle} in {}", self.storage))
    }

    /// The entry with this name, if such a file belongs into a bundle now.
    pub fn takes(&self, name: &str) -> Option<Entry> {
        Entry::parse(name, 0).filter(|entry| !entry.is_full() && self.is_collecting.load(Ordering::Relaxed))
    }

    /// Keeps a file of the tenant `key` for the next bundle.
    pub fn stage(&self, key: TenantKey, entry: Entry, bytes: Vec<u8>) -> Result<()> {
        if self.known.lock().staged_bytes >= STAGED_BYTES_MAX {
            self.flush()?;
        }
        let (mut known, entry) = (self.known.lock(), Entry { bytes: bytes.len() as u64, ..entry });
        known.staged_bytes += entry.bytes;
        known.staged.insert((key, entry), bytes.into());
        Ok(())
    }

    /// Whether a file waits for [`Bundles::flush`].
    pub fn has_staged(&self) -> bool {
        !self.known.lock().staged.is_empty()
    }

    /// Writes all staged files as one bundle. After a failure they stay staged.
    pub fn flush(&self) -> Result<()> {
        let _changing = self.changing.lock();
        let (staged, time) = (self.known.lock().staged.clone(), Time::now());
        if staged.is_empty() {
            return Ok(());
        }
        let name = format!("{}-{:08x}.bundle", time.in_name(), rand::random::<u32>());
        let head = bundle::head(staged.keys().copied(), time);
        let size = head.len() as u64 + staged.keys().map(|(_, entry)| entry.bytes).sum::<u64>();
        let (files, mut left) = (bundle::files(&head, time, size)?, size);
        let written = self.storage.create(true).and_then(|()| {
            self.storage.write(&name, |write| {
                for piece in [&head[..]].into_iter().chain(staged.values().map(|bytes| &bytes[..])) {
                    left -= piece.len() as u64;
                    write(piece, left)?;
                }
                Ok(())
            })
        });
        written.with_context(|| format!("could not write {name} in {}", self.storage))?;
        let mut known = self.known.lock();
        known.staged.retain(|file, _| !staged.contains_key(file));
        known.staged_bytes = known.staged.keys().map(|(_, entry)| entry.bytes).sum();
        known.add(name, time, size, files);
        Ok(())
    }

    /// Forgets those of the expired `names` that are bundled files of the tenant `key`, and returns the others. Their
    /// bytes go with their bundle.
    pub fn forget(&self, key: TenantKey, names: &[String]) -> Vec<String> {
        let (mut known, mut others) = (self.known.lock(), BTreeSet::from_iter(names.iter().cloned()));
        let kept: Vec<_> = known.files_of(key).filter(|file| !others.remove(&file.entry.name())).collect();
        known.files.remove(&key);
        kept.into_iter().for_each(|file| known.put(key, file));
        // The order matters to a reader that comes while they are deleted.
        names.iter().filter(|name| others.contains(*name)).cloned().collect()
    }

    /// Deletes the bundles from before `expired_at` in which next to nothing is in use any more. Only the tenants in
    /// `keys` have files in use. `store` stores a file on its own: an idle tenant may need its last one for ever, and
    /// must not keep the expired data of all others with it. A bundle that cannot be fetched may have any file, so it
    /// stays unless it is also older than `first_full_backup`, the oldest one of any tenant.
    pub fn delete_expired(
        &self,
        keys: &[TenantKey],
        expired_at: Time,
        first_full_backup: Time,
        store: impl Fn(TenantKey, &str, &[u8]) -> Result<()>,
    ) -> Result<()> {
        self.refresh(&|_| true)?;
        let mut old: BTreeMap<usize, Vec<(TenantKey, Entry)>> = BTreeMap::new();
        {
            let known = self.known.lock();
            let is_old =
                |(_, (name, time, _)): &(usize, &(Option<String>, Time, u64))| name.is_some() && *time < expired_at;
            old.extend(known.bundles.iter().enumerate().filter(is_old).map(|(bundle, _)| (bundle, Vec::new())));
            for (key, file) in keys.iter().flat_map(|key| known.files_of(*key).map(move |file| (*key, file))) {
                if let Some(survivors) = old.get_mut(&file.bundle).filter(|it| it.len() <= SURVIVORS_MAX) {
                    survivors.push((key, file.entry));
                }
            }
        }
        for (bundle, survivors) in old.into_iter().filter(|(_, survivors)| survivors.len() <= SURVIVORS_MAX) {
            for (key, name) in survivors.into_iter().map(|(key, entry)| (key, entry.name())) {
                self.read(key, &name, u64::MAX)?.map_or(Ok(()), |bytes| store(key, &name, &bytes))?;
            }
            let _changing = self.changing.lock();
            let Some(name) = self.known.lock().bundles[bundle].0.clone() else { continue };
            self.storage.delete(&name).with_context(|| format!("could not delete {name} in {}", self.storage))?;
            self.known.lock().bundles[bundle].0 = None;
        }
        let is_left_over = |name: &String| match self.known.lock().unread.get(name) {
            Some((time, _)) => *time < expired_at.min(first_full_backup),
            None => name.strip_suffix(".part").and_then(time_of).is_some_and(|time| time < expired_at),
        };
        self.storage.list(true)?.into_iter().filter(|(name, _)| is_left_over(name)).try_for_each(|(name, _)| {
            self.storage.delete(&name).with_context(|| format!("could not delete {name} in {}", self.storage))
        })
    }

    /// Reads the indexes of the new bundles of `period`, and forgets the bundles that are gone.
    fn refresh(&self, period: Period<'_>) -> Result<()> {
        let mut listed_at = self.changing.lock();
        let is_stale = listed_at.is_none_or(|at| at.elapsed() >= LISTED_TIME);
        if is_stale {
            let listed = self.storage.list(true).with_context(|| format!("could not list {}", self.storage))?;
            let mut new: BTreeMap<_, _> = listed.into_iter().collect();
            let mut known = self.known.lock();
            known.faults.retain(|name, _| new.contains_key(name));
            for (name, _, bytes) in &mut known.bundles {
                name.take_if(|name| new.get(name) != Some(bytes));
                name.iter().for_each(|name| _ = new.remove(name));
            }
            known.unread =
                new.into_iter().filter_map(|(name, bytes)| time_of(&name).map(|time| (name, (time, bytes)))).collect();
        }
        let known = self.known.lock();
        let is_due = |name: &String| known.faults.get(name).is_none_or(|(_, at)| at.elapsed() >= RETRY_PAUSE);
        let due = known.unread.iter().rev().filter(|(name, (time, _))| period(*time) && is_due(name));
        let due: Vec<_> = due.map(|(name, (time, bytes))| (name.clone(), *time, *bytes)).collect();
        drop(known);
        let failures = AtomicUsize::new(0);
        in_parallel(&due, |(name, time, bytes)| {
            if failures.load(Ordering::Relaxed) >= FAILURES_IN_A_ROW_MAX {
                let why = "it was not tried, because many later ones could not be fetched".to_owned();
                self.known.lock().faults.insert(name.clone(), (why, Instant::now()));
                return Ok(());
            }
            let added =
                self.fetch_index(name).inspect_err(|_| _ = failures.fetch_add(1, Ordering::Relaxed)).and_then(|head| {
                    failures.store(0, Ordering::Relaxed);
                    self.add(name, *time, *bytes, &head)
                });
            let mut known = self.known.lock();
            let was_reported = known.faults.remove(name).is_some();
            if let Err(error) = added {
                known.faults.insert(name.clone(), (error.to_string(), Instant::now()));
                if !was_reported {
                    self.progress.report(Event::FileSkipped(
                        error.context(format!("{name} in {} cannot be read", self.storage)),
                    ));
                }
            }
            Ok(())
        })?;
        if is_stale {
            *listed_at = Some(Instant::now());
        }
        Ok(())
    }

    fn fetch_index(&self, name: &str) -> Result<Bytes> {
        let beginning = self.storage.read_range(name, 0..BEGINNING_BYTES)?;
        match bundle::head_len(&beginning) {
            Ok(length) if length > beginning.len() => self.storage.read_range(name, 0..length as u64),
            _ => Ok(beginning),
        }
    }

    /// Adds the files of a bundle that has `bytes` and begins with `head`. Fails if any are lost.
    fn add(&self, name: &str, time: Time, bytes: u64, head: &[u8]) -> Result<()> {
        let all = bundle::files(head, time, u64::MAX);
        let is_whole = |(_, entry, offset): &(TenantKey, Entry, u64)| offset.saturating_add(entry.bytes) <= bytes;
        let mut known = self.known.lock();
        known.unread.remove(name);
        known.add(name.to_owned(), time, bytes, all.iter().flatten().copied().filter(is_whole).collect());
        require!(all?.iter().all(is_whole), Corrupt, "it is cut short");
        Ok(())
    }
}

/// The time in the name of a bundle; `None` for any other file.
fn time_of(name: &str) -> Option<Time> {
    let (time, id) = name.strip_suffix(".bundle")?.split_once('-')?;
    Time::from_name(time).filter(|_| id.len() == 8 && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}
