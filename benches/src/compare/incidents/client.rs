//! A client of one member that behaves as etcd's Go client does. All calls share one connection, wait while there is
//! none (gRPC's wait-for-ready), and are repeated by the rules of `retry`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use daymark_api::Method;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout, timeout_at},
};

use super::retry::{self, Attempts, Mutability};
use crate::{
    grpc::{Address, CallError, Client, Connection},
    keys::fraction,
};

/// The default of kube-apiserver's `--request-timeout`.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// As in gRPC.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

pub struct RetryingClient {
    /// `None` while there is no connection.
    link: watch::Sender<Option<Arc<Link>>>,
    /// The number of random numbers that were drawn.
    draws: AtomicU64,
}

struct Link {
    connection: Arc<Connection>,
    /// A call has found that the connection takes no more calls.
    unusable: Notify,
}

/// The end of a call.
pub struct Called<T> {
    pub outcome: Result<T, CallError>,
    /// The attempts that the server may have processed.
    pub sent: u32,
}

impl RetryingClient {
    /// Connects in the background, for as long as the runtime lives.
    pub fn start(address: Address) -> Arc<Self> {
        let client = Arc::new(Self { link: watch::Sender::new(None), draws: AtomicU64::new(0) });
        tokio::spawn(client.clone().stay_connected(address));
        client
    }

    async fn stay_connected(self: Arc<Self>, address: Address) {
        let mut failures = 0;
        loop {
            let Ok(Ok((connection, closed))) = timeout(CONNECT_TIMEOUT, Connection::open_confirmed(&address)).await
            else {
                failures += 1;
                sleep(retry::reconnect_delay(failures, self.random())).await;
                continue;
            };
            failures = 0;
            let link = Arc::new(Link { connection, unusable: Notify::new() });
            self.link.send_replace(Some(link.clone()));
            tokio::select! {
                _ = closed => {}
                () = link.unusable.notified() => {}
            }
            self.link.send_replace(None);
        }
    }

    fn random(&self) -> f64 {
        fraction(0, self.draws.fetch_add(1, Ordering::Relaxed))
    }

    /// Waits for a connection that takes calls.
    async fn ready(&self, deadline: Instant) -> Client {
        let mut links = self.link.subscribe();
        loop {
            let link = links.borrow_and_update().clone();
            if let Some(link) = link {
                let mut client = link.connection.client(Some(deadline.saturating_duration_since(Instant::now()))).await;
                if client.is_ready().await {
                    return client;
                }
                link.unusable.notify_one();
            }
            links.changed().await.expect("the sender is a field");
        }
    }

    pub async fn call<C: Method>(&self, request: &C, mutability: Mutability) -> Called<C::Response> {
        let deadline = Instant::now() + CALL_TIMEOUT;
        let mut attempts = Attempts::new(mutability);
        let mut sent = 0;
        let repeat = async {
            loop {
                let mut client = self.ready(deadline).await;
                sent += 1;
                let error = match client.call_once(request).await {
                    Ok(response) => return Ok(response),
                    Err(error) => error,
                };
                sent -= u32::from(matches!(error, CallError::Unprocessed { .. }));
                match attempts.after(&error, self.random()) {
                    Some(pause) => sleep(pause).await,
                    None => return Err(error),
                }
            }
        };
        let outcome = timeout_at(deadline, repeat).await.unwrap_or(Err(CallError::TimedOut));
        Called { outcome, sent }
    }
}
