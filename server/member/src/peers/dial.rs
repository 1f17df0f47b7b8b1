//! Opens Raft's outgoing connections. The Raft crate knows other members only by their ids, and calls its [`Dialer`]
//! when it needs a connection. [`PeerDialer`] implements that trait: it looks up the member's peer URLs and tries them
//! side by side.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use daymark_raft::{BoxFuture, Dialer, PeerStream};
use parking_lot::Mutex;

use super::connect::{Addresses, dial_urls};
use super::offers::Offers;
use super::tls::PeerTls;

/// Opens connections to other members, given their ids.
pub struct PeerDialer {
    /// Looks up the peer URLs of the members.
    pub(super) addresses: Addresses,
    /// `None` if this member has no certificates for connections between members.
    pub(super) tls: Option<Arc<PeerTls>>,
    /// Connections that other members have opened for this one to use. If a URL requires TLS and `tls` is `None`, the
    /// dialer takes one of these connections and does not open its own.
    pub(super) offers: Arc<Offers>,
    /// How often a connection for each member has led elsewhere, and when that was counted last.
    dead_ends: Mutex<BTreeMap<u64, (usize, Instant)>>,
}

impl PeerDialer {
    pub fn new(addresses: Addresses, tls: Option<Arc<PeerTls>>, offers: Arc<Offers>) -> Self {
        Self { addresses, tls, offers, dead_ends: Mutex::default() }
    }
}

impl Dialer for PeerDialer {
    fn dial(&self, member_id: u64, patience: Duration) -> BoxFuture<io::Result<PeerStream>> {
        let found = (self.addresses)().into_iter().find(|(id, _)| *id == member_id);
        let urls = found.map(|(_, urls)| urls).unwrap_or_default();
        let (tls, offers) = (self.tls.clone(), self.offers.clone());
        let turn = self.dead_ends.lock().get(&member_id).map_or(0, |(turn, _)| *turn);
        let take_offer = move |url| -> BoxFuture<_> {
            let offers = offers.clone();
            Box::pin(async move { offers.take(member_id, &url).await })
        };
        Box::pin(async move {
            if urls.is_empty() {
                return Err(io::Error::other(format!("no peer URL is known of member {member_id:x}")));
            }
            dial_urls(&urls, tls.as_deref(), patience, turn, Some(&take_offer)).await
        })
    }

    fn note_dead_end(&self, member_id: u64, took: Duration) {
        // Attempts that have had the same turn count once. Otherwise two of them would lead back to the first of two
        // URLs.
        let count = |(turn, at): &mut (usize, Instant)| {
            if at.elapsed() >= took {
                (*turn, *at) = (*turn + 1, Instant::now());
            }
        };
        self.dead_ends.lock().entry(member_id).and_modify(count).or_insert((1, Instant::now()));
    }

    fn members(&self) -> Vec<u64> {
        (self.addresses)().into_iter().map(|(id, _)| id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_that_fail_together_move_on_by_one_url() {
        let dialer = PeerDialer::new(Arc::new(Vec::new), None, Arc::default());
        let turns = [60, 60, 0].map(|seconds| {
            dialer.note_dead_end(7, Duration::from_secs(seconds));
            dialer.dead_ends.lock()[&7].0
        });
        assert_eq!(turns, [1, 1, 2]);
    }
}
