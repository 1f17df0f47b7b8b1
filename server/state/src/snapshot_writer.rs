//! Writes the state of this member as an etcd snapshot file: a bbolt database with etcd's buckets. This is called an
//! export. The service for the `Snapshot` call runs an export and sends the bytes to the client. The file shows the
//! state at one revision, while the member continues to apply writes.
//!
//! The size of a bbolt file must be known before its first page is written. So there are two passes over the data:
//! [`Export::prepare`] makes a draft that only counts pages, and [`Exported::write`] produces the file. The buckets
//! are:
//!
//! ```text
//! key                      revision (main u64 BE, "_", sub u64 BE, "t" for a delete) -> KeyValue
//! lease                    id u64 BE -> Lease{ID 1, TTL 2, RemainingTTL 3}
//! auth authRoles authUsers, alarm, members, members_removed, cluster, meta: a few rows each, see below
//! daymark.tenants          the rows of all tenants, as the member stores them; only if the cluster has had any
//! ```

#![deny(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;

use daymark_api::{etcdserverpb as pb, mvccpb};
use daymark_core::error::Error;
use daymark_core::limits::STREAM_QUEUE_BYTES_MAX;
use daymark_storage::StorageError;
use daymark_storage::bbolt::{BboltWriter, BucketWriter, Extent, Key, Record, Sorted, Sorter};
use daymark_storage::disk::Disk;
use daymark_storage::mvcc::{
    Event, EventKind, HistoryChunk, KeyRange, Keyspace, KvRef, Pin, PinnedTables, Revision, layout,
};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, int64};

use crate::apply::state::{alarms, auth, lease};
use crate::published::members::MemberList;
use crate::query;

/// The version that a file claims. etcd 3.6 does not start on a later one, whereas 3.4 to 3.7 all start on this one.
const FILE_VERSION: &str = "3.6.0";

/// The bucket with the tenants. etcd ignores it.
pub const TENANTS_BUCKET: &str = "daymark.tenants";

/// The bytes of the file in one message of the `Snapshot` call, as in etcd.
pub const MESSAGE_BYTES: usize = 32 * 1024;

/// Bytes that are read from the history at once.
const PIECE_BYTES: usize = 4 << 20;
/// The writer checks for cancellation after this many records.
const CHECK_RECORDS: u64 = 4096;
/// It also checks after each record of this size.
const CHECK_BYTES: usize = 64 << 10;
/// Values up to this size are sorted with their keys. A second read would cost more than their space.
const SMALL_VALUE_BYTES: usize = 128;
/// History takes at most this many times its counted size in the temporary files, because a record there has more fields.
const SORTED_HISTORY_FACTOR: u64 = 3;

/// The input of an export: the state to write, and the memory and disk space that the export may use.
pub struct Export<'a> {
    /// The file system for the temporary files.
    pub disk: &'a dyn Disk,
    /// The directory for the temporary files, in which the export sorts the keys by revision.
    pub dir: &'a Path,
    /// The memory that sorting the keys may use.
    pub memory_bytes: usize,
    /// The disk space in `dir` for a copy of the history. The first pass makes the copy, so that the second pass need
    /// not read that history again. The limit does not apply to keys that must be sorted and do not fit into memory.
    pub disk_bytes_max: u64,
    /// The keys with their history. The keyspace also gives access to leases, users and alarms.
    pub keyspace: &'a Keyspace,
    /// The member list to write into the file.
    pub members: &'a MemberList,
    /// [`Export::prepare`] calls this callback regularly. An error from the callback cancels the export.
    pub check_cancelled: &'a CancelCheck<'a>,
}

/// A callback that cancels the export by returning an error.
pub type CancelCheck<'a> = dyn Fn() -> Result<(), Error> + 'a;

/// A callback that receives the bytes of the file in order: multiples of [`MESSAGE_BYTES`], and then the rest. An
/// error cancels the export.
pub type PageSink<'a> = dyn FnMut(Vec<u8>) -> Result<(), Error> + 'a;

/// The source of the bucket [`TENANTS_BUCKET`].
pub trait TenantRows: Send {
    /// Calls `visit` with each row, in order, until it fails. Each pass calls this once, and must get the same rows.
    fn visit(&self, visit: &mut VisitTenantRow<'_>) -> Result<(), Error>;
}

/// A callback that receives the key and the value of a row. An error cancels the export.
pub type VisitTenantRow<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), Error> + 'a;

