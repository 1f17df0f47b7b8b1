//! The part of the health rules that judges by results: by the calls of clients that have gone wrong in the last seconds,
//! and by the commit and the read that `daymark status` tries. The other rules look for causes. These speak up where
//! clients suffer and no cause was found, or where the cause is a client.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use daymark_api::daymark::v1::trouble::Outcome;
use daymark_api::daymark::v1::{Origin, TopResponse, TopRow, Trouble, Usage};
use daymark_core::error::Error;
use daymark_core::subject::TENANT_PREFIX;
use daymark_core::text;

use super::finding::Severity::{Problem, Warning};
use super::finding::{Finding, count, listing, millis};
use super::survey::Survey;
use super::{admission, lateness, remedies, space};
use crate::load::troubles::{OUTCOMES, WINDOW};

/// Fewer failed calls are no finding. A client may give up for reasons of its own.
const FAILED_MIN: u64 = 3;
/// Slow calls are a finding if they are this many and this part of all, or a few of them are very slow.
const SLOW_MIN: u64 = 10;
pub const SLOW_PERCENT_MIN: u64 = 10;
const VERY_SLOW: Duration = Duration::from_secs(1);
/// A load is a flood if it takes half of the time of all calls, and has this many under way on average.
const FLOOD_CALLS_MIN: u64 = 8;
/// The same while no call fails. When a machine stalls, the calls of an ordinary client pile up, too.
const SLOW_FLOOD_CALLS_MIN: u64 = 64;

/// A load with fewer calls and fewer bytes a second than these is no flood, however long its calls take: they are waiting.
const FLOOD_RATE_MIN: u64 = 50;
const FLOOD_BYTES_MIN: u64 = 1 << 20;

/// The findings that stop a whole store, in the order in which they have to be fixed.
pub(super) const STOPS: [&str; 9] = [
    "other-cluster",
    "quorum-lost",
    "no-leader",
    "moved",
    "migrated",
    "corrupt",
    "tenant-corrupt",
    "quota-reached",
    "tenant-quota-reached",
];

/// Whether a member reports calls that have gone wrong.
pub fn any_go_wrong(survey: &Survey) -> bool {
    survey.answers().any(|(_, report)| !report.facts.troubled_calls.is_empty())
}

/// The recent calls that have gone wrong, of `tenant` or of all stores. Without `top` they name no client.
pub fn troubles(survey: &Survey, top: Option<&TopResponse>, tenant: Option<&str>) -> Vec<Trouble> {
    let mut troubles = match top.filter(|top| !top.restricted) {
        Some(top) => top.troubles.iter().filter(|trouble| !admission::is_its_row(trouble)).cloned().collect(),
        None => of_facts(survey),
    };
    troubles.retain(|trouble| match tenant {
        Some(_) => tenant_of(trouble) == tenant,
        // The host has set these limits, and they work.
        None => trouble.outcome() != Outcome::Limited,
    });
    troubles
}

fn of_facts(survey: &Survey) -> Vec<Trouble> {
    let mut troubles = Vec::new();
    for (member, report) in survey.answers() {
        for row in &report.facts.troubled_calls {
            let user = if row.is_in_tenants { TENANT_PREFIX } else { "" }.to_owned();
            let origin = Some(Origin { member_id: member.listed.id, user, ..Origin::default() });
            troubles.push(Trouble { origin, outcome: row.outcome, calls: row.calls, ..Trouble::default() });
        }
    }
    troubles
}

/// The name is empty if it is not known.
pub(super) fn tenant_of(trouble: &Trouble) -> Option<&str> {
    trouble.origin.as_ref()?.user.strip_prefix(TENANT_PREFIX)
}

fn sum<'a>(troubles: impl IntoIterator<Item = &'a Trouble>, outcomes: &[Outcome]) -> u64 {
    troubles.into_iter().filter(|trouble| outcomes.contains(&trouble.outcome())).map(|trouble| trouble.calls).sum()
}

