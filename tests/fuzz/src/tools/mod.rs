//! The source files of `daymark-tools` that read backups and snapshots. That crate needs RocksDB, which the build for
//! fuzzing must not compile again. So the files are compiled here as they are, with stand-ins for the place of the
//! backups and for the terminal.
#![allow(dead_code, reason = "the harnesses use only the parsers of these files")]

macro_rules! errln {
    ($($message:tt)+) => { eprintln!($($message)+) };
}

#[path = "../../../../server/tools/src/backup/catalog.rs"]
pub mod catalog;
#[path = "../../../../server/tools/src/backup/changes.rs"]
pub mod changes;
pub mod place;
#[path = "../../../../server/tools/src/etcd_snapshot/reader.rs"]
pub mod reader;
#[path = "../../../../server/tools/src/backup/roster.rs"]
pub mod roster;

use daymark_state::snapshot_writer as writer;

pub mod source {
    pub const ANY_KEY: bytes::Bytes = bytes::Bytes::from_static(&[0]);
}

mod progress {
    pub struct Progress;

    impl Progress {
        pub fn begin(_step: &str, _bytes: u64) -> Self {
            Self
        }

        pub fn add(&self, _bytes: u64) {}
    }
}
