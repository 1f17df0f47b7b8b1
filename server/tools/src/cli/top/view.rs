//! Formats the response of `Top` as tables or as JSON. Both have rates where the response has sums.

use daymark_api::daymark::v1::top_member::State;
use daymark_api::daymark::v1::trouble::Outcome;
use daymark_api::daymark::v1::{Origin, SlowRequest, SlowWatcher, TopMember, TopResponse, TopRow, Trouble, Usage};
use daymark_core::subject::TENANT_PREFIX;
use daymark_core::text;
use daymark_storage::mvcc::KeyRange;
use indicatif::BinaryBytes;
use serde_json::{Value, json};

use crate::cli::output;

/// Amounts of a second. `time` is in seconds, so it is the mean number of requests in progress.
struct Rates {
    requests: f64,
    bytes: f64,
    time: f64,
}

impl Rates {
    fn of(usage: Option<Usage>, top: &TopResponse) -> Self {
        let (usage, seconds) = (usage.unwrap_or_default(), f64::from(top.seconds.max(1)));
        let rate = |sum: u64| sum as f64 / seconds;
        Self { requests: rate(usage.requests), bytes: rate(usage.bytes), time: rate(usage.time_micros) / 1e6 }
    }

    fn cells(&self) -> [String; 3] {
        let decimals = usize::from(self.requests < 10.0 && self.requests > 0.0);
        [format!("{:.decimals$}", self.requests), BinaryBytes(self.bytes as u64).to_string(), duration(self.time)]
    }

    /// Adds the rates to a JSON object.
    fn added_to(&self, mut object: Value) -> Value {
        object["requests_per_second"] = self.requests.into();
        object["bytes_per_second"] = self.bytes.into();
        object["seconds_per_second"] = self.time.into();
        object
    }
}

fn duration(seconds: f64) -> String {
    match seconds {
        0.0 => "0".into(),
        ..0.01 => format!("{:.2} ms", seconds * 1e3),
        ..1.0 => format!("{:.0} ms", seconds * 1e3),
        _ => format!("{seconds:.1} s"),
    }
}

