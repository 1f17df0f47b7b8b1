//! [`Link`], a proxy on the loopback interface with which a test injects network faults between a client and a server.
//! It can cut or freeze connections, lose the answer to a write, or delay a write. This file accepts the connections
//! and controls the faults; the module `relay` forwards the traffic.
//!
//! The system tests also compile this file and `relay.rs`, to put links in front of servers in other
//! processes. So neither file may depend on the server crate.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    pin::Pin,
    sync::{Arc, mpsc as blocking},
    task::{Context, Poll},
    thread,
};

use daymark_client::{Client, Config};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{mpsc, oneshot, watch},
    task::JoinHandle,
};

use crate::relay::{Relay, Trap};

/// A proxy in front of a server, whose connections a test can break. It has a port of its own, so it works with any
/// client.
///
/// Each fault is in effect when its method returns. Dropping the link closes its connections and its port.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = daymark_testing::Server::start().await?;
/// let link = server.link()?;
/// let client = link.client();
/// link.cut();
/// server.client().put("jobs/1", "waiting").await?;
/// link.restore();
/// assert!(client.get("jobs/1").await?.is_some());
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Link {
    endpoint: String,
    relay: Arc<Relay>,
    /// The thread ends when the sender is dropped. The queue has at most one order for each thread that waits.
    running: Option<(mpsc::UnboundedSender<Order>, thread::JoinHandle<()>)>,
}

/// Selects connections by the address that they come from.
type Filter = Box<dyn Fn(SocketAddr) -> bool + Send>;

enum Fault {
    Cut(Filter),
    Freeze,
    None,
}

/// The thread that serves all connections also executes the orders. So no byte passes while it does that.
struct Order {
    fault: Fault,
    /// Dropped when the order is executed.
    _done: blocking::Sender<()>,
}

