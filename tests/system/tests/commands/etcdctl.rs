//! The program under the name `etcdctl`, beside etcdctl 3.7. Both must print the same, exit with the same code, and
//! report a refusal of the server in the same words.

use std::{
    net::TcpListener,
    process::{Command, Output, Stdio},
};

use daymark_tests::{
    cluster::Cluster,
    command::{Outcome, Run, daymark},
    ctl::Etcdctl,
    process::{Process, Program, Server, clear_settings},
    script::{self, Script, Side},
    wait::eventually,
};
use rustix::process::Signal;
use tempfile::TempDir;

use super::{
    data::{etcdctl, lines_of, outputs, shell},
    lettered,
};

/// What the lines of `etcdctl.txt` may call.
const FUNCTIONS: &str = r#"
    first() { ctl member list -w simple | grep false$ | cut -d, -f1; }
    learner() { ctl member list -w simple | grep true$ | cut -d, -f1; }
    alarm() {
        local body="{\"action\":\"ACTIVATE\",\"memberID\":$1,\"alarm\":\"$2\"}"
        curl -sf --noproxy '*' -o /dev/null -d "$body" "$ETCDCTL_ENDPOINTS/v3/maintenance/alarm"
    }
    timeless() { sed -E 's/[0-9][0-9.m]*(n|µ|m)?s/T/g; s/(─)+/─/g' | tr -s ' '; }
    unordered() { sed -E 's/ *\b[0-9a-f]{12,}\b/ID/g; s/[][{},"]/\n/g' | sort; }
"#;

/// Our program under the name `etcdctl`.
struct Link {
    ctl: Etcdctl,
    _directory: TempDir,
}

impl Link {
    fn new() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let binary = directory.path().join("etcdctl");
        let program = Program::daymark().binary.canonicalize().expect("the program");
        std::os::unix::fs::symlink(program, &binary).expect("a link");
        Self { ctl: Etcdctl { binary, version: "3.7" }, _directory: directory }
    }
}

fn answer(output: &Output) -> Outcome {
    let text = |bytes: &[u8]| bytes.escape_ascii().to_string().replace("\\n", "\n");
    Outcome { code: output.status.code(), stdout: text(&output.stdout), stderr: text(&output.stderr) }
}

/// The words for a wrong command line are our own, and etcdctl also logs failed attempts, as JSON.
fn agree(theirs: &Outcome, ours: &Outcome) -> bool {
    let is_of_server =
        |line: &&str| !line.starts_with('{') && (line.contains("etcdserver: ") || line.contains("Active Alarm"));
    let mut refusals = theirs.stderr.lines().filter(is_of_server);
    (theirs.code, &theirs.stdout) == (ours.code, &ours.stdout)
        && refusals.all(|refusal| ours.stderr.lines().any(|line| line == refusal))
        && (ours.code.unwrap_or(0) == 0 || theirs.stderr.is_empty() || !ours.stderr.is_empty())
}

fn lines_agree(script: &str, format: &str) {
    let Some(real) = etcdctl(&format!("commands::etcdctl, -w {format}")) else { return };
    let (link, lines) = (Link::new(), lines_of(script));
    let complete: Vec<_> = lines.iter().map(|line| format!("{FUNCTIONS}{line}")).collect();
    let complete: Vec<_> = complete.iter().map(String::as_str).collect();
    let [theirs, ours] = outputs([&real.binary, &link.ctl.binary], format, &complete);
    assert!(theirs.iter().filter(|output| output.status.success()).count() > lines.len() / 5, "{theirs:?}");
    let differences = lines.iter().zip(theirs).zip(ours).filter_map(|((line, theirs), ours)| {
        let (theirs, ours) = (answer(&theirs), answer(&ours));
        let is_as_listed = match line.split_once("# differs, ").and_then(|(_, note)| note.split_once(':')) {
            Some((code, _reason)) => !agree(&theirs, &ours) && ours.code == code.parse().ok(),
            None => agree(&theirs, &ours),
        };
        (!is_as_listed).then(|| format!("{line}\n  theirs: {theirs:?}\n  ours:   {ours:?}\n"))
    });
    let differences: String = differences.collect();
    assert!(differences.is_empty(), "{differences}");
}

#[test]
fn commands_for_keys_have_etcdctls_exit_codes() {
    lines_agree(include_str!("data.txt"), "simple");
}

#[test]
fn commands_for_clusters_agree_in_simple() {
    lines_agree(include_str!("etcdctl.txt"), "simple");
}

