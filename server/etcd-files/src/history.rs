//! Finds out whether two members of an etcd cluster have the same keys. Equal logs do not prove that: a member may have
//! been restored from another snapshot, have skipped an entry after a crash, or have a damaged value.
//!
//! The measure is etcd's own hash, so that a running etcd can take part. For a revision and a compact revision, it is the
//! CRC-32C of the records up to the revision. Records up to the compact revision count only if they are still current:
//!
//! ```text
//! revision           2      3      4      5      6
//! record             a=1    b=1    a=2    b=2    a=3
//! hash(5, compact 0) x      x      x      x
//! hash(5, compact 3)               x      x
//! hash(4, compact 3)        x      x
//! ```
//!
//! One member gives a [`Sample`] of its committed state. The other one, whose log must be at least as long, judges it by its
//! own [`History`].

use daymark_api::mvccpb;
use daymark_storage::codec::{crc32c, crc32c_append};
use daymark_storage::mvcc::{Event, EventKind};
use hashbrown::HashMap;
use prost::Message;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use crate::database::revision as parse_revision;
use crate::{Error, EtcdFile, Result};

/// What the hash needs to know of each record, so that the file is read only once.
pub struct History {
    records: Vec<Record>,
    /// The position of the last record of each key, by the hash of the key.
    newest: HashMap<[u64; 2], usize>,
    compact: i64,
    /// The index of a log entry and the revision after it: first for the database, then for each later entry.
    positions: Vec<(u64, i64)>,
}

struct Record {
    revision: i64,
    /// The revision from which the record is not current any more. A delete is never current.
    ends_at: i64,
    bytes: u32,
    /// A CRC is linear: appending the record gives the same as appending as many zeros, XOR this number.
    difference: u32,
}

/// The state of a member, in brief.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// The last log entry that it has applied. A running etcd does not tell.
    pub index: Option<u64>,
    pub revision: i64,
    /// Pairs of a compact revision and the hash at `revision`, the most thorough one first.
    pub hashes: Vec<(i64, u32)>,
}

/// What a [`Sample`] says about the own data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The other member has nothing but what this one has, too.
    Agrees,
    /// One of the two is wrong. The text says how the other one differs.
    Differs(String),
    /// It has later revisions. Either this member's log is behind, or its database lacks changes.
    Ahead,
    /// The states are too far apart, because this member has compacted what the other one has.
    Unknown,
}

#[derive(Message)]
struct Key {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
}

impl History {
    /// Reads all records of `file`, which has applied the log up to `index`. Takes about 50 bytes of memory for each.
    pub fn read(file: &EtcdFile, index: u64) -> Result<Self> {
        let mut history = Self::empty(file.compact_revision()?, index, file.revision()?);
        file.rows("key", |at, value| history.add(at, value))?;
        Ok(history)
    }

    fn empty(compact: i64, index: u64, revision: i64) -> Self {
        Self {
            records: Vec::new(),
            newest: HashMap::new(),
            compact: compact.max(0),
            positions: vec![(index, revision)],
        }
    }

    /// Adds the changes that the log entry `index` has made, as the records that etcd would write.
    pub fn extend(&mut self, index: u64, events: &[Event]) -> Result<()> {
        for Event { kind, kv, sub, .. } in events {
            let mut at = [&kv.mod_revision.to_be_bytes()[..], b"_", &sub.to_be_bytes()].concat();
            let mut record = mvccpb::KeyValue { key: kv.key.clone(), ..Default::default() };
            match kind {
                EventKind::Delete => at.push(b't'),
                EventKind::Put => {
                    record.create_revision = kv.create_revision;
                    record.mod_revision = kv.mod_revision;
                    record.version = kv.version;
                    record.value = kv.value.clone();
                    record.lease = kv.lease;
                }
            }
            self.add(&at, &record.encode_to_vec())?;
        }
        self.positions.push((index, events.last().map_or(self.revision(), |event| event.kv.mod_revision)));
        Ok(())
    }

