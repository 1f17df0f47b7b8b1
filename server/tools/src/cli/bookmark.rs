//! `daymark bookmark`: creates, watches, advances, lists and deletes bookmarks, as a client of a cluster.
//!
//! A bookmark is Daymark's addition to etcd's API: a named position in the events of a key range. A consumer is a
//! program that watches these events. It advances the bookmark by acknowledging them. The cluster keeps the
//! unacknowledged events, even across compactions. So a consumer can resume its watch by the bookmark's name and miss
//! no event. See `docs/guides/bookmarks.md`.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::process::{self, Child};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use clap::{Args, Subcommand};
use daymark_api::mvccpb::{Event, KeyValue};
use daymark_client::bookmark::{Bookmark, BookmarkOptions, Bookmarks, Lag, Origin, State};
use daymark_client::kv::GetOptions;
use daymark_client::watch::Update;
use daymark_client::{Client, ClientError, KeyRange};
use daymark_core::text;
use daymark_core::values::duration_text;
use indicatif::BinaryBytes;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{Signal, set_parent_process_death_signal};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use super::data::printer::Printer;
use super::output::{self, Form};
use crate::client_flags::{ClientFlags, duration, new_client};

const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// No cluster is replaced by a copy within this time. Comparing its history for each revision would multiply the traffic.
const COMPARISON_LIFETIME: Duration = Duration::from_millis(500);

#[derive(Args)]
pub struct BookmarkArgs {
    #[command(subcommand)]
    command: Command,
    /// Output format. With json, keys and values are in base64.
    #[arg(short, long, value_enum, default_value = "simple", global = true)]
    write_out: Form,
    #[command(flatten, next_help_heading = "Connection")]
    reach: ClientFlags,
}

#[derive(Subcommand)]
enum Command {
    /// Create a bookmark at the current revision, or change the lease and the maximum lag of an existing one.
    Create(CreateArgs),
    /// Print the events that are not acknowledged, then new ones. Each is acknowledged once it is printed.
    Watch {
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
        /// Instead of printing, run this program for each revision, with the events on its standard input. They are
        /// acknowledged if it exits with 0. Otherwise the command fails.
        #[arg(last = true, conflicts_with_all = ["peek", "progress"])]
        program: Vec<OsString>,
    },
    /// Acknowledge the events up to a revision.
    Advance { name: String, revision: i64 },
    /// List the bookmarks and how far each lags behind.
    List,
    /// Delete a bookmark.
    Delete { name: String },
}

#[derive(Args)]
struct CreateArgs {
    name: String,
    /// The key, or the start of the range.
    #[arg(value_name = "KEY")]
    start: OsString,
    /// The range ends before this key.
    #[arg(conflicts_with_all = ["prefix", "from_key"])]
    range_end: Option<OsString>,
    /// All keys that begin with KEY.
    #[arg(long, conflicts_with = "from_key")]
    prefix: bool,
    /// All keys from KEY on.
    #[arg(long)]
    from_key: bool,
    /// Begin with the events of this revision, which must not be compacted. The earlier ones count as acknowledged.
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    start_revision: Option<i64>,
    /// Create it for this user. Only root may do that.
    #[arg(long, value_name = "USER")]
    owner: Option<String>,
    /// Events also have the previous key and value.
    #[arg(long)]
    prev_kv: bool,
    /// Delete the bookmark when this lease ends. In hexadecimal, as etcdctl prints it.
    #[arg(long, value_parser = |text: &str| i64::from_str_radix(text, 16))]
    lease: Option<i64>,
    /// The bookmark is lost when it lags by more revisions of its range.
    #[arg(long, value_name = "NUMBER")]
    max_lag_revisions: Option<i64>,
    /// The bookmark is lost when it holds more bytes of events. Default: 256 MiB.
    #[arg(long, value_name = "BYTES", value_parser = daymark_core::values::size::<i64>)]
    max_lag_bytes: Option<i64>,
    /// The bookmark is lost when an event waits for longer, as in 168h.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    max_lag_time: Option<Duration>,
}

