//! [`Timeline`] joins the history of a store with its backups, for a history or an undo.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use daymark_admin::{Error, ErrorKind, Remedy, Result, source};
use daymark_api::etcdserverpb as pb;
use daymark_api::mvccpb::{Event, KeyValue, event::EventType};
use daymark_backup::{KeyFilter, Location, Recording, Time};
use daymark_client::history::Verdict;
use daymark_client::{KeyRange, Refusal};

use crate::changes::{self, Changes};
use crate::stores::Store;
use crate::times::{self, Moment, Second};

/// The keys in one page of a list without values.
const PAGE_KEYS: i64 = 5000;
/// A backup's time for a revision is shown if it is this precise.
const SHOWN_TIME_ERROR_SECS_MAX: i64 = 5;

/// Where compacted history is read.
pub struct Backups {
    /// Returns the backups or the snapshot. It is called only if they are needed, because it may have to read keys.
    pub locate: Box<dyn Fn() -> Result<Location> + Send + Sync>,
    /// If set, only this series is read.
    pub series: Option<u32>,
    /// Whether they are used even if they cannot be compared with the store.
    pub is_trusted: bool,
}

/// The past of one store.
///
/// ```text
/// revisions   100 ──────── 180         260 ──── 300         410 ─────────── now
///             ├ recording ─┤    gap    ├ recording ┤  gap   ├ store's history ┤
///                                                           oldest
/// ```
///
/// A continuous backup overlaps the store's history. A nightly backup or a snapshot leaves gaps, of which only the net
/// effect is known: the difference between the states at both ends.
pub struct Timeline<'a> {
    pub store: &'a Store,
    /// The revision when the command began.
    pub now: i64,
    backups: Option<&'a Backups>,
    cluster_id: u64,
    /// The oldest revision that the store itself can read. It may rise while the command runs.
    oldest: Cell<i64>,
    /// Opened when they are first needed.
    recordings: OnceCell<Vec<Recording>>,
    /// The first revision in the backups that have another cluster id, such as those from before a restore.
    foreign_from: Cell<i64>,
    /// The indexes of the recordings that have been compared with the store.
    checked: RefCell<BTreeSet<usize>>,
}

/// The changes of some whole revisions.
pub struct Batch {
    /// Each has its `kv`.
    pub events: Vec<Event>,
    /// Set if these revisions are a gap. The events then have only the last put of each key, and the deletes have the
    /// first revision of the gap, because their own is unknown.
    pub gap: Option<RangeInclusive<i64>>,
}

/// Reads the changes of a [`Timeline`] in order.
pub struct Reader<'a> {
    timeline: &'a Timeline<'a>,
    keys: KeyFilter<'a>,
    next: i64,
    last: i64,
    watch: Option<Changes<'a>>,
}

impl<'a> Timeline<'a> {
    /// Reads the bounds of the history that `store` has itself.
    pub async fn open(store: &'a Store, backups: Option<&'a Backups>) -> Result<Self> {
        let header = changes::header(&store.session, &store.range).await?;
        Ok(Self {
            store,
            now: header.revision,
            backups,
            foreign_from: Cell::new(i64::MAX),
            cluster_id: header.cluster_id,
            oldest: changes::oldest_from(&store.session, &store.range, 1).await?.into(),
            recordings: OnceCell::new(),
            checked: RefCell::default(),
        })
    }

    /// The oldest revision that needs no backup.
    pub fn oldest(&self) -> i64 {
        self.oldest.get()
    }

    pub(crate) fn report(&self, event: crate::event::Event) {
        self.store.session.progress.report(event);
    }

    async fn notice_compaction(&self) -> Result<()> {
        self.oldest.set(changes::oldest_from(&self.store.session, &self.store.range, self.oldest()).await?);
        Ok(())
    }

    /// The first revision from `revision` on whose state is known.
    pub fn known_from(&self, revision: i64) -> Result<i64> {
        if revision >= self.oldest() {
            return Ok(revision);
        }
        let later = self.recordings()?.iter().filter(|it| *it.revisions.end() >= revision);
        Ok(later.map(|it| revision.max(*it.revisions.start())).fold(self.oldest(), i64::min))
    }