/// A prepared export: its size is known, and it is ready to be written. As long as this value exists, the member keeps
/// the history that the file needs, even if clients request a compaction.
pub struct Exported {
    content: Content,
    extent: Extent,
}

/// What is kept of the state between the draft and the file.
struct Content {
    /// Keeps the needed history from being dropped.
    pin: Pin,
    revision: i64,
    /// The compact revision, or 0 if the history was never compacted.
    compact: i64,
    leases: Vec<Lease>,
    /// The buckets other than `key` and `lease`, by name.
    small: Vec<(&'static str, Rows)>,
    /// The first records of the bucket `key`, sorted by revision.
    keys: Sorted,
    /// The bucket continues with the history from this revision on.
    next_revision: i64,
    tenants: Option<Box<dyn TenantRows>>,
}

/// A lease as etcd stores it in the bucket `lease` (`leasepb.Lease`).
#[derive(Clone, PartialEq, prost::Message)]
pub struct Lease {
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// The granted TTL in seconds.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    /// The seconds that were left at the last lease checkpoint. 0 means the whole TTL.
    #[prost(int64, tag = "3")]
    pub remaining_ttl: i64,
}

/// Rows of a small bucket.
type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

impl Export<'_> {
    /// Makes the first pass: fixes the revision of the snapshot, reads the whole state and computes the size of the
    /// file.
    ///
    /// Returns [`Error::Internal`] if the state cannot be read. If a temporary file fails, returns [`Error::File`], or
    /// [`Error::NoSpaceForSnapshot`] if the disk is full.
    pub fn prepare(&self) -> Result<Exported, Error> {
        self.prepare_with(None)
    }

    /// Like [`Export::prepare`], for a file that also has `tenants`.
    pub fn prepare_with(&self, tenants: Option<Box<dyn TenantRows>>) -> Result<Exported, Error> {
        (self.check_cancelled)()?;
        let pin = self.keyspace.pin();
        let tables = pin.tables()?;
        let (revision, compact) = (tables.current_revision(), tables.compact_revision().max(0));
        let (leases, small) = (leases(&tables)?, self.small_buckets(&tables)?);
        drop(tables);
        let (keys, next_revision) = self.keys(&pin, revision, compact)?;
        let content = Content { pin, revision, compact, leases, small, keys, next_revision, tenants };
        let mut out = PageWriter { check_cancelled: self.check_cancelled, pass_on: &mut |_| Ok(()), records: 0 };
        let (extent, _) = content.fill(BboltWriter::draft(), &mut out)?;
        Ok(Exported { content, extent })
    }

    /// Returns the first records of the bucket `key`, and the first revision that they do not include. The bucket has the
    /// records in the order of their revisions, and they are found in another one, so they must be sorted.
    ///
    /// Normally these are all records. If there is no space to sort history, they are only the keys from before the
    /// compact revision. Each pass then reads history by revision, which takes several lookups for each change.
    fn keys(&self, pin: &Pin, revision: i64, compact: i64) -> Result<(Sorted, i64), Error> {
        let usage = self.keyspace.usage();
        // Sorting a value costs less than looking it up again, but needs space.
        let has_much_space = (usage.bytes() - usage.separate_bytes) * SORTED_HISTORY_FACTOR <= self.disk_bytes_max;
        let kept_value_bytes = if has_much_space { layout::SEPARATE_VALUE_BYTES_MIN } else { SMALL_VALUE_BYTES };
        let mut sorter = Sorter::new(self.disk, self.dir, self.memory_bytes, self.disk_bytes_max);
        let (mut buffer, mut failed, mut count) = (Vec::new(), None, 0_u64);
        let mut add = |at: Revision, key: &[u8], kv: Option<KvRef<'_>>| {
            count += 1;
            let length = encode_version(key, kv, &mut buffer);
            let kept = match kv.filter(|kv| kv.value.len() > kept_value_bytes) {
                Some(kv) => length - bytes_from_value(&kv),
                None => buffer.len(),
            };
            let pushed = sorter.push_beginning(sort_key(at.main, at.sub, kv.is_none()), &buffer, kept, length);
            failed = pushed.err().map(file_error);
            // A large record takes as long as many small ones.
            if failed.is_none() && (count.is_multiple_of(CHECK_RECORDS) || length >= CHECK_BYTES) {
                failed = (self.check_cancelled)().err();
            }
            if failed.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let sorted_bytes = if compact > 0 { usage.history_bytes } else { usage.bytes() } * SORTED_HISTORY_FACTOR;
        let has_space =
            sorted_bytes <= self.disk_bytes_max || usage.bytes() <= self.memory_bytes as u64 / SORTED_HISTORY_FACTOR;
        if has_space {
            pin.for_each_version(compact, revision, &mut add)?;
        } else if compact > 0 {
            pin.read(compact).for_each_head(&KeyRange::all(), &mut |key, kv| match kv.mod_revision < compact {
                true => add(Revision { main: kv.mod_revision, sub: kv.sub }, key, Some(kv)),
                false => ControlFlow::Continue(()),
            })?;
        }
        failed.map_or(Ok(()), Err)?;
        Ok((sorter.finish().map_err(file_error)?, if has_space { revision + 1 } else { compact.max(2) }))
    }