/// How many of `troubles` have failed, were refused, were refused or held up by a limit of their tenant, and were slow.
pub fn counts(troubles: &[Trouble]) -> [u64; 4] {
    OUTCOMES.map(|(outcome, _)| sum(troubles, &[outcome]))
}

/// As in `3 failed calls and 12 slow calls`; empty without any.
pub fn counts_text(troubles: &[Trouble]) -> String {
    let parts = counts(troubles).into_iter().zip(OUTCOMES.map(|(_, word)| word)).filter(|(calls, _)| *calls > 0);
    listing(parts.map(|(calls, word)| count(calls, &format!("{word} call"))))
}

/// Returns the findings about calls that `causes`, the findings of the other rules, do not explain.
pub fn findings(survey: &Survey, top: Option<&TopResponse>, tenant: Option<&str>, causes: &[Finding]) -> Vec<Finding> {
    let problems = || causes.iter().filter(|cause| cause.severity == Problem);
    // The damage of one tenant explains nothing in another.
    if problems().any(|cause| STOPS.contains(&cause.kind) && (tenant.is_some() || cause.kind != "tenant-corrupt")) {
        return Vec::new();
    }
    let is_explained_at = |member_id: u64| problems().any(|cause| cause.member_id == Some(member_id));
    let has_full_disk = problems().any(|cause| cause.kind == "disk-full");
    let mut troubles = troubles(survey, top, tenant);
    troubles.retain(|trouble| {
        let is_of_space = has_full_disk && Error::of_text(&trouble.reason) == Some(Error::NoSpace);
        !is_of_space && !trouble.origin.as_ref().is_some_and(|origin| is_explained_at(origin.member_id))
    });
    let slow_disks = space::slow_disks(survey);
    let late = causes.iter().find(|cause| lateness::KINDS.contains(&cause.kind));
    let mut findings = Vec::from_iter(of_clients(&troubles, top, tenant, &slow_disks, late));
    if findings.iter().all(|finding| finding.severity != Problem) {
        findings.extend(of_trials(survey, &is_explained_at, findings.is_empty()));
    }
    if findings.is_empty() { findings } else { slow_disks.into_iter().chain(findings).collect() }
}

fn of_clients(
    troubles: &[Trouble],
    top: Option<&TopResponse>,
    tenant: Option<&str>,
    slow_disks: &[Finding],
    late: Option<&Finding>,
) -> Option<Finding> {
    let ([failed, refused, limited, slow], top) = (counts(troubles), top.filter(|top| !top.restricted));
    let do_fail = failed + refused + limited >= FAILED_MIN;
    let all_calls = top.and_then(|top| top.total).map_or(u64::MAX, |total| total.requests);
    let very_slow = sum(troubles.iter().filter(|it| it.worst_micros >= VERY_SLOW.as_micros() as u64), &[Outcome::Slow]);
    if !do_fail && very_slow < FAILED_MIN && (slow < SLOW_MIN || slow * 100 / SLOW_PERCENT_MIN < all_calls) {
        return None;
    }
    let worst: Vec<_> = troubles.iter().filter(|trouble| (trouble.outcome() != Outcome::Slow) == do_fail).collect();
    // To the host, the trouble of a single tenant is a warning: the others are served.
    let stores: BTreeSet<_> = worst.iter().map(|trouble| tenant_of(trouble)).collect();
    let only_tenant = stores.first().copied().flatten().filter(|name| stores.len() == 1 && !name.is_empty());
    let severity = if do_fail && (only_tenant.is_none() || tenant.is_some()) { Problem } else { Warning };
    let store = only_tenant.map(|name| format!(" of the tenant {}", text::name(name))).unwrap_or_default();
    let effect = format!("Clients{store} had {} in the last {} seconds.", counts_text(troubles), WINDOW.as_secs());
    let symptom = symptom(&worst);
    let flood = top.and_then(|top| flood(top, if do_fail { FLOOD_CALLS_MIN } else { SLOW_FLOOD_CALLS_MIN }));
    if let Some((cause, remedy)) = flood.filter(|_| slow_disks.is_empty() || refused_for_memory(&worst)) {
        return Some(severity.of(
            "overload",
            format!("A client overloads the cluster. {effect}"),
            cause + &symptom,
            remedy,
        ));
    }
    let kind = if do_fail { "calls-fail" } else { "calls-slow" };
    let limit = worst.iter().any(|trouble| trouble.outcome() == Outcome::Limited).then_some(tenant).flatten();
    let (cause, remedy) = match (limit, slow_disks.first().or(late)) {
        (Some(name), _) => {
            let remedy =
                format!("`daymark tenant list` shows the limits, and `daymark tenant update {name}` changes them.");
            ("A limit of the tenant delays or refuses them.".to_owned(), remedy)
        }
        (None, Some(cause)) => (cause.summary.clone(), cause.remedy.clone()),
        (None, None) => {
            ("No member shows a cause. After an election, this passes.".into(), remedies::CALLS_FAIL.into())
        }
    };
    Some(severity.of(kind, effect, cause + &symptom, remedy))
}

