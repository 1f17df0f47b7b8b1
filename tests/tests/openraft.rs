//! Keeps the list of what Daymark assumes of openraft, in `raft/README.md`, tied to its tests.

use std::process::Command;

#[test]
fn each_assumption_names_a_test_that_exists() {
    let root = daymark_tests::package().join("..");
    let page = std::fs::read_to_string(root.join("raft/README.md")).expect("the page");
    let rows = page.lines().filter(|line| line.starts_with("| ") && !line.starts_with("| Assumption"));
    let tests: Vec<_> = rows.map(|row| row.rsplit('`').nth(1).expect("a name in the last cell")).collect();
    assert!(!tests.is_empty(), "the page lists no assumption");
    for test in tests {
        let mut grep = Command::new("grep");
        grep.current_dir(&root).args(["-rqF", &format!("fn {test}()"), "raft/tests", "tests/simulation"]);
        assert!(grep.status().expect("grep runs").success(), "there is no test {test}");
    }
}
