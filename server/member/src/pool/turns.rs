//! [`Turns`] decides which long read runs next. Stores share the threads evenly, and so do the connections of each store.
//! Who has lately used least goes first. So a client that floods a member with lists waits behind its own reads, and
//! nobody else does. No reader is passed over for more than about two rounds, however many new connections arrive.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use daymark_core::error::Error;
use daymark_core::queue_pace::QueuePace;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Whose read it is: the id of a store, and the address of a connection. The member's own work has no address.
pub(super) type Reader = (u64, Option<SocketAddr>);

/// A connection's responses that are being sent go before its new reads. Under overload, all of them would otherwise
/// advance together, and miss their deadlines together. The value is added to the tickets.
#[derive(Copy, Clone)]
#[repr(u64)]
pub(super) enum Stage {
    Sending = 0,
    New = 1 << 63,
}

/// A flow is overdue once each of its rivals could have had two turns, and so many more have passed.
const OVERDUE_TURNS: u64 = 8;

/// The turns of one net thread. One more than its limit is kept for connections that read little: reads cannot be
/// interrupted, and such a connection would otherwise wait for the end of a huge one.
pub(super) struct Turns(Mutex<Queue>);

/// The connections of one store, with the tickets of their waiting reads.
type Connections = Flows<Option<SocketAddr>, BTreeMap<u64, Waker>>;

struct Queue {
    /// Includes the turn that is kept.
    free: usize,
    stores: Flows<u64, Connections>,
    next_ticket: u64,
    /// The tickets of the running reads whose connections had read little.
    light: BTreeSet<u64>,
    /// How fast the queue moves.
    pace: QueuePace<6>,
}

/// Start-time fair queuing. Each flow has a position on a virtual clock, which advances by the time that its reads take.
struct Flows<K, T> {
    /// The position of the flow that has last got a turn. A flow that was idle begins here.
    clock: Duration,
    /// The number of turns so far.
    turns: u64,
    /// Those that wait or run, or are ahead of the clock.
    flows: BTreeMap<K, Flow<T>>,
}

#[derive(Default)]
struct Flow<T> {
    position: Duration,
    /// From this turn on it goes first if it waits, and is forgotten if it is idle. Positions alone would not do: the
    /// clock stands still for as long as new flows keep coming.
    due: u64,
    running: usize,
    waiting: usize,
    inner: T,
}

/// A place in the queue, and then the right to run. Dropping it gives up either.
pub(super) struct Turn {
    turns: Arc<Turns>,
    reader: Reader,
    ticket: u64,
    begun: Instant,
}

impl<K, T> Default for Flows<K, T> {
    fn default() -> Self {
        Self { clock: Duration::ZERO, turns: 0, flows: BTreeMap::new() }
    }
}

impl<K: Copy + Ord, T: Default> Flows<K, T> {
    fn flow(&mut self, key: K) -> &mut Flow<T> {
        self.flows.entry(key).or_insert_with(|| Flow { position: self.clock, ..Flow::default() })
    }

    /// Whether `flow` has lately had more than the others.
    fn is_heavy(&self, flow: &Flow<T>) -> bool {
        flow.running > 0 || flow.position > self.clock
    }

    fn is_overdue(&self, flow: &Flow<T>) -> bool {
        flow.running == 0 && flow.due <= self.turns
    }

    /// The waiting flow whose turn it is, among those that are `eligible`.
    fn next(&self, eligible: impl Fn(&Flow<T>) -> bool) -> Option<K> {
        let waiting = self.flows.iter().filter(|(_, flow)| flow.waiting > 0 && eligible(flow));
        waiting
            .min_by_key(|(_, flow)| (flow.running, flow.due > self.turns, flow.position, flow.due))
            .map(|(key, _)| *key)
    }

    fn renew_due(&mut self, key: K) {
        let rivals = self.flows.values().filter(|flow| flow.waiting > 0).count() as u64;
        self.flow(key).due = self.turns + 2 * rivals + OVERDUE_TURNS;
    }

    fn enqueue(&mut self, key: K) -> &mut T {
        if self.flow(key).waiting == 0 {
            self.renew_due(key);
        }
        let flow = self.flow(key);
        flow.waiting += 1;
        &mut flow.inner
    }

