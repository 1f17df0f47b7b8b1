//! [`Server`] runs a real Daymark member on a thread of the test process, with its data in memory. It can also cause
//! the faults that arise inside a server: a compaction, and the end of a lease. For network faults, [`Server::link`]
//! puts a proxy in front of it.

use std::{
    io,
    net::Ipv4Addr,
    sync::{Arc, mpsc},
    thread::{self, JoinHandle},
};

use daymark_client::{Client, Error};
use daymark_member::{
    config::{
        Config,
        flags::{self, ParseError, Parsed},
    },
    member::Member,
};
use tokio::{net::TcpSocket, sync::oneshot};

use crate::link::{Link, client_of};

/// A cluster of one member, which keeps its data in memory.
///
/// Dropping the server closes its connections and its port, and waits until it has stopped.
///
/// ```
/// # use daymark_testing::Server;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let (first, second) = (Server::start().await?, Server::start().await?);
/// first.client().put("jobs/1", "waiting").await?;
/// assert_eq!(second.client().get("jobs/1").await?, None);
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Server {
    endpoint: String,
    /// The thread stops the member when the sender is dropped. A member blocks while it starts and stops, so that
    /// cannot happen on the runtime of the test.
    running: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Server {
    /// Starts an empty server on a free loopback port. It serves clients when this returns.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> std::io::Result<()> {
    /// let server = daymark_testing::Server::start().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// If the system has no more ports, files or threads.
    pub async fn start() -> io::Result<Self> {
        Self::start_with(&[]).await
    }

    /// As [`start`](Self::start), with flags of `daymark`, which are those of etcd. The server chooses its client URLs
    /// itself, and reads no environment variables.
    ///
    /// ```
    /// # use daymark_testing::Server;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let server = Server::start_with(&["--max-request-bytes=1024"]).await?;
    /// assert!(server.client().put("large", [0; 2000]).await.is_err());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`start`](Self::start), or if the server refuses a flag.
    pub async fn start_with(flags: &[&str]) -> io::Result<Self> {
        // The member has to know its port before it starts, to advertise it. This socket does not listen, so the
        // member can bind the same port. The system gives the port to nobody else meanwhile.
        let reservation = TcpSocket::new_v4()?;
        reservation.set_reuseaddr(true)?;
        reservation.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let endpoint = reservation.local_addr()?.to_string();
        let config = configure(flags, &endpoint).map_err(|why| io::Error::new(io::ErrorKind::InvalidInput, why))?;
        let ((tell, started), (stop, stopped)) = (oneshot::channel(), mpsc::channel());
        let thread = thread::Builder::new().name("test-server".into()).spawn(move || {
            let on_fatal = Arc::new(|failure| eprintln!("the test server has failed: {failure}"));
            let member = Member::start_in_memory(config, on_fatal);
            drop(reservation);
            match member {
                Ok(member) => {
                    let _ = tell.send(Ok(()));
                    let _ = stopped.recv();
                    member.stop();
                }
                Err(error) => drop(tell.send(Err(io::Error::other(error)))),
            }
        })?;
        let server = Self { endpoint, running: Some((stop, thread)) };
        started.await.map_err(|_| io::Error::other("the server has panicked while it started"))??;
        Ok(server)
    }

    /// The address, as `127.0.0.1:PORT`. It serves gRPC and HTTP without TLS.
    ///
    /// ```
    /// # use daymark_client::{Client, Config};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = daymark_testing::Server::start().await?;
    /// let client = Client::new(Config { request_timeout: None, ..Config::new([server.endpoint()]) })?;
    /// # Ok(()) }
    /// ```
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// A new client with the default settings. The faults of links do not affect it.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = daymark_testing::Server::start().await?;
    /// server.client().put("jobs/1", "waiting").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn client(&self) -> Client {
        client_of(&self.endpoint)
    }

    /// Starts a new proxy in front of this server, whose faults affect only the clients that use it. Give each copy of
    /// the program under test its own link.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = daymark_testing::Server::start().await?;
    /// let (broken, intact) = (server.link()?, server.link()?);
    /// broken.cut();
    /// intact.client().put("jobs/1", "waiting").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// If the system has no more ports, files or threads.
    pub fn link(&self) -> io::Result<Link> {
        Link::to(&self.endpoint)
    }

    /// Compacts the history at the current revision, and returns that revision. The events of that revision are kept,
    /// so a watch fails only if it has missed at least two revisions.
    ///
    /// ```
    /// # use daymark_client::Error;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = daymark_testing::Server::start().await?;
    /// let client = server.client();
    /// let seen = client.list("jobs/").await?.revision;
    /// client.put("jobs/1", "waiting").await?;
    /// client.put("jobs/2", "waiting").await?;
    /// server.compact().await?;
    /// assert!(matches!(client.events("jobs/", seen).next().await, Err(Error::Compacted)));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Denied`] if the test has enabled authentication.
    pub async fn compact(&self) -> Result<i64, Error> {
        let client = self.client();
        let revision = client.kv().get("any").await?.header.map_or(0, |header| header.revision);
        match client.kv().compact(revision, true).await.map_err(Error::from) {
            Ok(_) | Err(Error::Compacted) => Ok(revision),
            Err(error) => Err(error),
        }
    }

    /// Ends a lease now, as if it had expired. Its keys are deleted when this returns. Its owner finds out later,
    /// through a watch or a renewal.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = daymark_testing::Server::start().await?;
    /// let client = server.client();
    /// let term = client.session(Duration::from_secs(600)).await?.lead("scheduler", "first").await?;
    /// let leader = client.leader("scheduler").await?.unwrap();
    /// server.end_lease(leader.lease.unwrap()).await?;
    /// term.ended().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::LeaseGone`] if there is no such lease, and [`Error::Denied`] if the test has enabled authentication.
    pub async fn end_lease(&self, id: i64) -> Result<(), Error> {
        self.client().lease().revoke(id).await?;
        Ok(())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            // The thread has printed its own panic.
            let _ = thread.join();
        }
    }
}

fn configure(flags: &[&str], endpoint: &str) -> Result<Config, String> {
    // The last value of a flag wins.
    let defaults = ["--daymark-net-threads=1", "--bcrypt-cost=4", "--initial-advertise-peer-urls=http://127.0.0.1:0"];
    let urls = ["listen", "advertise"].map(|kind| format!("--{kind}-client-urls=http://{endpoint}"));
    match flags::parse(defaults.iter().chain(flags).map(|flag| flag.to_string()).chain(urls)) {
        Ok(Parsed::Start(given)) if given.has("config-file") => Err("a test server takes no --config-file".to_owned()),
        Ok(Parsed::Start(given)) => Ok(Config::from_given(&given)?.0),
        Ok(Parsed::Help | Parsed::Version) => Err("--help and --version start no server".to_owned()),
        Err(ParseError::Flag(why)) => Err(why),
        Err(ParseError::Positional(word)) => Err(format!("{word:?} is not a flag")),
    }
}
