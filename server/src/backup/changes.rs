//! The content of a file of changes: one protobuf message in gzip, whose checksum finds damage.

use std::io::{Read, Write};

use anyhow::{Context, ensure};
use daymark_api::mvccpb::{Event, KeyValue};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use prost::Message;
use sha2::{Digest, Sha256};

use super::catalog::Entry;
use super::place::Place;
use crate::etcd_snapshot::writer::Lease;

/// The version of this format.
const FORMAT: u32 = 1;

/// The changes of consecutive revisions.
#[derive(Clone, PartialEq, Message)]
pub struct Changes {
    #[prost(uint32, tag = "1")]
    format: u32,
    /// What the next run needs to continue the series.
    #[prost(message, required, tag = "2")]
    pub position: Position,
    /// In the order of their times.
    #[prost(message, repeated, tag = "3")]
    pub marks: Vec<Mark>,
    /// The leases that the events name.
    #[prost(message, repeated, tag = "4")]
    pub leases: Vec<Lease>,
    /// All events of whole revisions, as a watch returns them.
    #[prost(message, repeated, tag = "5")]
    pub events: Vec<Event>,
}

/// The end of a series.
#[derive(Clone, PartialEq, Message)]
pub struct Position {
    #[prost(uint64, tag = "1")]
    pub cluster_id: u64,
    #[prost(int64, tag = "2")]
    pub revision: i64,
    /// One key, and its [`digest`] at `revision`. A cluster that was rebuilt may have the same id and the same
    /// revision, but has another history.
    #[prost(bytes = "bytes", tag = "3")]
    pub witness_key: bytes::Bytes,
    #[prost(bytes = "vec", tag = "4")]
    pub witness_digest: Vec<u8>,
    /// The revision of users and roles in the last full backup.
    #[prost(uint64, tag = "5")]
    pub auth_revision: u64,
    /// The size of the events since the last full backup.
    #[prost(uint64, tag = "6")]
    pub bytes_since_full: u64,
}

/// The cluster had reached this revision at this time.
#[derive(Copy, Clone, PartialEq, Message)]
pub struct Mark {
    #[prost(int64, tag = "1")]
    pub unix_millis: i64,
    #[prost(int64, tag = "2")]
    pub revision: i64,
}

/// The digest of a key's record; empty if the key does not exist.
pub fn digest(kv: Option<&KeyValue>) -> Vec<u8> {
    kv.map(|kv| Sha256::digest(kv.encode_to_vec()).to_vec()).unwrap_or_default()
}

impl Changes {
    /// No changes after this position.
    pub fn after(position: Position) -> Self {
        Self { format: FORMAT, position, ..Self::default() }
    }

    /// The bytes of the file.
    pub fn pack(&self) -> std::io::Result<Vec<u8>> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&self.encode_to_vec())?;
        encoder.finish()
    }

    /// Reads and checks a file.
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