    /// The last revision up to `revision` whose state is known.
    pub fn known_until(&self, revision: i64) -> Result<Option<i64>> {
        if revision >= self.oldest() {
            return Ok(Some(revision));
        }
        let earlier = self.recordings()?.iter().filter(|it| *it.revisions.start() <= revision);
        Ok(earlier.map(|it| revision.min(*it.revisions.end())).max())
    }

    /// An earlier revision with a known state, for a search that has found nothing after `revision`.
    pub fn step_back(&self, revision: i64) -> Result<Option<i64>> {
        if revision > self.oldest() {
            return Ok(Some(self.oldest()));
        }
        let earlier = self.recordings()?.iter().filter(|it| *it.revisions.start() < revision);
        Ok(earlier.map(|it| it.step_back(revision)).max())
    }

    /// Says where the known history begins, and how to get more.
    pub async fn beginning(&self) -> Result<Error> {
        let first = self.known_from(1)?;
        let recorded = self.recordings()?.iter().find(|it| *it.revisions.start() == first).and_then(Recording::times);
        let time = match recorded {
            Some(times) => Some(Second::from(*times.start())),
            None => self.times(&[first, first + 1]).await?.into_iter().flatten().next(),
        };
        let time = time.map(|time| format!(" ({time})")).unwrap_or_default();
        let compacted = |rest: &str| {
            Error::new(ErrorKind::NotBackedUp, format!("the history before revision {first}{time} is compacted{rest}"))
        };
        let elsewhere = match self.backups {
            _ if first == 1 => return Ok(Error::new(ErrorKind::NotFound, "the history is complete")),
            None => return Ok(compacted("").with_remedy(Remedy::ReadBackup)),
            Some(_) if self.foreign_from.get() < first => {
                ", and the older series in the backup are from before a restore, or of another store"
            }
            Some(_) if self.store.part.is_some() => ", and not in the backup of this part, which begins at its split",
            // Only the backups of the tenant that has the name now were opened.
            Some(_) if !self.store.name().is_empty() => {
                ", and not in the backups since this tenant was created or restored"
            }
            Some(_) => return Ok(compacted(", and not in the backup either")),
        };
        Ok(compacted(elsewhere).with_remedy(Remedy::RestoreCopy))
    }

