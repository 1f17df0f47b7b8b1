//! The format of a file of changes. `daymark backup run` writes such a file at intervals, with the watch events since
//! the previous file. A restore applies the events on top of a full backup, which is a snapshot.
//!
//! A file is one [`Changes`] message in protobuf, compressed with gzip. The checksum of gzip detects damage. See
//! `docs/formats/backup.md`.

use std::io::{Read, Write};
use std::sync::LazyLock;

use daymark_admin::{Context, ErrorKind, Result, require};
use daymark_api::daymark::v1::Tenant;
use daymark_api::mvccpb::Event;
use daymark_client::history::Fingerprint;
use daymark_core::machine;
use daymark_state::snapshot_writer::Lease;
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use prost::Message;
use rand::seq::SliceRandom;

use super::catalog::Entry;
use super::encryption::Unreadable;
use super::place::Place;
use super::roster::{Roster, SavedTenant, TenantRecord};
use super::sizes::Sizes;
use crate::error::OrFail;

/// The version of this format. Files of versions 1 and 2 are read in the same way.
const FORMAT: u32 = 3;
/// A note has to fit into the header of its file, so it names only this many tenants.
pub const NOTED_TENANTS_MAX: usize = 512;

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
    /// The encoded [`Roster`]. Missing if the run did not follow the tenants of its cluster.
    #[prost(bytes = "bytes", optional, tag = "6")]
    encoded_roster: Option<bytes::Bytes>,
    /// The auth version of the last mark before this file.
    #[prost(uint64, tag = "7")]
    pub earlier_auth_version: u64,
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
    /// The auth version at the last full backup. Files before 0.6.0 have no other one. Tags 3 and 4 are reserved.
    #[prost(uint64, tag = "5")]
    pub full_auth_version: u64,
    /// The size of the events since the last full backup. A large value triggers a new full backup.
    #[prost(uint64, tag = "6")]
    pub bytes_since_full: u64,
    /// The encoded [`Fingerprint`] of `revision`. Version 0.2.0 wrote none.
    #[prost(bytes = "vec", tag = "7")]
    fingerprint: Vec<u8>,
    /// In the series of a tenant, its name.
    #[prost(string, tag = "8")]
    pub tenant_name: String,
    /// In the series of a cluster with tenants, up to when all of them can be restored, in seconds since 1970.
    #[prost(int64, optional, tag = "9")]
    pub tenants_saved_secs: Option<i64>,
    /// The current tenants of the file's roster, or a random choice of [`NOTED_TENANTS_MAX`]. Version 0.4.0 wrote none.
    #[prost(message, repeated, tag = "10")]
    pub saved_tenants: Vec<SavedTenant>,
    /// The auth version of the last mark.
    #[prost(uint64, tag = "11")]
    pub marked_auth_version: u64,
    /// The auth version of the mark that the run was approaching. If the two differ, the users at `revision` are unknown.
    #[prost(uint64, tag = "12")]
    pub next_auth_version: u64,
    /// In the series of a tenant, the version of its settings.
    #[prost(int64, tag = "13")]
    pub tenant_version: i64,
    /// In the series of a tenant, its record, see [`Position::record`]. A note has only the version. Version 0.6.0 wrote
    /// neither this field nor the following ones.
    #[prost(message, optional, tag = "14")]
    pub tenant: Option<Tenant>,
    /// In the series of a tenant, whether authentication was enabled outside the tenants. In that of etcd 3.4, which has
    /// no auth version, whether it was enabled at the last full backup.
    #[prost(bool, tag = "15")]
    pub is_cluster_protected: bool,
    #[prost(message, required, tag = "16")]
    pub sizes: Sizes,
    /// In a note, the size of the file before encryption.
    #[prost(uint64, tag = "17")]
    content_bytes: u64,
}

/// Records that the cluster had reached `revision` and `auth_version` at the time `unix_millis`.
#[derive(Copy, Clone, PartialEq, Message)]
pub struct Mark {
    #[prost(int64, tag = "1")]
    pub unix_millis: i64,
    #[prost(int64, tag = "2")]
    pub revision: i64,
    #[prost(uint64, tag = "3")]
    pub auth_version: u64,
}

impl Position {
    /// What identifies the cluster's history at this position.
    pub fn fingerprint(&self) -> Option<Fingerprint> {
        Fingerprint::from_bytes(&self.fingerprint)
    }

    /// Moves the position to the state that `fingerprint` describes.
    pub fn set_fingerprint(&mut self, fingerprint: &Fingerprint) {
        (self.cluster_id, self.revision) = (fingerprint.cluster_id, fingerprint.revision);
        self.fingerprint = fingerprint.to_bytes();
    }

    /// The tenant as it was with these keys and users. `None` if the run was still approaching another version of it.
    pub fn record(&self) -> Option<&Tenant> {
        self.tenant.as_ref().filter(|tenant| tenant.version == self.tenant_version)
    }

