//! [`Gate`], which holds one tenant to its rate and to its number of connections on this member, and counts what it
//! does. Order is fixed once a command is in the log, so a tenant that is over its rate has to wait here, before it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use daymark_api::daymark::v1;
use daymark_core::error::Error;
use daymark_core::request::Route;
use daymark_state::published::tenancy::{self, Tenancy};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// So many bytes of requests, responses or events cost the member about as much as one small request.
const REQUEST_BYTES: f64 = (16 << 10) as f64;
/// A tenant that was quiet may use the rate of this many seconds at once.
const BURST_SECS: f64 = 1.0;
/// A request that would wait longer is refused, because its client would give up anyway.
const WAIT_SECS_MAX: f64 = 5.0;
/// One huge response keeps a tenant out for at most this long.
const DEBT_SECS_MAX: f64 = 60.0;
/// A tenant's refusals are logged at most once in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A queue in which requests wait for the rate.
#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Lane {
    /// Calls. They are refused if the queue is full.
    Calls,
    /// The messages of watch streams, in the queue of the calls. Each stream has only one waiting, so none is refused.
    Messages,
    /// Renewals of leases. They have a queue of their own, so that a tenant at its limit keeps its leases.
    Renewals,
}

/// A leaky bucket: the requests that were let in or promised, and that the rate has not paid for yet.
struct Bucket {
    debt: f64,
    at: Instant,
    /// The sum of all charges for bytes. They come after a request was let in, and push back those that still wait.
    charged: f64,
}

impl Bucket {
    /// Adds `cost` requests, and returns the seconds that they wait. With a longer wait than `wait_max`, returns `None`
    /// and adds nothing.
    fn take(&mut self, now: Instant, rate: f64, cost: f64, wait_max: f64) -> Option<f64> {
        self.debt =
            (self.debt - rate * now.saturating_duration_since(self.at).as_secs_f64()).clamp(0.0, rate * DEBT_SECS_MAX);
        self.at = self.at.max(now);
        let wait = ((self.debt + 1.0) / rate - BURST_SECS).max(0.0);
        (wait <= wait_max).then(|| {
            self.debt += cost;
            wait
        })
    }
}

/// The limits and the counts of one tenant on this member.
pub struct Gate {
    pub tenancy: Arc<Tenancy>,
    /// That of the calls, and that of the renewals.
    buckets: Mutex<[Bucket; 2]>,
    /// Passwords are slow to check, and snapshots are few. A tenant has one of each in those queues at a time.
    pub(super) logins: Semaphore,
    pub(super) snapshots: Semaphore,
    connections: AtomicU64,
    requests: AtomicU64,
    refused: AtomicU64,
    waited_micros: AtomicU64,
    /// The number of requests at two recent times, the earlier one first.
    samples: Mutex<[(Instant, u64); 2]>,
    warned: Mutex<Option<Instant>>,
}

/// One connection of a tenant. It is kept in the connection's [`Route`].
pub(super) struct Seat {
    pub gate: Arc<Gate>,
    /// Whether the last caller was the cluster's root, for whom no rate counts.
    pub is_operator: bool,
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.gate.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Calls `look` with the seat of `route`, if it has one.
pub(super) fn with_seat<T>(route: &Route, look: impl FnOnce(&Seat) -> T) -> Option<T> {
    route.seat.lock().ok()?.as_ref()?.downcast_ref().map(look)
}

impl Gate {
    pub(super) fn new(tenancy: Arc<Tenancy>) -> Self {
        let now = Instant::now();
        let (connections, requests, refused, waited_micros, warned) = Default::default();
        Self {
            tenancy,
            buckets: Mutex::new([(); 2].map(|()| Bucket { debt: 0.0, at: now, charged: 0.0 })),
            logins: Semaphore::new(1),
            snapshots: Semaphore::new(1),
            connections,
            requests,
            refused,
            waited_micros,
            samples: Mutex::new([(now, 0); 2]),
            warned,
        }
    }

    /// Counts the connection of `route` as one of this tenant, unless it does count, or the tenant has too many.
    pub(super) fn seat(self: &Arc<Self>, route: &Route, is_operator: bool) -> Result<(), Error> {
        let Ok(mut place) = route.seat.lock() else { return Err(Error::Stopped) };
        let seat = place.as_mut().and_then(|seat| seat.downcast_mut::<Seat>());
        if let Some(seat) = seat.filter(|seat| Arc::ptr_eq(&seat.gate, self)) {
            seat.is_operator = is_operator;
            return Ok(());
        }
        let (others, seat) =
            (self.connections.fetch_add(1, Ordering::Relaxed), Seat { gate: self.clone(), is_operator });
        if !is_operator && others >= self.tenancy.setting(|settings| tenancy::limit(settings.max_connections)) {
            return Err(self.refuse(Error::TooManyConnections, "max_connections"));
        }
        *place = Some(Box::new(seat));
        Ok(())
    }

