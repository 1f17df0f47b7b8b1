//! Finds the prefixes that explain a load, each at its own depth.
//!
//! A fixed depth cannot do that: `/registry/` says nothing, and a row for each key hides a flood that is spread over
//! many keys. So the keys form a tree of directories, and a directory gives a row to a child only if that tells more:
//!
//! - The child has all of the directory's requests, or most of its load, or far more than its siblings.
//! - The directory has most of the whole load, and a child with a notable part. Then all its children get rows. This
//!   does not apply below a directory that was found among many: `/registry/pods/` stays one row while its namespaces
//!   are about equally busy.

use std::collections::BTreeMap;

use daymark_core::subject::TENANT_PREFIX;

use super::Amounts;

/// The part of a load that counts as most of it.
const MOST: f64 = 0.5;
/// The part of the whole load that is notable.
const NOTABLE: f64 = 0.05;
/// A child stands out if it has this many times the mean load of the children.
const OUTSTANDING: f64 = 10.0;
/// This many children are many.
const MANY: usize = 8;
/// Fewer samples of single keys may be in the same place by chance.
const SAMPLES_MIN: usize = 3;
/// What ends a directory in a key without a slash.
const SEPARATORS: &[u8] = b":.-|#";
/// The name of ranges whose keys have no common prefix.
const ANY_KEY: &[u8] = &[0];

/// A sampled request with a key range.
pub struct Item<'a> {
    pub key: &'a [u8],
    pub range_end: &'a [u8],
    pub amounts: Amounts,
}

impl<'a> Item<'a> {
    /// The key, or the longest prefix of all keys of the range. So each page of a list counts for the listed prefix.
    fn path(&self) -> &'a [u8] {
        let Self { key, range_end, .. } = *self;
        let Some((last, before)) = range_end.split_last() else { return key };
        let common = key.iter().zip(range_end).take_while(|(one, other)| one == other).count();
        // The end of a prefix is that prefix with its last byte raised.
        let ends_prefix =
            common == before.len() && key.get(common).is_some_and(|byte| byte.checked_add(1) == Some(*last));
        let path = &key[..common + usize::from(ends_prefix)];
        if path.is_empty() { ANY_KEY } else { path }
    }
}

/// Returns the prefix that each item counts for. It is empty for an item without a key. `score` rates amounts as a
/// part of the whole load. All keys begin with `given`, whose children therefore always get rows.
pub fn assign<'a>(items: &[Item<'a>], given: &[u8], score: &dyn Fn(Amounts) -> f64) -> Vec<&'a [u8]> {
    let mut tree = Tree { items, given_len: given.len(), score, prefixes: vec![&[]; items.len()] };
    tree.split(&[], &(0..items.len()).collect::<Vec<_>>(), false);
    tree.prefixes
}

struct Tree<'a, 'b> {
    items: &'b [Item<'a>],
    given_len: usize,
    score: &'b dyn Fn(Amounts) -> f64,
    /// The result so far, by the index of the item.
    prefixes: Vec<&'a [u8]>,
}

/// A directory or a whole path, with the indexes of its items.
struct Child<'a> {
    prefix: &'a [u8],
    is_directory: bool,
    items: Vec<usize>,
    amounts: Amounts,
}

impl<'a> Tree<'a, '_> {
    /// Assigns `items` to `prefix` or to longer prefixes.
    fn split(&mut self, prefix: &'a [u8], items: &[usize], is_among_many: bool) {
        items.iter().for_each(|item| self.prefixes[*item] = prefix);
        let (score, children, mut rest) = (self.score, self.children(prefix, items), self.amounts(items));
        let (is_given, mean) = (prefix.len() <= self.given_len, score(rest) / children.len() as f64);
        let has_notable = children.iter().any(|child| child.is_directory && score(child.amounts) >= NOTABLE);
        let is_too_coarse = !is_among_many && score(rest) >= MOST && has_notable;
        let are_among_many = !is_given && (is_among_many || children.len() >= MANY);
        for child in children {
            let (load, has_all) = (score(child.amounts), child.items.len() == items.len());
            let has_range = child.items.iter().any(|item| !self.items[*item].range_end.is_empty());
            let is_heavy = load > 0.0 && load >= MOST * score(rest) || load >= NOTABLE.max(OUTSTANDING * mean);
            let is_sure = has_range || child.items.len() >= SAMPLES_MIN;
            if is_given || child.is_directory && (is_too_coarse || has_all) || is_heavy && is_sure {
                rest = rest + child.amounts * -1.0;
                self.split(child.prefix, &child.items, are_among_many);
            }
        }
    }

    /// The children of `prefix`, the heaviest first.
    fn children(&self, prefix: &[u8], items: &[usize]) -> Vec<Child<'a>> {
        let mut groups: BTreeMap<(&'a [u8], bool), Vec<usize>> = BTreeMap::new();
        for &item in items {
            let path = self.items[item].path();
            if path.len() > prefix.len() {
                let end = end_of_directory(path, prefix.len());
                groups.entry((&path[..end.unwrap_or(path.len())], end.is_some())).or_default().push(item);
            }
        }
        let child = |((prefix, is_directory), items): (_, Vec<usize>)| Child {
            prefix,
            is_directory,
            amounts: self.amounts(&items),
            items,
        };
        let mut children: Vec<_> = groups.into_iter().map(child).collect();
        children.sort_by(|one, other| (self.score)(other.amounts).total_cmp(&(self.score)(one.amounts)));
        children
    }

    fn amounts(&self, items: &[usize]) -> Amounts {
        items.iter().map(|item| self.items[*item].amounts).sum()
    }
}

/// The length of the shortest directory of `path` that is longer than `from`. In a path without a slash, other
/// separators end a directory, and so does a number after the first word, as in `user123`.
fn end_of_directory(path: &[u8], from: usize) -> Option<usize> {
    if let Some(start) = end_of_tenant(path) {
        let Some(from) = from.checked_sub(start) else { return Some(start) };
        return end_of_directory(&path[start..], from).map(|end| start + end);
    }
    let mut ends = from + 1..=path.len();
    if path.contains(&b'/') {
        return ends.find(|end| path[end - 1] == b'/');
    }
    let word = path.iter().take_while(|byte| byte.is_ascii_alphabetic() || **byte == b'_').count();
    ends.find(|end| {
        SEPARATORS.contains(&path[end - 1]) || *end == word && path.get(word).is_some_and(u8::is_ascii_digit)
    })
}

/// The length of the `tenant/NAME:` before a tenant's key. It counts as one directory, so that a row names its tenant.
fn end_of_tenant(path: &[u8]) -> Option<usize> {
    let rest = path.strip_prefix(TENANT_PREFIX.as_bytes())?;
    let name_len = rest.iter().take_while(|byte| **byte != b'/').position(|byte| *byte == b':')?;
    Some(TENANT_PREFIX.len() + name_len + 1)
}
