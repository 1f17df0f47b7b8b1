//! `daymark bookmark watch`: prints the events of a bookmark or passes them to a program, and acknowledges them.

use std::ffi::OsString;
use std::fmt::Display;
use std::io::{self, Write};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use daymark_api::mvccpb::{Event, KeyValue, event::EventType};
use daymark_client::bookmark::{Bookmark, BookmarkWatcher, State, must_list_again};
use daymark_client::kv::GetOptions;
use daymark_client::position::{Position, PositionError, range_of};
use daymark_client::watch::Update;
use daymark_client::{Client, ClientError, Refusal};
use daymark_core::positions;
use serde_json::json;

use super::program::Program;
use super::{EventsLost, events_text};
use crate::cli::output::Form;
use crate::client_flags::duration;

const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// Compacted events are compared at most this often, because a peek reads a whole page of a long backlog.
const PEEK_INTERVAL: Duration = Duration::from_millis(500);
/// The existing keys are read, and passed to the program, in pages of at most this many keys.
const PAGE_KEYS_MAX: usize = 256;
/// A page has about this size if its values are as large as the largest of the page before.
const PAGE_BYTES: usize = 4 << 20;

#[derive(Args)]
pub(super) struct WatchArgs {
    name: String,
    /// Exit after the missed events.
    #[arg(long)]
    until_caught_up: bool,
    /// Print the missed events without acknowledging them, and exit.
    #[arg(long)]
    peek: bool,
    /// Also print, at this interval, the revision up to which all events are printed.
    #[arg(long, value_name = "DURATION", value_parser = duration, conflicts_with_all = ["peek", "until_caught_up"])]
    progress: Option<Duration>,
    /// Store the position in the key .feed/NAME. The command then also reports a loss if the bookmark was deleted,
    /// replaced or advanced while it was not running.
    #[arg(long, conflicts_with = "peek")]
    pub(super) store_position: bool,
    /// At the first start and after a recovery, begin with the existing keys, as puts.
    #[arg(long, conflicts_with = "peek")]
    existing: bool,
    /// Run the program once for each event, as `etcdctl watch` does.
    #[arg(long, requires = "program")]
    per_event: bool,
    /// Instead of printing, run this program for each revision, with the events on its standard input. If it does not
    /// read them, it runs for each event, with etcdctl's ETCD_WATCH_* variables. The events are acknowledged if it exits
    /// with 0. Otherwise the command fails.
    #[arg(last = true, conflicts_with_all = ["peek", "progress"])]
    program: Vec<OsString>,
}

impl WatchArgs {
    /// Fails with [`EventsLost`] if events are missing.
    pub(super) async fn run(&self, client: &Client, form: Form) -> anyhow::Result<()> {
        if self.peek {
            let mut waiting = client.bookmarks().peek(&client.bookmarks().get(&self.name).await?);
            while let Some(events) = waiting.next().await? {
                print(events_text(form, &events)?).await?;
            }
            return Ok(());
        }
        let Err(error) = self.consume(client, form).await else { return Ok(()) };
        let reason = match (error.downcast_ref::<PositionError>(), error.downcast_ref::<ClientError>()) {
            (Some(PositionError::Lost(reason)), _) => reason.clone(),
            (_, Some(refused @ ClientError::Refused { message, .. })) if is_loss(refused) => message.clone(),
            _ => return Err(error),
        };
        let name = daymark_diagnostics::health::finding::argument(&self.name);
        let is_lost = async || client.bookmarks().get(&self.name).await.is_ok_and(|it| it.state() == State::Lost);
        let remedy = if self.store_position || is_lost().await {
            format!("run `daymark bookmark recover {name}`, and create the bookmark if it is missing")
        } else {
            "delete the bookmark if it exists, and create it".to_owned()
        };
        Err(EventsLost(format!("{reason}; to begin again, {remedy}")).into())
    }

    async fn consume(&self, client: &Client, form: Form) -> anyhow::Result<()> {
        let (bookmark, role) = if self.store_position {
            let position = loop {
                match Position::open(client, &self.name, None).await {
                    Err(PositionError::Failed(error)) if error.is_transient() => pause(&error).await,
                    opened => break opened?,
                }
            };
            (position.bookmark().clone(), Role::Stores(Box::new(position)))
        } else {
            (client.bookmarks().get(&self.name).await?, Role::Acknowledges)
        };
        if bookmark.state() == State::Lost {
            return Err(PositionError::Lost(bookmark.lost_reason).into());
        }
        Watch { arguments: self, client, form, bookmark, role, peeked: None }.run().await
    }
}

/// What the command does with the events that it has handled.
enum Role {
    Acknowledges,
    /// It stores its position, and then acknowledges.
    Stores(Box<Position>),
    /// Nothing, because the bookmark belongs to a consumer that stores its position.
    Looks,
}

struct Watch<'a> {
    arguments: &'a WatchArgs,
    client: &'a Client,
    form: Form,
    bookmark: Bookmark,
    role: Role,
    /// When it last compared events with those that the bookmark holds.
    peeked: Option<Instant>,
}

