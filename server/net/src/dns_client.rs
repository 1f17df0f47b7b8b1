//! A small DNS client for two lookups that the system's resolver does not offer. [`look_up`] returns SRV records, from
//! which `--discovery-srv` learns the initial members of a cluster. [`names_of`] returns all host names of an IP
//! address, which a member compares with the names in a peer's certificate.
//!
//! The client uses the name servers and options in `/etc/resolv.conf`, and caches nothing.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::select_ok;
use resolv_conf::{Config, ScopedIp};
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, SimpleDnsError, TYPE, header_buffer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket, lookup_host};
use tokio::time::{sleep, timeout};

/// The name servers, and how to query them.
const SETTINGS: &str = "/etc/resolv.conf";
/// Local names of addresses.
const HOSTS: &str = "/etc/hosts";
const PORT: u16 = 53;
/// How long a reverse lookup waits for one name server before it also queries the next one.
const HEAD_START: Duration = Duration::from_millis(300);
/// Longest answer. Over UDP, 512 bytes are the rule, but some servers send more.
const ANSWER_BYTES_MAX: usize = u16::MAX as usize;
/// The header of a message. The question follows it.
const HEADER_BYTES: usize = 12;

/// An SRV record without its weight.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SrvRecord {
    /// Lower values sort first.
    pub priority: u16,
    /// The target host name, without the trailing dot.
    pub host: String,
    pub port: u16,
}

/// The content of one type of records.
trait Record: Ord + Sized {
    const KIND: TYPE;

    /// `None` for records of another type. An answer contains such records if the name is an alias.
    fn read(data: RData<'_>) -> Option<Self>;
}

impl Record for SrvRecord {
    const KIND: TYPE = TYPE::SRV;

    fn read(data: RData<'_>) -> Option<Self> {
        match data {
            RData::SRV(srv) => Some(Self { priority: srv.priority, host: srv.target.to_string(), port: srv.port }),
            _ => None,
        }
    }
}

/// A name of an address, without the dot at the end.
impl Record for String {
    const KIND: TYPE = TYPE::PTR;

