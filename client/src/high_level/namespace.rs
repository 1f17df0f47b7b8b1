//! [`Namespace`], the entry point of the high-level API: a view of the keys below a prefix. This file has the type and
//! its handling of prefixes. Most of its methods are in the file of their feature, such as `read.rs`, `write.rs` and
//! `store.rs`.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use daymark_api::{
    etcdserverpb::{ResponseHeader, ResponseOp, response_op::Response},
    mvccpb::KeyValue,
};

use super::{
    attempt::{CallReport, Caller, Hook},
    entry::Entry,
    events::CHECK_INTERVAL,
    stm::Markers,
    term::Fence,
};
use crate::low_level::channel::Pool;

/// The keys below a prefix. Calls add the prefix to their keys, and answers come without it. A
/// [`Client`](crate::Client) dereferences to the namespace of all keys, so it has all of these methods. Cloning is
/// cheap.
///
/// | to | use |
/// |---|---|
/// | read | [`get`](Self::get), [`list`](Self::list) |
/// | write | [`put`](Self::put), [`put_json`](Self::put_json), [`delete`](Self::delete), [`stm`](Self::stm) |
/// | change a key that was read | [`update`](Self::update), [`update_json`](Self::update_json) |
/// | follow changes | [`store`](Self::store), [`events`](Self::events), [`feed`](Self::feed) |
/// | copy to another cluster | [`mirror`](Self::mirror) |
/// | own keys, lock, lead | [`session`](Self::session), [`fenced`](Self::fenced) |
/// | find services | [`register`](Self::register), [`service`](Self::service) |
///
/// A call that fails temporarily is retried, at any member, until [`request_timeout`](crate::Config::request_timeout)
/// has passed. A write that may have been executed is never retried.
///
/// ```no_run
/// # async fn example(client: daymark_client::Client) -> Result<(), daymark_client::Error> {
/// let team = client.namespace("team-a/");
/// team.put("jobs/1", "waiting").await?;
/// assert!(client.get("team-a/jobs/1").await?.is_some());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Namespace {
    /// Sends and retries the calls.
    pub(crate) caller: Caller,
    /// The prefix that is added to all keys; empty in the root namespace.
    pub(crate) prefix: Bytes,
    /// The locks and leaderships that must still be held for any write to succeed; see [`Namespace::fenced`].
    pub(crate) fences: Vec<Fence>,
    /// The reusable keys in which [`Namespace::stm`] records whether a commit took effect. All namespaces of a client
    /// share them.
    pub(crate) markers: Arc<Markers>,
    /// The bookmarks of the feeds whose loss this client has reported; see [`Namespace::delete_feed`].
    pub(crate) lost_feeds: Arc<Mutex<HashSet<String>>>,
    /// Time between two checks of each watch; see [`Namespace::check_watches_every`].
    pub(crate) check_interval: Duration,
}

impl Namespace {
    /// The namespace of all keys.
    pub(crate) fn root(pool: &Pool) -> Self {
        Self {
            caller: Caller::new(pool),
            prefix: Bytes::new(),
            fences: Vec::new(),
            markers: Arc::default(),
            lost_feeds: Arc::default(),
            check_interval: CHECK_INTERVAL,
        }
    }

    /// Returns the nested namespace of the keys that begin with `prefix`. See [`Namespace`] for an example.
    #[must_use]
    pub fn namespace(&self, prefix: impl AsRef<[u8]>) -> Self {
        Self { prefix: self.full_key(prefix), ..self.clone() }
    }

    /// Returns a copy of this namespace that reports each finished call to `hook`, which replaces any earlier hook. The
    /// calls of its stores and sessions are reported, too, but their streams are not. The hook must not block.
    ///
    /// ```no_run
    /// # fn example(client: daymark_client::Client) {
    /// let measured = client.on_call(|call| println!("{} took {:?}", call.method, call.duration));
    /// # }
    /// ```
    #[must_use]
    pub fn on_call(&self, hook: impl Fn(&CallReport<'_>) + Send + Sync + 'static) -> Self {
        let mut namespace = self.clone();
        namespace.caller.hook = Some(Hook(Arc::new(hook)));
        namespace
    }

    /// The endpoints that calls avoid, because their members were unreachable, silent, without a leader or
    /// learners when they were last asked.
    ///
    /// ```no_run
    /// # fn example(client: daymark_client::Client) {
    /// for endpoint in client.avoided_endpoints() {
    ///     println!("{endpoint} is down");
    /// }
    /// # }
    /// ```
    pub fn avoided_endpoints(&self) -> Vec<String> {
        let lost = self.caller.pool.endpoints().filter(|(_, member)| member.is_lost());
        lost.map(|(endpoint, _)| endpoint.clone()).collect()
    }

    /// Prepends the namespace's prefix to `key`, which gives the key as the server stores it.
    pub(crate) fn full_key(&self, key: impl AsRef<[u8]>) -> Bytes {
        [&self.prefix, key.as_ref()].concat().into()
    }

    /// Converts a pair from a response into an entry whose key lacks the namespace's prefix.
    pub(crate) fn entry(&self, pair: &KeyValue) -> Entry {
        Entry::from_wire(pair, &self.prefix)
    }
}

/// The revision in a response header; 0 if the header is missing.
pub(crate) fn revision_of(header: Option<&ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// The first pair that one operation of a transaction has read. `None` if the operation is missing, is not a read, or
/// has found no key.
pub(crate) fn pair_of(step: Option<&ResponseOp>) -> Option<&KeyValue> {
    match &step?.response {
        Some(Response::ResponseRange(range)) => range.kvs.first(),
        _ => None,
    }
}
