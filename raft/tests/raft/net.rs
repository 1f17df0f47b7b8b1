//! A network in memory with a switch for each direction. What is sent into a cut connection is not lost but waits, as
//! with TCP, and so does a new connection. Members can be far from each other.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use daymark_raft::{BoxFuture, Dialer, Handle, PeerStream};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

/// The size of a socket's buffers.
const WIRE_BYTES: usize = 256 << 10;

/// Bytes that a slow connection passes at once.
const READ_BYTES: usize = 16 << 10;

/// The kind of a connection in its hello, and the tag of appends; see `docs/formats/peer.md`.
const KIND_AT: usize = 19;
const HELLO_AT: usize = 8;
const HELLO: &[u8] = b"\x01DAYMARKP";
const APPENDS: u8 = 1;

#[derive(Default)]
struct Switches {
    /// The sender and the receiver.
    cut: BTreeSet<(u64, u64)>,
    waiting: Vec<Waker>,
    /// Pairs whose connections break and are refused.
    broken: BTreeSet<(u64, u64)>,
    /// Members that nobody can connect to, and that open no further connections.
    hidden: BTreeSet<u64>,
    /// The reader of each connection.
    readers: BTreeMap<u64, Waker>,
    wires: u64,
    /// Bytes of appends that these members still accept. The last read may exceed this, and counts for later ones.
    clogged: BTreeMap<u64, i64>,
    members: BTreeMap<u64, Handle>,
    dialed: u64,
    /// From the sender to the receiver.
    delay: Duration,
}

#[derive(Clone, Default)]
pub struct Net(Arc<Mutex<Switches>>);

impl Net {
    pub fn join(&self, id: u64, handle: Handle) {
        self.0.lock().unwrap().members.insert(id, handle);
    }

    pub fn leave(&self, id: u64) {
        self.0.lock().unwrap().members.remove(&id);
    }

    /// From now on nothing arrives that `from` sends to `to`.
    pub fn cut(&self, from: u64, to: u64) {
        self.0.lock().unwrap().cut.insert((from, to));
    }

    pub fn cut_both(&self, one: u64, other: u64) {
        self.cut(one, other);
        self.cut(other, one);
    }

