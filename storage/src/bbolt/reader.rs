//! Reads a file in the format of bbolt, etcd's database. The file consists of named buckets, and each bucket is a B+
//! tree of pages with sorted key-value pairs. The server uses this module to restore or inspect an etcd snapshot file.
//!
//! A file may be damaged or forged. So the reader checks every length and page number before use, and checks the order
//! of the keys. A scan visits no page twice, and the size of a read is bounded. Pages that no bucket uses are ignored.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::codec::{u32_at, u64_at};
use crate::disk::{Disk, DiskFile, OpenMode};
use crate::error::{Result, StorageError};

use super::{BRANCH, ELEMENT_BYTES, HEADER_BYTES, IS_BUCKET, LEAF, MAGIC, META, VERSION, fnv_1a};

/// Maximum size of a page with its overflow pages. By default, etcd's values are below 2 MiB.
const PAGE_BYTES_MAX: u64 = 256 << 20;
/// Valid page sizes.
const PAGE_SIZES: std::ops::RangeInclusive<u32> = 512..=65_536;
/// Maximum depth of a tree. Even with only two elements per branch no file has such a depth.
const LEVELS_MAX: usize = 64;
/// Maximum number of buckets; etcd has about a dozen. Buckets of a forged file can share their pages, so each may cost
/// a scan of the whole file.
const BUCKETS_MAX: usize = 256;
const META_BYTES: usize = 64;

/// The callback of a scan. The callback receives the key and the value of each pair, and can end the scan with an
/// error.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> Result<()> + 'a;

/// Like [`Visit`], with the flags of the element.
type VisitElement<'a> = dyn FnMut(u32, &[u8], &[u8]) -> Result<()> + 'a;

/// A bbolt file that is open for reading.
pub struct BboltReader {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    page_bytes: u64,
    /// Number of pages.
    pages: u64,
    /// The page number of the root bucket, which lists all other buckets.
    root: u64,
    transaction: u64,
}

/// A handle of a top-level bucket, as [`BboltReader::buckets`] returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bucket {
    pub name: Vec<u8>,
    place: BucketRoot,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum BucketRoot {
    Page(u64),
    /// A small bucket is stored in its parent: the header and the elements of one leaf.
    Inline(Vec<u8>),
}

impl BboltReader {
    /// Opens the database in the first `length` bytes of the file at `path`. Later bytes, such as the checksum at the
    /// end of an etcd snapshot, are ignored. A database begins with two meta pages, each of which locates the list of
    /// buckets. The call fails if neither meta page is valid.
    pub fn open(disk: &dyn Disk, path: &Path, length: u64) -> Result<Self> {
        Self::of(disk.open(path, OpenMode::Read)?, path, length)
    }

    /// Like [`Self::open`], for a file that is open already. `path` names it in errors.
    pub fn of(file: Arc<dyn DiskFile>, path: &Path, length: u64) -> Result<Self> {
        let what = match read_meta(&file, path, 0, length)? {
            // The second meta page directly follows the first. Searching elsewhere could find a
            // value of a client that looks like one.
            Ok(first) => {
                return Ok(match read_meta(&file, path, first.page_bytes, length)? {
                    Ok(second) if second.transaction > first.transaction => second,
                    _ => first,
                });
            }
            Err(what) => what,
        };
        // Without the first meta page the page size is unknown.
        for at in (9..=16).map(|shift| 1_u64 << shift) {
            if let Ok(second) = read_meta(&file, path, at, length)?
                && second.page_bytes == at
            {
                return Ok(second);
            }
        }
        Err(refused(path, &what))
    }

    /// Returns the size of the database in bytes, without any unused space after its last page.
    pub fn byte_len(&self) -> u64 {
        self.pages * self.page_bytes
    }

    /// Returns the id of the transaction whose state this reader shows. If a program writes to the file meanwhile, what
    /// was read is valid only if a reader that is opened afterwards has the same id.
    pub fn transaction(&self) -> u64 {
        self.transaction
    }

