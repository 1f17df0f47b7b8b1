//! `etcdctl lock` and `elect`.
//!
//! Each candidate puts the key `NAME/LEASE`, with the id of its lease in hexadecimal, and the oldest key wins. That is
//! the protocol of etcd's Go client, so all kinds of candidates share one queue. The locks of the client library have
//! other keys, and scripts read the lease from the key.
//!
//! `--command-timeout` limits each call, but not the wait for the older candidates.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use clap::Args;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use daymark_api::mvccpb::{Event, KeyValue, event::EventType};
use daymark_client::lease::Keeper;
use daymark_client::watch::{Update, WatchOptions, Watcher};
use daymark_client::{ClientError, KeyRange, Refusal};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::cli::data::arguments::bytes;
use crate::cli::data::exit::Failure;
use crate::cli::data::formats::Done;
use crate::cli::data::printer::Format;
use crate::cli::data::session::Session;

/// The TTL of a candidate in an election, and of a lock whose `--ttl` is not positive.
const DEFAULT_TTL_SECS: i64 = 60;

/// The pause after a call has failed for the moment.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

#[derive(Args)]
pub struct LockArgs {
    name: OsString,
    /// Run this with ETCD_LOCK_KEY and ETCD_LOCK_REV, release the lock, and exit with its code. Put -- before it if it
    /// has flags.
    program: Vec<OsString>,
    /// The lock ends this long after its holder has lost contact with the cluster.
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    ttl: i64,
}

impl LockArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        if self.program.is_empty() {
            session.printer.refuse(&[Format::Table])?;
        }
        let ttl_secs = if self.ttl > 0 { self.ttl } else { DEFAULT_TTL_SECS };
        let mut candidate = Candidate::new(&session, &self.name, ttl_secs).await?;
        let outcome = match (candidate.win(Bytes::new()).await, self.program.split_first()) {
            (Ok(won), Some((program, arguments))) => candidate.run(program, arguments, &won).await,
            (Ok(won), None) => candidate.hold(&won, "session expired").await,
            (Err(error), _) => Err(error),
        };
        candidate.leave(outcome).await
    }
}

/// Runs the program to its end, whatever signal arrives, because the lock must last as long as the program does.
fn run_program(program: &OsString, arguments: &[OsString], key: &[u8], won: &pb::RangeResponse) -> anyhow::Result<()> {
    let revision = won.header.unwrap_or_default().revision.to_string();
    let variables = [("ETCD_LOCK_KEY", OsString::from_vec(key.to_vec())), ("ETCD_LOCK_REV", revision.into())];
    // As with etcdctl, a program under several locks gets the variables of the outermost one.
    let variables = variables.into_iter().filter(|(name, _)| std::env::var_os(name).is_none());
    let status = Command::new(program).args(arguments).envs(variables).stdin(Stdio::null()).status();
    let status = status.map_err(|error| anyhow!("cannot run {}: {error}", program.display()))?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => bail!(Failure { code: code as u8, text: format!("exit status {code}") }),
        None => bail!(Failure { code: u8::MAX, text: format!("signal: {}", status.signal().unwrap_or(0)) }),
    }
}

#[derive(Args)]
pub struct ElectArgs {
    name: OsString,
    /// The value that this candidate publishes when it leads.
    #[arg(required_unless_present = "listen", conflicts_with = "listen")]
    proposal: Option<OsString>,
    /// Print the key and the value of each leader, without being a candidate.
    #[arg(short, long)]
    listen: bool,
}

impl ElectArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        session.printer.refuse(&[Format::Table])?;
        let Some(proposal) = &self.proposal else {
            let (mut signals, queue) = (Signals::catch()?, queue_of(&self.name));
            return tokio::select! {
                () = signals.next() => Ok(()),
                failure = listen(&session, &queue) => failure,
            };
        };
        let mut candidate = Candidate::new(&session, &self.name, DEFAULT_TTL_SECS).await?;
        let outcome = match candidate.win(bytes(proposal)).await {
            Ok(won) => candidate.hold(&won, "elect: session expired").await,
            Err(error) => Err(error),
        };
        candidate.leave(outcome).await
    }
}

