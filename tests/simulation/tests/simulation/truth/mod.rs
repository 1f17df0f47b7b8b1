//! What has really happened, as the members' states tell it: the first that applies an entry says what it holds and
//! what it does, all others have to agree, also after a restart. What clients are told is held against it.
//!
//! Revisions are the order of everything. So it is linearizable if each answer is right at its revision, and if
//! revisions never contradict the order in which answers and later requests were seen:
//!
//! - a write gets a revision above all that had been answered before it began;
//! - a read is as of one that is not below them.
//!
//! The submodules have the same for [`leases`], [`locks`] and [`rights`].

pub mod leases;
pub mod locks;
pub mod rights;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Bound;

use bytes::Bytes;
use daymark_core::command::{self, Command};
use daymark_raft::{Committed, EntryBody};
use daymark_state::published::Published;
use daymark_storage::mvcc::{Event, EventKind, KeyValue, Keyspace};

use self::leases::Leases;
use self::locks::Candidates;
use self::rights::Rights;
use super::journal::{self, fail};

/// A key and what it gets; no value: it is deleted.
pub type Write = (Bytes, Option<Bytes>);

#[derive(Default)]
pub struct Truth {
    /// The id of the tenant that all this is about; 0 for the store outside the tenants. `None` until it exists.
    pub tenant_id: Option<u64>,
    pub leases: Leases,
    pub candidates: Candidates,
    pub rights: Rights,
    /// Term and contents of each committed entry, by index.
    entries: BTreeMap<u64, (u64, u64)>,
    /// What happened at each revision; the first one is the empty store.
    revisions: BTreeMap<i64, Vec<Event>>,
    /// What each key was from a revision on.
    keys: BTreeMap<Bytes, Vec<(i64, Option<KeyValue>)>>,
    /// What may be done still: the writes of a request, and how many have asked for just these.
    asked: BTreeMap<Vec<Write>, usize>,
    /// Revisions that a client was told are those of its writes.
    acknowledged: BTreeSet<i64>,
    /// The highest revision that any answer had.
    answered: i64,
    /// And that any client has asked to compact.
    compacted: i64,
}

impl Truth {
    /// A member is about to apply these entries.
    pub fn note_entries(&mut self, member: u64, entries: &[Committed]) {
        for Committed { id, body } in entries {
            let mut hasher = DefaultHasher::new();
            match body {
                EntryBody::Blank => 0.hash(&mut hasher),
                EntryBody::Commands { bytes, .. } => (1, bytes).hash(&mut hasher),
                EntryBody::Membership(bytes) => (2, bytes).hash(&mut hasher),
            }
            let entry = (id.term, hasher.finish());
            if let EntryBody::Commands { bytes, .. } = body
                && !self.entries.contains_key(&id.index)
            {
                self.note_commands(id.index, bytes.clone());
            }
            let known = *self.entries.entry(id.index).or_insert(entry);
            if known != entry {
                fail(format_args!("member {member} applies {entry:x?} as entry {}, others {known:x?}", id.index));
            }
        }
    }

    fn note_commands(&mut self, index: u64, batch: Bytes) {
        for decoded in command::commands(batch) {
            let (who, command) = decoded.unwrap_or_else(|error| fail(error));
            let (tenant_id, command) = match command {
                Command::InTenant(id, command) => (id, *command),
                command => (0, command),
            };
            if self.tenant_id == Some(tenant_id) {
                self.leases.note_command(index, &command);
                self.rights.note_command(who.as_ref(), &command);
            }
        }
    }

    /// A member has made a step, which began at revision `from`.
    pub fn note_state(&mut self, checked: &Published, from: i64) {
        self.leases.begin_step(checked.applied_index(), &checked.keyspace);
        self.note_history(checked.member_id, &checked.keyspace, from);
        self.leases.end_step();
    }

    /// A member's state has come from revision `from` to where it is now.
    pub fn note_history(&mut self, member: u64, keyspace: &Keyspace, from: i64) {
        let mut next = (from + 1).max(keyspace.compact_revision()).max(2);
        while next <= keyspace.current_revision() {
            let chunk = match keyspace.history(next, i64::MAX, None, false, 1 << 20) {
                Ok(chunk) => chunk,
                Err(error) => fail(format_args!("the history of member {member} ends before {next}: {error}")),
            };
            for (revision, events) in chunk.events_by_revision {
                self.compare(member, revision, events);
            }
            next = chunk.next_revision;
        }
    }

    fn compare(&mut self, member: u64, revision: i64, events: Vec<Event>) {
        match self.revisions.get(&revision) {
            Some(known) if *known == events => {}
            Some(known) => {
                fail(format_args!("member {member} has {events:?} at revision {revision}, others {known:?}"))
            }
            None => self.learn(revision, events),
        }
    }

