//! [`Joined`]: one snapshot of a split tenant, made of the snapshots of its home and its parts.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use aws_lc_rs::digest;
use bytes::Bytes;
use daymark_core::parts;
use daymark_state::snapshot_writer::MESSAGE_BYTES;
use daymark_storage::bbolt::{BboltWriter, Extent, Sorted, Sorter};
use daymark_storage::disk::RealDisk;
use prost::Message;

use super::download::{PieceWriter, TemporaryFile};
use super::{Checksum, EtcdFile};
use crate::Result;

/// How far the revision lies above that of every piece. The tenant keeps serving, so its clients see later ones.
const REVISION_GAP: i64 = 1_000_000_000;
/// Small enough for a proxy. A tenant of 8 GiB is sorted in 256 temporary files.
const SORT_MEMORY_BYTES: usize = 32 << 20;
/// An empty bucket that marks a file as having all parts. etcd ignores it.
const JOINED_BUCKET: &str = "daymark.joined";
/// The buckets that come from the home. Alarms are left out, because each concerns the quota of one piece.
const HOME_BUCKETS: [&str; 8] =
    ["auth", "authRoles", "authUsers", "cluster", "lease", "members", "members_removed", "meta"];

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// The current keys of all pieces of a split tenant, ready to be written as one file.
///
/// After a split each piece counts its own revisions, so their histories cannot be merged. Keys keep their revisions,
/// which Kubernetes shows as resource versions, and the file is compacted at a revision above all of them. Keys that
/// have the same revision in different pieces look as if one transaction had written them:
///
/// ```text
/// home   secret@5  config@7           joined   5_0 secret, 7_0 config, 7_1 pod-a, 9_0 pod-b,
/// part   pod-a@7   pod-b@9                     compacted at 1000000009
/// ```
pub struct Joined {
    keys: Sorted,
    buckets: BTreeMap<&'static str, Rows>,
    revision: i64,
}

impl Joined {
    /// Takes from each of `parts` the keys of its prefix, and all other keys from `home`. Blocks while it reads the files
    /// and sorts in temporary files in `dir`.
    pub fn new(home: &EtcdFile, parts: &[(Bytes, impl std::borrow::Borrow<EtcdFile>)], dir: &Path) -> Result<Self> {
        let mut buckets = BTreeMap::from(["alarm", JOINED_BUCKET].map(|name| (name, Rows::new())));
        let leases = parts.iter().map(|(_, file)| ("lease", file.borrow()));
        // A part's copy of a lease may outlive the original by a moment. Otherwise the original counts.
        for (name, file) in leases.chain(HOME_BUCKETS.map(|name| (name, home))) {
            let rows = buckets.entry(name).or_default();
            file.rows(name, |key, value| {
                rows.insert(key.to_vec(), value.to_vec());
                Ok(())
            })?;
        }
        let disk = RealDisk::new();
        let mut sorter = Sorter::new(&disk, dir, SORT_MEMORY_BYTES, u64::MAX);
        let mut newest = 0;
        let of_parts = parts.iter().map(|(prefix, file)| (Some(prefix), file.borrow()));
        for (own, file) in [(None, home)].into_iter().chain(of_parts) {
            newest = file.revision()?.max(newest);
            super::current_keys(file, |change| {
                // A home may still have old copies of a part's keys, and a part has its padding.
                if parts.iter().map(|(prefix, _)| prefix).find(|prefix| parts::has_key(prefix, &change.kv.key)) == own {
                    let record = change.kv.encode_to_vec();
                    sorter.push((change.at.main, 0), &record, record.len())?;
                }
                Ok(())
            })?;
        }
        let Some(revision) = newest.checked_add(REVISION_GAP) else { fail!(Corrupt, "the revision is too large") };
        let compacted =
            ["scheduledCompactRev", "finishedCompactRev"].map(|key| (key.into(), revision_key(revision, 0)));
        buckets.entry("meta").or_default().extend(compacted);
        Ok(Self { keys: sorter.finish()?, buckets, revision })
    }