/// Prints each leader and each change of its value. Returns only with an error.
async fn listen(session: &Session, queue: &Bytes) -> anyhow::Result<()> {
    let mut printed_revision = 0;
    let mut print = |header, pair: KeyValue| {
        // A leader is read again after a compaction.
        if std::mem::replace(&mut printed_revision, pair.mod_revision) == pair.mod_revision {
            return Ok(());
        }
        let response = pb::RangeResponse { header, kvs: vec![pair], ..Default::default() };
        session.printer.print(&response, |page| page.pairs(&response.kvs))
    };
    let request = by_age(queue, SortOrder::Ascend);
    let mut oldest: pb::RangeResponse = session.read("KV/Range", request.clone()).await?;
    loop {
        let mut leader = oldest.kvs.first().map(|pair| pair.key.clone());
        oldest.kvs.drain(..).try_for_each(|pair| print(oldest.header, pair))?;
        let mut watcher = watch_after(session, KeyRange::Prefix(queue.clone()), &oldest).await?;
        'term: while let Some(events) = next_events(&mut watcher).await? {
            for event in events {
                let is_put = event.r#type() == EventType::Put;
                let pair = event.kv.context("the server has sent an event without a key")?;
                if *leader.get_or_insert_with(|| pair.key.clone()) != pair.key {
                    continue;
                }
                if !is_put {
                    break 'term;
                }
                let header = pb::ResponseHeader { revision: pair.mod_revision, ..watcher.header().unwrap_or_default() };
                print(Some(header), pair)?;
            }
        }
        oldest = persist(async || session.read("KV/Range", request.clone()).await).await?;
    }
}

/// One place in the queue of a lock or an election. Its lease is renewed until it leaves.
struct Candidate<'a> {
    session: &'a Session,
    queue: Bytes,
    key: Bytes,
    lease: Keeper,
    signals: Signals,
}

impl<'a> Candidate<'a> {
    async fn new(session: &'a Session, name: &OsString, ttl_secs: i64) -> anyhow::Result<Self> {
        let leases = session.client.lease();
        let id = session.in_time(leases.grant(ttl_secs, 0)).await?.id;
        let (lease, queue) = (session.in_time(leases.keep_alive(id)).await?, queue_of(name));
        let key = [&queue, format!("{id:x}").as_bytes()].concat().into();
        Ok(Self { session, queue, key, lease, signals: Signals::catch()? })
    }

    /// Enters the queue, and waits for the older candidates. Returns a read of the own key after they have left.
    async fn win(&mut self, value: Bytes) -> anyhow::Result<pb::RangeResponse> {
        let put = pb::PutRequest { key: self.key.clone(), value, lease: self.lease.id(), ..Default::default() };
        tokio::select! {
            won = wait_in_queue(self.session, &self.queue, put) => won,
            () = self.signals.next() => bail!("context canceled"),
            error = self.lease.lost() => bail!("session is expired: {error}"),
        }
    }

    /// Prints the own key, and waits for a signal. Fails with the text `expired` if the lease ends first.
    async fn hold(&mut self, won: &pb::RangeResponse, expired: &'static str) -> anyhow::Result<()> {
        // A closed pipe must not look like a lock that was held until its signal.
        let printed = self.session.printer.print(won, |page| page.pairs(&won.kvs));
        printed.map_err(|error| anyhow!("cannot print the key: {error}"))?;
        tokio::select! {
            () = self.signals.next() => Ok(()),
            _ = self.lease.lost() => bail!(expired),
            Ok(()) = deletion(self.session, &self.key, won) => bail!(expired),
        }
    }

    /// Runs the program under the lock. As in etcdctl, it is not stopped if the lock ends first, but that is reported
    /// at once.
    async fn run(&mut self, program: &OsString, arguments: &[OsString], won: &pb::RangeResponse) -> anyhow::Result<()> {
        let mut running = tokio::task::spawn_blocking({
            let (program, arguments, key, won) = (program.clone(), arguments.to_vec(), self.key.clone(), won.clone());
            move || run_program(&program, &arguments, &key, &won)
        });
        let lapse = tokio::select! {
            biased;
            error = self.lease.lost() => Some(error).filter(|error| error.refusal() != Some(Refusal::LeaseNotFound)),
            ended = &mut running => return ended?,
            Ok(()) = deletion(self.session, &self.key, won) => None,
        };
        let cause = match &lapse {
            Some(error) => format!("its lease has expired ({error})"),
            None => "its key was deleted or its lease revoked".to_owned(),
        };
        errln!("Warning: the lock is lost, because {cause}; {} is still running", program.display());
        running.await??;
        // A program may release its lock early through ETCD_LOCK_KEY, so only an expiry is a failure.
        anyhow::ensure!(lapse.is_none(), "session expired: the lock was lost before the program ended");
        Ok(())
    }

