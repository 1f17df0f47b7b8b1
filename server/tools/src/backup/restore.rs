//! `daymark backup restore`: creates the data directory of one member, with the state at a given time or revision. The
//! input is what `daymark backup run` has written: full backups, which are snapshots, and files of changes, which hold
//! watch events.
//!
//! This module chooses a full backup and the files of changes that follow it. The code of `daymark snapshot restore`
//! then builds the directory from them. By default the restored cluster continues at a much higher revision, and all
//! earlier revisions count as compacted. A client that resumes a watch then gets an error instead of missing events.

use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use daymark_api::mvccpb::event::EventType;
use daymark_state::snapshot_writer::Lease;
use daymark_storage::mvcc::Revision;

use super::catalog::{Catalog, Entry, Span, Time};
use super::changes::{Changes, Mark};
use super::place::Place;
use super::s3;
use crate::blocking::Background;
use crate::client_flags::boolean;
use crate::etcd_snapshot::import::{LaterChanges, Numbering};
use crate::etcd_snapshot::progress::Progress;
use crate::etcd_snapshot::reader::Change;
use crate::etcd_snapshot::restore::{NewDirectory, NewMember};

/// A restored cluster continues at least this far above the newest revision in the backups. The gap must exceed the
/// revisions that were lost with the old cluster, so that no client has seen a higher revision. The gap covers eleven
/// days of 1,000 writes a second.
const REVISION_GAP: i64 = 1_000_000_000;

/// Every second, the backup records a mark: the time and the cluster's revision. If the last mark before the wanted
/// time is older than this, no backup was running, and the state at that time is unknown unless the next mark has the
/// same revision.
const MARK_AGE_MAX: Duration = Duration::from_secs(5);

/// Threads that fetch and unpack files of changes. Each holds one file in memory.
const READERS: usize = 4;

/// The flags of `daymark backup restore`.
#[derive(Args, Clone, Debug)]
pub struct RestoreArgs {
    /// A directory or s3://BUCKET/PREFIX with backups; or one snapshot as a file, a pipe, or - for standard input.
    #[arg(long, value_name = "PLACE")]
    from: String,
    /// Restore the state at this time, as in "2026-03-01 14:05" (local) or 2026-03-01T14:05Z. Default: the newest.
    #[arg(long, value_parser = Time::parse)]
    time: Option<Time>,
    /// Restore the state at this revision.
    #[arg(long, conflicts_with = "time", value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    #[command(flatten)]
    member: NewMember,
    /// Keep the revision and the history. Clients that have seen later revisions then miss events in silence.
    #[arg(long, conflicts_with_all = ["bump_revision", "mark_compacted"])]
    keep_revision: bool,
    /// Raise the revision by this number, as etcdutl does. Default: by at least 1000000000.
    #[arg(long, value_name = "REVISIONS", value_parser = clap::value_parser!(i64).range(1..))]
    bump_revision: Option<i64>,
    /// Without effect: a raised revision always counts as compacted.
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    mark_compacted: Option<bool>,
    /// Accept a single snapshot without a checksum.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    skip_hash_check: Option<bool>,
    #[command(flatten)]
    store: s3::Flags,
    #[command(flatten)]
    keys: super::encryption::DecryptFlags,
}

/// Runs `daymark backup restore`.
pub fn restore(args: &RestoreArgs, runtime: &Background) -> anyhow::Result<()> {
    let directory = args.member.directory()?;
    if args.keep_revision {
        eprintln!("warning: with --keep-revision, clients that have seen later revisions miss events and are not told");
    }
    let given = args.keep_revision.then_some(Numbering::Keep).or(args.bump_revision.map(Numbering::RaiseBy));
    let path = Path::new(&args.from);
    if args.from == "-" || path.metadata().is_ok_and(|found| !found.is_dir()) {
        ensure!(args.time.is_none() && args.revision.is_none(), "a single snapshot has no --time or --revision");
        let file = directory.open(path, args.skip_hash_check == Some(true))?;
        return directory.fill(&file, None, given.unwrap_or(Numbering::RaiseBy(REVISION_GAP)));
    }
    let place = Place::open(&args.from, &args.store, runtime)?.decrypting(&args.keys)?;
    let catalog = Catalog::read(&place)?;
    let (series, revision) = choose(&place, &catalog, args)?;
    // Rounded, so that all members get the same number even if backups are still being written.
    let newest = catalog.entries().iter().map(Entry::revision).max().unwrap_or_default();
    let numbering = given.unwrap_or(Numbering::RaiseTo((newest / REVISION_GAP + 2) * REVISION_GAP));
    let is_exact = args.time.is_some() || args.revision.is_some();
    fill(&directory, &place, &catalog, Wanted { series, revision, is_exact }, numbering)
}

