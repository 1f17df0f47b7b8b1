//! The part of the health rules that looks for problems between members. It reports members that belong to different
//! clusters, a missing leader or quorum, and members that are down, cut off from the leader or far behind the leader.
//! This module makes no calls itself. It evaluates a [`Survey`], which holds each member's status.

use std::net::IpAddr;

use daymark_api::daymark::v1::member_status::unreachable::Kind;
use daymark_api::daymark::v1::member_status::{TooFar, Unreachable};
use daymark_core::values::parse_url;

use super::finding::Severity::{Problem, Warning};
use super::finding::{Finding, argument, listing, size, span};
use super::remedies;
use super::report::{Failure, Report};
use super::survey::{Member, Pending, REPLICA_LAG_SECS_MAX, Survey};
use super::take_over;

/// A member is reported as lagging if it is more than this many log entries behind the leader. The number comes from
/// etcd, where a member refuses writes when its applied index is this far behind its committed index.
pub const LAG_ENTRIES_MAX: u64 = 5000;
/// If unknown members keep calling a member for this long, they belong to another cluster. A shorter time proves
/// nothing, because a new member calls its peers for up to 5 s when it starts.
const ASKING_SECS_MAX: u64 = 8;
/// A member counts the elections that it has seen within this time.
pub const ELECTIONS_SECS: u64 = 15 * 60;
/// More elections than this are reported.
pub const ELECTIONS_MAX: u64 = 4;
/// For this long after a member's start, DNS caches may still have its old address. Kubernetes has up to two in a row,
/// with 30 s each.
const DNS_CACHE_SECS: f64 = 120.0;
const CERTIFICATES_FIRST: &str = "Replace the expired certificates first. ";
const NO_LEADER: &str = "An election takes a few seconds. If this lasts, let the members reach each other's peer URLs: \
                         check network, firewall and peer certificates.";
const SAME_FLAGS: &str = "the same --initial-cluster and --initial-cluster-token as the others";

/// Returns the findings about the members in `survey`. Set `after_certificates` if an expired certificate has already
/// been found. That certificate may be why a member has no leader, so the remedies for a missing leader then tell the
/// operator to replace the certificate first.
pub fn findings(survey: &Survey, after_certificates: bool, now_secs: i64) -> Vec<Finding> {
    let mut findings = other_clusters(survey);
    // The absent members and the missing leader follow from the wrong flags, and their remedies would mislead.
    let is_misconfigured = !findings.is_empty();
    let of_disks = quorum_without_disks(survey).filter(|_| !is_misconfigured);
    let follows = |member: &&Member| survey.stores_log(member) && member.answer().is_none_or(Report::has_leader);
    let lacks_voters = survey.voters().filter(follows).count() < survey.quorum();
    // For a moment, members still name a leader that has lost its quorum. One whose disk holds it up does so for long.
    let has_none = !survey.has_leader() || (survey.is_stopped() && lacks_voters);
    let is_stopped = of_disks.is_some() || (has_none && !is_misconfigured);
    let reports_quorum = !survey.members.is_empty() && !take_over::is_under_way(survey);
    if reports_quorum && is_stopped {
        findings.push(of_disks.unwrap_or_else(|| no_leader(survey, after_certificates)));
    }
    let is_stopped = is_stopped && survey.is_stopped();
    for member in &survey.members {
        if let Some(pending) = Pending::of(survey, member) {
            findings.extend(take_over::finding(pending, member));
        } else if member.has_served || survey.has_leader() && !is_misconfigured {
            // Without a quorum, leaders come and go, and the network is not why a member knows none.
            let finding =
                of_member(survey, member, after_certificates).filter(|it| !is_stopped || it.kind != "cut-off");
            findings.extend(finding.map(|it| it.about(member.listed.id)));
        }
    }
    findings.extend(take_over::diverged(survey));
    findings.extend(too_far(survey));
    findings.extend(survey.members.iter().filter_map(|member| one_way(survey, member, now_secs)));
    findings.extend(links_down(survey));
    findings.extend(unserved_peer_url(survey));
    findings.extend(frequent_elections(survey));
    for stray in &survey.strays {
        // Without a member list, a missing member cannot be matched with its endpoint. Its finding exists already.
        let is_told = reports_quorum && !survey.has_leader() && matches!(stray.failure, Some(Failure::Down(_)));
        if stray.id().is_none() && !is_told {
            findings.extend(wrong_port(stray).or_else(|| of_failure(&stray.endpoint, stray, "")));
        }
    }
    let login = survey.answers().find_map(|(_, report)| match &report.failure {
        Some(Failure::Login(why)) if report.has_leader() => Some(why),
        _ => None,
    });
    findings.extend(login.map(|why| {
        let cause = format!("The cluster has users, and there is no valid login ({why}).");
        let remedy = "Give --user name:password, or name all members in --endpoints.";
        Warning.of("no-login", "Only the members in --endpoints were asked.".into(), cause, remedy)
    }));
    findings
}

