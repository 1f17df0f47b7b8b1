//! The memory of all responses of a process, and the fair queue in which they wait for it.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Poll, Waker};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::error::Error;
use crate::memory::{self, Need, WaitingCall};

/// A response up to this size is always sent. While memory is tight, pairs beyond that go through windows.
const NEVER_REFUSED_BYTES: usize = crate::limits::SMALL_RESPONSE_BYTES + 256;

/// Whose response it is: the id of a store, and the address of a connection.
pub type Flow = (u64, Option<SocketAddr>);

/// The two parts are separate so that a response never waits for memory that only its own sending can free.
#[derive(Debug)]
pub struct ResponseMemory {
    /// For windows, which give it up within a second when others wait.
    pub windows: Arc<MemoryQueue>,
    /// For what stays until the client has read it: short responses, and the keys of long ones.
    pub kept: Arc<MemoryQueue>,
}

impl Default for ResponseMemory {
    fn default() -> Self {
        Self::new(memory::Use::Responses.bytes())
    }
}

impl ResponseMemory {
    /// Allows `kept_bytes`, and a quarter as much for windows.
    pub fn new(kept_bytes: usize) -> Self {
        Self { windows: MemoryQueue::new(kept_bytes / 4), kept: MemoryQueue::new(kept_bytes) }
    }

    pub fn used(&self) -> usize {
        self.windows.used() + self.kept.used()
    }

    /// Whether a response should keep `bytes` that it could also read again.
    pub fn is_ample(&self, bytes: usize) -> bool {
        self.kept.used() + bytes <= self.kept.bytes_max / 4 && !self.kept.has_waiters() && !memory::is_short(bytes)
    }

    /// Whether even short responses should go through windows, and unread ones should be dropped.
    #[inline]
    pub fn is_tight(&self) -> bool {
        self.kept.has_waiters() || memory::is_exhausted(self.kept.used(), self.kept.bytes_max / 2, 0)
    }

    /// Whether unread responses have used up their memory, and the quarter beyond it that is for responses to writes.
    pub fn is_overdrawn(&self) -> bool {
        self.kept.used() > self.kept.bytes_max + self.kept.bytes_max / 4
    }

    /// Counts a complete response until it is sent. Responses to writes may exceed the limit by a quarter.
    pub fn keep(&self, bytes: usize, only_reads: bool) -> Result<Reservation, Error> {
        let (used, bytes_max) = (self.kept.used() + bytes, self.kept.bytes_max);
        match only_reads {
            true if bytes > NEVER_REFUSED_BYTES && used > bytes_max => Err(Error::AnswersTooLarge(bytes_max)),
            false if bytes > NEVER_REFUSED_BYTES && used > bytes_max + bytes_max / 4 => Err(Error::AnswerLost),
            _ => Ok(self.kept.count(bytes)),
        }
    }
}

/// A semaphore of bytes. The flow that holds least goes first, and within a flow the oldest request. The last quarter is
/// only for flows that hold nothing, so a client with thousands of responses waits for itself, and nobody else does.
#[derive(Debug)]
pub struct MemoryQueue {
    bytes_max: usize,
    /// These two change only under the lock.
    used: AtomicUsize,
    waiting_flows: AtomicUsize,
    flows: Mutex<Flows>,
}

#[derive(Debug, Default)]
struct Flows {
    accounts: BTreeMap<Flow, Account>,
    /// The flows that wait, by the bytes that they hold and their oldest ticket.
    order: BTreeSet<(usize, u64, Flow)>,
    next_ticket: u64,
}

#[derive(Debug, Default)]
struct Account {
    held_bytes: usize,
    /// The wanted bytes, by ticket.
    requests: BTreeMap<u64, (usize, Waker)>,
}

impl Flows {
    /// Changes an account, and moves it to its new place in the order.
    fn change<T>(&mut self, flow: Flow, change: impl FnOnce(&mut Account) -> T) -> T {
        let place = |account: &Account| Some((account.held_bytes, *account.requests.keys().next()?, flow));
        let account = self.accounts.entry(flow).or_default();
        if let Some(before) = place(account) {
            self.order.remove(&before);
        }
        let result = change(account);
        self.order.extend(place(account));
        if account.held_bytes == 0 && account.requests.is_empty() {
            self.accounts.remove(&flow);
        }
        result
    }
}

