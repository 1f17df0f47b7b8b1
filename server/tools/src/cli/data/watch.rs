//! `daymark watch`: prints events, and can run a program for each. After a broken connection, a watch resumes at any
//! endpoint without losing or repeating an event.

use std::ffi::OsString;
use std::process::Command;

use anyhow::{Context, anyhow, bail, ensure};
use clap::{Args, CommandFactory, Parser};
use daymark_api::etcdserverpb as pb;
use daymark_client::watch::{Update, WatchOptions, Watcher};
use daymark_client::{ClientError, KeyRange};
use daymark_member::saved;
use daymark_undo::changes::key_range;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{mpsc, watch};

use super::arguments::{WATCH_VARIABLES, bytes, with_plain_switches};
use super::exit::Exit;
use super::go_strings::{quote, words};
use super::printer::DecodeArgs;
use super::session::{Dialect, Session};

#[derive(Args)]
pub struct WatchArgs {
    #[command(flatten)]
    watch: WatchLine,
    /// Read lines from standard input: `watch` with these arguments, or `progress`.
    #[arg(short, long)]
    interactive: bool,
    #[command(flatten)]
    decode: DecodeArgs,
}

#[derive(Parser)]
#[command(args_override_self = true)]
struct WatchLine {
    /// The key, or the start of the range. Default: ETCDCTL_WATCH_KEY.
    #[arg(value_name = "KEY")]
    start: Option<OsString>,
    /// The range ends before this key. Default: ETCDCTL_WATCH_RANGE_END.
    range_end: Option<OsString>,
    /// All keys that begin with KEY. With '' as KEY: all keys.
    #[arg(long)]
    prefix: bool,
    /// Begin with the events of this revision. Default: the next one.
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(0..))]
    rev: Option<i64>,
    /// Also print the previous key and value.
    #[arg(long)]
    prev_kv: bool,
    /// Also print the revision from time to time while there are no events.
    #[arg(long)]
    progress_notify: bool,
    /// Run this for each event. It gets ETCD_WATCH_REVISION, and in double quotes ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY
    /// and ETCD_WATCH_VALUE.
    #[arg(last = true)]
    program: Vec<OsString>,
}

impl WatchArgs {
    pub async fn run(&self, mut session: Session) -> anyhow::Result<()> {
        session.printer = session.printer.decoding(&self.decode)?;
        let (progress, requests) = watch::channel(());
        if !self.interactive {
            return self.watch.follow(self.watch.start(&session).await?, &session, requests).await;
        }
        let (mut lines, mut watches, session) = (lines_of_stdin(), FuturesUnordered::new(), &session);
        loop {
            tokio::select! {
                Some(line) = lines.recv() => match parse_line(&line) {
                    Ok(None) => progress.send_replace(()),
                    Ok(Some(watch)) => match watch.start(session).await {
                        Ok(watcher) => {
                            let requests = progress.subscribe();
                            watches.push(async move { watch.follow(watcher, session, requests).await });
                        }
                        Err(error) => errln!("Cannot {line}: {error:#}"),
                    },
                    Err(error) => errln!("Invalid command {line}: {error:#}"),
                },
                Some(ended) = watches.next() => ended?,
                else => bail!(Exit::InvalidInput.because("the input has ended without a watch")),
            }
        }
    }
}

/// Returns `None` for a request for progress.
fn parse_line(line: &str) -> anyhow::Result<Option<WatchLine>> {
    let arguments = with_plain_switches(&WatchLine::command(), words(line)?);
    match arguments.first().and_then(|first| first.to_str()) {
        Some("progress") => Ok(None),
        Some("watch") => Ok(Some(WatchLine::try_parse_from(arguments)?)),
        _ => bail!("a line begins with watch or progress"),
    }
}

fn lines_of_stdin() -> mpsc::Receiver<String> {
    let (sender, lines) = mpsc::channel(1);
    std::thread::spawn(move || {
        saved::text::lines(std::io::stdin().lock())
            .map_while(|line| line.inspect_err(|error| errln!("Cannot read standard input: {error}")).ok())
            .try_for_each(|line| sender.blocking_send(line))
    });
    lines
}

