//! Counts the calls that fail, are refused or are slow, by client. The health rules judge a cluster by them. A sample
//! would miss a few failures among many calls, so these counts are exact. Only calls that go wrong come here.

use std::collections::VecDeque;
use std::time::Duration;

use daymark_api::daymark::v1;
use daymark_api::daymark::v1::member_status::TroubledCalls;
use daymark_api::daymark::v1::trouble::Outcome;
use daymark_core::metrics::exposition::Exposition;
use daymark_core::rpc::Rpc;
use daymark_core::subject::{Client, Subject, TENANT_PREFIX, address_text};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::recorder::Source;

/// How long a call counts as recent.
pub const WINDOW: Duration = Duration::from_secs(5);
/// The metric with the recent calls, and the one with all since the start.
pub const RECENT: &str = "daymark_recent_troubled_calls";
pub const TOTAL: &str = "daymark_troubled_calls_total";
/// The values of the label `outcome`.
pub const OUTCOMES: [(Outcome, &str); 4] = [
    (Outcome::Failed, "failed"),
    (Outcome::Refused, "refused"),
    (Outcome::Limited, "limited"),
    (Outcome::Slow, "slow"),
];
/// The values of the label `store`.
pub const STORES: [&str; 2] = ["outside", "tenants"];

const PERIOD: Duration = Duration::from_millis(500);
/// In one period, so many connections are told apart. Further ones count by user, and at last not even by that.
const CONNECTIONS_MAX: usize = 32;
const USERS_MAX: usize = 128;

/// Whether calls of `rpc` count. Others are slow by their nature, wait for other clients, or are an operator's.
pub fn counts(rpc: Rpc) -> bool {
    matches!(rpc, Rpc::Put | Rpc::Range | Rpc::Txn | Rpc::DeleteRange | Rpc::LeaseGrant | Rpc::RangeStream)
}

/// The calls of a member that went wrong. All net threads share it.
#[derive(Default)]
pub struct Troubles(Mutex<Counts>);

#[derive(Default)]
struct Counts {
    /// The newest first, each with its beginning.
    periods: VecDeque<(Instant, Vec<Entry>)>,
    /// By store and outcome.
    totals: [[u64; 4]; 2],
}

struct Entry {
    source: Source,
    /// Whether `source` has the address of the client.
    is_named: bool,
    outcome: Outcome,
    reason: String,
    calls: u64,
    worst: Duration,
}

/// One call that went wrong.
pub struct Troubled<'a> {
    pub client: Client,
    pub rpc: Rpc,
    pub range: (&'a [u8], &'a [u8]),
    pub outcome: Outcome,
    pub reason: &'a str,
    pub took: Duration,
}

impl Troubles {
    /// Counts a call that ends `now`.
    pub fn note(&self, call: Troubled<'_>, now: Instant) {
        let Troubled { mut client, rpc, range, outcome, reason, took } = call;
        let Counts { periods, totals } = &mut *self.0.lock();
        totals[usize::from(client.is_tenant)][outcome as usize] += 1;
        if periods.front().is_none_or(|(begun, _)| now.saturating_duration_since(*begun) >= PERIOD) {
            periods.retain(|(begun, _)| now.saturating_duration_since(*begun) < WINDOW);
            periods.push_front((now, Vec::new()));
        }
        let entries = &mut periods[0].1;
        let find = |entries: &[Entry], client: &Client, is_named: bool| {
            entries.iter().position(|entry| {
                let Source { client: known, method, .. } = &entry.source;
                (entry.is_named, entry.outcome, known.peer) == (is_named, outcome, client.peer)
                    && (*method, &known.user, &*entry.reason) == (rpc.name(), &client.user, reason)
            })
        };
        let (mut place, mut is_named) = (find(entries, &client, true), true);
        if place.is_none() && entries.len() >= CONNECTIONS_MAX {
            (client.peer, is_named) = (None, false);
            place = find(entries, &client, false);
        }
        if place.is_none() && entries.len() >= USERS_MAX {
            client.user = if client.is_tenant { TENANT_PREFIX.into() } else { Default::default() };
            place = find(entries, &client, false);
        }
        let place = place.unwrap_or_else(|| {
            let source = Source { client, subject: Subject::copy_of(range.0, range.1), method: rpc.name() }.shown();
            entries.push(Entry { source, is_named, outcome, reason: reason.to_owned(), calls: 0, worst: took });
            entries.len() - 1
        });
        let entry = &mut entries[place];
        (entry.calls, entry.worst) = (entry.calls + 1, entry.worst.max(took));
    }

