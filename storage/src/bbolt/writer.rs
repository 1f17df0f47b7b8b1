//! Produces a file in the format of bbolt, etcd's database, so that the server can stream an etcd snapshot to a client.
//! The file consists of named buckets, and each bucket is a B+ tree of pages with sorted key-value pairs. The bytes
//! come out from front to back, and only one page for each level of a tree is in memory. The caller takes the finished
//! pages and sends or stores them; this module does no I/O.
//!
//! The file begins with two meta pages. They contain the page number of the *root*, the top page of the list of
//! buckets. But the root is written last. So the caller supplies all data twice: first to a *draft*, which only counts
//! pages, and then to the real writer.

use std::collections::BTreeMap;

use super::{BRANCH, ELEMENT_BYTES, HEADER_BYTES, IS_BUCKET, LEAF, MAGIC, META, PAGE_BYTES, VERSION, fnv_1a};

/// Maximum number of elements in a page. Counts have 16 bits, and some readers treat the greatest one as a marker.
const ELEMENTS_MAX: usize = 0xfffe;
/// Minimum number of elements in a branch. With one element per branch, the levels would never end.
const BRANCH_ELEMENTS_MIN: usize = 2;
/// A page is closed only if at most 1/`FREE_SPACE_DIVISOR` of it stays free. Otherwise it grows by overflow pages.
const FREE_SPACE_DIVISOR: usize = 8;

const FREE_LIST: u16 = 0x10;
const FREE_LIST_PAGE: u64 = 2;
const FIRST_PAGE: u64 = 3;

/// The result of a draft: the page number of the root and the number of pages. The real writer needs both for the meta
/// pages.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Extent {
    root: u64,
    pages: u64,
}

impl Extent {
    /// Returns the length of the file in bytes.
    pub fn byte_len(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// Returns the first two pages of the file.
    pub fn meta_pages(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(FIRST_PAGE as usize * PAGE_BYTES);
        for page in 0..2 {
            put_header(&mut bytes, page, META, 0, 0);
            put_meta(&mut bytes, self.root, self.pages, page);
            bytes.resize((page as usize + 1) * PAGE_BYTES, 0);
        }
        bytes
    }
}

/// Writes one bbolt file, bucket by bucket. As a draft it only counts the pages.
pub struct BboltWriter {
    is_draft: bool,
    /// The number of the next page.
    next_page: u64,
    /// Complete pages that were not taken yet.
    finished: Vec<u8>,
    roots: BTreeMap<Vec<u8>, u64>,
}

impl BboltWriter {
    /// Begins a draft. It produces no bytes; [`BboltWriter::finish`] returns the [`Extent`] of the file.
    pub fn draft() -> Self {
        Self { is_draft: true, next_page: FIRST_PAGE, finished: Vec::new(), roots: BTreeMap::new() }
    }

    /// Begins the real file, with the `extent` that its draft has returned. The caller must add the same buckets and
    /// pairs as to the draft.
    pub fn new(extent: Extent) -> Self {
        let mut finished = extent.meta_pages();
        put_header(&mut finished, FREE_LIST_PAGE, FREE_LIST, 0, 0);
        finished.resize(FIRST_PAGE as usize * PAGE_BYTES, 0);
        Self { is_draft: false, finished, ..Self::draft() }
    }

    /// Begins a file without a draft. In the end, the caller overwrites its beginning with [`Extent::meta_pages`].
    pub fn without_draft() -> Self {
        Self::new(Extent { root: 0, pages: 0 })
    }

    /// Begins a top-level bucket. Panics if a bucket with this name was written before.
    pub fn bucket(&mut self, name: &[u8]) -> BucketWriter<'_> {
        assert!(!self.roots.contains_key(name), "a bucket is written once");
        BucketWriter { tree: Tree::new(self, 0), name: name.to_vec() }
    }