impl Watch<'_> {
    async fn run(&mut self) -> anyhow::Result<()> {
        self.yield_to_owner().await?;
        self.begin().await?;
        loop {
            let watcher = match &mut self.role {
                Role::Stores(position) => {
                    let after = position.resume().await?;
                    self.client.bookmarks().watch_from(&self.bookmark, after + 1)
                }
                _ => self.client.bookmarks().watch(&self.bookmark),
            };
            let Err(error) = self.follow(watcher).await else { return Ok(()) };
            let refused = error.downcast_ref::<ClientError>().filter(|refused| is_loss(refused));
            let is_overtaken = refused.is_some_and(|refused| refused.refusal() == Some(Refusal::BookmarkAhead));
            match &mut self.role {
                // The owner, or another replica, has gone on.
                Role::Stores(_) | Role::Looks if is_overtaken => {}
                Role::Stores(position) if refused.is_some() => return Err(position.invalidate().await.into()),
                _ => return Err(error),
            }
        }
    }

    /// Stops acknowledging if another program stores its position in this bookmark.
    async fn yield_to_owner(&mut self) -> anyhow::Result<()> {
        if !matches!(self.role, Role::Acknowledges) || !has_owner(self.client, &self.bookmark).await? {
            return Ok(());
        }
        let owned = "the bookmark belongs to a consumer that stores its position";
        ensure!(self.arguments.program.is_empty(), "{owned}; if this program is that consumer, add --store-position");
        errln!("Not acknowledging: {owned}.");
        self.role = Role::Looks;
        Ok(())
    }

    /// Does what precedes the first event of a new consumer.
    async fn begin(&mut self) -> anyhow::Result<()> {
        // An earlier list may have been handled in part, and the next one does not show what was deleted since.
        if let Role::Stores(position) = &mut self.role {
            position.resume().await?;
        }
        // The events after this revision follow the list, so it does not matter when each page is read.
        let revision = match &self.role {
            Role::Stores(position) if !position.is_started() => self.bookmark.revision,
            Role::Acknowledges if self.arguments.existing && self.bookmark.state() == State::New => {
                self.bookmark.revision
            }
            _ => return Ok(()),
        };
        if self.arguments.existing {
            self.handle_existing().await.context("the list of existing keys is not complete")?;
        }
        if let Role::Stores(position) = &mut self.role {
            position.store(revision).await?;
        }
        self.acknowledge(&[], revision).await
    }

    async fn handle_existing(&self) -> anyhow::Result<()> {
        let mut rest = self.bookmark.clone();
        let mut limit = 16;
        loop {
            let options = GetOptions { limit: limit as i64, ..Default::default() };
            let page = persist(async || self.client.kv().get_with(range_of(&rest), options.clone()).await).await?;
            let largest = page.kvs.iter().map(|pair| pair.key.len() + pair.value.len()).fold(1, usize::max);
            limit = (PAGE_BYTES / largest).clamp(1, PAGE_KEYS_MAX);
            let next_key = page.kvs.last().filter(|_| page.more).map(|last| [&last.key[..], &[0]].concat());
            let put = |pair: KeyValue| Event { kv: Some(pair), ..Default::default() };
            self.handle(&page.kvs.into_iter().map(put).collect::<Vec<_>>(), true).await?;
            let Some(next_key) = next_key else { return Ok(()) };
            rest.key = next_key.into();
        }
    }

    async fn follow(&mut self, mut watcher: BookmarkWatcher) -> anyhow::Result<()> {
        let WatchArgs { until_caught_up, progress, program, .. } = self.arguments;
        if let Some(interval) = progress {
            watcher = watcher.with_progress(*interval);
        }
        loop {
            match watcher.next().await? {
                Update::Events(events) if program.is_empty() => self.commit(&events, watcher.revision()).await?,
                Update::Events(events) => {
                    for events in events.chunk_by(|one, next| revision_of(one) == revision_of(next)) {
                        let revision = revision_of(&events[0]);
                        self.commit(events, revision)
                            .await
                            .with_context(|| format!("revision {revision} is not acknowledged"))?;
                    }
                }
                Update::Progress(_) if *until_caught_up => return Ok(()),
                Update::Progress(_) if progress.is_none() => {}
                Update::Progress(revision) => {
                    let line = match self.form {
                        Form::Simple => format!("progress notify: {revision}\n"),
                        Form::Json => format!("{}\n", json!({ "type": "PROGRESS", "revision": revision })),
                    };
                    print(line.into()).await?;
                }
            }
        }
    }

    /// Handles and acknowledges `events`, which are all that have arrived up to `revision`.
    async fn commit(&mut self, events: &[Event], revision: i64) -> anyhow::Result<()> {
        let has_handled = self.handle(events, false).await?;
        self.yield_to_owner().await?;
        if matches!(self.role, Role::Looks) {
            return Ok(());
        }
        self.compare_history(events, revision).await?;
        if let Role::Stores(position) = &mut self.role
            && has_handled
        {
            position.store(revision).await?;
        }
        self.acknowledge(events, revision).await?;
        // The cluster may have been replaced since the first comparison, and the watcher does not compare what is
        // acknowledged.
        self.compare_history(events, revision).await
    }

    /// Prints `events`, or runs the program. Returns whether any of them was still to be handled.
    async fn handle(&self, events: &[Event], are_listed: bool) -> anyhow::Result<bool> {
        let mut events = events.to_vec();
        if let Role::Stores(position) = &self.role {
            let is_position = |pair: &KeyValue| pair.key.starts_with(positions::PREFIX.as_bytes());
            events.retain(|event| {
                !event.kv.as_ref().is_some_and(is_position) && !position.has_handled(revision_of(event))
            });
        }
        let WatchArgs { program, per_event, .. } = self.arguments;
        if program.is_empty() {
            print(events_text(self.form, &events)?).await?;
        } else if !events.is_empty() {
            Program { words: program, form: self.form, per_event: *per_event }.handle(&events, are_listed).await?;
        }
        Ok(!events.is_empty())
    }

    /// Acknowledges `handled`, the events up to `revision`, and waits out outages.
    async fn acknowledge(&mut self, handled: &[Event], revision: i64) -> anyhow::Result<()> {
        loop {
            match self.client.bookmarks().advance(&self.bookmark, revision).await {
                Err(error) if error.is_transient() => pause(&error).await,
                outcome => return Ok(outcome.map(drop)?),
            }
            self.peeked = None;
            self.compare_history(handled, revision).await?;
        }
    }

    /// Fails if the cluster has gone back to a copy of its data, and so has other events up to `revision` than `handled`.
    async fn compare_history(&mut self, handled: &[Event], revision: i64) -> anyhow::Result<()> {
        let is_same = match is_in_history(self.client, handled).await {
            Err(error) if error.refusal() == Some(Refusal::FutureRevision) => false,
            Err(error) if error.refusal() == Some(Refusal::Compacted) => {
                if self.peeked.is_some_and(|at| at.elapsed() < PEEK_INTERVAL) {
                    return Ok(());
                }
                self.peeked = Some(Instant::now());
                let held = self.client.bookmarks().peek(&self.bookmark).next().await?.unwrap_or_default();
                let mut handled = handled.iter();
                held.iter().all(|event| revision_of(event) > revision || handled.any(|own| own.kv == event.kv))
            }
            is_same => is_same?,
        };
        match &mut self.role {
            _ if is_same => Ok(()),
            Role::Stores(position) => Err(position.invalidate().await.into()),
            _ => {
                Err(PositionError::Lost("the history of the cluster was replaced, and lacks handled events".into())
                    .into())
            }
        }
    }
}