/// The response as text, with at most `rows_max` rows in each table. Tables without rows are left out.
pub fn text(top: &TopResponse, rows_max: usize) -> String {
    let [requests, bytes, time] = Rates::of(top.total, top).cells();
    let mut page =
        format!("Last {} s: {requests} requests, {bytes} and {time} of request time a second\n", top.seconds);
    let member = |member: &TopMember| match member.state() {
        State::Counted => format!("{} {}/s", text::name(&member.name), Rates::of(member.usage, top).cells()[0]),
        State::Unreachable | State::Unsupported => format!("{} NOT COUNTED (no response)", text::name(&member.name)),
    };
    page += &format!("Members: {}\n", top.members.iter().map(member).collect::<Vec<_>>().join(", "));
    if !top.tenant.is_empty() {
        page += &format!("This shows only the tenant {}.\n", text::name(&top.tenant));
    }
    if top.users.iter().any(|user| user.name.starts_with(TENANT_PREFIX.as_bytes())) {
        page += "The user tenant/NAME stands for everyone who accesses that tenant, including root.\n";
    }
    if top.restricted {
        page += "This shows only the keys that you may read, and no other user. Root sees everything.\n";
    }
    let of_client = |row: &TopRow| caller(&row.client, &row.user);
    let of_prefix = |row: &TopRow| prefix(&row.prefix);
    let rows = |title: &str, rows: &[TopRow], detail_title: &str, detail: &dyn Fn(&TopRow) -> String| {
        let cells = |row: &TopRow| {
            let [requests, bytes, time] = Rates::of(row.usage, top).cells();
            let name = match title {
                "PREFIX" => prefix(&row.name),
                "CLIENT" => caller(&String::from_utf8_lossy(&row.name), &row.user),
                _ => text::name(&row.name),
            };
            let share = format!("{:.0}%", f64::from(row.share_permille) / 10.0);
            [share, requests, bytes, time, name, detail(row).trim().to_owned()]
        };
        table(["SHARE", "REQ/S", "BYTES/S", "TIME/S", title, detail_title], rows.iter().take(rows_max).map(cells))
    };
    let with_method = |row: &TopRow, rest: String| format!("{} {rest}", text::name(&row.method));
    page += &rows("PREFIX", &top.prefixes, "MOSTLY", &|row| with_method(row, of_client(row)));
    page += &rows("CLIENT", &top.clients, "MOSTLY", &|row| with_method(row, of_prefix(row)));
    page += &rows("USER", &top.users, "MOSTLY", &|row| with_method(row, of_prefix(row)));
    page += &rows("METHOD", &top.methods, "MOSTLY", &of_prefix);
    let trouble = |trouble: &Trouble| {
        let [member, client, range] = origin_cells(trouble.origin.as_ref(), top);
        let call = format!("{} {range}", text::name(&trouble.method));
        [trouble.calls.to_string(), outcome(trouble), member, client, call.trim().into(), text::name(&trouble.reason)]
    };
    // A tenant's limit may only have delayed a request.
    for (outcomes, title, detail) in [
        (&[Outcome::Failed, Outcome::Refused][..], "FAILED REQUEST", "ERROR"),
        (&[Outcome::Limited][..], "LIMITED REQUEST", "REASON"),
    ] {
        let listed = top.troubles.iter().filter(|trouble| outcomes.contains(&trouble.outcome()) && trouble.calls > 0);
        page += &table(["IN 5 S", "RESULT", "MEMBER", "CLIENT", title, detail], listed.take(rows_max).map(trouble));
    }
    let slow_request = |slow: &SlowRequest| {
        let [member, client, range] = origin_cells(slow.origin.as_ref(), top);
        let (took, age) = (duration(slow.took_micros as f64 / 1e6), format!("{} s", slow.age_millis / 1000));
        let (method, code) = (text::name(&slow.method), text::name(&slow.code));
        let result = if code == "OK" { BinaryBytes(slow.response_bytes).to_string() } else { code };
        [took, age, result, member, client, format!("{method} {range}")]
    };
    let titles = ["TOOK", "AGO", "RESPONSE", "MEMBER", "CLIENT", "SLOW REQUEST"];
    page += &table(titles, top.slow_requests.iter().take(rows_max).map(slow_request));
    let slow_watcher = |slow: &SlowWatcher| {
        let [member, client, range] = origin_cells(slow.origin.as_ref(), top);
        let cause = if slow.blocked { "its client" } else { "history" };
        [format!("{} revisions", slow.revisions_behind), slow.watchers.to_string(), cause.into(), member, client, range]
    };
    let titles = ["BEHIND", "WATCHERS", "WAITS FOR", "MEMBER", "CLIENT", "SLOW WATCHER"];
    page + &table(titles, top.slow_watchers.iter().take(rows_max).map(slow_watcher))
}

fn outcome(trouble: &Trouble) -> String {
    trouble.outcome().as_str_name().to_lowercase()
}

fn table(titles: [&str; 6], rows: impl Iterator<Item = [String; 6]>) -> String {
    let rows: Vec<_> = [titles.map(String::from)].into_iter().chain(rows).collect();
    if rows.len() == 1 { String::new() } else { format!("\n{}", output::table(&rows)) }
}

fn prefix(prefix: &[u8]) -> String {
    if prefix == [0] { "(all keys)".into() } else { text::name(prefix) }
}

fn caller(client: &str, user: &str) -> String {
    if user.is_empty() { text::name(client) } else { format!("{} ({})", text::name(client), text::name(user)) }
}

/// Member, client and key range.
fn origin_cells(origin: Option<&Origin>, top: &TopResponse) -> [String; 3] {
    let Origin { member_id, client, user, key, range_end } = origin.cloned().unwrap_or_default();
    let range = match &range_end[..] {
        [] => text::name(&key),
        [0] if key[..] == [0] => prefix(&key),
        [0] => format!("from {}", text::name(&key)),
        _ if KeyRange::from_wire(&key, &range_end) == KeyRange::prefix(&key) => format!("{}*", text::name(&key)),
        _ => format!("{} to {}", text::name(&key), text::name(&range_end)),
    };
    [text::name(member_name(member_id, top)), caller(&client, &user), range]
}

