//! [`Forwarder`], which gets one call to the member that serves it, through elections, moves and splits.
//!
//! It repeats a call only if that was certainly not applied, or if it writes nothing. Every other failure goes to the
//! client as the member has reported it.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use daymark_client::config::Tls;
use daymark_core::context::Deadline;
use daymark_core::error::{Code, Error};
use daymark_core::messages;
use daymark_core::request::{Context, Reply, Request};
use daymark_core::response::{LongMessage, PIECE_BYTES, ResponseMemory};
use daymark_core::rpc::{LongReply, Rpc, Writes};
use daymark_net::listen::forwarding::Forwarded;
use hashbrown::HashMap;
use http::{HeaderMap, HeaderName, HeaderValue};
use tokio::time::{Instant, sleep};

use crate::cell::{self, Cell};
use crate::fair_share::{Account, Reservation, Resource};
use crate::link::{Failure, Link, frame};
use crate::table::{Entry, Table};
use crate::targets::{Reach, Target};
use crate::{session, switches};

/// How long a call waits for a move, a split or an unreachable cell, unless its deadline comes first. A freeze lasts for
/// 3 s at its first attempt, and longer with many leases.
const HOLD_MAX: Duration = Duration::from_secs(15);
/// The pause between two attempts grows by half from the first of these to the second.
const PAUSES: [Duration; 2] = [Duration::from_millis(2), Duration::from_millis(50)];
/// A smaller request takes less memory than the state of its call.
const UNCOUNTED_REQUEST_BYTES_MAX: usize = 1 << 10;
/// No token is that long. With more, the headers could exceed what a member takes.
const TOKEN_BYTES_MAX: usize = 32 << 10;
/// `grpc-timeout` has at most eight digits.
const TIMEOUT_MAX: u128 = 99_999_999;

/// Forwards the calls of one net thread.
pub struct Forwarder {
    pub table: Arc<Table>,
    pub answers: Arc<ResponseMemory>,
    tls: Option<Tls>,
    cells: RefCell<HashMap<String, Rc<Cell>>>,
    /// The streams of this thread, and what each tenant has of them.
    streams: Arc<Resource>,
    stream_accounts: RefCell<HashMap<String, Arc<Account>>>,
}

/// One try of a call: a connection, and the headers for it.
pub struct Attempt {
    pub link: Rc<Link>,
    pub headers: HeaderMap,
}

/// What a call may be sent to.
#[derive(Copy, Clone)]
pub struct Call<'a> {
    pub context: &'a Context,
    pub reach: Reach<'a>,
    /// Whether it may be repeated although a member may have served it.
    pub is_repeatable: bool,
}

/// The error without the disguise that the Lock and Election services put on it.
pub fn cause(error: &Error) -> &Error {
    if let Error::Inner(inner) = error { inner } else { error }
}

/// The error for a client whose call has ended with `failure`.
pub fn error_of(failure: Failure) -> Error {
    match failure {
        Failure::Status(error) => error,
        Failure::Unsent | Failure::Broken => Error::TimedOutByConnection,
    }
}

impl Forwarder {
    pub fn new(table: Arc<Table>, tls: Option<Tls>, answers: Arc<ResponseMemory>, streams_max: usize) -> Self {
        let streams = Resource::new(streams_max);
        Self { table, answers, tls, cells: RefCell::default(), streams, stream_accounts: RefCell::default() }
    }

    /// Counts a stream against its tenant's share of this thread's streams.
    pub async fn admit_stream(&self, context: &Context) -> Result<Reservation, Error> {
        let entry = self.select(context).await?;
        let mut accounts = self.stream_accounts.borrow_mut();
        if accounts.len() == accounts.capacity() {
            accounts.retain(|_, account| account.held() > 0);
            accounts.reserve(1);
        }
        let account = accounts.entry(entry.name.clone()).or_insert_with(|| self.streams.account());
        account.reserve(1).ok_or_else(|| session::limited(Error::TooManyStreams, &entry, "streams"))
    }

    /// The tenant of a caller.
    pub async fn select(&self, context: &Context) -> Result<Arc<Entry>, Error> {
        let route = context.caller.route.as_ref().ok_or(Error::NoSuchTenant)?;
        let entry = match self.table.select(route) {
            Some(entry) => entry,
            None => Box::pin(self.table.look_up(route)).await?,
        };
        session::check(route, &entry).map(|()| entry)
    }

