//! [`Gate`], which holds one tenant to its rate and to its number of connections on this member, and counts what it
//! does. Order is fixed once a command is in the log, so a tenant that is over its rate has to wait here, before it.
//!
//! Each connection has a `Seat`, and pays for itself. Each [`Lane`] has the whole rate, so that neither a large list
//! nor a flood of calls keeps a tenant from its health checks and its leases.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use daymark_api::daymark::v1;
use daymark_core::context::{Account, Context, Route};
use daymark_core::error::Error;
use daymark_core::memory::Use;
use daymark_state::published::tenancy::{self, Tenancy};
use futures_util::future::BoxFuture;
use futures_util::poll;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::shares::{CLOSED, Position, Shares};

/// So many bytes of requests, responses or events cost the member about as much as one small request.
const REQUEST_BYTES: f64 = (16 << 10) as f64;
/// And so does a long read that takes this long.
const REQUEST_TIME: Duration = Duration::from_micros(250);
/// A call that would wait longer is refused, because its client would give up anyway.
const WAIT_SECS_MAX: f64 = 5.0;
/// A wait is calculated anew after this time, because the rate and the rivals change.
const LOOK_SECS_MAX: f64 = 0.5;
/// Writers pay for live events, each at most the rate of this many seconds. So a rare write never waits for them.
const EVENTS_OF_WRITE_SECS_MAX: f64 = 0.1;
/// Live events beyond the rate of this many seconds are forgiven, so that one huge delete slows nobody down for long.
const EVENTS_SECS_MAX: f64 = 2.0;
/// A tenant's refusals are logged at most once in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A larger request keeps its share of [`Use::Requests`] while it waits, in this member and in a proxy.
const MEDIUM_REQUEST_BYTES_MAX: usize = 60 << 10;

/// The bytes of the large writes that wait for the rate of any tenant.
static WAITING_BYTES: AtomicUsize = AtomicUsize::new(0);

/// A large write that waits for its tenant's rate. One tenant's may hold a quarter of the memory for requests, and those
/// of all tenants three eighths, so the large writes of others do not wait behind them.
struct WaitingWrite<'a> {
    gate: &'a Gate,
    bytes: usize,
}

impl<'a> WaitingWrite<'a> {
    fn admit(gate: &'a Gate, bytes: usize) -> Option<Self> {
        let eighth = Use::Requests.bytes() / 8;
        let of_tenant = gate.waiting_bytes.fetch_add(bytes, Ordering::Relaxed);
        let of_all = WAITING_BYTES.fetch_add(bytes, Ordering::Relaxed);
        let counted = Self { gate, bytes };
        (of_all == 0 || (of_tenant + bytes <= 2 * eighth && of_all + bytes <= 3 * eighth)).then_some(counted)
    }
}

impl Drop for WaitingWrite<'_> {
    fn drop(&mut self) {
        self.gate.waiting_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        WAITING_BYTES.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A kind of work that has the tenant's rate.
#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Lane {
    /// Calls, and the messages of watch streams.
    Calls,
    /// Renewals of leases.
    Renewals,
    /// Lists, compares of ranges and snapshots. They are paid for afterwards.
    LongReads,
    /// The events of watchers that catch up. They are paid for afterwards.
    History,
}

const LANES: usize = 4;

/// What a tenant with a rate owes.
struct Debts {
    lanes: [Shares; LANES],
    /// The cost of live events that no writer has paid for yet.
    events: f64,
}

/// The limits and the counts of one tenant on this member.
pub struct Gate {
    pub tenancy: Arc<Tenancy>,
    /// Made at the first request under a rate.
    debts: Mutex<Option<Box<Debts>>>,
    /// Passwords are slow to check, changes of roles slow to apply, and snapshots are few. A tenant has one login or
    /// change of users, and one snapshot, at a time.
    pub(super) users: Semaphore,
    pub(super) snapshots: Semaphore,
    /// The connections that it has ever had.
    seats: AtomicU64,
    connections: AtomicU64,
    requests: AtomicU64,
    refused: AtomicU64,
    waited_micros: AtomicU64,
    /// The bytes of its [`WaitingWrite`]s.
    waiting_bytes: AtomicUsize,
    /// The number of requests at two recent times, the earlier one first.
    samples: Mutex<[(Instant, u64); 2]>,
    warned: Mutex<Option<Instant>>,
}