    /// Reads the changes of `keys` in `revisions`. With a backup, the state before these must be known.
    pub fn reader(&'a self, revisions: RangeInclusive<i64>, keys: KeyFilter<'a>) -> Reader<'a> {
        Reader { timeline: self, keys, next: *revisions.start(), last: *revisions.end(), watch: None }
    }

    /// Reads each key, which must be there only once, at its revision. Within a gap, that gives the state before it.
    pub async fn read(&self, wanted: &[(Bytes, i64)]) -> Result<BTreeMap<Bytes, KeyValue>> {
        self.notice_compaction().await?;
        let (live, compacted): (Vec<_>, Vec<_>) = wanted.iter().cloned().partition(|(_, at)| *at >= self.oldest());
        let pairs = changes::read_all(&self.store.session, &live).await.map_err(|error| explain(error.into()))?;
        let mut found: BTreeMap<_, _> = pairs.into_iter().flatten().map(|pair| (pair.key.clone(), pair)).collect();
        let mut by_recording = BTreeMap::<usize, BTreeMap<Bytes, i64>>::new();
        for (key, revision) in compacted {
            let Some(revision) = self.known_until(revision)? else { return Err(self.beginning().await?) };
            by_recording.entry(self.recording_with(revision).await?).or_default().insert(key, revision);
        }
        for (index, wanted) in by_recording {
            let recording = &self.recordings()?[index];
            let first = wanted.values().copied().fold(i64::MAX, i64::min);
            let last = wanted.values().copied().fold(first, i64::max);
            found.extend(blocking(|| {
                recording.fold(first..=last, |state: &mut BTreeMap<Bytes, KeyValue>, change| {
                    match wanted.get_key_value(&change.kv.key).filter(|(_, revision)| change.at.main <= **revision) {
                        Some((key, _)) if change.is_delete => drop(state.remove(key)),
                        Some((key, _)) => drop(state.insert(key.clone(), source::owned(&change.kv))),
                        None => {}
                    }
                })
            })?);
        }
        Ok(found)
    }

    /// The create revision and the mod revision of each of `keys` at `revision`, whose state must be known.
    async fn list(&self, revision: i64, keys: KeyFilter<'_>) -> Result<BTreeMap<Bytes, (i64, i64)>> {
        let row = |pair: &KeyValue| (Bytes::copy_from_slice(&pair.key), (pair.create_revision, pair.mod_revision));
        if revision < self.oldest() {
            let recording = &self.recordings()?[self.recording_with(revision).await?];
            return blocking(|| {
                recording.fold(revision..=revision, |state: &mut BTreeMap<Bytes, (i64, i64)>, change| {
                    if change.is_delete {
                        state.remove(&change.kv.key);
                    } else if keys(&change.kv.key) {
                        state.extend([row(&change.kv)]);
                    }
                })
            });
        }
        let (key, range_end) = self.store.range.clone();
        let mut request =
            pb::RangeRequest { key, range_end, revision, keys_only: true, limit: PAGE_KEYS, ..Default::default() };
        let mut state = BTreeMap::new();
        loop {
            let page: pb::RangeResponse = self.store.session.read("KV/Range", request.clone()).await?;
            state.extend(page.kvs.iter().filter(|pair| keys(&pair.key)).map(row));
            let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(state) };
            request.key = [&last.key[..], &[0]].concat().into();
        }
    }

    /// The net effect of `gap` on `keys`.
    async fn difference(&self, gap: RangeInclusive<i64>, keys: KeyFilter<'_>) -> Result<Batch> {
        let after = self.list(*gap.end(), keys).await?;
        let changed = after.iter().filter(|(_, (_, modified))| gap.contains(modified));
        let puts = self.read(&changed.map(|(key, _)| (key.clone(), *gap.end())).collect::<Vec<_>>()).await?;
        let before = self.list(gap.start() - 1, keys).await?;
        let agrees = after.iter().all(|(key, revisions)| puts.contains_key(key) || before.get(key) == Some(revisions));
        if !agrees {
            return Err(foreign("the backup"));
        }
        let mut events = Vec::new();
        for (key, (created, _)) in before {
            if after.get(&key).is_none_or(|(now, _)| *now != created) {
                let kv = Some(KeyValue { key, mod_revision: *gap.start(), ..Default::default() });
                events.push(Event { r#type: EventType::Delete.into(), kv, prev_kv: None });
            }
        }
        events.extend(puts.into_values().map(|pair| Event { kv: Some(pair), ..Default::default() }));
        events.sort_by_key(|event| event.kv.as_ref().map(|pair| pair.mod_revision));
        Ok(Batch { events, gap: Some(gap) })
    }

    /// What the store itself knows about the end of `second`.
    pub async fn moment(&self, second: Second) -> Result<Moment> {
        let session = &self.store.session;
        let has_arrived = self.store.arrival.is_some_and(|arrival| arrival <= second);
        let moment = match session.in_time(Moment::find(&session.client, second)).await? {
            Moment::Untimed(first) if self.store.is_home() => self.moment_before_purge(second, first).await?,
            moment => moment,
        };
        Ok(match moment {
            Moment::Untimed(first) if has_arrived => Moment::At(first - 1),
            moment => moment,
        })
    }

    /// The revisions in which a split has deleted the keys of a part have no time, and the server's search ends there.
    /// They change no key of the home, so this continues below `first_later`.
    async fn moment_before_purge(&self, second: Second, mut first_later: i64) -> Result<Moment> {
        let session = &self.store.session;
        let mut earlier = (self.oldest()..first_later).rev().peekable();
        while earlier.peek().is_some() {
            let page = Vec::from_iter(earlier.by_ref().take(times::REVISIONS_MAX));
            for (revision, time) in page.iter().zip(session.in_time(times::of(&session.client, &page)).await?) {
                match time {
                    Some(time) if time <= second => return Ok(Moment::At(*revision)),
                    Some(_) => first_later = *revision,
                    None => {}
                }
            }
        }
        Ok(if first_later <= self.oldest() { Moment::Compacted(self.oldest()) } else { Moment::Untimed(first_later) })
    }

    /// The revisions that may have been current at the end of `second`, by the backups. `None` if these begin later.
    pub fn recorded_at(&self, second: Second) -> Result<Option<RangeInclusive<i64>>> {
        let time = Time(second.0.saturating_mul(1000) + 999);
        let timed = self.recordings()?.iter().filter_map(|it| Some((it, it.times()?)));
        let begun = timed.filter(|(_, times)| *times.start() <= time);
        let Some((recording, times)) = begun.max_by_key(|(_, times)| *times.end()) else { return Ok(None) };
        if times.contains(&time) {
            return blocking(|| recording.revisions_at(time)).map(Some);
        }
        let last = *recording.revisions.end();
        Ok(Some(last..=self.known_from(last + 1)?))
    }

    /// The last revision of the recording that ends nearest to `second`, or else of the newest one.
    pub fn recorded_near(&self, second: Option<Second>) -> Result<Option<i64>> {
        let distance = |it: &&Recording| Some(Second::from(*it.times()?.end()).0.abs_diff(second?.0));
        Ok(self.recordings()?.iter().rev().min_by_key(distance).map(|it| *it.revisions.end()))
    }

    /// The revision of the backup, if that is a snapshot.
    pub fn snapshot_revision(&self) -> Result<Option<i64>> {
        Ok(self.recordings()?.iter().rfind(|it| it.times().is_none()).map(|it| *it.revisions.end()))
    }

    /// The seconds between which `revision` was written. The end is open within a gap.
    pub async fn time_bounds(&self, revision: i64) -> Result<Option<(Second, Option<Second>)>> {
        let session = &self.store.session;
        if let [Some(second)] = session.in_time(times::of(&session.client, &[revision])).await?[..] {
            return Ok(Some((second, Some(second))));
        }
        let earlier = self.recordings()?.iter().filter(|it| *it.revisions.start() < revision);
        let Some(recording) = earlier.max_by_key(|it| *it.revisions.end()) else { return Ok(None) };
        Ok(match blocking(|| recording.time_of(revision))? {
            Some(times) => Some((Second::from(*times.start()), Some(Second::from(*times.end())))),
            None => recording.times().map(|times| (Second::from(*times.end()), None)),
        })
    }

    /// The time of each of `revisions`, if the store or a backup that is open knows it.
    pub async fn times(&self, revisions: &[i64]) -> Result<Vec<Option<Second>>> {
        let session = &self.store.session;
        let mut times = session.in_time(times::of(&session.client, revisions)).await?;
        let Some(recordings) = self.recordings.get().filter(|all| !all.is_empty()) else { return Ok(times) };
        blocking(|| {
            for (time, revision) in times.iter_mut().zip(revisions).filter(|(time, _)| time.is_none()) {
                let Some(recording) = recordings.iter().rfind(|it| it.revisions.contains(&(revision - 1))) else {
                    continue;
                };
                let bounds = recording.time_of(*revision)?.map(|it| [*it.start(), *it.end()].map(Second::from));
                // The earlier bound, so that an undo since this time includes the revision.
                *time = bounds.filter(|[from, to]| to.0 - from.0 <= SHOWN_TIME_ERROR_SECS_MAX).map(|[from, _]| from);
            }
            Ok(times)
        })
    }

    fn recordings(&self) -> Result<&[Recording]> {
        if let Some(all) = self.recordings.get() {
            return Ok(all);
        }
        let Self { store, backups: Some(backups), .. } = *self else { return Ok(&[]) };
        let mut all =
            blocking(|| Recording::all_in(&(backups.locate)()?, store.session.tenant(), backups.series, &store.cells))?;
        let place = all.last().map(|it| it.name.clone());
        let others = all.extract_if(.., |it| it.cluster_id.is_some_and(|id| id != self.cluster_id));
        self.foreign_from.set(others.map(|it| *it.revisions.start()).fold(i64::MAX, i64::min));
        if let Some(place) = place.filter(|_| all.is_empty()) {
            return Err(foreign(&place).with_remedy(if store.name().is_empty() {
                Remedy::NameTenant
            } else {
                Remedy::RestoreCopy
            }));
        }
        Ok(self.recordings.get_or_init(|| all))
    }

    /// The index of the recording that leads furthest from `revision`. Fails unless it is one of this store.
    async fn recording_with(&self, revision: i64) -> Result<usize> {
        let candidates = self.recordings()?.iter().enumerate().filter(|(_, it)| it.revisions.contains(&revision));
        let Some((index, recording)) = candidates.clone().max_by_key(|(_, it)| *it.revisions.end()) else {
            return Err(self.beginning().await?);
        };
        if self.checked.borrow().contains(&index) {
            return Ok(index);
        }
        let Recording { name, fingerprint, revisions, .. } = recording;
        let Store { session, range, .. } = self.store;
        let verdict = match fingerprint {
            Some(fingerprint) => Some(session.client.history(KeyRange::All).check(fingerprint).await),
            None => None,
        };
        let has_rival = candidates.filter(|(_, it)| it.name == *name && *it.revisions.end() > revision).count() > 1;
        let remedy = |otherwise| if has_rival { Remedy::ChooseSeries } else { otherwise };
        // Stores may have the same id. So only a state that both still have shows that the backup is of this one.
        let doubt = match verdict {
            Some(Ok(Verdict::Same)) => None,
            None if *revisions.end() <= changes::header(session, range).await?.revision => {
                Some("it has no hash of the keys")
            }
            None | Some(Ok(Verdict::Replaced(_))) => return Err(foreign(name).with_remedy(remedy(Remedy::RestoreCopy))),
            Some(Ok(Verdict::Compacted { .. })) => Some("it ends before the store's history begins"),
            Some(Err(error)) if error.refusal() == Some(Refusal::PermissionDenied) => {
                Some("that needs the right to read all keys")
            }
            Some(Err(error)) => return Err(error.into()),
        };
        if let Some(why) = doubt.filter(|_| has_rival || !self.backups.is_some_and(|it| it.is_trusted)) {
            let doubt = format!("the backup in {name} cannot be compared with this store: {why}");
            return Err(Error::new(ErrorKind::FailedPrecondition, doubt).with_remedy(remedy(Remedy::TrustBackup)));
        }
        self.checked.borrow_mut().insert(index);
        Ok(index)
    }
}

impl Reader<'_> {
    /// The next changes, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Batch>> {
        Box::pin(self.read()).await.map_err(explain)
    }

    async fn read(&mut self) -> Result<Option<Batch>> {
        let Self { timeline, keys, next, last, .. } = *self;
        if next > last {
            return Ok(None);
        }
        if self.watch.is_none() && timeline.backups.is_some() {
            timeline.notice_compaction().await?;
            if next <= timeline.oldest() {
                let recording = &timeline.recordings()?[timeline.recording_with(next - 1).await?];
                if !recording.revisions.contains(&next) {
                    let end = timeline.known_from(next)?;
                    self.next = end + 1;
                    return timeline.difference(next..=end, keys).await.map(Some);
                }
                let revisions = next..=last.min(timeline.oldest()).min(*recording.revisions.end());
                let (events, reached) = blocking(|| recording.changes(revisions, keys))?;
                self.next = reached + 1;
                return Ok(Some(Batch { events, gap: None }));
            }
        }
        let watch = match &mut self.watch {
            Some(watch) => watch,
            None => self.watch.insert(Changes::open(&timeline.store.session, &timeline.store.range, next, last).await?),
        };
        let Some(mut events) = watch.next().await? else { return Ok(None) };
        events.retain(|event| event.kv.as_ref().is_some_and(|pair| keys(&pair.key)));
        Ok(Some(Batch { events, gap: None }))
    }
}

/// Runs `work`, which reads backups, outside the command's runtime: a bucket blocks on a runtime of its own.
fn blocking<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let ended = std::thread::scope(|scope| scope.spawn(work).join());
    ended.map_err(|_| Error::new(ErrorKind::Internal, "reading the backup has panicked"))?
}

fn foreign(place: &str) -> Error {
    let message = format!("{place} has the history of another store, or of this one before a restore");
    Error::new(ErrorKind::StateMismatch, message)
}

fn explain(error: Error) -> Error {
    if !error.client_error().is_some_and(source::is_compacted) {
        return error;
    }
    Error::new(ErrorKind::Conflict, "the history was compacted while it was read, so try again")
        .with_remedy(Remedy::ReadBackup)
}