    /// Returns all top-level buckets, ordered by name.
    pub fn buckets(&self) -> Result<Vec<Bucket>> {
        let mut buckets = Vec::new();
        self.walk(&BucketRoot::Page(self.root), None, &mut |flags, name, value| {
            if flags & IS_BUCKET == 0 {
                return Err(self.broken(self.root, "its root holds something that is no bucket"));
            }
            if buckets.len() == BUCKETS_MAX {
                return Err(self.broken(self.root, "it lists far more buckets than etcd has"));
            }
            let (head, inline) =
                value.split_at_checked(16).ok_or_else(|| self.broken(self.root, "a bucket has no header"))?;
            let place = match u64_at(head, 0) {
                0 => BucketRoot::Inline(inline.to_vec()),
                page => BucketRoot::Page(page),
            };
            buckets.push(Bucket { name: name.to_vec(), place });
            Ok(())
        })?;
        Ok(buckets)
    }

    /// Calls `visit` for all pairs of a bucket, in key order. Fails at a nested bucket, because etcd's files have none.
    pub fn for_each(&self, bucket: &Bucket, visit: &mut Visit<'_>) -> Result<()> {
        self.for_each_after(bucket, None, visit)
    }

    /// Like [`Self::for_each`], but skips the keys up to and including `after` without reading their pages.
    pub fn for_each_after(&self, bucket: &Bucket, after: Option<&[u8]>, visit: &mut Visit<'_>) -> Result<()> {
        self.walk(&bucket.place, after, &mut |flags, key, value| match flags & IS_BUCKET {
            0 => visit(key, value),
            _ => Err(self.broken(0, "a bucket inside a bucket, which etcd does not have")),
        })
    }

    /// Returns the greatest key of a bucket, or `None` if the bucket is empty. Reads only the pages on the path to that
    /// key.
    pub fn last_key(&self, bucket: &Bucket) -> Result<Option<Vec<u8>>> {
        let mut place = bucket.place.clone();
        for _ in 0..LEVELS_MAX {
            let BucketRoot::Page(id) = place else { break };
            let page = self.page(id)?;
            let Some((BRANCH, count @ 1..)) = page.head() else { break };
            let (below, _) = page.branch(count - 1).ok_or_else(|| self.broken(id, "an element leads out of it"))?;
            place = BucketRoot::Page(below);
        }
        let mut last = None;
        // If the last leaf is empty, the key is in an earlier one.
        for place in [&place, &bucket.place] {
            if last.is_none() {
                self.walk(place, None, &mut |_, key, _| {
                    last = Some(key.to_vec());
                    Ok(())
                })?;
            }
        }
        Ok(last)
    }

    fn walk(&self, place: &BucketRoot, after: Option<&[u8]>, visit: &mut VisitElement<'_>) -> Result<()> {
        let mut walk = Walk { reader: self, after, seen: Vec::new(), last_key: None };
        match place {
            BucketRoot::Page(page) => walk.tree(*page, visit),
            BucketRoot::Inline(bytes) => {
                let page = Page { id: 0, bytes: bytes.clone() };
                let (flags, _) = page.head().ok_or_else(|| self.broken(0, "a bucket in its parent is cut short"))?;
                if flags != LEAF {
                    return Err(self.broken(0, "a bucket in its parent is no leaf"));
                }
                walk.leaf(&page, visit)
            }
        }
    }

    /// Reads a page with its overflow pages.
    fn page(&self, id: u64) -> Result<Page> {
        if id < 2 || id >= self.pages {
            return Err(self.broken(id, "it does not exist"));
        }
        let mut bytes = vec![0; self.page_bytes as usize];
        self.read(id, &mut bytes, 0)?;
        if u64_at(&bytes, 0) != id {
            return Err(self.broken(id, "it calls itself another"));
        }
        let overflow = u64::from(u32_at(&bytes, 12));
        let length = (1 + overflow) * self.page_bytes;
        if id + overflow >= self.pages || length > PAGE_BYTES_MAX {
            return Err(self.broken(id, "it is larger than it can be"));
        }
        let first = bytes.len();
        bytes.resize(length as usize, 0);
        self.read(id, &mut bytes, first)?;
        Ok(Page { id, bytes })
    }

