//! Opens a TCP connection to a host name, as RFC 8305 describes it: all addresses get their turn, side by side, and the
//! first connection wins. Clients, commands and members all connect through [`Tcp`].

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::{
    net::TcpStream,
    sync::watch,
    time::{sleep, timeout},
};

/// How long an attempt runs alone before the next one begins beside it, as RFC 8305 recommends.
const HEAD_START: Duration = Duration::from_millis(250);
/// The most names whose addresses are remembered. A cluster has a few dozen.
const NAMES_MAX: usize = 1024;

/// What is known of the names to which this process has connected.
static NAMES: Mutex<BTreeMap<String, Name>> = Mutex::new(BTreeMap::new());

/// The addresses of a name, without a port, or the text of the error.
type Found = Result<Arc<[SocketAddr]>, String>;

#[derive(Default)]
struct Name {
    /// The result of the last lookup that succeeded, and when it ended.
    known: Option<(Arc<[SocketAddr]>, Instant)>,
    running: Option<watch::Receiver<Option<Found>>>,
}

/// How to connect.
///
/// ```no_run
/// # use daymark_client::dial::tcp::{Tcp, first_of, look_up_ahead};
/// # async fn example() -> std::io::Result<()> {
/// let (tcp, hosts) = (Tcp::default(), ["a.example.org", "b.example.org"]);
/// look_up_ahead(&hosts, std::time::Duration::from_secs(10));
/// let stream = first_of(hosts.map(|host| tcp.connect(host, 2379)).into()).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Tcp {
    /// The limit for each address. The lookup has none but the system's.
    pub patience: Option<Duration>,
    /// How many addresses move from the front to the end, because they have led to the wrong server.
    pub turn: usize,
    /// While a lookup is slow, the addresses of an earlier one are tried if they are not older than this. So a lookup
    /// that has outlasted its caller serves the next one.
    pub addresses_age_max: Duration,
}

impl Default for Tcp {
    fn default() -> Self {
        // Clients may not notice that an address now belongs to another cluster. Kubernetes' records live as long.
        Self { patience: None, turn: 0, addresses_age_max: Duration::from_secs(30) }
    }
}

impl Tcp {
    /// Connects to `host`, a name or an IP address without brackets.
    ///
    /// # Errors
    /// The error names the lookup, or each address of a name. Its kind is that of all addresses, if they agree.
    pub async fn connect(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        if let Ok(ip) = host.parse::<IpAddr>() {
            return self.connect_to(SocketAddr::new(ip, port)).await;
        }
        let meanwhile = async {
            sleep(HEAD_START).await;
            let known = names().get(host).and_then(|name| name.known.clone());
            let (addresses, _) = known.filter(|(_, at)| at.elapsed() <= self.addresses_age_max)?;
            self.connect_to_any(&addresses, port).await.ok()
        };
        let found = tokio::select! {
            biased;
            found = look_up(host) => found,
            Some(stream) = meanwhile => return Ok(stream),
        };
        let addresses = found.map_err(|why| io::Error::other(format!("the lookup of {host} failed: {why}")))?;
        self.connect_to_any(&addresses, port).await
    }

    async fn connect_to_any(&self, addresses: &[SocketAddr], port: u16) -> io::Result<TcpStream> {
        let mut addresses = alternating(addresses);
        addresses.iter_mut().for_each(|address| address.set_port(port));
        let turn = self.turn % addresses.len().max(1);
        addresses.rotate_left(turn);
        let attempts = addresses.into_iter().map(|address| async move {
            let connected = self.connect_to(address).await;
            connected.map_err(|error| io::Error::new(error.kind(), format!("{error} at {address}")))
        });
        first_of(attempts.collect()).await
    }

    async fn connect_to(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let Some(patience) = self.patience else { return TcpStream::connect(address).await };
        let silent = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no connection within {patience:?}"));
        timeout(patience, TcpStream::connect(address)).await.map_err(silent)?
    }
}

/// Returns the first success of `attempts`. They begin in their order, each after a head start of the one before, or as
/// soon as one fails. See [`Tcp`] for an example.
///
/// # Errors
/// The texts of all errors, in the order of the attempts. The kind is theirs if they agree.
pub async fn first_of<T>(attempts: Vec<impl Future<Output = io::Result<T>>>) -> io::Result<T> {
    let (mut waiting, mut running) = (attempts.into_iter().enumerate(), FuturesUnordered::new());
    let mut errors = BTreeMap::new();
    loop {
        running.extend(waiting.next().map(|(place, attempt)| async move { (place, attempt.await) }));
        tokio::select! {
            biased;
            ended = running.next() => match ended {
                Some((_, Ok(first))) => return Ok(first),
                Some((place, Err(error))) => drop(errors.insert(place, error)),
                None => break,
            },
            () = sleep(HEAD_START), if waiting.len() > 0 => {}
        }
    }
    let kind =
        errors.values().map(io::Error::kind).reduce(|all, next| if all == next { all } else { io::ErrorKind::Other });
    let texts: Vec<_> = errors.values().map(ToString::to_string).collect();
    Err(kind.map_or_else(|| io::Error::other("there is no address"), |kind| io::Error::new(kind, texts.join("; "))))
}