/// Reports members that have formed different clusters because their `--initial-*` flags differed.
fn other_clusters(survey: &Survey) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut explained = Vec::new();
    for (reporter, report) in survey.answers() {
        let refusals = report.facts.unreachable.iter().filter(|it| it.kind() == Kind::OtherCluster);
        let mut others: Vec<_> = refusals
            .filter_map(|refusal| Some((survey.members.iter().find(|other| other.listed.id == refusal.id)?, refusal)))
            // A follower does not retry a failed connection, so the reason that it reports may be outdated.
            .filter(|(other, _)| !survey.runs(other) && !explained.contains(&other.listed.id))
            .collect();
        others.sort_by_key(|(other, refusal)| (refusal.cause.is_empty(), other.label()));
        let Some((_, refusal)) = others.first().filter(|_| report.is_leader() || survey.leader().is_none()) else {
            continue;
        };
        explained.extend(others.iter().map(|(other, _)| other.listed.id));
        let (name, them) = (reporter.label(), listing(others.iter().map(|(other, _)| other.label())));
        let mut cause = "All founders need the same --initial-cluster and --initial-cluster-token.".to_owned();
        let mut remedy = format!(
            "Compare the flags of {name} with those of {them}. Stop the member whose flags are wrong. Unless \
             clients have written to it, remove its data directory, and start it with {SAME_FLAGS}."
        );
        if !refusal.cause.is_empty() {
            // The member has written this for its own log.
            let seen = refusal.cause.replace(" here", &format!(" on {name}"));
            cause += &format!(" {name} reports: {seen}.");
            remedy = sentence(&refusal.remedy.replace("this member", &name));
        }
        let summary = format!("Wrong --initial-cluster: {name} is in another cluster than {them}.");
        let summary = match report.has_leader() {
            true => format!(
                "Wrong --initial-cluster: {them} started with other --initial flags and cannot join this cluster."
            ),
            false => summary,
        };
        findings.push(Problem.of("other-cluster", summary, cause, remedy));
    }
    let strangers = survey.strays.iter().filter(|stray| stray.id().is_some());
    let strangers = listing(strangers.map(|stray| stray.endpoint.clone()));
    if findings.is_empty() && !strangers.is_empty() {
        findings.push(Problem.of(
            "other-cluster",
            format!("The endpoints lead to different clusters: {strangers} is no member of this one."),
            "--endpoints is wrong, or that member was first started with a wrong --initial-cluster or \
             --initial-cluster-token.",
            format!(
                "Correct --endpoints. Only if {strangers} was meant to join this cluster, and has no data that you \
                 need: stop it, remove its data directory, and start it with {SAME_FLAGS}."
            ),
        ));
    }
    if let [only] = &survey.members[..]
        && only.answer().is_some_and(|report| report.facts.strangers_asking_seconds >= ASKING_SECS_MAX)
    {
        let name = only.label();
        findings.push(Problem.of(
            "other-cluster",
            format!(
                "Wrong --initial-cluster: {name} is a cluster of its own, but another cluster counts it as a member."
            ),
            format!(
                "Members of another cluster keep calling the peer URL of {name}. Probably --initial-cluster was \
                 missing at its first start, or named only {name}. Or a new member keeps trying to join before \
                 `daymark member add`."
            ),
            "Run `daymark status` at one of the other members. It shows the flags with which this one can join them.",
        ));
    }
    findings
}