    /// Completes the file. Returns its extent, and all bytes of the file that [`BucketWriter::take_finished`] has not
    /// returned yet.
    pub fn finish(mut self) -> (Extent, Vec<u8>) {
        let roots = std::mem::take(&mut self.roots);
        let mut tree = Tree::new(&mut self, IS_BUCKET);
        for (name, root) in &roots {
            let mut bucket = [0; 16];
            bucket[..8].copy_from_slice(&root.to_le_bytes());
            tree.put(name, &bucket, bucket.len());
        }
        let root = tree.finish();
        (Extent { root, pages: self.next_page }, self.finished)
    }

    /// Completes a page; returns its number.
    fn add(&mut self, page: &Page, flags: u16) -> u64 {
        let id = self.next_page;
        self.next_page += page.pages() as u64;
        if !self.is_draft {
            page.encode(id, flags, &mut self.finished);
        }
        id
    }
}

/// Adds key-value pairs to one bucket. The bucket becomes part of the file with [`BucketWriter::finish`].
pub struct BucketWriter<'a> {
    tree: Tree<'a>,
    name: Vec<u8>,
}

impl BucketWriter<'_> {
    /// Adds a key-value pair. The key must not be empty, and must be greater than all previous keys of the bucket.
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        self.tree.put(key, value, value.len());
    }

    /// Like [`BucketWriter::put`], but takes only the length of the value. Panics unless the bucket belongs to a draft.
    pub fn count(&mut self, key: &[u8], value_len: usize) {
        assert!(self.is_draft(), "a file needs its values");
        self.tree.put(key, b"", value_len);
    }

    /// Whether this bucket belongs to a draft.
    pub fn is_draft(&self) -> bool {
        self.tree.out.is_draft
    }

    /// The most bytes that [`BucketWriter::take_finished`] would return now.
    pub fn finished_bytes(&self) -> usize {
        self.tree.out.finished.len()
    }

    /// Removes and returns the next bytes of the file: as many whole units of `unit_bytes` as are finished.
    pub fn take_finished(&mut self, unit_bytes: usize) -> Vec<u8> {
        let finished = &mut self.tree.out.finished;
        let whole = finished.len() - finished.len() % unit_bytes;
        // The caller probably takes as much the next time, and a buffer that grows is copied.
        let mut rest = Vec::with_capacity(whole + unit_bytes);
        rest.extend_from_slice(&finished[whole..]);
        finished.truncate(whole);
        std::mem::replace(finished, rest)
    }

    /// Completes the bucket and adds it to the file's list of buckets.
    pub fn finish(mut self) {
        let root = self.tree.finish();
        self.tree.out.roots.insert(std::mem::take(&mut self.name), root);
    }
}

/// A B+ tree that grows at its right end. The first key of a complete page goes to the level above.
struct Tree<'a> {
    out: &'a mut BboltWriter,
    /// Flags of every leaf element.
    flags: u32,
    leaf: Page,
    /// The open page of each level from above the leaves up to the root.
    branches: Vec<Page>,
    last_key: Vec<u8>,
}

impl<'a> Tree<'a> {
    fn new(out: &'a mut BboltWriter, flags: u32) -> Self {
        Self { out, flags, leaf: Page::default(), branches: Vec::new(), last_key: Vec::new() }
    }

    /// Adds a pair. A draft may omit the value, but not its length.
    fn put(&mut self, key: &[u8], value: &[u8], value_len: usize) {
        assert!(!key.is_empty() && key > &self.last_key[..], "keys of a bucket ascend");
        self.last_key.clear();
        self.last_key.extend_from_slice(key);
        if self.leaf.is_full_for(key.len() + value_len, 1) {
            let id = self.out.add(&self.leaf, LEAF);
            let first = self.leaf.take_first_key();
            self.put_branch(0, &first, id);
        }
        self.leaf.push(Element::Leaf { flags: self.flags, value_len: value_len as u32 }, key, value);
        self.leaf.left_out_bytes += value_len - value.len();
    }

