//! Performs the TLS handshakes of clients. The task of each encrypted connection calls `accept` before it reads any
//! HTTP.
//!
//! Handshakes run on the net threads, the threads that serve all client connections. A handshake takes much CPU time,
//! and thousands of clients may connect at once. So each net thread has a `HandshakeQueue`. The queue limits how many
//! handshakes are in progress, and makes them yield to the thread's other connections.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use daymark_core::threads::yield_turn;
use rustls::pki_types::CertificateDer;
use rustls::server::Acceptor;
use tokio::sync::Semaphore;
use tokio::task::spawn_local;
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;

use super::FIRST_REQUEST_TIMEOUT;
use super::socket::{Socket, close_refused};
use super::tls::client_certs::common_name;
use super::tls::errors::explain_client;
use crate::thread::NetThread;

/// How long a TLS handshake with a client or with another cluster member may take. The value is the same as in etcd.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The most handshakes of one net thread that are in progress, some 50 kB each. The others wait. If a handshake takes
/// 250 ms because the clients are far away, this allows a thousand a second, which is as many as a core can compute.
const IN_PROGRESS_MAX: usize = 256;
/// How many steps of handshakes may run before the other tasks of the thread get to run. A step is one poll of a
/// handshake, and may take a millisecond.
const STEPS_PER_TURN: usize = 2;

/// Performs the server's side of the handshake with the client at the address `peer`. Returns the encrypted socket and,
/// with `--client-cert-auth`, the common name in the client's certificate.
///
/// Returns `None` if the handshake fails. The failure is logged and counted. Also returns `None` if the server closes
/// the connection to make room for new connections. The server may do that while it waits for the ClientHello.
pub(crate) async fn accept<D>(
    thread: &NetThread<D>,
    socket: Socket,
    peer: Option<SocketAddr>,
) -> Option<(Socket, Option<Arc<str>>)> {
    let Some(tls) = thread.options.tls.clone() else {
        // Encrypted listeners are not opened without a TLS configuration.
        tracing::error!("rejected connection on client endpoint: no certificate has been read");
        return None;
    };
    // A handshake joins the queue only after the client's first message. So slow clients do not block it.
    let mut acceptor = LazyConfigAcceptor::new(Acceptor::default(), socket);
    let outcome = match thread.pending.run(timeout(FIRST_REQUEST_TIMEOUT, &mut acceptor)).await? {
        Ok(Ok(hello)) => {
            let handshake = async {
                let accepted = hello.into_stream(tls.fresh().await).into_fallible().await;
                Ok(accepted.map_err(|(error, refused)| (error, Some(refused))))
            };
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
            thread.rejections.add(peer, &explain_client(error, tls.own_certificate().expired()));
            if let Some(refused) = refused {
                thread.pending.run(close_refused(refused)).await;
            }
            None
        }
    }
}

/// Limits the concurrency and the CPU time of the handshakes on one net thread.
pub(crate) struct HandshakeQueue {
    /// Handshakes that may be in progress. The others wait in order and take no more than a socket.
    in_progress: Semaphore,
    /// One permit for each step. A permit is returned only after the other tasks of the thread have run.
    steps: Arc<Semaphore>,
    /// How long a handshake may be in progress.
    timeout: Duration,
}

impl Default for HandshakeQueue {
    fn default() -> Self {
        Self {
            in_progress: Semaphore::new(IN_PROGRESS_MAX),
            steps: Arc::new(Semaphore::new(STEPS_PER_TURN)),
            timeout: HANDSHAKE_TIMEOUT,
        }
    }
}

impl HandshakeQueue {
    /// Waits until fewer than `IN_PROGRESS_MAX` handshakes are in progress, and then drives `handshake` to its end. One
    /// poll of `handshake` takes up to a millisecond of CPU time, so other tasks run between the polls. Fails with
    /// [`took_too_long`] if the handshake is still in progress after [`HANDSHAKE_TIMEOUT`].
    pub async fn run<T>(&self, handshake: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        // The semaphores are never closed.
        let _in_progress = self.in_progress.acquire().await;
        let mut handshake = pin!(handshake);
        let steps = async {
            loop {
                let step = self.steps.clone().acquire_owned().await;
                let polled = poll_fn(|cx| Poll::Ready(handshake.as_mut().poll(cx))).await;
                spawn_local(async {
                    yield_turn().await;
                    drop(step);
                });
                if let Poll::Ready(ended) = polled {
                    return ended;
                }
                let mut is_woken = false;
                poll_fn(|_| if std::mem::replace(&mut is_woken, true) { Poll::Ready(()) } else { Poll::Pending }).await;
            }
        };
        timeout(self.timeout, steps).await.map_err(|_| took_too_long())?
    }
}

/// Returns the error for a handshake that has timed out.
pub fn took_too_long() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "TLS handshake took too long")
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;

    use tokio::task::LocalSet;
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
            let queue = Rc::new(HandshakeQueue { timeout: Duration::from_secs(1), ..HandshakeQueue::default() });
            let begun = Rc::new(Cell::new(0));
            let handshakes: Vec<_> = (0..COUNT)
                .map(|_| {
                    let (queue, begun) = (queue.clone(), begun.clone());
                    spawn_local(async move {
                        let handshake = async {
                            begun.set(begun.get() + 1);
                            assert!(begun.get() <= IN_PROGRESS_MAX);
                            // All handshakes together take longer than the timeout of one.
                            sleep(Duration::from_millis(50)).await;
                            begun.set(begun.get() - 1);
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
    fn silent_clients_do_not_block_the_queue() {
        run(async {
            let timeout = Duration::from_millis(200);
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
    fn others_are_served_between_handshakes() {
        let (steps, most) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(0)));
        run(async {
            let queue = Rc::new(HandshakeQueue::default());
            let handshakes: Vec<_> = (0..50)
                .map(|_| {
                    let (queue, steps) = (queue.clone(), steps.clone());
                    spawn_local(async move {
                        let mut left = 3;
                        let handshake = poll_fn(|cx| {
                            steps.set(steps.get() + 1);
                            left -= 1;
                            cx.waker().wake_by_ref();
                            if left == 0 { Poll::Ready(Ok(())) } else { Poll::Pending }
                        });
                        queue.run(handshake).await
                    })
                })
                .collect();
            let (other_steps, other_most) = (steps.clone(), most.clone());
            let other = spawn_local(async move {
                loop {
                    let before = other_steps.get();
                    yield_turn().await;
                    other_most.set(other_most.get().max(other_steps.get() - before));
                }
            });
            for handshake in handshakes {
                handshake.await.expect("no panic").expect("through");
            }
            other.abort();
        });
        assert_eq!(steps.get(), 150, "every handshake came to its end");
        assert!(most.get() <= 2 * STEPS_PER_TURN, "{} steps in one turn", most.get());
    }
}
