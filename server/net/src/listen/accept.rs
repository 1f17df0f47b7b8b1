//! Accepts client connections and distributes them over the net threads, the threads that serve clients. Net thread 0
//! runs the accept loop, `run`, once for each listener. Each new connection goes to the thread that has the fewest open
//! connections.
//!
//! A connection is *pending* until its client begins a request. When the number of open connections is at its limit,
//! the oldest pending connection is closed ("evicted") to make room for a new one. If no connection is pending, the new
//! connection is rejected, unless it is an operator's: see the module `reserve`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use daymark_core::limits;
use daymark_core::machine;
use daymark_core::memory;
use daymark_core::metrics::Metrics;
use daymark_core::metrics::admission::{Admission, OpenConnection, Stage};
use daymark_core::threads::yield_turn;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{Semaphore, mpsc, watch};

use super::early;
use super::listener::{AcceptedSocket, BoundListener, Role, Security};
use super::reserve::{Reserve, ReservedPlace};
use daymark_core::eviction::EvictionQueue;

/// How long a connection may be idle before the system sends TCP keepalive probes, as in etcd, and the interval between
/// the probes, as in Go.
const KEEPALIVE_TIME: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// The most connections of the thread that also runs Raft, if there are other threads. Each step of every write waits
/// for a turn of its busy connections.
const SHARED_CONNECTIONS_MAX: u64 = 32;
/// How many connections are accepted before the other tasks of the thread run. Each costs the thread a dozen system
/// calls until its first request, and thousands may wait.
const ACCEPTS_PER_TURN: u64 = 4;
/// How long an evicted connection may take to be closed before the next one is evicted.
const EVICTION_TIMEOUT: Duration = Duration::from_millis(20);

/// A job that a net thread receives through its queue.
pub(crate) enum NetThreadMessage {
    /// Serve this connection.
    Connection(Accepted, Ticket),
    /// Accept connections on this listener. The value in the channel becomes `true` when the member (this server) is
    /// ready to serve clients.
    Listen(BoundListener, watch::Receiver<bool>),
}

/// What a connection counts against while it is open.
pub(crate) enum Ticket {
    Limit { _counted: OpenConnection },
    Reserve(ReservedPlace),
}

/// Logs and counts a connection that is closed because too many are open.
pub(crate) fn reject(admission: &Admission, peer: Option<SocketAddr>) {
    admission.reject(Stage::Connection, peer, "", "too many connections are open", Instant::now());
    let remote = peer.map(|peer| peer.to_string()).unwrap_or_default();
    tracing::warn!(remote, limit = admission.limit(), "rejected connection: too many are open");
}

/// An accepted connection on its way to its net thread.
pub struct Accepted {
    pub socket: AcceptedSocket,
    /// The address of the client. Unix sockets have none.
    pub peer: Option<SocketAddr>,
    /// The role of the listener that accepted the connection. The role determines which requests are served.
    pub role: Role,
    /// Whether that listener expects TLS.
    pub security: Security,
}

/// Accepts connections on `bound` and passes them to `distributor`, until `stopping` becomes `true`. As long as
/// `serving` is `false`, the member is still starting, and connections wait unanswered (see [`early`]).
pub(crate) async fn run(
    bound: BoundListener,
    serving: watch::Receiver<bool>,
    distributor: Distributor,
    mut stopping: watch::Receiver<bool>,
) {
    let (role, security) = (bound.role(), bound.security);
    let Some(listener) = bound.listen() else { return };
    // Connections that wait for the start may take at most a quarter of the limit of open connections.
    let held = Arc::new(Semaphore::new(early::HELD_MAX.min(distributor.limit() as usize / 4).max(1)));
    let accept = async {
        for count in 1..u64::MAX {
            if count % ACCEPTS_PER_TURN == 0 {
                yield_turn().await;
            }
            let (socket, peer) = listener.next(KEEPALIVE_TIME, KEEPALIVE_INTERVAL).await;
            let accepted = Accepted { socket, peer, role, security };
            if *serving.borrow() {
                distributor.assign(accepted).await;
                continue;
            }
            let (permit, serving, distributor) =
                (held.clone().acquire_owned().await, serving.clone(), distributor.clone());
            tokio::task::spawn_local(async move {
                if let Some(accepted) = early::hold(accepted, serving).await {
                    distributor.assign(accepted).await;
                }
                drop(permit);
            });
        }
    };
    tokio::select! {
        () = accept => {}
        _ = stopping.wait_for(|stop| *stop) => {}
    }
}

