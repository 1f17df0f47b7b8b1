//! A reader beside each kind of change of the tree. It must find all that was there before, in order, and nothing that
//! it cannot read yet.
//!
//! Readers store nothing. So it is enough to run the writer first, and then let each load of the reader return every
//! value that the memory model allows, old or new. That covers all interleavings, and any number of readers.

use std::sync::Arc;

use daymark_loom::{Direction, Index, SLOTS};

/// The revisions of the keys that are there when the reader begins, and of those that are written beside it.
const OLD: i64 = 1;
const NEW: i64 = 2;

/// Runs `read` on a tree with the keys `old`, while the keys `new` are written.
fn beside(old: &[String], new: &[String], read: impl Fn(&Index) + Send + Sync + 'static) {
    let (old, new, read) = (old.to_vec(), new.to_vec(), Arc::new(read));
    let mut model = loom::model::Builder::new();
    model.max_branches = 10_000;
    model.preemption_bound.get_or_insert(0);
    model.check(move || {
        let index = Arc::new(Index::default());
        old.iter().for_each(|key| index.append(key, OLD));
        let (shared, read) = (index.clone(), read.clone());
        let reader = loom::thread::spawn(move || read(&shared));
        new.iter().for_each(|key| index.append(key, NEW));
        reader.join().expect("the reader has passed");
    });
}

/// Checks a lookup of each key, and scans in both directions, from the ends and from each new key. The first of
/// `new` must be the lowest.
fn check(old: impl IntoIterator<Item = usize>, new: impl IntoIterator<Item = usize>) {
    // The common prefix makes a split change the words of a node.
    let key = |number| format!("key/{number:03}");
    let (old, new): (Vec<_>, Vec<_>) = (old.into_iter().map(key).collect(), new.into_iter().map(key).collect());
    for key in old.iter().chain(&new) {
        let (is_old, is_new, key) = (old.contains(key), new.contains(key), key.clone());
        beside(&old, &new, move |index| {
            let (found, before) = (index.revisions(&key), Vec::from_iter(is_old.then_some(OLD)));
            assert!(found == before || (is_new && found == [&[NEW], &before[..]].concat()), "{key}: {found:?}");
        });
    }
    // A backward scan descends again for each leaf, which multiplies the executions. So it ends soon after the change.
    let low = old.iter().rfind(|key| **key < new[0]).cloned().unwrap_or_default();
    for bound in new.iter().cloned().map(Some).chain([None]) {
        check_scan(&old, &new, bound.clone().unwrap_or_default(), None, Direction::Forward);
        check_scan(&old, &new, low.clone(), bound, Direction::Backward);
    }
}

fn check_scan(old: &[String], new: &[String], start: String, end: Option<String>, direction: Direction) {
    let is_inside = |key: &&String| **key >= start && end.as_ref().is_none_or(|end| *key < end);
    let [required, allowed] = [old, new].map(|keys| Vec::from_iter(keys.iter().filter(is_inside).cloned()));
    beside(old, new, move |index| {
        let mut found = index.scan(&start, end.as_deref(), direction);
        if let Direction::Backward = direction {
            found.reverse();
        }
        let was_written =
            |(key, revision): &(String, i64)| if *revision == OLD { &required } else { &allowed }.contains(key);
        assert!(found.is_sorted_by(|a, b| a.0 < b.0), "out of order: {found:?}");
        assert!(found.iter().all(was_written), "too much: {found:?}");
        assert!(required.iter().all(|key| found.iter().any(|it| it.0 == *key)), "too little: {found:?}");
    });
}

/// 10, 20 and so on. Keys that arrive in order fill their leaves.
fn full_leaves(count: usize) -> impl Iterator<Item = usize> {
    (1..=count * SLOTS).map(|place| place * 10)
}

#[test]
fn keys_are_appended_without_a_lock() {
    check([], [10, 20]);
}

#[test]
fn a_key_moves_the_others_of_its_leaf() {
    check([20, 30], [10]);
}

#[test]
fn a_key_gets_another_version() {
    check([10, 20], [10]);
}

#[test]
fn the_root_splits() {
    check(full_leaves(1), [15]);
}

/// A reader that still has the length from before the split finds the later key in a slot that was given up.
#[test]
fn a_key_is_appended_after_a_split() {
    check(full_leaves(1), [15, 17]);
}

#[test]
fn an_appended_key_begins_a_leaf() {
    check(full_leaves(2), [900]);
}

#[test]
fn a_leaf_splits_between_others() {
    check(full_leaves(3), [SLOTS * 10 + 25]);
}

#[test]
fn an_inner_node_splits() {
    check(full_leaves(SLOTS + 1), [900]);
    check(full_leaves(SLOTS + 1), [15]);
}