impl BookmarkArgs {
    /// Runs the sub-command. The result goes to stdout.
    pub fn run(&self) -> anyhow::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let done = runtime.block_on(async {
            let (mut config, caller) = self.reach.settings()?;
            // Moving a bookmark far back takes as long as reading that history.
            if matches!(
                self.command,
                Command::Advance { .. } | Command::Create(CreateArgs { start_revision: Some(_), .. })
            ) {
                config.request_timeout = None;
            }
            let client = new_client(config, caller)?;
            self.reach.check_answer(&client).await?;
            self.reach.within_timeout(self.execute(&client)).await?
        });
        // After a timeout, a write to a full pipe may still block. Dropping the runtime would wait for it.
        runtime.shutdown_background();
        done.or_else(|error| match error.downcast::<ClientError>() {
            Ok(error) => Err(self.reach.explain(error, "a user needs to read the range, and to own the bookmark")),
            // A closed pipe, as after `| head`, is no failure.
            Err(error)
                if error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe) =>
            {
                Ok(())
            }
            Err(error) => Err(error),
        })
    }

    async fn execute(&self, client: &Client) -> anyhow::Result<()> {
        let bookmarks = &client.bookmarks();
        let shown = match &self.command {
            Command::Create(create) => {
                vec![bookmarks.create_with(&create.name, create.range(), create.options(), create.origin()).await?]
            }
            Command::Watch { name, peek: true, .. } => return self.peek(bookmarks, name).await,
            Command::Watch { name, until_caught_up, progress, program, .. } => {
                return self.watch(client, name, *until_caught_up, *progress, program).await;
            }
            Command::Advance { name, revision } => {
                vec![bookmarks.advance(&bookmarks.get(name).await?, *revision).await?]
            }
            Command::List => bookmarks.list().await?,
            Command::Delete { name } => return Ok(bookmarks.delete(name).await?),
        };
        let json = json!({ "bookmarks": shown.iter().map(bookmark_json).collect::<Vec<_>>() });
        self.write_out.print(&table(&shown), &json)
    }

    async fn watch(
        &self,
        client: &Client,
        name: &str,
        until_caught_up: bool,
        progress: Option<Duration>,
        program: &[OsString],
    ) -> anyhow::Result<()> {
        let bookmarks = client.bookmarks();
        let bookmark = bookmarks.get(name).await?;
        let (mut watcher, mut compared) = (bookmarks.watch(&bookmark), None);
        if let Some(interval) = progress {
            watcher = watcher.with_progress(interval);
        }
        loop {
            match watcher.next().await? {
                Update::Events(events) if !program.is_empty() => {
                    for events in events.chunk_by(|one, next| revision_of(one) == revision_of(next)) {
                        let revision = revision_of(&events[0]);
                        let handled = run_program(program, self.events_text(events)?).await;
                        handled.with_context(|| format!("revision {revision} is not acknowledged"))?;
                        acknowledge(client, &bookmark, events, revision, &mut compared).await?;
                    }
                }
                Update::Events(events) => {
                    print(self.events_text(&events)?).await?;
                    acknowledge(client, &bookmark, &events, watcher.revision(), &mut compared).await?;
                }
                Update::Progress(_) if until_caught_up => return Ok(()),
                Update::Progress(_) if progress.is_none() => {}
                Update::Progress(revision) => {
                    let line = match self.write_out {
                        Form::Simple => format!("progress notify: {revision}\n"),
                        Form::Json => format!("{}\n", json!({ "type": "PROGRESS", "revision": revision })),
                    };
                    print(line.into()).await?;
                }
            }
        }
    }

    async fn peek(&self, bookmarks: &Bookmarks, name: &str) -> anyhow::Result<()> {
        let mut waiting = bookmarks.peek(&bookmarks.get(name).await?);
        while let Some(events) = waiting.next().await? {
            print(self.events_text(&events)?).await?;
        }
        Ok(())
    }

    fn events_text(&self, events: &[Event]) -> io::Result<Vec<u8>> {
        let mut text = Vec::new();
        for event in events {
            match self.write_out {
                Form::Simple => text.extend(Printer::simple().event_text(event)),
                Form::Json => writeln!(text, "{}", event_json(event))?,
            }
        }
        Ok(text)
    }
}