    fn put_branch(&mut self, level: usize, first_key: &[u8], page: u64) {
        if level == self.branches.len() {
            self.branches.push(Page::default());
        }
        if self.branches[level].is_full_for(first_key.len(), BRANCH_ELEMENTS_MIN) {
            let id = self.out.add(&self.branches[level], BRANCH);
            let first = self.branches[level].take_first_key();
            self.put_branch(level + 1, &first, id);
        }
        self.branches[level].push(Element::Branch { page }, first_key, b"");
    }

    /// Completes the open page of each level; returns the root.
    fn finish(&mut self) -> u64 {
        let mut id = self.out.add(&self.leaf, LEAF);
        let mut first = self.leaf.take_first_key();
        let mut level = 0;
        while level < self.branches.len() {
            self.put_branch(level, &first, id);
            let page = &mut self.branches[level];
            id = self.out.add(page, BRANCH);
            first = page.take_first_key();
            level += 1;
        }
        id
    }
}

/// The element of a key.
enum Element {
    Leaf { flags: u32, value_len: u32 },
    Branch { page: u64 },
}

/// A page that is being written.
#[derive(Default)]
struct Page {
    /// Each element with the length of its key and the offset of the key in `data`.
    elements: Vec<(Element, u32, u32)>,
    /// Keys, each followed by its value.
    data: Vec<u8>,
    /// Bytes of values that a draft has omitted.
    left_out_bytes: usize,
}

impl Page {
    /// Whether another element begins a new page. The first `least` elements always fit. A page with much free space
    /// overflows instead, because values of 2 KiB would leave half of the file empty.
    fn is_full_for(&self, bytes: usize, least: usize) -> bool {
        let (filled, size) = (self.filled_bytes(), self.pages() * PAGE_BYTES);
        let is_full = filled + ELEMENT_BYTES + bytes > size && size - filled <= size / FREE_SPACE_DIVISOR;
        self.elements.len() >= least && (is_full || self.elements.len() == ELEMENTS_MAX)
    }

    fn filled_bytes(&self) -> usize {
        HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.data.len() + self.left_out_bytes
    }

    /// Number of file pages, including overflow pages.
    fn pages(&self) -> usize {
        self.filled_bytes().div_ceil(PAGE_BYTES)
    }

    fn push(&mut self, element: Element, key: &[u8], value: &[u8]) {
        self.elements.push((element, key.len() as u32, self.data.len() as u32));
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
    }

    /// Empties the page and returns its first key.
    fn take_first_key(&mut self) -> Vec<u8> {
        let first = self.elements.first().map_or(0, |(_, key_len, _)| *key_len as usize);
        let key = self.data[..first].to_vec();
        self.elements.clear();
        self.data.clear();
        self.data.shrink_to(2 * PAGE_BYTES);
        self.left_out_bytes = 0;
        key
    }

    fn encode(&self, id: u64, flags: u16, out: &mut Vec<u8>) {
        let start = out.len();
        let heads = self.elements.len() * ELEMENT_BYTES;
        let pages = self.pages();
        put_header(out, id, flags, self.elements.len() as u16, pages as u32 - 1);
        for (place, (element, key_len, key_at)) in self.elements.iter().enumerate() {
            // Distance from the element to its key.
            let distance = (heads - place * ELEMENT_BYTES) as u32 + key_at;
            match element {
                Element::Leaf { flags, value_len } => {
                    for field in [*flags, distance, *key_len, *value_len] {
                        out.extend_from_slice(&field.to_le_bytes());
                    }
                }
                Element::Branch { page } => {
                    out.extend_from_slice(&distance.to_le_bytes());
                    out.extend_from_slice(&key_len.to_le_bytes());
                    out.extend_from_slice(&page.to_le_bytes());
                }
            }
        }
        out.extend_from_slice(&self.data);
        out.resize(start + pages * PAGE_BYTES, 0);
    }
}

