//! `daymark history`: the changes of one key since the last compaction, oldest first, each with its difference.
//!
//! Reads at earlier revisions cannot look behind a delete, so the changes come from a watch that starts in the past.
//! The command uses only etcd's API.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::time::Duration;

use anyhow::{bail, ensure};
use bytes::Bytes;
use clap::Args;
use daymark_api::etcdserverpb as pb;
use daymark_api::mvccpb::{Event, KeyValue, event::EventType};
use daymark_client::ClientError;
use daymark_client::watch::{Update, WatchOptions, Watcher};
use daymark_core::text;

use super::arguments::bytes;
use super::formats::lease_text;
use super::printer::{self, Format};
use super::session::Session;
use super::values;
use crate::source::is_compacted;

/// How long a watch may be silent until the command asks whether it is complete.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args)]
pub struct HistoryArgs {
    /// The key. It may have been deleted.
    #[arg(value_name = "KEY")]
    name: OsString,
    /// Begin with the value at this revision. Default: the oldest one that is not compacted.
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// Show only this many of the latest changes.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Show each value as a whole instead of its difference.
    #[arg(long)]
    full: bool,
    /// Show the data of Kubernetes Secrets.
    #[arg(long)]
    show_secrets: bool,
}

impl HistoryArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        let key = bytes(&self.name);
        let mut now = read(&session, &key, 0).await?;
        let (header, current) = (now.header, now.kvs.pop());
        let revision = header.unwrap_or_default().revision;
        let first = self.rev.unwrap_or(1);
        ensure!(first <= revision, "--rev {first} is in the future; the current revision is {revision}");
        let mut changes =
            Changes::open(&session, key.clone(), first, current.map_or(revision, |pair| pair.mod_revision)).await?;
        if changes.first > first {
            errln!("The history before revision {} is compacted.", changes.first);
        }
        let (mut latest, mut previous, mut is_empty) = (VecDeque::new(), None, true);
        while let Some(mut event) = changes.next().await? {
            is_empty = false;
            let after = event.kv.clone().filter(|_| event.r#type() == EventType::Put);
            event.prev_kv = std::mem::replace(&mut previous, after);
            match self.limit {
                None => self.print(&session, header, event)?,
                Some(limit) => {
                    latest.drain(..usize::from(latest.len() == limit as usize));
                    latest.push_back(event);
                }
            }
        }
        ensure!(!is_empty, "the key {} has not existed since revision {}", text::name(&key), changes.first);
        latest.into_iter().try_for_each(|event| self.print(&session, header, event))
    }

    /// The formats for programs are those of `watch --prev-kv`.
    fn print(&self, session: &Session, header: Option<pb::ResponseHeader>, event: Event) -> anyhow::Result<()> {
        if session.printer.format != Format::Simple {
            return session
                .printer
                .print(&pb::WatchResponse { header, events: vec![event], ..Default::default() }, |_| {});
        }
        let Some(pair) = &event.kv else { return Ok(()) };
        let mut heading = format!("revision {}: ", pair.mod_revision);
        if event.r#type() == EventType::Delete {
            return printer::write(format!("{heading}deleted\n").as_bytes());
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
        let mut page = text::line(heading) + "\n";
        for line in lines {
            // The style has no effect in a pipe, nor with NO_COLOR.
            let styled = match (line.chars().next(), console::style(text::line(line.replace('\t', "    ")))) {
                (Some('-'), line) => line.red(),
                (Some('+'), line) => line.green(),
                (Some('~'), line) => line.yellow(),
                (_, line) => line,
            };
            page += &format!("  {styled}\n");
        }
        printer::write(page.as_bytes())
    }
}

async fn read(session: &Session, key: &Bytes, revision: i64) -> Result<pb::RangeResponse, ClientError> {
    session.read("KV/Range", pb::RangeRequest { key: key.clone(), revision, ..Default::default() }).await
}

/// The value of a key at the revision `first`, and its changes from there to the revision `last`.
struct Changes<'a> {
    session: &'a Session,
    key: Bytes,
    watcher: Watcher,
    first: i64,
    last: i64,
    /// Every change up to this revision has been received.
    received: i64,
    waiting: VecDeque<Event>,
}

impl<'a> Changes<'a> {
    /// Begins at `first`, or at the last compaction if that is later.
    async fn open(session: &'a Session, key: Bytes, mut first: i64, last: i64) -> anyhow::Result<Self> {
        loop {
            let options = WatchOptions { start_revision: first, ..Default::default() };
            let mut watcher = session.in_time(session.client.watch().start(key.clone(), options)).await?;
            match read(session, &key, first).await {
                Ok(mut oldest) => {
                    let oldest = oldest.kvs.pop();
                    // Without a value, the key may have been deleted in the revision `first` itself.
                    let received = if oldest.is_some() { first } else { first - 1 };
                    let waiting =
                        oldest.map(|pair| Event { kv: Some(pair), ..Default::default() }).into_iter().collect();
                    return Ok(Self { session, key, watcher, first, last, received, waiting });
                }
                // Only a watch tells the revision of the compaction. This one may be older than the compaction.
                Err(error) if is_compacted(&error) => {
                    let ended = tokio::time::timeout(10 * PROGRESS_INTERVAL, watcher.next()).await;
                    if let Ok(Err(ClientError::Compacted { compact_revision })) = ended {
                        first = compact_revision;
                    }
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    async fn next(&mut self) -> anyhow::Result<Option<Event>> {
        while self.waiting.is_empty() && self.received < self.last {
            let Ok(update) = tokio::time::timeout(PROGRESS_INTERVAL, self.watcher.next()).await else {
                // A long history takes its time, but a watch would also wait for ever for a cluster that is gone.
                let request = pb::RangeRequest { key: self.key.clone(), count_only: true, ..Default::default() };
                self.session.read::<pb::RangeResponse>("KV/Range", request).await?;
                self.watcher.request_progress().await;
                continue;
            };
            match update? {
                Some(Update::Events(events)) => {
                    let wanted = self.received + 1..=self.last;
                    let is_wanted = |event: &Event| {
                        event.kv.as_ref().is_some_and(|pair: &KeyValue| wanted.contains(&pair.mod_revision))
                    };
                    self.waiting.extend(events.into_iter().filter(is_wanted));
                }
                Some(Update::Progress(_)) => {}
                None => bail!("the server has canceled the watch of the history"),
            }
            self.received = self.received.max(self.watcher.next_revision() - 1);
        }
        Ok(self.waiting.pop_front())
    }
}
