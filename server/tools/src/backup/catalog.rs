//! The list of the files in a backup directory or bucket, for `daymark backup`.
//!
//! A backup file is either a full backup, which is a snapshot, or a file of changes, which holds the watch events of
//! consecutive revisions. The name of each file contains a time and the revisions that the file covers. So a
//! [`Catalog`] can tell from the names alone which times and revisions can be restored, and which files have expired.
//! The catalog opens no file.

use std::fmt;
use std::time::Duration;

use anyhow::Context;
use jiff::{Timestamp, civil::DateTime, tz::TimeZone};

use super::place::Place;

/// How a time is written in a name, so that names sort by time.
const TIME_IN_NAME: &str = "%Y%m%dT%H%M%S%.3fZ";

/// A point in time, in milliseconds since the Unix epoch.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time(pub i64);

impl Time {
    /// The current time by the clock of this machine.
    pub fn now() -> Self {
        Self(Timestamp::now().as_millisecond())
    }

    /// Reads `2026-03-01T14:05:00Z`, or `2026-03-01 14:05` in the time zone of this machine.
    pub fn parse(text: &str) -> Result<Self, String> {
        let local = || TimeZone::system().to_timestamp(text.parse::<DateTime>()?);
        let time = text.parse::<Timestamp>().or_else(|_| local());
        let time = time.map_err(|_| "a time is expected, as in \"2026-03-01 14:05\" or 2026-03-01T14:05:00Z")?;
        Ok(Self(time.as_millisecond()))
    }

    /// The time from `earlier` to `self`, or zero if `earlier` is later.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(u64::try_from(self.0 - earlier.0).unwrap_or(0))
    }

    fn timestamp(self) -> Timestamp {
        Timestamp::from_millisecond(self.0).unwrap_or(Timestamp::MAX)
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.0}", self.timestamp())
    }
}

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
        let (time, series) = (self.time.timestamp().strftime(TIME_IN_NAME), self.series);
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

    /// Parses a file name. Returns `None` for files of other programs, which are never touched.
    fn parse(name: &str, bytes: u64) -> Option<Self> {
        let (stem, ending) = name.rsplit_once('.')?;
        let parts: Vec<_> = stem.split('-').collect();
        let content = match (ending, parts.get(2..)?) {
            ("db", [revision]) => Content::Full { revision: revision.parse().ok()? },
            ("changes", [after, last]) => Content::Changes { after: after.parse().ok()?, last: last.parse().ok()? },
            _ => return None,
        };
        let time = TimeZone::UTC.to_timestamp(DateTime::strptime(TIME_IN_NAME, parts[0]).ok()?).ok()?;
        let series = u32::from_str_radix(parts[1], 16).ok()?;
        Some(Self { time: Time(time.as_millisecond()), series, content, bytes }).filter(|entry| entry.name() == name)
    }
}

/// A range without gaps in which every time and every revision can be restored. Both ends are included.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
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
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    entries: Vec<Entry>,
    /// The name of each unfinished `.part` file, and the time in that name. A killed backup leaves such files behind.
    partial: Vec<(String, Time)>,
}

impl Catalog {
    /// Lists the files in `place` and parses their names.
    pub fn read(place: &Place) -> anyhow::Result<Self> {
        let files = place.list().with_context(|| format!("could not list {place}"))?;
        let mut entries: Vec<_> = files.iter().filter_map(|(name, bytes)| Entry::parse(name, *bytes)).collect();
        entries.sort_unstable();
        let partial =
            |(name, _): &(String, u64)| Some((name.clone(), Entry::parse(name.strip_suffix(".part")?, 0)?.time));
        Ok(Self { entries, partial: files.iter().filter_map(partial).collect() })
    }

    /// All files, the oldest first.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// The files of one [series](Entry::series), the oldest first.
    pub fn series(&self, series: u32) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries.iter().filter(move |entry| entry.series == series)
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

    /// The range that can be restored from the full backup `full` and the changes after it.
    pub fn span_of(&self, full: &Entry) -> Span {
        let files = self.changes_after(full);
        let all = || files.iter().chain([full]);
        Span {
            series: full.series,
            from_time: full.time,
            from_revision: full.revision(),
            to_time: all().map(|entry| entry.time).max().unwrap_or(full.time),
            to_revision: all().map(Entry::revision).max().unwrap_or_default(),
            full_backups: 1,
            bytes: all().map(|entry| entry.bytes).sum(),
        }
    }

    /// All ranges that can be restored, the oldest first. Two full backups share one range if the files of changes
    /// between them have no gap.
    pub fn spans(&self) -> Vec<Span> {
        let mut spans: Vec<Span> = Vec::new();
        for full in self.entries.iter().filter(|entry| entry.is_full()) {
            match spans.iter_mut().find(|span| span.series == full.series && span.to_revision >= full.revision()) {
                Some(span) => {
                    span.to_time = span.to_time.max(full.time);
                    span.full_backups += 1;
                    span.bytes += full.bytes;
                }
                None => spans.push(self.span_of(full)),
            }
        }
        spans
    }

    /// Returns the names of the files that can be deleted. The period `keep` before `now` must stay restorable, so a
    /// finished file expires when no restore to that period needs the file. An unfinished file expires when it is older
    /// than the newest full backup.
    pub fn expired(&self, now: Time, keep: Duration) -> Vec<String> {
        let newest = self.entries.iter().rfind(|entry| entry.is_full());
        let is_abandoned = |time: Time| newest.is_some_and(|newest| time < newest.time);
        let partial = self.partial.iter().filter(|(_, time)| is_abandoned(*time)).map(|(name, _)| name.clone());
        let base = self.entries.iter().rfind(|entry| entry.is_full() && now.since(entry.time) >= keep);
        let is_expired = |entry: &&Entry| {
            base.is_some_and(|base| {
                entry.time < base.time && (entry.series != base.series || entry.revision() <= base.revision())
            })
        };
        self.entries.iter().filter(is_expired).map(Entry::name).chain(partial).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn full(time: i64, series: u32, revision: i64) -> Entry {
        Entry { time: Time(time), series, content: Content::Full { revision }, bytes: 100 }
    }

    fn changes(time: i64, series: u32, after: i64, last: i64) -> Entry {
        Entry { time: Time(time), series, content: Content::Changes { after, last }, bytes: 1 }
    }

    fn catalog(entries: &[Entry]) -> Catalog {
        Catalog { entries: entries.to_vec(), partial: Vec::new() }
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
    fn times_may_have_a_zone_and_need_no_seconds() {
        for text in ["2026-03-01T14:05:00Z", "2026-03-01 14:05Z", "2026-03-01T15:05+01:00"] {
            assert_eq!(Time::parse(text), Ok(Time(1_772_373_900_000)), "{text}");
        }
        assert!(Time::parse("2026-03-01 14:05").is_ok() && Time::parse("yesterday").is_err());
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
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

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
            let expired = catalog(&entries).expired(now, Duration::from_millis(keep.cast_unsigned()));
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
