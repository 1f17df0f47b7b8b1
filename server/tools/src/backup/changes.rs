//! The format of a file of changes. `daymark backup run` writes such a file at intervals, with the watch events since
//! the previous file. A restore applies the events on top of a full backup, which is a snapshot.
//!
//! A file is one [`Changes`] message in protobuf, compressed with gzip. The checksum of gzip detects damage. See
//! `docs/formats/backup.md`.

use std::collections::BTreeSet;
use std::io::{Read, Write};

use anyhow::{Context, ensure};
use daymark_api::mvccpb::{Event, KeyValue, event::EventType};
use daymark_state::snapshot_writer::Lease;
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use prost::Message;
use sha2::{Digest, Sha256};

use super::catalog::Entry;
use super::place::Place;
use crate::source::ANY_KEY;

/// The version of this format.
const FORMAT: u32 = 1;

/// The content of one file: the changes of consecutive revisions.
#[derive(Clone, PartialEq, Message)]
pub struct Changes {
    #[prost(uint32, tag = "1")]
    format: u32,
    /// Where the backup stands after these changes. The next `daymark backup run` continues from there.
    #[prost(message, required, tag = "2")]
    pub position: Position,
    /// The marks, the oldest first. A mark is the revision of the cluster at a certain time, and the backup normally
    /// makes one each second. A restore uses the marks to find the revision for a time.
    #[prost(message, repeated, tag = "3")]
    pub marks: Vec<Mark>,
    /// The leases that the keys in `events` are attached to. The TTL is 0 if a lease had ended before it could be read.
    #[prost(message, repeated, tag = "4")]
    pub leases: Vec<Lease>,
    /// The events as a watch returns them. The events of one revision are never split between files.
    #[prost(message, repeated, tag = "5")]
    pub events: Vec<Event>,
}

/// The point that the backup of a cluster has reached. A later `daymark backup run` uses it to check that the cluster
/// still has the same history.
#[derive(Clone, PartialEq, Message)]
pub struct Position {
    #[prost(uint64, tag = "1")]
    pub cluster_id: u64,
    /// The last revision that is recorded.
    #[prost(int64, tag = "2")]
    pub revision: i64,
    /// The witness: a key that serves as a sample of the history, normally the most recently put key that still exists.
    /// A cluster that was rebuilt may have the same id and revision but another history. So a later run reads this key
    /// at `revision` and compares its digest with `witness_digest`. If the cluster has no keys, the witness is the
    /// placeholder [`ANY_KEY`] and the digest is empty.
    #[prost(bytes = "bytes", tag = "3")]
    pub witness_key: bytes::Bytes,
    /// The [`digest`] of `witness_key` at `revision`.
    #[prost(bytes = "vec", tag = "4")]
    pub witness_digest: Vec<u8>,
    /// The cluster's auth version at the last full backup. This number changes whenever users or roles change (see
    /// `source::auth_version_of`). Events do not include such changes, so a new auth version triggers a full backup.
    #[prost(uint64, tag = "5")]
    pub auth_version: u64,
    /// The size of the events since the last full backup. A large value triggers a new full backup.
    #[prost(uint64, tag = "6")]
    pub bytes_since_full: u64,
}

/// Records that the cluster had reached `revision` at the time `unix_millis`.
#[derive(Copy, Clone, PartialEq, Message)]
pub struct Mark {
    #[prost(int64, tag = "1")]
    pub unix_millis: i64,
    #[prost(int64, tag = "2")]
    pub revision: i64,
}

/// Returns the SHA-256 of a key-value pair with its revisions, version and lease. For `None`, a key that does not
/// exist, the result is empty.
pub fn digest(kv: Option<&KeyValue>) -> Vec<u8> {
    kv.map(|kv| Sha256::digest(kv.encode_to_vec()).to_vec()).unwrap_or_default()
}

impl Position {
    /// Makes `kv` the witness. `None` means that the cluster has no keys at this revision.
    pub fn set_witness(&mut self, kv: Option<&KeyValue>) {
        self.witness_key = kv.map_or(ANY_KEY, |kv| kv.key.clone());
        self.witness_digest = digest(kv);
    }

    /// Whether the witness has been deleted. A deleted witness proves little, because another history may lack that
    /// key, too.
    pub fn is_witness_deleted(&self) -> bool {
        self.witness_digest.is_empty() && self.witness_key != ANY_KEY
    }

    /// Moves the position past `events`. The events must follow the position without a gap.
    pub fn advance(&mut self, events: &[Event]) {
        let changed = || events.iter().filter_map(|event| event.kv.as_ref());
        self.revision = changed().next_back().map_or(self.revision, |kv| kv.mod_revision);
        match last_live_put(events) {
            Some(kv) => self.set_witness(Some(kv)),
            None if changed().any(|kv| kv.key == self.witness_key) => self.witness_digest.clear(),
            None => {}
        }
    }
}

/// Returns the last put in `events` whose key is not deleted by a later event.
pub fn last_live_put(events: &[Event]) -> Option<&KeyValue> {
    let mut deleted = BTreeSet::new();
    events.iter().rev().find_map(|event| {
        let kv = event.kv.as_ref()?;
        if event.r#type() == EventType::Delete {
            deleted.insert(&kv.key[..]);
        }
        (!deleted.contains(&kv.key[..])).then_some(kv)
    })
}

impl Changes {
    /// Creates an empty set of changes that continues from `position`.
    pub fn after(position: Position) -> Self {
        Self { format: FORMAT, position, ..Self::default() }
    }

    /// Encodes and compresses the changes. Returns the content of the file.
    pub fn pack(&self) -> std::io::Result<Vec<u8>> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&self.encode_to_vec())?;
        encoder.finish()
    }

    /// Reads the file `entry` from `place`. Fails if the file is damaged, has an unknown format, or does not end at the
    /// revision in its name.
    pub fn read(place: &Place, entry: &Entry) -> anyhow::Result<Self> {
        let read = || {
            let mut packed = Vec::new();
            place.read(&entry.name(), &mut |piece| packed.write_all(piece))?;
            let mut bytes = Vec::new();
            GzDecoder::new(&packed[..]).read_to_end(&mut bytes).context("it is damaged")?;
            let changes = Self::decode(bytes::Bytes::from(bytes)).context("it is damaged")?;
            ensure!(changes.format == FORMAT, "it has format {}: use a later version of Daymark", changes.format);
            ensure!(changes.position.revision == entry.revision(), "it ends at revision {}", changes.position.revision);
            Ok(changes)
        };
        read().with_context(|| format!("could not read {} in {place}", entry.name()))
    }
}