    fn small_buckets(&self, tables: &PinnedTables<'_>) -> Result<Vec<(&'static str, Rows)>, Error> {
        let users = auth::pinned(tables)?;
        let config = [
            (b"authEnabled".to_vec(), vec![u8::from(users.is_enabled)]),
            (b"authRevision".to_vec(), users.revision.to_be_bytes().to_vec()),
        ];
        let alarms = alarms::pinned(tables)?.into_iter().map(|alarm| (alarm.encode_to_vec(), Vec::new()));
        let cluster = [
            (b"clusterVersion".to_vec(), FILE_VERSION.as_bytes().to_vec()),
            (b"downgrade".to_vec(), br#"{"target-version":"","enabled":false}"#.to_vec()),
        ];
        Ok(vec![
            ("alarm", alarms.collect()),
            ("auth", config.into()),
            ("authRoles", users.roles),
            ("authUsers", users.users),
            ("cluster", cluster.into()),
            ("members", self.members.members.iter().map(member_row).collect()),
            ("members_removed", self.members.removed.iter().map(|id| (hex(*id), b"removed".to_vec())).collect()),
            ("meta", self.meta(tables)),
        ])
    }

    fn meta(&self, tables: &PinnedTables<'_>) -> Rows {
        let applied = tables.applied().unwrap_or_default();
        let ids = |learner: bool| -> Vec<u64> {
            self.members.members.iter().filter(|member| member.is_learner == learner).map(|member| member.id).collect()
        };
        let mut conf_state = serde_json::json!({ "voters": ids(false), "auto_leave": false });
        if !ids(true).is_empty() {
            conf_state["learners"] = ids(true).into();
        }
        let mut meta = Rows::from([
            (b"consistent_index".to_vec(), applied.index.to_be_bytes().to_vec()),
            (b"term".to_vec(), applied.term.to_be_bytes().to_vec()),
            (b"confState".to_vec(), conf_state.to_string().into()),
            (b"storageVersion".to_vec(), FILE_VERSION.into()),
        ]);
        if tables.compact_revision() > 0 {
            let compacted = revision_key(sort_key(tables.compact_revision(), 0, false));
            meta.insert(b"scheduledCompactRev".to_vec(), compacted.clone());
            meta.insert(b"finishedCompactRev".to_vec(), compacted);
        }
        meta
    }
}

impl Exported {
    /// The size of the file.
    pub fn byte_len(&self) -> u64 {
        self.extent.byte_len()
    }

    /// The revision of the state in the file.
    pub fn revision(&self) -> i64 {
        self.content.revision
    }