/// The state to restore.
#[derive(Copy, Clone)]
struct Wanted {
    series: u32,
    revision: i64,
    /// Whether exactly `revision` is wanted. Otherwise a later revision will do.
    is_exact: bool,
}

/// The series and the revision that the flags ask for.
fn choose(place: &Place, catalog: &Catalog, args: &RestoreArgs) -> anyhow::Result<(u32, i64)> {
    let spans = catalog.spans();
    let newest = spans.iter().max_by_key(|span| span.to_time).with_context(|| format!("{place} has no backups"))?;
    let see = "daymark backup list shows what they have";
    if let Some(revision) = args.revision {
        let span = spans.iter().rfind(|span| (span.from_revision..=span.to_revision).contains(&revision));
        let span = span.with_context(|| format!("the backups do not have revision {revision}; {see}"))?;
        return Ok((span.series, revision));
    }
    let Some(time) = args.time else {
        let later = catalog.series(newest.series).find(|entry| entry.revision() > newest.to_revision);
        if let Some(later) = later {
            let (name, last) = (later.name(), newest.to_revision);
            bail!("a file before {name} is missing; --revision {last} restores what comes before the gap");
        }
        eprintln!("the newest backup is of {}, revision {}", newest.to_time, newest.to_revision);
        return Ok((newest.series, newest.to_revision));
    };
    let span = spans.iter().rfind(|span| span.from_time <= time);
    let span = span.with_context(|| format!("the backups begin after {time}; {see}"))?;
    let (end, last) = (span.to_time, span.to_revision);
    ensure!(time <= end, "the backups do not have {time}; the last one before it is of {end}: --revision {last}");
    let (before, after) = marks_around(place, catalog, span, time)?;
    let (at, revision) = (Time(before.unix_millis), before.revision);
    if time.since(at) > MARK_AGE_MAX && after.is_none_or(|after| after.revision != revision) {
        let (next_at, last) = after.map_or((end, last), |after| (Time(after.unix_millis), after.revision));
        bail!("no backup was running at {time}; give --revision, from {revision} ({at}) to {last} ({next_at})");
    }
    eprintln!("the last state that is known at {time} is of {at}, revision {revision}");
    Ok((span.series, revision.max(span.from_revision)))
}

/// Returns the last mark (a pair of time and revision) up to `time`, and the first one after it, if there is one. The
/// start of `span` counts as a mark.
fn marks_around(place: &Place, catalog: &Catalog, span: &Span, time: Time) -> anyhow::Result<(Mark, Option<Mark>)> {
    // A file has the marks that were made since the previous file. It has none if it was written while a run was still
    // fetching older changes, so the search may need several files in both directions.
    let files: Vec<_> = catalog.series(span.series).filter(|entry| !entry.is_full()).collect();
    let (earlier, later) = files.split_at(files.partition_point(|entry| entry.time <= time));
    let is_before = |mark: &Mark| mark.unix_millis <= time.0;
    let (mut before, mut after) = (None, None);
    for file in later {
        let marks = Changes::read(place, file)?.marks;
        before = marks.iter().copied().rfind(is_before).or(before);
        after = marks.into_iter().find(|mark| !is_before(mark));
        if after.is_some() {
            break;
        }
    }
    for file in earlier.iter().rev() {
        if before.is_some() || file.time < span.from_time {
            break;
        }
        before = Changes::read(place, file)?.marks.into_iter().rfind(is_before);
    }
    let start = Mark { unix_millis: span.from_time.0, revision: span.from_revision };
    Ok((before.filter(|mark| mark.unix_millis >= start.unix_millis).unwrap_or(start), after))
}