    /// The note of an encrypted file, which anybody can read. The samples are keys of the cluster, so they are left
    /// out. Then only a hash of this very revision identifies the history; without one, the note has no fingerprint.
    pub fn to_note(&self, content_bytes: u64) -> Vec<u8> {
        let has_hash =
            |it: &Fingerprint| it.summary.is_some_and(|sum| sum.revision == it.revision && sum.hash.is_some());
        let fingerprint = self.fingerprint().filter(has_hash).map(|mut fingerprint| {
            fingerprint.samples.clear();
            fingerprint.to_bytes()
        });
        let tenant = self.tenant.as_ref().map(|tenant| Tenant { version: tenant.version, ..Tenant::default() });
        Self { fingerprint: fingerprint.unwrap_or_default(), tenant, content_bytes, ..self.clone() }.encode_to_vec()
    }

    /// Reads the position after the file of changes `entry`. Of an encrypted file, this is its
    /// [note](Self::to_note), which needs no private key.
    pub fn read(place: &Place, entry: &Entry) -> Result<Self> {
        Self::try_read(place, entry).map_err(Unreadable::into_error)
    }

    /// Like [`Position::read`], but tells a damaged file from one that could not be fetched.
    pub(crate) fn try_read(place: &Place, entry: &Entry) -> Result<Self, Unreadable> {
        let Some(envelope) = place.envelope(entry).map_err(Unreadable::Failed)? else {
            return Ok(Changes::try_read(place, entry)?.position);
        };
        let noted = Self::decode(&envelope.note[..]).ok().filter(|it| it.revision == entry.revision());
        let noted = noted.unwrap_or_default();
        if envelope.content_bytes < noted.content_bytes {
            let context = format!("could not read {} in {place}", entry.name());
            return Err(Unreadable::damaged("it is cut short").context(context));
        }
        Ok(Self { content_bytes: 0, ..noted })
    }
}

impl Changes {
    /// Creates an empty set of changes that continues from `position`.
    pub fn after(position: Position) -> Self {
        Self { format: FORMAT, earlier_auth_version: position.marked_auth_version, position, ..Self::default() }
    }

    /// Records which tenants the cluster has.
    pub fn set_roster(&mut self, roster: Option<Roster>) {
        let mut saved: Vec<_> = roster.iter().flat_map(|roster| roster.at(None)).map(TenantRecord::saved).collect();
        saved.shuffle(&mut rand::rng());
        saved.truncate(NOTED_TENANTS_MAX);
        self.position.saved_tenants = saved;
        self.encoded_roster = roster.map(|roster| roster.encode_to_vec().into());
    }

    /// Which tenants the cluster had, if the run has followed them.
    pub fn roster(&self) -> Result<Option<Roster>> {
        self.encoded_roster.clone().map(Roster::decode).transpose().context("the list of tenants is damaged")
    }

    /// Encodes and compresses the changes. Returns the content of the file.
    pub fn pack(&self) -> std::io::Result<Vec<u8>> {
        pack(self)
    }

    /// Reads the file `entry` from `place`. Fails if the file is damaged, has an unknown format, or does not end at the
    /// revision in its name.
    pub fn read(place: &Place, entry: &Entry) -> Result<Self> {
        Self::try_read(place, entry).map_err(Unreadable::into_error)
    }

    /// Like [`Changes::read`], but tells a damaged file from one that could not be fetched.
    pub(crate) fn try_read(place: &Place, entry: &Entry) -> Result<Self, Unreadable> {
        let mut packed = Vec::new();
        let read = place.read(&entry.name(), &mut |piece| packed.write_all(piece));
        let read = read.and_then(|()| Self::from_packed(&packed, entry).map_err(Unreadable::Damaged));
        read.map_err(|error| error.context(format!("could not read {} in {place}", entry.name())))
    }

    /// Decodes the content of the file `entry`, as [`Changes::read`] does.
    pub fn from_packed(packed: &[u8], entry: &Entry) -> Result<Self> {
        // A file has whole revisions, so it has no fixed bound. Its events need its size once more when decoded.
        static BYTES_MAX: LazyLock<u64> = LazyLock::new(|| machine::memory_bytes() / 2);
        let bytes = unpack(packed, *BYTES_MAX)?;
        let changes = Self::decode(bytes::Bytes::from(bytes)).context("it is damaged")?;
        let is_known = matches!(changes.format, 1..=FORMAT);
        require!(is_known, FailedPrecondition, "it has format {}: use a later version of Daymark", changes.format);
        require!(
            changes.position.revision == entry.revision(),
            Corrupt,
            "it ends at revision {}",
            changes.position.revision
        );
        Ok(changes)
    }
}

/// Encodes and compresses the content of a file.
pub fn pack(message: &impl Message) -> std::io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(&message.encode_to_vec())?;
    encoder.finish()
}

/// Decompresses a file. Fails if the result is larger than `bytes_max`, because gzip expands up to a thousand times.
pub fn unpack(packed: &[u8], bytes_max: u64) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    GzDecoder::new(packed).take(bytes_max + 1).read_to_end(&mut bytes).or_fail(ErrorKind::Corrupt, "it is damaged")?;
    require!(
        bytes.len() as u64 <= bytes_max,
        FailedPrecondition,
        "it unpacks to more than {bytes_max} bytes: use a machine with more memory"
    );
    Ok(bytes)
}