    fn add(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let (at, is_delete) = parse_revision(key)?;
        let name =
            Key::decode(value).map_err(|error| Error::damage_in(format!("the record of revision {at}"), error))?;
        let name = xxh3_128(&name.key);
        if let Some(replaced) = self.newest.insert([name as u64, (name >> 64) as u64], self.records.len()) {
            let ends_at = &mut self.records[replaced].ends_at;
            *ends_at = at.main.min(*ends_at);
        }
        let bytes = (key.len() + value.len()) as u32;
        let difference = crc32c_append(crc32c(key), value) ^ append_zeros(0, bytes);
        let ends_at = if is_delete { at.main } else { i64::MAX };
        self.records.push(Record { revision: at.main, ends_at, bytes, difference });
        Ok(())
    }

    /// The latest revision.
    pub fn revision(&self) -> i64 {
        self.position().1
    }

    fn position(&self) -> (u64, i64) {
        self.positions[self.positions.len() - 1]
    }

    /// etcd's hash. `compact` must not be below the compact revision of the file.
    pub fn hash(&self, revision: i64, compact: i64) -> u32 {
        // If no key exists, etcd hashes all records that it has not removed yet, except the deletes at `compact`.
        let is_empty = self.is_empty_at(revision);
        let is_hashed = |record: &&Record| {
            record.revision > compact
                || record.ends_at > revision
                || is_empty && (record.revision, record.ends_at) != (compact, compact)
        };
        let records = self.records.iter().take_while(|record| record.revision <= revision).filter(is_hashed);
        records.fold(crc32c(b"key"), |hash, record| append_zeros(hash, record.bytes) ^ record.difference)
    }

    fn is_empty_at(&self, revision: i64) -> bool {
        !self.records.iter().any(|record| (record.revision..record.ends_at).contains(&revision))
    }

    /// Describes the latest known state up to the log entry `committed`. Other members may have other entries after it.
    /// The second hash has no history, and is for a member that has compacted more.
    pub fn sample(&self, committed: u64) -> Sample {
        let later = self.positions.partition_point(|(index, _)| *index <= committed);
        let (index, revision) = self.positions[later.saturating_sub(1)];
        let hashes = [self.compact, revision].map(|compact| (compact, self.hash(revision, compact)));
        Sample { index: Some(index), revision, hashes: hashes.into() }
    }

    /// Compares the state of another member with this history.
    pub fn judge(&self, sample: &Sample) -> Verdict {
        let &Sample { index, revision, .. } = sample;
        // A member that has only missed changes has the right hash for its revision, but not the right revision.
        if let Some(index) = index.filter(|index| *index <= self.position().0) {
            let later = self.positions.partition_point(|(own, _)| *own <= index);
            let (_, own) = self.positions[later.saturating_sub(1)];
            // For an entry before the database, only an upper bound is known.
            if revision > own || revision < own && later > 0 {
                return Verdict::Differs(format!(
                    "it has revision {revision} after entry {index}, and this member {own}"
                ));
            }
        }
        if revision > self.revision() {
            return Verdict::Ahead;
        }
        match sample.hashes.iter().find(|(compact, _)| (self.compact..=revision).contains(compact)) {
            Some(&(compact, hash)) if hash == self.hash(revision, compact) => Verdict::Agrees,
            // Without keys, the hash depends on how far the removal of old records has come.
            Some(&(compact, _)) if compact > 0 && self.is_empty_at(revision) => Verdict::Unknown,
            Some(_) => Verdict::Differs(format!("its keys or their history differ at revision {revision}")),
            None => Verdict::Unknown,
        }
    }
}

fn append_zeros(mut crc: u32, count: u32) -> u32 {
    static ZEROS: [u8; 4096] = [0; 4096];
    for _ in 0..count as usize / ZEROS.len() {
        crc = crc32c_append(crc, &ZEROS);
    }
    crc32c_append(crc, &ZEROS[..count as usize % ZEROS.len()])
}

