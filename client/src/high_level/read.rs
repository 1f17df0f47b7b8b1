//! The reads of the high-level API: [`Namespace::get`] for one key, and [`Namespace::list`] for a prefix. Each returns
//! a future ([`Get`], [`List`]) on which the caller can set a revision or JSON decoding before awaiting it.

use std::{
    cmp::Reverse,
    ops::Deref,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use daymark_api::etcdserverpb::RangeRequest;
use serde_core::de::DeserializeOwned;
use tonic::Code;

use super::{
    attempt::Caller,
    entry::{Decoder, Entry, Key, from_json},
    failure::Error,
    namespace::{Namespace, revision_of},
    observe::Observation,
    task::Lazy,
};
use crate::low_level::{history::Fingerprint, key_range::KeyRange, refusal::Refusal};

/// The number of keys in the first page of a list.
const PAGE_KEYS: i64 = 1000;
/// After a timeout, pages grow by this factor, and stay below the page that timed out by the same factor.
const PAGE_FACTOR: i64 = 4;
/// The number of keys in the fingerprint of a list.
const SAMPLED_KEYS: usize = 16;
/// The directories of a namespace in which this library keeps markers and positions.
const LIBRARY_DIRECTORIES: [&[u8]; 3] = [b".stm", b".feed", b".mirror"];

impl Namespace {
    /// Reads a key, linearizable. See [`Get`] for an example.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Get {
        Get { query: Query::new(self, key), decoder: Ok, future: Lazy::new() }
    }

    /// Reads all keys with a prefix, linearizable. See [`List`] for an example.
    pub fn list(&self, prefix: impl AsRef<[u8]>) -> List {
        List { query: Query::new(self, prefix), decoder: Ok, future: Lazy::new() }
    }
}

/// The read of one key: a future of its [`Entry`], or of `None` if it does not exist. It borrows nothing, so it can be
/// kept, joined, selected and spawned.
///
/// ```no_run
/// # async fn example(client: daymark_client::Client) -> Result<(), daymark_client::Error> {
/// let (name, replicas) = tokio::try_join!(client.get("name"), client.get("replicas").json::<u32>())?;
/// let earlier = tokio::spawn(client.get("name").at(7));
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "a call does nothing until it is awaited"]
pub struct Get<T = Bytes> {
    query: Query,
    decoder: Decoder<T>,
    future: Lazy<Option<Entry<T>>>,
}

impl<T> Get<T> {
    /// Reads the key as it was at a revision. The call fails with [`Error::Compacted`] if that is too old.
    pub fn at(mut self, revision: i64) -> Self {
        self.query.revision = revision;
        self
    }

    /// Decodes the value as JSON. The call fails with [`Error::InvalidValue`] if it is not a `U`.
    pub fn json<U: DeserializeOwned>(self) -> Get<U> {
        Get { query: self.query, decoder: from_json, future: Lazy::new() }
    }
}

impl<T: 'static> Get<T> {
    /// Yields the entry together with the key, so that a write can depend on the key even if it is missing. See
    /// [`Observation`] for an example.
    ///
    /// # Errors
    /// As the read itself.
    pub async fn observe(self) -> Result<Observation<Entry<T>>, Error> {
        let prefix = self.query.namespace.prefix.clone();
        let key = Key::new(&self.query.key[prefix.len()..]);
        Ok(Observation::new(prefix, key, self.await?))
    }
}

impl<T: 'static> Future for Get<T> {
    type Output = Result<Option<Entry<T>>, Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { query, decoder, future } = self.get_mut();
        future.poll(cx, || {
            let (Query { namespace, key, revision }, decoder) = (query.clone(), *decoder);
            async move {
                let answer = namespace.caller.range(RangeRequest { key, revision, ..Default::default() }).await?;
                answer.kvs.first().map(|pair| namespace.entry(pair).decode(decoder)).transpose()
            }
        })
    }
}

/// The read of a prefix: a future of a [`Listing`]. It reads in pages, which all have the same revision.
/// A page does not time out while its data keeps arriving.
///
/// ```no_run
/// # async fn example(client: daymark_client::Client) -> Result<(), daymark_client::Error> {
/// let offers = client.list("offers/").json::<u32>().await?;
/// let tasks_then = client.list("tasks/").at(offers.revision).await?;
/// for offer in offers {
///     println!("{} has {} free", offer.key.name(), offer.value);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "a call does nothing until it is awaited"]
pub struct List<T = Bytes> {
    query: Query,
    decoder: Decoder<T>,
    future: Lazy<Listing<T>>,
}

impl<T> List<T> {
    /// Reads the keys as they were at a revision. The call fails with [`Error::Compacted`] if that is too old.
    pub fn at(mut self, revision: i64) -> Self {
        self.query.revision = revision;
        self
    }

