//! `daymark history`: the changes in the history and in a backup, oldest first. Those of one key come with their
//! differences. Those of a range are summed up by revision, see `revisions`.

use std::collections::VecDeque;
use std::io::IsTerminal;

use anyhow::ensure;
use clap::Args;
use daymark_api::etcdserverpb as pb;
use daymark_api::mvccpb::{Event, event::EventType};
use daymark_core::text;
use daymark_undo::times::{Moment, Second};
use daymark_undo::{Backups, Store, Timeline, changes};

use super::arguments::RangeArgs;
use super::formats::lease_text;
use super::printer::{self, Format};
use super::session::Session;
use super::{past, revisions, values};
use crate::backup::PastFlags;
use crate::times::parse_second;

#[derive(Args)]
pub struct HistoryArgs {
    #[command(flatten)]
    keys: RangeArgs,
    /// Begin at this revision. Default: the oldest one that is known.
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// Begin at this time: 10m (ago), 14:05, "2026-03-01 14:05" or 2026-03-01T14:05:00Z.
    #[arg(long, value_name = "TIME", value_parser = parse_second, conflicts_with = "rev")]
    since: Option<Second>,
    /// Show the time of each change of a key, also in a pipe. A terminal, a range and --since always have it.
    #[arg(long)]
    times: bool,
    /// Show only this many of the latest changes.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Show each value as a whole instead of its difference. For a range: name all keys of each revision.
    #[arg(long)]
    full: bool,
    /// Show the data of Kubernetes Secrets.
    #[arg(long)]
    show_secrets: bool,
    #[command(flatten, next_help_heading = "History that is compacted")]
    past: PastFlags,
}

