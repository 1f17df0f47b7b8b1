//! `daymark bookmark`: creates, watches, advances, lists, recovers and deletes bookmarks, as a client of a cluster.
//!
//! A bookmark is Daymark's addition to etcd's API: a named position in the events of a key range. A consumer is a
//! program that watches these events. It advances the bookmark by acknowledging them. The cluster keeps the
//! unacknowledged events, even across compactions. So a consumer can resume its watch by the bookmark's name and miss
//! no event. See `docs/guides/bookmarks.md`.

mod program;
mod watch;

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::process::ExitCode;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use clap::{Args, Subcommand};
use daymark_admin::positions;
use daymark_api::daymark::v1::{Consumer, ListConsumersResponse};
use daymark_api::mvccpb::{Event, KeyValue};
use daymark_client::bookmark::{Bookmark, BookmarkOptions, Lag, Origin, State};
use daymark_client::{Client, ClientError, KeyRange};
use daymark_core::text;
use daymark_core::values::duration_text;
use indicatif::BinaryBytes;
use serde_json::{Value, json};
use tracing::Level;

use super::data::printer::Printer;
use super::output::{self, Form};
use crate::client_flags::{ClientFlags, duration, new_client};
use crate::terminal::EscapedStderr;
use watch::WatchArgs;

/// The exit code after [`EventsLost`].
const EXIT_LOST: u8 = 3;

/// The consumer of the bookmark has missed events.
#[derive(Debug, thiserror::Error)]
#[error("events are lost: {0}")]
struct EventsLost(String);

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
    ///
    /// If the existing one is lost, this replaces it and exits with 3.
    Create(CreateArgs),
    /// Print the events that are not acknowledged, then new ones. Each is acknowledged once it is printed.
    ///
    /// Exits with 3 if events are lost. Acknowledges nothing if another consumer stores its position in the bookmark.
    Watch(WatchArgs),
    /// Acknowledge the events up to a revision.
    Advance { name: String, revision: i64 },
    /// List the bookmarks, how far each lags behind, and who is watching it.
    List,
    /// Let a consumer that has lost events begin again. Does nothing to one that can continue.
    Recover { name: String },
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
    pub fn run(&self) -> anyhow::Result<ExitCode> {
        if matches!(self.command, Command::Watch(_) | Command::Recover { .. }) {
            // The client library logs what it is waiting for.
            tracing_subscriber::fmt()
                .with_max_level(Level::WARN)
                .with_writer(|| EscapedStderr)
                .with_target(false)
                .init();
        }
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
            if !matches!(&self.command, Command::Watch(watch) if watch.store_position) {
                self.reach.check_answer(&client).await?;
            }
            self.reach.within_timeout(self.execute(&client)).await?
        });
        // After a timeout, a write to a full pipe may still block. Dropping the runtime would wait for it.
        runtime.shutdown_background();
        done.map(|()| ExitCode::SUCCESS).or_else(|error| match error.downcast::<ClientError>() {
            Ok(error) => Err(self.reach.explain(error, "a user needs to read the range, and to own the bookmark")),
            // A closed pipe, as after `| head`, is no failure.
            Err(error)
                if error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe) =>
            {
                Ok(ExitCode::SUCCESS)
            }
            Err(error) if error.is::<EventsLost>() => {
                errln!("Error: {error}");
                Ok(ExitCode::from(EXIT_LOST))
            }
            Err(error) => Err(error),
        })
    }

    async fn execute(&self, client: &Client) -> anyhow::Result<()> {
        let bookmarks = client.bookmarks();
        match &self.command {
            Command::Create(create) => self.create(client, create).await,
            Command::Watch(watch) => watch.run(client, self.write_out).await,
            Command::Advance { name, revision } => {
                self.print(&[bookmarks.advance(&bookmarks.get(name).await?, *revision).await?], None)
            }
            Command::List => {
                let found = bookmarks.list().await?;
                self.print(&found, Some(&bookmarks.consumers().await?))
            }
            Command::Recover { name } => self.recover(client, name).await,
            Command::Delete { name } => Ok(bookmarks.delete(name).await?),
        }
    }

    async fn create(&self, client: &Client, create: &CreateArgs) -> anyhow::Result<()> {
        let bookmarks = client.bookmarks();
        // The response names the loss, too, but not if the call was repeated.
        let earlier = find(client, &create.name).await?.unwrap_or_default();
        let created = bookmarks.create_with(&create.name, create.range(), create.options(), create.origin()).await?;
        let printed = self.print(std::slice::from_ref(&created), None);
        let Some(reason) = [earlier.lost_reason, created.lost_reason].into_iter().find(|reason| !reason.is_empty())
        else {
            return printed;
        };
        let replaced = format!("the bookmark was lost, because {reason}, and is replaced by a new one");
        if create.start_revision.is_none() {
            return Err(EventsLost(replaced).into());
        }
        // The new one holds all events that the caller has asked for.
        errln!("Warning: {replaced}");
        printed
    }

    async fn recover(&self, client: &Client, name: &str) -> anyhow::Result<()> {
        // Without a bookmark, any beginning of the name may be the namespace.
        let unknown = || Bookmark { name: name.to_owned(), key: name.to_owned().into(), ..Default::default() };
        let bookmark = find(client, name).await?.unwrap_or_else(unknown);
        let position = positions::find(client, &bookmark).await?;
        let (namespace, name) = position.map_or((&[][..], name), |position| (position.namespace, position.name));
        let was_lost = client.namespace(namespace).recover_feed(name).await?;
        let text = if was_lost { "The consumer can begin again.\n" } else { "There is nothing to recover.\n" };
        self.write_out.print(text, &json!({ "recovered": was_lost }))
    }

    /// Prints `bookmarks`, and their consumers if these are known.
    fn print(&self, bookmarks: &[Bookmark], watching: Option<&ListConsumersResponse>) -> anyhow::Result<()> {
        let mut json =
            json!({ "bookmarks": bookmarks.iter().map(|it| bookmark_json(it, watching)).collect::<Vec<_>>() });
        if let Some(ListConsumersResponse { members_missing, .. }) = watching {
            json["members_missing"] = json!(members_missing);
            if !members_missing.is_empty() {
                errln!("Warning: these members have not named their consumers: {}", members_missing.join(", "));
            }
        }
        self.write_out.print(&table(bookmarks, watching), &json)
    }
}