    /// Fills `bytes` from `from` on.
    fn read(&self, id: u64, bytes: &mut [u8], from: usize) -> Result<()> {
        let at = id * self.page_bytes + from as u64;
        if self.file.read_at(&mut bytes[from..], at)? < bytes.len() - from {
            return Err(self.broken(id, "the file ends in it"));
        }
        Ok(())
    }

    fn broken(&self, page: u64, what: &str) -> StorageError {
        StorageError::corrupt(&self.path, page.saturating_mul(self.page_bytes), format!("page {page}: {what}"))
    }
}

fn refused(path: &Path, what: &str) -> StorageError {
    let what = format!("it is no snapshot of etcd's form, or damaged: {what}");
    StorageError::Format { path: path.into(), what }
}

/// A reader for the meta page at `at`, or why it is not valid. A page that names more pages
/// than the file has is an error: the file was truncated, and the other meta page would lead to an older state.
fn read_meta(
    file: &Arc<dyn DiskFile>,
    path: &Path,
    at: u64,
    length: u64,
) -> Result<std::result::Result<BboltReader, String>> {
    let mut bytes = [0; HEADER_BYTES + META_BYTES];
    let count = file.read_at(&mut bytes, at)?;
    if count < bytes.len() || at + bytes.len() as u64 > length {
        return Ok(Err("it is too short".into()));
    }
    let meta = &bytes[HEADER_BYTES..];
    if u32_at(meta, 0) != MAGIC || u16_at(&bytes, 8) != META {
        return Ok(Err("it has no meta page".into()));
    }
    if fnv_1a(&meta[..56]) != u64_at(meta, 56) {
        return Ok(Err("its meta page has a wrong checksum".into()));
    }
    let (version, page_bytes) = (u32_at(meta, 4), u32_at(meta, 8));
    if version != VERSION || !page_bytes.is_power_of_two() || !PAGE_SIZES.contains(&page_bytes) {
        return Ok(Err(format!("version {version} with pages of {page_bytes} bytes is not known")));
    }
    let (page_bytes, root, pages) = (u64::from(page_bytes), u64_at(meta, 16), u64_at(meta, 40));
    if pages.checked_mul(page_bytes).is_none_or(|bytes| bytes > length) {
        let what = format!("it is cut short: {length} bytes of {pages} pages of {page_bytes}");
        return Err(refused(path, &what));
    }
    let transaction = u64_at(meta, 48);
    Ok(Ok(BboltReader { file: file.clone(), path: path.into(), page_bytes, pages, root, transaction }))
}

/// A page in memory.
struct Page {
    id: u64,
    bytes: Vec<u8>,
}

impl Page {
    /// Flags and number of elements; none if the page is too short for them.
    fn head(&self) -> Option<(u16, usize)> {
        if self.bytes.len() < HEADER_BYTES {
            return None;
        }
        let count = usize::from(u16_at(&self.bytes, 10));
        (HEADER_BYTES + count * ELEMENT_BYTES <= self.bytes.len()).then(|| (u16_at(&self.bytes, 8), count))
    }

    /// Flags, key and value of a leaf's element.
    fn leaf(&self, place: usize) -> Option<(u32, &[u8], &[u8])> {
        let element = HEADER_BYTES + place * ELEMENT_BYTES;
        let [flags, distance, key_len, value_len] = [0, 4, 8, 12].map(|at| u32_at(&self.bytes, element + at));
        let start = element.checked_add(distance as usize)?;
        let middle = start.checked_add(key_len as usize)?;
        let end = middle.checked_add(value_len as usize)?;
        Some((flags, self.bytes.get(start..middle)?, self.bytes.get(middle..end)?))
    }