    fn start(&mut self, key: K) -> &mut T {
        self.turns += 1;
        let position = self.flow(key).position;
        self.clock = self.clock.max(position);
        let flow = self.flow(key);
        (flow.waiting, flow.running) = (flow.waiting - 1, flow.running + 1);
        &mut flow.inner
    }

    /// Records that a read has run for `took`, or has left the queue if that is `None`.
    fn end(&mut self, key: K, took: Option<Duration>) {
        if took.is_some() {
            self.renew_due(key);
        }
        let flow = self.flow(key);
        match took {
            Some(took) => (flow.running, flow.position) = (flow.running - 1, flow.position + took),
            None => flow.waiting -= 1,
        }
        let is_active = |flow: &Flow<T>| flow.running + flow.waiting > 0;
        if !is_active(flow) {
            // Without a rival, nobody owes anything.
            let (clock, has_rivals) = (self.clock, self.flows.values().any(is_active));
            self.flows
                .retain(|_, flow| is_active(flow) || (has_rivals && flow.position > clock && flow.due > self.turns));
        }
    }
}

impl Queue {
    /// Hands out the free turns.
    fn dispatch(&mut self) {
        while self.free > 0 {
            let is_kept = self.free == 1;
            // Light reads could take all turns, so that the free one is always the last. While one of them runs, it has the
            // turn that is kept, and an overdue reader may take the last one.
            let first = |store: &Flow<Connections>| {
                let of = &store.inner;
                of.next(|flow| {
                    let is_overdue = of.is_overdue(flow) || self.stores.is_overdue(store);
                    !is_kept || !of.is_heavy(flow) || (is_overdue && !self.light.is_empty())
                })
            };
            let Some(store) = self.stores.next(|store| first(store).is_some()) else { return };
            let connection = first(&self.stores.flows[&store]).expect("it was chosen for that");
            let connections = self.stores.start(store);
            let is_light = !connections.is_heavy(&connections.flows[&connection]);
            let (ticket, waker) = connections.start(connection).pop_first().expect("it waits");
            if is_light {
                self.light.insert(ticket);
            }
            waker.wake();
            self.free -= 1;
        }
    }

    fn tickets(&mut self, (store, connection): Reader) -> &mut BTreeMap<u64, Waker> {
        &mut self.stores.flow(store).inner.flow(connection).inner
    }
}

impl Turns {
    /// Lets `reads_max` reads run at a time, and one more of a connection that reads little.
    pub fn new(reads_max: usize) -> Arc<Self> {
        let queue = Queue {
            free: reads_max + 1,
            stores: Flows::default(),
            next_ticket: 0,
            light: BTreeSet::new(),
            pace: QueuePace::default(),
        };
        Arc::new(Self(Mutex::new(queue)))
    }

    /// Fails with `TooManyRequests` if a further read of `reader` would wait for longer than `time_left`.
    pub fn admit(&self, (store, connection): Reader, time_left: Duration) -> Result<(), Error> {
        let queue = self.0.lock();
        let Some(own) = queue.stores.flows.get(&store) else { return Ok(()) };
        let (connections, flow) = (&own.inner, own.inner.flows.get(&connection));
        // Each rival gets as many turns as this connection needs.
        let needed = flow.map_or(0, |flow| flow.waiting) + 1;
        let is_light = flow.is_none_or(|flow| flow.waiting == 0 && !connections.is_heavy(flow));
        let rivals = connections.flows.values().filter(|rival| !is_light || !connections.is_heavy(rival));
        let in_store: usize = rivals.map(|rival| rival.waiting.min(needed)).sum();
        let ahead = queue.stores.flows.values().map(|store| store.waiting.min(in_store)).sum();
        queue.pace.admit(ahead, time_left, std::time::Instant::now())
    }

    /// Waits for a turn of `reader`.
    pub async fn take(self: &Arc<Self>, reader: Reader) -> Turn {
        self.take_at(Stage::New, reader).await
    }