async fn print(text: Vec<u8>) -> anyhow::Result<()> {
    // The connection runs on this thread, and has to answer pings while the reader of a pipe is slow.
    Ok(tokio::task::spawn_blocking(move || io::stdout().write_all(&text).and_then(|()| io::stdout().flush())).await??)
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |pair| pair.mod_revision)
}

/// Whether the cluster is known to have the last of `events`. This costs much less than a peek at a long backlog.
async fn has_last_put(client: &Client, events: &[Event]) -> bool {
    let Some(pair) = events.last().and_then(|event| event.kv.as_ref()) else { return true };
    let options = GetOptions { revision: pair.mod_revision, ..Default::default() };
    client.kv().get_with(pair.key.clone(), options).await.is_ok_and(|found| found.kvs.first() == Some(pair))
}

/// Acknowledges `handled`, the events up to `revision`, and waits out outages. Fails if that would drop other events,
/// because the cluster has gone back to a copy of its data. `compared` is when that was last ruled out.
async fn acknowledge(
    client: &Client,
    bookmark: &Bookmark,
    handled: &[Event],
    revision: i64,
    compared: &mut Option<Instant>,
) -> anyhow::Result<()> {
    let bookmarks = client.bookmarks();
    loop {
        let is_due = compared.is_none_or(|at| at.elapsed() > COMPARISON_LIFETIME);
        if is_due {
            *compared = Some(Instant::now());
        }
        if is_due && !has_last_put(client, handled).await {
            let (held, mut handled) = (bookmarks.peek(bookmark).next().await?.unwrap_or_default(), handled.iter());
            ensure!(
                held.iter().all(|event| revision_of(event) > revision || handled.any(|own| own.kv == event.kv)),
                "revision {revision} is not acknowledged: the history of the cluster was replaced; run the command again"
            );
        }
        match bookmarks.advance(bookmark, revision).await {
            Err(error) if error.is_transient() => {
                *compared = None;
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            outcome => return Ok(outcome.map(drop)?),
        }
    }
}

/// Runs `program`, which must not be empty, with `input` on its standard input. Fails unless it exits with 0.
async fn run_program(program: &[OsString], input: Vec<u8>) -> anyhow::Result<()> {
    let name = program[0].display();
    let mut exits = signal(SignalKind::child())?;
    // A pipe would end early if this process died, and the program would take a part of the revision for all of it.
    let stdin = File::from(memfd_create("events", MemfdFlags::CLOEXEC)?);
    stdin.write_all_at(&input, 0)?;
    let mut command = process::Command::new(&program[0]);
    command.args(&program[1..]).stdin(stdin);
    // SAFETY: the closure makes one system call, and neither allocates nor locks.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::TERM))?)) };
    let mut child = KillOnDrop(command.spawn().with_context(|| format!("cannot run {name}"))?);
    loop {
        if let Some(status) = child.0.try_wait()? {
            ensure!(status.success(), "{name} failed ({status})");
            return Ok(());
        }
        exits.recv().await;
    }
}

/// Ends the program when the command times out.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
    }
}

impl CreateArgs {
    fn range(&self) -> KeyRange {
        let bytes = |text: &OsString| Bytes::copy_from_slice(text.as_bytes());
        match &self.range_end {
            Some(end) => KeyRange::Between(bytes(&self.start), bytes(end)),
            None if self.prefix => KeyRange::Prefix(bytes(&self.start)),
            None if self.from_key => KeyRange::From(bytes(&self.start)),
            None => KeyRange::Key(bytes(&self.start)),
        }
    }

