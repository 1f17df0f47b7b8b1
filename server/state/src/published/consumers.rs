//! [`Consumers`], the watches of bookmarks that this member serves. `daymark bookmark list` shows them.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use daymark_api::daymark::v1::Consumer;
use daymark_core::subject::address_text;
use parking_lot::Mutex;

/// The id of a bookmark, and the address of a client.
type Watch = (i64, Option<SocketAddr>);

/// The open watches of bookmarks on all net threads, each with the number of its streams.
#[derive(Default)]
pub struct Consumers(Mutex<BTreeMap<Watch, usize>>);

/// Keeps a watch in the list until it is dropped.
pub struct Attached<'a>(&'a Consumers, Watch);

impl Consumers {
    /// Adds a watch of the bookmark `bookmark_id` by the client at `peer`.
    pub fn attach(&self, bookmark_id: i64, peer: Option<SocketAddr>) -> Attached<'_> {
        *self.0.lock().entry((bookmark_id, peer)).or_default() += 1;
        Attached(self, (bookmark_id, peer))
    }

    /// Returns one consumer for each stream, without the name of the member.
    pub fn list(&self) -> Vec<Consumer> {
        let watches = self.0.lock().clone();
        let consumer =
            |(bookmark_id, peer)| Consumer { bookmark_id, address: address_text(peer), ..Default::default() };
        watches.into_iter().flat_map(|(watch, streams)| vec![consumer(watch); streams]).collect()
    }
}

impl Drop for Attached<'_> {
    fn drop(&mut self) {
        let mut watches = self.0.0.lock();
        if let Some(streams @ 2..) = watches.remove(&self.1) {
            watches.insert(self.1, streams - 1);
        }
    }
}