    /// As [`Self::take`], at any stage of a read.
    pub async fn take_at(self: &Arc<Self>, stage: Stage, reader: Reader) -> Turn {
        let mut turn = {
            let mut queue = self.0.lock();
            queue.next_ticket += 1;
            let ticket = queue.next_ticket + stage as u64;
            queue.stores.enqueue(reader.0).enqueue(reader.1).insert(ticket, Waker::noop().clone());
            queue.dispatch();
            Turn { turns: self.clone(), reader, ticket, begun: Instant::now() }
        };
        poll_fn(|context| match self.0.lock().tickets(reader).get_mut(&turn.ticket) {
            Some(waker) => {
                waker.clone_from(context.waker());
                Poll::Pending
            }
            None => Poll::Ready(()),
        })
        .await;
        turn.begun = Instant::now();
        turn
    }
}

impl Turn {
    /// How long it has run.
    pub fn elapsed(&self) -> Duration {
        self.begun.elapsed()
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let (queue, (store, connection)) = (&mut *self.turns.0.lock(), self.reader);
        let has_run = queue.tickets(self.reader).remove(&self.ticket).is_none();
        let took = has_run.then(|| self.elapsed().max(Duration::from_micros(1)));
        queue.stores.flow(store).inner.end(connection, took);
        queue.stores.end(store, took);
        queue.light.remove(&self.ticket);
        queue.free += usize::from(has_run);
        queue.dispatch();
        match queue.stores.flows.values().any(|store| store.waiting > 0) {
            true if has_run && self.ticket >= Stage::New as u64 => queue.pace.advance(std::time::Instant::now()),
            true => {}
            false => queue.pace.clear(),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn reader(store: u64, port: u16) -> Reader {
        (store, Some(([127, 0, 0, 1], port).into()))
    }

    #[test]
    fn new_connections_do_not_keep_all_turns() {
        for store in [1, 2] {
            let turns = Turns::new(2);
            let queue = |reader| {
                let mut taking = Box::pin(turns.take(reader));
                ((&mut taking).now_or_never(), taking)
            };
            let first = queue(reader(store, 1));
            let mut scripts: std::collections::VecDeque<_> = (2..14).map(|port| queue(reader(1, port))).collect();
            let (_, mut second) = queue(reader(store, 1));
            drop(first);
            let is_served = (14..80).any(|port| {
                scripts.push_back(queue(reader(1, port)));
                scripts.pop_front();
                (&mut second).now_or_never().is_some()
            });
            assert!(is_served, "in store {store}");
        }
    }

    #[test]
    fn new_flows_neither_starve_an_old_one_nor_pile_up() {
        for has_steady in [true, false] {
            let mut flows = Flows::<u32, ()>::default();
            (u32::from(!has_steady)..12).for_each(|key| *flows.enqueue(key));
            let mut last_steady = 0;
            for turn in 0..1000 {
                let key = flows.next(|_| true).expect("some wait");
                flows.start(key);
                flows.end(key, Some(Duration::from_millis(if key == 0 { 500 } else { 10 })));
                flows.enqueue(if key == 0 { 0 } else { 5000 - turn });
                last_steady = if key == 0 || !has_steady { turn } else { last_steady };
                assert!(turn - last_steady < 50 && flows.flows.len() < 50, "turn {turn}");
            }
        }
    }

    #[test]
    fn a_flood_waits_behind_itself() {
        let turns = Turns::new(2);
        let queue = |reader| {
            let mut taking = Box::pin(turns.take(reader));
            ((&mut taking).now_or_never(), taking)
        };
        let mut flood: Vec<_> = (0..100).map(|_| queue(reader(1, 1))).collect();
        assert_eq!(flood.iter().filter(|(turn, _)| turn.is_some()).count(), 2);
        let (kept, _) = queue(reader(1, 2));
        assert!(kept.is_some(), "one turn is kept for others");
        let (mut same_store, mut other_store) = (queue(reader(1, 3)), queue(reader(2, 4)));
        assert!(same_store.0.is_none() && other_store.0.is_none());
        flood[0].0 = None;
        let turn = (&mut other_store.1).now_or_never().expect("its store has had least");
        drop(turn);
        assert!((&mut same_store.1).now_or_never().is_some(), "its connection has had least");
        drop((flood, kept));
        let queue = turns.0.lock();
        assert_eq!((queue.free, queue.stores.flows.len()), (3, 0));
    }
}
