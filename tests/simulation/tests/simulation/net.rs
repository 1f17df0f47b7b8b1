//! The network between members. Each connection keeps its order, as TCP does; what is sent into a cut arrives once that
//! is mended. A process that ends closes its connections, a machine that loses its power says nothing more.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use daymark_raft::{BoxFuture, Dialer, Handle, PeerStream};
use daymark_storage::sim_disk::SimDisk;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep, sleep_until, timeout};

use super::journal;

/// What the buffers of a connection hold in one direction.
const WAY_BYTES: usize = 256 << 10;

/// What a narrow link carries in one piece.
const PIECE_BYTES: usize = 8 << 10;

/// Where a hello has the kind of its connection, and the kind for appends; see `docs/formats/peer.md`.
const KIND_AT: usize = 19;
const HELLO_AT: usize = 8;
const HELLO: &[u8] = b"\x01DAYMARKP";
pub const APPENDS: u8 = 1;
const FORWARDS: u8 = 4;

/// The payload of a packet.
const PACKET_BYTES: usize = 1400;
/// After this time TCP sends a lost packet again. It doubles with each further loss of that packet.
const RESEND_AFTER: Duration = Duration::from_millis(200);
/// Longer than any run.
const NEVER: Duration = Duration::from_hours(1000);

/// What is wrong with one direction of a link.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkFault {
    pub delay: Duration,
    /// A further random delay of up to this.
    pub jitter: Duration,
    /// The share of the packets that is lost.
    pub loss: f64,
    pub bytes_per_second: Option<u32>,
    /// A larger write never arrives, and so nothing behind it does.
    pub packet_bytes_max: Option<usize>,
}

impl LinkFault {
    /// How much later a write of `bytes` arrives, apart from its time in a queue.
    fn delay_of(&self, bytes: usize, random: &mut StdRng) -> Duration {
        if self.packet_bytes_max.is_some_and(|max| bytes > max) {
            return NEVER;
        }
        let losses = |_| (0..8).take_while(|_| random.random_bool(self.loss)).count();
        let most_losses = (0..bytes.div_ceil(PACKET_BYTES)).map(losses).max().unwrap_or_default();
        self.delay + self.jitter.mul_f64(random.random()) + RESEND_AFTER * ((1 << most_losses) - 1)
    }
}

/// The network. Clones are the same one.
#[derive(Clone)]
pub struct Net(Arc<Mutex<Inner>>);

struct Inner {
    random: StdRng,
    hosts: BTreeMap<u64, Host>,
    /// Members whose address is known.
    known: BTreeSet<u64>,
    /// Tell whether a machine has power.
    disks: BTreeMap<u64, SimDisk>,
    /// From and to: nothing arrives.
    cut: BTreeSet<(u64, u64)>,
    /// From and to: connections are refused.
    refused: BTreeSet<(u64, u64)>,
    /// From and to: attempts to connect get no answer. Connections that the other one opens work both ways.
    dropped: BTreeSet<(u64, u64)>,
    /// From and to: the next attempt to connect is reset.
    resets: BTreeSet<(u64, u64)>,
    /// What a member needs to look up an address.
    lookups: BTreeMap<u64, Duration>,
    /// From and to.
    narrow: BTreeMap<(u64, u64), Narrow>,
    faults: BTreeMap<(u64, u64), LinkFault>,
    /// Members at which nothing arrives on the connections for appends.
    clogged: BTreeSet<u64>,
    loses_packets: bool,
    /// Attempts to connect.
    dialed: u64,
    /// What each way takes longer.
    detour: BTreeMap<(u64, u64), Duration>,
    connections: BTreeMap<u64, Connection>,
    next: u64,
    /// Who waits for a cut to be mended or a host to come back.
    waiting: Vec<Waker>,
}

/// One direction of a link whose connections share one queue.
struct Narrow {
    bytes_per_second: u32,
    free_at: Instant,
}

/// What a firewall does with an attempt to connect.
#[derive(Copy, Clone, Debug)]
pub enum Firewall {
    Drops,
    Rejects,
}

enum Host {
    Up(Handle),
    /// The machine runs, the process does not.
    Refuses,
    /// No power.
    Dark,
}

