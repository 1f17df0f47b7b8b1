//! The list of the files in a backup directory or bucket, for `daymark backup`.
//!
//! A backup file is either a full backup, which is a snapshot, or a file of changes, which holds the watch events of
//! consecutive revisions. The name of each file contains a time and the revisions that the file covers. So a
//! [`Catalog`] can tell from the names alone which times and revisions can be restored, and which files have expired.
//! The catalog opens no file.

use std::collections::BTreeMap;
use std::time::Duration;

use daymark_admin::{Context, Result, fail, require};

use super::bundles::Period;
use super::place::Place;
use super::users::UsersFile;
use crate::time::Time;

/// A time that is further ahead than this comes from a wrong clock.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(300);

/// For the expiry, a pause in which no file was written counts as at most half of the time to keep, or as this if that
/// is more. So one run whose clock is far ahead cannot delete the recent backups.
const PAUSE_COUNTED_MIN: Duration = Duration::from_secs(3600);

/// Follows the name of a file of changes, see [`Catalog::cutover_name`].
const CUTOVER: &str = ".cutover";

/// What a file holds.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Content {
    /// A full backup, that is, a snapshot. It was requested at `revision`, and may contain a few later revisions.
    Full { revision: i64 },
    /// The changes of the revisions above `after`, up to `last`. The file has no events if `after` equals `last`.
    Changes { after: i64, last: i64 },
}

/// One backup file, as its name and size describe it.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// When a full backup began, or when a file of changes was written.
    pub time: Time,
    /// The random id of the file's series. A series consists of all files from one unbroken history of revisions. A new
    /// series begins when the previous series cannot be continued, for example because the cluster was restored and
    /// uses the same revisions again.
    pub series: u32,
    pub content: Content,
    /// The size of the file.
    pub bytes: u64,
}

impl Entry {
    /// The name of the file.
    pub fn name(&self) -> String {
        let (time, series) = (self.time.in_name(), self.series);
        match self.content {
            Content::Full { revision } => format!("{time}-{series:08x}-{revision}.db"),
            Content::Changes { after, last } => format!("{time}-{series:08x}-{after}-{last}.changes"),
        }
    }

    /// The newest revision that the file is certain to contain.
    pub fn revision(&self) -> i64 {
        match self.content {
            Content::Full { revision } | Content::Changes { last: revision, .. } => revision,
        }
    }

    /// Whether this is a full backup.
    pub fn is_full(&self) -> bool {
        matches!(self.content, Content::Full { .. })
    }

    /// Whether this is a file of changes with events after `revision`.
    pub fn adds_to(&self, revision: i64) -> bool {
        matches!(self.content, Content::Changes { after, last } if last > after.max(revision))
    }

    /// Parses a file name. Returns `None` for files of other programs, which are never touched.
    /// The entry of the file `name`, which has `bytes`; `None` for a file of another kind.
    pub fn parse(name: &str, bytes: u64) -> Option<Self> {
        let (stem, ending) = name.rsplit_once('.')?;
        let parts: Vec<_> = stem.split('-').collect();
        let content = match (ending, parts.get(2..)?) {
            ("db", [revision]) => Content::Full { revision: revision.parse().ok()? },
            ("changes", [after, last]) => Content::Changes { after: after.parse().ok()?, last: last.parse().ok()? },
            _ => return None,
        };
        let (time, series) = (Time::from_name(parts[0])?, u32::from_str_radix(parts[1], 16).ok()?);
        Some(Self { time, series, content, bytes }).filter(|entry| entry.name() == name)
    }
}

/// A file whose name gives a [series](Entry::series) its place in the order of all series. Times cannot do that,
/// because a clock may be wrong.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct SeriesNumber {
    /// When the series began.
    pub time: Time,
    pub series: u32,
    /// Higher than the number of each earlier series.
    pub number: u64,
}

impl SeriesNumber {
    /// The name of the file.
    pub fn name(&self) -> String {
        format!("{}-{:08x}-{}.series", self.time.in_name(), self.series, self.number)
    }

