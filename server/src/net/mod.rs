//! The network of a member: HTTP, gRPC and the JSON gateway for clients. It decodes each
//! [`Request`](crate::request::Request), passes it to a [`Handler`], and encodes the [`Reply`](crate::request::Reply).
//! It knows no raft, no storage and no services.
//!
//! Each net thread has its own runtime and its own connections, which stay on that thread. Nothing here blocks. Thread
//! 0 also accepts connections.
//!
//! Reading order, which follows a put: `listen` (accepts and encrypts), `connection` (detects the protocol), `http2`,
//! `grpc`, [`handler`].

mod connection;
mod grpc;
pub mod handler;
mod http;
mod http2;
pub mod listen;
mod partial_requests;
mod thread;

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;

use tokio::runtime::LocalOptions;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

pub use self::http::console::{ConsoleOptions, ConsoleSource};
use crate::limits;
use crate::metrics::Metrics;
#[cfg(test)]
pub(crate) use grpc::call_bytes;
use handler::Handler;
use listen::accept::{self, Accepted, Distributor, NetThreadMessage};
use listen::eviction::EvictionQueue;
use listen::listener::BoundListener;
pub use thread::NetOptions;
use thread::NetThread;

/// The most accepted connections that wait for one net thread. A listener accepts no more while it waits for space in a
/// queue.
const ACCEPTED_QUEUE_MAX: usize = 1024;

/// The running net threads.
pub struct NetThreads {
    jobs: Vec<mpsc::Sender<NetThreadMessage>>,
    stop: watch::Sender<bool>,
    threads: Vec<JoinHandle<()>>,
    distributor: Distributor,
}

impl NetThreads {
    /// Starts the threads. `build` creates the handler of a thread, on that thread and within its runtime. Nothing is
    /// accepted before [`NetThreads::listen`].
    pub fn start<D: Handler>(
        options: NetOptions,
        metrics: Arc<Metrics>,
        build: impl Fn(usize) -> Rc<D> + Send + Sync + 'static,
    ) -> std::io::Result<Self> {
        let (stop, stopping) = watch::channel(false);
        let (options, build) = (Arc::new(options), Arc::new(build));
        let channels: Vec<_> = (0..options.threads).map(|_| mpsc::channel(ACCEPTED_QUEUE_MAX)).collect();
        let (jobs, inboxes): (Vec<_>, Vec<_>) = channels.into_iter().unzip();
        let pending = EvictionQueue::new(usize::MAX);
        let distributor = Distributor::new(jobs.clone(), metrics.clone(), pending.clone());
        let mut threads = Vec::new();
        for (number, inbox) in inboxes.into_iter().enumerate() {
            let (options, metrics, build) = (options.clone(), metrics.clone(), build.clone());
            let (distributor, pending, stopping) = (distributor.clone(), pending.clone(), stopping.clone());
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
                runtime.block_on(async move {
                    let thread = NetThread::new(build(number), options, metrics, number, stopping, pending);
                    run(Rc::new(thread), inbox, distributor).await;
                });
                // Work on the pool that continues is abandoned after the timeout.
                runtime.shutdown_timeout(limits::POOL_STOP_TIMEOUT);
            };
            threads.push(std::thread::Builder::new().name(format!("net-{number}")).spawn(body)?);
            if let Ok(error) = is_open.recv() {
                return Err(error);
            }
        }
        Ok(Self { jobs, stop, threads, distributor })
    }

    /// Begins to accept connections.
    pub fn listen(&self, listeners: Vec<BoundListener>) {
        self.listen_early(listeners).send_replace(true);
    }

    /// Begins to accept connections, but serves only `daymark status` until the caller sends true.
    pub fn listen_early(&self, listeners: Vec<BoundListener>) -> watch::Sender<bool> {
        let (serve, serving) = watch::channel(false);
        for listener in listeners {
            // Sending fails only if the thread has panicked, which `stop` reports.
            let _ = self.jobs[0].blocking_send(NetThreadMessage::Listen(listener, serving.clone()));
        }
        serve
    }

    /// Returns a function that gives a connection to the net threads. The peer listener uses it for HTTP connections
    /// that it has accepted itself.
    pub fn taker(&self) -> impl Fn(Accepted) + Send + Sync + use<> {
        let distributor = self.distributor.clone();
        move |accepted| distributor.give_now(accepted)
    }

    /// Stops accepting, lets calls end within the grace period, and ends the threads. Returns false if one has
    /// panicked.
    pub fn stop(self) -> bool {
        self.stop.send_replace(true);
        self.threads.into_iter().map(JoinHandle::join).fold(true, |fine, result| fine & result.is_ok())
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
            Some(NetThreadMessage::Connection(accepted)) => {
                connections.spawn_local(serve(thread.clone(), accepted));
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
        // Their work on the pool ends, because nobody waits for it any more.
        connections.shutdown().await;
    }
}

async fn serve<D: Handler>(thread: Rc<NetThread<D>>, accepted: Accepted) {
    connection::serve(thread.clone(), accepted).await;
    // The distributor has counted this connection.
    thread.counters.connections.fetch_sub(1, Ordering::Relaxed);
}

#[cfg(test)]
mod tests;