impl MemoryQueue {
    fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, used: 0.into(), waiting_flows: 0.into(), flows: Mutex::default() })
    }

    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// The most that one flow gets.
    pub fn flow_bytes_max(&self) -> usize {
        self.bytes_max / 4 * 3
    }

    #[inline]
    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    #[inline]
    pub fn has_waiters(&self) -> bool {
        self.waiting_flows.load(Relaxed) > 0
    }

    /// Counts `bytes` that are already in memory, even beyond the limit.
    pub fn count(self: &Arc<Self>, bytes: usize) -> Reservation {
        let mut reservation = Reservation { queue: self.clone(), bytes: 0, request: None };
        reservation.resize(bytes);
        reservation
    }

    /// Waits for `bytes`. A request above the limit is granted once it is alone.
    pub async fn reserve(self: &Arc<Self>, flow: Flow, bytes: usize) -> Reservation {
        let ticket = {
            let mut flows = self.flows.lock();
            flows.next_ticket += 1;
            let ticket = flows.next_ticket;
            flows.change(flow, |account| account.requests.insert(ticket, (bytes, Waker::noop().clone())));
            self.grant(&mut flows);
            ticket
        };
        let reservation = Reservation { queue: self.clone(), bytes, request: Some((flow, ticket)) };
        let mut waiting = None;
        poll_fn(|cx| {
            let mut flows = self.flows.lock();
            let request = flows.accounts.get_mut(&flow).and_then(|account| account.requests.get_mut(&ticket));
            let Some((_, waker)) = request else { return Poll::Ready(()) };
            waker.clone_from(cx.waker());
            waiting.get_or_insert_with(|| WaitingCall::new(Need::Response));
            Poll::Pending
        })
        .await;
        reservation
    }

    /// If a request stays, some memory is in use, whose release calls this again.
    fn grant(&self, flows: &mut Flows) {
        while let Some(&(held_bytes, ticket, flow)) = flows.order.first() {
            let bytes = flows.accounts[&flow].requests[&ticket].0;
            let bytes_max = if held_bytes == 0 { self.bytes_max } else { self.flow_bytes_max() };
            if self.used() > 0 && memory::is_exhausted(self.used() + bytes, bytes_max, bytes) {
                break;
            }
            self.used.fetch_add(bytes, Relaxed);
            flows.change(flow, |account| {
                account.held_bytes += bytes;
                account.requests.remove(&ticket).expect("it waits").1.wake();
            });
        }
        self.waiting_flows.store(flows.order.len(), Relaxed);
    }
}

/// Bytes of a [`MemoryQueue`], which are released when this is dropped.
#[derive(Debug)]
pub struct Reservation {
    queue: Arc<MemoryQueue>,
    bytes: usize,
    /// The flow and the ticket, if it has gone through the queue.
    request: Option<(Flow, u64)>,
}

impl Reservation {
    /// Makes it at least `bytes`, unless that would have to wait.
    pub fn grow_to(&mut self, bytes: usize) -> Result<(), Error> {
        let (queue, more) = (&self.queue, bytes.saturating_sub(self.bytes));
        if bytes > queue.flow_bytes_max() {
            return Err(Error::AnswerTooLarge(queue.flow_bytes_max()));
        }
        if more > 0 {
            if memory::is_exhausted(queue.used() + more, queue.bytes_max, more) {
                return Err(Error::AnswersTooLarge(queue.bytes_max));
            }
            self.resize(bytes);
        }
        Ok(())
    }

    /// Keeps the reservation until the last slice of `bytes` is dropped.
    pub fn attach(self, bytes: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        struct Attached<T> {
            bytes: T,
            _reservation: Reservation,
        }
        impl<T: AsRef<[u8]>> AsRef<[u8]> for Attached<T> {
            fn as_ref(&self) -> &[u8] {
                self.bytes.as_ref()
            }
        }
        Bytes::from_owner(Attached { bytes, _reservation: self })
    }

    fn resize(&mut self, bytes: usize) {
        let mut flows = self.queue.flows.lock();
        let mut before = std::mem::replace(&mut self.bytes, bytes);
        if let Some((flow, ticket)) = self.request {
            flows.change(flow, |account| {
                if account.requests.remove(&ticket).is_some() {
                    before = 0;
                }
                account.held_bytes = account.held_bytes + bytes - before;
            });
        }
        self.queue.used.store(self.queue.used() + bytes - before, Relaxed);
        self.queue.grant(&mut flows);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}