/// A slow disk delays writes, but does not fill the memory with the answers of reads.
fn refused_for_memory(troubles: &[&Trouble]) -> bool {
    troubles.iter().any(|trouble| trouble.outcome() == Outcome::Refused && trouble.method.starts_with("Range"))
}

/// A sentence, with a leading space, about the most frequent of `troubles`; nothing if no client is known.
fn symptom(troubles: &[&Trouble]) -> String {
    let mut groups: BTreeMap<_, Vec<&Trouble>> = BTreeMap::new();
    for trouble in troubles.iter().filter(|trouble| !trouble.method.is_empty()) {
        groups.entry((&trouble.method, &trouble.reason)).or_default().push(trouble);
    }
    let most = groups.into_iter().max_by_key(|(_, alike)| alike.iter().map(|trouble| trouble.calls).sum::<u64>());
    let Some(((method, reason), alike)) = most else { return String::new() };
    let origin = alike.iter().max_by_key(|trouble| trouble.calls).and_then(|trouble| trouble.origin.as_ref());
    let who = origin.map(|origin| caller(&origin.client, &origin.user)).unwrap_or_default();
    let others = if alike.len() > 1 { " and others" } else { "" };
    let longest = Duration::from_micros(alike.iter().map(|trouble| trouble.worst_micros).max().unwrap_or(0));
    let result = if reason.is_empty() { format!("took up to {}", millis(longest)) } else { format!("got `{reason}`") };
    format!(" Most are calls of {} by {who}{others}, which {result}.", text::name(method))
}

pub(super) fn caller(client: &str, user: &str) -> String {
    let client = if client.is_empty() { "many clients".to_owned() } else { text::name(client) };
    if user.is_empty() { client } else { format!("{client} ({})", text::name(user)) }
}