/// Looks up `hosts` side by side, and blocks until one is known, all have failed, or `limit` has passed. A short-lived
/// program calls this before it connects, so that a slow name server does not use up the limit of its only attempt.
/// See [`Tcp`] for an example.
pub fn look_up_ahead(hosts: &[&str], limit: Duration) {
    if hosts.iter().any(|host| host.parse::<IpAddr>().is_ok()) {
        return;
    }
    let (ended, results) = std::sync::mpsc::channel();
    for host in hosts.iter().map(ToString::to_string) {
        if names().entry(host.clone()).or_default().known.is_some() {
            return;
        }
        let (ended, thread) = (ended.clone(), std::thread::Builder::new().name("lookup".into()));
        // Without a thread, the connection looks the name up.
        let _ = thread.spawn(move || ask_system(&host).is_ok() && ended.send(()).is_ok());
    }
    drop(ended);
    let _ = results.recv_timeout(limit);
}

/// Keeps the system's order, but lets IPv6 and IPv4 take turns, because a whole family may be broken.
fn alternating(addresses: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut counts = [0, 0];
    let numbered = addresses.iter().map(|address| {
        let count = &mut counts[usize::from(address.is_ipv6())];
        *count += 1;
        (*count, *address)
    });
    let mut numbered: Vec<(u32, _)> = numbered.collect();
    numbered.sort_by_key(|(number, _)| *number);
    numbered.into_iter().map(|(_, address)| address).collect()
}

fn names() -> MutexGuard<'static, BTreeMap<String, Name>> {
    NAMES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Asks the system. All callers share one lookup of a name. It has a thread of its own, because it cannot be cancelled,
/// and a runtime that ends would wait for it.
async fn look_up(host: &str) -> Found {
    let mut running = {
        let mut names = names();
        if names.len() >= NAMES_MAX {
            names.retain(|_, name| name.running.is_some());
        }
        let name = names.entry(host.to_owned()).or_default();
        match &name.running {
            Some(running) => running.clone(),
            None => {
                let ((ended, running), host) = (watch::channel(None), host.to_owned());
                let thread = std::thread::Builder::new().name("lookup".into());
                thread.spawn(move || drop(ended.send(Some(ask_system(&host))))).map_err(|error| error.to_string())?;
                name.running.insert(running).clone()
            }
        }
    };
    let found = running.wait_for(Option::is_some).await.ok().and_then(|found| found.clone());
    found.unwrap_or_else(|| Err("its thread has ended".into()))
}

fn ask_system(host: &str) -> Found {
    let found: Found = (host, 0).to_socket_addrs().map(Iterator::collect).map_err(|error| error.to_string());
    if let Some(name) = names().get_mut(host) {
        name.running = None;
        name.known = found.clone().ok().map(|addresses| (addresses, Instant::now())).or(name.known.take());
    }
    found
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_silent_attempt_does_not_take_the_turn_of_the_others() {
        let attempt = async |outcome: Option<io::Result<u8>>| match outcome {
            Some(outcome) => outcome,
            None => std::future::pending().await,
        };
        let failed = |kind: io::ErrorKind, text| attempt(Some(Err(io::Error::new(kind, text))));
        let refused = |text| failed(io::ErrorKind::ConnectionRefused, text);
        let first = timeout(Duration::from_secs(10), first_of(vec![attempt(None), refused("b"), attempt(Some(Ok(3)))]));
        assert_eq!(first.await.expect("the third attempt has its turn").unwrap(), 3);
        let all = first_of(vec![refused("a"), refused("b")]).await.unwrap_err();
        assert_eq!((all.kind(), all.to_string()), (io::ErrorKind::ConnectionRefused, "a; b".into()));
        let mixed = first_of(vec![refused("a"), failed(io::ErrorKind::TimedOut, "b")]).await.unwrap_err();
        assert_eq!(mixed.kind(), io::ErrorKind::Other, "the process may still run");
    }

    #[test]
    fn families_take_turns() {
        let parsed = |texts: [&str; 4]| texts.map(|text| text.parse::<SocketAddr>().unwrap());
        let ordered = alternating(&parsed(["[::1]:1", "[::2]:1", "[::3]:1", "127.0.0.1:1"]));
        assert_eq!(ordered, parsed(["[::1]:1", "127.0.0.1:1", "[::2]:1", "[::3]:1"]));
    }

    #[tokio::test]
    async fn the_last_addresses_serve_while_a_lookup_hangs() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, (_hangs, running)) = (listener.local_addr().unwrap(), watch::channel(None));
        let name = Name { known: Some(([address].into(), Instant::now())), running: Some(running) };
        names().insert("slow.test".into(), name);
        Tcp::default().connect("slow.test", address.port()).await.unwrap();
        let strict = Tcp { addresses_age_max: Duration::ZERO, ..Tcp::default() };
        assert!(timeout(2 * HEAD_START, strict.connect("slow.test", address.port())).await.is_err(), "too old");
    }
}
