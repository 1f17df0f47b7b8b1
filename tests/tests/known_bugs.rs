//! Keeps the patches of `tests/known-bugs` usable. `tests/known-bugs/known-bugs.py` runs them, which takes too long for the
//! gate.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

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

#[test]
fn every_patch_applies() {
    let root = root().canonicalize().expect("the checkout");
    let mut refusals = String::new();
    for bug in bugs() {
        let mut git = Command::new("git");
        // Within a repository further up, git would skip the files and succeed.
        git.current_dir(&root).env("GIT_CEILING_DIRECTORIES", root.parent().unwrap_or(&root));
        let done = git.args(["apply", "--check", &format!("tests/known-bugs/{bug}.patch")]).output().expect("git runs");
        if !done.status.success() {
            refusals += &format!("{bug}: {}", String::from_utf8_lossy(&done.stderr));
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
