//! [`Cell`], the connections of one net thread to the members of one cell, which all tenants share.
//!
//! A task for each member connects, and asks the member now and then whether it reaches its leader. Calls never wait for
//! that. A client stays with one member while that member works, because a member speeds up a consistent list only if
//! the list and the watch come over one connection. A member gets further connections only when its
//! `--max-concurrent-streams` is reached, so that one tenant's streams do not block the calls of others.
//!
//! A connection is probed for as long as it has calls, or else it is closed. Clients' keepalives end at the proxy, so
//! nothing else would get a watch away from a member that hangs.

use std::cell::RefCell;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use daymark_client::config::Tls;
use daymark_client::dial::Dialer;
use daymark_core::error::Error;
use daymark_core::rpc::Rpc;
use daymark_net::listen::forwarding::{FORWARDED_HEADER, Forwarded, NO_TENANT, PROBE};
use http::{HeaderMap, HeaderName, HeaderValue};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::link::{Failure, Link, frame};
use crate::table::{CellEntry, Table};

/// For a connection and the first answer on it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause after a failed attempt to connect doubles from the first of these to the second.
const RECONNECT_PAUSES: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(500)];
/// How often a member with open calls is asked, and one that is doubted.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const DOUBTED_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// New calls avoid a member that has not answered after this time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection that is silent for this long is closed, so that its streams resume elsewhere. A member answers a probe
/// at the end of its `grpc-timeout` in any case.
const SILENCE_MAX: Duration = Duration::from_secs(8);
/// How long the calls of a dropped connection may still take. A member gives up a write before that.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(8);
/// The most connections of one thread to one member. It allows 25,000 streams if the member allows 100 on each.
const LINKS_MAX: usize = 256;
/// How long the first calls to a cell wait for all of its connections, so that each gets the member that it will keep.
const FIRST_WAIT: Duration = Duration::from_millis(250);

/// One member, as one net thread reaches it.
pub struct Member {
    cell: Weak<CellEntry>,
    cell_name: String,
    endpoint: String,
    table: Arc<Table>,
    links: RefCell<Vec<Rc<Link>>>,
    /// Notified when a link has ended, or none has room.
    link_wanted: Notify,
    /// `None` until the first attempt to connect has ended.
    is_doubted: std::cell::Cell<Option<bool>>,
    doubt: Notify,
}

/// The members of a cell on one net thread. Their tasks end when the table drops the cell.
pub struct Cell {
    pub entry: Weak<CellEntry>,
    members: Vec<Rc<Member>>,
    begun: Instant,
}

