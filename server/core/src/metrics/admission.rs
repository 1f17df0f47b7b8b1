//! Counts the clients that are turned away before they can make a call, and the open connections of each host. The
//! statistics of calls cannot show a client that never gets that far.
//!
//! Metrics have only the counts. Addresses and names are for root, who gets them through the method `Top`.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use daymark_api::daymark::v1::{self, member_status};
use parking_lot::Mutex;

use super::exposition::Exposition;
use crate::subject::TENANT_PREFIX;

/// The text by which a starting member recognizes `daymark status` in the first bytes of its connection. The command
/// sends the text as its user agent, or as an ALPN protocol in its TLS handshake. The text is no secret: it gives access
/// only to metrics and health checks, which the port also serves after the start.
pub const STATUS_MARK: &str = "daymark-status";
/// The value of `SETTINGS_MAX_HEADER_LIST_SIZE` by which a member at its connection limit recognizes the HTTP/2
/// connection of an operator's command. It grants a connection, and no rights. The client library has the same number.
pub const OPERATOR_MARK: u32 = 19_787;

/// The metric with the attempts of the clients that are still being rejected.
pub const ONGOING: &str = "daymark_ongoing_rejections";
/// The metric with the most client connections.
pub const CONNECTIONS_LIMIT: &str = "daymark_net_connections_limit";
/// The metric with the number of further connections that the limit allows.
pub const CONNECTIONS_AVAILABLE: &str = "daymark_net_connections_available";
/// From this share of the limit on, the operator is warned.
pub const CONNECTIONS_PERCENT_MAX: u64 = 80;
/// In the place of a method: the row names the host with the most connections.
pub const BUSIEST_HOST: &str = "(open connections)";

/// The period that the rows of `Top` count, and the least time for which a rejected client is reported.
const RECENT: Duration = Duration::from_secs(5);
/// A client is forgotten after this time without an attempt. gRPC waits up to 144 s before it connects again.
const MEMORY: Duration = Duration::from_secs(150);
/// Fewer attempts, or attempts within a shorter time, may be one mistyped command.
const ATTEMPTS_MIN: u64 = 3;
const SPAN_MIN: Duration = Duration::from_secs(2);
/// After this many attempts, the client is taken for a program that is locked out.
const LOCKED_OUT_ATTEMPTS: u64 = 10;
/// This many clients are told apart at each stage. Further ones are counted together.
const CLIENTS_MAX: usize = 32;
/// Names and reasons may come from the client, and are cut to this length.
const TEXT_BYTES_MAX: usize = 256;

/// Where a client is turned away.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Too many connections are open.
    Connection,
    /// The TLS handshake fails.
    Handshake,
    /// The password is wrong, or a call comes from no known user.
    Login,
}

impl Stage {
    pub const ALL: [Self; 3] = [Self::Connection, Self::Handshake, Self::Login];

    /// The value of the label `stage`.
    pub fn label(self) -> &'static str {
        match self {
            Self::Connection => "connection",
            Self::Handshake => "handshake",
            Self::Login => "login",
        }
    }

    /// The rejections at this stage, from a member's status.
    pub fn rejections(self, status: &member_status::Admission) -> member_status::Rejections {
        [status.connections, status.handshakes, status.logins][self as usize].unwrap_or_default()
    }

    /// What a row of `Top` has in the place of a method.
    pub fn method(self) -> String {
        format!("({})", self.label())
    }
}

/// The rejected clients and the open connections of one server. All net threads share it.
#[derive(Default)]
pub struct Admission {
    stages: Mutex<[Rejections; 3]>,
    /// The connections that count against the limit, by host. Unix sockets have none.
    hosts: Mutex<BTreeMap<Option<IpAddr>, u64>>,
    /// The sum over `hosts`.
    open: AtomicU64,
    limit: AtomicU64,
}

#[derive(Default)]
struct Rejections {
    total: u64,
    clients: BTreeMap<RejectedClient, Attempts>,
}