/// Whether the member has refused a call about the bookmark because events are missing.
fn is_loss(error: &ClientError) -> bool {
    must_list_again(error) && error.refusal() != Some(Refusal::NoSuchTenant)
}

/// Whether a consumer has stored a position in `bookmark`, as a feed does in a key and a store in its checkpoint.
async fn has_owner(client: &Client, bookmark: &Bookmark) -> anyhow::Result<bool> {
    let position = persist(async || daymark_admin::positions::find(client, bookmark).await).await?;
    let is_own = position.is_some_and(|found| found.pair.value.starts_with(format!("[{},", bookmark.id).as_bytes()));
    Ok(is_own || positions::namespaces(bookmark).any(|(_, name)| name.starts_with(".store/")))
}

/// Whether the last of `events`, which are whole revisions, has happened in the history of the cluster.
async fn is_in_history(client: &Client, events: &[Event]) -> Result<bool, ClientError> {
    let Some((event, earlier)) = events.split_last() else { return Ok(true) };
    let pair = event.kv.clone().unwrap_or_default();
    // One transaction may create a key and delete it.
    let is_same_key = |other: &KeyValue| other.key == pair.key && other.mod_revision == pair.mod_revision;
    let was_put = earlier.iter().filter_map(|event| event.kv.as_ref()).any(is_same_key);
    let read = async |revision| {
        let options = GetOptions { revision, ..Default::default() };
        persist(async || client.kv().get_with(pair.key.clone(), options.clone()).await)
            .await
            .map(|mut found| found.kvs.pop())
    };
    let after = read(pair.mod_revision).await?;
    Ok(match event.r#type() {
        EventType::Put => after == event.kv,
        EventType::Delete => after.is_none() && (was_put || read(pair.mod_revision - 1).await?.is_some()),
    })
}

/// Repeats a read during an outage.
async fn persist<T>(read: impl AsyncFn() -> Result<T, ClientError>) -> Result<T, ClientError> {
    loop {
        match read().await {
            Err(error) if error.is_transient() => pause(&error).await,
            outcome => return outcome,
        }
    }
}

async fn pause(error: &impl Display) {
    tracing::warn!(%error, "trying again");
    tokio::time::sleep(RETRY_PAUSE).await;
}

async fn print(text: Vec<u8>) -> anyhow::Result<()> {
    // The connection runs on this thread, and has to answer pings while the reader of a pipe is slow.
    Ok(tokio::task::spawn_blocking(move || io::stdout().write_all(&text).and_then(|()| io::stdout().flush())).await??)
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |pair| pair.mod_revision)
}