    /// Decodes the values as JSON. The call fails with [`Error::InvalidValue`] if one is not a `U`.
    ///
    /// This library's own keys below `.stm/`, `.feed/` and `.mirror/` are left out instead, unless the prefix names
    /// their directory.
    pub fn json<U: DeserializeOwned>(self) -> List<U> {
        List { query: self.query, decoder: from_json, future: Lazy::new() }
    }
}

impl<T: 'static> Future for List<T> {
    type Output = Result<Listing<T>, Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { query, decoder, future } = self.get_mut();
        future.poll(cx, || {
            let (query, decoder) = (query.clone(), *decoder);
            async move {
                let prefix = Key::new(&query.key[query.namespace.prefix.len()..]);
                query.list().await?.decode(&prefix, decoder)
            }
        })
    }
}

/// Whether `key` is a marker or position of this library, which a reader of `prefix` has not asked for. The key may
/// belong to a nested namespace.
pub(crate) fn is_bookkeeping(key: &[u8], prefix: &[u8]) -> bool {
    let is_inside = |key: &[u8]| key.rsplit(|byte| *byte == b'/').skip(1).any(|it| LIBRARY_DIRECTORIES.contains(&it));
    is_inside(key) && !is_inside(prefix)
}

/// All keys with a prefix, at one revision. See [`List`] for an example.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listing<T = Bytes> {
    /// The entries, in the order of their keys.
    pub entries: Vec<Entry<T>>,
    /// The revision that was read.
    pub revision: i64,
}

impl Listing {
    /// Identifies the listed state by its newest keys.
    pub(crate) fn fingerprint(&self) -> Fingerprint {
        let mut newest: Vec<_> = self.iter().collect();
        newest.sort_unstable_by_key(|entry| Reverse(entry.mod_revision));
        let newest: Vec<_> = newest.into_iter().take(SAMPLED_KEYS).map(Entry::to_wire).collect();
        Fingerprint::of(0, self.revision, &newest)
    }

    /// Decodes the values of a list of `prefix`.
    fn decode<T>(self, prefix: &[u8], decoder: Decoder<T>) -> Result<Listing<T>, Error> {
        let decoded = self.entries.into_iter().map(|entry| entry.decode(decoder));
        let wanted =
            decoded.filter(|it| !matches!(it, Err(Error::InvalidValue { key, .. }) if is_bookkeeping(key, prefix)));
        Ok(Listing { entries: wanted.collect::<Result<_, _>>()?, revision: self.revision })
    }
}

impl<T> Deref for Listing<T> {
    type Target = [Entry<T>];

    fn deref(&self) -> &[Entry<T>] {
        &self.entries
    }
}

impl<T> IntoIterator for Listing<T> {
    type Item = Entry<T>;
    type IntoIter = std::vec::IntoIter<Entry<T>>;

    fn into_iter(self) -> Self::IntoIter {
        self.entries.into_iter()
    }
}

#[derive(Clone, Debug)]
struct Query {
    namespace: Namespace,
    /// The full key or prefix.
    key: Bytes,
    /// 0 for the current revision.
    revision: i64,
}

impl Query {
    fn new(namespace: &Namespace, key: impl AsRef<[u8]>) -> Self {
        Self { namespace: namespace.clone(), key: namespace.full_key(key), revision: 0 }
    }

    async fn list(self) -> Result<Listing, Error> {
        let (first, range_end) = KeyRange::Prefix(self.key).into_wire();
        let (mut key, mut revision, mut limit) = (first.clone(), self.revision.max(0), PAGE_KEYS);
        let mut limit_max = limit;
        let caller = Caller { pool: self.namespace.caller.pool.for_transfer(), ..self.namespace.caller.clone() };
        let mut entries = Vec::new();
        loop {
            let range_end = range_end.clone();
            let request = RangeRequest { key: key.clone(), range_end, revision, limit, ..Default::default() };
            let page = match caller.range(request).await {
                // Larger pages finish sooner, so that frequent compactions cannot restart the list for ever.
                Err(Error::Compacted) if self.revision <= 0 => {
                    limit_max = limit_max.saturating_mul(2);
                    (key, revision, limit) = (first.clone(), 0, limit_max);
                    entries.clear();
                    continue;
                }
                Err(Error::Refused { code: Code::ResourceExhausted, .. }) if limit > 1 => {
                    limit /= 2;
                    limit_max = limit;
                    continue;
                }
                // The page has timed out. A single key shows whether its size was the reason.
                Err(Error::Unavailable(reason)) if limit > 1 && Refusal::from_message(&reason).is_none() => {
                    limit_max = (limit / PAGE_FACTOR).max(1);
                    limit = 1;
                    continue;
                }
                page => page?,
            };
            limit = limit.saturating_mul(PAGE_FACTOR).min(limit_max);
            if revision == 0 {
                revision = revision_of(page.header.as_ref());
            }
            entries.extend(page.kvs.iter().map(|pair| self.namespace.entry(pair)));
            match page.kvs.last() {
                Some(last) if page.more => key = [&last.key[..], &[0]].concat().into(),
                _ => return Ok(Listing { entries, revision }),
            }
        }
    }
}