/// The lines of `etcdctl.txt` whose output depends on the format under test.
fn formats_agree(format: &str) {
    let varies = |line: &&str| {
        // etcdctl calls the members before it refuses this format, and reports their errors.
        if format == "protobuf" && line.contains("--rev") {
            return false;
        }
        let commands =
            ["member list", "member update", "alarm", "endpoint", "compact ", "move-leader \"", "validate 3"];
        let prepares = line.starts_with("ctl put a 1 -w") || line.contains("auth enable");
        prepares || (commands.iter().any(|command| line.contains(command)) && !line.contains(" -w "))
    };
    let lines: Vec<_> = include_str!("etcdctl.txt").lines().filter(varies).collect();
    lines_agree(&lines.join("\n"), format);
}

#[test]
fn commands_for_clusters_agree_in_json() {
    formats_agree("json");
}

#[test]
fn commands_for_clusters_agree_in_fields() {
    formats_agree("fields");
}

#[test]
fn commands_for_clusters_agree_in_table() {
    formats_agree("table");
}

#[test]
fn commands_for_clusters_agree_in_protobuf() {
    formats_agree("protobuf");
}

/// Runs a script of `conformance.rs` with each program on a member of its own.
fn script_agrees(name: &str, text: &str, format: &'static str) {
    let Some(real) = etcdctl(&format!("commands::etcdctl::{name}")) else { return };
    let (link, program) = (Link::new(), Program::daymark());
    let servers = [(); 2].map(|()| Server::start(&program, &[&program.progress_interval("1s"), "--bcrypt-cost=4"]));
    let mut theirs = Side::new("theirs", &servers[0], &real, format);
    let mut ours = Side::new("ours", &servers[1], &link.ctl, format);
    let differences = script::differences_by(&Script::parse(text), &mut theirs, &mut ours, agree);
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

macro_rules! scripts {
    ($($name:ident: $format:literal;)*) => {
        $(#[test] fn $name() {
            script_agrees(stringify!($name), include_str!(concat!("../scripts/", stringify!($name), ".txt")), $format);
        })*
    };
}

// One format each is enough, because `data.rs` compares the formats.
scripts! {
    put_get: "fields";
    get_new: "fields";
    del: "simple";
    txn: "json";
    lease: "simple";
    lease_expiry: "simple";
    compaction: "simple";
    cluster: "simple";
    watch_history: "simple";
    watch_live: "json";
    watch_compacted: "json";
    auth: "simple";
}

#[test]
fn a_cluster_of_three_looks_the_same_to_both() {
    let Some(real) = etcdctl("a_cluster_of_three_looks_the_same_to_both") else { return };
    let (link, mut cluster) = (Link::new(), lettered(3).build());
    cluster.add_flag("--strict-reconfig-check=false");
    // An election would spoil the hand-overs below.
    cluster.add_flag("--election-timeout=10000");
    cluster.start_all();
    let run = |ctl: &Etcdctl, format: &str, line: &str| answer(&shell(&cluster, &ctl.binary, format, line));
    for format in ["simple", "json", "fields", "table"] {
        for line in ["ctl endpoint status --cluster", "ctl endpoint hashkv --cluster", "ctl member list"] {
            eventually(format!("a cluster at rest for {line}"), || {
                let [before, ours, after] = [&real, &link.ctl, &real].map(|ctl| run(ctl, format, line));
                let is_at_rest = before == after && before.code == Some(0);
                assert!(!is_at_rest || ours == before, "{line}: {before:#?} {ours:#?}");
                is_at_rest
            });
        }
    }
    let id = |place: usize| {
        let line = format!("ctl member list | grep ', {}, ' | cut -d, -f1", cluster.name(place));
        run(&real, "simple", &line).stdout.trim().to_owned()
    };
    let (leader, all) = (cluster.reported_leader(), cluster.endpoints().join(","));
    let (next, last) = ((leader + 1) % 3, (leader + 2) % 3);
    let [theirs, ours] = [&real, &link.ctl].map(|ctl| {
        let hand_over =
            |to, at: &str| run(ctl, "simple", &format!("ETCDCTL_ENDPOINTS={at} ctl move-leader {}", id(to)));
        let (refused, there) = (hand_over(next, &cluster.endpoint(last)), hand_over(next, &all));
        eventually("the next leader", || cluster.reported_leader() == next);
        let back = hand_over(leader, &all);
        eventually("the first leader", || cluster.reported_leader() == leader);
        cluster.ask(leader, &format!("member demote {} --command-timeout=1m", cluster.name(last))).expect(0, &[]);
        let promotion = format!("ETCDCTL_ENDPOINTS={} ctl member promote {}", cluster.endpoint(leader), id(last));
        let mut promoted = None;
        eventually("a learner that has caught up", || {
            !promoted.insert(run(ctl, "simple", &promotion)).stderr.contains("in sync with leader")
        });
        [refused, there, back, promoted.expect("an answer")].map(|answer| (answer.code, answer.stdout))
    });
    assert_eq!(theirs.each_ref().map(|(code, _)| *code), [128, 0, 0, 0].map(Some), "{theirs:?}");
    assert_eq!(ours, theirs);
}