struct Connection {
    /// Who has opened it, and to whom.
    ends: [u64; 2],
    /// Known once its hello is written.
    kind: Option<u8>,
    /// What each end sends.
    ways: [Way; 2],
    closed: [bool; 2],
    is_broken: bool,
    /// Nothing arrives in either direction, for good.
    is_forgotten: bool,
    /// What the opener sends does not arrive.
    is_held: bool,
    /// The opener finds it broken. The other end does not, and still gets what is under way.
    is_half_broken: bool,
}

#[derive(Default)]
struct Way {
    under_way: VecDeque<(Instant, Vec<u8>)>,
    bytes: usize,
    last: Option<Instant>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Way {
    /// All that is under way arrives now.
    fn hurry(&mut self) {
        self.under_way.iter_mut().for_each(|(due, _)| *due = Instant::now());
        self.last = None;
    }

    fn wakers(&mut self) -> impl Iterator<Item = Waker> {
        self.reader.take().into_iter().chain(self.writer.take())
    }
}

enum Read {
    Done(io::Result<()>),
    Later(Instant),
    Waits,
}

impl Net {
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            random: StdRng::seed_from_u64(seed),
            hosts: BTreeMap::new(),
            known: BTreeSet::new(),
            disks: BTreeMap::new(),
            cut: BTreeSet::new(),
            refused: BTreeSet::new(),
            dropped: BTreeSet::new(),
            resets: BTreeSet::new(),
            lookups: BTreeMap::new(),
            narrow: BTreeMap::new(),
            faults: BTreeMap::new(),
            clogged: BTreeSet::new(),
            loses_packets: true,
            dialed: 0,
            detour: BTreeMap::new(),
            connections: BTreeMap::new(),
            next: 0,
            waiting: Vec::new(),
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().expect("a simulation that panics has ended")
    }

    /// Changes something that others may wait for. They are woken, and what `change` returns is dropped, without the
    /// lock.
    fn change<T>(&self, change: impl FnOnce(&mut Inner) -> T) {
        let (woken, _dropped) = {
            let mut inner = self.lock();
            let changed = change(&mut inner);
            let mut woken = std::mem::take(&mut inner.waiting);
            let ways = inner.connections.values_mut().flat_map(|connection| &mut connection.ways);
            woken.extend(ways.flat_map(Way::wakers));
            (woken, changed)
        };
        woken.into_iter().for_each(Waker::wake);
    }

    /// From now on others may try to reach it.
    pub fn know(&self, id: u64) {
        self.change(|inner| inner.known.insert(id));
    }

    /// It is no member any more.
    pub fn forget(&self, id: u64) {
        self.change(|inner| inner.known.remove(&id));
    }

    /// A member's process begins, perhaps with its machine, where nobody knows of the connections from before.
    pub fn begin(&self, id: u64, disk: SimDisk) {
        self.change(|inner| {
            inner.break_all(|ends| ends.contains(&id));
            inner.disks.insert(id, disk);
            inner.hosts.insert(id, Host::Refuses)
        });
    }

    /// It takes connections.
    pub fn up(&self, id: u64, handle: Handle) {
        self.change(|inner| inner.hosts.insert(id, Host::Up(handle)));
    }

    /// A member's process is about to end, perhaps with its machine.
    pub fn down(&self, id: u64, with_machine: bool) {
        let host = if with_machine { Host::Dark } else { Host::Refuses };
        self.change(|inner| inner.hosts.insert(id, host));
    }

    /// Nothing that `from` sends arrives at `to`.
    pub fn cut(&self, from: u64, to: u64) {
        self.change(|inner| inner.cut.insert((from, to)));
    }

    /// What `from` sends to `to` takes that much longer.
    pub fn delay(&self, from: u64, to: u64, detour: Duration) {
        self.change(|inner| inner.detour.insert((from, to), detour));
    }

    /// All connections between two members are lost; new ones can be made.
    pub fn break_between(&self, one: u64, other: u64) {
        self.change(|inner| inner.break_all(|ends| ends.contains(&one) && ends.contains(&other)));
    }

    /// All connections between two members are lost and new ones are refused, as if the other's process had ended.
    pub fn refuse_between(&self, one: u64, other: u64) {
        self.change(|inner| inner.refused.extend([(one, other), (other, one)]));
        self.break_between(one, other);
    }

