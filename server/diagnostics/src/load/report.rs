//! The load of one member. The member collects a [`ThreadLoad`] from each net thread, and reduces them to one
//! [`Report`], which it uses itself or sends to the member that a client has asked.

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::time::Duration;

use daymark_api::daymark::v1;
use daymark_core::subject::{Client, Subject, TENANT_PREFIX, address_text};

use super::Amounts;
use super::recorder::{KEPT, Sample, SlowRequest};
use super::sampler::thin;

/// The window of a request that names none.
const WINDOW_DEFAULT: Duration = Duration::from_secs(5);
/// The most samples of a report: some 300 kB with Kubernetes' keys.
const RECORDS_MAX: usize = 2048;
/// The most slow requests, and the most slow watchers, of a report.
pub const SLOW_MAX: usize = 500;

/// How far back `request` looks.
pub fn window(request: &v1::TopRequest) -> Duration {
    if request.seconds == 0 { WINDOW_DEFAULT } else { Duration::from_secs(request.seconds.into()).min(KEPT) }
}

/// What one net thread knows.
pub struct ThreadLoad {
    pub samples: Vec<Sample>,
    pub slow_requests: Vec<SlowRequest>,
    /// Each without its `origin`.
    pub slow_watchers: Vec<(Client, Subject, v1::SlowWatcher)>,
}

/// The load of one member. The numbers of the fields are frozen: see `docs/formats/peer-calls.md`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Report {
    #[prost(message, repeated, tag = "1")]
    pub records: Vec<Record>,
    #[prost(message, repeated, tag = "2")]
    pub slow_requests: Vec<v1::SlowRequest>,
    #[prost(message, repeated, tag = "3")]
    pub slow_watchers: Vec<v1::SlowWatcher>,
    #[prost(message, repeated, tag = "4")]
    pub troubles: Vec<v1::Trouble>,
}

/// A sampled request, and the amounts that it stands for.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Record {
    #[prost(message, required, tag = "1")]
    pub origin: v1::Origin,
    #[prost(string, tag = "2")]
    pub method: String,
    #[prost(double, tag = "3")]
    pub requests: f64,
    #[prost(double, tag = "4")]
    pub bytes: f64,
    #[prost(double, tag = "5")]
    pub seconds: f64,
}

impl Record {
    /// What the record stands for.
    pub fn amounts(&self) -> Amounts {
        Amounts { requests: self.requests, bytes: self.bytes, seconds: self.seconds }
    }
}

impl Report {
    /// Makes the report of the member `member_id`, with what `request` selects.
    pub fn of(threads: Vec<ThreadLoad>, member_id: u64, request: &v1::TopRequest) -> Self {
        let selected = |client: Client, Subject { key, range_end }| {
            let (user, client) = (String::from_utf8_lossy(&client.user).into_owned(), address_text(client.peer));
            Some(v1::Origin { member_id, client, user, key, range_end }).filter(|origin| selects(request, origin))
        };
        let (mut report, mut samples) = (Self::default(), Vec::new());
        for thread in threads {
            for Sample { source, amounts, .. } in thread.samples {
                samples.extend(selected(source.client, source.subject).map(|origin| (origin, source.method, amounts)));
            }
            for SlowRequest { at, source, details } in thread.slow_requests {
                let Some(origin) = selected(source.client, source.subject) else { continue };
                let (origin, method, age_millis) =
                    (Some(origin), source.method.into(), at.elapsed().as_millis() as u64);
                report.slow_requests.push(v1::SlowRequest { origin, method, age_millis, ..details });
            }
            for (client, subject, details) in thread.slow_watchers {
                let Some(origin) = selected(client, subject) else { continue };
                report.slow_watchers.push(v1::SlowWatcher { origin: Some(origin), ..details });
            }
        }
        thin(&mut samples, RECORDS_MAX, |(_, _, amounts)| amounts);
        for (origin, method, Amounts { requests, bytes, seconds }) in samples {
            report.records.push(Record { origin, method: method.into(), requests, bytes, seconds });
        }
        report.keep_slowest(SLOW_MAX);
        report
    }

    /// Orders the slow requests and watchers, the slowest first, and keeps `count_max` of each.
    pub fn keep_slowest(&mut self, count_max: usize) {
        self.slow_requests.sort_by_key(|slow| Reverse(slow.took_micros));
        self.slow_requests.truncate(count_max);
        self.slow_watchers.sort_by_key(|slow| Reverse(slow.revisions_behind));
        self.slow_watchers.truncate(count_max);
        // The health rules add these up, so a caller's limit does not apply.
        self.troubles.sort_by_key(|trouble| Reverse(trouble.calls));
        self.troubles.truncate(SLOW_MAX);
    }

    /// Keeps everything whose origin `keeps` accepts. That function may also change the origin.
    pub fn retain(&mut self, keeps: impl Fn(&mut v1::Origin) -> bool) {
        self.records.retain_mut(|record| keeps(&mut record.origin));
        self.slow_requests.retain_mut(|slow| slow.origin.as_mut().is_some_and(&keeps));
        self.slow_watchers.retain_mut(|slow| slow.origin.as_mut().is_some_and(&keeps));
        self.troubles.retain_mut(|trouble| trouble.origin.as_mut().is_some_and(&keeps));
    }
}

/// Whether `origin` passes the filters of `request`.
pub fn selects(request: &v1::TopRequest, origin: &v1::Origin) -> bool {
    let v1::TopRequest { prefix, client, user, .. } = request;
    origin.key.starts_with(prefix)
        && (client.is_empty() || *client == origin.client || *client == host_of(&origin.client))
        && (user.is_empty() || *user == origin.user)
}

/// The filters that select what `request` does within its tenant.
pub fn in_tenant(request: &v1::TopRequest) -> v1::TopRequest {
    let user = format!("{TENANT_PREFIX}{}", request.tenant);
    let prefix = match request.prefix.is_empty() {
        true => Default::default(),
        false => [user.as_bytes(), b":", &request.prefix].concat().into(),
    };
    v1::TopRequest { user, prefix, tenant: String::new(), ..request.clone() }
}

/// Undoes [`Subject::of_tenant`], so that `origin` has the keys that the clients of its tenant see.
pub fn show_as_in_tenant(origin: &mut v1::Origin) {
    let length = origin.user.len();
    let is_open = origin.range_end.get(length..) == Some(b";");
    let inner = |key: &bytes::Bytes| key.slice(key.len().min(length + 1)..);
    origin.range_end = if is_open { vec![0].into() } else { inner(&origin.range_end) };
    origin.key = inner(&origin.key);
}

/// A client's address without its port.
pub fn host_of(client: &str) -> String {
    client.parse::<SocketAddr>().map_or_else(|_| client.to_owned(), |address| address.ip().to_string())
}
