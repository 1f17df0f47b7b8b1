//! What `test.sh` builds for each level, which runs its summary counts as failed, and how CI treats the failures and
//! budgets of its stages.

use std::fs;
use std::process::Command;

use tempfile::TempDir;

/// Sums up a run with one passed test, one that has `inside` in its report, and these notes of `test.sh`. Returns
/// whether the run counts as good, and the summary.
fn summary(is_ci: bool, inside: &str, notes: &[(&str, &str)]) -> (bool, String) {
    let dir = tempfile::tempdir().expect("a directory");
    let junit = format!(
        r#"<testsuites><testsuite><testcase classname="c" name="quick" time="0.1"/>
        <testcase classname="c" name="slow" time="7.5">{inside}</testcase></testsuite></testsuites>"#
    );
    for (name, text) in [("junit.xml", junit.as_str())].iter().chain(notes) {
        fs::write(dir.path().join(name), text).expect("written");
    }
    let mut script = daymark_tests::harness("summary");
    script.arg(dir.path().join("junit.xml")).arg(dir.path()).env("CI", is_ci.to_string());
    let done = script.output().expect("it runs");
    (done.status.success(), String::from_utf8_lossy(&done.stdout).into_owned())
}

#[test]
fn a_skip_fails_ci() {
    let ignored = r#"{"rust-suites": {"c": {"testcases": {"lazy": {"ignored": true}, "slow": {"ignored": false}}}}}"#;
    let check = |inside: &str, notes: &[(&str, &str)], passed: u32| {
        for is_ci in [true, false] {
            let (is_good, text) = summary(is_ci, inside, notes);
            assert!(is_good != is_ci && text.contains("!!! SKIPPED"), "{text}");
            assert!(text.ends_with(&format!("\n{passed} passed, 0 failed, 1 skipped\n")), "{text}");
        }
    };
    check("<system-err>\nskipped: slow: it needs root\n</system-err>", &[], 1);
    check("", &[("output.log", "skipped: slow: it needs root\n")], 1);
    check("", &[("list.json", ignored)], 2);
    check("", &[("doctests.log", "test src/lib.rs - (line 3) ... ignored\n")], 2);
}

#[test]
fn the_summary_names_retries_and_failures_and_the_slowest_test_first() {
    let (is_good, text) = summary(true, "<system-err>\nretried: slow: it took 2 s\n</system-err>", &[]);
    assert!(is_good && text.contains("  slow: it took 2 s\n"), "{text}");
    assert!(text.contains("The slowest tests:\n     7.5 s  c slow\n"), "{text}");
    for (inside, stages, passed, failed) in [
        ("<failure/>", "100 9 tests\n", 1, 1),
        ("<failure/>", "100 9 tests\n1 9 build\n", 1, 2),
        ("", "0 9 tests\n1 9 doctests\n", 2, 1),
        ("", "0 9 tests\n101 9 build\n", 2, 1),
        ("", "137 9 tests\n", 2, 1),
    ] {
        let (is_good, text) = summary(false, inside, &[("stages.txt", stages)]);
        assert!(!is_good && text.ends_with(&format!("\n{passed} passed, {failed} failed, 0 skipped\n")), "{text}");
    }
}

#[test]
fn the_summary_says_why_a_test_has_failed() {
    let inside =
        format!("<failure/><system-out>early\n{}</system-out><system-err>the cause</system-err>", "x\n".repeat(99));
    let (_, text) = summary(true, &inside, &[]);
    assert!(text.contains("\n  the cause\n") && !text.contains("early"), "{text}");
}

#[test]
fn the_summary_has_stages_and_modules() {
    let others =
        r#"</testcase><testcase classname="c" name="m::a" time="5"/><testcase classname="c" name="m::n::b" time="4">"#;
    let (is_good, text) = summary(true, others, &[("stages.txt", "0 90 build\n")]);
    assert!(is_good && text.contains("\n     1.5 min  build\n"), "{text}");
    assert!(text.contains("added up:\n     9.0 s  c m::\n     7.6 s  c\n"), "{text}");
}

/// Stand-ins for all that `test.sh` starts, which log their arguments. The runner reports one test and then runs
/// `$DURING`.
const STAND_INS: &str = r#"mkdir -p target/{debug,release} tests/tools && touch target/{debug,release}/daymark
    cp -r "$OURS"/{harness,scripts,test.sh} . && cp -r "$OURS/tests/runner" tests && chmod -R u+w .
    printf '#!/bin/sh\necho "tools $*" >>log; exit ${TOOLS:-0}' >tests/tools/install.sh
    echo 'print("all()")' >harness/long/suites.py
    cat >runner <<'END'
#!/usr/bin/env bash
echo "$* retries=${NEXTEST_RETRIES:-0}" >>log
[ "$2" = run ] || exec echo '{"rust-suites": {}}'
mkdir "$DAYMARK_SHARED_DIR"/{quick,system}
echo '<testsuite><testcase classname="c" name="t"/></testsuite>' | tee "$DAYMARK_SHARED_DIR"/{quick,system}/junit.xml
eval "$DURING"
END
    chmod +x runner tests/tools/install.sh
    cat >>scripts/common.sh <<'END'