/// The cause and the remedy, if one load takes most of the time, with `calls_min` under way. `top` must be ordered by time.
fn flood(top: &TopResponse, calls_min: u64) -> Option<(String, String)> {
    let time = |row: &TopRow| row.usage.map_or(0, |usage| usage.time_micros);
    let (total, micros) = (top.total?.time_micros, u64::from(top.seconds.max(1)) * 1_000_000);
    let seconds = u64::from(top.seconds.max(1));
    let is_work = |it: Usage| it.requests >= FLOOD_RATE_MIN * seconds || it.bytes >= FLOOD_BYTES_MIN * seconds;
    let is_flood =
        |row: &&TopRow| 2 * time(row) >= total && time(row) >= calls_min * micros && row.usage.is_some_and(is_work);
    // A flood may have many connections, or many prefixes.
    let of_prefix = top.prefixes.first().filter(is_flood).map(|row| (row, row.client.clone(), row.name.clone()));
    let of_client = |row: &TopRow| (String::from_utf8_lossy(&row.name).into_owned(), row.prefix.clone());
    let of_client = top.clients.first().filter(is_flood).map(|row| (row, of_client(row).0, of_client(row).1));
    let (row, client, prefix) = of_prefix.or(of_client)?;
    let tenant = row.user.strip_prefix(TENANT_PREFIX).filter(|name| !name.is_empty());
    // Calls that wait for the rate of their tenant take time, but load nothing.
    if tenant.is_some() && top.troubles.iter().any(|it| it.outcome() == Outcome::Limited && tenant_of(it) == tenant) {
        return None;
    }
    let in_tenant = || prefix.strip_prefix(format!("{}:", row.user).as_bytes()).unwrap_or_default();
    let prefix = if tenant.is_some() { in_tenant() } else { &prefix[..] };
    let lower_rate = (row.usage.map_or(0, |usage| usage.requests) / seconds / 5).clamp(1, 500);
    let keys = if prefix.is_empty() || prefix == [0] { "all keys".to_owned() } else { text::name(prefix) };
    let cause = format!(
        "Calls of {} for {keys} take {} % of the time of all calls, with {} under way at once. The busiest client is {}.",
        text::name(&row.method),
        time(row) * 100 / total.max(1),
        time(row) / micros,
        caller(&client, &row.user)
    );
    let remedy = match tenant {
        Some(name) => format!(
            "Stop that client, or slow it down with `daymark tenant update {name} --requests-per-second {lower_rate}`. \
             `daymark top --tenant {name}` shows the load."
        ),
        None => "Stop that client, or let it ask less often and for fewer keys. `daymark top` shows the load.".into(),
    };
    Some((cause, remedy))
}

/// The finding about the commits and reads that have failed, or else, if `tells_slow`, about those that were very slow.
fn of_trials(survey: &Survey, is_explained_at: &dyn Fn(u64) -> bool, tells_slow: bool) -> Option<Finding> {
    let tried = survey.answers().filter(|(member, _)| !is_explained_at(member.listed.id));
    let results = tried.filter_map(|(member, report)| Some((member.label(), report.trial.as_ref()?)));
    let results: Vec<_> =
        results.flat_map(|(name, it)| [(name.clone(), "commit", &it.commit), (name, "read", &it.read)]).collect();
    let names = |is_meant: &dyn Fn(&Result<Duration, String>) -> bool| {
        listing(
            results
                .iter()
                .filter(|(.., result)| is_meant(result))
                .map(|(name, ..)| name.clone())
                .collect::<BTreeSet<_>>(),
        )
    };
    if let Some((name, what, Err(why))) = results.iter().find(|(.., result)| result.is_err()) {
        let summary = format!("Calls through {} fail.", names(&Result::is_err));
        let cause = format!("A {what} that was tried through {name} has failed: {why}.");
        return Some(Problem.of("calls-fail", summary, cause, remedies::CALLS_FAIL));
    }
    let took = results.iter().filter_map(|(name, what, result)| Some((*result.as_ref().ok()?, name, what)));
    let (took, name, what) = took.max().filter(|(took, ..)| tells_slow && *took >= VERY_SLOW)?;
    let summary =
        format!("Calls through {} are slow.", names(&|result| result.as_ref().is_ok_and(|it| *it >= VERY_SLOW)));
    let cause = format!("A {what} that was tried through {name} has taken {}.", millis(took));
    Some(Warning.of("calls-slow", summary, cause, remedies::CALLS_FAIL))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_small_calls_that_wait_are_no_flood() {
        let is_flood = |requests, bytes| {
            let usage = Some(Usage { requests, bytes, time_micros: 200_000_000 });
            let clients = vec![TopRow { usage, ..TopRow::default() }];
            flood(&TopResponse { seconds: 5, total: usage, clients, ..TopResponse::default() }, FLOOD_CALLS_MIN)
                .is_some()
        };
        assert!(!is_flood(30, 75_000), "six puts a second");
        assert!(is_flood(30, 300_000_000), "six large lists a second");
        assert!(is_flood(5_000, 75_000), "a thousand small calls a second");
    }
}
