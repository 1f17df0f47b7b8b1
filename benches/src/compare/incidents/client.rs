//! A client that behaves as etcd's Go client does. It has one connection to each endpoint. The attempts of all calls take
//! turns among those that are open (gRPC's `round_robin`), wait while there is none (wait-for-ready), and are repeated by
//! the rules of `retry`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use daymark_api::Method;
use http::HeaderValue;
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
/// The Go client sends this with each call, and Daymark recognizes it by that.
const API_VERSION: &str = "3.7";

pub struct RetryingClient {
    /// One for each endpoint; `None` while that has no connection.
    links: watch::Sender<Vec<Option<Arc<Link>>>>,
    /// How often a connection was picked.
    turns: AtomicUsize,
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
    pub fn start(addresses: Vec<Address>) -> Arc<Self> {
        let links = watch::Sender::new(vec![None; addresses.len()]);
        let client = Arc::new(Self { links, turns: AtomicUsize::new(0), draws: AtomicU64::new(0) });
        for (endpoint, mut address) in addresses.into_iter().enumerate() {
            address.headers.insert("client-api-version", HeaderValue::from_static(API_VERSION));
            tokio::spawn(client.clone().stay_connected(endpoint, address));
        }
        client
    }

    async fn stay_connected(self: Arc<Self>, endpoint: usize, address: Address) {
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
            self.links.send_modify(|links| links[endpoint] = Some(link.clone()));
            tokio::select! {
                _ = closed => {}
                () = link.unusable.notified() => {}
            }
            self.links.send_modify(|links| links[endpoint] = None);
        }
    }

    fn random(&self) -> f64 {
        fraction(0, self.draws.fetch_add(1, Ordering::Relaxed))
    }

    /// Waits for the next connection that takes calls.
    pub async fn ready(&self, deadline: Instant) -> Client {
        let mut links = self.links.subscribe();
        loop {
            let link = pick(&links.borrow_and_update(), self.turns.fetch_add(1, Ordering::Relaxed)).cloned();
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
        let mut attempts = Attempts::new(mutability, self.links.borrow().len());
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

/// The open connection whose turn it is.
fn pick<T>(links: &[Option<T>], turn: usize) -> Option<&T> {
    let mut open = links.iter().flatten();
    open.nth(turn.checked_rem(open.clone().count())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_connections_take_turns() {
        let links = [Some('a'), None, Some('c')];
        assert_eq!([0, 1, 2].map(|turn| pick(&links, turn).copied()), ['a', 'c', 'a'].map(Some));
        assert_eq!(pick::<char>(&[None], 0), None);
    }
}
