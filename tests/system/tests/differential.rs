//! The same requests to an etcd 3.7 and to Daymark get the same answers: generated sequences over the whole
//! key-value, lease and watch API, and a table of everything that must be refused.

mod call;
mod generate;
mod known;
mod refusals;
mod refused_callers;
mod side;

use std::time::{Duration, Instant};

use self::{
    generate::{Request, generate},
    refusals::{Expect, Row},
    side::Side,
};
use daymark_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op::Request as Op,
};
use daymark_tests::{
    etcd,
    neighbours::Neighbours,
    process::{Dialect, Program, Server},
    seed, setting,
    wire::runtime,
};

/// Tries to make a failing sequence smaller.
const SHRINK_RUNS_MAX: usize = 60;
const SHRINK_TIME_MAX: Duration = Duration::from_secs(120);

/// Characters of a request or an answer that are shown.
const SHOWN_MAX: usize = 1500;

/// Where two servers answered differently.
struct Difference {
    at: usize,
    what: String,
}

#[test]
fn generated_requests_get_the_same_answers() {
    let Some(oracle) = etcd::oracle_or_skip("generated_requests_get_the_same_answers") else { return };
    let ours = Program::daymark();
    let seed = seed();
    let count = usize::try_from(setting("DAYMARK_DIFF_REQUESTS", 20_000)).expect("fits");
    let requests = generate(seed, count);
    println!("seed {seed}: {count} requests (DAYMARK_SEED={seed} DAYMARK_DIFF_REQUESTS={count} repeats this)");
    let Some(first) = run(&oracle, &ours, &requests) else { return };
    println!("request {}: answers differ\n{}\nlooking for a smaller sequence", first.at, first.what);
    let smallest = shrink(&oracle, &ours, requests[..=first.at].to_vec());
    let last = run(&oracle, &ours, &smallest).map_or_else(|| first.what.clone(), |d| d.what);
    let listing: Vec<_> = smallest.iter().map(|r| format!("  {}", short(r))).collect();
    panic!(
        "seed {seed}, request {}: answers differ\n{}\nsmallest sequence found:\n{}\nwhich gives\n{last}",
        first.at,
        first.what,
        listing.join("\n")
    );
}

#[test]
fn generated_requests_get_the_same_answers_from_a_replica() {
    let Some(oracle) = etcd::oracle_or_skip("generated_requests_get_the_same_answers_from_a_replica") else { return };
    let seed = seed();
    let count = usize::try_from(setting("DAYMARK_DIFF_REQUESTS", 20_000) / 8).expect("fits");
    let binary = daymark_tests::package().join("tools/through-replica.sh");
    let mut requests = generate(seed, count);
    requests.retain(|request| !depends_on_role(request));
    let difference = run(&oracle, &Program { binary, ..Program::daymark() }, &requests);
    assert_eq!(difference.map(|first| format!("seed {seed}, request {}: {}", first.at, first.what)), None);
}

#[test]
fn generated_requests_get_the_same_answers_in_a_tenant() {
    let Some(oracle) = etcd::oracle_or_skip("generated_requests_get_the_same_answers_in_a_tenant") else { return };
    let seed = seed();
    let count = usize::try_from(setting("DAYMARK_DIFF_REQUESTS", 20_000) / 4).expect("fits");
    let mut requests = generate(seed, count);
    requests.retain(|request| !governs_the_cluster(request));
    let [theirs, ours] = [oracle, Program::daymark()].map(|program| Server::start(&program, &["--bcrypt-cost=4"]));
    runtime().block_on(async {
        let neighbours = Neighbours::around("compared", &[ours.endpoint()]).await;
        if let Some(first) = compare(&theirs, &ours, Some("compared"), &requests).await {
            panic!("seed {seed}, request {}: {}", first.at, first.what);
        }
        println!("seed {seed}: {} requests, beside {} writes of neighbours", requests.len(), neighbours.writes());
        assert!(neighbours.writes() > 20, "the neighbours were idle");
    });
}

