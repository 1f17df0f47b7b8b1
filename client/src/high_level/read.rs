//! The reads of the high-level API: [`Namespace::get`] for one key, and [`Namespace::list`] for a prefix. Each returns
//! a future ([`Get`], [`List`]) on which the caller can set a revision or JSON decoding before awaiting it.

use std::{
    ops::Deref,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use daymark_api::etcdserverpb::RangeRequest;
use serde_core::de::DeserializeOwned;
use tonic::Code;

use super::{
    entry::{Decoder, Entry, from_json},
    failure::Error,
    namespace::{Namespace, revision_of},
    task::Lazy,
};
use crate::low_level::key_range::KeyRange;

/// The number of keys in the first page of a list.
const PAGE_KEYS: i64 = 1000;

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
                let Listing { entries, revision } = query.list().await?;
                let entries = entries.into_iter().map(|entry| entry.decode(decoder)).collect::<Result<_, _>>()?;
                Ok(Listing { entries, revision })
            }
        })
    }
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
        let mut entries = Vec::new();
        loop {
            let range_end = range_end.clone();
            let request = RangeRequest { key: key.clone(), range_end, revision, limit, ..Default::default() };
            let page = match self.namespace.caller.range(request).await {
                // Larger pages finish sooner, so that frequent compactions cannot restart the list for ever.
                Err(Error::Compacted) if self.revision <= 0 => {
                    (key, revision, limit) = (first.clone(), 0, limit.saturating_mul(2));
                    entries.clear();
                    continue;
                }
                Err(Error::Refused { code: Code::ResourceExhausted, .. }) if limit > 1 => {
                    limit /= 2;
                    continue;
                }
                page => page?,
            };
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