    /// Everything that `from` has sent to `to` arrives, and everything that it sends from now on.
    pub fn mend(&self, from: u64, to: u64) {
        let waiting = {
            let mut switches = self.0.lock().unwrap();
            switches.cut.remove(&(from, to));
            std::mem::take(&mut switches.waiting)
        };
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Closes the connections between two members and refuses new ones.
    pub fn break_between(&self, one: u64, other: u64) {
        let readers = {
            let mut switches = self.0.lock().unwrap();
            switches.broken.extend([(one, other), (other, one)]);
            std::mem::take(&mut switches.readers)
        };
        readers.into_values().for_each(Waker::wake);
    }

    /// Closes the connections that others have opened to a member and refuses new ones in both directions. Those that
    /// the member has opened stay.
    pub fn hide(&self, id: u64) {
        let readers = {
            let mut switches = self.0.lock().unwrap();
            switches.hidden.insert(id);
            std::mem::take(&mut switches.readers)
        };
        readers.into_values().for_each(Waker::wake);
    }

    /// Appends to this member get stuck, up to the size of the buffers. Everything else passes.
    pub fn clog(&self, to: u64) {
        self.0.lock().unwrap().clogged.insert(to, 0);
    }

    /// So many bytes of appends still arrive.
    pub fn let_through(&self, to: u64, bytes: i64) {
        let waiting = {
            let mut switches = self.0.lock().unwrap();
            *switches.clogged.get_mut(&to).expect("it is clogged") += bytes;
            std::mem::take(&mut switches.waiting)
        };
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Delays everything that is sent from now on.
    pub fn delay(&self, one_way: Duration) {
        self.0.lock().unwrap().delay = one_way;
    }

    pub fn heal(&self) {
        let waiting = {
            let mut switches = self.0.lock().unwrap();
            switches.cut.clear();
            switches.clogged.clear();
            switches.broken.clear();
            switches.hidden.clear();
            std::mem::take(&mut switches.waiting)
        };
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Whether a connection that was opened to `target` is broken.
    fn is_broken(&self, from: u64, to: u64, target: u64) -> bool {
        let switches = self.0.lock().unwrap();
        switches.broken.contains(&(from, to)) || switches.hidden.contains(&target)
    }

    /// Number of attempts to connect.
    pub fn dialed(&self) -> u64 {
        self.0.lock().unwrap().dialed
    }

    pub fn dialer(&self, own: u64) -> Arc<dyn Dialer> {
        Arc::new(Port { net: self.clone(), own })
    }

    fn poll_open(&self, from: u64, to: u64, context: &Context<'_>) -> Poll<()> {
        let mut switches = self.0.lock().unwrap();
        if switches.cut.contains(&(from, to)) {
            switches.waiting.push(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    fn poll_unclogged(&self, to: u64, kind: u8, context: &Context<'_>) -> Poll<()> {
        let mut switches = self.0.lock().unwrap();
        if kind == APPENDS && switches.clogged.get(&to).is_some_and(|bytes| *bytes <= 0) {
            switches.waiting.push(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Both ends of a connection that `from` opens to `to`.
    pub fn wires(&self, from: u64, to: u64) -> (PeerStream, PeerStream) {
        let (near, far) = tokio::io::duplex(WIRE_BYTES);
        let kind = Arc::new(AtomicU8::new(0));
        let wire = |inner, from, to, target| {
            let mut switches = self.0.lock().unwrap();
            switches.wires += 1;
            let (net, kind, number) = (self.clone(), kind.clone(), switches.wires);
            let inner = Slow { inner, under_way: VecDeque::new(), next: None };
            Box::new(Wire { inner, net, kind, number, from, to, target, sends_appends: false }) as PeerStream
        };
        (wire(near, to, from, to), wire(far, from, to, to))
    }
}

/// The receiving side of a connection with a delay.
struct Slow {
    inner: DuplexStream,
    /// Bytes with the time at which they arrive. An empty entry is the end of the stream.
    under_way: VecDeque<(Instant, Vec<u8>)>,
    next: Option<Pin<Box<Sleep>>>,
}

impl Slow {
    fn poll_read(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>, delay: Duration) -> Poll<io::Result<()>> {
        if delay.is_zero() && self.under_way.is_empty() {
            return Pin::new(&mut self.inner).poll_read(cx, buffer);
        }
        while self.under_way.back().is_none_or(|(_, bytes)| !bytes.is_empty()) {
            let mut bytes = vec![0; READ_BYTES];
            let mut sent = ReadBuf::new(&mut bytes);
            let Poll::Ready(read) = Pin::new(&mut self.inner).poll_read(cx, &mut sent) else { break };
            read?;
            self.under_way.push_back((Instant::now() + delay, sent.filled().to_vec()));
        }
        let Some((at, bytes)) = self.under_way.front_mut() else { return Poll::Pending };
        if *at > Instant::now() {
            let next = self.next.insert(Box::pin(sleep_until(*at)));
            ready!(next.as_mut().poll(cx));
        }
        let taken = bytes.len().min(buffer.remaining());
        buffer.put_slice(&bytes[..taken]);
        bytes.drain(..taken);
        // The end of the stream stays the end.
        if taken > 0 && bytes.is_empty() {
            self.under_way.pop_front();
        }
        Poll::Ready(Ok(()))
    }
}

struct Port {
    net: Net,
    own: u64,
}

impl Dialer for Port {
    fn dial(&self, to: u64, patience: Duration) -> BoxFuture<io::Result<PeerStream>> {
        let (net, from) = (self.net.clone(), self.own);
        net.0.lock().unwrap().dialed += 1;
        Box::pin(async move {
            let there_and_back = async {
                std::future::poll_fn(|context| net.poll_open(from, to, context)).await;
                std::future::poll_fn(|context| net.poll_open(to, from, context)).await;
            };
            tokio::time::timeout(patience, there_and_back).await?;
            let handle = net.0.lock().unwrap().members.get(&to).cloned();
            let handle = handle.filter(|_| !net.is_broken(from, to, to) && !net.is_broken(from, to, from));
            let handle = handle.ok_or_else(|| io::Error::from(io::ErrorKind::ConnectionRefused))?;
            let (near, far) = net.wires(from, to);
            handle.accept_peer(far);
            Ok(near)
        })
    }

    fn members(&self) -> Vec<u64> {
        self.net.0.lock().unwrap().members.keys().copied().collect()
    }
}

/// One end of a connection: here `to` reads what `from` sends.
struct Wire {
    inner: Slow,
    net: Net,
    /// The kind of the connection, once its hello was written.
    kind: Arc<AtomicU8>,
    number: u64,
    from: u64,
    to: u64,
    /// The member that the connection was opened to.
    target: u64,
    /// Such an end reads only answers, which are never clogged.
    sends_appends: bool,
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.net.0.lock().unwrap().readers.remove(&self.number);
    }
}

impl AsyncRead for Wire {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.net.is_broken(self.from, self.to, self.target) {
            return Poll::Ready(Ok(()));
        }
        self.net.0.lock().unwrap().readers.insert(self.number, cx.waker().clone());
        ready!(self.net.poll_open(self.from, self.to, cx));
        let kind = if self.sends_appends { 0 } else { self.kind.load(Ordering::Relaxed) };
        ready!(self.net.poll_unclogged(self.to, kind, cx));
        let (before, delay) = (buffer.filled().len(), self.net.0.lock().unwrap().delay);
        let polled = self.inner.poll_read(cx, buffer, delay);
        if kind == APPENDS
            && let Some(bytes) = self.net.0.lock().unwrap().clogged.get_mut(&self.to)
        {
            *bytes -= (buffer.filled().len() - before) as i64;
        }
        polled
    }
}

impl AsyncWrite for Wire {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.net.is_broken(self.from, self.to, self.target) {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        // A reverse connection gets a second hello.
        if bytes.get(HELLO_AT..).is_some_and(|rest| rest.starts_with(HELLO)) {
            self.sends_appends = bytes.get(KIND_AT) == Some(&APPENDS);
            self.kind.store(bytes.get(KIND_AT).copied().unwrap_or(0), Ordering::Relaxed);
        }
        Pin::new(&mut self.inner.inner).poll_write(cx, bytes)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner.inner).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner.inner).poll_shutdown(cx)
    }
}