/// Fills `directory` from the newest full backup that leads to the wanted revision. If that file is unusable, tries
/// older ones.
fn fill(
    directory: &NewDirectory,
    place: &Place,
    catalog: &Catalog,
    wanted: Wanted,
    numbering: Numbering,
) -> anyhow::Result<()> {
    let covers = |full: &&Entry| {
        full.is_full() && (full.revision()..=catalog.span_of(full).to_revision).contains(&wanted.revision)
    };
    let mut failure = anyhow::anyhow!("the backups do not have revision {}", wanted.revision);
    for full in catalog.series(wanted.series).rev().filter(covers) {
        let name = full.name();
        eprintln!("reading {name}");
        // Each member has to choose the same file, so a failed download ends the restore.
        let usable = place.snapshot(&name, full.bytes, directory.path())?.and_then(|file| {
            let revision = file.revision()?;
            let is_too_new = wanted.is_exact && revision > wanted.revision;
            ensure!(!is_too_new, "it has changes up to revision {revision}, the earliest that it can restore");
            ensure!(revision >= full.revision(), "it ends at revision {revision}");
            Ok(file)
        });
        let later = Later { place, files: catalog.changes_after(full), last: wanted.revision };
        let filled = usable.and_then(|file| {
            let filled = directory.fill(&file, Some(&later), numbering);
            file.check().map(|()| filled)
        });
        match filled {
            Ok(filled) => return filled,
            Err(error) => failure = error.context(format!("{name} cannot be used")),
        }
        eprintln!("{failure:#}; looking for an older full backup");
    }
    Err(failure)
}

/// The files of changes after a full backup, up to a revision.
struct Later<'a> {
    place: &'a Place,
    files: Vec<Entry>,
    last: i64,
}

impl LaterChanges for Later<'_> {
    fn last_revision(&self) -> i64 {
        self.last
    }

    fn visit(&self, revision: i64, visit: &mut dyn FnMut(Change) -> anyhow::Result<()>) -> anyhow::Result<Vec<Lease>> {
        let mut reached = revision;
        let adds = |file: &&Entry| {
            let is_needed = reached < self.last && reached < file.revision();
            reached = reached.max(file.revision());
            is_needed
        };
        let files: Vec<_> = self.files.iter().filter(adds).collect();
        let mut progress = Some(Progress::begin("adding changes", files.iter().map(|file| file.bytes).sum()));
        let (mut leases, mut reached) = (Vec::new(), revision);
        std::thread::scope(|scope| {
            let reader = |first| {
                let (sender, read) = mpsc::sync_channel(0);
                let mut own = files.iter().skip(first).step_by(READERS);
                scope.spawn(move || own.all(|file| sender.send(Changes::read(self.place, file)).is_ok()));
                read
            };
            let readers: Vec<_> = (0..READERS).map(reader).collect();
            for (file, reader) in files.iter().zip(readers.iter().cycle()) {
                let (changes, after) = (reader.recv()??, reached);
                // The last revision starts the next step, which shows its own progress.
                progress = progress.take().filter(|_| file.revision() < self.last);
                progress.iter().for_each(|progress| progress.add(file.bytes));
                let mut at = Revision { main: reached, sub: 0 };
                for event in changes.events {
                    let is_delete = event.r#type() == EventType::Delete;
                    let kv = event.kv.with_context(|| format!("{} has an event without a key", file.name()))?;
                    if kv.mod_revision <= after || kv.mod_revision > self.last {
                        continue;
                    }
                    at = if kv.mod_revision == at.main {
                        Revision { sub: at.sub + 1, ..at }
                    } else {
                        Revision::first_of(at.main + 1)
                    };
                    ensure!(kv.mod_revision == at.main, "{} lacks revision {}", file.name(), at.main);
                    visit(Change { at, kv, is_delete })?;
                }
                reached = at.main;
                leases.extend(changes.leases);
            }
            ensure!(reached >= self.last, "the changes end at revision {reached}, not {}", self.last);
            Ok(leases)
        })
    }
}
