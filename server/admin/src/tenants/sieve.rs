//! [`Sieve`], which keeps only the keys of one part in the history of a tenant. A part continues the revisions of the
//! tenant that it was split from, and a history has no gaps. So each revision that is left empty gets a put of one key
//! without a value.

use bytes::Bytes;
use daymark_api::mvccpb::KeyValue;
use daymark_core::parts;
use daymark_storage::mvcc::Revision;

use crate::snapshot::Change;

/// The key that fills the revisions of other parts. No proxy sends a call for it to a part.
pub const PADDING_KEY: Bytes = Bytes::from_static(b"daymark-padding");

/// Filters the changes of a history, in the order of their revisions.
pub struct Sieve {
    prefix: Bytes,
    /// The last put of [`PADDING_KEY`].
    padding: Option<KeyValue>,
    /// For [`Sieve::pass`]: the revision of the last change, and how many of its changes were kept.
    position: Revision,
}

impl Sieve {
    /// `padding` is [`PADDING_KEY`] as the part has it so far.
    pub fn new(prefix: Bytes, padding: Option<KeyValue>) -> Self {
        Self { prefix, padding, position: Revision { main: 0, sub: 0 } }
    }

    /// Whether `key` is one of the part.
    pub fn keeps(&self, key: &[u8]) -> bool {
        parts::has_key(&self.prefix, key)
    }

    /// The put that takes the place of `revision`.
    pub fn pad(&mut self, revision: i64) -> KeyValue {
        let first = || KeyValue { key: PADDING_KEY, create_revision: revision, ..KeyValue::default() };
        let padding = self.padding.get_or_insert_with(first);
        (padding.mod_revision, padding.version) = (revision, padding.version + 1);
        padding.clone()
    }

    /// What the part gets for the next `change`. Call [`Sieve::finish`] after the last one.
    pub fn pass(&mut self, change: Change) -> impl Iterator<Item = Change> + use<> {
        let mut padding = None;
        if change.at.main != self.position.main {
            padding = self.finish();
            self.position = Revision { main: change.at.main, sub: 0 };
        }
        let kept = self.keeps(&change.kv.key).then_some(Change { at: self.position, ..change });
        self.position.sub += i64::from(kept.is_some());
        padding.into_iter().chain(kept)
    }

    /// The padding of the last revision, if it needs one.
    pub fn finish(&mut self) -> Option<Change> {
        let at = self.position;
        (at.main > 0 && at.sub == 0).then(|| Change { at, kv: self.pad(at.main), is_delete: false })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_revision_keeps_a_change() {
        let mut sieve = Sieve::new("p".into(), None);
        let change = |(main, sub, key): (i64, i64, &'static str)| Change {
            at: Revision { main, sub },
            kv: KeyValue { key: key.into(), ..KeyValue::default() },
            is_delete: false,
        };
        let given = [(2, 0, "a"), (2, 1, "px"), (3, 0, "a"), (3, 1, "p/1"), (3, 2, "p"), (4, 0, "q")];
        let mut passed: Vec<_> = given.map(change).into_iter().flat_map(|change| sieve.pass(change)).collect();
        passed.extend(sieve.finish());
        let passed: Vec<_> = passed.iter().map(|it| (it.at.main, it.at.sub, &it.kv.key[..], it.kv.version)).collect();
        let padding = &PADDING_KEY[..];
        assert_eq!(passed, [(2, 0, padding, 1), (3, 0, b"p/1", 0), (3, 1, b"p", 0), (4, 0, padding, 2)]);
    }
}
