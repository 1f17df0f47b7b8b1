//! Decides which changes of each key an undo takes back. Nothing here does input or output.
//!
//! For plain keys, those are the chosen revisions. But Kubernetes deletes in several steps, and a state from between
//! them would be deleted again. So a *deletion* is taken back as a whole, from the change that set `deletionTimestamp`.
//! That of a Namespace or a CustomResourceDefinition includes the objects in it:
//!
//! ```text
//! revision    10        11        12            13            14        15        16
//! Namespace                       terminating                                     deleted
//! Secret      created   changed                                deleted
//! claim                                         terminating             deleted
//! ```
//!
//! Whether the user chooses the revisions from 10, from 12 or from 15 on, all three come back as they were at 11.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use daymark_api::mvccpb::event::EventType;

use crate::choice::Revisions;
use crate::objects::{Container, Phase};
use crate::timeline::Batch;

/// One change of a key, without its value.
#[derive(Copy, Clone)]
struct Change {
    revision: i64,
    phase: Phase,
    is_creation: bool,
}

/// The changes of some keys in one store, from some revision until now.
#[derive(Default)]
pub struct Log {
    keys: BTreeMap<Bytes, Vec<Change>>,
    pub gaps: Vec<RangeInclusive<i64>>,
}

/// The deletion of a container.
#[derive(Clone, Debug, PartialEq)]
pub struct Deletion {
    pub container: Container,
    pub revisions: RangeInclusive<i64>,
    pub beginning: Beginning,
}

/// How the first revision of a [`Deletion`] was found.
#[derive(Copy, Clone, Debug, PartialEq)]
pub enum Beginning {
    Exact,
    /// The Namespace is encrypted, and had no default ServiceAccount.
    Guessed,
    /// The deletion began before the log, or may have, if the Namespace is encrypted.
    Unknown,
    /// By its time in another part of the tenant, so it may be too early.
    ByTime,
}

/// What to take back of one key.
#[derive(Debug, PartialEq)]
pub struct Trace {
    pub key: Bytes,
    /// The key gets the state before this revision.
    pub first: i64,
    /// Whether that revision is a step of a deletion, and the log has nothing before it.
    pub may_begin_earlier: bool,
    /// Whether the last change that is taken back has deleted the key.
    pub was_deleted: bool,
    /// The revision of its last change, or 0 if that was a delete.
    pub mod_revision: i64,
    /// The last revision since `first` that has changed it and is not taken back.
    pub foreign: Option<i64>,
}

impl Log {
    pub fn add(&mut self, batch: Batch) {
        self.gaps.extend(batch.gap);
        for event in &batch.events {
            let Some(pair) = &event.kv else { continue };
            let phase = if event.r#type() == EventType::Put { Phase::of(&pair.value) } else { Phase::Deleted };
            let change = Change { revision: pair.mod_revision, phase, is_creation: pair.version == 1 };
            self.keys.entry(Bytes::copy_from_slice(&pair.key)).or_default().push(change);
        }
    }

    fn changes(&self, key: &[u8]) -> &[Change] {
        self.keys.get(key).map_or(&[], Vec::as_slice)
    }

    /// The revision of the first change of `key`, if that is a step of a deletion.
    pub fn first_deleting_revision(&self, key: &[u8]) -> Option<i64> {
        self.changes(key).first().filter(|change| is_deleting(change)).map(|change| change.revision)
    }

    /// The keys whose last change up to `last` is a step of their deletion, each with its revision if that is known.
    pub fn deleted_until(&self, last: i64) -> impl Iterator<Item = (&Bytes, i64)> {
        self.keys.iter().filter_map(move |(key, changes)| {
            let revision = changes.iter().rfind(|it| it.revision <= last).filter(|it| is_deleting(it))?.revision;
            self.gaps.iter().all(|gap| !gap.contains(&revision)).then_some((key, revision))
        })
    }

    /// The deletions of `container`, oldest first. It had the phase `before` when the log began. A deletion that is
    /// still under way ends at `now`.
    pub fn deletions_of(&self, container: &Container, before: Option<Phase>, now: i64) -> Vec<Deletion> {
        let changes = self.changes(&container.key());
        let deletion = |steps: RangeInclusive<usize>| {
            let last = match changes[*steps.end()] {
                Change { phase: Phase::Deleted, revision, .. } => revision,
                // Only an undo removes the timestamp again.
                _ => changes.get(steps.end() + 1).map_or(now, |next| next.revision - 1),
            };
            let previous = steps.start().checked_sub(1).map(|index| changes[index].phase).or(before);
            let Change { revision, phase, .. } = changes[*steps.start()];
            let (first, beginning) = match previous {
                Some(Phase::Encrypted) if phase == Phase::Deleted => self.hidden_beginning(container, last),
                Some(Phase::Terminating) => (revision, Beginning::Unknown),
                _ => (revision, Beginning::Exact),
            };
            let first = self.gaps.iter().find(|gap| gap.contains(&first)).map_or(first, |gap| *gap.start());
            Deletion { container: container.clone(), revisions: first..=last, beginning }
        };
        deletion_steps(changes).into_iter().map(deletion).collect()
    }