    fn parse(name: &str) -> Option<Self> {
        let parts: Vec<_> = name.strip_suffix(".series")?.split('-').collect();
        let [time, series, number] = parts[..] else { return None };
        let series = u32::from_str_radix(series, 16).ok()?;
        Some(Self { time: Time::from_name(time)?, series, number: number.parse().ok()? })
            .filter(|found| found.name() == name)
    }
}

/// A range without gaps in which every time and every revision can be restored. Both ends are included.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Span {
    /// The [series](Entry::series) of the files.
    pub series: u32,
    pub from_time: Time,
    pub from_revision: i64,
    pub to_time: Time,
    pub to_revision: i64,
    /// The number of full backups in the range.
    pub full_backups: usize,
    /// The total size of the files in the range.
    pub bytes: u64,
}

/// The backup files in one directory or bucket, the oldest first.
#[derive(Clone, Debug)]
pub struct Catalog {
    /// When the place was listed.
    now: Time,
    entries: Vec<Entry>,
    numbers: Vec<SeriesNumber>,
    users: Vec<UsersFile>,
    /// The name of each unfinished `.part` file, and the time in that name. A killed backup leaves such files behind.
    partial: Vec<(String, Time)>,
    /// In the place of a tenant, the times at which it was found to be deleted.
    deletions: Vec<Time>,
    /// The files of changes after which the source was found to be handed over.
    cutovers: Vec<Entry>,
}

impl Catalog {
    /// Lists the files in `place` and parses their names.
    pub fn read(place: &Place) -> Result<Self> {
        Self::read_within(place, &|_| true)
    }

    /// Like [`Catalog::read`], but opens only the bundles that continue the newest full backup, and the newest one that
    /// `fits`. The others have a week of changes that such a restore does not need, unless a clock has gone back.
    pub fn read_near(place: &Place, fits: impl Fn(&Entry) -> bool) -> Result<Self> {
        let full: Vec<_> = Self::read_within(place, &|_| false)?.entries.into_iter().filter(Entry::is_full).collect();
        let (Some(chosen), Some(newest)) = (full.iter().rposition(fits), full.last()) else { return Self::read(place) };
        // The last changes before a full backup are written after its beginning.
        let end = full.get(chosen + 2).unwrap_or(newest).time;
        Self::read_within(place, &|time| (full[chosen].time..end).contains(&time) || time >= newest.time)
    }

    /// Like [`Catalog::read`], but opens only the bundles of `period`. Full backups are never bundled.
    pub fn read_within(place: &Place, period: Period<'_>) -> Result<Self> {
        let files = place.list_within(period).with_context(|| format!("could not list {place}"))?;
        Ok(Self::of_files(&files))
    }

    /// Parses the names of files, each of which comes with its size in bytes.
    pub fn of_files(files: &[(String, u64)]) -> Self {
        let mut entries: Vec<_> = files.iter().filter_map(|(name, bytes)| Entry::parse(name, *bytes)).collect();
        entries.sort_unstable();
        let partial = |(name, _): &(String, u64)| {
            let whole = name.strip_suffix(".part")?;
            let time =
                Entry::parse(whole, 0).map(|entry| entry.time).or_else(|| Some(UsersFile::parse(whole)?.time))?;
            Some((name.clone(), time))
        };
        let mut users: Vec<_> = files.iter().filter_map(|(name, _)| UsersFile::parse(name)).collect();
        users.sort_unstable();
        let numbers = files.iter().filter_map(|(name, _)| SeriesNumber::parse(name)).collect();
        let deletions = files.iter().filter_map(|(name, _)| Time::from_name(name.strip_suffix(".deleted")?)).collect();
        let cutover = |(name, _): &(String, u64)| Entry::parse(name.strip_suffix(CUTOVER)?, 0);
        Self {
            now: Time::now(),
            entries,
            numbers,
            users,
            partial: files.iter().filter_map(partial).collect(),
            deletions,
            cutovers: files.iter().filter_map(cutover).collect(),
        }
    }

    /// The name of the file which says that a tenant did not exist any more at `time`.
    pub fn deletion_name(time: Time) -> String {
        format!("{}.deleted", time.in_name())
    }

    /// The times of such files.
    pub fn deletions(&self) -> &[Time] {
        &self.deletions
    }

