//! The file format of bbolt, etcd's database. Daymark does not keep its own data in this format. The server uses this
//! module to save and restore snapshot files that etcd's tools understand.
//!
//! A file consists of named buckets, whose content the caller chooses. Each bucket is a B+ tree of pages with sorted
//! key-value pairs. [`BboltWriter`] writes such a file, [`BboltReader`] reads one, and [`Sorter`] sorts records that do
//! not fit into memory. The table shows the layout of every page, and then the content by page number:
//!
//! ```text
//! page    = id u64, flags u16, count u16, overflow u32, content; 4096 bytes, times 1 + overflow
//! 0, 1    meta: magic, version, page size, flags (u32 each), root bucket (page u64, sequence u64),
//!         free list page u64, pages u64, transaction u64, FNV-1a of these
//! 2       free list, empty
//! 3..     leaf:   flags, distance to key, key length, value length (u32 each); then keys and values
//!         branch: distance to key u32, key length u32, page u64; then keys
//! ```
//! All numbers are little-endian. The root bucket maps the name of every other bucket to that bucket's root page and
//! sequence (a counter that bbolt keeps for each bucket).

mod reader;
mod sorter;
mod writer;

pub use reader::{BboltReader, Bucket};
pub use sorter::{Key, Record, SortKey, Sorted, Sorter};
pub use writer::{BboltWriter, BucketWriter, Extent};

/// The page size of the files that [`BboltWriter`] writes. [`BboltReader`] accepts other sizes, too.
pub const PAGE_BYTES: usize = 4096;

const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;

const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
/// Flag of a leaf element whose value is a bucket.
const IS_BUCKET: u32 = 0x01;

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;

fn fnv_1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}