    /// Finds the change that has set the `deletionTimestamp` of an encrypted Namespace, which was gone at `end`.
    ///
    /// The namespace controller deletes all objects once before it updates the Namespace. So that change is the last
    /// one before the default ServiceAccount went. Without this account, it is taken to be the first one since an object
    /// was created, because a terminating Namespace admits none.
    fn hidden_beginning(&self, namespace: &Container, end: i64) -> (i64, Beginning) {
        let own = self.changes(&namespace.key()).iter().filter(|it| it.revision < end);
        let created = own.clone().rfind(|it| it.is_creation).map_or(0, |it| it.revision);
        let mut updates = own.map(|it| it.revision).filter(|revision| *revision > created);
        let account = self.changes(&namespace.default_account().unwrap_or_default());
        let swept = account.iter().rfind(|it| (created..=end).contains(&it.revision));
        let found = match swept.filter(|it| it.phase == Phase::Deleted).map(|it| it.revision) {
            Some(swept) if swept == end || self.gaps.iter().any(|gap| gap.contains(&swept)) => {
                Some((swept, Beginning::Exact))
            }
            Some(swept) => updates.rfind(|revision| *revision < swept).map(|first| (first, Beginning::Exact)),
            None => {
                let creations = self.keys.values().flatten().filter(|it| it.is_creation && it.revision < end);
                let last = creations.map(|it| it.revision).max();
                last.map(|last| (updates.find(|revision| *revision > last).unwrap_or(end), Beginning::Guessed))
            }
        };
        found.unwrap_or((end, Beginning::Unknown))
    }

    /// The deletions of which `chosen` has a step, of the containers that `chosen` has not created.
    pub fn deletions_in(&self, chosen: &Revisions, now: i64) -> Vec<Deletion> {
        let mut found = Vec::new();
        for (key, changes) in self.keys.iter().filter(|(_, all)| all.iter().any(|it| it.phase == Phase::Terminating)) {
            let Some(container) = Container::at(key) else { continue };
            let own = changes.iter().filter(|it| chosen.has(it.revision)).take_while(|it| !it.is_creation);
            let is_chosen = |deletion: &Deletion| own.clone().any(|it| deletion.revisions.contains(&it.revision));
            found.extend(self.deletions_of(&container, None, now).into_iter().filter(is_chosen));
        }
        found.sort_by_key(|deletion| *deletion.revisions.start());
        found
    }

    /// Whether `chosen` has an update of the key of `trace` that stays, because it precedes the deletion of its container.
    pub fn keeps_update(&self, trace: &Trace, chosen: &Revisions) -> bool {
        self.changes(&trace.key)
            .iter()
            .any(|it| it.revision < trace.first && !it.is_creation && chosen.has(it.revision))
    }

    /// A trace for each key that `chosen` or one of the `deletions` has changed, in the order of the keys.
    pub fn traces(&self, chosen: &Revisions, deletions: &[Deletion]) -> Vec<Trace> {
        self.keys.iter().filter_map(|(key, changes)| trace(key, changes, chosen, deletions)).collect()
    }
}