/// Returns the bookmark `name`, unless the member refuses to show it.
async fn find(client: &Client, name: &str) -> Result<Option<Bookmark>, ClientError> {
    match client.bookmarks().get(name).await {
        Err(ClientError::Refused { .. } | ClientError::Config(_)) => Ok(None),
        found => found.map(Some),
    }
}

fn events_text(form: Form, events: &[Event]) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    for event in events {
        match form {
            Form::Simple => text.extend(Printer::simple().event_text(event)),
            Form::Json => writeln!(text, "{}", event_json(event))?,
        }
    }
    Ok(text)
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

fn consumers_of<'a>(bookmark: &Bookmark, watching: &'a ListConsumersResponse) -> impl Iterator<Item = &'a Consumer> {
    watching.consumers.iter().filter(|consumer| consumer.bookmark_id == bookmark.id)
}

fn bookmark_json(bookmark: &Bookmark, watching: Option<&ListConsumersResponse>) -> Value {
    let consumer = |consumer: &Consumer| json!({ "address": consumer.address, "member": consumer.member });
    let consumers = watching.map(|watching| consumers_of(bookmark, watching).map(consumer).collect::<Vec<_>>());
    let lag = |lag: Lag| json!({ "revisions": lag.revisions, "bytes": lag.bytes, "seconds": lag.seconds });
    let Bookmark { name, id, key, range_end, prev_kv, lease, owner, revision, lost_reason, .. } = bookmark;
    json!({
        "name": name, "id": id, "key": BASE64_STANDARD.encode(key), "range_end": BASE64_STANDARD.encode(range_end),
        "prev_kv": prev_kv, "lease": lease, "owner": owner, "state": bookmark.state().as_str_name(),
        "revision": revision, "lag": bookmark.lag.map(lag), "max_lag": bookmark.max_lag.map(lag),
        "lost_reason": lost_reason, "consumers": consumers,
    })
}

/// One line for each bookmark, in aligned columns.
fn table(bookmarks: &[Bookmark], watching: Option<&ListConsumersResponse>) -> String {
    let last = if watching.is_some() { "CONSUMERS" } else { "" };
    let mut rows = vec![["NAME", "RANGE", "REVISION", "BEHIND", "HOLDS", "WAITS", "STATE", last].map(String::from)];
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
            watching.map(|watching| consumers_text(bookmark, watching)).unwrap_or_default(),
        ]);
    }
    output::table(&rows)
}

/// Names the address and the member of each consumer of `bookmark`.
fn consumers_text(bookmark: &Bookmark, watching: &ListConsumersResponse) -> String {
    let named: Vec<_> = consumers_of(bookmark, watching).map(|it| format!("{} at {}", it.address, it.member)).collect();
    match (&named[..], &watching.members_missing[..]) {
        ([], []) => "none".to_owned(),
        ([], _) => "unknown".to_owned(),
        _ => named.join(", "),
    }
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