fn member_name(id: u64, top: &TopResponse) -> &str {
    top.members.iter().find(|member| member.id == id).map_or("", |member| &member.name)
}

/// The response as JSON. Keys and prefixes are written as in the tables: `\xNN` stands for a byte that is not text.
pub fn json(top: &TopResponse) -> Value {
    let rows = |rows: &[TopRow], are_keys: bool| -> Vec<Value> {
        let row = |row: &TopRow| {
            let name = if are_keys { text::name(&row.name) } else { String::from_utf8_lossy(&row.name).into_owned() };
            let mostly = json!({
                "prefix": text::name(&row.prefix), "client": row.client, "user": row.user, "method": row.method,
            });
            let share = f64::from(row.share_permille) / 1000.0;
            Rates::of(row.usage, top).added_to(json!({ "name": name, "share": share, "mostly": mostly }))
        };
        rows.iter().map(row).collect()
    };
    let with_origin = |origin: &Option<Origin>, mut object: Value| {
        let Origin { member_id, client, user, key, range_end } = origin.clone().unwrap_or_default();
        let (member, key, range_end) = (member_name(member_id, top).to_owned(), text::name(key), text::name(range_end));
        let fields = [("member", member), ("client", client), ("user", user), ("key", key), ("range_end", range_end)];
        fields.into_iter().for_each(|(name, value)| object[name] = value.into());
        object
    };
    let slow_request = |slow: &SlowRequest| {
        let details = json!({
            "method": slow.method,
            "took_seconds": slow.took_micros as f64 / 1e6,
            "age_seconds": slow.age_millis as f64 / 1e3,
            "request_bytes": slow.request_bytes,
            "response_bytes": slow.response_bytes,
            "code": slow.code,
        });
        with_origin(&slow.origin, details)
    };
    let slow_watcher = |slow: &SlowWatcher| {
        let SlowWatcher { origin, revisions_behind, watchers, blocked } = slow;
        with_origin(origin, json!({ "revisions_behind": revisions_behind, "watchers": watchers, "blocked": blocked }))
    };
    let trouble = |trouble: &Trouble| {
        let Trouble { origin, method, reason, calls, .. } = trouble;
        with_origin(origin, json!({ "method": method, "outcome": outcome(trouble), "error": reason, "calls": calls }))
    };
    let member = |member: &TopMember| {
        let (id, state) = (format!("{:x}", member.id), member.state().as_str_name().to_lowercase());
        Rates::of(member.usage, top).added_to(json!({ "name": member.name, "id": id, "state": state }))
    };
    json!({
        "seconds": top.seconds,
        "restricted": top.restricted,
        "total": Rates::of(top.total, top).added_to(json!({})),
        "members": top.members.iter().map(member).collect::<Vec<_>>(),
        "prefixes": rows(&top.prefixes, true),
        "clients": rows(&top.clients, false),
        "users": rows(&top.users, false),
        "methods": rows(&top.methods, false),
        "troubles": top.troubles.iter().map(trouble).collect::<Vec<_>>(),
        "slow_requests": top.slow_requests.iter().map(slow_request).collect::<Vec<_>>(),
        "slow_watchers": top.slow_watchers.iter().map(slow_watcher).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_of_a_limited_tenant_are_not_called_failed() {
        let page = |outcome: Outcome, user: &'static str| {
            let troubles = vec![Trouble { outcome: outcome.into(), calls: 1, ..Default::default() }];
            let users = vec![TopRow { name: user.into(), ..Default::default() }];
            let page = text(&TopResponse { troubles, users, ..Default::default() }, 9);
            ["FAILED REQUEST", "LIMITED REQUEST", "including root"].map(|words| page.contains(words))
        };
        assert_eq!(page(Outcome::Limited, "tenant/blue"), [false, true, true]);
        assert_eq!(page(Outcome::Refused, "alice"), [true, false, false]);
    }
}