    /// `from` cannot connect to `to`, and loses the connections that it has opened. Those of the other direction work.
    pub fn firewall(&self, from: u64, to: u64, firewall: Firewall) {
        self.change(|inner| {
            inner.break_all(|ends| *ends == [from, to]);
            match firewall {
                Firewall::Drops => inner.dropped.insert((from, to)),
                Firewall::Rejects => inner.refused.insert((from, to)),
            }
        });
    }

    /// The next attempt of `from` to connect is reset, as it is if the listener of `to` closes at that moment.
    pub fn reset_next_dial(&self, from: u64, to: u64) {
        self.change(|inner| inner.resets.insert((from, to)));
    }

    /// Each attempt of this member to connect begins with a lookup that takes so long.
    pub fn slow_lookups(&self, id: u64, time: Duration) {
        self.change(|inner| inner.lookups.insert(id, time));
    }

    /// All that `from` sends to `to` passes one queue at this rate.
    pub fn narrow(&self, from: u64, to: u64, bytes_per_second: u32) {
        self.change(|inner| inner.narrow.insert((from, to), Narrow { bytes_per_second, free_at: Instant::now() }));
    }

    /// Replaces what is wrong with the way from `from` to `to`. All that is under way there arrives now.
    pub fn spoil(&self, from: u64, to: u64, fault: LinkFault) {
        self.change(|inner| {
            inner.hurry(|link| link == (from, to));
            inner.narrow.remove(&(from, to));
            inner.faults.insert((from, to), fault)
        });
        fault.bytes_per_second.into_iter().for_each(|rate| self.narrow(from, to, rate));
    }

    /// A firewall forgets one of the open connections that `which` accepts by their ends and kind. `choice` picks it.
    pub fn forget_connection(&self, which: impl Fn([u64; 2], Option<u8>) -> bool, choice: usize) {
        self.change(|inner| {
            let is_open = |connection: &&mut Connection| connection.closed == [false; 2] && !connection.is_broken;
            let open = inner.connections.values_mut().filter(is_open);
            let mut found: Vec<_> = open.filter(|connection| which(connection.ends, connection.kind)).collect();
            if let Some(place) = choice.checked_rem(found.len()) {
                found[place].is_forgotten = true;
            }
        });
    }

    /// Appends to this member get stuck. All other messages pass.
    pub fn clog(&self, to: u64) {
        self.change(|inner| inner.clogged.insert(to));
    }

    /// What `from` forwards to `to` on its present connection gets stuck. All other messages pass.
    pub fn hold_forwards(&self, from: u64, to: u64) {
        self.change(|inner| inner.forwards(from, to).for_each(|connection| connection.is_held = true));
    }

    /// `from` loses the connection on which it forwards to `to`, which does not notice.
    pub fn reset_forwards(&self, from: u64, to: u64) {
        self.change(|inner| inner.forwards(from, to).for_each(|connection| connection.is_half_broken = true));
    }

    /// From now on no message is late by chance.
    pub fn lose_no_packets(&self) {
        self.lock().loses_packets = false;
    }

    /// How often members have tried to connect.
    pub fn dialed(&self) -> u64 {
        self.lock().dialed
    }

    /// No cuts, firewalls, clogs, delays and queues any more.
    pub fn mend(&self) {
        self.change(|inner| {
            let slow: Vec<_> = inner.narrow.keys().chain(inner.faults.keys()).copied().collect();
            inner.hurry(|link| slow.contains(&link));
            inner.faults.clear();
            inner.connections.values_mut().for_each(|connection| connection.is_held = false);
            inner.narrow.clear();
            inner.lookups.clear();
            inner.dropped.clear();
            inner.cut.clear();
            inner.refused.clear();
            inner.clogged.clear();
            inner.detour.clear();
        });
    }

    /// How `own` reaches others.
    pub fn dialer(&self, own: u64) -> Arc<dyn Dialer> {
        Arc::new(Port { net: self.clone(), own })
    }
}

impl Inner {
    fn break_all(&mut self, which: impl Fn(&[u64; 2]) -> bool) {
        for connection in self.connections.values_mut().filter(|connection| which(&connection.ends)) {
            connection.is_broken = true;
        }
    }

