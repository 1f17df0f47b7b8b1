//! [`KeyValue`] and [`Event`], the keyspace's counterparts of etcd's `mvccpb.KeyValue` and `mvccpb.Event`. Reads return
//! key-value pairs. Write transactions and reads of history return events. The server sends the events to watchers. The
//! module `layout` defines how the same data is stored on disk.

use bytes::Bytes;

/// A key with its value and metadata at some revision.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct KeyValue {
    /// The key; never empty.
    pub key: Bytes,
    /// Revision of the put that created the key.
    pub create_revision: i64,
    /// Revision of the key's last change.
    pub mod_revision: i64,
    /// The number of puts since the key was created. It is 1 for a new key.
    pub version: i64,
    /// The id of the lease that the key is attached to, or 0 if there is none.
    pub lease: i64,
    /// The value; empty where only keys were asked for.
    pub value: Bytes,
}

/// What an [`Event`] did to its key.
#[derive(Copy, Clone, PartialEq, Eq, Debug)]
pub enum EventKind {
    /// The key was created or overwritten.
    Put,
    /// The key was deleted.
    Delete,
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub kind: EventKind,
    /// For a put, the new pair. For a delete, only `key` and `mod_revision` are set, as in etcd.
    pub kv: KeyValue,
    /// The pair at the revision before the event, as in etcd's `prev_kv`. `None` if the put created the key, if that
    /// revision is compacted, or if the reader did not ask for previous pairs.
    pub prev: Option<KeyValue>,
    /// The position of this change among the changes of its revision, starting at 0.
    pub sub: i64,
}

impl Event {
    /// Whether the event is a put that created the key.
    pub fn is_create(&self) -> bool {
        self.kind == EventKind::Put && self.kv.create_revision == self.kv.mod_revision
    }

    /// The total size of the keys and values in `kv` and `prev`.
    pub fn byte_len(&self) -> usize {
        let pair = |kv: &KeyValue| kv.key.len() + kv.value.len();
        pair(&self.kv) + self.prev.as_ref().map_or(0, pair)
    }
}
