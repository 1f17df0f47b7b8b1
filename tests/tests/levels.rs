//! The two levels of tests: which runs the summary of `test.sh` takes for failed, when a long suite is due, and that no
//! release is made meanwhile.

use std::fs;
use std::process::Command;

use tempfile::TempDir;

/// Sums up a run with one passed test, one that has `inside` in its report, and these notes of `test.sh`. Returns
/// whether the run counts as good, and the summary.
fn summary(is_gate: bool, inside: &str, notes: &[(&str, &str)]) -> (bool, String) {
    let dir = tempfile::tempdir().expect("a directory");
    let junit = format!(
        r#"<testsuites><testsuite><testcase classname="c" name="quick" time="0.1"/>
        <testcase classname="c" name="slow" time="7.5">{inside}</testcase></testsuite></testsuites>"#
    );
    for (name, text) in [("junit.xml", junit.as_str())].iter().chain(notes) {
        fs::write(dir.path().join(name), text).expect("written");
    }
    let mut script = Command::new(daymark_tests::package().join("../tests/runner/summary.py"));
    script.arg(dir.path().join("junit.xml")).arg(dir.path()).env("CI", is_gate.to_string());
    let done = script.output().expect("it runs");
    (done.status.success(), String::from_utf8_lossy(&done.stdout).into_owned())
}