    /// The name of the file which says that the source was handed over to another cluster after the file of changes
    /// `last`. If the cutover is rolled back, the next file of changes makes it meaningless.
    pub fn cutover_name(last: &Entry) -> String {
        last.name() + CUTOVER
    }

    /// Whether `series` ends with a cutover.
    pub fn is_handed_over(&self, series: u32) -> bool {
        self.last_changes(series).is_some_and(|last| self.cutovers.contains(&Entry { bytes: 0, ..*last }))
    }

    /// The names of all files. Those that give meaning to the others come last.
    pub fn names(&self) -> Vec<String> {
        let names = self.entries.iter().map(Entry::name).chain(self.partial.iter().map(|(name, _)| name.clone()));
        let names =
            names.chain(self.users.iter().map(UsersFile::name)).chain(self.numbers.iter().map(SeriesNumber::name));
        names.chain(self.deletions.iter().map(|time| Self::deletion_name(*time))).collect()
    }

    /// All files, the oldest first.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// The highest revision of any file, or 0.
    pub fn newest_revision(&self) -> i64 {
        self.entries.iter().map(Entry::revision).max().unwrap_or_default()
    }

    /// The files of one [series](Entry::series), the oldest first.
    pub fn series(&self, series: u32) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries.iter().filter(move |entry| entry.series == series)
    }

    /// The files of users of one series, by their auth version.
    pub fn users(&self, series: u32) -> impl DoubleEndedIterator<Item = &UsersFile> {
        self.users.iter().filter(move |file| file.series == series)
    }

    /// The files of changes of a series, in the order in which they were written, even if a clock was wrong.
    pub fn changes(&self, series: u32) -> Vec<&Entry> {
        let mut files: Vec<_> = self.series(series).filter(|entry| !entry.is_full()).collect();
        files.sort_by_key(|entry| (entry.revision(), !self.is_future(entry.time), entry.time));
        files
    }

    /// Whether `time` is so far ahead that a clock is wrong.
    pub fn is_future(&self, time: Time) -> bool {
        time.since(self.now) > CLOCK_SKEW_MAX
    }

    /// The number of a series. Those of version 0.2.0 have none.
    pub fn number_of(&self, series: u32) -> Option<u64> {
        self.numbers.iter().filter(|found| found.series == series).map(|found| found.number).max()
    }

    /// The number for a series that begins now.
    pub fn next_number(&self) -> u64 {
        self.numbers.iter().map(|found| found.number.saturating_add(1)).max().unwrap_or(1)
    }

    /// All series that have files, the oldest first. Those without a number come first, by the time of their last file.
    pub fn series_in_order(&self) -> Vec<u32> {
        let ends: BTreeMap<_, _> = self.entries.iter().map(|entry| (entry.series, entry.time)).collect();
        let mut all: Vec<_> = ends.keys().copied().collect();
        all.sort_by_cached_key(|series| (self.number_of(*series), ends[series]));
        all
    }

    /// The full backups of a series, the oldest first. The revision counts before the time, because a clock may be
    /// wrong.
    pub fn full_backups(&self, series: u32) -> Vec<Entry> {
        let mut files: Vec<_> = self.series(series).filter(|entry| entry.is_full()).copied().collect();
        files.sort_by_key(|entry| (entry.revision(), !self.is_future(entry.time), entry.time));
        files
    }

    /// The file of changes that has the last revision of a series.
    pub fn last_changes(&self, series: u32) -> Option<&Entry> {
        self.changes(series).pop()
    }

    /// The latest of `times`. Those in the future count only if there are no others.
    fn latest(&self, times: impl Iterator<Item = Time>) -> Option<Time> {
        times.max_by_key(|time| (!self.is_future(*time), *time))
    }

    /// The files of changes that continue the full backup `full`, in the order of revisions and up to the first gap.
    /// Neighbouring files may overlap.
    pub fn changes_after(&self, full: &Entry) -> Vec<Entry> {
        let after = |entry: &Entry| match entry.content {
            Content::Changes { after, last } if last >= full.revision() => Some((after, *entry)),
            _ => None,
        };
        let mut files: Vec<_> = self.series(full.series).filter_map(after).collect();
        // By revisions, because a clock may go back.
        files.sort_unstable_by_key(|(after, entry)| (*after, entry.revision(), entry.time));
        let mut reached = full.revision();
        let continues = |(after, entry): (i64, Entry)| {
            let is_next = after <= reached;
            reached = reached.max(entry.revision());
            is_next.then_some(entry)
        };
        files.into_iter().map_while(continues).collect()
    }

    /// A file without any bytes among `full` and the files that add revisions to it.
    pub fn empty_file(&self, full: &Entry) -> Option<Entry> {
        let adds = |file: &Entry| file.adds_to(full.revision());
        self.changes_after(full).into_iter().filter(adds).chain([*full]).find(|file| file.bytes == 0)
    }

    /// The range that can be restored from the full backup `full` and the changes after it.
    pub fn span_of(&self, full: &Entry) -> Span {
        let files = self.changes_after(full);
        let all = || files.iter().chain([full]);
        Span {
            series: full.series,
            from_time: full.time,
            from_revision: full.revision(),
            to_time: self.latest(all().map(|entry| entry.time)).unwrap_or(full.time),
            to_revision: all().map(Entry::revision).max().unwrap_or_default(),
            full_backups: 1,
            bytes: all().map(|entry| entry.bytes).sum(),
        }
    }

    /// All ranges that can be restored, the oldest first. Two full backups share one range if the files of changes
    /// between them have no gap.
    pub fn spans(&self) -> Vec<Span> {
        let mut spans: Vec<Span> = Vec::new();
        for full in self.series_in_order().into_iter().flat_map(|series| self.full_backups(series)) {
            match spans.iter_mut().find(|span| span.series == full.series && span.to_revision >= full.revision()) {
                Some(span) => {
                    span.from_time = span.from_time.min(full.time);
                    span.to_time = self.latest([span.to_time, full.time].into_iter()).unwrap_or(full.time);
                    span.full_backups += 1;
                    span.bytes += full.bytes;
                }
                None => spans.push(self.span_of(&full)),
            }
        }
        spans
    }

    /// The range that ends with the newest state, of `series` or else of all series. `None` if there is no full backup.
    /// Fails if that state is behind a gap or in a series without a full backup, or if the files
    /// do not show which series is the newest.
    pub fn newest(&self, series: Option<u32>) -> Result<Option<Span>> {
        let spans = self.spans();
        let Some(newest) = spans.iter().rfind(|span| series.is_none_or(|series| series == span.series)) else {
            return Ok(None);
        };
        if let Some(later) = self.series_after(newest).filter(|_| series.is_none()) {
            fail!(
                Incomplete,
                "the newest series, {later:08x}, has no full backup; --series {:08x} restores the older state of {}",
                newest.series,
                newest.to_time
            );
        }
        let is_guess = self.number_of(newest.series).is_none()
            && self.series(newest.series).any(|entry| self.is_future(entry.time));
        for other in spans.iter().filter(|other| series.is_none() && other.series != newest.series) {
            let is_later = other.to_time > newest.to_time && !self.is_future(other.to_time);
            require!(
                !is_later && !is_guess,
                FailedPrecondition,
                "it is unclear whether the series {:08x} (up to {}) or {:08x} (up to {}) is the newest: a clock was \
                 wrong, or two backups have written here; choose one with --series",
                other.series,
                other.to_time,
                newest.series,
                newest.to_time
            );
        }
        if let Some(later) = self.series(newest.series).find(|entry| entry.revision() > newest.to_revision) {
            let flags = self.flags_for(newest.series, newest.to_revision);
            fail!(Incomplete, "a file before {} is missing; {flags} restores what comes before the gap", later.name());
        }
        Ok(Some(*newest))
    }

    /// A series that follows that of `span`, even if only its number is left.
    fn series_after(&self, span: &Span) -> Option<u32> {
        let own = self.number_of(span.series);
        let is_later = |it: &&SeriesNumber| Some(it.number) > own && it.time > span.to_time && !self.is_future(it.time);
        let with_files = self.series_in_order().pop().filter(|last| *last != span.series);
        with_files.or_else(|| Some(self.numbers.iter().find(is_later)?.series))
    }

    /// The time up to which the newest state can be restored, unless that time is in the future.
    pub fn restorable_until(&self) -> Option<Time> {
        self.spans().last().map(|span| span.to_time).filter(|time| !self.is_future(*time))
    }

    /// The flags that restore `revision` of `series`, as advice in a message.
    pub fn flags_for(&self, series: u32, revision: i64) -> String {
        match self.entries.iter().all(|entry| entry.series == series) {
            true => format!("--revision {revision}"),
            false => format!("--series {series:08x} --revision {revision}"),
        }
    }

    /// Returns the names of the files that can be deleted. The period `keep` before now must stay restorable, so a
    /// finished file expires when no restore to that period needs the file. An unfinished file expires when it is older
    /// than the newest full backup.
    pub fn expired(&self, keep: Duration) -> Vec<String> {
        let past = || self.entries.iter().rev().filter(|entry| !self.is_future(entry.time));
        let newest = past().find(|entry| entry.is_full());
        let is_abandoned = |time: Time| newest.is_some_and(|newest| time < newest.time);
        let partial = self.partial.iter().filter(|(_, time)| is_abandoned(*time)).map(|(name, _)| name.clone());
        let (mut age, mut later) = (Duration::ZERO, self.now);
        let base = past().find(|entry| {
            age += later.since(entry.time).min(PAUSE_COUNTED_MIN.max(keep / 2));
            later = later.min(entry.time);
            entry.is_full() && age >= keep
        });
        let Some(base) = base else { return partial.collect() };
        let earlier: Vec<_> = self.series_in_order().into_iter().take_while(|series| *series != base.series).collect();
        let is_expired = |entry: &&Entry| {
            let is_covered = entry.series == base.series && entry.revision() <= base.revision();
            entry.time < base.time && (is_covered || earlier.contains(&entry.series))
        };
        // A number goes in the expiry after its series, so that it is still there if a deletion fails.
        let is_unused = |found: &&SeriesNumber| {
            Some(found.number) < self.number_of(base.series) && self.series(found.series).next().is_none()
        };
        let numbers = self.numbers.iter().filter(is_unused).map(SeriesNumber::name);
        // The last version before the base stays current until the next one.
        let current = self.users(base.series).rfind(|file| file.time < base.time);
        let is_outdated = |file: &&UsersFile| match file.series == base.series {
            true => Some(*file) < current,
            false => file.time < base.time && self.series(file.series).all(|entry| is_expired(&entry)),
        };
        let users = self.users.iter().filter(is_outdated).map(UsersFile::name);
        let cutovers = self.cutovers.iter().filter(is_expired).map(Self::cutover_name);
        let entries = self.entries.iter().filter(is_expired).map(Entry::name);
        entries.chain(cutovers).chain(users).chain(numbers).chain(partial).collect()
    }
}