/// One connection of a tenant. It is kept in the connection's [`Route`].
pub(super) struct Seat {
    pub gate: Arc<Gate>,
    /// Whether the caller is the host, who has no rate and takes none of the tenant's connections.
    is_host: bool,
    /// Whether it counts as a connection. A proxy counts those of its own clients, because only it sees them end.
    is_counted: bool,
    number: u64,
    /// For each lane, the debts of the connections that were closed before it began. It waits for these, too.
    begins: [Position; LANES],
    /// Held by the long read that is under way. The next one has to know what it has cost.
    long_read: Arc<tokio::sync::Mutex<()>>,
    /// When the rate has last made it wait.
    held: Mutex<Option<Instant>>,
}

/// The account of one call.
pub(super) struct Bill {
    seat: Arc<Seat>,
    has_long_read: AtomicBool,
}

/// The seat of `route`, if it has one.
pub(super) fn seat_of(route: &Route) -> Option<Arc<Seat>> {
    route.seat.lock().ok()?.as_ref()?.downcast_ref().cloned()
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.gate.connections.fetch_sub(u64::from(self.is_counted), Ordering::Relaxed);
        for lane in [Lane::Calls, Lane::Renewals, Lane::LongReads, Lane::History] {
            self.with_shares(lane, |shares, rate| shares.close(self.number, rate));
        }
    }
}

impl Seat {
    /// Whether a rate holds this connection back.
    pub fn has_rate(&self) -> bool {
        !self.is_host && self.gate.rate().is_some()
    }

    /// Whether the rate has made this connection wait in the last `time`.
    pub fn was_held_within(&self, time: Duration) -> bool {
        self.held.lock().is_some_and(|held| held.elapsed() <= time)
    }

    /// Counts a call, and waits until the rate lets it in. Fails if that would take too long, or hold too much memory.
    pub async fn pass_call(&self, context: &Context, written_bytes: Option<usize>) -> Result<(), Error> {
        let events = |debts: &mut Debts, rate: f64| {
            let taken = if written_bytes.is_some() { debts.events.min(rate * EVENTS_OF_WRITE_SECS_MAX) } else { 0.0 };
            debts.events -= taken;
            taken
        };
        let large = written_bytes.filter(|bytes| *bytes > MEDIUM_REQUEST_BYTES_MAX);
        let room = large.map(|bytes| WaitingWrite::admit(&self.gate, bytes));
        let wait_secs_max = if matches!(room, Some(None)) { 0.0 } else { WAIT_SECS_MAX };
        let mut passing = pin!(self.pass(Lane::Calls, 1.0 + self.with_debts(events).unwrap_or(0.0), wait_secs_max));
        let passed = poll!(&mut passing);
        // Other tenants must not wait for the memory of calls that wait for a rate, which bounds their number. A read may
        // wait for it later.
        if large.is_none() && (passed.is_pending() || (written_bytes.is_none() && self.has_rate())) {
            context.release_request();
        }
        if let Poll::Ready(result) = passed { result } else { passing.await }
    }

    /// As [`Seat::pass_call`], for a message of a stream. Each stream has only one waiting, so none is refused.
    pub async fn pass_message(&self, lane: Lane) {
        // It cannot fail.
        let _ = self.pass(lane, 1.0, f64::MAX).await;
    }