/// The default stands for the clients beyond [`CLIENTS_MAX`].
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct RejectedClient {
    host: String,
    name: String,
    reason: String,
}

struct Attempts {
    count: u64,
    first: Instant,
    last: Instant,
    longest_pause: Duration,
    /// The beginning and the attempts of each recent second that had some.
    seconds: VecDeque<(Instant, u64)>,
}

/// Counts a connection against the limit until it is dropped.
pub struct OpenConnection {
    admission: Arc<Admission>,
    host: Option<IpAddr>,
}

impl Admission {
    /// Counts a rejection. `name` is the user or the common name that the client has claimed, and may be empty.
    pub fn reject(&self, stage: Stage, peer: Option<SocketAddr>, name: &str, reason: &str, now: Instant) {
        let cut = |text: &str| text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned();
        let mut client = RejectedClient { host: host_text(host_of(peer)), name: cut(name), reason: cut(reason) };
        let Rejections { total, clients } = &mut self.stages.lock()[stage as usize];
        *total += 1;
        clients.retain(|_, attempts| now.saturating_duration_since(attempts.last) < MEMORY);
        if clients.len() >= CLIENTS_MAX && !clients.contains_key(&client) {
            // A crowd of strangers must not hide that named clients are locked out.
            let name = if client.is_own(stage) { "several names" } else { "" };
            client = RejectedClient { name: name.into(), ..RejectedClient::default() };
        }
        clients.entry(client).or_insert_with(|| Attempts::new(now)).add(now);
    }

    /// Counts a new connection from `peer`.
    pub fn open(self: &Arc<Self>, peer: Option<SocketAddr>) -> OpenConnection {
        let host = host_of(peer);
        *self.hosts.lock().entry(host).or_default() += 1;
        self.open.fetch_add(1, Ordering::Relaxed);
        OpenConnection { admission: self.clone(), host }
    }

    /// The number of connections that count against the limit.
    pub fn open_count(&self) -> u64 {
        self.open.load(Ordering::Relaxed)
    }

    /// The most connections, apart from those of operators.
    pub fn limit(&self) -> u64 {
        self.limit.load(Ordering::Relaxed)
    }

    /// Records the connection limit, which follows the process's limit of open files.
    pub fn set_limit(&self, limit: u64) {
        self.limit.store(limit, Ordering::Relaxed);
    }

    /// The rows for `Top`: the clients that are still being rejected and, near the limit, the [`BUSIEST_HOST`].
    pub fn troubles(&self, member_id: u64, now: Instant) -> Vec<v1::Trouble> {
        let row = |method: String, client: &RejectedClient, calls| v1::Trouble {
            origin: Some(v1::Origin {
                member_id,
                client: client.host.clone(),
                user: client.name.clone(),
                ..Default::default()
            }),
            method,
            outcome: v1::trouble::Outcome::Refused.into(),
            reason: client.reason.clone(),
            calls,
            worst_micros: 0,
        };
        let mut rows = Vec::new();
        for (stage, rejections) in Stage::ALL.into_iter().zip(&*self.stages.lock()) {
            let ongoing = rejections.ongoing(stage, now);
            rows.extend(ongoing.map(|(client, attempts)| row(stage.method(), client, attempts.recent(now))));
        }
        if self.open_count() * 100 >= self.limit() * CONNECTIONS_PERCENT_MAX
            && let Some((host, count)) = self.hosts.lock().iter().max_by_key(|(_, count)| **count)
        {
            let reason = format!("holds {count} connections");
            let client = RejectedClient { host: host_text(*host), name: String::new(), reason };
            rows.push(row(BUSIEST_HOST.into(), &client, 0));
        }
        rows
    }