fn put_header(out: &mut Vec<u8>, id: u64, flags: u16, count: u16, overflow: u32) {
    out.extend_from_slice(&id.to_le_bytes());
    out.extend_from_slice(&flags.to_le_bytes());
    out.extend_from_slice(&count.to_le_bytes());
    out.extend_from_slice(&overflow.to_le_bytes());
}

fn put_meta(out: &mut Vec<u8>, root: u64, pages: u64, transaction: u64) {
    let start = out.len();
    for field in [MAGIC, VERSION, PAGE_BYTES as u32, 0] {
        out.extend_from_slice(&field.to_le_bytes());
    }
    for field in [root, 0, FREE_LIST_PAGE, pages, transaction] {
        out.extend_from_slice(&field.to_le_bytes());
    }
    let checksum = fnv_1a(&out[start..]);
    out.extend_from_slice(&checksum.to_le_bytes());
}

#[cfg(test)]
mod tests {
    use daymark_test_support::cases;
    use proptest::prelude::*;

    use super::*;

    type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

    fn number(bytes: &[u8], at: usize, length: usize) -> u64 {
        bytes[at..at + length].iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    /// Reads a tree from its root on, and checks the ids of pages and the order of keys.
    fn read_tree(file: &[u8], page: u64, pages_seen: &mut Vec<u64>) -> Vec<(u32, Vec<u8>, Vec<u8>)> {
        let at = page as usize * PAGE_BYTES;
        let (id, flags, count) = (number(file, at, 8), number(file, at + 8, 2), number(file, at + 10, 2));
        assert_eq!(id, page);
        pages_seen.extend(page..=page + number(file, at + 12, 4));
        let mut pairs = Vec::new();
        for place in 0..count as usize {
            let element = at + HEADER_BYTES + place * ELEMENT_BYTES;
            let field = |n: usize| number(file, element + 4 * n, 4) as usize;
            if flags == u64::from(LEAF) {
                let key_at = element + field(1);
                let (key, value) = file[key_at..][..field(2) + field(3)].split_at(field(2));
                pairs.push((field(0) as u32, key.to_vec(), value.to_vec()));
            } else {
                assert_eq!(flags, u64::from(BRANCH));
                let key = &file[element + field(0)..][..field(1)];
                let below = read_tree(file, number(file, element + 8, 8), pages_seen);
                assert_eq!(below[0].1, key, "a branch knows the first key below");
                pairs.extend(below);
            }
        }
        assert!(pairs.is_sorted_by(|a, b| a.1 < b.1));
        pairs
    }

    fn read_file(file: &[u8]) -> BTreeMap<Vec<u8>, Pairs> {
        let mut pages_seen = vec![0, 1, 2];
        for page in [0, 1] {
            let meta = &file[page * PAGE_BYTES + HEADER_BYTES..][..64];
            assert_eq!(number(meta, 0, 4), u64::from(MAGIC));
            assert_eq!(number(meta, 40, 8) as usize * PAGE_BYTES, file.len());
            assert_eq!((number(meta, 48, 8), number(meta, 56, 8)), (page as u64, fnv_1a(&meta[..56])));
        }
        let root = number(file, PAGE_BYTES + HEADER_BYTES + 16, 8);
        let mut buckets = BTreeMap::new();
        for (flags, name, bucket) in read_tree(file, root, &mut pages_seen) {
            assert_eq!((flags, bucket.len(), number(&bucket, 8, 8)), (IS_BUCKET, 16, 0));
            let pairs = read_tree(file, number(&bucket, 0, 8), &mut pages_seen);
            assert!(pairs.iter().all(|(flags, _, _)| *flags == 0));
            buckets.insert(name, pairs.into_iter().map(|(_, key, value)| (key, value)).collect());
        }
        pages_seen.sort_unstable();
        assert_eq!(pages_seen, (0..(file.len() / PAGE_BYTES) as u64).collect::<Vec<_>>(), "each page is used once");
        buckets
    }

    fn written(buckets: &BTreeMap<Vec<u8>, Pairs>) -> Vec<u8> {
        let mut draft = BboltWriter::draft();
        // Not in the order of names.
        for (name, pairs) in buckets.iter().rev() {
            let mut bucket = draft.bucket(name);
            pairs.iter().for_each(|(key, value)| bucket.count(key, value.len()));
            assert_eq!(bucket.finished_bytes(), 0);
            bucket.finish();
        }
        let (extent, _) = draft.finish();
        let (mut writer, mut bytes) = (BboltWriter::new(extent), Vec::new());
        for (name, pairs) in buckets.iter().rev() {
            let mut bucket = writer.bucket(name);
            for (key, value) in pairs {
                bucket.put(key, value);
                if bucket.finished_bytes() > 10 * PAGE_BYTES {
                    bytes.extend(bucket.take_finished(3 * PAGE_BYTES));
                }
            }
            bucket.finish();
        }
        let (written, rest) = writer.finish();
        bytes.extend(rest);
        assert_eq!((written, extent.byte_len()), (extent, bytes.len() as u64));
        bytes
    }

    #[test]
    fn three_levels_and_large_values_are_read_back() {
        let small: Pairs = (0..20_000_u32).map(|n| (n.to_be_bytes().to_vec(), vec![n as u8; 40])).collect();
        let large = (0..9_u8).map(|n| (vec![n + 1; 3000], vec![n; 1000 * usize::from(n) * usize::from(n)])).collect();
        let full = (0..300_u16).map(|n| (n.to_be_bytes().to_vec(), vec![1; PAGE_BYTES - 34])).collect();
        let buckets = [("small", small), ("large", large), ("full", full), ("empty", Pairs::new())];
        let buckets = buckets.map(|(name, pairs)| (name.as_bytes().to_vec(), pairs)).into();
        assert!(read_file(&written(&buckets)) == buckets);
    }

    #[test]
    fn values_of_any_size_fill_their_pages() {
        for value_bytes in [100, 1_400, 2_050, 4_100, 9_000] {
            let pairs: Pairs = (1..=500_u16).map(|key| (key.to_be_bytes().to_vec(), vec![7; value_bytes])).collect();
            let buckets = BTreeMap::from([(b"key".to_vec(), pairs)]);
            let file = written(&buckets);
            assert_eq!(read_file(&file), buckets);
            let needed = 500 * (ELEMENT_BYTES + 2 + value_bytes);
            assert!(file.len() < needed * 6 / 5 + 8 * PAGE_BYTES, "{value_bytes}: {} bytes", file.len());
        }
    }

    proptest! {
        // Each case writes up to a megabyte.
        #![proptest_config(cases!(12))]

        #[test]
        fn any_pairs_are_read_back(sizes in prop::collection::vec((1..9000_usize, 0..20_000_usize), 0..40)) {
            let pair = |(n, (key, value)): (usize, &(usize, usize))| {
                ([&(n as u16).to_be_bytes()[..], &vec![7; *key]].concat(), vec![n as u8; *value])
            };
            let pairs: Pairs = sizes.iter().enumerate().map(pair).collect();
            let buckets = BTreeMap::from([(b"only".to_vec(), pairs)]);
            prop_assert!(read_file(&written(&buckets)) == buckets);
        }

        #[test]
        fn any_number_of_pairs_is_read_back(count in 0..3000_u32, value in 0..200_usize) {
            let pairs: Pairs = (0..count).map(|n| (n.to_be_bytes().to_vec(), vec![n as u8; value])).collect();
            let buckets = BTreeMap::from([(b"only".to_vec(), pairs)]);
            prop_assert!(read_file(&written(&buckets)) == buckets);
        }
    }
}
