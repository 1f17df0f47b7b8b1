//! Downloads, reads and joins snapshot files in etcd's format, which `docs/formats/etcd-snapshot.md` describes.

mod download;
mod join;
mod newest;
mod reader;

pub use download::{PieceWriter, TemporaryFile, download, receive};
pub use join::{Joined, join_for_proxy};
pub(crate) use newest::NewestChanges;
pub use reader::{Change, Checksum, EtcdFile, Integrity, hex};

/// The revision at which a restored cluster continues.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Numbering {
    /// Continue at the revision of the last restored change, and keep the history.
    Keep,
    /// Continue at the revision of the last restored change plus this number. All earlier revisions count as compacted.
    RaiseBy(i64),
    /// Continue at this revision, or at the revision after the last restored change if that is higher. All earlier
    /// revisions count as compacted.
    RaiseTo(i64),
}

impl Numbering {
    /// By how much `revision` is raised.
    pub fn bump(self, revision: i64) -> i64 {
        match self {
            Self::Keep => 0,
            Self::RaiseBy(bump) => bump,
            Self::RaiseTo(raised) => (raised - revision).max(1),
        }
    }
}