    fn learn(&mut self, revision: i64, events: Vec<Event>) {
        if self.revisions.last_key_value().is_some_and(|(last, _)| revision != last + 1) {
            fail(format_args!("nobody has told what happened before revision {revision}"));
        }
        let writes = writes_of(&events);
        if !self.leases.ends_with(&events) && !self.is_of_candidate(revision, &events) && !self.take(&writes) {
            if writes.iter().any(|(key, value)| value.is_none() && self.leases.is_attached(key)) {
                fail(format_args!("{writes:?} do not go with their lease in one revision, but at {revision}"));
            }
            fail(format_args!(
                "{writes:?} happens at revision {revision}, but nobody has asked for it, or it was done before, or its \
                 client was told that it is not done"
            ));
        }
        for event in &events {
            self.leases.note_event(event);
            if event.kind == EventKind::Put {
                self.check_fence(revision, &event.kv);
                self.rights.check_write(&event.kv);
            }
            let now = (event.kind == EventKind::Put).then(|| event.kv.clone());
            self.keys.entry(event.kv.key.clone()).or_default().push((revision, now));
        }
        self.revisions.insert(revision, events);
    }

    /// Somebody is about to ask for these writes, all in one request.
    pub fn note_asked(&mut self, writes: &[Write]) {
        *self.asked.entry(writes.to_vec()).or_default() += 1;
    }

    /// And was told that they are not done.
    pub fn note_not_done(&mut self, writes: &[Write]) {
        if !self.take(writes) {
            fail(format_args!("{writes:?} was done, and its client is told that it was not"));
        }
    }

    /// One request less may be done. False if there is none.
    fn take(&mut self, writes: &[Write]) -> bool {
        let Some(requests) = self.asked.get_mut(writes) else { return false };
        *requests -= 1;
        if *requests == 0 {
            self.asked.remove(writes);
        }
        true
    }

    /// Somebody asks for a compaction.
    pub fn note_compaction(&mut self, revision: i64) {
        self.compacted = self.compacted.max(revision);
    }

    /// Whether what was at that revision may be gone.
    pub fn may_be_compacted(&self, revision: i64) -> bool {
        revision < self.compacted
    }

    /// What a request that begins now has to know of.
    pub fn answered(&self) -> i64 {
        self.answered
    }

    /// The newest revision that any member has reached.
    pub fn last(&self) -> i64 {
        self.revisions.last_key_value().map_or(1, |(revision, _)| *revision)
    }

    pub fn events(&self, revision: i64) -> &[Event] {
        self.revisions.get(&revision).map_or(&[], Vec::as_slice)
    }

    /// What a key was at a revision.
    pub fn at(&self, key: &[u8], revision: i64) -> Option<&KeyValue> {
        let changes = self.keys.get(key)?;
        let behind = changes.partition_point(|(changed, _)| *changed <= revision);
        changes.get(behind.checked_sub(1)?)?.1.as_ref()
    }

    /// All pairs from `start` up to `end` at a revision.
    pub fn all_at(&self, (start, end): (&str, &str), revision: i64) -> Vec<&KeyValue> {
        let span = (Bound::Included(start.as_bytes()), Bound::Excluded(end.as_bytes()));
        self.keys.range::<[u8], _>(span).filter_map(|(key, _)| self.at(key, revision)).collect()
    }

    /// An answer has arrived that is as of `revision`. Nothing that had been answered when it was asked for may be
    /// missing.
    pub fn note_answer(&mut self, what: &str, before: i64, revision: i64) {
        journal::count(&[revision as u64]);
        if revision < before || revision > self.last() {
            let last = self.last();
            fail(format_args!("{what} was answered as of revision {revision}, after {before} and before {last}"));
        }
        self.answered = self.answered.max(revision);
    }

    /// As [`Truth::note_answer`], of a write, which has a revision of its own with exactly these changes.
    pub fn note_write(&mut self, what: &str, before: i64, revision: i64, expected: &[Write]) {
        if !self.acknowledged.insert(revision) {
            fail(format_args!("{what} was acknowledged at revision {revision}, which is that of another request"));
        }
        let events = self.events(revision);
        if revision <= before || writes_of(events) != expected {
            fail(format_args!("{what} was acknowledged at revision {revision} after {before}; there is {events:?}"));
        }
        self.note_answer(what, before, revision);
    }
}

fn writes_of(events: &[Event]) -> Vec<Write> {
    let write = |event: &Event| {
        let value = (event.kind == EventKind::Put).then(|| event.kv.value.clone());
        (event.kv.key.clone(), value)
    };
    events.iter().map(write).collect()
}
