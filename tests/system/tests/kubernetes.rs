//! Kubernetes' own tests of its storage layer, on Daymark instead of etcd: the store, the cache in front of it, and
//! what stands on both. What is replaced in them is in `tests/tools/kubernetes`; here is which are run, and that they
//! pass.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::Path,
    process::{Command, Stdio},
    thread,
};

use daymark_tests::{
    etcd,
    foreign::{self, TimeCheck},
    process::{Program, apart, clear_settings, may_run_apart},
    retry, skip,
};

/// Packages of `k8s.io/apiserver`, the names with which their tests begin, and how many of these ask a server. Without
/// one they would prove nothing. The tests mostly wait, so the longest packages are run in two parts at once.
const SUITES: &[(&str, &str, usize)] = &[
    ("etcd3", "Test[A-V]", 61),
    ("etcd3", "TestW", 8),
    ("cacher", "Test[A-V]", 8),
    ("cacher", "TestW", 3),
    ("delegator", "Test", 22),
    ("factory", "Test", 6),
    ("registry", "Test", 54),
    ("reconcilers", "Test", 2),
];
/// Tests that are not run, and why. Benchmarks are not either, nor is the package `peerproxy`, which asks its server
/// for next to nothing that `reconcilers` does not.
const LEFT_OUT: &[(&str, &str)] = &[
    ("Test(Create|RateLimit|TimeTravel)(Health|Ready)check", "they wait for answers that they make up themselves"),
    (
        "Test(CacherNoLeak|CacherSend|BookmarksOn|DispatchEventWill|WaitUntilWatch).*",
        "their store is made up, and slow",
    ),
    (
        "TestWatchListIsSynchronisedWhenNoEventsFromStoreReceived",
        "its store is made up, and it needs a global setting that a test of the other part leaves behind",
    ),
];
/// The only tests that may be repeated, beside [`only_overtaken`]. `TestWatch`, of both the store and the cache, allows
/// 150 ms for an event and three seconds for a bookmark. The other allows its own goroutines a second.
const TIME_CHECKS: &[TimeCheck] = &[
    TimeCheck {
        test: "TestWatch",
        late: &[
            "cannot receive enough events within specific time",
            "Unexpected object watched (timeout)",
            "we did not received a bookmark event",
        ],
        wrong: &["incorrect event", "incorrect obj", "expected no events"],
    },
    TimeCheck {
        test: "TestDispatchingBookmarkEventsWithConcurrentStop",
        late: &["receive result timeout"],
        wrong: &[],
    },
];
/// A suite that is still there after this is ended, and says where its threads were. All of them share what cores there
/// are.
const SUITE_MAX: &str = "10m";
/// The same for a test that is repeated.
const TEST_MAX: &str = "3m";
/// Lines of a failed test that are shown.
const SHOWN_LINES_MAX: usize = 100;

/// What a test of a suite said.
struct Outcome {
    test: String,
    said: String,
}

impl Outcome {
    fn is(&self, verdict: &str) -> bool {
        self.said.contains(&format!("--- {verdict}: {} (", self.test))
    }
}