    /// The recent calls of the member `member_id`, the most frequent first.
    pub fn list(&self, member_id: u64, now: Instant) -> Vec<v1::Trouble> {
        let mut list: Vec<v1::Trouble> = Vec::new();
        for Entry { source, is_named, outcome, reason, calls, worst } in self.0.lock().recent(now) {
            let client = if *is_named { address_text(source.client.peer) } else { String::new() };
            let user = String::from_utf8_lossy(&source.client.user).into_owned();
            let is_same = |known: &&mut v1::Trouble| {
                (known.outcome(), &*known.method, &known.reason) == (*outcome, source.method, reason)
                    && known.origin.as_ref().is_some_and(|origin| (&origin.client, &origin.user) == (&client, &user))
            };
            let worst_micros = worst.as_micros() as u64;
            if let Some(known) = list.iter_mut().find(is_same) {
                (known.calls, known.worst_micros) = (known.calls + calls, known.worst_micros.max(worst_micros));
                continue;
            }
            let Subject { key, range_end } = source.subject.clone();
            let origin = Some(v1::Origin { member_id, client, user, key, range_end });
            let (method, outcome, reason) = (source.method.into(), (*outcome).into(), reason.clone());
            list.push(v1::Trouble { origin, method, outcome, reason, calls: *calls, worst_micros });
        }
        list.sort_by_key(|trouble| std::cmp::Reverse(trouble.calls));
        list
    }

    /// How many calls have not succeeded since the start.
    pub fn errors(&self) -> u64 {
        self.0
            .lock()
            .totals
            .iter()
            .map(|of_store| of_store.iter().sum::<u64>() - of_store[Outcome::Slow as usize])
            .sum()
    }

    /// The recent calls, for the member's status.
    pub fn status(&self, now: Instant) -> Vec<TroubledCalls> {
        let mut rows = Vec::new();
        for (is_in_tenants, figures) in [false, true].into_iter().zip(self.0.lock().recent_sums(now)) {
            let row = |(outcome, _): (Outcome, _)| TroubledCalls {
                outcome: outcome.into(),
                is_in_tenants,
                calls: figures[outcome as usize],
            };
            rows.extend(OUTCOMES.map(row).into_iter().filter(|row| row.calls > 0));
        }
        rows
    }

    /// Writes the metrics [`RECENT`] and [`TOTAL`].
    pub fn expose(&self, now: Instant, out: &mut Exposition) {
        let counts = self.0.lock();
        for (name, figures) in [(RECENT, counts.recent_sums(now)), (TOTAL, counts.totals)] {
            let mut rows = match name {
                RECENT => out.gauges(name, "calls for keys and leases that went wrong in the last 5 seconds"),
                _ => out.counters(name, "calls for keys and leases that went wrong"),
            };
            for (store, figures) in STORES.into_iter().zip(figures) {
                for (outcome, label) in OUTCOMES {
                    rows.row(&[("outcome", &label), ("store", &store)], figures[outcome as usize]);
                }
            }
        }
    }
}

impl Counts {
    /// By store and outcome.
    fn recent_sums(&self, now: Instant) -> [[u64; 4]; 2] {
        let mut sums = [[0; 4]; 2];
        for entry in self.recent(now) {
            sums[usize::from(entry.source.client.is_tenant)][entry.outcome as usize] += entry.calls;
        }
        sums
    }

    fn recent(&self, now: Instant) -> impl Iterator<Item = &Entry> {
        let periods = self.periods.iter().filter(move |(begun, _)| now.saturating_duration_since(*begun) < WINDOW);
        periods.flat_map(|(_, entries)| entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_number_of_clients_is_counted_in_a_bounded_table() {
        let (troubles, start) = (Troubles::default(), Instant::now());
        for number in 0..20_000_u32 {
            let peer = Some(([127, 0, 0, 1], (number % 5000) as u16).into());
            let client = Client { peer, user: format!("user-{}", number % 5000).into(), is_tenant: false };
            let (rpc, range, outcome) = (Rpc::Put, (&b"k"[..], &b""[..]), Outcome::Refused);
            let call = Troubled { client, rpc, range, outcome, reason: "busy", took: Duration::ZERO };
            troubles.note(call, start + Duration::from_micros(100) * number);
        }
        let list = troubles.list(1, start + Duration::from_secs(2));
        assert_eq!(list.iter().map(|trouble| trouble.calls).sum::<u64>(), 20_000);
        assert!(list.len() <= USERS_MAX + 1, "{}", list.len());
        assert_eq!((troubles.list(1, start + Duration::from_secs(7)), troubles.errors()), (Vec::new(), 20_000));
    }
}