/// The headers that every call of a proxy has.
pub fn headers(forwarded: &Forwarded<'_>) -> Result<HeaderMap, Error> {
    let mut headers = HeaderMap::with_capacity(8);
    headers.insert(http::header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(const { HeaderName::from_static("daymark-tenant") }, HeaderValue::from_static(NO_TENANT));
    let value = HeaderValue::try_from(forwarded.value()).map_err(|_| Error::NoSuchTenant)?;
    headers.insert(const { HeaderName::from_static(FORWARDED_HEADER) }, value);
    Ok(headers)
}

impl Cell {
    /// Begins to connect to all members.
    pub fn open(table: &Arc<Table>, entry: &Arc<CellEntry>, tls: Option<&Tls>) -> Self {
        let start = |endpoint: &String| {
            let member = Rc::new(Member {
                cell: Arc::downgrade(entry),
                cell_name: entry.name.clone(),
                endpoint: endpoint.clone(),
                table: table.clone(),
                links: RefCell::default(),
                link_wanted: Notify::new(),
                is_doubted: std::cell::Cell::new(None),
                doubt: Notify::new(),
            });
            tokio::task::spawn_local(member.clone().keep_connected(tls.cloned()));
            member
        };
        Self {
            entry: Arc::downgrade(entry),
            members: entry.endpoints.iter().map(start).collect(),
            begun: Instant::now(),
        }
    }

    /// Whether the first attempts to connect are still under way, and worth waiting for.
    pub fn is_starting(&self) -> bool {
        self.members.iter().any(|member| member.is_doubted.get().is_none()) && self.begun.elapsed() < FIRST_WAIT
    }

    /// The members that have a connection, in the order in which the client at `peer` is to try them. Those that are
    /// doubted come last: they may still serve a serializable read, and say what is wrong.
    pub fn members_for(&self, peer: Option<SocketAddr>) -> impl Iterator<Item = (&Member, Rc<Link>)> {
        let count = self.members.len();
        let first =
            if count > 1 { BuildHasherDefault::<DefaultHasher>::default().hash_one(peer) as usize % count } else { 0 };
        // Taken now, because an attempt may change it.
        let doubted = self.members.iter().rev().fold(0, |all: u64, member| all << 1 | u64::from(member.is_doubted()));
        let is_doubted = move |at: usize| doubted.checked_shr(at as u32).is_some_and(|bits| bits & 1 == 1);
        let round = move |wanted| (first..count).chain(0..first).filter(move |at| is_doubted(*at) == wanted);
        let members = round(false).chain(round(true)).map(|at| &*self.members[at]);
        members.filter_map(|member| Some((member, member.link()?)))
    }
}

impl Member {
    /// A connection with room for a call. If there is none, one is opened for a later attempt.
    fn link(&self) -> Option<Rc<Link>> {
        let link = self.links.borrow().iter().find(|link| link.has_room()).cloned();
        if link.is_none() {
            self.link_wanted.notify_one();
        }
        link
    }

    fn needs_link(&self) -> bool {
        let links = self.links.borrow();
        links.len() < LINKS_MAX && !links.iter().any(|link| link.has_room())
    }

    /// Whether `link` is still of use. After a change of the cell's addresses it gets no new calls, but those that it has
    /// continue if its member is still listed.
    fn keeps(&self, link: &Link) -> bool {
        let is_listed = || self.table.cell(&self.cell_name).is_some_and(|cell| cell.endpoints.contains(&self.endpoint));
        self.cell.strong_count() > 0 || (link.calls.get() > 0 && is_listed())
    }

    fn is_doubted(&self) -> bool {
        self.is_doubted.get() == Some(true)
    }

    /// Has new calls avoid this member until it has answered a probe.
    pub fn doubt(&self) {
        if !self.is_doubted() {
            self.set_doubted(true);
            self.doubt.notify_one();
        }
    }

    fn set_doubted(&self, is_doubted: bool) {
        let change = i64::from(is_doubted) - i64::from(self.is_doubted.replace(Some(is_doubted)) == Some(true));
        self.cell.upgrade().map(|cell| cell.doubted.fetch_add(change, Ordering::Relaxed));
    }

    async fn keep_connected(self: Rc<Self>, tls: Option<Tls>) {
        let Self { cell_name: cell, endpoint, .. } = &*self;
        let [mut pause, pause_max] = RECONNECT_PAUSES;
        let mut reported = String::new();
        while self.cell.strong_count() > 0 {
            if !self.needs_link() {
                self.link_wanted.notified().await;
                continue;
            }
            let connected = timeout(CONNECT_TIMEOUT, connect(endpoint, tls.as_ref())).await;
            match connected.unwrap_or_else(|_| Err(format!("no answer within {CONNECT_TIMEOUT:?}"))) {
                Ok((link, answer)) => {
                    match &answer {
                        Err(error @ Error::NotAProxy) => {
                            let remedy = "add this proxy to its --daymark-proxy-names";
                            tracing::error!(cell, endpoint, %error, remedy, "a member does not serve this proxy");
                        }
                        _ if !reported.is_empty() => tracing::info!(cell, endpoint, "a member answers again"),
                        _ => {}
                    }
                    (pause, reported) = (RECONNECT_PAUSES[0], String::new());
                    self.set_doubted(answer.is_err());
                    self.links.borrow_mut().push(link.clone());
                    tokio::task::spawn_local(self.clone().supervise(link));
                    continue;
                }
                Err(error) if error != reported => {
                    tracing::warn!(cell, endpoint, error, "cannot connect to a member");
                    reported = error;
                }
                Err(_) => {}
            }
            self.set_doubted(true);
            sleep(pause).await;
            pause = pause_max.min(2 * pause);
        }
    }

    /// Probes `link` while it is in use, and then ends it with all its streams.
    async fn supervise(self: Rc<Self>, link: Rc<Link>) {
        tokio::select! {
            () = link.closed.notified() => {}
            () = self.probe_regularly(&link) => {}
        }
        self.links.borrow_mut().retain(|other| !Rc::ptr_eq(other, &link));
        self.link_wanted.notify_one();
        if link.calls.get() > 0 {
            // Without this reference, the connection closes as soon as its last call ends.
            let draining = Rc::downgrade(&link);
            drop(link);
            sleep(DRAIN_TIMEOUT).await;
            draining.upgrade().inspect(|link| link.abort());
        } else {
            link.abort();
        }
    }

    /// Returns when the connection has been silent for too long, or is of no further use.
    async fn probe_regularly(&self, link: &Rc<Link>) {
        let Self { cell_name: cell, endpoint, .. } = self;
        let mut has_failed = false;
        // The shortest of them is that of the network, without a busy moment of either end.
        let mut round_trips = [Duration::ZERO; 3];
        while self.keeps(link) {
            let interval = if self.is_doubted() { DOUBTED_PROBE_INTERVAL } else { PROBE_INTERVAL };
            let _ = timeout(interval, self.doubt.notified()).await;
            if !self.is_doubted() && link.calls.get() == 0 && !link.take_used() {
                continue;
            }
            let begun = Instant::now();
            let mut asked = std::pin::pin!(probe(link));
            let answer = match timeout(PROBE_TIMEOUT, &mut asked).await {
                Ok(answer) => answer,
                Err(_) => {
                    self.set_doubted(true);
                    link.take_received();
                    loop {
                        match timeout(SILENCE_MAX - PROBE_TIMEOUT, &mut asked).await {
                            Ok(answer) => break answer,
                            // The probe waits behind a tenant's large responses.
                            Err(_) if link.take_received() => {}
                            Err(_) => return link.abort(),
                        }
                    }
                }
            };
            if answer.is_ok() {
                round_trips.rotate_right(1);
                round_trips[0] = begun.elapsed();
                link.fit_windows(round_trips.into_iter().min().unwrap_or_default());
            }
            // A call may have caused the doubt, so this goes by the answers.
            match (&answer, std::mem::replace(&mut has_failed, answer.is_err())) {
                (Err(failure), false) => tracing::warn!(cell, endpoint, ?failure, "a member does not reach its leader"),
                (Ok(()), true) => tracing::info!(cell, endpoint, "a member answers again"),
                _ => {}
            }
            self.set_doubted(answer.is_err());
        }
    }
}

/// Returns a connection on which the member has answered, and its answer.
async fn connect(endpoint: &str, tls: Option<&Tls>) -> Result<(Rc<Link>, Result<(), Error>), String> {
    let dialer = Dialer::new(endpoint, tls).map_err(|error| error.to_string())?;
    let link = Link::open(&dialer).await.map_err(|error| error.to_string())?;
    let begun = Instant::now();
    match probe(&link).await {
        Ok(()) => {
            link.fit_windows(begun.elapsed());
            Ok((link, Ok(())))
        }
        Err(Failure::Status(error)) => Ok((link, Err(error))),
        Err(_) => Err("it has closed the connection; does it want TLS, or another certificate?".to_owned()),
    }
}

/// Asks a member whether it reaches its leader. That needs no rights.
async fn probe(link: &Rc<Link>) -> Result<(), Failure> {
    let answer = call_for_itself(link, Rpc::MemberList, frame(0, |_| {})).await;
    link.take_used();
    answer.map(drop)
}

/// Makes a unary call that is of no client.
pub async fn call_for_itself(link: &Rc<Link>, rpc: Rpc, request: Bytes) -> Result<Bytes, Failure> {
    let mut headers = headers(&Forwarded { tenant: PROBE, ..Forwarded::default() }).map_err(Failure::Status)?;
    headers.insert("hasleader", HeaderValue::from_static("true"));
    headers.insert("grpc-timeout", HeaderValue::from_static("2S"));
    let (_upload, mut download) = link.clone().call(rpc, headers, Some(request)).await?;
    let response = download.next(&Arc::default()).await?.ok_or(Failure::Broken)?;
    download.next(&Arc::default()).await.map(|_| response)
}