    /// Revokes the lease, and returns the first error of `outcome` and of that. Unlike a delete of the key, a revocation
    /// also stops a put that is still under way.
    async fn leave(self, outcome: anyhow::Result<()>) -> anyhow::Result<()> {
        let (session, request) = (self.session, pb::LeaseRevokeRequest { id: self.lease.id() });
        // It is safe to repeat.
        match session.read::<Done>("Lease/LeaseRevoke", request).await {
            Err(error) if error.refusal() != Some(Refusal::LeaseNotFound) => outcome.and(Err(error.into())),
            _ => outcome,
        }
    }
}

async fn wait_in_queue(session: &Session, queue: &Bytes, put: pb::PutRequest) -> anyhow::Result<pb::RangeResponse> {
    let read = async |request: &pb::RangeRequest| -> Result<pb::RangeResponse, ClientError> {
        persist(async || session.read("KV/Range", request.clone()).await).await
    };
    // A second put leaves the key in its place, so this one is safe to repeat.
    persist(async || session.read::<pb::PutResponse>("KV/Put", put.clone()).await).await?;
    let own = pb::RangeRequest { key: put.key, ..Default::default() };
    const DELETED: &str = "session is expired: the key of this candidate was deleted";
    let place = created(&read(&own).await?).context(DELETED)?;
    let next_older = pb::RangeRequest { max_create_revision: place - 1, ..by_age(queue, SortOrder::Descend) };
    loop {
        let older = read(&next_older).await?;
        let Some(pair) = older.kvs.first() else { break };
        // Each candidate watches only the one before it, so a release wakes one of them.
        next_events(&mut watch_after(session, KeyRange::Key(pair.key.clone()), &older).await?).await?;
    }
    let won = read(&own).await?;
    anyhow::ensure!(created(&won) == Some(place), DELETED);
    Ok(won)
}

/// Returns when `key`, which `won` has read, is deleted.
async fn deletion(session: &Session, key: &Bytes, won: &pb::RangeResponse) -> Result<(), ClientError> {
    let request = pb::RangeRequest { key: key.clone(), ..Default::default() };
    let mut read = won.clone();
    while created(&read) == created(won) {
        next_events(&mut watch_after(session, KeyRange::Key(key.clone()), &read).await?).await?;
        read = persist(async || session.read("KV/Range", request.clone()).await).await?;
    }
    Ok(())
}

/// The create revision of the key in `read`, which is its place in the queue.
fn created(read: &pb::RangeResponse) -> Option<i64> {
    read.kvs.first().map(|pair| pair.create_revision)
}

/// The prefix of the keys of all candidates.
fn queue_of(name: &OsString) -> Bytes {
    [name.as_encoded_bytes(), b"/"].concat().into()
}

/// The request for the oldest or the youngest candidate.
fn by_age(queue: &Bytes, order: SortOrder) -> pb::RangeRequest {
    let (key, range_end) = KeyRange::Prefix(queue.clone()).into_wire();
    let (sort_target, sort_order) = (SortTarget::Create.into(), order.into());
    pb::RangeRequest { key, range_end, limit: 1, sort_target, sort_order, ..Default::default() }
}

/// Watches the changes that `read` has not seen.
async fn watch_after(session: &Session, range: KeyRange, read: &pb::RangeResponse) -> Result<Watcher, ClientError> {
    let start_revision = read.header.unwrap_or_default().revision + 1;
    let watch = session.client.watch().requiring_leader();
    persist(async || watch.start(range.clone(), WatchOptions { start_revision, ..Default::default() }).await).await
}

/// Returns `None` if events may be missing, so that the caller has to read again.
async fn next_events(watcher: &mut Watcher) -> Result<Option<Vec<Event>>, ClientError> {
    loop {
        match watcher.next().await {
            Ok(Some(Update::Events(events))) => return Ok(Some(events)),
            Ok(Some(Update::Progress(_))) => {}
            Ok(None) | Err(ClientError::Compacted { .. }) => return Ok(None),
            Err(error) => return Err(error),
        }
    }
}

/// Repeats `call` while the cluster cannot serve it, so that a candidate keeps its place during a failover.
async fn persist<T>(call: impl AsyncFn() -> Result<T, ClientError>) -> Result<T, ClientError> {
    loop {
        match call().await {
            Err(error) if error.is_transient() => tokio::time::sleep(RETRY_PAUSE).await,
            outcome => return outcome,
        }
    }
}

/// SIGINT and SIGTERM. Once this has been created, they do not end the process any more.
struct Signals([Signal; 2]);

impl Signals {
    fn catch() -> std::io::Result<Self> {
        Ok(Self([signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?]))
    }

    async fn next(&mut self) {
        let [interrupt, terminate] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    }
}