/// Reports members that are too far from each other for their election timeout.
fn too_far(survey: &Survey) -> Option<Finding> {
    let (member, TooFar { cause, remedy, .. }) =
        survey.answers().find_map(|(member, report)| Some((member, report.facts.too_far.as_ref()?)))?;
    let summary = "The members are too far apart for their election timeout.".to_owned();
    let cause =
        format!("{} reports: {cause}. A leader loses its quorum again and again, and writes wait.", member.label());
    Some(Warning.of("too-far", summary, cause, sentence(remedy)))
}

/// Reports a member that works with others only because it connects to them.
fn one_way(survey: &Survey, member: &Member, now_secs: i64) -> Option<Finding> {
    let is_it = |it: &&Unreachable| it.kind() == Kind::OneWay && it.id == member.listed.id;
    let (reporter, peer) = survey
        .answers()
        .find_map(|(reporter, report)| Some((reporter, report.facts.unreachable.iter().find(is_it)?)))?;
    let (name, other) = (member.label(), reporter.label());
    let why = if peer.cause.is_empty() { String::new() } else { format!(" ({})", peer.cause) };
    let is_name = |host: &str| host.parse::<IpAddr>().is_err();
    let has_name = |url: &String| parse_url(url).is_ok_and(|url| url.host_and_port().is_some_and(|it| is_name(it.0)));
    // Without a login, the peer URLs are unknown.
    let may_use_dns = member.listed.peer_ur_ls.is_empty() || member.listed.peer_ur_ls.iter().any(has_name);
    let started = member.answer().and_then(|report| report.facts.start_unix_seconds);
    let has_just_started = started.is_some_and(|started| now_secs as f64 - started < DNS_CACHE_SECS);
    let remedy = match (may_use_dns, has_just_started) {
        (true, true) => format!(
            "{name} has just started, and DNS may still give its old address. That ends when the cached record \
             expires: check again in two minutes."
        ),
        (true, false) => format!(
            "On {other}, check that DNS gives the current address for the peer URLs of {name}. If it does, check \
             firewall and NAT."
        ),
        (false, _) => format!("Let the peer URLs of {name} lead to it from the other members: check firewall and NAT."),
    };
    let cause = format!(
        "They work together over connections that {name} opens{why}. Two such members cannot reach each other."
    );
    Some(Warning.of("one-way", format!("{other} cannot connect to {name}."), cause, remedy).about(member.listed.id))
}

/// Reports members that follow the leader, but have failed to connect to each other in both directions.
fn links_down(survey: &Survey) -> Option<Finding> {
    let has_failed = |report: &Report, to: &Member| {
        report.is_connected_to(to.listed.id) == Some(false)
            && report.facts.unreachable.iter().any(|it| it.id == to.listed.id && it.kind() == Kind::NoConnection)
    };
    let led: Vec<_> = survey.answers().filter(|(_, report)| report.has_leader()).collect();
    let pairs = led.iter().enumerate().flat_map(|(at, first)| led[at + 1..].iter().map(move |second| (first, second)));
    let down = pairs.filter(|(first, second)| has_failed(first.1, second.0) && has_failed(second.1, first.0));
    let links = listing(down.map(|(first, second)| format!("between {} and {}", first.0.label(), second.0.label())));
    let cause =
        "They reach the leader, but not each other. Once that leader stops, they may be unable to elect another.";
    (!links.is_empty())
        .then(|| Problem.of("link-down", format!("There is no connection {links}."), cause, remedies::LINK_DOWN))
}

/// Reports a lone member that a new member could not reach.
fn unserved_peer_url(survey: &Survey) -> Option<Finding> {
    let (member, _) = survey.answers().find(|(_, report)| report.facts.is_peer_url_unserved())?;
    let urls: String = member.listed.peer_ur_ls.iter().map(|url| format!(" {url}")).collect();
    let finding = Warning.of(
        "wrong-peer-url",
        format!("{} does not listen at its peer URL{urls}.", member.label()),
        "The member list keeps the URL of the first start or of a restore. A new member would try to connect there.",
        format!(
            "Before you add a member, run `daymark member update --peer-urls URL {}` with a URL that leads to its \
             --listen-peer-urls.",
            argument(&member.name())
        ),
    );
    Some(finding.about(member.listed.id))
}

