//! `daymark history`: the changes since the last compaction, oldest first. Those of one key come with their differences.
//! Those of a range are summed up by revision, see `revisions`.

use std::collections::VecDeque;
use std::io::IsTerminal;

use anyhow::ensure;
use clap::Args;
use daymark_api::etcdserverpb as pb;
use daymark_api::mvccpb::{Event, event::EventType};
use daymark_core::text;

use super::arguments::RangeArgs;
use super::changes::{self, Changes};
use super::formats::lease_text;
use super::printer::{self, Format};
use super::session::Session;
use super::{revisions, values};
use crate::times::{self, Moment, Second};

#[derive(Args)]
pub struct HistoryArgs {
    #[command(flatten)]
    keys: RangeArgs,
    /// Begin at this revision. Default: the oldest one that is not compacted.
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// Begin at this time: 10m (ago), 14:05, "2026-03-01 14:05" or 2026-03-01T14:05:00Z.
    #[arg(long, value_name = "TIME", value_parser = Second::parse, conflicts_with = "rev")]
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
}

impl HistoryArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        let range = self.keys.wire();
        let revision = changes::current_revision(&session, &range).await?;
        let wanted = self.rev.unwrap_or(1);
        ensure!(wanted <= revision, "--rev {wanted} is in the future; the current revision is {revision}");
        // The first change that is shown, and the state that it is compared with.
        let (first, base) = match self.since {
            Some(since) => first_since(&session, since).await.map(|first| (first, (first - 1).max(1)))?,
            None => (wanted, wanted),
        };
        let oldest = changes::oldest_from(&session, &range, base).await?;
        if oldest > first {
            errln!("The history before revision {oldest} is compacted.");
        }
        match self.keys.is_range() {
            true => {
                let changes = Changes::open(&session, &range, first.max(oldest), revision).await?;
                revisions::print(&session, changes, self.limit, self.full).await
            }
            false => self.of_key(&session, &range, oldest, first).await,
        }
    }

    /// Prints the value that a key had at `oldest`, unless that is from before `--since`, and its later changes.
    async fn of_key(&self, session: &Session, key: &changes::WireRange, oldest: i64, first: i64) -> anyhow::Result<()> {
        let mut now = changes::read(session, &key.0, 0).await?;
        let last = now.kvs.pop().map_or(now.header.unwrap_or_default().revision, |pair| pair.mod_revision);
        let then = changes::read(session, &key.0, oldest).await?.kvs.pop();
        // Without a value, the key may have been deleted in that revision itself.
        let mut changes = Changes::open(session, key, oldest + i64::from(then.is_some()), last).await?;
        let mut then = then.map(|pair| Event { kv: Some(pair), ..Default::default() });
        let (mut waiting, mut previous, mut is_empty) = (VecDeque::new(), None, true);
        while let Some(mut event) = if then.is_some() { then.take() } else { changes.next().await? } {
            is_empty = false;
            let after = event.kv.clone().filter(|_| event.r#type() == EventType::Put);
            event.prev_kv = std::mem::replace(&mut previous, after);
            if self.since.is_some() && event.kv.as_ref().is_some_and(|pair| pair.mod_revision < first) {
                continue;
            }
            waiting.drain(..usize::from(Some(waiting.len()) == self.limit.map(|limit| limit as usize)));
            waiting.push_back(event);
            if self.limit.is_none() && !changes.has_waiting() {
                self.print_all(session, now.header, waiting.drain(..).collect()).await?;
            }
        }
        ensure!(!is_empty, "the key {} has not existed since revision {oldest}", text::name(&key.0));
        self.print_all(session, now.header, waiting.into()).await
    }

    async fn print_all(
        &self,
        session: &Session,
        header: Option<pb::ResponseHeader>,
        events: Vec<Event>,
    ) -> anyhow::Result<()> {
        let is_asked = self.times || self.since.is_some();
        let shows_times = session.printer.format == Format::Simple && (is_asked || std::io::stdout().is_terminal());
        let revisions = events.iter().filter(|_| shows_times).filter_map(|event| Some(event.kv.as_ref()?.mod_revision));
        let mut times = session.in_time(times::of(&session.client, &revisions.collect::<Vec<_>>())).await?.into_iter();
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
async fn first_since(session: &Session, since: Second) -> anyhow::Result<i64> {
    Ok(match session.in_time(Moment::find(&session.client, Second(since.0 - 1))).await? {
        Moment::Compacted(_) => 1,
        Moment::Untimed(first) => {
            errln!("The revisions before {first} have no time. They may be later than {since}, too: see --rev.");
            first
        }
        moment => moment.revision(since, "give --rev")? + 1,
    })
}
