//! The source of the memtable's tree, compiled with loom's atomics, and a safe interface to it for the models in `tests`.

#[expect(dead_code, reason = "only RocksDB calls some of its methods")]
#[path = "../../../storage/src/backend/memtable/cursor.rs"]
mod cursor;
#[path = "../../../storage/src/backend/memtable/key.rs"]
mod key;
#[path = "../../../storage/src/backend/memtable/node.rs"]
mod node;
mod sync;
#[path = "../../../storage/src/backend/memtable/tree.rs"]
mod tree;
#[expect(dead_code, reason = "the models do not count memory")]
#[path = "../../../storage/src/backend/memtable/versions.rs"]
mod versions;

pub use backend::Direction;
pub use sync::SLOTS;

/// What `versions` needs of `daymark_storage::backend`.
mod backend {
    #[derive(Copy, Clone)]
    pub enum Direction {
        Forward,
        Backward,
    }

    pub struct Span<'a> {
        pub start: &'a [u8],
        pub end: Option<&'a [u8]>,
    }
}

/// What `versions` needs of `daymark_storage::codec`.
mod codec {
    pub fn put_varint(out: &mut Vec<u8>, value: u64) {
        assert!(value < 0x80, "the models have short keys");
        out.push(value as u8);
    }
}

/// A `VersionTree`, which passes all calls on to the tree and the cursor that RocksDB uses.
#[derive(Default)]
pub struct Index(versions::VersionTree);

impl Index {
    /// Only one thread may call this, because loom does not see the writer's lock.
    pub fn append(&self, key: &str, revision: i64) {
        self.0.append(key.as_bytes(), [(revision, &[][..], 0)]);
    }

    /// The revisions of `key`, the newest first.
    pub fn revisions(&self, key: &str) -> Vec<i64> {
        let versions = std::iter::successors(self.0.newest(key.as_bytes()), |version| version.older());
        versions.map(versions::Version::revision).collect()
    }

    /// The keys from `start` up to `end`, each with its newest revision.
    pub fn scan(&self, start: &str, end: Option<&str>, direction: Direction) -> Vec<(String, i64)> {
        let found = self.0.scan(backend::Span { start: start.as_bytes(), end: end.map(str::as_bytes) }, direction);
        found.map(|(key, version)| (String::from_utf8_lossy(key).into_owned(), version.revision())).collect()
    }
}