    /// Makes the second pass, and passes the bytes of the file to `pass_on`. The caller must append the SHA-256 of
    /// these bytes. The pass calls `check_cancelled` regularly, and an error from that callback cancels the export.
    /// Other errors are as in [`Export::prepare`].
    pub fn write(&self, check_cancelled: &CancelCheck<'_>, pass_on: &mut PageSink<'_>) -> Result<(), Error> {
        let mut out = PageWriter { check_cancelled, pass_on, records: 0 };
        let (written, rest) = self.content.fill(BboltWriter::new(self.extent), &mut out)?;
        if written != self.extent {
            return Err(changed("the state"));
        }
        (out.pass_on)(rest)
    }
}

impl Content {
    /// Fills a file or its draft. Returns its extent and the last pages.
    fn fill(&self, mut writer: BboltWriter, out: &mut PageWriter<'_>) -> Result<(Extent, Vec<u8>), Error> {
        let mut bucket = writer.bucket(b"lease");
        for lease in &self.leases {
            bucket.put(&(lease.id as u64).to_be_bytes(), &lease.encode_to_vec());
            out.pass(&mut bucket)?;
        }
        bucket.finish();
        for (name, rows) in &self.small {
            let mut bucket = writer.bucket(name.as_bytes());
            rows.iter().for_each(|(key, value)| bucket.put(key, value));
            bucket.finish();
        }
        let mut bucket = writer.bucket(b"key");
        let last_sorted = self.sorted_keys(&mut bucket, out)?;
        let last = self.changes(&mut bucket, out)?.or(last_sorted);
        // No change has the current revision if a restore has just raised it. etcd's tools take the revision of a file
        // from its last record, so add an empty record, as they do when they raise a revision. A store without any
        // change is at revision 1.
        if self.revision == self.compact && last.unwrap_or(1) < self.revision {
            bucket.put(&revision_key(sort_key(self.revision, 0, false)), &[]);
        }
        bucket.finish();
        if let Some(tenants) = &self.tenants {
            let mut bucket = writer.bucket(TENANTS_BUCKET.as_bytes());
            tenants.visit(&mut |key, value| {
                if bucket.is_draft() {
                    bucket.count(key, value.len());
                } else {
                    bucket.put(key, value);
                }
                // A large row takes as long as many small ones.
                if value.len() >= CHECK_BYTES {
                    (out.check_cancelled)()?;
                }
                out.pass(&mut bucket)
            })?;
            bucket.finish();
        }
        Ok(writer.finish())
    }

    /// Adds the sorted keys. Returns the revision of the last one.
    fn sorted_keys(&self, bucket: &mut BucketWriter<'_>, out: &mut PageWriter<'_>) -> Result<Option<i64>, Error> {
        let mut last = None;
        let merge = if bucket.is_draft() { self.keys.read_lengths() } else { self.keys.read() };
        let (mut merge, mut batch) = (merge.map_err(file_error)?, RecordBatch::default());
        while let Some(record) = merge.next_record().map_err(file_error)? {
            last = Some(record.key.0);
            if bucket.is_draft() {
                bucket.count(&revision_key(record.key), record.length);
            } else if record.is_whole() && batch.records.is_empty() {
                bucket.put(&revision_key(record.key), record.bytes);
            } else {
                batch.add(&record);
            }
            if batch.bytes >= PIECE_BYTES {
                self.put_batch(&mut batch, bucket, out)?;
            }
            out.pass(bucket)?;
        }
        self.put_batch(&mut batch, bucket, out)?;
        Ok(last)
    }

    /// Adds the changes after the sorted keys. As in etcd, the file contains the keys at the compact revision and all
    /// changes since then. Returns the revision of the last change that it adds.
    fn changes(&self, bucket: &mut BucketWriter<'_>, out: &mut PageWriter<'_>) -> Result<Option<i64>, Error> {
        let (mut next, mut buffer, mut last) = (self.next_revision, Vec::new(), None);
        while next <= self.revision {
            (out.check_cancelled)()?;
            // Read far less than `PIECE_BYTES`: in memory, small changes take ten times the bytes of their keys and
            // values.
            let chunk = self.pin.history(next, self.revision, PIECE_BYTES / 16)?;
            next = chunk.next_revision;
            for (key, kv) in changes(chunk) {
                encode(&kv, &mut buffer);
                bucket.put(&revision_key(key), &buffer);
                last = Some(key.0);
                out.pass(bucket)?;
            }
        }
        Ok(last)
    }