impl Link {
    /// Starts a link to the server at `target`, a `host:port`, on a free port and a thread of its own.
    pub(crate) fn to(target: &str) -> io::Result<Self> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let (endpoint, relay) = (listener.local_addr()?.to_string(), Arc::new(Relay::to(target)));
        let ((orders, inbox), (fail, failed), shared) = (mpsc::unbounded_channel(), blocking::channel(), relay.clone());
        let thread = thread::Builder::new().name("test-link".into()).spawn(move || {
            let opened = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .and_then(|runtime| Ok((runtime.block_on(async { TcpListener::from_std(listener) })?, runtime)));
            match opened {
                Ok((listener, runtime)) => {
                    drop(fail);
                    runtime.block_on(serve(listener, shared, inbox));
                }
                Err(error) => drop(fail.send(error)),
            }
        })?;
        match failed.recv() {
            Ok(error) => Err(error),
            Err(_) => Ok(Self { endpoint, relay, running: Some((orders, thread)) }),
        }
    }

    /// The address at which clients connect to the link, as `127.0.0.1:PORT`.
    ///
    /// ```
    /// # use daymark_client::{Client, Config};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = daymark_testing::Server::start().await?;
    /// let link = server.link()?;
    /// let client = Client::new(Config { request_timeout: None, ..Config::new([link.endpoint()]) })?;
    /// # Ok(()) }
    /// ```
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// A new client with the default settings, which reaches the server through this link.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = daymark_testing::Server::start().await?;
    /// let link = server.link()?;
    /// link.client().put("jobs/1", "waiting").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn client(&self) -> Client {
        client_of(&self.endpoint)
    }

    /// Closes all connections, and closes each new one at once until [`restore`](Self::restore). A call that begins and
    /// fails during the cut never reaches the server, but the client may still report the outcome of a write as
    /// unknown.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = daymark_testing::Server::start().await?;
    /// let link = server.link()?;
    /// link.cut();
    /// assert!(link.client().kv().put("jobs/1", "waiting").await.is_err());
    /// assert_eq!(server.client().get("jobs/1").await?, None);
    /// # Ok(()) }
    /// ```
    pub fn cut(&self) {
        self.cut_if(|_| true);
    }

    /// As [`cut`](Self::cut), but only for the connections whose source address `filter` accepts.
    pub(crate) fn cut_if(&self, filter: impl Fn(SocketAddr) -> bool + Send + 'static) {
        self.order(Fault::Cut(Box::new(filter)));
    }

    /// Holds all bytes in both directions until [`restore`](Self::restore), like a pulled cable or a paused server.
    /// Connections stay open, and new ones are accepted. The server still runs, so leases expire.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = daymark_testing::Server::start().await?;
    /// let link = server.link()?;
    /// link.freeze();
    /// let put = tokio::spawn(link.client().put("jobs/1", "waiting"));
    /// assert_eq!(server.client().get("jobs/1").await?, None);
    /// link.restore();
    /// put.await??;
    /// # Ok(()) }
    /// ```
    pub fn freeze(&self) {
        self.order(Fault::Freeze);
    }

    /// Ends a [`cut`](Self::cut) and a [`freeze`](Self::freeze). Clients reconnect after their own backoff.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = daymark_testing::Server::start().await?;
    /// let link = server.link()?;
    /// link.cut();
    /// link.restore();
    /// link.client().put("jobs/1", "waiting").await?;
    /// # Ok(()) }
    /// ```
    pub fn restore(&self) {
        self.order(Fault::None);
    }

    /// Loses the answer of the next write whose request contains `text`, such as a key or a value. The server executes
    /// the write. Then the connection of the write breaks, with all its calls and watches.
    ///
    /// A write is a put, a delete, or a transaction that contains one of them. Reads pass, and so do compressed
    /// requests. Each call of this method catches one write, whether or not the result is awaited.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = daymark_testing::Server::start().await?;
    /// let link = server.link()?;
    /// link.lose_answer("jobs/1");
    /// assert!(link.client().put("jobs/1", "waiting").await.unwrap_err().outcome_unknown());
    /// assert!(server.client().get("jobs/1").await?.is_some());
    /// # Ok(()) }
    /// ```
    pub fn lose_answer(&self, text: impl AsRef<[u8]>) -> LostAnswer {
        self.catch(text.as_ref(), None)
    }

    /// Holds back the next write whose request contains `text`, and breaks its connection. The server gets the write
    /// only when the test calls [`DelayedWrite::deliver`]. This simulates a paused member that executes a write long
    /// after the client has given up on it. The same writes match as for [`lose_answer`](Self::lose_answer).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = daymark_testing::Server::start().await?;
    /// let link = server.link()?;
    /// let delayed = link.delay_write("old");
    /// assert!(link.client().put("plan", "old").await.unwrap_err().outcome_unknown());
    /// link.client().put("plan", "new").await?;
    /// delayed.deliver().await;
    /// assert_eq!(server.client().get("plan").await?.unwrap().value, "old");
    /// # Ok(()) }
    /// ```
    pub fn delay_write(&self, text: impl AsRef<[u8]>) -> DelayedWrite {
        let (release, released) = oneshot::channel();
        DelayedWrite { release, answer: self.catch(text.as_ref(), Some(released)) }
    }

    fn catch(&self, text: &[u8], released: Option<oneshot::Receiver<()>>) -> LostAnswer {
        let (answered, answer) = oneshot::channel();
        self.relay.set(Trap { text: text.to_vec(), released, answered });
        LostAnswer(answer)
    }

    fn order(&self, fault: Fault) {
        let ((_done, executed), (orders, _)) = (blocking::channel(), self.running.as_ref().expect("not dropped"));
        assert!(orders.send(Order { fault, _done }).is_ok(), "the thread of the link has panicked");
        let _ = executed.recv();
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        if let Some((orders, thread)) = self.running.take() {
            drop(orders);
            // The thread has printed its own panic.
            let _ = thread.join();
        }
    }
}