#[test]
fn kubernetes_finds_its_store_as_it_wants_it() {
    let test = "kubernetes_finds_its_store_as_it_wants_it";
    let folder = etcd::tools_directory().join("kubernetes");
    if !folder.join("built-from").exists() {
        return skip::missing_tool(test, &folder.display().to_string(), "run ./test.sh --system, which installs it");
    }
    let server = Program::daymark().binary;
    let failures: Vec<String> = thread::scope(|scope| {
        let runs = SUITES.iter().map(|&(name, tests, asked_min)| {
            let (program, server) = (folder.join(format!("{name}.test")), &server);
            scope.spawn(move || suite(&program, server, tests, asked_min))
        });
        let runs: Vec<_> = runs.collect();
        runs.into_iter().flat_map(|run| run.join().expect("a run does not panic")).collect()
    });
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

/// Runs a suite and returns its failures.
fn suite(program: &Path, server: &Path, tests: &str, asked_min: usize) -> Vec<String> {
    let outcomes = run(program, server, &format!("^{tests}"), SUITE_MAX);
    // Their server says so when it starts. Without it they would have an etcd of their own.
    let started = format!("started {}", server.display());
    let asked = outcomes.iter().filter(|outcome| outcome.said.contains(&started)).count();
    println!("{} {tests}: {} tests, {asked} of them with a server", program.display(), outcomes.len());
    let failed = outcomes.into_iter().filter(|outcome| !outcome.is("PASS") && !outcome.is("SKIP"));
    let failed = failed.map(|outcome| repeat_if_late(program, server, outcome)).filter(|outcome| !outcome.is("PASS"));
    let mut failures: Vec<_> = failed.map(|failed| describe(program, server, &failed)).collect();
    if asked < asked_min {
        failures.push(format!("{} {tests}: {asked} tests asked a server, not {asked_min}", program.display()));
    }
    failures
}

/// Repeats a test that has failed, for as long as it fails only a listed check of time. Returns the last outcome.
fn repeat_if_late(program: &Path, server: &Path, mut outcome: Outcome) -> Outcome {
    for _ in 1..retry::TRIES {
        let late = foreign::only_late(TIME_CHECKS, &outcome.test, &outcome.said);
        let Some(why) = late.or_else(|| only_overtaken(&outcome.said)) else { break };
        retry::report(&format!("Kubernetes' {}", outcome.test), why);
        let Some(again) = run(program, server, &format!("^{}$", outcome.test), TEST_MAX).pop() else { break };
        outcome = again;
    }
    outcome
}

/// The reason to repeat a test whose only complaint is that its cache is newer than it expects.
///
/// `TestLists` makes a consistent list, writes, and expects the cache to be still at the revision of the list. Daymark
/// sends progress right after the read, so the list may end while the cache's own progress request is under way. If the
/// write overtakes that request, its answer has the later revision. A cache that is too old is a wrong answer.
fn only_overtaken(said: &str) -> Option<&'static str> {
    const PART: &str = "/ConsistentList/Non-consistent_request_after_consistent_read";
    let is_newer = |assertion: &&str| {
        let field = |name: &str| assertion.lines().find_map(|line| Some(line.trim().strip_prefix(name)?.trim()));
        let number = |name| field(name)?.parse::<i64>().ok();
        field("Test:").is_some_and(|test| test.ends_with(PART))
            && number("expected:").zip(number("actual  :")).is_some_and(|(expected, actual)| expected < actual)
    };
    let assertions: Vec<_> = said.split("Error Trace:").skip(1).collect();
    let failed: Vec<_> =
        said.lines().filter_map(|line| line.trim_start().strip_prefix("--- FAIL: ")?.split(' ').next()).collect();
    let is_explained =
        |name: &&str| name.ends_with(PART) || failed.iter().any(|part| part.starts_with(&format!("{name}/")));
    let is_only = assertions.iter().all(is_newer) && failed.iter().all(is_explained) && !said.contains("panic: ");
    (is_only && !assertions.is_empty()).then_some("a write has overtaken a progress request")
}

#[test]
fn a_newer_cache_is_repeated_and_a_stale_one_is_not() {
    let part = "TestLists/x/ConsistentList/Non-consistent_request_after_consistent_read";
    let said = |part: &str, actual: i64, more: &str| {
        let assertion = format!("\tError Trace:\ta.go:7\n  \texpected: 4\n  \tactual  : {actual}\n\tTest:  \t{part}\n");
        only_overtaken(&format!("{assertion}--- FAIL: TestLists (1s)\n    --- FAIL: {part} (1s)\n{more}")).is_some()
    };
    assert!(said(part, 5, ""));
    assert!(!said(part, 3, ""), "stale");
    assert!(!said("TestLists/x/ConsistentList/LIST_without_RV_returns_consistent_RV", 5, ""), "another check");
    assert!(!said(part, 5, "    --- FAIL: TestLists/x/List (1s)\n"), "another part");
}