    /// The counts for the member's status.
    pub fn status(&self, now: Instant) -> member_status::Admission {
        let [connections, handshakes, logins] = Stage::ALL.map(|stage| {
            let mut sum = member_status::Rejections::default();
            for (client, attempts) in self.stages.lock()[stage as usize].ongoing(stage, now) {
                sum.attempts += attempts.count;
                if stage == Stage::Connection || (attempts.count >= LOCKED_OUT_ATTEMPTS && client.is_own(stage)) {
                    sum.locked_out_attempts += attempts.count;
                }
            }
            Some(sum)
        });
        let connections_limit = self.limit();
        let connections_available = connections_limit.saturating_sub(self.open_count());
        member_status::Admission { connections_limit, connections_available, connections, handshakes, logins }
    }

    /// Writes the metrics.
    pub fn expose(&self, now: Instant, out: &mut Exposition) {
        let status = self.status(now);
        out.gauge(CONNECTIONS_LIMIT, "the most client connections", status.connections_limit);
        out.gauge(CONNECTIONS_AVAILABLE, "further connections within the limit", status.connections_available);
        let mut totals = out.counters("daymark_rejections_total", "rejected connections, TLS handshakes and logins");
        for stage in Stage::ALL {
            totals.row(&[("stage", &stage.label())], self.stages.lock()[stage as usize].total);
        }
        let mut ongoing = out.gauges(ONGOING, "attempts of the clients that are still being rejected");
        for stage in Stage::ALL {
            let member_status::Rejections { attempts, locked_out_attempts } = stage.rejections(&status);
            ongoing.row(&[("locked_out", &false), ("stage", &stage.label())], attempts - locked_out_attempts);
            ongoing.row(&[("locked_out", &true), ("stage", &stage.label())], locked_out_attempts);
        }
    }
}

impl Rejections {
    /// The clients that keep trying. Clients back off, so each counts until it has been silent for twice its longest
    /// pause. A rejected connection is never the client's mistake, and counts at once.
    fn ongoing(&self, stage: Stage, now: Instant) -> impl Iterator<Item = (&RejectedClient, &Attempts)> {
        self.clients.iter().filter(move |(_, attempts)| {
            let is_repeated = attempts.count >= ATTEMPTS_MIN && attempts.last - attempts.first >= SPAN_MIN;
            let silence_max = (2 * attempts.longest_pause).clamp(RECENT, MEMORY);
            (is_repeated || stage == Stage::Connection) && now.saturating_duration_since(attempts.last) < silence_max
        })
    }
}

impl RejectedClient {
    /// Whether this seems to be one of the cluster's own clients, and not a port scanner or the user of a tenant.
    fn is_own(&self, stage: Stage) -> bool {
        let lacks_credentials = stage == Stage::Login && !self.host.is_empty();
        (!self.name.is_empty() || lacks_credentials) && !self.name.starts_with(TENANT_PREFIX)
    }
}

impl Attempts {
    fn new(now: Instant) -> Self {
        Self { count: 0, first: now, last: now, longest_pause: Duration::ZERO, seconds: VecDeque::new() }
    }

    fn add(&mut self, now: Instant) {
        // Another thread may have read the clock later, and taken the lock earlier.
        let now = now.max(self.last);
        self.count += 1;
        self.longest_pause = self.longest_pause.max(now - self.last);
        self.last = now;
        self.seconds.retain(|(begun, _)| now - *begun < RECENT);
        match self.seconds.back_mut().filter(|(begun, _)| now - *begun < Duration::from_secs(1)) {
            Some((_, count)) => *count += 1,
            None => self.seconds.push_back((now, 1)),
        }
    }

    fn recent(&self, now: Instant) -> u64 {
        let seconds = self.seconds.iter().filter(|(begun, _)| now.saturating_duration_since(*begun) < RECENT);
        seconds.map(|(_, count)| count).sum()
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.admission.open.fetch_sub(1, Ordering::Relaxed);
        let mut hosts = self.admission.hosts.lock();
        match hosts.get_mut(&self.host) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(hosts.remove(&self.host)),
        }
    }
}

fn host_of(peer: Option<SocketAddr>) -> Option<IpAddr> {
    peer.map(|peer| peer.ip().to_canonical())
}

fn host_text(host: Option<IpAddr>) -> String {
    host.map_or_else(|| "local".to_owned(), |host| host.to_string())
}
