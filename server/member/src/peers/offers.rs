//! Keeps a cluster connected while its peer URLs change from `http` to `https`, one member at a time. A member without
//! certificates cannot connect to a member that already requires TLS. So the member with TLS opens an unencrypted
//! connection in the opposite direction, and "offers" this connection. The member without certificates keeps the
//! connection in [`Offers`], and later uses it in place of an outgoing one. Members of 0.3.0 know only this way, and
//! none of Raft's reverse connections.
//!
//! An offer is 16 bytes: `DAYMOFFR` and the id of the offering member. The receiving member takes the offer by sending
//! one byte, and then begins the usual protocol between members.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use daymark_core::values::{self, Url};
use daymark_raft::{Handle, PeerStream};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use super::connect::{Addresses, CONNECT_TIMEOUT, connect};

/// How long an incoming connection on the peer port may take to send its first bytes.
pub(super) const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(10);
/// The first bytes of an offer. Neither the usual protocol between members nor HTTP begins with them.
pub(super) const MAGIC: &[u8; 8] = b"DAYMOFFR";
const TAKEN: u8 = 1;
/// The pause between two checks of which members need offers, and after an offer that failed.
const PAUSE: Duration = Duration::from_millis(500);
/// The pause after an offer that was taken, in case the other member takes connections and drops them.
const PAUSE_TAKEN: Duration = Duration::from_millis(20);
/// How long a member waits for an offer. Usually there is one, unless the other member has just started.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// Most offers of one member that are kept. A member makes one after the other.
const OFFERS_MAX: usize = 4;

/// The connections that other members have offered to this one and that are not in use yet. The listener on the peer
/// port adds them. Raft's dialer takes one when Raft needs an outgoing connection.
#[derive(Default)]
pub struct Offers {
    waiting: Mutex<BTreeMap<u64, Vec<TcpStream>>>,
    arrived: Notify,
}

impl Offers {
    /// Reads the offer from `stream`, and stores the connection for [`Self::take`]. Fails if the offering member is not
    /// among `addresses`, the known members.
    pub(super) async fn keep(&self, mut stream: TcpStream, addresses: &Addresses) -> io::Result<()> {
        let mut offer = [0; 16];
        tokio::time::timeout(FIRST_BYTES_TIMEOUT, stream.read_exact(&mut offer)).await??;
        let (magic, id) = offer.split_at(8);
        let member_id = u64::from_le_bytes(id.try_into().expect("eight of sixteen bytes"));
        if magic != MAGIC || !addresses().iter().any(|(id, _)| *id == member_id) {
            return Err(io::Error::other("it offers a connection and is no member"));
        }
        let mut waiting = self.waiting.lock();
        let offers = waiting.entry(member_id).or_default();
        offers.retain(is_open);
        // The oldest offer makes room. It may be dead although it looks open, for example if the other machine has lost
        // power.
        if offers.len() == OFFERS_MAX {
            offers.remove(0);
        }
        offers.push(stream);
        drop(waiting);
        self.arrived.notify_waiters();
        Ok(())
    }

    /// Takes a connection that the member `member_id` has offered. If there is none, waits briefly for one and then
    /// fails. Before waiting, the function makes a test connection to that member's peer URL `url`. So if the member is
    /// down, the error is the usual "connection refused".
    pub(super) async fn take(&self, member_id: u64, url: &Url) -> io::Result<PeerStream> {
        let taking = async {
            let mut has_looked = false;
            loop {
                let arrived = self.arrived.notified();
                let offer = self.waiting.lock().get_mut(&member_id).and_then(Vec::pop);
                match offer {
                    Some(mut offer) if is_open(&offer) => {
                        offer.write_all(&[TAKEN]).await?;
                        return Ok::<PeerStream, io::Error>(Box::new(offer));
                    }
                    Some(_) => {}
                    None if has_looked => arrived.await,
                    None => {
                        // This connection only tests whether the other member is running. It is refused if not.
                        drop(connect(url, CONNECT_TIMEOUT, 0).await?);
                        has_looked = true;
                    }
                }
            }
        };
        let none = || {
            io::Error::other(
                "it needs TLS, and offers no connection itself; give --peer-cert-file and --peer-trusted-ca-file",
            )
        };
        tokio::time::timeout(WAIT_MAX, taking).await.map_err(|_| none())?
    }
}

/// Whether a silent connection is open.
fn is_open(stream: &TcpStream) -> bool {
    matches!(stream.try_read(&mut [0]), Err(error) if error.kind() == io::ErrorKind::WouldBlock)
}