#[test]
fn a_skip_fails_the_gate() {
    let ignored = r#"{"rust-suites": {"c": {"testcases": {"lazy": {"ignored": true}, "slow": {"ignored": false}}}}}"#;
    let check = |inside: &str, notes: &[(&str, &str)], passed: u32| {
        for is_gate in [true, false] {
            let (is_good, text) = summary(is_gate, inside, notes);
            assert!(is_good != is_gate && text.contains("!!! SKIPPED"), "{text}");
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
        ("<failure/>", "100 9 tests\n1 9 lints\n", 1, 2),
        ("", "0 9 tests\n1 9 guard\n", 2, 1),
        ("", "0 9 tests\n101 9 lints\n", 2, 1),
        ("", "137 9 tests\n", 2, 1),
    ] {
        let (is_good, text) = summary(false, inside, &[("stages.txt", stages)]);
        assert!(!is_good && text.ends_with(&format!("\n{passed} passed, {failed} failed, 0 skipped\n")), "{text}");
    }
}

#[test]
fn the_summary_says_why_a_test_and_the_guard_have_failed() {
    let inside =
        format!("<failure/><system-out>early\n{}</system-out><system-err>the cause</system-err>", "x\n".repeat(99));
    let (_, text) = summary(true, &inside, &[("stages.txt", "1 9 guard\n"), ("guard.log", "put +7%\n")]);
    assert!(text.contains("\n  the cause\n") && text.contains("\n  put +7%\n") && !text.contains("early"), "{text}");
}

#[test]
fn the_summary_has_stages_modules_and_due_suites() {
    let others =
        r#"</testcase><testcase classname="c" name="m::a" time="5"/><testcase classname="c" name="m::n::b" time="4">"#;
    let (is_good, text) = summary(true, others, &[("stages.txt", "0 90 build\n"), ("due.txt", "Due: chaos\n")]);
    assert!(is_good && text.contains("\n     1.5 min  build\n"), "{text}");
    assert!(text.contains("added up:\n     9.0 s  c m::\n     7.6 s  c\n"), "{text}");
    assert!(text.contains("\nDue: chaos\nRun them with ./test.sh --long --due"), "{text}");
}

const SUITES: &str = r#"
common = ["common"]

[suite.code]
about = "fails on request"
command = 'test ! -e broken && test "$DAYMARK_SIZE ${DAYMARK_BIN:-ours}" = "9 ours"'
env = { DAYMARK_SIZE = "9" }
files = ["src"]

[suite.pages]
about = "is edited while it runs, on request"
command = 'test ! -e pages/edit || date +%N >pages/edit'
tools = ["some"]
files = ["pages"]
"#;

/// A clone with our scripts and two suites of its own.
struct Checkout(TempDir);

impl Checkout {
    fn new() -> Self {
        let checkout = Self(tempfile::tempdir().expect("a directory"));
        let script = r#"git init -q && cp -r "$OURS/scripts" "$OURS/test.sh" . && mkdir -p tests/long src pages && touch common
            echo 'install_packages() { :; }' >>scripts/common.sh
            printf '#!/bin/sh\ntest ! -e offline' >tests/tools/install.sh
            touch src/a pages/a && git add src/a"#;
        assert!(checkout.run(script).0);
        fs::write(checkout.0.path().join("tests/long/suites.toml"), SUITES).expect("written");
        checkout
    }

    /// Whether the script has succeeded, and all that it has printed.
    fn run(&self, script: &str) -> (bool, String) {
        let mut bash = Command::new("bash");
        bash.args(["-ec", &format!("exec 2>&1; {script}")]).env("OURS", daymark_tests::package().join(".."));
        let done = bash.current_dir(self.0.path()).output().expect("bash runs");
        (done.status.success(), String::from_utf8_lossy(&done.stdout).into_owned())
    }

    fn due_after(&self, script: &str) -> Vec<String> {
        let (_, printed) = self.run(script);
        let (is_listed, list) = self.run("./test.sh --long --list");
        assert!(is_listed && list.lines().count() == 2, "{printed}\n{list}");
        list.lines().filter_map(|line| Some(line.split_once(" due ")?.0.trim().to_owned())).collect()
    }
}

#[test]
fn a_suite_is_due_until_it_passes_with_todays_files() {
    let (checkout, none) = (Checkout::new(), [""; 0]);
    assert_eq!(checkout.due_after("true"), ["code", "pages"]);
    assert_eq!(checkout.due_after("DAYMARK_SIZE=1 DAYMARK_BIN=other ./test.sh --long code"), ["pages"]);
    assert_eq!(checkout.due_after("./test.sh --long --due"), none);
    for change in ["echo 1 >src/a", "touch src/new", "mv src/new src/newer", "rm src/a", "sed -i s/9/8/ tests/long/s*"]
    {
        assert_eq!(checkout.due_after(change), ["code"], "{change}");
        assert_eq!(checkout.due_after("./test.sh --long"), none, "{change}");
    }
    assert_eq!(checkout.due_after("touch pages/edit; ./test.sh --long; : >pages/edit"), ["pages"]);

    assert_eq!(checkout.due_after("rm pages/edit; ./test.sh --long; echo 1 >common"), ["code", "pages"]);

    // The failure alone makes it due: this file is none of the suite's.
    let (has_passed, printed) = checkout.run("./test.sh --long; touch broken; ./test.sh --long");
    assert!(!has_passed && printed.ends_with("suites: 1 passed, 1 failed\n"), "{printed}");
    assert_eq!(checkout.due_after("true"), ["code"]);
    let (has_passed, printed) = checkout.run("./test.sh --long kode");
    assert!(!has_passed && printed.contains("choose from code, pages"), "{printed}");
}

#[test]
fn a_script_is_due_with_what_it_imports() {
    let checkout = Checkout::new();
    let scripts = "echo 'import near' >src/main.py; echo 'from far import x' >src/near.py; touch src/{far,other}.py";
    let only_main = r#"sed -i 's|"src"|"src/main.py"|' tests/long/suites.toml"#;
    let none = [""; 0];
    assert_eq!(checkout.due_after(&format!("{scripts}; {only_main}; ./test.sh --long; echo >src/other.py")), none);
    assert_eq!(checkout.due_after("echo 'import main' >src/far.py"), ["code"]);
}

#[test]
fn a_pass_outlasts_a_failed_download() {
    let checkout = Checkout::new();
    let (has_passed, printed) = checkout.run("./test.sh --long; touch offline; ./test.sh --long");
    assert!(!has_passed && printed.contains("its tools could not be installed"), "{printed}");
    let (_, listed) = checkout.run("./test.sh --long --list pages");
    assert!(listed.starts_with("pages ") && listed.contains(" passed ") && listed.lines().count() == 1, "{listed}");
}

#[test]
fn no_release_is_made_while_a_suite_is_due() {
    let checkout = Checkout::new();
    // What would follow the checks only says that it was reached.
    assert!(
        checkout.run("mkdir -p packaging/release; echo 'print(\"packaged\")' >packaging/release/make_release.py").0
    );
    let release = |arguments: &str| checkout.run(&format!("SOURCE_DATE_EPOCH=1 scripts/release {arguments}"));
    for arguments in ["", "--program /bin/true"] {
        let (is_made, printed) = release(arguments);
        assert!(!is_made && printed.contains("recorded: code pages\n"), "{printed}");
    }
    assert!(!release("--program /bin/true --train").0);
    assert!(release("--program /bin/true --untested").1.ends_with("packaged\n"));
    assert!(checkout.run("./test.sh --long").0);
    assert!(release("--program /bin/true").1.ends_with("packaged\n"));

    // The program under test has the prebuilt RocksDB, unless this machine had to compile one.
    let (is_made, printed) =
        release(&format!("--program '{}'", daymark_tests::process::Program::daymark().binary.display()));
    let is_prebuilt = std::env::var("ROCKSDB_LIB_DIR").is_ok_and(|dir| dir.contains("/rocksdb-"));
    assert_eq!((is_made, printed.contains("cannot be packaged")), (!is_prebuilt, is_prebuilt), "{printed}");
}

/// Stand-ins for all that `test.sh` starts. The runner notes its arguments, reports one test and then does `$DURING`.
const STAND_INS: &str = r#"mkdir -p target/release && touch target/release/daymark
    for script in install-test-tools.sh memcheck.sh guard.py; do echo 'exit 0' >scripts/$script; done
    printf '#!/bin/bash\neval "$LINTS"\n' >scripts/lint.sh
    cat >runner <<'END'
#!/bin/bash
echo "$* retries=${NEXTEST_RETRIES:-0}" >>runner.log
[ "$2" = run ] || exec echo '{"rust-suites": {}}'
mkdir "$DAYMARK_SHARED_DIR/gate"
echo '<testsuite><testcase classname="c" name="t"/></testsuite>' >"$DAYMARK_SHARED_DIR/gate/junit.xml"
eval "$DURING"
END
    chmod +x runner
    echo 'prepare_build() { :; }; build_workspace() { :; }; cargo() { :; }; install_nextest() { nextest=./runner; }' \
        >>scripts/common.sh"#;

#[test]
fn no_failure_beside_the_tests_is_lost() {
    let checkout = Checkout::new();
    assert!(checkout.run(STAND_INS).0);
    let test = |variables: &str| checkout.run(&format!("CARGO_TARGET_DIR=target {variables} ./test.sh --lints"));
    let (is_good, printed) = test("");
    assert!(is_good && printed.contains(" min  lints\n") && printed.contains("recorded: code pages\n"), "{printed}");
    for (variables, complaint) in [
        ("LINTS='exit 3'", "!!!   lints (exit code 3)"),
        ("LINTS='kill -KILL 0'", "!!!   lints (exit code 137)"),
        ("DURING='echo other >target/release/daymark'", "has replaced the program"),
    ] {
        let (is_good, printed) = test(variables);
        assert!(!is_good && printed.contains(complaint), "{variables}: {printed}");
    }
    let (is_good, printed) = test("bash -c 'echo exit 1 >tests/tools/install.sh; exec $0 $1'");
    assert!(!is_good && printed.contains("could not be installed"), "{printed}");
}

#[test]
fn arguments_for_cargo_select_what_is_built() {
    let checkout = Checkout::new();
    assert!(checkout.run(STAND_INS).0);
    let script = "CARGO_TARGET_DIR=target NEXTEST_RETRIES=2 ./test.sh -pa --package=b --lib --test t watch:: --release";
    let (is_good, printed) = checkout.run(&format!("{script} >/dev/null 2>&1; cat runner.log"));
    let calls: Vec<_> = printed.lines().collect();
    assert!(
        is_good && calls[0].contains("-p a -p b -p daymark-features --release --locked --lib --test t"),
        "{printed}"
    );
    assert!(calls[2].ends_with("level.toml watch:: retries=0"), "{printed}");
}