    /// Completes the records whose values are stored separately. These lie in the order of the batch.
    fn add_separate_values(&self, batch: &mut RecordBatch) -> Result<(), Error> {
        let lacks_one = |(_, length, record): &&mut (Key, usize, Vec<u8>)| {
            *length >= record.len() + layout::SEPARATE_VALUE_BYTES_MIN
        };
        let mut lacking: Vec<_> = batch.records.iter_mut().filter(lacks_one).collect();
        let puts: Vec<_> =
            lacking.iter().map(|((main, sub), ..)| Revision { main: *main, sub: (sub >> 1).into() }).collect();
        Ok(self.pin.separate_values(&puts, &mut |place, value| {
            let (_, length, record) = &mut *lacking[place];
            let Ok(head) = mvccpb::KeyValue::decode(&record[..]) else { return };
            let mvccpb::KeyValue { create_revision, mod_revision, version, lease, .. } = head;
            let kv = KvRef { create_revision, mod_revision, sub: 0, version, lease, value, value_len: value.len() };
            let mut whole = Vec::with_capacity(*length);
            // A record lacks its lease, too, if its value was still inline when it was sorted.
            if encode_version(&head.key, Some(kv), &mut whole) == *length {
                *record = whole;
            }
        })?)
    }

    /// Reads the missing values of a batch, and adds its records to the file. It reads in the order of keys,
    /// because neighbours share blocks.
    fn put_batch(
        &self,
        batch: &mut RecordBatch,
        bucket: &mut BucketWriter<'_>,
        out: &mut PageWriter<'_>,
    ) -> Result<(), Error> {
        self.add_separate_values(batch)?;
        let mut cut = Vec::new();
        for ((main, sub), length, record) in
            batch.records.iter_mut().filter(|(_, length, record)| record.len() < *length)
        {
            let beginning = mvccpb::KeyValue::decode(&record[..]).map_err(|error| Error::File(error.to_string()))?;
            cut.push((beginning.key, Revision { main: *main, sub: (*sub >> 1).into() }, *length, record));
        }
        cut.sort_unstable_by(|(a, ..), (b, ..)| a.cmp(b));
        for (key, at, length, record) in cut {
            out.look()?;
            let kv = self.pin.pair_of(self.compact, at, &key)?.ok_or_else(|| changed("a key"))?;
            encode(&query::pair(kv), record);
            if record.len() != length {
                return Err(changed("a key"));
            }
        }
        batch.bytes = 0;
        for (key, _, record) in batch.records.drain(..) {
            bucket.put(&revision_key(key), &record);
            out.pass(bucket)?;
        }
        Ok(())
    }
}

/// The receiver of finished pages.
struct PageWriter<'a> {
    check_cancelled: &'a CancelCheck<'a>,
    pass_on: &'a mut PageSink<'a>,
    /// Records so far.
    records: u64,
}

impl PageWriter<'_> {
    /// Counts a record, and regularly checks for cancellation.
    fn look(&mut self) -> Result<(), Error> {
        self.records += 1;
        if self.records.is_multiple_of(CHECK_RECORDS) { (self.check_cancelled)() } else { Ok(()) }
    }

    /// Counts a record, and passes on the finished pages of the bucket.
    fn pass(&mut self, bucket: &mut BucketWriter<'_>) -> Result<(), Error> {
        self.look()?;
        if bucket.finished_bytes() < STREAM_QUEUE_BYTES_MAX {
            return Ok(());
        }
        (self.check_cancelled)()?;
        (self.pass_on)(bucket.take_finished(MESSAGE_BYTES))
    }
}

/// Records for the file: sort key, length, and the bytes, which may lack the value.
#[derive(Default)]
struct RecordBatch {
    records: Vec<(Key, usize, Vec<u8>)>,
    /// The length of all records with their values.
    bytes: usize,
}

impl RecordBatch {
    fn add(&mut self, record: &Record<'_>) {
        self.records.push((record.key, record.length, record.bytes.to_vec()));
        self.bytes += record.length;
    }
}

fn leases(tables: &PinnedTables<'_>) -> Result<Vec<Lease>, Error> {
    let mut leases = Vec::new();
    lease::visit_records(tables, &mut |fact| {
        // At least 1, because 0 would mean the full time to live.
        let remaining_ttl = if fact.is_expired() { 1 } else { fact.remaining_secs };
        leases.push(Lease { id: fact.id, ttl: fact.ttl_secs, remaining_ttl });
        ControlFlow::Continue(())
    })?;
    Ok(leases)
}

/// The records of etcd for a piece of history.
fn changes(chunk: HistoryChunk) -> impl Iterator<Item = (Key, mvccpb::KeyValue)> {
    let events = chunk.events_by_revision.into_iter();
    events.flat_map(|(main, events)| events.into_iter().map(move |event| change(main, event)))
}