    /// Forwards a unary call to the part that has `reach`.
    pub async fn unary(&self, context: &Context, request: &Request, reach: Reach<'_>) -> Result<Reply, Error> {
        let (rpc, message) = (request.rpc(), frame(request.encoded_len(), |bytes| request.encode(bytes)));
        let entry = self.select(context).await?;
        let usage = &entry.usage;
        let reserve = || usage.requests.reserve(message.len()).ok_or(Error::TooManyRequests);
        let _reservation = (message.len() > UNCOUNTED_REQUEST_BYTES_MAX).then(reserve).transpose()?;
        let only_reads = match request {
            Request::Txn(txn) => !messages::contains_write(txn),
            _ => rpc.writes() == Writes::Nothing,
        };
        let attempt = async |Attempt { link, mut headers }| {
            let deadline = if let Deadline::At(deadline) = context.deadline { Some(deadline) } else { None };
            headers.extend(deadline.map(timeout_header));
            let received = async {
                let (_upload, mut download) = link.call(rpc, headers, Some(message.clone())).await?;
                download.charge_to(usage.responses.clone());
                let response: Bytes = download.next(&self.answers).await?.ok_or(Failure::Broken)?;
                download.next(&self.answers).await.map(|_| response)
            };
            match received.await {
                Ok(response) => reply_of(context, rpc, response).ok_or(Failure::Broken),
                // The member has got an estimate of the deadline, which may be early. etcd's client repeats even a write
                // that ends with this code while its own time runs. So the proxy's own timer has to end the call.
                Err(Failure::Status(error)) if error.code() == Code::DeadlineExceeded && deadline.is_some() => {
                    std::future::pending().await
                }
                // Only this proxy lacks the memory. The member has applied the write.
                Err(Failure::Status(Error::AnswerTooLarge(_) | Error::AnswersTooLarge(_))) if !only_reads => {
                    Err(Failure::Status(Error::AnswerLost))
                }
                Err(failure) => Err(failure),
            }
        };
        let (reply, entry) = self.deliver(Call { context, reach, is_repeatable: only_reads }, attempt).await?;
        // One connection too many is closed, but it gets this answer: a write has been applied.
        let _ = session::count(context, &entry);
        Ok(reply)
    }

    /// Makes attempts until a store serves `call`. Returns the result, and the record by which it was routed.
    pub async fn deliver<T>(
        &self,
        call: Call<'_>,
        attempt: impl AsyncFn(Attempt) -> Result<T, Failure>,
    ) -> Result<(T, Arc<Entry>), Error> {
        let ([mut pause, pause_max], mut held_since) = (PAUSES, None);
        'routes: loop {
            let (entry, begun) = (self.select(call.context).await?, Instant::now());
            let (mut refusal, mut is_outdated) = (Error::CellUnreachable, true);
            for target in call.reach.targets(&entry)? {
                refusal = match self.ask_cell(call, target, &attempt).await {
                    Ok(served) => return Ok((served, entry.clone())),
                    Err(error) => error,
                };
                match cause(&refusal) {
                    Error::Moved | Error::CellUnreachable => is_outdated = true,
                    Error::Frozen | Error::Arriving | Error::TenantChanged => is_outdated = false,
                    _ => return Err(refusal),
                }
                self.table.cell(target.cell).map(|cell| cell.repeats.fetch_add(1, Ordering::Relaxed));
                if *cause(&refusal) == Error::Moved && entry.record.is_changing() {
                    Box::pin(switches::follow(self, &entry)).await;
                    if !self.table.is_current(&entry) {
                        continue 'routes;
                    }
                }
                if !is_outdated {
                    break;
                }
            }
            // A request for a lock may have waited for days before the move came.
            held_since.take_if(|_| begun.elapsed() > HOLD_MAX);
            if held_since.get_or_insert_with(Instant::now).elapsed() > HOLD_MAX {
                return Err(refusal);
            }
            // The cell that the tenant has left may be gone for good.
            if is_outdated {
                Box::pin(self.table.refresh(&entry)).await;
            }
            Box::pin(sleep(pause)).await;
            pause = pause_max.min(pause + pause / 2);
        }
    }

    /// Tries the members of one cell, each at most once.
    async fn ask_cell<T>(
        &self,
        Call { context, is_repeatable, .. }: Call<'_>,
        target: Target<'_>,
        attempt: &impl AsyncFn(Attempt) -> Result<T, Failure>,
    ) -> Result<T, Error> {
        let cell = self.cell(target.cell).await.ok_or(Error::CellUnreachable)?;
        let mut last = Error::CellUnreachable;
        for (member, link) in cell.members_for(context.caller.peer) {
            let failure = match attempt(Attempt { link, headers: headers(context, target)? }).await {
                Ok(served) => return Ok(served),
                Err(failure) => failure,
            };
            let goes_on = match &failure {
                Failure::Unsent => true,
                Failure::Broken => is_repeatable,
                Failure::Status(Error::NoLeader | Error::NotForLearners) => true,
                Failure::Status(Error::Stopped) => is_repeatable,
                Failure::Status(Error::TimedOut | Error::TimedOutByLeaderLoss | Error::TimedOutByConnection) => false,
                Failure::Status(_) => return Err(error_of(failure)),
            };
            member.doubt();
            match failure {
                failure if !goes_on => return Err(error_of(failure)),
                Failure::Status(error @ (Error::NoLeader | Error::NotForLearners)) => last = error,
                _ => {}
            }
        }
        Err(last)
    }

    /// This thread's connections to the cell `name`. Counts a call.
    pub async fn cell(&self, name: &str) -> Option<Rc<Cell>> {
        let cell = self.open_cell(name)?;
        while cell.is_starting() {
            Box::pin(sleep(Duration::from_millis(1))).await;
        }
        Some(cell)
    }

    fn open_cell(&self, name: &str) -> Option<Rc<Cell>> {
        let (entry, mut cells) = (self.table.cell(name)?, self.cells.borrow_mut());
        entry.calls.fetch_add(1, Ordering::Relaxed);
        if let Some(known) = cells.get(name).filter(|known| known.entry.as_ptr() == Arc::as_ptr(&entry)) {
            return Some(known.clone());
        }
        cells.retain(|_, cell| cell.entry.strong_count() > 0);
        let cell = Rc::new(Cell::open(&self.table, &entry, self.tls.as_ref()));
        cells.insert(name.to_owned(), cell.clone());
        Some(cell)
    }
}