    fn origin(&self) -> Origin {
        let mut origin = Origin::default();
        (origin.start_revision, origin.owner) =
            (self.start_revision.unwrap_or(0), self.owner.clone().unwrap_or_default());
        origin
    }

    fn options(&self) -> BookmarkOptions {
        let max_lag = Lag {
            revisions: self.max_lag_revisions.unwrap_or(0),
            bytes: self.max_lag_bytes.unwrap_or(0),
            seconds: self.max_lag_time.map_or(0, |time| time.as_secs_f64().ceil() as i64),
        };
        BookmarkOptions { prev_kv: self.prev_kv, lease: self.lease.unwrap_or(0), max_lag }
    }
}

fn event_json(event: &Event) -> Value {
    let pair = |pair: &KeyValue| {
        let KeyValue { key, create_revision, mod_revision, version, value, lease } = pair;
        json!({
            "key": BASE64_STANDARD.encode(key), "value": BASE64_STANDARD.encode(value), "lease": lease,
            "create_revision": create_revision, "mod_revision": mod_revision, "version": version,
        })
    };
    let [kv, prev_kv] = [&event.kv, &event.prev_kv].map(|found| found.as_ref().map(pair));
    json!({ "type": event.r#type().as_str_name(), "kv": kv, "prev_kv": prev_kv })
}

fn bookmark_json(bookmark: &Bookmark) -> Value {
    let lag = |lag: Lag| json!({ "revisions": lag.revisions, "bytes": lag.bytes, "seconds": lag.seconds });
    let Bookmark { name, id, key, range_end, prev_kv, lease, owner, revision, lost_reason, .. } = bookmark;
    json!({
        "name": name, "id": id, "key": BASE64_STANDARD.encode(key), "range_end": BASE64_STANDARD.encode(range_end),
        "prev_kv": prev_kv, "lease": lease, "owner": owner, "state": bookmark.state().as_str_name(),
        "revision": revision, "lag": bookmark.lag.map(lag), "max_lag": bookmark.max_lag.map(lag),
        "lost_reason": lost_reason,
    })
}

/// One line for each bookmark, in aligned columns.
fn table(bookmarks: &[Bookmark]) -> String {
    let mut rows = vec![["NAME", "RANGE", "REVISION", "BEHIND", "HOLDS", "WAITS", "STATE"].map(String::from)];
    for bookmark in bookmarks {
        let (lag, max) = (bookmark.lag.unwrap_or_default(), bookmark.max_lag.unwrap_or_default());
        let of = |value: i64, max: i64, text: fn(u64) -> String| match max {
            // A lost bookmark has no lag any more, but it has not caught up.
            _ if bookmark.state() == State::Lost => "-".to_owned(),
            0 => text(value as u64),
            _ => format!("{} of {}", text(value as u64), text(max as u64)),
        };
        rows.push([
            text::name(&bookmark.name),
            range_text(bookmark),
            bookmark.revision.to_string(),
            of(lag.revisions, max.revisions, |revisions| revisions.to_string()),
            of(lag.bytes, max.bytes, |bytes| BinaryBytes(bytes).to_string()),
            of(lag.seconds, max.seconds, |seconds| duration_text(Duration::from_secs(seconds))),
            match bookmark.state() {
                State::Lost => format!("lost: {}", bookmark.lost_reason),
                state => state.as_str_name().to_lowercase(),
            },
        ]);
    }
    output::table(&rows)
}

/// Formats the key range of a bookmark: `key`, `prefix*`, `start..`, `start..end`, or `*` for all keys.
fn range_text(Bookmark { key, range_end, .. }: &Bookmark) -> String {
    let start = text::name(key);
    match &range_end[..] {
        [] => start,
        [0] if key[..] == [0] => "*".to_owned(),
        [0] => format!("{start}.."),
        end if KeyRange::Prefix(key.clone()).into_wire().1 == end => format!("{start}*"),
        end => format!("{start}..{}", text::name(end)),
    }
}
