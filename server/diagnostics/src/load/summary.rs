//! Adds up the records of all members to the rows of a `Top` response.

use std::collections::BTreeMap;

use bytes::Bytes;
use daymark_api::daymark::v1;
use daymark_api::daymark::v1::top_request::Order;

use super::Amounts;
use super::prefixes::{self, Item};
use super::report::{Record, Report, host_of, window};

/// The rows of each list: without a limit in the request, and at most.
const ROWS_DEFAULT: usize = 10;
const ROWS_MAX: usize = 100;

/// What records are grouped by. A further one needs a name in [`Entry`], and a list in the response.
#[derive(Copy, Clone)]
enum Dimension {
    Prefix,
    Client,
    User,
    Method,
}

/// A record with its name in each [`Dimension`]. An empty name counts for no row.
struct Entry<'a> {
    names: [&'a [u8]; 4],
    amounts: Amounts,
}

struct Ranking {
    total: Amounts,
    order: Order,
}

/// Makes the response from the reports of `members`, joined into `all`. It has no header yet.
pub fn summarize(mut all: Report, mut members: Vec<v1::TopMember>, request: &v1::TopRequest) -> v1::TopResponse {
    let limit = if request.limit == 0 { ROWS_DEFAULT } else { (request.limit as usize).min(ROWS_MAX) };
    all.keep_slowest(limit);
    let Report { mut records, slow_requests, slow_watchers, troubles } = all;
    if request.by_host {
        records.iter_mut().for_each(|record| record.origin.client = host_of(&record.origin.client));
    }
    for member in &mut members {
        let own = records.iter().filter(|record| record.origin.member_id == member.id);
        member.usage = Some(usage(own.map(Record::amounts).sum()));
    }
    let ranking = Ranking { total: records.iter().map(Record::amounts).sum(), order: request.order() };
    let items: Vec<_> = records
        .iter()
        .map(|record| Item { key: &record.origin.key, range_end: &record.origin.range_end, amounts: record.amounts() })
        .collect();
    let prefixes = prefixes::assign(&items, &request.prefix, &|amounts| ranking.score(amounts));
    let mut entries = Vec::with_capacity(records.len());
    for (record, prefix) in records.iter().zip(prefixes) {
        let names = [prefix, record.origin.client.as_bytes(), record.origin.user.as_bytes(), record.method.as_bytes()];
        entries.push(Entry { names, amounts: record.amounts() });
    }
    let entries: Vec<_> = entries.iter().collect();
    let rows = |dimension| {
        let groups = ranking.groups(&entries, dimension).into_iter().take(limit);
        groups.map(|(name, amounts, entries)| ranking.row(name, amounts, &entries)).collect()
    };
    v1::TopResponse {
        seconds: window(request).as_secs() as u32,
        total: Some(usage(ranking.total)),
        prefixes: rows(Dimension::Prefix),
        clients: rows(Dimension::Client),
        users: rows(Dimension::User),
        methods: rows(Dimension::Method),
        slow_requests,
        slow_watchers,
        troubles,
        tenant: request.tenant.clone(),
        members,
        ..Default::default()
    }
}

impl Ranking {
    /// How busy `amounts` are, from 0 to 1.
    fn score(&self, amounts: Amounts) -> f64 {
        let shares = amounts.shares_of(self.total);
        match self.order {
            Order::Share => shares.largest(),
            Order::Requests => shares.requests,
            Order::Bytes => shares.bytes,
            Order::Time => shares.seconds,
        }
    }

    /// Groups entries by their names, the busiest group first.
    fn groups<'a>(&self, entries: &[&'a Entry<'a>], by: Dimension) -> Vec<(&'a [u8], Amounts, Vec<&'a Entry<'a>>)> {
        let mut named: BTreeMap<&[u8], Vec<&Entry<'_>>> = BTreeMap::new();
        for entry in entries.iter().filter(|entry| !entry.names[by as usize].is_empty()) {
            named.entry(entry.names[by as usize]).or_default().push(entry);
        }
        let sum = |entries: &[&Entry<'_>]| entries.iter().map(|entry| entry.amounts).sum::<Amounts>();
        let mut groups: Vec<_> = named.into_iter().map(|(name, entries)| (name, sum(&entries), entries)).collect();
        groups.sort_by(|one, other| self.score(other.1).total_cmp(&self.score(one.1)));
        groups
    }

    fn row<'a>(&self, name: &[u8], amounts: Amounts, entries: &[&'a Entry<'a>]) -> v1::TopRow {
        let busiest = |dimension| self.groups(entries, dimension).first().map_or(&[][..], |group| group.0);
        let text = |dimension| String::from_utf8_lossy(busiest(dimension)).into_owned();
        v1::TopRow {
            name: Bytes::copy_from_slice(name),
            usage: Some(usage(amounts)),
            share_permille: (amounts.shares_of(self.total).largest() * 1000.0).round() as u32,
            prefix: Bytes::copy_from_slice(busiest(Dimension::Prefix)),
            client: text(Dimension::Client),
            user: text(Dimension::User),
            method: text(Dimension::Method),
        }
    }
}

fn usage(amounts: Amounts) -> v1::Usage {
    let [requests, bytes, time_micros] =
        [amounts.requests, amounts.bytes, amounts.seconds * 1e6].map(|amount| amount.round() as u64);
    v1::Usage { requests, bytes, time_micros }
}