#[cfg(test)]
mod tests {
    use daymark_test_support::cases;
    use proptest::prelude::*;

    use super::*;

    fn full(time: i64, series: u32, revision: i64) -> Entry {
        Entry { time: Time(time), series, content: Content::Full { revision }, bytes: 100 }
    }

    fn changes(time: i64, series: u32, after: i64, last: i64) -> Entry {
        Entry { time: Time(time), series, content: Content::Changes { after, last }, bytes: 1 }
    }

    fn catalog(entries: &[Entry]) -> Catalog {
        let now = entries.iter().map(|entry| entry.time).max().unwrap_or(Time(0));
        Catalog { now, entries: entries.to_vec(), ..Catalog::of_files(&[]) }
    }

    const DAY: i64 = 86_400_000;
    const WEEK: Duration = Duration::from_secs(7 * 86_400);

    /// The catalog on day `today`. Each series has its id as its number.
    fn numbered(entries: &[Entry], today: i64) -> Catalog {
        let mut catalog = Catalog { now: Time(today * DAY), ..catalog(entries) };
        catalog.entries.sort_unstable();
        let number =
            |entry: &Entry| SeriesNumber { time: entry.time, series: entry.series, number: entry.series.into() };
        catalog.numbers = entries.iter().map(number).collect();
        catalog
    }