    async fn pass(&self, lane: Lane, cost: f64, wait_secs_max: f64) -> Result<(), Error> {
        /// Takes the request back if it is refused, or if its caller gives up. A client that repeats its calls would
        /// otherwise wait behind its own abandoned ones for ever.
        struct Waiting<'a>(&'a Seat, Lane, f64);
        impl Drop for Waiting<'_> {
            fn drop(&mut self) {
                self.0.charge(self.1, -self.2);
            }
        }
        self.gate.count();
        let Some(position) = self.charge(lane, cost) else { return Ok(()) };
        let waiting = Waiting(self, lane, cost);
        Box::pin(self.wait(lane, Some(position), wait_secs_max)).await?;
        std::mem::forget(waiting);
        Ok(())
    }

    /// Waits until the connection has paid for what it has used in `lane`.
    pub async fn pay_up(&self, lane: Lane) {
        // It cannot fail.
        let _ = self.wait(lane, None, f64::MAX).await;
    }

    /// Waits until the rate has paid up to `position`, or else up to wherever the connection is.
    async fn wait(&self, lane: Lane, position: Option<Position>, mut secs_left: f64) -> Result<(), Error> {
        loop {
            let wait = self.with_shares(lane, |shares, rate| {
                let own = shares.position(self.number).min(position.unwrap_or(Position::MAX));
                shares.wait_secs(own.max(self.begins[lane as usize]), rate)
            });
            let Some(secs) = wait.filter(|secs| *secs > 0.0) else { return Ok(()) };
            if secs > secs_left {
                return Err(self.gate.refuse(Error::TooManyRequests, "requests_per_second"));
            }
            let secs = secs.clamp(0.001, LOOK_SECS_MAX);
            *self.held.lock() = Some(Instant::now());
            tokio::time::sleep(Duration::from_secs_f64(secs)).await;
            self.gate.waited_micros.fetch_add((secs * 1e6) as u64, Ordering::Relaxed);
            secs_left -= secs;
        }
    }

    /// Counts bytes that were read or sent. The later requests of this connection in `lane` wait for them.
    pub fn charge_bytes(&self, lane: Lane, bytes: usize) {
        self.charge(lane, bytes as f64 / REQUEST_BYTES);
    }

    /// Counts events for a watcher. Writers have caused live ones, and this connection all others.
    pub fn charge_events(&self, bytes: usize, is_live: bool) {
        if !is_live {
            return self.charge_bytes(Lane::History, bytes);
        }
        let cost = bytes as f64 / REQUEST_BYTES;
        self.with_debts(|debts, rate| debts.events = (debts.events + cost).min(rate * EVENTS_SECS_MAX));
    }

    fn charge(&self, lane: Lane, cost: f64) -> Option<Position> {
        self.with_shares(lane, |shares, rate| shares.charge(self.number, cost, rate))
    }

    fn with_shares<T>(&self, lane: Lane, work: impl FnOnce(&mut Shares, f64) -> T) -> Option<T> {
        self.with_debts(|debts, rate| {
            let shares = &mut debts.lanes[lane as usize];
            shares.advance(Instant::now(), rate);
            work(shares, rate)
        })
    }

    /// Calls `work` with the debts and the rate. Returns `None` if no rate holds.
    fn with_debts<T>(&self, work: impl FnOnce(&mut Debts, f64) -> T) -> Option<T> {
        let rate = self.gate.rate().filter(|_| !self.is_host)?;
        let new = || Box::new(Debts { lanes: [(); LANES].map(|()| Shares::new(Instant::now())), events: 0.0 });
        Some(work(self.gate.debts.lock().get_or_insert_with(new), rate))
    }
}

impl Bill {
    pub fn new(seat: Arc<Seat>) -> Arc<Self> {
        Arc::new(Self { seat, has_long_read: AtomicBool::new(false) })
    }

    /// Counts the bytes of request and response. Those of a long read delay no small call.
    pub fn charge_bytes(&self, bytes: usize) {
        let lane = if self.has_long_read.load(Ordering::Relaxed) { Lane::LongReads } else { Lane::Calls };
        self.seat.charge_bytes(lane, bytes);
    }
}

impl Account for Bill {
    fn charge(&self, took: Duration) {
        self.seat.charge(Lane::LongReads, took.div_duration_f64(REQUEST_TIME));
    }

    fn begin_long_read(self: Arc<Self>) -> BoxFuture<'static, Box<dyn FnOnce(Duration) + Send>> {
        Box::pin(async move {
            self.has_long_read.store(true, Ordering::Relaxed);
            let turn = self.seat.long_read.clone().lock_owned().await;
            self.seat.pay_up(Lane::LongReads).await;
            Box::new(move |took: Duration| {
                self.charge(took);
                drop(turn);
            }) as Box<dyn FnOnce(Duration) + Send>
        })
    }
}

impl Gate {
    pub(super) fn new(tenancy: Arc<Tenancy>) -> Self {
        Self {
            tenancy,
            debts: Mutex::default(),
            users: Semaphore::new(1),
            snapshots: Semaphore::new(1),
            seats: AtomicU64::new(0),
            connections: AtomicU64::new(0),
            requests: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            waited_micros: AtomicU64::new(0),
            waiting_bytes: AtomicUsize::new(0),
            samples: Mutex::new([(Instant::now(), 0); 2]),
            warned: Mutex::default(),
        }
    }