#[test]
fn only_a_listed_check_of_time_is_repeated() {
    let late = "    utils.go:204: cannot receive enough events within specific time, rest expected events: []\n";
    let failed = "--- FAIL: TestWatch (1s)\n    --- FAIL: TestWatch/one (1s)\n";
    let is_repeated = |test, said: &[&str]| foreign::only_late(TIME_CHECKS, test, &said.concat()).is_some();
    assert!(is_repeated("TestWatch", &[late, failed]));
    assert!(!is_repeated("TestList", &[late, failed]), "not listed");
    assert!(!is_repeated("TestWatch", &[failed]), "another message");
    assert!(!is_repeated("TestWatch", &["    utils.go:194: incorrect event\n", late, failed]), "also wrong");
    assert!(!is_repeated("TestWatch", &[late, failed, "    --- FAIL: TestWatch/two (1s)\n"]), "another part");
    let assertion = |message: &str| format!("    Error Trace: a.go:7\n    Error: {message}");
    assert!(is_repeated("TestWatch", &[&assertion(late), failed]));
    assert!(!is_repeated("TestWatch", &[&assertion("Not equal\n"), late, failed]), "another assertion");
}

/// The end of what a failed test said, and how to run it alone.
fn describe(program: &Path, server: &Path, failed: &Outcome) -> String {
    // A test may have hundreds of parts that have passed.
    let is_routine = |line: &&str| ["--- PASS", "--- SKIP", "=== "].iter().any(|it| line.trim_start().starts_with(it));
    let lines: Vec<_> = failed.said.lines().filter(|line| !is_routine(line)).collect();
    let shown = lines[lines.len().saturating_sub(SHOWN_LINES_MAX)..].join("\n");
    let (program, server, test) = (program.display(), server.display(), &failed.test);
    format!("{test} fails:\n{shown}\nAgain: DAYMARK_BIN={server} {program} -test.v -test.run '^{test}$'")
}

/// What each test said whose name this matches. They are ended after `longest`.
fn run(program: &Path, server: &Path, tests: &str, longest: &str) -> Vec<Outcome> {
    let home = tempfile::Builder::new().prefix("daymark-kubernetes-").tempdir().expect("a directory");
    let path = home.path().join("log");
    let log = File::create(&path).expect("a log");
    let left_out: Vec<_> = LEFT_OUT.iter().map(|(tests, _)| format!("^{tests}$")).collect();
    // A suite picks free ports before its servers bind them. In a network of its own nobody can take them in between.
    let mut command = if may_run_apart() { apart(program) } else { Command::new(program) };
    clear_settings(&mut command);
    command.args(["-test.v", "-test.timeout", longest, "-test.run", tests, "-test.skip", &left_out.join("|")]);
    command.env("DAYMARK_BIN", server).env("TMPDIR", home.path()).stdin(Stdio::null());
    command.stdout(log.try_clone().expect("the same log")).stderr(log);
    // How it ends is in the log, for each test.
    command.status().unwrap_or_else(|error| panic!("{}: {error}", program.display()));

    outcomes(&String::from_utf8_lossy(&fs::read(path).expect("a log")))
}

/// Sorts the lines of a verbose log by test. Parallel tests take turns in it, and Go names the test at each change.
fn outcomes(log: &str) -> Vec<Outcome> {
    let mut said: BTreeMap<&str, String> = BTreeMap::new();
    let mut current = None;
    for line in log.lines() {
        let heads = ["=== RUN ", "=== CONT ", "=== NAME ", "--- PASS: ", "--- FAIL: ", "--- SKIP: "];
        // Parts of a test have a slash in their names.
        let named = heads.iter().find_map(|head| line.strip_prefix(head)?.trim_start().split([' ', '/']).next());
        current = named.filter(|test| !test.is_empty()).or(current);
        if let Some(test) = current {
            said.entry(test).or_default().extend([line, "\n"]);
        }
    }
    said.into_iter().map(|(test, said)| Outcome { test: test.to_owned(), said }).collect()
}

#[test]
fn parallel_tests_keep_their_own_lines() {
    let log = "=== RUN   TestA\n=== PAUSE TestA\n=== RUN   TestB\n=== CONT  TestA\n=== NAME  TestB/part\n    wrong\n\
               --- PASS: TestA (1s)\n--- FAIL: TestB (1s)\n    --- FAIL: TestB/part (1s)\n";
    let [a, b] = &outcomes(log)[..] else { panic!("two tests") };
    assert!(a.is("PASS") && !a.said.contains("wrong"), "{}", a.said);
    assert!(b.is("FAIL") && b.said.contains("wrong"), "{}", b.said);
}
