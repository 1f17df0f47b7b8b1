//! `./test.sh --long` with toy suites in a git clone: the age in commits, the history in the copy, and releases.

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
    checkout.passes("DURING='git fetch -q --unshallow origin; git show HEAD~60:file' ./test.sh --long --due");
    assert_eq!(checkout.due(), "");
}

#[test]
fn the_copy_has_the_history_and_the_uncommitted_changes() {
    repository().passes(
        r#"git worktree add -q --detach ../other; cd ../other; head=$(git rev-parse --short=12 HEAD)
        ./test.sh --long two; ./test.sh --long two
        echo second >file; touch new ignored~; before=$(git status --porcelain)
        DURING='test -z "$(git status --porcelain)"; test -e new; test ! -e ignored~
            git show HEAD:file | grep second; git show HEAD~:file | grep first' ./test.sh --long one
        test "$head $before" = "$(git rev-parse --short=12 HEAD) $(git status --porcelain)"
        grep "^one.*$head.*uncommitted" tests/long/record.toml
        grep "^two.*$head" tests/long/record.toml | grep -v uncommitted"#,
    );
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