/// A command in the background that can get signals, and prints into a file.
struct Running {
    process: Process,
    stdout: tempfile::NamedTempFile,
}

impl Running {
    fn start(ctl: &Etcdctl, cluster: &Cluster, arguments: &[&str]) -> Self {
        let (mut command, stdout) = (Command::new(&ctl.binary), tempfile::NamedTempFile::new().expect("a file"));
        clear_settings(&mut command);
        command
            .args(["--command-timeout=1m", "--dial-timeout=1m", "--endpoints", &cluster.endpoint(0)])
            .args(arguments);
        command.stdin(Stdio::null()).stdout(stdout.reopen().expect("the file"));
        Self { process: Process(command.spawn().expect("it starts")), stdout }
    }

    fn printed(&self) -> String {
        std::fs::read_to_string(&self.stdout).expect("the file")
    }

    fn wait_for_lines(&self, count: usize) -> String {
        eventually(format!("{count} lines"), || self.printed().matches('\n').count() >= count);
        self.printed()
    }

    fn wait(&mut self) -> Option<i32> {
        eventually("its end", || self.process.0.try_wait().expect("a child").is_some());
        self.process.0.wait().expect("a child").code()
    }

    fn end(&mut self, signal: Signal) -> Option<i32> {
        self.process.signal(signal);
        self.wait()
    }
}

fn wait_for_candidates(cluster: &Cluster, count: usize) {
    cluster.until(0, "get q/ --prefix --count-only", |outcome| outcome.stdout == format!("{count}\n"));
}

#[test]
fn both_programs_take_turns_at_one_lock() {
    let Some(real) = etcdctl("both_programs_take_turns_at_one_lock") else { return };
    let (link, mut cluster) = (Link::new(), lettered(1).start());
    for (one, other) in [(&real, &link.ctl), (&link.ctl, &real)] {
        let [mut holder, mut leaver, mut next] = [(one, 1), (other, 2), (other, 3)].map(|(ctl, count)| {
            let candidate = Running::start(ctl, &cluster, &["lock", "q", "--ttl", "600"]);
            wait_for_candidates(&cluster, count);
            candidate
        });
        let key = holder.wait_for_lines(2);
        assert_eq!((leaver.end(Signal::INT), leaver.printed()), (Some(1), String::new()));
        wait_for_candidates(&cluster, 2);
        cluster.stop(0, Signal::KILL);
        cluster.start_all();
        assert_eq!(next.printed(), "");
        assert_eq!(holder.end(Signal::TERM), Some(0));
        assert_ne!(next.wait_for_lines(2), key);
        assert_eq!(next.end(Signal::INT), Some(0));
        wait_for_candidates(&cluster, 0);
    }
}

#[test]
fn a_lock_ends_with_its_lease_and_outlasts_its_program() {
    let (link, cluster) = (Link::new(), lettered(1).start());
    let mut holder = Running::start(&link.ctl, &cluster, &["lock", "q", "--ttl", "30"]);
    let lease = holder.wait_for_lines(2).trim().trim_start_matches("q/").to_owned();
    let gate = cluster.home().join("gate");
    let program = format!("echo in; timeout 300 sh -c 'until [ -e {} ]; do sleep 0.05; done'; exit 9", gate.display());
    let mut runner = Running::start(&link.ctl, &cluster, &["lock", "q", "--ttl", "600", "--", "sh", "-c", &program]);
    wait_for_candidates(&cluster, 2);
    cluster.ask(0, &format!("lease revoke {lease} --command-timeout=1m")).expect(0, &[]);
    runner.wait_for_lines(1);
    runner.process.signal(Signal::TERM);
    assert_eq!(holder.wait(), Some(1));
    wait_for_candidates(&cluster, 1);
    std::fs::write(gate, "").expect("a file");
    assert_eq!(runner.wait(), Some(9));
    wait_for_candidates(&cluster, 0);
}