    /// All that is under way on these links arrives now.
    fn hurry(&mut self, which: impl Fn((u64, u64)) -> bool) {
        for Connection { ends: [one, other], ways, .. } in self.connections.values_mut() {
            let both = ways.iter_mut().zip([(*one, *other), (*other, *one)]);
            both.filter(|(_, link)| which(*link)).for_each(|(way, _)| way.hurry());
        }
    }

    fn forwards(&mut self, from: u64, to: u64) -> impl Iterator<Item = &mut Connection> {
        let all = self.connections.values_mut();
        all.filter(move |connection| connection.ends == [from, to] && connection.kind == Some(FORWARDS))
    }

    fn has_power(&self, id: u64) -> bool {
        !matches!(self.hosts.get(&id), Some(Host::Dark)) && !self.disks.get(&id).is_some_and(SimDisk::crashed)
    }

    fn latency(&mut self, from: u64, to: u64) -> Duration {
        // Mostly near each other; now and then something is lost and sent again.
        let usual = match self.random.random_range(0..200) {
            0 if self.loses_packets => 20_000..200_000,
            _ => 100..2_000,
        };
        let detour = self.detour.get(&(from, to)).copied().unwrap_or_default();
        Duration::from_micros(self.random.random_range(usual)) + detour
    }

    /// Whether `from` gets through to `to`, which needs both directions.
    fn reach(&mut self, from: u64, to: u64, context: &Context<'_>) -> Poll<io::Result<Handle>> {
        if self.resets.remove(&(from, to)) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let is_cut =
            self.cut.contains(&(from, to)) || self.cut.contains(&(to, from)) || self.dropped.contains(&(from, to));
        match self.hosts.get(&to) {
            _ if self.refused.contains(&(from, to)) => Poll::Ready(Err(io::ErrorKind::ConnectionRefused.into())),
            Some(Host::Up(handle)) if !is_cut => Poll::Ready(Ok(handle.clone())),
            Some(Host::Refuses) if !is_cut => Poll::Ready(Err(io::ErrorKind::ConnectionRefused.into())),
            None if !is_cut => Poll::Ready(Err(io::ErrorKind::ConnectionRefused.into())),
            _ => {
                self.waiting.push(context.waker().clone());
                Poll::Pending
            }
        }
    }