fn change(main: i64, event: Event) -> (Key, mvccpb::KeyValue) {
    let is_delete = event.kind == EventKind::Delete;
    let mut kv = query::pair(event.kv);
    if is_delete {
        kv.mod_revision = 0;
    }
    (sort_key(main, event.sub, is_delete), kv)
}

/// Encodes a pair into `out`.
fn encode(kv: &mvccpb::KeyValue, out: &mut Vec<u8>) {
    let mvccpb::KeyValue { create_revision, mod_revision, version, lease, .. } = *kv;
    let (value, value_len) = (&kv.value[..], kv.value.len());
    encode_version(
        &kv.key,
        Some(KvRef { create_revision, mod_revision, sub: 0, version, lease, value, value_len }),
        out,
    );
}

/// Encodes a put, or a delete if `kv` is `None`, into `out` as a `KeyValue`. Returns the length of the whole record, which
/// is more than that of `out` if the value was not read.
fn encode_version(key: &[u8], kv: Option<KvRef<'_>>, out: &mut Vec<u8>) -> usize {
    out.clear();
    encode_bytes(1, key, out);
    let Some(kv) = kv else { return out.len() };
    let encode_number = |tag, number: i64, out: &mut Vec<u8>| (number != 0).then(|| int64::encode(tag, &number, out));
    for (tag, number) in [(2, kv.create_revision), (3, kv.mod_revision), (4, kv.version)] {
        encode_number(tag, number, out);
    }
    encode_bytes(5, kv.value, out);
    encode_number(6, kv.lease, out);
    let is_unread = kv.value.len() < kv.value_len;
    out.len() + if is_unread { 1 + encoded_len_varint(kv.value_len as u64) + kv.value_len } else { 0 }
}

/// The bytes that the value and the lease, which follows it, take in a record.
fn bytes_from_value(kv: &KvRef<'_>) -> usize {
    let lease_bytes = if kv.lease == 0 { 0 } else { int64::encoded_len(6, &kv.lease) };
    1 + encoded_len_varint(kv.value_len as u64) + kv.value_len + lease_bytes
}

fn encode_bytes(tag: u32, bytes: &[u8], out: &mut Vec<u8>) {
    if !bytes.is_empty() {
        encode_key(tag, WireType::LengthDelimited, out);
        encode_varint(bytes.len() as u64, out);
        out.extend_from_slice(bytes);
    }
}

/// The sort key of a change: its revision, and in the last bit whether it is a delete.
fn sort_key(main: i64, sub: i64, is_delete: bool) -> Key {
    (main, (sub as u32) << 1 | u32::from(is_delete))
}

/// etcd's key of that revision.
fn revision_key((main, sub): Key) -> Vec<u8> {
    let mut key = Vec::with_capacity(18);
    key.extend_from_slice(&main.to_be_bytes());
    key.push(b'_');
    key.extend_from_slice(&u64::from(sub >> 1).to_be_bytes());
    if sub & 1 == 1 {
        key.push(b't');
    }
    key
}

fn hex(id: u64) -> Vec<u8> {
    format!("{id:x}").into_bytes()
}

fn member_row(member: &pb::Member) -> (Vec<u8>, Vec<u8>) {
    let mut row = serde_json::json!({ "id": member.id, "peerURLs": member.peer_ur_ls });
    if !member.name.is_empty() {
        row["name"] = member.name.clone().into();
    }
    if !member.client_ur_ls.is_empty() {
        row["clientURLs"] = member.client_ur_ls.clone().into();
    }
    if member.is_learner {
        row["isLearner"] = true.into();
    }
    (hex(member.id), row.to_string().into_bytes())
}

/// The error for data that differs between the two passes. The revision is fixed, so this is a bug or damage. The
/// client then gets no checksum, and so rejects the file.
fn changed(what: &str) -> Error {
    Error::File(format!("{what} was not the same when it was read again for a snapshot"))
}

/// Converts the error of a temporary file. Unlike an error of the database, it does not stop the member.
fn file_error(error: StorageError) -> Error {
    match error {
        StorageError::Full { .. } => Error::NoSpaceForSnapshot,
        error => Error::File(error.to_string()),
    }
}
