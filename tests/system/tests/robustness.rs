//! etcd's own robustness suite judges clusters of three under faults: its clients, its model of what may be answered,
//! its guarantees for watches. What is run and judged is in `tests/tools/robustness`; here is only that it runs, with a
//! network of its own, because the suite's ports are fixed.

use std::{
    fs::{self, File},
    path::Path,
    thread,
};

use daymark_tests::{
    etcd,
    process::{Program, apart, clear_settings, may_run_apart},
    setting, skip,
};

/// A round takes little more than one.
const ROUND_MINUTES_MAX: u64 = 10;
/// The suite mostly waits, so its faults are divided among this many processes. With more, each cluster gets
/// fewer requests on two cores.
const SHARDS: usize = 2;
/// Lines of a failed run that are shown.
const SHOWN_LINES_MAX: usize = 200;

#[test]
fn etcds_own_suite_finds_nothing_wrong_but_what_is() {
    let test = "etcds_own_suite_finds_nothing_wrong_but_what_is";
    let suite = etcd::tools_directory().join("robustness/robustness");
    if !suite.exists() {
        return skip::missing_tool(test, &suite.display().to_string(), "run ./test.sh --system, which installs it");
    }
    if !may_run_apart() {
        return skip::unable(test, "a network of its own is not permitted");
    }
    // The same for all shards, so that each round uses every load.
    let first_load = rand::random();
    thread::scope(|threads| {
        for shard in 0..SHARDS {
            let suite = &suite;
            threads.spawn(move || run_shard(suite, shard, first_load));
        }
    });
}

fn run_shard(suite: &Path, shard: usize, first_load: u16) {
    let home = tempfile::Builder::new().prefix("daymark-robustness-").tempdir().expect("a directory");
    let path = |name: &str| home.path().join(name);
    fs::create_dir(path("data")).expect("made");
    let log = File::create(path("log")).expect("a log");
    let rounds = setting("DAYMARK_ROBUSTNESS_ROUNDS", 1);
    let mut command = apart(suite);
    clear_settings(&mut command);
    command.arg("-test.v").arg(format!("-test.timeout={}m", (rounds + 1) * ROUND_MINUTES_MAX));
    command.env("DAYMARK_BIN", Program::daymark().binary).env("ROUNDS", rounds.to_string());
    command.env("SHARD", shard.to_string()).env("SHARDS", SHARDS.to_string());
    command.env("FIRST_LOAD", first_load.to_string());
    // Only the last shard runs the other tests.
    if shard + 1 < SHARDS {
        command.arg("-test.run=^TestClusters$");
    }
    command.env("REPORTS", path("reports")).env("TMPDIR", path("data"));
    // The logs of the members, too.
    command.env("EXPECT_DEBUG", "1");
    command.stdout(log.try_clone().expect("the same log")).stderr(log);
    let ended = command.status().expect("unshare is there");

    let said = fs::read(path("log")).expect("a log");
    let said = String::from_utf8_lossy(&said);
    if ended.success() {
        let judged: Vec<_> = said.lines().filter(|line| line.contains(" judged: ")).collect();
        assert!(judged.iter().any(|line| line.contains("TestClusters/")), "shard {shard} injected no fault");
        println!("{}", judged.join("\n"));
        return;
    }
    let members = Program::daymark().binary.display().to_string();
    let verdict: Vec<_> =
        said.lines().filter(|line| !line.starts_with(&members) && !line.contains(" logger.go:")).collect();
    let shown = verdict[verdict.len().saturating_sub(SHOWN_LINES_MAX)..].join("\n");
    let kept = home.keep();
    panic!("{ended}, its log and reports are in {}:\n{shown}", kept.display());
}