    /// The child of a branch element, and the first key there.
    fn branch(&self, place: usize) -> Option<(u64, &[u8])> {
        let element = HEADER_BYTES + place * ELEMENT_BYTES;
        let start = element.checked_add(u32_at(&self.bytes, element) as usize)?;
        let end = start.checked_add(u32_at(&self.bytes, element + 4) as usize)?;
        Some((u64_at(&self.bytes, element + 8), self.bytes.get(start..end)?))
    }
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}

/// A scan of one tree, from left to right.
struct Walk<'a> {
    reader: &'a BboltReader,
    /// Only greater keys are visited.
    after: Option<&'a [u8]>,
    /// A bit for each page, set if it was visited.
    seen: Vec<u64>,
    last_key: Option<Vec<u8>>,
}

impl Walk<'_> {
    fn tree(&mut self, root: u64, visit: &mut VisitElement<'_>) -> Result<()> {
        // The branches from the root down, each with its next element.
        let mut path: Vec<(Page, usize)> = Vec::new();
        let mut next = Some(root);
        loop {
            if let Some(id) = next.take() {
                let page = self.visit_page(id)?;
                let (flags, count) =
                    page.head().ok_or_else(|| self.reader.broken(id, "it holds less than it counts"))?;
                match flags {
                    LEAF => self.leaf(&page, visit)?,
                    BRANCH if path.len() < LEVELS_MAX => {
                        // A child is skipped if the next one begins with a skipped key.
                        let is_skipped =
                            |next: &usize| page.branch(*next).is_some_and(|(_, key)| Some(key) <= self.after);
                        let skipped = (1..count).take_while(is_skipped).count();
                        path.push((page, skipped));
                    }
                    _ => return Err(self.reader.broken(id, "it is neither leaf nor branch, or too deep")),
                }
            }
            let Some((page, place)) = path.last_mut() else { return Ok(()) };
            if page.head().is_some_and(|(_, count)| *place < count) {
                let (below, _) =
                    page.branch(*place).ok_or_else(|| self.reader.broken(page.id, "an element leads out of it"))?;
                *place += 1;
                next = Some(below);
            } else {
                path.pop();
            }
        }
    }

    fn visit_page(&mut self, id: u64) -> Result<Page> {
        let page = self.reader.page(id)?;
        let overflow = (page.bytes.len() as u64 / self.reader.page_bytes).max(1);
        if self.seen.is_empty() {
            self.seen.resize(self.reader.pages.div_ceil(64) as usize, 0);
        }
        for number in id..id + overflow {
            let (word, bit) = ((number / 64) as usize, 1 << (number % 64));
            if self.seen[word] & bit != 0 {
                return Err(self.reader.broken(number, "two ways lead to it"));
            }
            self.seen[word] |= bit;
        }
        Ok(page)
    }

    fn leaf(&mut self, page: &Page, visit: &mut VisitElement<'_>) -> Result<()> {
        let broken = |what| self.reader.broken(page.id, what);
        let (_, count) = page.head().ok_or_else(|| broken("it holds less than it counts"))?;
        // Without this count, each of thousands of elements could yield the whole page.
        let mut bytes_left = page.bytes.len();
        for place in 0..count {
            let (flags, key, value) = page.leaf(place).ok_or_else(|| broken("an element leads out of it"))?;
            bytes_left =
                bytes_left.checked_sub(key.len() + value.len()).ok_or_else(|| broken("its elements overlap"))?;
            if self.last_key.as_ref().is_some_and(|last| &last[..] >= key) {
                return Err(broken("its keys are not in order"));
            }
            if Some(key) > self.after {
                visit(flags, key, value)?;
            }
            let last = self.last_key.get_or_insert_default();
            last.clear();
            last.extend_from_slice(key);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use daymark_test_support::cases;
    use proptest::prelude::*;

    use super::super::{BboltWriter, PAGE_BYTES};
    use super::*;
    use crate::sim_disk::SimDisk;

    type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

    fn file() -> &'static Path {
        Path::new("/data/snapshot")
    }

    fn disk_with(bytes: Vec<u8>) -> SimDisk {
        let disk = SimDisk::new(1);
        disk.create_dir_all(Path::new("/data")).unwrap();
        disk.set_content(file(), Some(bytes));
        disk
    }

    fn written(buckets: &BTreeMap<Vec<u8>, Pairs>) -> Vec<u8> {
        let fill = |mut writer: BboltWriter| {
            for (name, pairs) in buckets {
                let mut bucket = writer.bucket(name);
                pairs.iter().for_each(|(key, value)| bucket.put(key, value));
                bucket.finish();
            }
            writer.finish()
        };
        let (extent, _) = fill(BboltWriter::draft());
        fill(BboltWriter::new(extent)).1
    }

    fn read(bytes: Vec<u8>) -> Result<BTreeMap<Vec<u8>, Pairs>> {
        let length = bytes.len() as u64;
        let reader = BboltReader::open(&disk_with(bytes), file(), length)?;
        let mut found = BTreeMap::new();
        for bucket in reader.buckets()? {
            let mut pairs = Pairs::new();
            reader.for_each(&bucket, &mut |key, value| {
                pairs.insert(key.to_vec(), value.to_vec());
                Ok(())
            })?;
            found.insert(bucket.name, pairs);
        }
        Ok(found)
    }

    fn some_buckets() -> BTreeMap<Vec<u8>, Pairs> {
        let small: Pairs = (0..3000_u32).map(|n| (n.to_be_bytes().to_vec(), vec![n as u8; 40])).collect();
        let large = (0..5_u8).map(|n| (vec![n + 1; 30], vec![n; 5000 * usize::from(n)])).collect();
        [("small", small), ("large", large), ("empty", Pairs::new())].map(|(name, pairs)| (name.into(), pairs)).into()
    }

    #[test]
    fn files_are_read_back() {
        let buckets = some_buckets();
        assert!(read(written(&buckets)).unwrap() == buckets);
    }

    /// bbolt stores small buckets in the page of their parent.
    #[test]
    fn an_inline_bucket_is_read() {
        let disk = disk_with(Vec::new());
        let mut inline = vec![0; 16];
        inline.extend_from_slice(&[0; 8]);
        inline.extend_from_slice(&LEAF.to_le_bytes());
        inline.extend_from_slice(&1_u16.to_le_bytes());
        inline.extend_from_slice(&[0; 4]);
        for field in [0_u32, 16, 3, 5] {
            inline.extend_from_slice(&field.to_le_bytes());
        }
        inline.extend_from_slice(b"keyvalue");
        let reader = BboltReader {
            file: disk.open(file(), OpenMode::Read).unwrap(),
            path: file().into(),
            page_bytes: 4096,
            pages: 4,
            root: 3,
            transaction: 0,
        };
        let read_inline = |inline: &[u8]| {
            let bucket = Bucket { name: b"b".to_vec(), place: BucketRoot::Inline(inline[16..].to_vec()) };
            let mut pairs = Vec::new();
            reader
                .for_each(&bucket, &mut |key, value| {
                    pairs.push((key.to_vec(), value.to_vec()));
                    Ok(())
                })
                .map(|()| pairs)
        };
        assert_eq!(read_inline(&inline).unwrap(), [(b"key".to_vec(), b"value".to_vec())]);
        for length in 16..inline.len() {
            read_inline(&inline[..length]).unwrap_err();
        }
    }

    /// Changes numbers of a meta page, and its checksum.
    fn forge(page: &mut [u8], numbers: &[(usize, u64)]) {
        let meta = &mut page[HEADER_BYTES..][..META_BYTES];
        for (at, number) in numbers {
            meta[*at..][..8].copy_from_slice(&number.to_le_bytes());
        }
        let sum = fnv_1a(&meta[..56]);
        meta[56..].copy_from_slice(&sum.to_le_bytes());
    }

    /// Otherwise a client that may put one key could choose the whole restored state.
    #[test]
    fn a_value_that_looks_like_a_meta_page_is_a_value() {
        let pairs = Pairs::from([(b"key".to_vec(), vec![0; 200_000])]);
        let mut bytes = written(&BTreeMap::from([(b"bucket".to_vec(), pairs)]));
        let mut forged = bytes[..PAGE_BYTES].to_vec();
        forge(&mut forged, &[(16, 2), (48, u64::MAX)]);
        // The place of the second meta page in a file with pages of 64 KiB.
        bytes[1 << 16..][..PAGE_BYTES].copy_from_slice(&forged);
        let found = read(bytes).unwrap();
        let value = &found[&b"bucket"[..]][&b"key"[..]];
        assert!(value.windows(PAGE_BYTES).any(|part| part == forged));
    }

    #[test]
    fn the_newest_valid_meta_page_is_used() {
        let whole = written(&some_buckets());
        for damaged in [0, 1] {
            let mut bytes = whole.clone();
            bytes[damaged * PAGE_BYTES + HEADER_BYTES + 20] ^= 1;
            assert!(read(bytes).is_ok(), "meta page {damaged} alone is damaged");
        }
        let mut bytes = whole.clone();
        bytes[HEADER_BYTES + 20] ^= 1;
        bytes[PAGE_BYTES + HEADER_BYTES + 20] ^= 1;
        assert!(matches!(read(bytes), Err(StorageError::Format { .. })));
        for length in [0, 10, PAGE_BYTES, whole.len() - PAGE_BYTES, whole.len() - 1] {
            assert!(matches!(read(whole[..length].to_vec()), Err(StorageError::Format { .. })), "{length}");
        }
        let mut bytes = whole.clone();
        forge(&mut bytes[PAGE_BYTES..], &[(40, (whole.len() / PAGE_BYTES) as u64 + 1)]);
        assert!(matches!(read(bytes), Err(StorageError::Format { .. })), "the file is too short for its newest state");
    }

    /// Otherwise the reader would never end.
    #[test]
    fn a_cycle_of_pages_is_an_error() {
        let whole = written(&some_buckets());
        let root = u64_at(&whole, PAGE_BYTES + HEADER_BYTES + 16);
        let mut cycles = 0;
        for page in 3..whole.len() / PAGE_BYTES {
            let at = page * PAGE_BYTES;
            if u64_at(&whole, at) == page as u64 && u16_at(&whole, at + 8) == BRANCH {
                let mut bytes = whole.clone();
                bytes[at + HEADER_BYTES + 8..][..8].copy_from_slice(&(page as u64).to_le_bytes());
                let error = read(bytes).unwrap_err();
                assert!(error.to_string().contains("two ways lead to it"), "{error}");
                cycles += 1;
            }
        }
        assert!(cycles > 0 && root > 0);
    }

    proptest! {
        #![proptest_config(cases!(300))]

        /// The reader neither panics nor loops, whatever a file contains.
        #[test]
        fn damage_never_panics(places in prop::collection::vec((0..1_000_000_usize, any::<u8>()), 1..30), headers: bool) {
            let mut bytes = SHARED.with(Clone::clone);
            for (place, byte) in places {
                // Half of the cases damage only the headers of pages.
                let at = if headers { place % (bytes.len() / PAGE_BYTES) * PAGE_BYTES + place % 64 } else { place % bytes.len() };
                bytes[at] = byte;
            }
            // Valid checksums, so that the reader goes on to the other pages.
            for page in 0..2 {
                let meta = page * PAGE_BYTES + HEADER_BYTES;
                let sum = fnv_1a(&bytes[meta..meta + 56]);
                bytes[meta + 56..meta + 64].copy_from_slice(&sum.to_le_bytes());
            }
            let _ = read(bytes);
        }
    }

    thread_local! {
        static SHARED: Vec<u8> = written(&some_buckets());
    }
}