    fn read(&mut self, number: u64, side: usize, buffer: &mut ReadBuf<'_>, context: &Context<'_>) -> Read {
        let connection = self.connections.get_mut(&number).expect("it is there as long as it has an end");
        let (from, to) = (connection.ends[1 - side], connection.ends[side]);
        let way = &mut connection.ways[1 - side];
        let is_clogged = connection.kind == Some(APPENDS) && self.clogged.contains(&to);
        let is_held = connection.is_held && side == 1;
        if is_clogged || is_held || connection.is_forgotten || self.cut.contains(&(from, to)) {
            way.reader = Some(context.waker().clone());
            return Read::Waits;
        }
        if connection.is_broken || connection.is_half_broken && side == 0 {
            return Read::Done(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let Some((due, bytes)) = way.under_way.front_mut() else {
            if connection.closed[1 - side] {
                return Read::Done(Ok(()));
            }
            way.reader = Some(context.waker().clone());
            return Read::Waits;
        };
        if *due > Instant::now() {
            way.reader = Some(context.waker().clone());
            return Read::Later(*due);
        }
        let taken = bytes.len().min(buffer.remaining());
        buffer.put_slice(&bytes[..taken]);
        bytes.drain(..taken);
        if bytes.is_empty() {
            way.under_way.pop_front();
        }
        way.bytes -= taken;
        if let Some(writer) = way.writer.take() {
            writer.wake();
        }
        journal::count(&[from, to, taken as u64]);
        Read::Done(Ok(()))
    }

    fn write(&mut self, number: u64, side: usize, bytes: &[u8], context: &Context<'_>) -> Poll<io::Result<usize>> {
        let from = self.connections[&number].ends[side];
        if !self.has_power(from) {
            return Poll::Ready(Ok(bytes.len()));
        }
        let ends = self.connections[&number].ends;
        let (from, to) = (ends[side], ends[1 - side]);
        let latency = self.latency(from, to);
        let is_heard = !self.cut.contains(&(to, from)) && !self.connections[&number].is_forgotten;
        let connection = self.connections.get_mut(&number).expect("it is there as long as it has an end");
        if is_heard && (connection.is_broken || connection.closed[1 - side]) {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        // A reverse connection gets a second hello.
        if bytes.get(HELLO_AT..).is_some_and(|rest| rest.starts_with(HELLO)) {
            connection.kind = bytes.get(KIND_AT).copied();
        }
        let way = &mut connection.ways[side];
        let narrow = self.narrow.get_mut(&(from, to));
        let piece_bytes = if narrow.is_some() { PIECE_BYTES } else { WAY_BYTES };
        let room = WAY_BYTES.saturating_sub(way.bytes).min(bytes.len()).min(piece_bytes);
        if room == 0 && !bytes.is_empty() {
            way.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        let sent_at = narrow.map_or_else(Instant::now, |link| {
            link.free_at = link.free_at.max(Instant::now()) + Duration::from_secs(room as u64) / link.bytes_per_second;
            link.free_at
        });
        let fault = self.faults.get(&(from, to)).map(|fault| fault.delay_of(room, &mut self.random));
        let due = (sent_at + latency + fault.unwrap_or_default()).max(way.last.unwrap_or_else(Instant::now));
        way.last = Some(due);
        way.bytes += room;
        way.under_way.push_back((due, bytes[..room].to_vec()));
        if let Some(reader) = way.reader.take() {
            reader.wake();
        }
        Poll::Ready(Ok(room))
    }
}

struct Port {
    net: Net,
    own: u64,
}

impl Dialer for Port {
    fn dial(&self, to: u64, patience: Duration) -> BoxFuture<io::Result<PeerStream>> {
        let (net, from) = (self.net.clone(), self.own);
        net.lock().dialed += 1;
        Box::pin(async move {
            let lookup = net.lock().lookups.get(&from).copied();
            if let Some(time) = lookup {
                sleep(time).await;
            }
            let connecting = async {
                let latency = net.lock().latency(from, to);
                sleep(latency).await;
                poll_fn(|context| net.lock().reach(from, to, context)).await
            };
            let handle = timeout(patience, connecting).await??;
            let number = {
                let mut inner = net.lock();
                inner.next += 1;
                let (number, ends) = (inner.next, [from, to]);
                let connection = Connection {
                    ends,
                    kind: None,
                    ways: Default::default(),
                    closed: Default::default(),
                    is_broken: false,
                    is_forgotten: false,
                    is_held: false,
                    is_half_broken: false,
                };
                inner.connections.insert(number, connection);
                number
            };
            let end = |side| Box::new(Wire { net: net.clone(), number, side, timer: None });
            handle.accept_peer(end(1));
            let near: PeerStream = end(0);
            Ok(near)
        })
    }

    fn members(&self) -> Vec<u64> {
        self.net.lock().known.iter().copied().collect()
    }
}

/// One end of a connection.
struct Wire {
    net: Net,
    number: u64,
    side: usize,
    /// For what is under way to it.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Drop for Wire {
    fn drop(&mut self) {
        let woken: Vec<Waker> = {
            let mut inner = self.net.lock();
            let Some(own) = inner.connections.get(&self.number).map(|connection| connection.ends[self.side]) else {
                return;
            };
            if !inner.has_power(own) {
                // Nobody hears of it before the machine is back.
                return;
            }
            let Inner { connections, .. } = &mut *inner;
            let connection = connections.get_mut(&self.number).expect("it was there");
            connection.closed[self.side] = true;
            let woken = connection.ways.iter_mut().flat_map(Way::wakers).collect();
            if connection.closed == [true; 2] {
                connections.remove(&self.number);
            }
            woken
        };
        woken.into_iter().for_each(Waker::wake);
    }
}

impl AsyncRead for Wire {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            let read = self.net.lock().read(self.number, self.side, buffer, context);
            let due = match read {
                Read::Done(result) => return Poll::Ready(result),
                Read::Waits => return Poll::Pending,
                Read::Later(due) => due,
            };
            let timer = self.timer.insert(Box::pin(sleep_until(due)));
            if timer.as_mut().poll(context).is_pending() {
                return Poll::Pending;
            }
        }
    }
}

impl AsyncWrite for Wire {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.net.lock().write(self.number, self.side, bytes, context)
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