/// Reports many changes of leader. Members that have restarted know only of the latest ones.
fn frequent_elections(survey: &Survey) -> Option<Finding> {
    let seen = survey.answers().map(|(member, report)| (report.facts.recent_elections, member));
    let (elections, member) = seen.max_by_key(|(elections, _)| *elections).filter(|(most, _)| *most > ELECTIONS_MAX)?;
    let cause = format!(
        "{} has seen {elections} elections in the last {}. Writes wait during each.",
        member.label(),
        span(ELECTIONS_SECS)
    );
    Some(Warning.of("frequent-elections", "The leader changes often.".into(), cause, remedies::FREQUENT_ELECTIONS))
}

/// Reports that too few voters can store the log, if the disk of one that runs is among the causes.
fn quorum_without_disks(survey: &Survey) -> Option<Finding> {
    let (able, unable): (Vec<_>, Vec<_>) = survey.voters().partition(|member| survey.stores_log(member));
    let lacking = survey.quorum().checked_sub(able.len()).filter(|lacking| *lacking > 0)?;
    unable.iter().find(|member| survey.runs(member))?;
    let explain = |member: &&Member| match (member.label(), member.answer().filter(|_| survey.runs(member))) {
        (name, Some(report)) if report.facts.is_log_full => (
            format!("the disk of {name} is full"),
            format!("delete other files on the volume of {name}, or enlarge it"),
        ),
        (name, Some(_)) => (format!("the disk of {name} hangs"), format!("repair the disk of {name}")),
        (name, None) => (format!("{name} is missing"), format!("bring back {name}")),
    };
    let (causes, steps): (Vec<_>, Vec<_>) = unable.iter().map(explain).unzip();
    let (needed, voters) = (survey.quorum(), able.len() + unable.len());
    let cause = format!("It needs {needed} of its {voters} voters to store the log, but {}.", listing(causes));
    let remedy = match lacking < steps.len() {
        true => format!("Do at least {lacking} of these: {}. Writes then resume by themselves.", steps.join("; ")),
        false => sentence(&steps.join("; ")),
    };
    let hangs = unable.iter().any(|member| member.answer().is_some_and(Report::does_log_hang));
    Some(match survey.is_stopped() || hangs {
        true => Problem.of("quorum-lost", "The cluster has no quorum. It serves no writes.".into(), cause, remedy),
        false => {
            let summary = "The cluster is about to lose its quorum: a full disk takes only a few more writes.";
            Problem.of("quorum-endangered", summary.into(), cause, remedy)
        }
    })
}

fn no_leader(survey: &Survey, after_certificates: bool) -> Finding {
    let (present, missing): (Vec<_>, Vec<_>) = survey.voters().partition(|member| survey.runs(member));
    let names = |members: &[&Member]| listing(members.iter().map(|member| member.label()));
    let reasons = |members: &[&Member]| -> String {
        members.iter().filter_map(|member| why_unreachable(survey, member)).take(3).collect()
    };
    let (voters, needed, running) = (present.len() + missing.len(), survey.quorum(), present.len());
    let (here, away) = (if present.is_empty() { "none".into() } else { names(&present) }, names(&missing));
    let first = if after_certificates { CERTIFICATES_FIRST } else { "" };
    if running >= needed {
        return Problem.of(
            "no-leader",
            "The cluster has no leader. It serves neither writes nor up-to-date reads.".into(),
            format!("Enough voters run ({here}), but they have not elected one.{}", reasons(&present)),
            format!("{first}{}", NO_LEADER),
        );
    }
    let is_unasked =
        |member: &&Member| member.report.as_ref().is_none_or(|report| report.failure == Some(Failure::OtherMember));
    let unasked: Vec<_> = missing.iter().copied().filter(is_unasked).collect();
    let cause = format!(
        "It needs {needed} of its {voters} voters, and has {running}. Running: {here}. Missing: {away}.{}",
        reasons(&unasked)
    );
    let mut summary = "The cluster has no quorum. It serves neither writes nor up-to-date reads.".to_owned();
    let mut remedy = first.to_owned() + &remedies::bring_back(&format!("at least {} of {away}", needed - running));
    if missing.iter().all(|member| !member.has_served && Pending::of(survey, member).is_none()) {
        remedy += &format!(" They have never served: each needs {SAME_FLAGS}.");
    } else if unasked.len() >= needed {
        // They may form a quorum of their own. A new cluster beside it would split the data.
        summary = format!("The cluster has no quorum, as seen from {here}.");
        remedy += &format!(" {} were not asked, and may work together: name them in --endpoints.", names(&unasked));
    } else if !after_certificates {
        remedy += &format!(" {}", remedies::QUORUM_GONE);
    }
    Problem.of("quorum-lost", summary, cause, remedy)
}

