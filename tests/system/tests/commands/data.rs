//! The commands for keys, leases, users and roles: beside etcdctl 3.7, and where they do more.

use std::{
    path::Path,
    process::{Command, Output, Stdio},
    time::{Duration, Instant},
};

use daymark_tests::{
    cluster::Cluster,
    command::{Run, daymark},
    ctl::{Background, Etcdctl},
    etcd,
    process::{Program, clear_settings},
    wait::eventually,
    wire::runtime,
};
use rustix::process::Signal;

use super::lettered;

/// Runs a line of bash in which `ctl` is `program` with the output format `format`, and `$FILES` is a directory.
pub fn shell(cluster: &Cluster, program: &Path, format: &str, line: &str) -> Output {
    let mut bash = Command::new("bash");
    clear_settings(&mut bash);
    let script = format!(r#"set -o pipefail; ctl() {{ "$0" -w {format} --command-timeout=1m "$@"; }}; {line}"#);
    bash.env("ETCDCTL_ENDPOINTS", cluster.endpoint(0)).env("FILES", cluster.home()).arg("-c").arg(script).arg(program);
    bash.stdin(Stdio::null()).output().expect("bash runs")
}

/// The output of a line that has to succeed.
#[track_caller]
pub fn ours(cluster: &Cluster, line: &str) -> String {
    let output = shell(cluster, &Program::daymark().binary, "simple", line);
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

pub fn etcdctl(test: &str) -> Option<Etcdctl> {
    etcd::etcdctls(test).into_iter().find(|ctl| ctl.version == "3.7")
}

/// The lines of a script, without its comments.
pub fn lines_of(script: &str) -> Vec<&str> {
    script.lines().filter(|line| !line.starts_with('#')).collect()
}

/// The outputs of two programs for each line. Both talk to the same member, which starts anew for each. So even ids and
/// revisions are the same.
pub fn outputs(programs: [&Path; 2], format: &str, lines: &[&str]) -> [Vec<Output>; 2] {
    let mut cluster = lettered(1).build();
    programs.map(|program| {
        cluster.spawn(0);
        cluster.wait_all_healthy();
        runtime().block_on(async {
            for id in [0x1234, 0x7b] {
                cluster.client().lease().grant(5550, id).await.expect("a lease");
            }
        });
        let outputs: Vec<_> = lines.iter().map(|line| shell(&cluster, program, format, line)).collect();
        cluster.stop(0, Signal::KILL);
        cluster.wipe(0);
        outputs
    })
}

fn prints_what_etcdctl_prints(format: &str) {
    let Some(etcdctl) = etcdctl(&format!("commands::data, -w {format}")) else { return };
    let lines = lines_of(include_str!("data.txt"));
    let [theirs, ours] = outputs([&etcdctl.binary, &Program::daymark().binary], format, &lines);
    assert!(theirs.iter().filter(|output| output.status.success()).count() > lines.len() / 2, "{theirs:?}");
    let differences = lines.iter().zip(theirs).zip(ours).filter_map(|((line, theirs), ours)| {
        let [their_errors, our_errors] = [&theirs, &ours].map(|output| String::from_utf8_lossy(&output.stderr));
        // etcdctl also logs failed attempts, as JSON.
        let last = their_errors.lines().rfind(|line| !line.starts_with('{')).unwrap_or_default();
        let refusal = last.find("etcdserver: ").map_or("", |at| last[at..].trim_end_matches(')'));
        let is_same = (theirs.status.success(), &theirs.stdout) == (ours.status.success(), &ours.stdout);
        (!is_same || !our_errors.contains(refusal))
            .then(|| format!("{line}\n  etcdctl: {theirs:?}\n  daymark: {ours:?}\n"))
    });
    let differences: String = differences.collect();
    assert!(differences.is_empty(), "{differences}");
}

#[test]
fn simple_output_is_that_of_etcdctl() {
    prints_what_etcdctl_prints("simple");
}

#[test]
fn json_output_is_that_of_etcdctl() {
    prints_what_etcdctl_prints("json");
}

#[test]
fn fields_output_is_that_of_etcdctl() {
    prints_what_etcdctl_prints("fields");
}

fn start(binary: &Path, endpoints: &str, line: &str) -> Background {
    let arguments: Vec<_> = line.split(' ').map(String::from).collect();
    Etcdctl { binary: binary.into(), version: "" }.start(endpoints, &arguments)
}

#[test]
fn an_interactive_watch_prints_what_etcdctl_prints() {
    let Some(etcdctl) = etcdctl("an_interactive_watch_prints_what_etcdctl_prints") else { return };
    let cluster = lettered(1).start();
    ours(&cluster, "ctl put 'a b' 1");
    let [theirs, ours] = [etcdctl.binary, Program::daymark().binary].map(|program| {
        let mut watch = start(&program, &cluster.endpoint(0), "watch -i -w json");
        watch.say("nonsense");
        watch.say(r#"watch "a " --prefix --rev 2"#);
        eventually("the event", || watch.has_said("Events"));
        watch.say("progress");
        eventually("progress", || watch.printed().lines().count() == 3);
        watch.stop().stdout
    });
    assert_eq!(ours, theirs);
}

#[test]
fn a_watch_resumes_after_a_restart_of_its_member() {
    let (mut cluster, program) = (lettered(1).start(), Program::daymark().binary);
    runtime().block_on(async { cluster.client().lease().grant(600, 7).await.expect("a lease") });
    ours(&cluster, "ctl put a 1");
    let watch = start(&program, &cluster.endpoint(0), "watch a --rev 1 --command-timeout=1m");
    eventually("the first event", || watch.has_said("1\n"));
    cluster.stop(0, Signal::KILL);
    cluster.start_all();
    ours(&cluster, "ctl put a 2 --lease 7 && ctl lease revoke 7");
    eventually("the other events", || watch.has_said("DELETE\na\n\n"));
    assert_eq!(watch.stop().stdout, "PUT\na\n1\nPUT\na\n2\nDELETE\na\n\n");
}

#[test]
fn keep_alive_renews_until_the_lease_is_revoked() {
    let cluster = lettered(1).start();
    runtime().block_on(async { cluster.client().lease().grant(9, 7).await.expect("a lease") });
    let mut keeper = start(&Program::daymark().binary, &cluster.endpoint(0), "lease keep-alive 7");
    eventually("two renewals", || keeper.printed().matches("keepalived with TTL(9)").count() >= 2);
    ours(&cluster, "ctl lease revoke 7");
    eventually("its end", || keeper.has_ended());
    let ended = keeper.stop();
    assert!(ended.code == Some(0) && ended.stdout.ends_with("7 expired or revoked.\n"), "{ended:?}");
}

#[test]
fn what_etcdctl_refuses_or_gets_wrong_works() {
    let cluster = lettered(1).start();
    assert_eq!(ours(&cluster, "ctl put a 1 && ctl get '' --prefix --count-only"), "OK\n1\n");
    assert_eq!(ours(&cluster, r#"printf 'lease("a") = "0"\n\n\n\n' | ctl txn"#), "SUCCESS\n");
    // A value is no flag, so it must not switch off the variable.
    assert_eq!(ours(&cluster, "ETCDCTL_HEX=true ctl put a --prev-kv -- --hex"), "OK\n\\x61\n\\x31\n");
    cluster.ask(0, "put c 1 -w table").expect(1, &["table not supported"]);
    assert_eq!(ours(&cluster, "ctl get c"), "");
    cluster.ask(0, "del a b").expect(0, &["Warning: all keys from \"a\" to before \"b\" will be deleted"]);
    ours(&cluster, "echo 'two words' | ctl user add root && ctl role add root && ctl auth enable");
    ours(&cluster, "ctl user list --user 'root:two words'");
    cluster.ask(0, "get a").expect(1, &["give --user"]);
}

#[test]
fn history_shows_each_change_across_deletes() {
    let cluster = lettered(1).start();
    runtime().block_on(async { cluster.client().lease().grant(600, 7).await.expect("a lease") });
    let changes = r#"set -e; ctl put k '{"n":1,"s":"x"}'; ctl put other 1; ctl put k '{"n":2,"s":"x"}'; ctl del k
        ctl put k one; ctl put k one --lease 7; ctl del k; ctl put other 2"#;
    ours(&cluster, changes);
    let end = "revision 5: deleted\nrevision 6: created\n    one\n\
               revision 7: version 2, lease 0000000000000007\n    (the same value)\nrevision 8: deleted\n";
    let start = r#"revision 2: created
    {
      "n": 1,
      "s": "x"
    }
revision 4: version 2
    {
  -   "n": 1,
  +   "n": 2,
      "s": "x"
    }
"#;
    assert_eq!(ours(&cluster, "ctl history k"), format!("{start}{end}"));
    assert_eq!(ours(&cluster, "ctl history k --rev 3"), format!("{start}{end}"));
    assert_eq!(ours(&cluster, "ctl history k --limit 4"), end);
    assert_eq!(
        ours(&cluster, "ctl history other --full"),
        "revision 3: created\n    1\nrevision 9: version 2\n    2\n"
    );
    let last = cluster.ask(0, "history other --limit 1 -w json").json();
    assert_eq!([&last["Events"][0]["prev_kv"]["value"], &last["Events"][0]["kv"]["value"]], ["MQ==", "Mg=="]);
    cluster.ask(0, "history never").expect(1, &["has not existed since revision 1"]);
    cluster.ask(0, "history k --rev 10").expect(1, &["the current revision is 9"]);
    ours(&cluster, "ctl compaction 5");
    assert_eq!(cluster.ask(0, "history k").expect(0, &["before revision 5 is compacted"]).stdout, end);
    cluster.ask(0, "history other").expect(0, &["revision 3: created 1 revision 9: version 2 - 1 + 2"]);
}

#[test]
fn each_command_ends_without_a_quorum() {
    let mut cluster = lettered(3).start();
    ours(&cluster, "ctl put a 1");
    (1..3).for_each(|place| cluster.kill(place));
    let lines = "put a 2|get a|del a|history a|compaction 1|lease grant 60|lease revoke 7|user add u:p|user list|\
                 role add r|auth enable|bookmark list|bookmark create b a|bookmark watch b|bookmark delete b|\
                 alarm list|compact|member remove b|health";
    std::thread::scope(|scope| {
        for line in lines.split('|') {
            let arguments = cluster.arguments(0, line);
            scope.spawn(move || {
                let begun = Instant::now();
                let outcome = daymark(&arguments).run();
                // The commands have 5 s. The server would give up only after 7 s, and a client would ask it five times.
                assert!(outcome.code == Some(1) && begun.elapsed() < Duration::from_secs(25), "{line}: {outcome:?}");
            });
        }
    });
    cluster.ask(0, "get a --consistency s --command-timeout=1m").expect(0, &["a 1"]);
    cluster.ask(0, "put a 3 --command-timeout=1s").expect(1, &["may have taken effect", "daymark status"]);
}
