//! Performs the TLS handshakes of clients. The task of each encrypted connection calls `accept` before it reads any
//! HTTP.
//!
//! A handshake takes much CPU time, and thousands of clients may connect at once. A write passes its net thread several
//! times, and would wait behind handshakes each time. So each net thread has a `HandshakeQueue`, which limits how many
//! handshakes are in progress and computes them on a [`HandshakeThread`]. That of a crowd has a lower priority.

use std::cell::{OnceCell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use daymark_core::allowance::Allowance;
use daymark_core::metrics::admission::Stage;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rustls::pki_types::CertificateDer;
use rustls::server::Acceptor;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;

use super::FIRST_REQUEST_TIMEOUT;
use super::rejections::is_hang_up;
use super::socket::{PlainSocket, Socket, close_refused};
use super::tls::client_certs::{REFUSED_NAME, common_name};
use super::tls::errors::explain_client;
use crate::thread::NetThread;
use daymark_core::eviction::EvictionQueue;

/// How long a TLS handshake with a client or with another cluster member may take. The value is the same as in etcd.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The most handshakes of one net thread that are in progress, some 50 kB each. The others wait. If a handshake takes
/// 250 ms because the clients are far away, this allows a thousand a second, which is as many as a core can compute.
const IN_PROGRESS_MAX: usize = 256;
/// So many handshakes of one net thread run at normal priority, and one more in each interval: 2 % of a core.
const ORDINARY_HANDSHAKES: u32 = 32;
const ORDINARY_INTERVAL: Duration = Duration::from_millis(50);
/// Niceness of the threads for further handshakes of clients: a busy core gives them a quarter of its time.
const CLIENTS_NICE: i32 = 5;

/// Performs the server's side of the handshake with the client at the address `peer`. Returns the encrypted socket and,
/// with `--client-cert-auth`, the common name in the client's certificate.
///
/// Returns `None` if the handshake fails. The failure is logged and counted. Also returns `None` if the server closes
/// the connection to make room for new connections. The server may do that while it waits for the ClientHello.
pub(crate) async fn accept<D>(
    thread: &NetThread<D>,
    socket: PlainSocket,
    peer: Option<SocketAddr>,
    pending: &Arc<EvictionQueue>,
) -> Option<(Socket, Option<Arc<str>>)> {
    let Some(tls) = thread.options.tls.clone() else {
        // Encrypted listeners are not opened without a TLS configuration.
        tracing::error!("rejected connection on client endpoint: no certificate has been read");
        return None;
    };
    // A handshake joins the queue only after the client's first message. So slow clients do not block it.
    let mut acceptor = LazyConfigAcceptor::new(Acceptor::default(), socket);
    let refused_name = Arc::new(OnceLock::new());
    let outcome = match pending.run(timeout(FIRST_REQUEST_TIMEOUT, &mut acceptor)).await? {
        Ok(Ok(hello)) => {
            let tls = tls.clone();
            let handshake = async move {
                let offered = hello.client_hello().named_groups().unwrap_or_default().to_vec();
                let accepted = hello.into_stream(tls.fresh_for(&offered).await).into_fallible().await;
                Ok(accepted.map_err(|(error, refused)| (error, Some(refused))))
            };
            let handshake = REFUSED_NAME.scope(refused_name.clone(), handshake);
            thread.handshakes.run(handshake).await.unwrap_or_else(|error| Err((error, None)))
        }
        Ok(Err(error)) => Err((error, acceptor.take_io())),
        Err(_) => Err((took_too_long(), None)),
    };
    match outcome {
        Ok(stream) => {
            thread.counters.handshakes.add(1);
            let shown = stream.get_ref().1.peer_certificates().and_then(<[CertificateDer<'_>]>::first);
            let name = if tls.client_cert_auth() { shown.and_then(common_name) } else { None };
            Some((Box::new(stream), name))
        }
        Err((error, refused)) => {
            thread.counters.handshake_failures.add(1);
            let error = explain_client(error, tls.own_certificate().expired());
            thread.rejections.add(peer, &error);
            if !is_hang_up(&error) {
                let name = refused_name.get().map_or("", |name| &**name);
                thread.metrics.admission.reject(Stage::Handshake, peer, name, &error.to_string(), Instant::now());
            }
            if let Some(refused) = refused {
                pending.run(close_refused(refused)).await;
            }
            None
        }
    }
}

/// A thread that computes handshakes. Their sockets stay registered with the runtime that will serve them. The thread
/// ends with the last handle.
#[derive(Clone)]
pub struct HandshakeThread {
    runtime: tokio::runtime::Handle,
    _running: mpsc::Sender<()>,
}

impl HandshakeThread {
    /// Starts a thread whose niceness is at least `nice`. With 0, it has the priority of the calling thread.
    pub fn start(name: &str, nice: i32) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (running, mut ended) = mpsc::channel(1);
        std::thread::Builder::new().name(name.into()).spawn(move || {
            if nice > 0 {
                daymark_core::threads::priority::lower_by(nice);
            }
            runtime.block_on(ended.recv())
        })?;
        Ok(Self { runtime: handle, _running: running })
    }

    /// Runs `work` on the thread.
    pub fn spawn(&self, work: BoxFuture<'static, ()>) {
        self.runtime.spawn(work);
    }

    /// Waits until the thread has polled everything that it was given before.
    pub async fn turn(&self) {
        // It fails only when the thread has ended.
        let _ = self.runtime.spawn(async {}.boxed()).await;
    }
}

/// The handshakes of one net thread.
pub(crate) struct HandshakeQueue {
    /// Handshakes that may be in progress. The others wait in order and take no more than a socket.
    in_progress: Semaphore,
    ordinary: RefCell<Allowance>,
    /// The thread for ordinary handshakes, and that for crowds. Each is started when it is first needed.
    threads: [OnceCell<HandshakeThread>; 2],
    /// How long a handshake may be in progress.
    timeout: Duration,
}

impl Default for HandshakeQueue {
    fn default() -> Self {
        let ordinary = RefCell::new(Allowance::new(ORDINARY_HANDSHAKES, ORDINARY_INTERVAL));
        Self {
            in_progress: Semaphore::new(IN_PROGRESS_MAX),
            ordinary,
            threads: Default::default(),
            timeout: HANDSHAKE_TIMEOUT,
        }
    }
}

impl HandshakeQueue {
    /// Waits until fewer than `IN_PROGRESS_MAX` handshakes are in progress, and then has the other thread drive
    /// `handshake` to its end. Fails with [`took_too_long`] if it is still in progress after [`HANDSHAKE_TIMEOUT`].
    pub async fn run<T: Send + 'static>(
        &self,
        handshake: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        // The semaphore is never closed.
        let _in_progress = self.in_progress.acquire().await;
        let (mut done, outcome) = oneshot::channel();
        let work = async move {
            tokio::select! {
                biased;
                () = done.closed() => {}
                ended = handshake => drop(done.send(ended)),
            }
        };
        match self.thread() {
            Ok(thread) => thread.spawn(work.boxed()),
            Err(error) => {
                tracing::warn!(%error, "a TLS handshake delays requests: raise the limit of threads of this user");
                tokio::spawn(work.boxed());
            }
        }
        timeout(self.timeout, outcome).await.map_err(|_| took_too_long())?.map_err(io::Error::other)?
    }

    fn thread(&self) -> io::Result<&HandshakeThread> {
        let is_crowd = !self.ordinary.borrow_mut().take(Instant::now());
        let slot = &self.threads[usize::from(is_crowd)];
        if let Some(thread) = slot.get() {
            return Ok(thread);
        }
        let started = HandshakeThread::start("client-tls", if is_crowd { CLIENTS_NICE } else { 0 })?;
        Ok(slot.get_or_init(|| started))
    }
}

/// Returns the error for a handshake that has timed out.
pub fn took_too_long() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "TLS handshake took too long")
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::SeqCst;

    use daymark_core::threads::yield_turn;
    use tokio::task::{LocalSet, spawn_local};
    use tokio::time::{Instant, sleep};

    use super::*;

    fn run(test: impl Future<Output = ()>) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        runtime.expect("a runtime").block_on(LocalSet::new().run_until(test));
    }

    #[test]
    fn every_handshake_gets_its_turn() {
        const COUNT: usize = 25 * IN_PROGRESS_MAX;
        run(async {
            let queue = Rc::new(HandshakeQueue { timeout: Duration::from_secs(4), ..HandshakeQueue::default() });
            let begun = Arc::new(AtomicUsize::new(0));
            let handshakes: Vec<_> = (0..COUNT)
                .map(|_| {
                    let (queue, begun) = (queue.clone(), begun.clone());
                    spawn_local(async move {
                        let handshake = async move {
                            assert!(begun.fetch_add(1, SeqCst) < IN_PROGRESS_MAX);
                            // All handshakes together take longer than the timeout of one.
                            sleep(Duration::from_millis(200)).await;
                            begun.fetch_sub(1, SeqCst);
                            Ok(())
                        };
                        queue.run(handshake).await
                    })
                })
                .collect();
            for handshake in handshakes {
                handshake.await.expect("no panic").expect("through");
            }
        });
    }

    #[test]
    fn only_a_crowd_runs_at_low_priority() {
        run(async {
            let own_nice = || rustix::process::getpriority_process(Some(rustix::thread::gettid())).expect("its own");
            let (queue, mut nices) = (HandshakeQueue::default(), Vec::new());
            for _ in 0..1000 {
                nices.push(queue.run(async move { Ok(own_nice()) }).await.expect("its turn comes"));
            }
            assert_eq!(nices[..ORDINARY_HANDSHAKES as usize], [own_nice(); ORDINARY_HANDSHAKES as usize]);
            assert!(nices.iter().any(|nice| *nice >= CLIENTS_NICE), "{nices:?}");
        });
    }

    #[test]
    fn silent_clients_do_not_block_the_queue() {
        run(async {
            let timeout = Duration::from_secs(3);
            let queue = Rc::new(HandshakeQueue { timeout, ..HandshakeQueue::default() });
            let begun = Instant::now();
            let silent: Vec<_> = (0..IN_PROGRESS_MAX)
                .map(|_| {
                    let queue = queue.clone();
                    spawn_local(async move { queue.run(std::future::pending::<io::Result<()>>()).await })
                })
                .collect();
            // Lets all of them begin, because a runtime runs only some of its tasks in one turn.
            for _ in &silent {
                yield_turn().await;
            }
            queue.run(std::future::ready(Ok(()))).await.expect("its turn comes");
            assert!(begun.elapsed() >= timeout);
            for silent in silent {
                assert_eq!(silent.await.expect("no panic").expect_err("given up").kind(), io::ErrorKind::TimedOut);
            }
        });
    }

    #[test]
    fn others_are_served_while_a_handshake_computes() {
        run(async {
            let (begins, has_begun) = oneshot::channel();
            let (serves, is_served) = std::sync::mpsc::channel();
            spawn_local(has_begun.map(move |_| serves.send(())));
            let handshake = async move {
                begins.send(()).expect("the other task waits");
                Ok(is_served.recv_timeout(HANDSHAKE_TIMEOUT / 2))
            };
            assert_eq!(HandshakeQueue::default().run(handshake).await.expect("through"), Ok(()));
        });
    }

    #[test]
    fn a_handshake_that_is_given_up_closes_its_socket() {
        run(async {
            let queue = HandshakeQueue { timeout: Duration::from_millis(20), ..HandshakeQueue::default() };
            let (socket, is_closed) = oneshot::channel::<()>();
            let silent = std::future::pending::<()>().map(move |()| Ok(socket));
            queue.run(silent).await.expect_err("given up");
            timeout(HANDSHAKE_TIMEOUT, is_closed).await.expect("in time").expect_err("closed");
        });
    }
}