/// A future that is ready when the server has answered a write and the link has dropped that answer. Await it to be
/// sure that the code under test has met the fault.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = daymark_testing::Server::start().await?;
/// let link = server.link()?;
/// let lost = link.lose_answer("count");
/// link.client().stm(async |tx| tx.put_json("count", &(tx.get_json("count").await?.unwrap_or(0) + 1))).await?;
/// lost.await;
/// assert_eq!(server.client().get("count").await?.unwrap().value, "1");
/// # Ok(()) }
/// ```
///
/// # Panics
/// If the link or the server is dropped before the answer.
#[derive(Debug)]
pub struct LostAnswer(oneshot::Receiver<()>);

impl Future for LostAnswer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        Pin::new(&mut self.0).poll(cx).map(|answer| answer.expect("the link or the server ended before the answer"))
    }
}

/// A write that a link holds back. If this is dropped, the server never gets the write.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = daymark_testing::Server::start().await?;
/// let link = server.link()?;
/// drop(link.delay_write("jobs/1"));
/// assert!(link.client().put("jobs/1", "waiting").await.unwrap_err().outcome_unknown());
/// assert_eq!(server.client().get("jobs/1").await?, None);
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "the write is lost unless it is delivered"]
pub struct DelayedWrite {
    release: oneshot::Sender<()>,
    answer: LostAnswer,
}

impl DelayedWrite {
    /// Waits until the link has caught the write, gives it to the server, and waits for the answer. This also works
    /// while the link is cut or frozen.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = daymark_testing::Server::start().await?;
    /// let link = server.link()?;
    /// let delayed = link.delay_write("jobs/1");
    /// tokio::spawn(link.client().put("jobs/1", "waiting"));
    /// delayed.deliver().await;
    /// assert!(server.client().get("jobs/1").await?.is_some());
    /// # Ok(()) }
    /// ```
    ///
    /// # Panics
    /// If the link or the server is dropped before the answer.
    pub async fn deliver(self) {
        let _ = self.release.send(());
        self.answer.await;
    }
}

/// Creates a client of `endpoint` with the default settings. Panics outside a tokio runtime.
pub(crate) fn client_of(endpoint: &str) -> Client {
    Client::new(Config::new([endpoint])).expect("the address of a socket is a valid endpoint")
}

/// Accepts connections and executes orders, until the link is dropped.
async fn serve(listener: TcpListener, relay: Arc<Relay>, mut orders: mpsc::UnboundedReceiver<Order>) {
    let (is_frozen, mut cuts) = (watch::Sender::new(false), Vec::<Filter>::new());
    let mut connections = Vec::<(SocketAddr, JoinHandle<()>)>::new();
    loop {
        connections.retain(|(_, task)| !task.is_finished());
        let order = tokio::select! {
            biased;
            order = orders.recv() => order,
            accepted = listener.accept() => {
                match accepted {
                    Ok((_, from)) if cuts.iter().any(|filter| filter(from)) => {}
                    Ok((client, from)) => {
                        connections.push((from, tokio::spawn(forward(client, relay.clone(), is_frozen.subscribe()))));
                    }
                    // The usual cause is too many open files. Some may be closed soon.
                    Err(_) => tokio::time::sleep(std::time::Duration::from_millis(10)).await,
                }
                continue;
            }
        };
        let Some(Order { fault, _done }) = order else { return };
        match fault {
            Fault::Cut(filter) => {
                let cut: Vec<_> = connections.extract_if(.., |(from, _)| filter(*from)).collect();
                cut.iter().for_each(|(_, task)| task.abort());
                for (_, task) in cut {
                    let _ = task.await;
                }
                cuts.push(filter);
            }
            Fault::Freeze => drop(is_frozen.send_replace(true)),
            Fault::None => {
                is_frozen.send_replace(false);
                cuts.clear();
            }
        }
    }
}

/// Serves one connection. Only the relay's future uses the client's socket, so a freeze just does not poll it.
async fn forward(client: TcpStream, relay: Arc<Relay>, mut is_frozen: watch::Receiver<bool>) {
    let mut serving = std::pin::pin!(relay.serve(client));
    while is_frozen.wait_for(|is_frozen| !is_frozen).await.is_ok() {
        tokio::select! {
            biased;
            _ = is_frozen.changed() => {}
            _ = &mut serving => return,
        }
    }
}
