//! What the shell scripts decide by themselves: which library will do, which program is the one that was asked for.
//! And which runs the summary of `test.sh` takes for failed.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// Runs it as the scripts do, with what they share; whether it succeeded.
fn succeeds(script: &str, arguments: &[&Path]) -> bool {
    let common = daymark_tests::package().join("../scripts/common.sh");
    let script = format!("set -euo pipefail; . '{}'; {script}", common.display());
    let mut bash = Command::new("bash");
    // Whoever builds here may have said where the library is.
    bash.env_remove("LIBCLANG_PATH").env_remove("LLVM_CONFIG_PATH");
    let done = bash.args(["-c", &script, "bash"]).args(arguments).output().expect("bash runs");
    done.status.success()
}

/// An empty file, with the folders above it.
fn place(path: &Path) {
    fs::create_dir_all(path.parent().expect("it has one")).expect("made");
    fs::write(path, "").expect("written");
}

/// Each distribution has it elsewhere, and libclang-cpp alone does not build RocksDB's bindings.
#[test]
fn libclang_is_found_and_not_taken_for_what_only_has_its_name_in_it() {
    let cases: [(&[&str], bool); 11] = [
        (&[], false),
        (&["lib/llvm-14/lib/libclang-cpp.so.14"], false),
        (&["lib/llvm-14/lib/libclang-cpp.so.14", "lib/x86_64-linux-gnu/libclang-cpp.so.14"], false),
        (&["lib/llvm-14/lib/libclang-cpp.so.14", "lib/llvm-14/lib/libclang.so.1"], true),
        (&["lib/x86_64-linux-gnu/libclang-14.so.1"], true),
        (&["lib/aarch64-linux-gnu/libclang-cpp.so.19", "lib/llvm-19/lib/libclang-19.so.19"], true),
        // Fedora.
        (&["lib64/libclang-cpp.so.18.1"], false),
        (&["lib64/libclang.so.18.1"], true),
        (&["lib64/llvm19/lib64/libclang.so.19.1"], true),
        // Arch, and what was built by hand.
        (&["lib/libclang.so"], true),
        (&["local/lib/libclang.so"], true),
    ];
    for (files, expected) in cases {
        let root = tempfile::tempdir().expect("a directory");
        for file in files {
            place(&root.path().join("usr").join(file));
        }
        assert_eq!(
            succeeds("if has_libclang \"$1\"; then exit 0; else exit 1; fi", &[root.path()]),
            expected,
            "{files:?}"
        );
        assert_eq!(succeeds("has_libclang \"$1\"", &[root.path()]), expected, "{files:?}, bare");
    }
}

#[test]
fn libclang_is_where_it_is_said_to_be() {
    let root = tempfile::tempdir().expect("a directory");
    place(&root.path().join("opt/llvm/lib/libclang.so"));
    assert!(!succeeds("has_libclang \"$1\"", &[root.path()]));
    assert!(succeeds("llvm-config() { echo /opt/llvm/lib; }; has_libclang \"$1\"", &[root.path()]));
    assert!(succeeds("LIBCLANG_PATH=/opt/llvm/lib has_libclang \"$1\"", &[root.path()]));
}

/// The answer was read up to its first line only, which ended a program that still wrote, and that was taken for the
/// wrong version.
#[test]
fn a_version_is_told_by_the_first_line_however_many_follow() {
    let dir = tempfile::tempdir().expect("a directory");
    let etcd = dir.path().join("etcd");
    // More than a pipe holds.
    let body = "#!/bin/bash\necho 'etcd Version: 3.7.1'\nfor i in {1..20000}; do echo 'Go Version: go1.26'; done\n";
    fs::write(&etcd, body).expect("written");
    fs::set_permissions(&etcd, fs::Permissions::from_mode(0o755)).expect("allowed to run");
    assert!(succeeds("is_version \"$1\" 3.7.1", &[&etcd]));
    assert!(!succeeds("is_version \"$1\" 3.7.2", &[&etcd]));
    assert!(!succeeds("is_version \"$1\" 3.7", &[&etcd]));
    assert!(!succeeds("is_version \"$1\" 3.7.1", &[&dir.path().join("absent")]));
}

#[test]
fn only_go_1_26_or_later_will_do() {
    for (version, will_do) in
        [("go1.19.8", false), ("go1.9", false), ("", false), ("go1.26.0", true), ("go1.30rc1", true)]
    {
        assert_eq!(succeeds(&format!("go() {{ echo {version}; }}; is_recent_go go"), &[]), will_do, "{version}");
    }
}

#[test]
fn a_stage_ends_at_its_first_failure() {
    assert!(succeeds("stage name true", &[]));
    assert!(!succeeds("steps() { false; true; }; stage name steps; true", &[]));
    assert!(!succeeds("stage name false || exit 1", &[]));
}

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
    let mut script = Command::new(daymark_tests::package().join("../scripts/test-summary.py"));
    script.arg(dir.path().join("junit.xml")).arg(dir.path()).env("CI", is_gate.to_string());
    let done = script.output().expect("it runs");
    (done.status.success(), String::from_utf8_lossy(&done.stdout).into_owned())
}

#[test]
fn a_skip_that_is_not_listed_fails_the_gate() {
    let skip = |line: &str| format!("<system-err>\nskipped: {line}\n</system-err>");
    let listed = "a_number_of_revisions_is_kept_as_by_etcd: it takes five minutes: set DAYMARK_SLOW_TESTS=1";
    let ignored = r#"{"rust-suites": {"c": {"testcases": {"lazy": {"ignored": true}, "slow": {"ignored": false}}}}}"#;
    let check = |inside: &str, notes: &[(&str, &str)], is_listed: bool, passed: u32| {
        for is_gate in [true, false] {
            let (is_good, text) = summary(is_gate, inside, notes);
            assert_eq!(is_good, is_listed || !is_gate, "{text}");
            assert_eq!(text.contains("!!! SKIPPED"), !is_listed, "{text}");
            assert!(text.ends_with(&format!("\n{passed} passed, 0 failed, 1 skipped\n")), "{text}");
        }
    };
    check(&skip(listed), &[], true, 1);
    check(&skip("slow: it needs root"), &[], false, 1);
    check(&skip("a_number_of_revisions_is_kept_as_by_etcd: another reason"), &[], false, 1);
    check("", &[("output.log", "skipped: slow: it needs root\n")], false, 1);
    check("", &[("list.json", ignored)], false, 2);
    check("", &[("doctests.log", "test src/lib.rs - (line 3) ... ignored\n")], false, 2);
}

#[test]
fn the_summary_names_retries_and_failures_and_the_slowest_test_first() {
    let (is_good, text) = summary(true, "<system-err>\nretried: slow: it took 2 s\n</system-err>", &[]);
    assert!(is_good && text.contains("  slow: it took 2 s\n"), "{text}");
    assert!(text.contains("The slowest tests:\n     7.5 s  c slow\n"), "{text}");
    for (inside, stages, passed) in
        [("<failure/>", "100 tests\n", 1), ("", "0 tests\n1 guard\n", 2), ("", "137 tests\n", 2)]
    {
        let (is_good, text) = summary(false, inside, &[("stages.txt", stages)]);
        assert!(!is_good && text.ends_with(&format!("\n{passed} passed, 1 failed, 0 skipped\n")), "{text}");
    }
}