    fn read(data: RData<'_>) -> Option<Self> {
        match data {
            RData::PTR(name) => Some(name.0.to_string()),
            _ => None,
        }
    }
}

/// Returns the SRV records of `name`, sorted by priority, host and port. The list is empty if there are none. The
/// search domains of `/etc/resolv.conf` apply.
pub async fn look_up(name: &str) -> Result<Vec<SrvRecord>, String> {
    let settings = settings().await;
    let mut failure = None;
    for name in spellings(&settings, name) {
        match ask_any(&settings, &name).await {
            Ok(targets) if targets.is_empty() => {}
            Ok(targets) => return Ok(targets),
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    failure.map_or(Ok(Vec::new()), Err)
}

/// Returns all host names of `address` by a reverse lookup. The list is empty if the address has no name. As in Go's
/// resolver, the name servers are queried only if `/etc/hosts` has no name for the address. The caller has to apply a
/// timeout.
pub async fn names_of(address: IpAddr) -> Result<Vec<String>, String> {
    let address = address.to_canonical();
    let names = names_in(&String::from_utf8_lossy(&read(HOSTS).await), address);
    if !names.is_empty() {
        return Ok(names);
    }
    let query = query(&reversed(address), String::KIND).map_err(|error| error.to_string())?;
    let answers = settings().await.get_nameservers_or_local().into_iter().map(|server| {
        let query = &query;
        async move { ask(&server, query).await.map_err(|error| format!("{server}: {error}")) }
    });
    first_good(answers.collect()).await
}

/// The settings of the system. Invalid lines and a missing file are ignored, as the system does.
async fn settings() -> Config {
    Config::parse_with_errors(&read(SETTINGS).await).0
}

/// Reads a file on one of tokio's blocking threads. The result is empty if the file cannot be read.
async fn read(path: &'static str) -> Vec<u8> {
    let read = tokio::task::spawn_blocking(move || std::fs::read(path).unwrap_or_default());
    read.await.unwrap_or_default()
}

/// The names of an address in the text of `/etc/hosts`.
fn names_in(hosts: &str, address: IpAddr) -> Vec<String> {
    let lines = hosts.lines().map(|line| line.split('#').next().unwrap_or_default().split_whitespace());
    let of_address = lines.filter_map(|mut words| (words.next()?.parse::<IpAddr>() == Ok(address)).then_some(words));
    of_address.flatten().map(str::to_owned).collect()
}

/// The name whose PTR records are the names of an address.
fn reversed(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => {
            let [a, b, c, d] = address.octets();
            format!("{d}.{c}.{b}.{a}.in-addr.arpa")
        }
        IpAddr::V6(address) => {
            let digits = address.octets().into_iter().rev().map(|byte| format!("{:x}.{:x}.", byte & 15, byte >> 4));
            digits.collect::<String>() + "ip6.arpa"
        }
    }
}

/// The names to try for `name`: itself, and itself with each search domain. If it has fewer than `ndots` dots, the
/// search domains come first.
fn spellings(settings: &Config, name: &str) -> Vec<String> {
    if name.ends_with('.') {
        return vec![name.to_owned()];
    }
    let mut names: Vec<_> = settings.get_last_search_or_domain().map(|ending| format!("{name}.{ending}")).collect();
    let is_short = name.matches('.').count() < settings.ndots as usize;
    names.insert(if is_short { names.len() } else { 0 }, name.to_owned());
    names
}

/// The first successful answer. Each query starts a little later than the one before: so the first name
/// servers are preferred, and one that does not answer causes a short delay only.
async fn first_good<T, E>(answers: Vec<impl Future<Output = Result<T, E>>>) -> Result<T, E> {
    let in_turn = answers.into_iter().enumerate().map(|(index, answer)| {
        Box::pin(async move {
            sleep(HEAD_START * index as u32).await;
            answer.await
        })
    });
    select_ok(in_turn).await.map(|(answer, _)| answer)
}

/// Queries one name server after the other until one answers.
async fn ask_any<T: Record>(settings: &Config, name: &str) -> Result<Vec<T>, String> {
    let query = query(name, T::KIND).map_err(|error| error.to_string())?;
    let limit = Duration::from_secs(settings.timeout.max(1).into());
    let mut failure = String::new();
    for _ in 0..settings.attempts.max(1) {
        for server in settings.get_nameservers_or_local() {
            let answer = timeout(limit, ask(&server, &query)).await;
            match answer.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok(records) => return Ok(records),
                Err(error) => failure = format!("{server}: {error}"),
            }
        }
    }
    Err(failure)
}

fn query(name: &str, kind: TYPE) -> Result<Vec<u8>, SimpleDnsError> {
    let mut query = Packet::new_query(rand::random());
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(Name::new(name)?, kind.into(), CLASS::IN.into(), false));
    query.build_bytes_vec()
}

async fn ask<T: Record>(server: &ScopedIp, query: &[u8]) -> io::Result<Vec<T>> {
    // The address is passed as text, because only the system can resolve the interface of a link-local address.
    let mut addresses = lookup_host((server.to_string(), PORT)).await?;
    let server = addresses.next().ok_or(io::ErrorKind::NotFound)?;
    records(&exchange(server, query).await?)
}