#[test]
fn both_programs_lead_and_see_one_election() {
    let Some(real) = etcdctl("both_programs_lead_and_see_one_election") else { return };
    let (link, cluster) = (Link::new(), lettered(1).start());
    let mut first = Running::start(&link.ctl, &cluster, &["elect", "q", "one"]);
    let mut expected = first.wait_for_lines(2);
    let mut listeners = [&real, &link.ctl].map(|ctl| Running::start(ctl, &cluster, &["elect", "-l", "q"]));
    let check = |expected: &str| {
        listeners.iter().for_each(|it| assert_eq!(it.wait_for_lines(expected.lines().count()), expected));
    };
    check(&expected);
    let [mut second, mut third] = [(&real, "two", 2), (&link.ctl, "three", 3)].map(|(ctl, value, count)| {
        let candidate = Running::start(ctl, &cluster, &["elect", "q", value]);
        wait_for_candidates(&cluster, count);
        candidate
    });
    let key = expected.lines().next().expect("a key").to_owned();
    cluster.ask(0, &format!("put {key} changed --ignore-lease --command-timeout=1m")).expect(0, &[]);
    expected += &format!("{key}\nchanged\n");
    check(&expected);
    assert_eq!((second.printed(), first.end(Signal::TERM)), (String::new(), Some(0)));
    expected += &second.wait_for_lines(2);
    check(&expected);
    assert_eq!((third.printed(), second.end(Signal::TERM)), (String::new(), Some(0)));
    expected += &third.wait_for_lines(2);
    check(&expected);
    assert_eq!(third.end(Signal::INT), Some(0));
    let fourth = Running::start(&real, &cluster, &["elect", "q", "four"]);
    check(&(expected + &fourth.wait_for_lines(2)));
    assert_eq!(listeners.each_mut().map(|listener| listener.end(Signal::INT)), [Some(0); 2]);
}

/// Each command that is not also one of Daymark's, and whether it applies to a tenant.
const CALLS: [(&str, bool); 16] = [
    ("member list", true),
    ("member add x --peer-urls http://127.0.0.1:1", false),
    ("member remove 1", false),
    ("member update 1 --peer-urls http://127.0.0.1:1", false),
    ("member promote 1", false),
    ("alarm list", true),
    ("alarm disarm", true),
    ("endpoint health", true),
    ("endpoint status", true),
    ("endpoint hashkv --cluster", true),
    ("defrag", true),
    ("move-leader 1", false),
    ("downgrade cancel", false),
    ("lock q true", true),
    ("elect q value", true),
    ("elect q --listen", true),
];

fn run(endpoint: &str, line: &str, variables: &[(&str, &str)]) -> Outcome {
    daymark(&["etcdctl", "--endpoints", endpoint].into_iter().chain(line.split(' ')).collect::<Vec<_>>())
        .envs(variables.iter().copied())
        .run()
}

#[test]
fn each_command_reaches_the_tenant_or_refuses() {
    let cluster = lettered(1).start();
    for (line, applies) in CALLS {
        let outcome = run(&cluster.endpoint(0), &format!("{line} --tenant missing --command-timeout=1m"), &[]);
        if applies {
            outcome.expect(1, &["tenant"]);
        } else {
            outcome.expect(128, &["concerns the whole cluster"]);
        }
    }
    cluster.ask(0, "tenant create blue --open --allow-unprotected --command-timeout=1m").expect(0, &[]);
    let variables = [("DAYMARK_TENANT", "blue"), ("ETCDCTL_COMMAND_TIMEOUT", "1m")];
    run(&cluster.endpoint(0), "lock q true", &variables).expect(0, &[]);
    let revision = |variables| {
        run(&cluster.endpoint(0), "endpoint status -w json", variables).json()[0]["Status"]["header"]["revision"]
            .clone()
    };
    assert_eq!([revision(&variables[..]), revision(&variables[1..])], [3, 1]);
}

#[test]
fn each_command_gives_up_on_a_silent_member() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let endpoint = &silent.local_addr().expect("its address").to_string();
    std::thread::scope(|scope| {
        for (line, _) in CALLS {
            let variables = [("ETCDCTL_COMMAND_TIMEOUT", "300ms"), ("ETCDCTL_DIAL_TIMEOUT", "1m")];
            scope.spawn(move || run(endpoint, line, &variables).expect(1, &["context deadline exceeded", "300ms"]));
        }
    });
}

#[test]
fn a_command_waits_for_a_member_that_starts() {
    let (link, mut cluster) = (Link::new(), lettered(1).build());
    let arguments = ["put", "a", "1", "--command-timeout=2m"].map(String::from);
    let mut put = link.ctl.start(&cluster.endpoint(0), &arguments);
    // Meanwhile Daymark's own command gives up, twice.
    (0..2).for_each(|_| drop(cluster.ask(0, "put a 2").expect(1, &["unreachable"])));
    cluster.start_all();
    eventually("its end", || put.has_ended());
    assert_eq!(put.stop().stdout, "OK\n");
}

#[test]
fn a_command_that_only_etcdctl_has_gets_a_hint() {
    for name in ["endpoint", "lock", "elect", "move-leader"] {
        daymark(&[name]).run().expect(1, &[&format!("`daymark etcdctl {name}`")]);
    }
    daymark(&["etcdctl", "make-mirror", "--prefix", "a", "b:1"]).run().expect(1, &["`daymark mirror`"]);
    daymark(&["etcdctl", "check", "perf"]).run().expect(1, &["`daymark bench`"]);
}