#[test]
fn a_key_that_a_transaction_recreates_survives_a_compaction_at_that_revision() {
    let put = |value: &'static str| PutRequest { key: "a".into(), value: value.into(), ..Default::default() };
    let delete = DeleteRangeRequest { key: "a".into(), range_end: "\0".into(), prev_kv: false };
    let steps = [Op::RequestDeleteRange(delete), Op::RequestPut(put("new"))].map(|op| RequestOp { request: Some(op) });
    let requests = [
        Request::Put(put("old")),
        Request::Txn(TxnRequest { success: steps.into(), ..Default::default() }),
        Request::Compact(CompactionRequest { revision: 3, physical: true }),
        // Within a write, etcd reads its database and not its buffer.
        Request::Put(PutRequest { prev_kv: true, ..put("newer") }),
    ];
    let server = Server::start(&Program::daymark(), &[]);
    let answers = runtime().block_on(async {
        let (mut side, mut answers) = (Side::connect(&server.endpoint()).await, Vec::new());
        for request in &requests {
            answers.push(side.ask(request).await);
        }
        answers
    });
    assert!(answers[2].starts_with("CompactionResponse"), "{answers:#?}");
    assert!(answers[3].contains(r#"create_revision: 3, mod_revision: 3, version: 1, value: b"new""#), "{answers:#?}");

    // etcd does not survive these requests, so the comparison has to change them.
    let Some(oracle) = etcd::oracle_or_skip("a_key_that_a_transaction_recreates (beside etcd)") else { return };
    assert_eq!(run(&oracle, &Program::daymark(), &requests).map(|difference| difference.what), None);
}

/// Whether a tenant is denied the request.
fn governs_the_cluster(request: &Request) -> bool {
    const DENIED: [&str; 5] = ["/MemberRemove", "/MemberUpdate", "/MemberPromote", "/MoveLeader", "/Downgrade"];
    match request {
        Request::As(_, request) => governs_the_cluster(request),
        Request::Call(call) => DENIED.iter().any(|end| call.path.ends_with(end)),
        _ => false,
    }
}

/// Whether a follower would answer otherwise than a sole member, too: it describes the cluster, or leaves it to the leader.
fn depends_on_role(request: &Request) -> bool {
    match request {
        Request::As(_, request) => depends_on_role(request),
        Request::Call(call) => ["/Status", "/MemberList", "/MoveLeader"].iter().any(|end| call.path.ends_with(end)),
        _ => false,
    }
}

/// Sends the sequence to two fresh servers; the first difference.
fn run(oracle: &Program, ours: &Program, requests: &[Request]) -> Option<Difference> {
    // Passwords are hashed as cheaply as can be.
    let theirs = Server::start(oracle, &["--bcrypt-cost=4"]);
    let ours = Server::start(ours, &["--bcrypt-cost=4"]);
    runtime().block_on(compare(&theirs, &ours, None, requests))
}

async fn compare(
    theirs: &Server,
    ours: &Server,
    tenant: Option<&'static str>,
    requests: &[Request],
) -> Option<Difference> {
    let mut left = Side::connect(&theirs.endpoint()).await;
    let mut right = Side::connect_to(tenant, &ours.endpoint()).await;
    // etcd brings watchers that start in the past up to date ten times a second: to compare what a compaction or a
    // cancel leaves of them, both must be given the time. A cancel also overtakes events that are on their way: etcd
    // puts watchers aside for a while when a stream has more than 128 answers to send.
    let mut behind = false;
    let mut unsafe_revisions = known::UnsafeRevisions::default();
    for (at, request) in requests.iter().enumerate() {
        let settle = match request {
            Request::Compact(_) => behind,
            Request::WatchCancel(_) => true,
            _ => false,
        };
        if settle || at % 250 == 249 {
            if let Err(what) = side::settled(&left, &right, behind).await {
                return Some(Difference { at, what });
            }
            behind = false;
        }
        behind |= matches!(request, Request::WatchCreate(create) if create.start_revision != 0);
        // Relative revisions count from what the oracle has reached, which is the same on both until they differ.
        let mut request = request.resolve(left.revision());
        unsafe_revisions.avoid(&mut request);
        let (a, b) = futures_util::future::join(left.ask(&request), right.ask(&request)).await;
        unsafe_revisions.record(&request, left.revision());
        if a != b {
            let unreachable = [(theirs, &a), (ours, &b)].into_iter().filter(|(_, it)| it.contains("transport error"));
            let log: String = unreachable.map(|(server, _)| server.log()).collect();
            let what = format!("{}\n  etcd:    {}\n  daymark: {}\n{log}", short(&request), cut(&a, &b), cut(&b, &a));
            return Some(Difference { at, what });
        }
    }
    let last = side::settled(&left, &right, true).await;
    last.err().map(|what| Difference { at: requests.len().saturating_sub(1), what })
}

/// A request as text, without the length of long values.
fn short(request: &Request) -> String {
    let text = format!("{request:?}");
    if text.len() > SHOWN_MAX { format!("{}...", text.chars().take(SHOWN_MAX).collect::<String>()) } else { text }
}

/// A long answer from a little before where it differs from the other one.
fn cut(text: &str, other: &str) -> String {
    if text.len() <= SHOWN_MAX {
        return text.to_owned();
    }
    let same = text.chars().zip(other.chars()).take_while(|(a, b)| a == b).count();
    let shown: String = text.chars().skip(same.saturating_sub(SHOWN_MAX / 2)).take(SHOWN_MAX).collect();
    format!("({} bytes, equal up to {same}) ...{shown}...", text.len())
}

/// Leaves out pieces of a failing sequence as long as what remains still fails.
fn shrink(oracle: &Program, ours: &Program, mut requests: Vec<Request>) -> Vec<Request> {
    let started = Instant::now();
    let mut runs = 0;
    let mut piece = requests.len() / 2;
    while piece > 0 && runs < SHRINK_RUNS_MAX && started.elapsed() < SHRINK_TIME_MAX {
        let mut from = 0;
        let mut removed = false;
        while from < requests.len() && runs < SHRINK_RUNS_MAX && started.elapsed() < SHRINK_TIME_MAX {
            let until = (from + piece).min(requests.len());
            let candidate = [&requests[..from], &requests[until..]].concat();
            runs += 1;
            match run(oracle, ours, &candidate) {
                Some(difference) if !candidate.is_empty() => {
                    requests = candidate[..=difference.at].to_vec();
                    removed = true;
                }
                _ => from = until,
            }
        }
        if !removed || piece > 1 {
            piece /= 2;
        }
    }
    requests
}

#[test]
fn what_is_wrong_is_refused_with_the_documented_code_and_text() {
    let ours = Program::daymark();
    if let Some(oracle) = etcd::oracle_or_skip("what_is_wrong_is_refused (the table against etcd)") {
        let theirs = Server::start(&oracle, &[]);
        let failures = runtime().block_on(refusals::failures(&theirs.endpoint(), oracle.dialect));
        assert!(failures.is_empty(), "the table itself is wrong, etcd says:\n{}", failures.join("\n"));
    }
    let server = Server::start(&ours, &[]);
    let failures = runtime().block_on(refusals::failures(&server.endpoint(), ours.dialect));
    assert!(failures.is_empty(), "{} refusals are wrong:\n{}", failures.len(), failures.join("\n"));
    assert!(server.is_healthy(), "the server goes on");
}

#[test]
fn callers_without_rights_and_writes_under_an_alarm_are_refused() {
    let ours = Program::daymark();
    let oracle = etcd::oracle_or_skip("callers_without_rights (the table against etcd)");
    for program in oracle.into_iter().chain([ours]) {
        let server = Server::start(&program, &["--bcrypt-cost=4"]);
        let failures = runtime().block_on(refused_callers::failures(&server.endpoint()));
        assert!(failures.is_empty(), "{:?} says otherwise:\n{}", program.dialect, failures.join("\n"));
    }
}

#[test]
fn a_lock_that_lost_its_place_is_told() {
    let oracle = etcd::oracle_or_skip("a_lock_that_lost_its_place_is_told");
    for program in oracle.into_iter().chain([Program::daymark()]) {
        let server = Server::start(&program, &[]);
        let told = runtime().block_on(refusals::lost_place_in_a_queue(&server.endpoint()));
        assert_eq!((told.code, &told.message[..]), (Some(2), SESSION_EXPIRED), "{:?}", program.dialect);
    }
}

const SESSION_EXPIRED: &str = "mutex: session is expired";

/// Texts of `server/core/src/error.rs` that no row asks for, each with the reason.
const NOT_ASKED: &[(&str, &str)] = &[
    ("daymark: a reflection request must ask something", "etcd has no reflection"),
    (SESSION_EXPIRED, "a test of its own: a_lock_that_lost_its_place_is_told"),
    ("etcdserver: too many requests", "needs an apply thread that is 5000 entries behind"),
    ("not a primary lessor", "needs a leader without its quorum, so several members"),
    ("etcdserver: no leader", "needs several members"),
    ("etcdserver: not leader", "needs several members"),
    ("etcdserver: leader changed", "needs several members"),
    ("etcdserver: not capable", "needs members of several versions"),
    ("etcdserver: server stopped", "told between SIGTERM and the end, which no client can time"),
    ("etcdserver: request timed out", "needs a disk that hangs, or a lost quorum"),
    ("auth: token signing attempted with verify-only key", "needs JSON web tokens: server/state/src/auth has the test"),
    ("etcdserver: revision of auth store is old", "needs JSON web tokens, or a change between two steps of a request"),
    ("context deadline exceeded", "etcd's gRPC library resets the stream then, and the client has its own clock"),
    ("etcdserver: cluster version not found during downgrade", "needs a member that has not joined"),
    (
        "daymark: the rest of the request did not come while others waited for its memory: try again",
        "Daymark's own: etcd waits for ever; server/net/src",
    ),
    (
        "daymark: the answer was given up, as nobody read it while others needed its memory: try again",
        "Daymark's own: etcd has no bound; server/net/src",
    ),
    (
        "daymark: the request was carried out, but there is no memory for its response: do not retry it",
        "Daymark's own: etcd has no bound; server/member/tests",
    ),
    ("daymark: too many streams: try again later", "Daymark's own: etcd has no bound; server/net/src"),
    (
        "daymark: no earlier version of Daymark can read this data: to go back to etcd, restore a snapshot with etcdutl",
        "Daymark's own: etcd does as it is told; server/member/tests/scripts",
    ),
    (
        "etcdserver: member ID already exist",
        "the same addresses in the same second: server/member/src/services/reconfigure.rs",
    ),
    (
        "etcdserver: can only promote a learner member which is in sync with leader",
        "needs several members: server/member/tests/members.rs",
    ),
    ("etcdserver: too many learner members in cluster", "needs several members: server/member/tests/members.rs"),
    (
        "etcdserver: request timed out, possibly due to previous leader failure",
        "needs several members: server/member/src/services/mod.rs",
    ),
    (
        "etcdserver: request timed out, possibly due to connection lost",
        "needs several members: server/member/src/services/mod.rs",
    ),
    (
        "daymark: the cluster has 32 replicas, which is the most: remove one first",
        "Daymark's own: server/member/src/services/reconfigure.rs",
    ),
    (
        "daymark: this needs a newer storage format, which all members must be running to confirm",
        "Daymark's own: needs data in an earlier format, and a member that is down",
    ),
    (
        "daymark: the last voter cannot become a replica: promote another member first",
        "Daymark's own: tests/system/tests/replicas.rs",
    ),
    ("etcdserver: unhealthy cluster", "needs several members: server/member/tests/members.rs"),
    ("etcdserver: rpc not supported for learner", "needs several members: tests/system/tests/cluster.rs"),
    ("etcdserver: request timed out, leader transfer took too long", "needs several members that do not answer"),
    (
        "daymark: the disk has not enough room to make a snapshot: free some, or back up with less history after a compaction",
        "needs a full disk: server/member/tests",
    ),
    (
        "daymark: the disk has not enough room to defragment, which writes new files before it removes the old ones: free some",
        "needs a full disk: server/member/tests",
    ),
    (
        "daymark: the revision is compacted, but the disk has not enough room to remove its history yet: free some",
        "needs a full disk: tests/system/tests/faults.rs",
    ),
    (
        "daymark: what the transaction reads beside its writes takes too long, as all other writes wait for it: read narrower ranges or a newer revision, or read before the transaction",
        "Daymark's own: etcd has no bound; server/member/tests",
    ),
    (
        "daymark: too many watchers: cancel some, or spread them over connections and members",
        "Daymark's own: etcd has no bound; server/state/src/watch/tests",
    ),
    (
        "daymark: the store has moved to another cluster",
        "Daymark's own: etcd has no fence; tests/system/tests/restore/migration.rs",
    ),
    (
        "daymark: the store is being moved, and takes no writes for a moment",
        "Daymark's own: etcd has no fence; tests/system/tests/restore/migration.rs",
    ),
    (
        "daymark: the store is in another state of a move: read its fence",
        "Daymark's own: etcd has no fence; tests/system/tests/tenant_moves.rs",
    ),
    (
        "daymark: only a proxy may call for others: see --daymark-proxy-names",
        "Daymark's own: etcd has no fleets; tests/system/tests/fleet",
    ),
    ("context canceled", "told to a client that has cancelled, which reads no more"),
];

/// Every text that clients can be told is asked for, or stands in the list with the reason why not; and nothing else
/// does.
#[test]
fn every_text_of_the_error_table_is_asked_for() {
    let source = daymark_tests::package().join("../server/core/src/error.rs");
    let source = std::fs::read_to_string(source).expect("the table of errors");
    // etcd has neither bookmarks nor tenants. The tests of those ask for their texts.
    let is_shared = |text: &String| !text.contains("bookmark") && !text.contains("tenant");
    let texts: Vec<_> = source.lines().filter_map(table_text).filter(is_shared).collect();
    assert!(texts.len() > 60, "the table was found: {} texts", texts.len());
    let mut asked: Vec<String> = refusals::rows().iter().chain(&refused_callers::rows()).filter_map(asserted).collect();
    asked.sort();
    let mut wrong = Vec::new();
    for text in &texts {
        let (is_asked, is_listed) = (asked.contains(text), NOT_ASKED.iter().any(|(listed, _)| listed == text));
        if is_asked == is_listed {
            wrong.push(format!("{text:?}: asked for: {is_asked}, listed as not asked for: {is_listed}"));
        }
    }
    let gone = NOT_ASKED.iter().filter(|(listed, _)| !texts.iter().any(|text| text == listed));
    wrong.extend(gone.map(|(listed, _)| format!("{listed:?} is listed but not in the table")));
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The text of a line `Name, Code, "text";`.
fn table_text(line: &str) -> Option<String> {
    let (_, rest) = line.trim().split_once(", ")?;
    let (code, text) = rest.split_once(", \"")?;
    let text = text.strip_suffix("\";")?;
    code.chars().all(|c| c.is_ascii_alphabetic()).then(|| text.replace("\\\"", "\""))
}

fn asserted(row: &Row) -> Option<String> {
    match &row.expect {
        Expect::Text(_, text) => Some(text.clone()),
        _ => None,
    }
}

#[test]
fn refused_watchers_are_told_on_their_stream() {
    let Some(oracle) = etcd::oracle_or_skip("refused_watchers_are_told_on_their_stream") else { return };
    let theirs = Server::start(&oracle, &[]);
    let ours = Server::start(&Program::daymark(), &[]);
    let expected = runtime().block_on(refusals::watch_refusals(&theirs.endpoint()));
    let told = runtime().block_on(refusals::watch_refusals(&ours.endpoint()));
    assert!(expected.len() > 12, "the script says something: {expected:#?}");
    assert_eq!(told, expected);
    if Program::daymark().dialect == Dialect::Daymark {
        let told = runtime().block_on(refusals::watch_from_below_zero(&ours.endpoint()));
        let refused = "-1: created true canceled true at 0: etcdserver: mvcc: required revision has been compacted";
        assert_eq!(told, [refused]);
    }
}