fn of_member(survey: &Survey, member: &Member, after_certificates: bool) -> Option<Finding> {
    let name = member.label();
    let why = why_unreachable(survey, member).unwrap_or_default();
    let Some(report) = &member.report else {
        if !member.has_served && !survey.runs(member) {
            let urls = Some(member.listed.peer_ur_ls.join(",")).filter(|urls| !urls.is_empty());
            let urls = urls.map(|urls| format!(" with the peer URL {urls}")).unwrap_or_default();
            return Some(Problem.of(
                "never-started",
                format!("{name} has never joined the cluster."),
                format!(
                    "It was not started, it cannot be reached, or it has refused to start because of a wrong \
                     --initial-cluster.{why}"
                ),
                format!(
                    "Start it{urls}. `daymark check` with its flags, on its machine, shows what is wrong with them. If \
                     it is not wanted, run `daymark member remove {}`.",
                    argument(&member.name())
                ),
            ));
        }
        // The member was not asked, because listing its address needs a login. So rely on the leader, which alone stays
        // connected to all members.
        let is_lost =
            survey.leader().is_some_and(|(_, leader)| leader.is_connected_to(member.listed.id) == Some(false));
        let (summary, cause) = (format!("{name} is down."), format!("The leader has no connection to it.{why}"));
        return is_lost.then(|| Problem.of("member-down", summary, cause, remedies::MEMBER_DISCONNECTED));
    };
    if report.failure == Some(Failure::OtherMember) && survey.runs(member) {
        let cause = format!("Another member answers at its client URL {}, as behind a proxy.", report.endpoint);
        let remedy =
            "Give its address in --endpoints, or run this command on its machine. See its --advertise-client-urls.";
        return Some(Warning.of("wrong-client-url", format!("{name} could not be asked."), cause, remedy));
    }
    if report.id().is_none() {
        let is_connected = survey.runs(member) && survey.has_leader();
        let connected = " Other members have a connection to it, so perhaps only this machine cannot reach it.";
        return of_failure(&name, report, if is_connected { connected } else { &why });
    }
    if let Some(finding) = of_replica(survey, &name, report, &why) {
        return Some(finding);
    }
    // A member that cannot store the log falls behind, and loses its leader. Its disk has the finding.
    if (report.does_log_hang() || report.facts.is_log_full) && report.failure.is_none() {
        return None;
    }
    if survey.has_leader() && !report.has_leader() {
        let first = if after_certificates { CERTIFICATES_FIRST } else { "" };
        return Some(Problem.of(
            "cut-off",
            format!("{name} runs, but is cut off from the leader."),
            format!("The other members have a leader, and {name} knows none.{why}"),
            format!("{first}Check network, firewall and peer certificates between {name} and the others."),
        ));
    }
    let lag = survey.lag(report).unwrap_or(0);
    let catches_up = remedies::catch_up(&name);
    match &report.failure {
        Some(Failure::Waiting) if report.has_leader() => {
            let cause = format!("It has started, and is {lag} log entries behind the leader.");
            Some(Problem.of("member-starts", format!("{name} does not serve clients yet."), cause, catches_up))
        }
        Some(Failure::Silent | Failure::Down(_) | Failure::NoPeerConnection(_) | Failure::Tls(_)) => {
            of_failure(&name, report, "")
        }
        _ => (lag > LAG_ENTRIES_MAX).then(|| {
            let cause = format!("It is {lag} log entries behind the leader. Reads through it wait.");
            Problem.of("member-lags", format!("{name} lags behind the leader."), cause, catches_up)
        }),
    }
}

/// Returns the finding for an endpoint at which something runs that does not speak the API.
fn wrong_port(report: &Report) -> Option<Finding> {
    let Some(Failure::Down(why)) = report.failure.as_ref().filter(|_| report.is_listening) else { return None };
    Some(Problem.of(
        "wrong-port",
        format!("{} is not the client port of a running member.", report.endpoint),
        format!("It accepts connections, but a call fails: {why}."),
        "Give a URL of --listen-client-urls, not that of the peers or the console. If this is a proxy, check what is \
         behind it. If the URL is right, look in the member's log for rejected connections.",
    ))
}