    #[test]
    fn numbers_order_series_whatever_the_clock_said() {
        let newest = |catalog: Catalog| catalog.newest(None).ok().flatten().map(|span| span.series);
        let ahead = [full(900 * DAY, 1, 10), full(100 * DAY, 2, 5)];
        assert_eq!(newest(numbered(&ahead, 100)), Some(2));
        assert_eq!(newest(Catalog { numbers: Vec::new(), ..numbered(&ahead, 100) }), None);
        let behind = [full(90 * DAY, 1, 10), full(0, 2, 5), changes(100 * DAY, 2, 5, 6)];
        assert_eq!(newest(numbered(&behind[..2], 100)), None);
        assert_eq!(newest(numbered(&behind, 100)), Some(2));
        assert_eq!(numbered(&behind, 200).expired(Duration::from_secs(1)), [""; 0], "the newest full backup stays");
    }

    #[test]
    fn a_clock_far_ahead_expires_no_recent_backup() {
        let mut entries: Vec<_> = (0..8).map(|day| full(day * DAY, 1, day + 1)).collect();
        entries.push(full(400 * DAY, 1, 9));
        assert_eq!(numbered(&entries, 400).expired(WEEK), entries[..3].iter().map(Entry::name).collect::<Vec<_>>());
        assert_eq!(numbered(&entries, 8).expired(WEEK), [entries[0].name()]);
    }