fn trace(key: &Bytes, changes: &[Change], chosen: &Revisions, deletions: &[Deletion]) -> Option<Trace> {
    let mut is_undone: Vec<_> = changes.iter().map(|it| chosen.has(it.revision)).collect();
    // The first step by which a container's deletion has reached the key. Earlier changes are kept.
    let mut reached = None;
    for Deletion { revisions, beginning, .. } in deletions.iter().filter(|it| it.container.has(key)) {
        let within = (0..changes.len()).filter(|index| revisions.contains(&changes[*index].revision));
        let is_readable = changes.iter().all(|it| it.phase != Phase::Encrypted);
        let first = match beginning {
            Beginning::ByTime if is_readable => within.clone().find(|index| is_deleting(&changes[*index])),
            _ => within.clone().find(|index| !changes[*index].is_creation),
        };
        // The rest is what the deletion has not touched, such as an object that was created again.
        let last = first.and_then(|_| within.clone().find(|index| changes[*index].phase == Phase::Deleted));
        let last = last.filter(|_| *beginning == Beginning::ByTime).or(within.clone().next_back());
        within.for_each(|index| is_undone[index] = first.is_some_and(|first| first <= index) && Some(index) <= last);
        reached = reached.or(first);
    }
    is_undone[..reached.unwrap_or(0)].fill(false);
    for steps in deletion_steps(changes) {
        if is_undone[steps.clone()].contains(&true) {
            is_undone[steps].fill(true);
        }
    }
    let first = is_undone.iter().position(|is| *is)?;
    let last = changes.last()?;
    Some(Trace {
        key: key.clone(),
        first: changes[first].revision,
        may_begin_earlier: first == 0 && is_deleting(&changes[0]),
        was_deleted: changes[is_undone.iter().rposition(|is| *is)?].phase == Phase::Deleted,
        mod_revision: if last.phase == Phase::Deleted { 0 } else { last.revision },
        foreign: (first..changes.len()).rfind(|index| !is_undone[*index]).map(|index| changes[index].revision),
    })
}

fn is_deleting(change: &Change) -> bool {
    matches!(change.phase, Phase::Terminating | Phase::Deleted)
}

/// For each deletion of a key, the indexes of its steps among the key's `changes`.
fn deletion_steps(changes: &[Change]) -> Vec<RangeInclusive<usize>> {
    let mut all: Vec<RangeInclusive<usize>> = Vec::new();
    for index in (0..changes.len()).filter(|index| is_deleting(&changes[*index])) {
        match all.last_mut() {
            Some(steps) if changes[index - 1].phase == Phase::Terminating => *steps = *steps.start()..=index,
            _ => all.push(index..=index),
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is one revision, from 10 on: **c**reated, **u**pdated, **t**erminating, **e**ncrypted or **d**eleted.
    fn log(lines: &[(&str, &str)]) -> Log {
        let change = |(revision, letter)| {
            let phase = match letter {
                'c' | 'u' => Phase::Active,
                't' => Phase::Terminating,
                'e' => Phase::Encrypted,
                'd' => Phase::Deleted,
                _ => return None,
            };
            Some(Change { revision, phase, is_creation: letter == 'c' })
        };
        let changes = |letters: &str| (10..).zip(letters.chars()).filter_map(change).collect();
        let keys = lines.iter().map(|(letters, key)| (format!("/r/{key}").into(), changes(letters))).collect();
        Log { keys, gaps: Vec::new() }
    }

    /// The first revision that is taken back of each key, and a later one that is not.
    fn undone(log: &Log, chosen: RangeInclusive<i64>) -> Vec<(i64, Option<i64>)> {
        let chosen = Revisions::of(vec![chosen]);
        log.traces(&chosen, &log.deletions_in(&chosen, 30)).iter().map(|it| (it.first, it.foreign)).collect()
    }

    #[test]
    fn a_deletion_is_undone_whole_wherever_the_choice_begins() {
        let log = log(&[("...t.d.", "claims/shop/a"), ("..t...d", "namespaces/shop"), ("cu..d..c", "secrets/shop/a")]);
        for first in 10..=16 {
            assert_eq!(undone(&log, first..=16), [(13, None), (12, None), (14, Some(17))], "{first}");
        }
        assert_eq!(undone(&log, 15..=15), [(13, None)]);
    }

    #[test]
    fn a_definition_brings_its_objects_and_no_others() {
        let definition = "apiextensions.k8s.io/customresourcedefinitions/carts.example.org";
        let log =
            log(&[("c.t..d", definition), (".c.d..", "example.org/carts/shop/a"), ("....d.", "example.org/cars/a")]);
        assert_eq!(undone(&log, 15..=15), [(12, None), (13, None)]);
        assert_eq!(undone(&log, 10..=15), [(10, None), (14, None), (11, None)], "its creation is undone, too");
    }

    #[test]
    fn the_deletion_of_an_encrypted_namespace_is_found() {
        let found = |namespace, account, secret| {
            let lines =
                [(namespace, "namespaces/shop"), (account, "serviceaccounts/shop/default"), (secret, "secrets/shop/a")];
            let deletion = log(&lines).deletions_of(&Container::namespace("/r", "shop"), None, 30).remove(0);
            (deletion.revisions, deletion.beginning)
        };
        assert_eq!(found(".ee..ed", "....d", "c..d"), (12..=16, Beginning::Exact));
        assert_eq!(found("e.e..ed", "", ".c.d"), (12..=16, Beginning::Guessed));
        assert_eq!(found(".....ed", "....d", "...d").1, Beginning::Unknown);
    }
}