#[cfg(test)]
mod tests {
    use daymark_storage::mvcc::KeyValue;
    use daymark_test_support::cases;
    use proptest::prelude::*;

    use super::*;

    /// A key, and its value unless it is deleted. `None` is an entry without a change.
    type Write = Option<(u8, Option<Vec<u8>>)>;

    /// A member whose database has the first `stored` entries, and is compacted at `compact`.
    fn member(log: &[Write], stored: usize, compact: i64) -> History {
        let mut history = History::empty(compact, 0, 1);
        for (index, write) in (1..).zip(log) {
            let event = |(key, value): (u8, Option<Vec<u8>>)| Event {
                kind: if value.is_some() { EventKind::Put } else { EventKind::Delete },
                kv: KeyValue {
                    key: vec![key].into(),
                    mod_revision: history.revision() + 1,
                    value: value.unwrap_or_default().into(),
                    ..KeyValue::default()
                },
                prev: None,
                sub: 0,
            };
            let events = Vec::from_iter(write.clone().map(event));
            history.extend(index, &events).unwrap();
        }
        history.positions.drain(..stored);
        history.records.retain(|record| record.ends_at > compact || record.revision >= compact);
        history
    }

    fn put(key: u8, value: u8) -> Write {
        Some((key, Some(vec![value; 5000])))
    }

    #[test]
    fn each_kind_of_divergence_is_found() {
        let intact = member(&[put(1, 1), put(2, 2), put(1, 3), None], 3, 0);
        for (log, is_different) in [
            (vec![put(1, 1), put(2, 2), put(1, 3)], false),
            (vec![put(1, 1)], false),
            (vec![put(1, 1), put(2, 9), put(1, 3)], true),
            (vec![put(1, 9), put(2, 2), put(1, 3)], true),
            (vec![put(1, 1), put(2, 2), None, None], true),
            (vec![put(1, 1), put(2, 2), put(1, 3), put(4, 4)], true),
        ] {
            let verdict = intact.judge(&member(&log, log.len(), 0).sample(u64::MAX));
            assert_eq!(matches!(verdict, Verdict::Differs(_)), is_different, "{verdict:?}");
            assert_eq!(verdict == Verdict::Agrees, !is_different);
        }
        let of_etcd = Sample { index: None, ..intact.sample(u64::MAX) };
        assert_eq!(member(&[put(1, 1), None, None, None], 4, 0).judge(&of_etcd), Verdict::Ahead);
    }

    #[test]
    fn a_sample_has_the_committed_entries_of_the_log_and_no_others() {
        let [own, other] = [3, 9].map(|last| member(&[put(1, 1), put(2, 2), put(3, last)], 0, 0));
        assert_eq!((other.sample(2).revision, own.judge(&other.sample(2))), (3, Verdict::Agrees));
        assert!(matches!(own.judge(&other.sample(3)), Verdict::Differs(_)));
    }

    proptest! {
        #![proptest_config(cases!(300))]

        #[test]
        fn members_with_one_log_never_differ(
            log in prop::collection::vec(prop::option::of((0..3_u8, prop::option::of(any::<Vec<u8>>()))), 0..20),
            picks in any::<[prop::sample::Index; 4]>(),
        ) {
            let [(stored, compact), (their_stored, their_compact)] = [0, 2].map(|at| {
                let stored = picks[at].index(log.len() + 1);
                (stored, picks[at + 1].index(log[..stored].iter().flatten().count() + 2) as i64)
            });
            let own = member(&log, stored, compact);
            let sample = member(&log[..their_stored], their_stored, their_compact).sample(u64::MAX);
            let verdict = own.judge(&sample);
            let may_be_unknown = sample.revision < compact || own.is_empty_at(sample.revision);
            prop_assert!(verdict == Verdict::Agrees || verdict == Verdict::Unknown && may_be_unknown, "{verdict:?}");
        }
    }
}
