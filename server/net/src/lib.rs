//! The network layer of a member: it serves gRPC, the JSON gateway and the other HTTP endpoints to clients. It decodes
//! each [`Request`](daymark_core::request::Request), passes it to a [`Handler`], and encodes the
//! [`Reply`](daymark_core::request::Reply) that comes back. The network layer reaches Raft, storage and services such as KV
//! and Watch only through the handler.
//!
//! The network layer runs on the "net threads". The member starts them with [`NetThreads::start`].
//! Each thread runs a single-threaded Tokio runtime, and a connection stays on one thread until it closes. So nothing
//! here may block. Thread 0 also accepts the connections, and usually shares the runtime of Raft.
//!
//! Read the modules in the order in which a `Put` request passes through them: `listen` (accepts and encrypts),
//! `connection` (detects the protocol), `http2`, `grpc`, [`handler`].

#![deny(clippy::unwrap_used)]
#![allow(clippy::disallowed_methods, reason = "connections have time-outs, and certificates are files")]

mod connection;
pub mod dns_client;
mod grpc;
pub mod handler;
mod http;
mod http2;
#[doc(hidden)]
pub mod internals;
pub mod listen;
pub mod options;
mod partial_requests;
pub mod peer_tls;
mod preemption;
mod thread;
pub mod traces;

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use daymark_core::memory::Use;
use daymark_core::metrics::Metrics;
use daymark_core::{limits, threads};
use tokio::runtime::LocalOptions;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, LocalSet};

pub use self::http::console::{ConsoleOptions, ConsoleSource, Scan, UserView};
use daymark_core::eviction::EvictionQueue;
pub use grpc::call_bytes;
pub use grpc::txn_size::check_size as check_txn_size;
use handler::Handler;
use listen::accept::{self, Accepted, Distributor, NetThreadMessage, Ticket};
use listen::listener::BoundListener;
pub use partial_requests::SMALL_BYTES_MAX;
pub use thread::NetOptions;
use thread::NetThread;

/// How long a stopping net thread waits for running work on the pool.
pub const POOL_STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of accepted connections in the queue of one net thread. While a listener waits for space in a
/// queue, it accepts no further connections.
const ACCEPTED_QUEUE_MAX: usize = 1024;

/// The memory of a streaming call.
const STREAM_BYTES: usize = 5 << 10;

/// The most streaming calls of each of so many net threads; more are refused.
pub fn streams_of_thread_max(threads: usize) -> usize {
    Use::Streams.bytes_per_thread(threads) / STREAM_BYTES
}

/// The handle of the running net threads. The member uses it to give them listeners and to stop them.
pub struct NetThreads {
    jobs: Vec<mpsc::Sender<NetThreadMessage>>,
    stop: watch::Sender<bool>,
    threads: Vec<JoinHandle<()>>,
    distributor: Distributor,
    tracer: Option<Arc<traces::Tracer>>,
}

impl NetThreads {
    /// Starts the threads. Each thread calls `build` once, within the thread's runtime. `build` takes the number of the
    /// thread and returns the handler for that thread. No connection is accepted before [`NetThreads::listen`] or
    /// [`NetThreads::listen_early`] is called.
    pub fn start<D: Handler>(
        options: NetOptions,
        metrics: Arc<Metrics>,
        build: impl Fn(usize) -> Rc<D> + Send + Sync + 'static,
    ) -> std::io::Result<Self> {
        let (stop, stopping) = watch::channel(false);
        let (options, build) = (Arc::new(options), Arc::new(build));
        let channels: Vec<_> = (0..options.threads).map(|_| mpsc::channel(ACCEPTED_QUEUE_MAX)).collect();
        let (jobs, inboxes): (Vec<_>, Vec<_>) = channels.into_iter().unzip();
        // This queue needs no limit of its own: the distributor evicts from it when too many connections are open.
        let pending = EvictionQueue::new(usize::MAX);
        let distributor = Distributor::new(jobs.clone(), metrics.clone(), pending.clone(), options.host.is_some());
        let requests = partial_requests::PartialRequests::of_threads(options.threads);
        let mut threads = Vec::new();
        for (number, inbox) in inboxes.into_iter().enumerate() {
            let (options, metrics, build) = (options.clone(), metrics.clone(), build.clone());
            let (distributor, pending, stopping) = (distributor.clone(), pending.clone(), stopping.clone());
            let requests = requests.clone();
            let (opened, is_open) = std::sync::mpsc::channel();
            let body = move || {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .max_blocking_threads(limits::POOL_THREADS)
                    .build_local(LocalOptions::default());
                let runtime = match runtime {
                    Ok(runtime) => runtime,
                    Err(error) => return drop(opened.send(error)),
                };
                drop(opened);
                threads::set_pool(runtime.handle().clone());
                let host = options.host.clone().filter(|_| number == 0);
                let work = async move {
                    let thread = NetThread::new(build(number), options, metrics, number, stopping, pending, requests);
                    run(Rc::new(thread), inbox, distributor).await;
                };
                match host {
                    Some(host) => host.share(async { LocalSet::new().run_until(work).await }),
                    None => runtime.block_on(work),
                }
                // Blocking tasks that are still running after the timeout are abandoned.
                runtime.shutdown_timeout(POOL_STOP_TIMEOUT);
            };
            threads.push(std::thread::Builder::new().name(format!("net-{number}")).spawn(body)?);
            if let Ok(error) = is_open.recv() {
                return Err(error);
            }
        }
        Ok(Self { jobs, stop, threads, distributor, tracer: options.tracer.clone() })
    }

