//! Keeps the patches of `tests/known-bugs` usable. The long suite `known-bugs` runs them.

use std::fs;
use std::path::PathBuf;

fn root() -> PathBuf {
    daymark_tests::package().join("..")
}

/// The names of the bugs, in order.
fn bugs() -> Vec<String> {
    let files = fs::read_dir(root().join("tests/known-bugs")).expect("the folder of the patches");
    let names = files.map(|file| file.expect("an entry").file_name().to_string_lossy().into_owned());
    let mut bugs: Vec<_> = names.filter_map(|name| name.strip_suffix(".patch").map(String::from)).collect();
    bugs.sort();
    assert!(!bugs.is_empty(), "there are no patches");
    bugs
}

/// The lines that a hunk expects in its file. Panics if its header has other counts, which `git apply` would refuse.
fn lines_before(hunk: &str) -> String {
    let (header, body) = hunk.split_once('\n').expect("a hunk has a body");
    let without = |sign| body.lines().filter(move |line| !line.starts_with(sign));
    for (range, sign) in header.split(' ').zip(['+', '-']) {
        let count = range.split_once(',').map_or("1", |(_, count)| count);
        assert_eq!(without(sign).count().to_string(), count, "wrong line count in @@ {hunk}");
    }
    without('+').flat_map(|line| [line.get(1..).unwrap_or(""), "\n"]).collect()
}

#[test]
fn every_patch_applies() {
    let mut refusals = String::new();
    for bug in bugs() {
        let patch = fs::read_to_string(root().join(format!("tests/known-bugs/{bug}.patch"))).expect("the patch");
        assert!(patch.contains("\n--- a/") && patch.contains("\n@@ "), "{bug} changes nothing");
        for diff in patch.split("\n--- a/").skip(1) {
            let diff = diff.split_once("\ndiff --git ").map_or(diff, |(own, _)| own);
            let path = diff.lines().next().expect("a path");
            let source = format!("\n{}", fs::read_to_string(root().join(path)).unwrap_or_default());
            for expected in diff.split("\n@@ ").skip(1).map(lines_before) {
                if !source.contains(&format!("\n{expected}")) {
                    refusals += &format!("{bug}: {path} lacks these lines:\n{expected}");
                }
            }
        }
    }
    assert!(refusals.is_empty(), "write these patches again, as docs/development/known-bugs.md says:\n{refusals}");
}

#[test]
fn the_manual_lists_exactly_the_patches() {
    let page = fs::read_to_string(root().join("docs/development/known-bugs.md")).expect("the page");
    let (_, table) = page.split_once("## The bugs").expect("the heading of the list");
    let first_cells = table.lines().filter_map(|line| Some(line.strip_prefix("| `")?.split_once("` |")?.0));
    let mut listed: Vec<_> = first_cells.collect();
    listed.sort_unstable();
    assert_eq!(listed, bugs());
}
