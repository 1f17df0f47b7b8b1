//! Converts log entries between openraft's type and that of the write-ahead log (WAL). The log store and the messages
//! between members both use the WAL's form. `docs/formats/raft-entries.md` describes the payloads.

use std::io;

use bytes::Bytes;
use openraft::entry::EntryPayload;

use daymark_storage::wal::{EntryKind, LogEntry};

use crate::batch::SealedBatch;
use crate::membership;
use crate::types::{RaftEntry, log_id, raft_log_id};

/// Maximum bytes of payload that are read from the log at once, and thus sent in one append request. A single entry may
/// exceed this.
pub(crate) const READ_CHUNK_BYTES: u64 = 4 << 20;

/// Converts an entry of openraft to an entry of the WAL.
pub(crate) fn wal_entry(entry: RaftEntry) -> LogEntry {
    let id = log_id(&entry.log_id);
    let (kind, payload) = match entry.payload {
        EntryPayload::Blank => (EntryKind::Blank, Bytes::new()),
        EntryPayload::Normal(batch) => (EntryKind::Commands, batch.payload()),
        EntryPayload::Membership(members) => (EntryKind::Membership, membership::encode(&members)),
    };
    LogEntry { id, kind, payload }
}

/// Converts an entry of the WAL to an entry of openraft. Fails if the payload is malformed.
pub(crate) fn raft_entry(entry: LogEntry) -> io::Result<RaftEntry> {
    let payload = match entry.kind {
        EntryKind::Blank => EntryPayload::Blank,
        EntryKind::Commands => EntryPayload::Normal(
            SealedBatch::from_payload(entry.payload)
                .ok_or_else(|| io::Error::other(format!("log entry {} is shorter than a batch id", entry.id)))?,
        ),
        EntryKind::Membership => EntryPayload::Membership(
            membership::decode(&entry.payload)
                .map_err(|e| io::Error::other(format!("membership in log entry {}: {e}", entry.id)))?,
        ),
    };
    Ok(RaftEntry { log_id: raft_log_id(entry.id), payload })
}