    /// Begins to accept and serve connections on these listeners.
    pub fn listen(&self, listeners: Vec<BoundListener>) {
        self.listen_early(listeners).send_replace(true);
    }

    /// Begins to accept connections while the member is still starting. The connections stay unanswered until the
    /// caller sends `true` through the returned channel. Only the command `daymark status` is answered earlier.
    pub fn listen_early(&self, listeners: Vec<BoundListener>) -> watch::Sender<bool> {
        let (serve, serving) = watch::channel(false);
        for listener in listeners {
            // Sending fails only if the thread has panicked, which `stop` reports.
            let _ = self.jobs[0].blocking_send(NetThreadMessage::Listen(listener, serving.clone()));
        }
        serve
    }

    /// Returns a function that hands an accepted connection over to one of the net threads. The listener for other
    /// members calls that function for HTTP connections that arrive on the peer port.
    pub fn connection_handover(&self) -> impl Fn(Accepted) + Send + Sync + use<> {
        let distributor = self.distributor.clone();
        move |accepted| distributor.try_assign(accepted)
    }

    /// Stops accepting connections, lets running calls continue for at most the time [`NetOptions::grace`], and waits
    /// for the threads to end. Returns `false` if one of the threads has panicked.
    pub fn stop(self) -> bool {
        self.stop.send_replace(true);
        let fine = self.threads.into_iter().map(JoinHandle::join).fold(true, |fine, result| fine & result.is_ok());
        if let Some(tracer) = self.tracer {
            tracer.stop();
        }
        fine
    }
}

/// Serves connections until the member stops.
async fn run<D: Handler>(
    thread: Rc<NetThread<D>>,
    mut inbox: mpsc::Receiver<NetThreadMessage>,
    distributor: Distributor,
) {
    let (mut stopping, mut connections) = (thread.stopping.clone(), JoinSet::new());
    loop {
        let job = tokio::select! {
            job = inbox.recv() => job,
            Some(_) = connections.join_next() => continue,
            _ = stopping.wait_for(|stop| *stop) => None,
        };
        match job {
            Some(NetThreadMessage::Connection(accepted, ticket)) => {
                // Boxed, because tokio copies a task's future a dozen times, and this one has many kilobytes.
                connections.spawn_local(Box::pin(serve(thread.clone(), accepted, ticket)));
            }
            Some(NetThreadMessage::Listen(bound, serving)) => {
                tokio::task::spawn_local(accept::run(bound, serving, distributor.clone(), thread.stopping.clone()));
            }
            None => break,
        }
    }
    let drained = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(thread.options.grace, drained).await.is_err() {
        tracing::warn!(connections = connections.len() as u64, "closing connections whose calls have not ended");
        // This also ends the blocking tasks of these calls, because nobody waits for their results any more.
        connections.shutdown().await;
    }
}

async fn serve<D: Handler>(thread: Rc<NetThread<D>>, accepted: Accepted, ticket: Ticket) {
    connection::serve(thread.clone(), accepted, &ticket).await;
    // The distributor incremented this count when it chose the thread.
    thread.counters.connections.fetch_sub(1, Ordering::Relaxed);
}

#[cfg(test)]
mod tests;