/// Returns the finding for a replica that serves. Without a leader in the cluster, its lag is only a consequence.
fn of_replica(survey: &Survey, name: &str, report: &Report, why: &str) -> Option<Finding> {
    let lag_secs =
        report.facts.replica_lag_seconds.filter(|_| survey.has_leader() && report.failure != Some(Failure::Waiting))?;
    if !report.has_leader() || lag_secs > REPLICA_LAG_SECS_MAX {
        let state = if report.has_leader() { "behind" } else { "cut off" };
        let entries = survey.lag(report).map(|lag| format!(" It lacks {lag} log entries.")).unwrap_or_default();
        return Some(Problem.of(
            "replica-behind",
            format!("The replica {name} is {state}, and was last current {} ago.", span(lag_secs as u64)),
            format!("It serves only serializable reads, and watches that require no leader.{entries}{why}"),
            remedies::replica_behind(name),
        ));
    }
    let (own, of_leader) = (report.quota_bytes()?, survey.leader()?.1.quota_bytes().unwrap_or(u64::MAX));
    (own < of_leader).then(|| {
        Warning.of(
            "replica-quota",
            format!("The replica {name} has a smaller quota than the leader."),
            format!("From {} of data on, it refuses writes that the voters accept.", size(own)),
            "Give it the --quota-backend-bytes of the voters.",
        )
    })
}

/// Returns the finding for an endpoint that has not answered. `more` is appended to the cause.
fn of_failure(name: &str, report: &Report, more: &str) -> Option<Finding> {
    let endpoint = &report.endpoint;
    Some(match report.failure.as_ref()? {
        Failure::NoPeerConnection(why) => Problem.of(
            "member-down",
            format!("{name} is down."),
            if more.is_empty() { sentence(why) } else { format!("The connection to {endpoint} fails.{more}") },
            remedies::MEMBER_DOWN,
        ),
        Failure::Down(why) => Problem.of(
            "member-down",
            format!("{name} is down."),
            format!("The connection to {endpoint} fails: {why}.{more}"),
            remedies::MEMBER_DOWN,
        ),
        Failure::OtherMember => Problem.of(
            "member-down",
            format!("{name} is down."),
            format!("Another member answers at its client URL {endpoint}, and none has a connection to it.{more}"),
            remedies::MEMBER_DOWN,
        ),
        Failure::Silent | Failure::Waiting => Problem.of(
            "member-silent",
            format!("{name} does not answer."),
            format!(
                "{endpoint} gives no answer in time. Its machine is off or overloaded, its process is frozen, or \
                 it still starts.{more}"
            ),
            "Look at its machine and its log. Restart the member if it is frozen.",
        ),
        Failure::Tls(why) => Problem.of(
            "tls",
            format!("The TLS settings of this command do not fit {name}."),
            format!("{endpoint}: {why}."),
            "Check --cacert, --cert and --key, and whether the address needs http:// or https://.",
        ),
        Failure::Login(why) => Problem.of(
            "no-login",
            format!("{name} refuses to tell its status."),
            sentence(why),
            "Give a valid --user name:password.",
        ),
        // The certificate has its own finding.
        Failure::ExpiredCertificate => return None,
    })
}

/// Returns a sentence, with a leading space, that says why another member cannot reach `member`.
fn why_unreachable(survey: &Survey, member: &Member) -> Option<String> {
    // A follower does not retry a failed connection, so the reason that it reports may be outdated.
    let mut reporters = survey.answers().filter(|(_, report)| report.is_leader() || !report.has_leader());
    reporters.find_map(|(reporter, report)| {
        let why = &report.facts.unreachable.iter().find(|it| it.id == member.listed.id && !it.cause.is_empty())?.cause;
        Some(format!(" {} cannot reach {}: {why}.", reporter.label(), member.label()))
    })
}

fn sentence(text: &str) -> String {
    let mut letters = text.chars();
    let first = letters.next().map(|letter| letter.to_ascii_uppercase());
    // A full stop would look like a part of a flag's value.
    let end = if text.rsplit(' ').next().is_some_and(|word| word.contains('=')) { "" } else { "." };
    format!("{}{}{end}", first.map(String::from).unwrap_or_default(), letters.as_str())
}