/// Makes offers for as long as Raft runs. Keeps one offer open to each member that may be unable to connect to this
/// member. When an offer is taken, hands its connection to `raft`. `is_secure` says whether this member listens with
/// TLS.
pub(super) async fn run(own_id: u64, is_secure: bool, addresses: Addresses, raft: Handle) {
    let mut offering = BTreeMap::<u64, Arc<()>>::new();
    loop {
        // A task that has ended has dropped its reference.
        offering.retain(|_, running| Arc::strong_count(running) > 1);
        for (member_id, url) in members_needing_offers(own_id, is_secure, &addresses()) {
            offering.entry(member_id).or_insert_with(|| {
                let running = Arc::new(());
                let (addresses, handle, held) = (addresses.clone(), raft.clone(), running.clone());
                raft.spawn_io(Box::pin(async move {
                    let _held = held;
                    // Checked again each time, because the other member may have got certificates.
                    while members_needing_offers(own_id, is_secure, &addresses()).contains(&(member_id, url.clone())) {
                        match offer(own_id, &url).await {
                            Ok(stream) => {
                                handle.accept_peer(stream);
                                tokio::time::sleep(PAUSE_TAKEN).await;
                            }
                            Err(_) => tokio::time::sleep(PAUSE).await,
                        }
                    }
                }));
                running
            });
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The members without TLS, if this one requires TLS. Either its listeners or its peer URLs show that. The URLs alone
/// are not enough: if they were changed while this member was down, it learns of the change only through a connection
/// that it offers.
fn members_needing_offers(own_id: u64, is_secure: bool, members: &[(u64, Vec<String>)]) -> Vec<(u64, Url)> {
    let parse = |urls: &[String]| urls.iter().filter_map(|url| values::parse_url(url).ok()).collect::<Vec<_>>();
    let (own, others): (Vec<_>, Vec<_>) = members.iter().partition(|(id, _)| *id == own_id);
    let own = own.first().map(|(_, urls)| parse(urls)).unwrap_or_default();
    let has_secure_urls = !own.is_empty() && own.iter().all(|url| url.scheme.is_secure());
    if !is_secure && !has_secure_urls {
        return Vec::new();
    }
    // Unix sockets accept no offers.
    let is_plain = |url: &Url| !url.scheme.is_secure() && url.host_and_port().is_some();
    let plain = |urls: &[String]| parse(urls).into_iter().find(is_plain);
    others.into_iter().filter_map(|(id, urls)| Some((*id, plain(urls)?))).collect()
}

/// Offers one connection and returns it once it is taken.
async fn offer(own_id: u64, url: &Url) -> io::Result<PeerStream> {
    let mut stream = connect(url, CONNECT_TIMEOUT, 0).await?;
    stream.write_all(&[&MAGIC[..], &own_id.to_le_bytes()].concat()).await?;
    match stream.read_u8().await? {
        TAKEN => Ok(stream),
        _ => Err(io::Error::other("an unknown answer to an offer")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_with_tls_offer_connections_to_those_without() {
        let members = |own: &str, other: &str| vec![(1, vec![own.to_owned()]), (2, vec![other.to_owned()])];
        for (own, other, expected) in [
            ("https://a:1", "http://b:1", 1),
            ("https://a:1", "https://b:1", 0),
            ("http://a:1", "http://b:1", 0),
            ("http://a:1", "https://b:1", 0),
        ] {
            assert_eq!(members_needing_offers(1, false, &members(own, other)).len(), expected, "{own} {other}");
        }
        assert!(
            members_needing_offers(3, false, &members("https://a:1", "http://b:1")).is_empty(),
            "it has no address yet"
        );
        let not_heard_yet = members_needing_offers(1, true, &members("http://a:1", "http://b:1"));
        assert_eq!(not_heard_yet.len(), 1, "its URL was changed while it was down");
    }

    #[tokio::test]
    async fn an_offer_is_taken_once_and_only_while_it_stands() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = values::parse_url(&format!("http://{}", listener.local_addr().expect("address"))).expect("a URL");
        let addresses: Addresses = Arc::new(|| vec![(7, Vec::new())]);
        let offers = Offers::default();
        for _ in 0..2 {
            let offering = tokio::spawn({
                let url = url.clone();
                async move { offer(7, &url).await }
            });
            let (stream, _) = listener.accept().await.expect("a connection");
            offers.keep(stream, &addresses).await.expect("a member's");
            let mut taken = offers.take(7, &url).await.expect("one is there");
            let mut other_end = offering.await.expect("no panic").expect("it was taken");
            taken.write_all(b"hello").await.expect("written");
            let mut text = [0; 5];
            other_end.read_exact(&mut text).await.expect("read");
            assert_eq!(&text, b"hello");
        }
        // An offer that was closed.
        let withdrawn = connect(&url, CONNECT_TIMEOUT, 0).await.expect("connected");
        let (stream, _) = listener.accept().await.expect("a connection");
        drop(withdrawn);
        assert!(offers.keep(stream, &addresses).await.is_err());
        let error = offers.take(7, &url).await.map(drop).expect_err("there is none");
        assert!(error.to_string().contains("--peer-cert-file"), "{error}");
        drop(listener);
        let error = offers.take(7, &url).await.map(drop).expect_err("its process has ended");
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }
}