/// The headers that tell a member who calls, and how.
fn headers(context: &Context, Target { name, store, .. }: Target<'_>) -> Result<HeaderMap, Error> {
    let client_name = context.caller.route.as_ref().and_then(|route| route.client_name.as_deref());
    let is_user = context.caller.certificate_name.is_some();
    let mut headers =
        cell::headers(&Forwarded { tenant: name, store, peer: context.caller.peer, client_name, is_user })?;
    if let Some(token) = &context.caller.token {
        let value = HeaderValue::from_maybe_shared(token.clone()).ok().filter(|_| token.len() <= TOKEN_BYTES_MAX);
        let mut value = value.ok_or(Error::InvalidAuthToken)?;
        // In the table of a connection that all tenants share, the size of a header could reveal another one.
        value.set_sensitive(true);
        headers.insert(const { HeaderName::from_static("token") }, value);
    }
    if context.caller.requires_leader {
        headers.insert(const { HeaderName::from_static("hasleader") }, HeaderValue::from_static("true"));
    }
    if let Some(version) = &context.caller.client_api_version {
        let version = version.as_ref().map_err(|_| Error::InvalidClientApiVersion)?;
        let value = HeaderValue::from_bytes(version.as_bytes()).ok().filter(|_| version.len() <= 64);
        headers.extend(value.map(|value| (const { HeaderName::from_static("client-api-version") }, value)));
    }
    Ok(headers)
}

/// The time until `deadline`, rounded up. A member needs it to refuse work that would come too late.
fn timeout_header(deadline: std::time::Instant) -> (HeaderName, HeaderValue) {
    let left = deadline.saturating_duration_since(std::time::Instant::now());
    let text = match left.as_millis() + 1 {
        millis @ ..=TIMEOUT_MAX => format!("{millis}m"),
        _ => format!("{}H", TIMEOUT_MAX.min(u128::from(left.as_secs()) / 3600 + 1)),
    };
    let mut value = HeaderValue::try_from(text).expect("digits and a letter");
    // It differs from call to call, and would push the other headers out of the connection's table.
    value.set_sensitive(true);
    (const { HeaderName::from_static("grpc-timeout") }, value)
}

/// A long response with pairs is passed on as it is. Decoded and encoded again, it would take twice the memory.
fn reply_of(context: &Context, rpc: Rpc, response: Bytes) -> Option<Reply> {
    if response.len() <= PIECE_BYTES || !matches!(rpc, Rpc::Range | Rpc::Put | Rpc::DeleteRange | Rpc::Txn) {
        return Reply::decode(rpc, response)?.ok();
    }
    let body = LongMessage::default().after(context.caller.responses().count(response.len()).attach(response));
    Some(Reply::Long(Box::new(LongReply { outline: Reply::decode(rpc, Bytes::new())?.ok()?, body })))
}