/// Sends a query over UDP, and again over TCP if the answer was truncated.
async fn exchange(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let anywhere: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((anywhere, 0)).await?;
    // Now the socket receives from this server only.
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut answer = vec![0; ANSWER_BYTES_MAX];
    loop {
        let length = socket.recv(&mut answer).await?;
        // Any other message may be forged, and the answer may still come.
        if is_answer(&answer[..length], query) {
            answer.truncate(length);
            break;
        }
    }
    if !header_buffer::has_flags(&answer, PacketFlag::TRUNCATION).unwrap_or(false) {
        return Ok(answer);
    }
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    // Some servers need length and query in one segment.
    stream.write_all(&[&length.to_be_bytes()[..], query].concat()).await?;
    answer.resize(stream.read_u16().await?.into(), 0);
    stream.read_exact(&mut answer).await?;
    if is_answer(&answer, query) { Ok(answer) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// Whether a message has the id and the question of a query. Servers may change the case of letters.
fn is_answer(message: &[u8], query: &[u8]) -> bool {
    let question = message.get(HEADER_BYTES..query.len());
    header_buffer::has_flags(message, PacketFlag::RESPONSE).unwrap_or(false)
        && message[..2] == query[..2]
        && question.is_some_and(|question| question.eq_ignore_ascii_case(&query[HEADER_BYTES..]))
}

/// Returns the sorted records of an answer. An unknown name gives no records. Any other error code is an error, so that
/// the caller tries another server.
fn records<T: Record>(answer: &[u8]) -> io::Result<Vec<T>> {
    let answer = Packet::parse(answer).map_err(io::Error::other)?;
    match answer.rcode() {
        RCODE::NoError | RCODE::NameError => {}
        code => return Err(io::Error::other(format!("it says {code:?}"))),
    }
    let mut records: Vec<_> = answer.answers.into_iter().filter_map(|record| T::read(record.rdata)).collect();
    records.sort();
    Ok(records)
}

#[cfg(test)]
mod tests {
    use daymark_test_support::time_limit;
    use simple_dns::ResourceRecord;
    use simple_dns::rdata::{PTR, SRV};
    use tokio::net::TcpListener;

    use super::*;

    const NAME: &str = "_etcd-server._tcp.example.org";

    fn query(name: &str) -> Vec<u8> {
        super::query(name, TYPE::SRV).expect("a name")
    }

    /// What a name server says to a query: these hosts with their priorities, all with one port.
    fn answer(query: &[u8], hosts: &[(u16, &str)], flags: PacketFlag) -> Vec<u8> {
        let query = Packet::parse(query).expect("a query");
        let mut answer = Packet::new_reply(query.id());
        answer.set_flags(flags);
        for (priority, host) in hosts {
            let srv = SRV { priority: *priority, weight: 0, port: 2380, target: Name::new_unchecked(host) };
            let name = query.questions[0].qname.clone();
            answer.answers.push(ResourceRecord::new(name, CLASS::IN, 60, RData::SRV(srv)));
        }
        answer.questions = query.questions;
        answer.build_bytes_vec().expect("it fits")
    }

    #[test]
    fn records_are_in_order_and_may_not_be_there() {
        let query = query(NAME);
        let said = answer(&query, &[(2, "a.org"), (1, "c.org"), (1, "b.org")], PacketFlag::empty());
        let hosts: Vec<_> =
            records::<SrvRecord>(&said).expect("well formed").into_iter().map(|target| target.host).collect();
        assert_eq!(hosts, ["b.org", "c.org", "a.org"]);
        for (code, is_known) in [(0, true), (3, true), (2, false), (5, false)] {
            let mut said = answer(&query, &[], PacketFlag::empty());
            said[3] |= code;
            assert_eq!(records::<SrvRecord>(&said).is_ok_and(|targets| targets.is_empty()), is_known, "code {code}");
        }
        assert!(records::<SrvRecord>(&said[..said.len() - 1]).is_err(), "cut off");
    }

    #[test]
    fn an_address_has_all_its_names() {
        let address = "10.0.0.7".parse().expect("an address");
        assert_eq!(reversed(address), "7.0.0.10.in-addr.arpa");
        let digits = "a.5.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.8.b.d.0.1.0.0.2";
        assert_eq!(reversed("2001:db8::5a".parse().expect("an address")), format!("{digits}.ip6.arpa"));
        let names = ["m-0.etcd.example.org", "m-0.peers.example.org"];
        let query = super::query(&reversed(address), TYPE::PTR).expect("a name");
        let query = Packet::parse(&query).expect("a query");
        let mut answer = Packet::new_reply(query.id());
        for name in names {
            let (of, name) = (query.questions[0].qname.clone(), Name::new_unchecked(name));
            answer.answers.push(ResourceRecord::new(of, CLASS::IN, 60, RData::PTR(PTR(name))));
        }
        let said = answer.build_bytes_vec().expect("it fits");
        assert_eq!(records::<String>(&said).expect("well formed"), names);
        assert!(records::<SrvRecord>(&said).expect("well formed").is_empty(), "of another type");
        let hosts =
            "127.0.0.1 localhost\n10.0.0.7\tm1.example.org m1 # here\n#10.0.0.7 old\n\n10.0.0.70 m2\n 10.0.0.7 m";
        assert_eq!(names_in(hosts, address), ["m1.example.org", "m1", "m"]);
    }

    #[test]
    fn only_the_answer_to_a_question_is_one() {
        let (query, other) = (query(NAME), query("_etcd-server._tcp.example.com"));
        let said = answer(&query, &[], PacketFlag::empty());
        assert!(is_answer(&said, &query) && is_answer(&said.to_ascii_uppercase(), &query.to_ascii_uppercase()));
        assert!(!is_answer(&query, &query), "that is the question");
        assert!(!is_answer(&said, &other) && !is_answer(&said[..HEADER_BYTES + 4], &query) && !is_answer(&[], &query));
    }

    #[test]
    fn short_names_get_the_endings_of_this_network_first() {
        let spellings = |settings: &str, name: &str| {
            let settings = Config::parse(settings).expect("well formed");
            spellings(&settings, name)
        };
        assert_eq!(spellings("", "_s._tcp.a"), ["_s._tcp.a"]);
        let network = "search b.c d\noptions ndots:3";
        assert_eq!(spellings(network, "_s._tcp.a"), ["_s._tcp.a.b.c", "_s._tcp.a.d", "_s._tcp.a"]);
        assert_eq!(spellings(network, "_s._tcp.a.e"), ["_s._tcp.a.e", "_s._tcp.a.e.b.c", "_s._tcp.a.e.d"]);
        assert_eq!(spellings(network, "_s._tcp.a."), ["_s._tcp.a."]);
    }

    #[test]
    fn a_silent_name_server_does_not_hold_up_the_next() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let bind = || UdpSocket::bind((Ipv4Addr::LOCALHOST, 0));
            let (silent, next) = (bind().await.expect("a port"), bind().await.expect("a port"));
            let query = query(NAME);
            let serve = async {
                let mut asked = vec![0; ANSWER_BYTES_MAX];
                let (length, client) = next.recv_from(&mut asked).await.expect("a query");
                let said = answer(&asked[..length], &[], PacketFlag::empty());
                next.send_to(&said, client).await.expect("sent");
            };
            let servers = [&silent, &next].map(|socket| socket.local_addr().expect("bound"));
            let answers = servers.into_iter().map(|server| exchange(server, &query)).collect();
            let (said, ()) = tokio::join!(timeout(time_limit(Duration::from_secs(2)), first_good(answers)), serve);
            assert!(is_answer(&said.expect("in time").expect("answered"), &query));
        });
    }

    /// A name server with the same port for UDP and TCP.
    async fn name_server() -> (UdpSocket, TcpListener) {
        loop {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
            if let Ok(socket) = UdpSocket::bind(listener.local_addr().expect("bound")).await {
                return (socket, listener);
            }
        }
    }

    #[test]
    fn what_does_not_fit_into_a_datagram_comes_over_tcp() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let (socket, listener) = name_server().await;
            let server = listener.local_addr().expect("bound");
            let query = query(NAME);
            let serve = async {
                let mut asked = vec![0; ANSWER_BYTES_MAX];
                let (length, client) = socket.recv_from(&mut asked).await.expect("a query");
                asked.truncate(length);
                let mut forged = answer(&asked, &[(1, "forged.example.org")], PacketFlag::empty());
                forged[0] ^= 1;
                for said in [forged, answer(&asked, &[], PacketFlag::TRUNCATION)] {
                    socket.send_to(&said, client).await.expect("sent");
                }
                let (mut stream, _) = listener.accept().await.expect("it comes again");
                let mut again = vec![0; stream.read_u16().await.expect("a length").into()];
                stream.read_exact(&mut again).await.expect("the query");
                assert_eq!(again, asked);
                let said = answer(&again, &[(1, "a.example.org")], PacketFlag::empty());
                stream.write_u16(said.len() as u16).await.expect("sent");
                stream.write_all(&said).await.expect("sent");
            };
            let (said, ()) = tokio::join!(exchange(server, &query), serve);
            let expected = SrvRecord { priority: 1, host: "a.example.org".into(), port: 2380 };
            assert_eq!(records::<SrvRecord>(&said.expect("answered")).expect("well formed"), [expected]);
        });
    }
}