    /// The seat of the connection of `route`. If the tenant has too many, the connection is closed after the refusal:
    /// it would otherwise stay one of those that the member can have.
    pub(super) fn seat(self: &Arc<Self>, route: &Route, is_host: bool) -> Result<Arc<Seat>, Error> {
        if let Some(seat) = seat_of(route).filter(|seat| Arc::ptr_eq(&seat.gate, self) && seat.is_host == is_host) {
            return Ok(seat);
        }
        let (others, seat) = self.new_seat(is_host, !is_host && route.forwarded_to.is_none());
        if seat.is_counted && others >= self.tenancy.setting(|settings| tenancy::limit(settings.max_connections)) {
            route.hang_up.order(Duration::ZERO);
            return Err(self.refuse(Error::TooManyConnections, "max_connections"));
        }
        *route.seat.lock().map_err(|_| Error::Stopped)? = Some(Box::new(seat.clone()));
        Ok(seat)
    }

    /// Returns the number of the other connections, and a seat.
    pub(super) fn new_seat(self: &Arc<Self>, is_host: bool, is_counted: bool) -> (u64, Arc<Seat>) {
        let others = self.connections.fetch_add(u64::from(is_counted), Ordering::Relaxed);
        let begins = self
            .debts
            .lock()
            .as_ref()
            .map_or([0; LANES], |debts| debts.lanes.each_ref().map(|lane| lane.position(CLOSED)));
        let number = self.seats.fetch_add(1, Ordering::Relaxed);
        (
            others,
            Arc::new(Seat {
                gate: self.clone(),
                is_host,
                is_counted,
                number,
                begins,
                long_read: Arc::default(),
                held: Mutex::default(),
            }),
        )
    }

    fn count(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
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
    use futures_util::FutureExt;

    use super::*;

    fn gate(requests_per_second: i64) -> Arc<Gate> {
        let settings = Some(v1::TenantSettings { requests_per_second, ..Default::default() });
        Arc::new(Gate::new(Arc::new(Tenancy::new(Arc::new(v1::Tenant { settings, ..Default::default() }), 1))))
    }

    #[tokio::test]
    async fn a_burst_passes_then_calls_wait_then_fail() {
        let (seat, context) = (gate(2).new_seat(false, true).1, &Context::default());
        let mut calls: Vec<_> = (0..20).map(|_| Box::pin(seat.pass_call(context, None))).collect();
        let answers: Vec<_> = calls.iter_mut().map(|call| call.now_or_never().map(|it| it.is_ok())).collect();
        assert_eq!([answers[1], answers[8], answers[19]], [Some(true), None, Some(false)]);
    }

    #[tokio::test]
    async fn a_write_that_waits_for_its_rate_releases_its_request() {
        let (seat, pool) = (gate(2).new_seat(false, true).1, Arc::new(Semaphore::new(1)));
        let held = [(); 4].map(|()| {
            let memory = std::rc::Rc::new(std::cell::Cell::new(pool.clone().try_acquire_owned().ok()));
            let context = Context { request_memory: std::rc::Rc::downgrade(&memory), ..Context::default() };
            (seat.pass_call(&context, Some(5000)).now_or_never().is_some(), pool.available_permits())
        });
        assert_eq!([held[0], held[3]], [(true, 0), (false, 1)]);
    }

    #[tokio::test]
    async fn waiting_writes_leave_memory_to_other_tenants() {
        let [busy, quiet] = [(); 2].map(|()| gate(2).new_seat(false, true).1);
        let (bytes, context) = (Some(Use::Requests.bytes() / 8), &Context::default());
        let mut calls: Vec<_> = (0..8).map(|_| Box::pin(busy.pass_call(context, bytes))).collect();
        assert_eq!(calls.iter_mut().map(FutureExt::now_or_never).filter(Option::is_none).count(), 2);
        assert_eq!(quiet.pass_call(context, bytes).now_or_never(), Some(Ok(())));
        drop(calls);
        assert_eq!(busy.gate.waiting_bytes.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn only_the_long_reads_of_its_connection_wait_for_a_list() {
        let gate = gate(100);
        let [lister, other] = [(); 2].map(|()| gate.new_seat(false, true).1);
        let list = async |seat: &Arc<Seat>, bytes| {
            let bill = Bill::new(seat.clone());
            bill.clone().begin_long_read().await(Duration::ZERO);
            bill.charge_bytes(bytes);
        };
        list(&lister, 1100 << 14).await;
        assert_eq!(lister.pass_call(&Context::default(), Some(1)).now_or_never(), Some(Ok(())));
        assert_eq!(list(&other, 0).now_or_never(), Some(()));
        assert_eq!(list(&lister, 0).now_or_never(), None);
    }
}