/// Assigns accepted connections to the net threads, and enforces the limit of open connections.
#[derive(Clone)]
pub(crate) struct Distributor {
    jobs: Vec<mpsc::Sender<NetThreadMessage>>,
    metrics: Arc<Metrics>,
    /// Pending connections, which are evicted when there are too many.
    pending: Arc<EvictionQueue>,
    reserve: Reserve,
    /// The memory of the machine, on which the limit of connections depends.
    machine_bytes: u64,
    /// Whether thread 0 also runs Raft.
    shares_first: bool,
}

impl Distributor {
    /// `jobs` holds the queue of each net thread. `metrics` counts the open connections of each net thread. `pending`
    /// holds the connections that may be evicted.
    pub fn new(
        jobs: Vec<mpsc::Sender<NetThreadMessage>>,
        metrics: Arc<Metrics>,
        pending: Arc<EvictionQueue>,
        shares_first: bool,
    ) -> Self {
        Self { jobs, metrics, pending, reserve: Reserve::new(), machine_bytes: machine::memory_bytes(), shares_first }
    }

    /// Gives a connection to the thread with the fewest, and waits while its queue is full.
    async fn assign(&self, accepted: Accepted) {
        let ticket = if self.evict_pending().await {
            Ticket::Limit { _counted: self.metrics.admission.open(accepted.peer) }
        } else if let Some(place) = self.reserve.take() {
            Ticket::Reserve(place)
        } else {
            return reject(&self.metrics.admission, accepted.peer);
        };
        let thread = self.count_connection();
        // Sending fails only when the member stops.
        let _ = self.jobs[thread].send(NetThreadMessage::Connection(accepted, ticket)).await;
    }

    /// Gives a connection to the net thread with the fewest connections, without waiting and without checking the limit
    /// of open connections. Closes the connection if the queue of that thread is full. This method is for HTTP
    /// connections that arrive at the peer port, the port for other members of the cluster. The listener of that port
    /// must not wait for a net thread.
    pub fn try_assign(&self, accepted: Accepted) {
        let thread = self.count_connection();
        let ticket = Ticket::Limit { _counted: self.metrics.admission.open(accepted.peer) };
        if self.jobs[thread].try_send(NetThreadMessage::Connection(accepted, ticket)).is_err() {
            self.metrics.net(thread).connections.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Evicts pending connections until there is room for a new one. Returns `false` if there is no room and nothing is
    /// left to evict.
    async fn evict_pending(&self) -> bool {
        let limit = self.limit();
        while self.metrics.admission.open_count() >= limit {
            if !self.pending.evict_oldest() {
                return false;
            }
            tracing::warn!(limit, "closed a pending connection: too many are open");
            // The net thread soon closes the evicted connection. If another one was accepted meanwhile, the loop evicts
            // one more.
            let closed = async {
                while self.metrics.admission.open_count() >= limit {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            let _ = tokio::time::timeout(EVICTION_TIMEOUT, closed).await;
        }
        true
    }

    /// Computes the limit anew, because an operator may raise the limit of open files of a running process.
    fn limit(&self) -> u64 {
        let files_max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let limit = limits::connections_max(files_max, self.machine_bytes);
        self.metrics.admission.set_limit(limit);
        match memory::is_short(limits::CONNECTION_BYTES as usize) {
            false => limit,
            true => self.counts().sum::<u64>().clamp(memory::guaranteed(limit as usize) as u64, limit),
        }
    }

    fn counts(&self) -> impl Iterator<Item = u64> {
        (0..self.jobs.len()).map(|thread| self.metrics.net(thread).connections.load(Ordering::Relaxed))
    }

    /// Counts one more connection for the thread with the fewest, and returns that thread.
    fn count_connection(&self) -> usize {
        let is_full =
            |(thread, count): &(usize, u64)| self.shares_first && *thread == 0 && *count >= SHARED_CONNECTIONS_MAX;
        let open = self.counts().enumerate().filter(|thread| !is_full(thread));
        let fewest = open.min_by_key(|(_, count)| *count).map_or(0, |(thread, _)| thread);
        self.metrics.net(fewest).connections.fetch_add(1, Ordering::Relaxed);
        fewest
    }
}