    /// Counts a request without holding it to the rate.
    pub(super) fn count(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a request, and waits until the rate lets it in.
    pub(super) async fn pass(&self, lane: Lane) -> Result<(), Error> {
        /// Takes the request out of the bucket if its caller gives up. A client that repeats its calls would otherwise
        /// wait behind its own abandoned ones for ever.
        struct Waiting<'a>(Option<&'a Gate>, usize);
        impl Drop for Waiting<'_> {
            fn drop(&mut self) {
                self.0.iter().for_each(|gate| gate.buckets.lock()[self.1].debt -= 1.0);
            }
        }
        self.count();
        let Some(rate) = self.rate() else { return Ok(()) };
        let bucket = usize::from(lane == Lane::Renewals);
        let wait_max = if lane == Lane::Calls { WAIT_SECS_MAX } else { f64::MAX };
        let too_many = || self.refuse(Error::TooManyRequests, "requests_per_second");
        let (wait, mut charged) = {
            let bucket = &mut self.buckets.lock()[bucket];
            (bucket.take(Instant::now(), rate, 1.0, wait_max), bucket.charged)
        };
        let (mut wait, mut waited) = (wait.ok_or_else(too_many)?, 0.0);
        let mut waiting = Waiting(Some(self), bucket);
        // Without the second look, all lists that wait would be let in at the pace of small requests, and then all
        // wait together again. The tenant would keep its rate, but the others would feel each such convoy.
        while wait > 0.0 {
            if waited + wait > wait_max {
                return Err(too_many());
            }
            tokio::time::sleep(Duration::from_secs_f64(wait)).await;
            self.waited_micros.fetch_add((wait * 1e6) as u64, Ordering::Relaxed);
            waited += wait;
            let before = std::mem::replace(&mut charged, self.buckets.lock()[bucket].charged);
            // A sleep takes a millisecond at least, so a smaller charge is left to the requests that come later.
            wait = Some((charged - before) / rate)
                .filter(|more| *more >= 0.001)
                .unwrap_or(0.0)
                .min(DEBT_SECS_MAX - waited);
        }
        waiting.0 = None;
        Ok(())
    }

    /// Counts bytes that were read or sent against the rate. Later requests wait for them.
    pub(super) fn charge(&self, bytes: usize) {
        if let Some(rate) = self.rate() {
            let (cost, bucket) = (bytes as f64 / REQUEST_BYTES, &mut self.buckets.lock()[0]);
            bucket.take(Instant::now(), rate, cost, f64::MAX);
            bucket.charged += cost;
        }
    }

    /// Counts that the tenant's `setting` refuses a request with `error`, and returns the error that says so.
    pub(super) fn refuse(&self, error: Error, setting: &str) -> Error {
        self.refused.fetch_add(1, Ordering::Relaxed);
        let mut warned = self.warned.lock();
        if warned.is_none_or(|warned| warned.elapsed() >= WARNING_INTERVAL) {
            *warned = Some(Instant::now());
            tracing::warn!(tenant = self.tenancy.record().name, limit = setting, %error, "a tenant is at its limit");
        }
        self.tenancy.limited(error, setting)
    }

    /// Call this every few seconds. The recent rate is that since the call before the last one.
    pub(super) fn sample(&self) {
        let mut samples = self.samples.lock();
        *samples = [samples[1], (Instant::now(), self.requests.load(Ordering::Relaxed))];
    }

    /// The fields of the tenant's usage that are counted here.
    pub(super) fn usage(&self) -> v1::TenantUsage {
        let ((since, before), requests) = (self.samples.lock()[0], self.requests.load(Ordering::Relaxed));
        v1::TenantUsage {
            requests,
            requests_per_second: (requests - before) as f64 / since.elapsed().as_secs_f64().max(1.0),
            refused: self.refused.load(Ordering::Relaxed),
            waited_seconds: self.waited_micros.load(Ordering::Relaxed) as f64 / 1e6,
            connections: self.connections.load(Ordering::Relaxed) as i64,
            ..Default::default()
        }
    }

    fn rate(&self) -> Option<f64> {
        Some(self.tenancy.setting(|settings| settings.requests_per_second))
            .filter(|rate| *rate > 0)
            .map(|rate| rate as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_passes_then_requests_wait_then_fail() {
        let now = Instant::now();
        let mut bucket = Bucket { debt: 0.0, at: now, charged: 0.0 };
        let waits: Vec<_> = (0..62).map(|_| bucket.take(now, 10.0, 1.0, WAIT_SECS_MAX)).collect();
        assert_eq!((waits[9], waits[14], waits[59], waits[60]), (Some(0.0), Some(0.5), Some(5.0), None));
        assert_eq!(bucket.take(now + Duration::from_secs(2), 10.0, 1.0, 5.0).map(f64::round), Some(3.0));
        // A raised rate helps at once.
        assert_eq!(bucket.take(now + Duration::from_secs(2), 1000.0, 1.0, 5.0), Some(0.0));
    }

    /// Each list costs twenty requests, which is known only once it is answered.
    #[test]
    fn large_answers_are_spread_over_time() {
        let settings = Some(v1::TenantSettings { requests_per_second: 200, ..Default::default() });
        let gate = Gate::new(Arc::new(Tenancy::new(Arc::new(v1::Tenant { settings, ..Default::default() }), 1)));
        let list = async || {
            gate.pass(Lane::Calls).await.expect("its turn comes");
            gate.charge(20 * REQUEST_BYTES as usize);
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
        let begun = Instant::now();
        // Uses up the burst.
        gate.charge(210 * REQUEST_BYTES as usize);
        runtime.block_on(futures_util::future::join_all((0..5).map(|_| list())));
        assert!(
            begun.elapsed() >= Duration::from_millis(400),
            "the last one has waited for four: {:?}",
            begun.elapsed()
        );
    }
}