impl HistoryArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        if self.keys.is_range() {
            session.printer.refuse(&[Format::Fields, Format::Protobuf])?;
        }
        let mut stores = past::stores(&session, &self.keys).await?;
        stores.retain(Store::meets_range);
        ensure!(!stores.is_empty(), "this part of the tenant has no keys of that range");
        ensure!(
            stores.len() == 1 || self.rev.is_none(),
            "each part of this tenant has its own revisions: give --since, or a range within one part"
        );
        // Nothing is written, so a backup is refused only if it is known to be of another store.
        let backups = self.past.backups().map(|backups| Backups { is_trusted: true, ..backups });
        for store in &stores {
            if (stores.len() > 1 || store.session.tenant() != session.tenant())
                && session.printer.format == Format::Simple
            {
                printer::write(format!("In {}:\n", store.name()).as_bytes())?;
            }
            self.of_store(&session, &Timeline::open(store, backups.as_ref()).await?).await?;
        }
        Ok(())
    }

    async fn of_store(&self, session: &Session, timeline: &Timeline<'_>) -> anyhow::Result<()> {
        let Timeline { store, now, .. } = *timeline;
        let wanted = self.rev.unwrap_or(1);
        ensure!(wanted <= now, "--rev {wanted} is in the future; the current revision is {now}");
        // The first change that is shown, and the state that it is compared with.
        let first = match self.since {
            Some(since) => first_since(timeline, since).await?,
            None => wanted,
        };
        let base = if self.since.is_some() || self.keys.is_range() { (first - 1).max(1) } else { first };
        let oldest = timeline.known_until(base)?.map_or_else(|| timeline.known_from(base), Ok)?;
        if oldest > first && self.past.is_given() {
            errln!("Note: {}.", past::with_remedy(&timeline.beginning().await?));
        } else if oldest > first {
            errln!("The history before revision {oldest} is compacted. --from reads it from a backup.");
        }
        if !self.keys.is_range() {
            return self.of_key(session, timeline, oldest, first).await;
        }
        // The store still has the changes of its oldest revision.
        let start = if self.past.is_given() { oldest + 1 } else { first.max(oldest) };
        let is_wanted = |key: &[u8]| store.has(key);
        if !revisions::print(
            timeline,
            timeline.reader(start..=now, &is_wanted),
            self.limit,
            self.full,
            session.printer.format,
        )
        .await?
        {
            let time = if oldest > first { format!("since revision {oldest}") } else { "in that time".to_owned() };
            errln!("No key of this range has changed {time}.");
        }
        Ok(())
    }

    /// Prints the value that a key had at `oldest`, unless that is from before `--since`, and its later changes.
    async fn of_key(&self, session: &Session, timeline: &Timeline<'_>, oldest: i64, first: i64) -> anyhow::Result<()> {
        let key = &timeline.store.range.0;
        let mut now = changes::read(&timeline.store.session, key, 0).await?;
        let last = now.kvs.pop().map_or(now.header.unwrap_or_default().revision, |pair| pair.mod_revision);
        let then = timeline.read(&[(key.clone(), oldest)]).await?.remove(key);
        // Without a value, the key may have been deleted in that revision itself.
        let has_revision = !self.past.is_given() || timeline.known_until(oldest - 1)? == Some(oldest - 1);
        let is_wanted = |other: &[u8]| other == key;
        let mut reader = timeline.reader(oldest + i64::from(then.is_some() || !has_revision)..=last, &is_wanted);
        let mut events = Vec::from_iter(then.map(|pair| Event { kv: Some(pair), ..Default::default() }));
        let mut waiting = VecDeque::new();
        let mut previous = None;
        let mut is_empty = true;
        loop {
            for mut event in events {
                is_empty = false;
                let after = event.kv.clone().filter(|_| event.r#type() == EventType::Put);
                event.prev_kv = std::mem::replace(&mut previous, after);
                if self.since.is_some() && event.kv.as_ref().is_some_and(|pair| pair.mod_revision < first) {
                    continue;
                }
                waiting.drain(..usize::from(Some(waiting.len()) == self.limit.map(|limit| limit as usize)));
                waiting.push_back(event);
            }
            if self.limit.is_none() {
                self.print_all(session, timeline, now.header, waiting.drain(..).collect()).await?;
            }
            let Some(batch) = reader.next().await? else { break };
            if let Some((first, last)) = batch.gap.map(|gap| gap.into_inner()) {
                errln!("Only the net effect of the revisions {first}-{last} is known. A delete is shown at the first.");
            }
            events = batch.events;
        }
        ensure!(!is_empty, "the key {} has not existed since revision {oldest}", text::name(key));
        self.print_all(session, timeline, now.header, waiting.into()).await
    }

    async fn print_all(
        &self,
        session: &Session,
        timeline: &Timeline<'_>,
        header: Option<pb::ResponseHeader>,
        events: Vec<Event>,
    ) -> anyhow::Result<()> {
        let is_asked = self.times || self.since.is_some();
        let shows_times = session.printer.format == Format::Simple && (is_asked || std::io::stdout().is_terminal());
        let revisions = events.iter().filter(|_| shows_times).filter_map(|event| Some(event.kv.as_ref()?.mod_revision));
        let mut times = timeline.times(&revisions.collect::<Vec<_>>()).await?.into_iter();
        events.into_iter().try_for_each(|event| {
            let time = match times.next() {
                Some(Some(time)) => format!(", at {time}"),
                Some(None) if is_asked => ", time not known".to_owned(),
                _ => String::new(),
            };
            self.print(session, header, event, &time)
        })
    }

    /// The formats for programs are those of `watch --prev-kv`. `time` ends the heading.
    fn print(
        &self,
        session: &Session,
        header: Option<pb::ResponseHeader>,
        event: Event,
        time: &str,
    ) -> anyhow::Result<()> {
        if session.printer.format != Format::Simple {
            return session
                .printer
                .print(&pb::WatchResponse { header, events: vec![event], ..Default::default() }, |_| {});
        }
        let Some(pair) = &event.kv else { return Ok(()) };
        let mut heading = format!("revision {}: ", pair.mod_revision);
        if event.r#type() == EventType::Delete {
            return printer::write(format!("{heading}deleted{time}\n").as_bytes());
        }
        heading += &if pair.version == 1 { "created".to_owned() } else { format!("version {}", pair.version) };
        match pair.lease {
            0 if event.prev_kv.as_ref().is_some_and(|previous| previous.lease != 0) => heading += ", no lease",
            0 => {}
            id => heading += &format!(", lease {}", lease_text(id)),
        }
        let lines = match event.prev_kv.as_ref().filter(|_| !self.full) {
            Some(previous) => values::difference(&previous.value, &pair.value, self.show_secrets),
            None => values::lines(&pair.value, self.show_secrets).iter().map(|line| format!("  {line}")).collect(),
        };
        printer::write((text::line(heading + time) + "\n" + &values::styled(lines)).as_bytes())
    }
}

/// The first revision that is not older than `since`, as far as that is known.
async fn first_since(timeline: &Timeline<'_>, since: Second) -> anyhow::Result<i64> {
    let before = Second(since.0 - 1);
    let moment = timeline.moment(before).await?;
    if !matches!(moment, Moment::At(_))
        && let Some(revisions) = timeline.recorded_at(before)?
    {
        return Ok(revisions.start() + 1);
    }
    Ok(match moment {
        Moment::Compacted(_) => 1,
        Moment::Untimed(first) => {
            errln!("The revisions before {first} have no time. They may be later than {since}, too: see --rev.");
            first
        }
        moment => moment.revision(since).map_err(|why| anyhow::anyhow!("{why}; give --rev"))? + 1,
    })
}
