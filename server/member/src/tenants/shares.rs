//! [`Shares`] divides one rate among the connections of a tenant, so that each waits only for what it has used itself.
//!
//! It is generalized processor sharing. Each connection has a position on a virtual clock, which advances by the cost of
//! its requests. Those that are ahead of the clock are in debt, and share the rate evenly: with n of them, the clock
//! advances by an n-th of the rate. A connection that uses less than its share is never in debt for long.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;

/// Positions count in this many parts of one small request.
const PARTS: f64 = 1024.0;
/// A connection that was quiet may use its share of this many seconds at once.
const BURST_SECS: f64 = 1.0;
/// One connection owes at most the whole rate of this many seconds.
const DEBT_SECS_MAX: f64 = 60.0;

/// The debtor that takes over the debts of closed connections. New ones first wait for it, or a client would never pay
/// if it made a connection for each call.
pub(super) const CLOSED: u64 = u64::MAX;

/// A point on the virtual clock.
pub(super) type Position = u64;

/// The debts of the connections of one tenant, for one kind of work.
pub(super) struct Shares {
    clock: Position,
    /// What the clock has advanced beyond a whole part.
    fraction: f64,
    at: Instant,
    /// The connections that are ahead of the clock, by their numbers. `order` has the same pairs.
    debtors: BTreeMap<u64, Position>,
    order: BTreeSet<(Position, u64)>,
}

impl Shares {
    pub fn new(now: Instant) -> Self {
        Self { clock: 0, fraction: 0.0, at: now, debtors: BTreeMap::new(), order: BTreeSet::new() }
    }

    /// Pays debts with the `rate` since the last call. Call this before the other methods.
    pub fn advance(&mut self, now: Instant, rate: f64) {
        let mut paid = rate * PARTS * now.saturating_duration_since(self.at).as_secs_f64();
        self.at = self.at.max(now);
        while let Some((first, connection)) = self.order.first().copied() {
            let (count, owed) = (self.order.len() as f64, first.saturating_sub(self.clock) as f64 - self.fraction);
            if paid < owed * count {
                self.fraction += paid / count;
                self.clock += self.fraction as u64;
                self.fraction = self.fraction.fract();
                return;
            }
            paid -= owed.max(0.0) * count;
            (self.clock, self.fraction) = (self.clock.max(first), 0.0);
            self.order.pop_first();
            self.debtors.remove(&connection);
        }
    }

    /// The position of `connection`.
    pub fn position(&self, connection: u64) -> Position {
        self.debtors.get(&connection).copied().unwrap_or(0).max(self.clock)
    }

    /// The seconds until a request may begin that its connection has paid for at `position`.
    pub fn wait_secs(&self, position: Position, rate: f64) -> f64 {
        let owed = position.saturating_sub(self.clock) as f64 / PARTS;
        (owed * self.order.len().max(1) as f64 / rate - BURST_SECS).max(0.0)
    }

    /// Adds `cost` requests to the debt of `connection`, or takes them off if it is negative. Returns its new position.
    pub fn charge(&mut self, connection: u64, cost: f64, rate: f64) -> Position {
        let furthest = self.clock + (rate * DEBT_SECS_MAX * PARTS).min(1e15) as u64;
        let position = self.position(connection).saturating_add_signed((cost * PARTS) as i64).min(furthest);
        if let Some(old) = self.debtors.insert(connection, position) {
            self.order.remove(&(old, connection));
        }
        self.order.insert((position, connection));
        position
    }

    /// Passes the debt of `connection` on to [`CLOSED`].
    pub fn close(&mut self, connection: u64, rate: f64) {
        if let Some(position) = self.debtors.remove(&connection) {
            self.order.remove(&(position, connection));
            self.charge(CLOSED, position.saturating_sub(self.clock) as f64 / PARTS, rate);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const RATE: f64 = 100.0;

    /// How many requests each connection gets in 100 s. Each sends one at its interval in milliseconds, unless it would
    /// have to wait. With `reconnects`, it is another connection for each request.
    fn served<const N: usize>(intervals: [u64; N], reconnects: bool) -> [u64; N] {
        let (begun, mut counts) = (Instant::now(), [0; N]);
        let mut shares = Shares::new(begun);
        for millis in 0..100_000 {
            shares.advance(begun + Duration::from_millis(millis), RATE);
            for client in (0..N).filter(|client| millis % intervals[*client] == 0) {
                let number = client as u64 + if reconnects { N as u64 * millis } else { 0 };
                if shares.wait_secs(shares.position(if reconnects { CLOSED } else { number }), RATE) == 0.0 {
                    shares.charge(number, 1.0, RATE);
                    counts[client] += 1;
                }
                if reconnects {
                    shares.close(number, RATE);
                }
            }
        }
        counts
    }

    #[test]
    fn floods_share_what_quiet_connections_leave() {
        let [quiet, flood, other_flood] = served([100, 1, 2], false);
        assert_eq!(quiet, 1000);
        assert!((9000..9250).contains(&(flood + other_flood)), "{flood} and {other_flood}");
        assert!(flood.abs_diff(other_flood) < 100, "{flood} and {other_flood}");
    }

    #[test]
    fn new_connections_get_no_more_than_the_rate() {
        for count in [served([1], true)[0], served([1; 20], true).iter().sum()] {
            assert!((9900..10_200).contains(&count), "{count}");
        }
    }
}