impl WatchLine {
    fn range(&self) -> anyhow::Result<KeyRange> {
        let variables = WATCH_VARIABLES.map(|name| std::env::var_os(name).filter(|value| !value.is_empty()));
        let (start, end) = match (&self.start, &variables) {
            (Some(start), [None, None]) => (start, &self.range_end),
            (None, [Some(start), end]) => (start, end),
            (Some(_), _) => bail!("give the key as an argument or by {}, not both", WATCH_VARIABLES.join(" and ")),
            (None, _) => bail!("the key is missing; for all keys, give '' with --prefix"),
        };
        ensure!(end.is_none() || !self.prefix, "give the end of the range or --prefix, not both");
        Ok(match self.prefix {
            true => KeyRange::Prefix(bytes(start)),
            false => key_range(bytes(start), end.as_deref().map(bytes).unwrap_or_default()),
        })
    }

    async fn start(&self, session: &Session) -> anyhow::Result<Watcher> {
        let Self { prev_kv, progress_notify, .. } = *self;
        let options =
            WatchOptions { start_revision: self.rev.unwrap_or(0), prev_kv, progress_notify, ..Default::default() };
        let range = self.range().map_err(|error| Exit::BadArguments.because(error))?;
        let started = session.in_time(session.client.watch().requiring_leader().start(range, options)).await;
        if let Err(ClientError::WatchCanceled(_)) = started {
            session.printer.print(&pb::WatchResponse { canceled: true, ..Default::default() }, |_| {})?;
        }
        Ok(started?)
    }

    /// Prints updates until the watch or the output fails.
    async fn follow(
        &self,
        mut watcher: Watcher,
        session: &Session,
        mut progress_requests: watch::Receiver<()>,
    ) -> anyhow::Result<()> {
        loop {
            let update = tokio::select! {
                update = watcher.next() => update,
                Ok(()) = progress_requests.changed() => {
                    watcher.request_progress().await;
                    continue;
                }
            };
            let mut response = pb::WatchResponse { header: watcher.header(), ..Default::default() };
            match update {
                Ok(Some(Update::Events(events))) => response.events = events,
                Ok(Some(Update::Progress(revision))) => {
                    session.printer.print_text(|page| page.line(&format!("progress notify: {revision}")))?;
                }
                Ok(None) => bail!(Exit::Interrupted.because("the server has canceled the watch")),
                Err(error @ ClientError::Compacted { compact_revision }) => {
                    (response.canceled, response.compact_revision) = (true, compact_revision);
                    session.printer.print(&response, |_| {})?;
                    ensure!(session.dialect == Dialect::Daymark, error);
                    bail!("{error}; read the keys again, or accept the gap and give --rev {compact_revision}");
                }
                Err(error) => return Err(error.into()),
            }
            session.printer.print(&response, |page| response.events.iter().for_each(|event| page.event(event)))?;
            self.run_program(&response)?;
        }
    }

    fn run_program(&self, response: &pb::WatchResponse) -> anyhow::Result<()> {
        let Some((program, arguments)) = self.program.split_first() else { return Ok(()) };
        for event in &response.events {
            let pair = event.kv.as_ref().context("the server has sent an event without a key")?;
            let status = Command::new(program)
                .args(arguments)
                .env("ETCD_WATCH_REVISION", response.header.unwrap_or_default().revision.to_string())
                .env("ETCD_WATCH_EVENT_TYPE", quote(event.r#type().as_str_name().as_bytes()))
                .env("ETCD_WATCH_KEY", quote(&pair.key))
                .env("ETCD_WATCH_VALUE", quote(&pair.value))
                .stdin(std::process::Stdio::null())
                .status()
                .map_err(|error| anyhow!("cannot run {}: {error}", program.display()))?;
            ensure!(status.success(), "{} has failed for revision {} ({status})", program.display(), pair.mod_revision);
        }
        Ok(())
    }
}
