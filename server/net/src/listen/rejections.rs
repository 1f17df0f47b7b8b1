//! Logs why incoming connections were rejected, for example after a failed TLS handshake. The listeners for clients and
//! for other members report each rejection to a [`RejectionLog`]. The `RejectionLog` writes a limited number of lines
//! per second, so that a misconfigured client cannot flood the member's log.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The most rejections that are logged in a second. Further ones are counted in one line.
const LOGGED_PER_SECOND: u64 = 10;

/// A rate-limited log of rejected connections.
pub struct RejectionLog {
    endpoint: &'static str,
    /// The start of the latest second with rejections, and their number.
    latest: Mutex<Option<(Instant, u64)>>,
}

impl RejectionLog {
    /// Creates a log whose lines name `endpoint`, the kind of port: "client" or "peer".
    pub fn new(endpoint: &'static str) -> Self {
        Self { endpoint, latest: Mutex::default() }
    }

    /// Logs that the connection from `remote` was rejected because of `error`. Above the rate limit, the rejection is
    /// only counted, and a later call logs the count. If the other end has merely closed the connection, the rejection
    /// is logged at debug level, without a rate limit.
    pub fn add(&self, remote: Option<SocketAddr>, error: &io::Error) {
        let (endpoint, remote) = (self.endpoint, remote.map(|remote| remote.to_string()).unwrap_or_default());
        if is_hang_up(error) {
            return tracing::debug!("remote-addr" = remote, %error, "rejected connection on {endpoint} endpoint");
        }
        let (is_logged, unlogged) = self.count(Instant::now());
        if let Some(count) = unlogged {
            tracing::warn!(count, "rejected further connections on {endpoint} endpoint");
        }
        if is_logged {
            tracing::warn!("remote-addr" = remote, %error, "rejected connection on {endpoint} endpoint");
        }
    }

    /// Whether this rejection is logged, and how many of an earlier second were not.
    fn count(&self, now: Instant) -> (bool, Option<u64>) {
        let mut latest = self.latest.lock();
        let (second, count) = latest.unwrap_or((now, 0));
        let is_over = now - second >= Duration::from_secs(1);
        let (second, count) = if is_over { (now, 1) } else { (second, count + 1) };
        let before = latest.replace((second, count)).filter(|_| is_over);
        let unlogged = before.and_then(|(_, before)| before.checked_sub(LOGGED_PER_SECOND));
        (count <= LOGGED_PER_SECOND, unlogged.filter(|unlogged| *unlogged > 0))
    }
}

/// Whether the other end has merely closed the connection. Load balancers and other members probe a port like that.
pub(crate) fn is_hang_up(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_rejections_are_logged_as_one_line() {
        let log = RejectionLog::new("client");
        let begin = Instant::now();
        let logged = (0..100).filter(|_| log.count(begin).0).count() as u64;
        assert_eq!(logged, LOGGED_PER_SECOND);
        let later = begin + Duration::from_secs(2);
        assert_eq!(log.count(later), (true, Some(100 - LOGGED_PER_SECOND)));
        assert_eq!(log.count(later), (true, None));
        assert_eq!(log.count(later + Duration::from_secs(2)), (true, None), "none was left out");
    }
}