    #[test]
    fn names_are_read_back_and_others_are_ignored() {
        let entry = changes(1_772_373_900_250, 0xab, 7, 19);
        assert_eq!(entry.name(), "20260301T140500.250Z-000000ab-7-19.changes");
        for entry in [entry, full(0, u32::MAX, 1)] {
            assert_eq!(Entry::parse(&entry.name(), entry.bytes), Some(entry));
        }
        for other in ["backup.db", "2026-03-01.db", "a-b-1.db", "20260301T140500.250Z-000000ab-7.db.part", ".", ""] {
            assert_eq!(Entry::parse(other, 0), None, "{other}");
        }
    }

    #[test]
    fn a_missing_file_or_another_series_ends_a_span() {
        let entries = [
            full(0, 1, 10),
            changes(1, 1, 10, 20),
            full(2, 1, 20),
            changes(3, 1, 15, 30),
            changes(5, 1, 40, 50),
            full(6, 1, 55),
            changes(7, 1, 50, 60),
            full(8, 2, 30),
            changes(9, 2, 30, 45),
        ];
        let spans = catalog(&entries).spans();
        let seen: Vec<_> = spans.iter().map(|span| (span.from_revision, span.to_revision, span.full_backups)).collect();
        assert_eq!(seen, [(10, 30, 2), (55, 60, 1), (30, 45, 1)]);
    }

    proptest! {
        #![proptest_config(cases!())]

        /// Each step writes some revisions, and may begin with a full backup.
        #[test]
        fn expiry_keeps_exactly_what_the_kept_time_needs(
            steps in prop::collection::vec((0..5_i64, prop::bool::weighted(0.2)), 1..60),
            keep in 0..600_i64,
        ) {
            let (mut entries, mut revision) = (vec![full(0, 1, 1)], 1);
            for (time, (written, has_full)) in (1..).map(|step| step * 10).zip(steps) {
                entries.extend(has_full.then(|| full(time - 5, 1, revision + written / 2)));
                entries.push(changes(time, 1, revision, revision + written));
                revision += written;
            }
            let now = entries[entries.len() - 1].time;
            let expired = catalog(&entries).expired(Duration::from_millis(keep.cast_unsigned()));
            entries.retain(|entry| !expired.contains(&entry.name()));
            let spans = catalog(&entries).spans();
            prop_assert_eq!(spans.len(), 1);
            prop_assert!(spans[0].from_time.0 <= (now.0 - keep).max(0));
            prop_assert_eq!((spans[0].to_time, spans[0].to_revision), (now, revision));
            prop_assert!(entries[0].is_full());
            prop_assert!(entries[1..].iter().all(|entry| !entry.is_full() || entry.time.0 > now.0 - keep));
        }
    }
}
