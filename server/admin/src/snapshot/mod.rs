//! Downloads and joins snapshot files in etcd's format, which `docs/formats/etcd-snapshot.md` describes.

mod download;
mod join;
mod newest;

pub use daymark_etcd_files::{Change, Checksum, EtcdFile, Integrity, Numbering, hex};
pub use download::{PieceWriter, TemporaryFile, download, receive};
pub use join::{Joined, is_joined, join_for_proxy};
pub(crate) use newest::{NewestChanges, current_keys};