    /// Writes the file, and then its checksum. Blocks.
    pub fn write(&self, write: &mut PieceWriter<'_>) -> Result<()> {
        let extent = self.fill(BboltWriter::draft(), &mut |_| Ok(()))?;
        let mut remaining_bytes = extent.byte_len();
        let mut hasher = digest::Context::new(&digest::SHA256);
        self.fill(BboltWriter::new(extent), &mut |pages| {
            hasher.update(pages);
            pages.chunks(MESSAGE_BYTES).try_for_each(|piece| {
                remaining_bytes -= piece.len() as u64;
                write(piece, remaining_bytes)
            })
        })?;
        Ok(write(hasher.finish().as_ref(), 0)?)
    }

    /// Writes the file to a temporary one in `dir`, and opens it. Blocks.
    pub fn into_file(self, dir: &Path) -> Result<EtcdFile> {
        let file = TemporaryFile::create(dir)?;
        self.write(&mut |piece, _| file.write(piece))?;
        Ok(file.open(Checksum::Ignored)?.0)
    }

    fn fill(&self, mut writer: BboltWriter, pass_on: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> Result<Extent> {
        for (name, rows) in &self.buckets {
            let mut bucket = writer.bucket(name.as_bytes());
            rows.iter().for_each(|(key, value)| bucket.put(key, value));
            bucket.finish();
        }
        let mut bucket = writer.bucket(b"key");
        let mut records = if bucket.is_draft() { self.keys.read_lengths()? } else { self.keys.read()? };
        let mut last_main = 0;
        let mut sub = 0;
        while let Some(record) = records.next_record()? {
            let (main, _) = record.key;
            sub = if std::mem::replace(&mut last_main, main) == main { sub + 1 } else { 0 };
            match bucket.is_draft() {
                true => bucket.count(&revision_key(main, sub), record.length),
                false => bucket.put(&revision_key(main, sub), record.bytes),
            }
            if bucket.finished_bytes() >= MESSAGE_BYTES {
                pass_on(&bucket.take_finished(MESSAGE_BYTES))?;
            }
        }
        // etcd's tools take the revision of a file from its last record.
        bucket.put(&revision_key(self.revision, 0), &[]);
        bucket.finish();
        let (extent, rest) = writer.finish();
        pass_on(&rest)?;
        Ok(extent)
    }
}

/// Whether `file` is known to have all parts of a split tenant.
pub fn is_joined(file: &EtcdFile) -> bool {
    file.buckets.iter().any(|bucket| bucket.name == JOINED_BUCKET.as_bytes())
}

/// The [`daymark_proxy::JoinSnapshots`] of a proxy. Its temporary files are in `$TMPDIR`.
pub fn join_for_proxy(
    prefixes: Vec<Bytes>,
    received: &mut dyn Iterator<Item = (usize, Bytes)>,
    write: &mut PieceWriter<'_>,
) -> io::Result<()> {
    let join = || {
        let dir = std::env::temp_dir();
        let files: Vec<_> = (0..=prefixes.len()).map(|_| TemporaryFile::create(&dir)).collect::<Result<_>>()?;
        for (number, bytes) in received {
            files[number].write(&bytes)?;
        }
        let opened = files.into_iter().map(|file| Ok(file.open(Checksum::Required)?.0));
        let mut files: Vec<_> = opened.collect::<Result<_>>()?;
        let joined = Joined::new(&files.remove(0), &Vec::from_iter(prefixes.into_iter().zip(files)), &dir)?;
        joined.write(write)
    };
    join().map_err(io::Error::other)
}

fn revision_key(main: i64, sub: i64) -> Vec<u8> {
    [&main.to_be_bytes()[..], b"_", &sub.to_be_bytes()].concat()
}