prepare_build() { :; }
cargo() { echo "cargo $*" >>log; echo "test result: ok. ${PASSED:-1} passed"; [ "$1" != "${CARGO_FAILS:-}" ]; }
install_nextest() { nextest=./runner; [ -z "${NO_NEXTEST:-}" ] || fail "no nextest"; }
END"#;

/// Runs `script` beside a copy of our scripts. Returns whether it succeeded, and its output followed by the log.
fn with_stand_ins(script: &str) -> (bool, String) {
    let dir = TempDir::new().expect("a directory");
    let mut bash = Command::new("bash");
    bash.args(["-ec", &format!("exec 2>&1; {STAND_INS}\n{script}")]).env("OURS", daymark_tests::package().join(".."));
    bash.env("CARGO_TARGET_DIR", "target").env_remove("DAYMARK_BUDGET_FACTOR");
    let done = bash.current_dir(dir.path()).output().expect("bash runs");
    let log = fs::read_to_string(dir.path().join("log")).unwrap_or_default();
    (done.status.success(), String::from_utf8_lossy(&done.stdout).into_owned() + &log)
}

#[test]
fn no_failure_beside_the_tests_is_lost() {
    for (script, complaint) in [
        ("CARGO_FAILS=build ./test.sh", "cargo build"),
        ("CARGO_FAILS=test ./test.sh", "!!!   doctests (exit code 1)"),
        ("CARGO_FAILS=test NO_NEXTEST=1 ./test.sh", "cargo test"),
        ("DURING='echo other >target/debug/daymark' ./test.sh", "has replaced the program"),
        ("DURING='echo other >target/release/daymark' ./test.sh --system", "has replaced the program"),
        ("PASSED=0 NO_NEXTEST=1 ./test.sh typo", "no test ran"),
        ("NO_NEXTEST=1 ./test.sh -E x", "need cargo-nextest"),
        ("TOOLS=1 ./test.sh --system", "tools ci"),
        ("NO_NEXTEST=1 ./test.sh --system", "no nextest"),
    ] {
        let (is_good, printed) = with_stand_ins(script);
        assert!(!is_good && printed.contains(complaint), "{script}: {printed}");
    }
}

#[test]
fn only_the_system_level_optimises_and_installs_tools() {
    let (is_good, printed) = with_stand_ins("./test.sh");
    assert!(is_good && printed.contains("--profile dev --workspace") && !printed.contains("tools ci"), "{printed}");
    let (is_good, printed) = with_stand_ins("./test.sh --system");
    assert!(is_good && printed.contains("--profile release") && printed.contains("tools ci"), "{printed}");
}

#[test]
fn without_nextest_cargo_runs_the_quick_tests() {
    let (is_good, printed) = with_stand_ins("NO_NEXTEST=1 ./test.sh watch::");
    assert!(is_good && printed.ends_with("--workspace --no-fail-fast -- watch::\n"), "{printed}");
}

#[test]
fn arguments_for_cargo_select_what_is_built() {
    let (is_good, printed) =
        with_stand_ins("NEXTEST_RETRIES=2 ./test.sh -pa --package=b --lib --test t watch:: --release");
    assert!(is_good && printed.contains("--profile release --package=a --package=b --lib --test t\n"), "{printed}");
    assert!(printed.ends_with("level.toml watch:: retries=0\n"), "{printed}");
}

#[test]
fn the_log_of_a_background_stage_exists_as_soon_as_it_is_started() {
    let (is_good, printed) = with_stand_ins(
        r#". scripts/common.sh; . tests/runner/stages.sh
        for _ in {1..20}; do
            in_background 10 b true
            [ -e "$stages_dir/background.log" ] || fail 'there is no log'
            await_background
            rm "$stages_dir/background.log"
        done"#,
    );
    assert!(is_good, "{printed}");
}

#[test]
fn a_stage_of_ci_fails_by_its_status_or_its_budget() {
    for (stages, passes, row) in [
        ("budgeted 10 a takes 1; in_background 10 b true; await_background", true, "of 10 min  \n  b "),
        ("budgeted 10 a takes 11", true, "over budget"),
        ("budgeted 10 a takes 21; true", false, "more than 2 times its budget"),
        ("budgeted 10 a false; true", false, "FAILED with exit code 1"),
        ("in_background 10 b sh -c 'exit 3'; await_background; true", false, "FAILED with exit code 3"),
        ("in_background 10 b kill -KILL 0; await_background; true", false, "CI FAILED"),
    ] {
        let prelude = ". scripts/common.sh; . tests/runner/stages.sh; takes() { SECONDS=$((SECONDS + $1 * 60)); }";
        let (is_good, printed) = with_stand_ins(&format!("{prelude}; {stages}"));
        assert!(is_good == passes && printed.contains(row), "{stages}: {printed}");
    }
}
