//! `./test.sh --long` with toy suites in a git clone: the age in commits, uncommitted changes, and releases.

use daymark_tests::toy_checkout::ToyCheckout;

fn repository() -> ToyCheckout {
    let checkout = ToyCheckout::create();
    checkout.passes(
        "git init -q; git config user.name tester; git config user.email tester@example.org
        git config maintenance.auto false; echo first >file; git add -A; git commit -qm first",
    );
    checkout
}

#[test]
fn a_suite_is_due_after_sixty_commits() {
    let checkout = repository();
    checkout.passes("./test.sh --long; git add -A; for n in {1..59}; do git commit -q --allow-empty -m $n; done");
    assert_eq!(checkout.due(), "");
    checkout.passes("./test.sh --long two; git commit -qam 60");
    assert_eq!(checkout.due(), "one (60 commits old)");
    // This clone lacks the recorded commit.
    checkout.passes(r#"cd ..; mv work origin; git clone -q --depth 60 "file://$TOP/origin" work"#);
    assert_eq!(checkout.due(), "one (60 commits old)");
    checkout.passes("./test.sh --long --due");
    assert_eq!(checkout.due(), "");
}

#[test]
fn the_record_tells_whether_a_commit_was_tested() {
    repository().passes(
        r#"git worktree add -q --detach ../other; cd ../other; head=$(git rev-parse --short=12 HEAD)
        ./test.sh --long two; ./test.sh --long two
        grep "^two.*$head" tests/long/record.toml | grep -v uncommitted
        DURING='echo second >file' ./test.sh --long one
        DURING='git checkout file' ./test.sh --long two
        test "$(grep -c "$head.*uncommitted" tests/long/record.toml)" = 2"#,
    );
}

#[test]
fn a_copy_for_patches_never_runs_a_stale_build() {
    let copy = r#"python3 -Bc 'import pathlib; from harness.fixtures.checkout import CheckoutCopy
CheckoutCopy(pathlib.Path("../home").resolve())'; cd ../home/checkout; cargo run --offline"#;
    let checkout = ToyCheckout::create();
    checkout.passes(r#"printf '[package]\nname = "toy"\n[workspace]' >Cargo.toml; mkdir src"#);
    for (version, compiles) in [(1, true), (2, true), (2, false)] {
        // The edit is older than the last build of the copy.
        let edit = format!(
            r#"echo 'fn main() {{ println!("version {version}") }}' >src/main.rs; touch -d '1 hour ago' src/*"#
        );
        let printed = checkout.passes(&format!("{edit}; {copy}"));
        assert!(printed.contains(&format!("version {version}\n")), "{printed}");
        assert_eq!(printed.contains("Compiling"), compiles, "{printed}");
    }
}

#[test]
fn no_release_is_made_while_a_suite_is_due() {
    let checkout = repository();
    checkout.passes("echo 'echo packaged' >scripts/package");
    for release in ["scripts/release", "scripts/release --program /bin/true"] {
        let printed = checkout.fails(release);
        assert!(printed.contains("due: one (never run), two (never run)\n"), "{printed}");
    }
    checkout.fails("scripts/release --program /bin/true --train");
    assert!(checkout.passes("scripts/release --program /bin/true --untested").ends_with("packaged\n"));
    assert!(checkout.passes("./test.sh --long; scripts/release --program /bin/true").ends_with("packaged\n"));
}
