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
use super::tls::PeerTls;

/// Opens connections to other members, given their ids.
pub struct PeerDialer {
    /// Looks up the peer URLs of the members.
    addresses: Addresses,
    /// `None` if this member has no certificates for connections between members.
    tls: Option<Arc<PeerTls>>,
    /// How often a connection for each member has led elsewhere, and when that was counted last.
    dead_ends: Mutex<BTreeMap<u64, (usize, Instant)>>,
}

impl PeerDialer {
    pub fn new(addresses: Addresses, tls: Option<Arc<PeerTls>>) -> Self {
        Self { addresses, tls, dead_ends: Mutex::default() }
    }
}

impl Dialer for PeerDialer {
    fn dial(&self, member_id: u64, patience: Duration) -> BoxFuture<io::Result<PeerStream>> {
        let found = (self.addresses)().into_iter().find(|(id, _)| *id == member_id);
        let urls = found.map(|(_, urls)| urls).unwrap_or_default();
        let tls = self.tls.clone();
        let turn = self.dead_ends.lock().get(&member_id).map_or(0, |(turn, _)| *turn);
        Box::pin(async move {
            if urls.is_empty() {
                return Err(io::Error::other(format!("no peer URL is known of member {member_id:x}")));
            }
            dial_urls(&urls, tls.as_deref(), patience, turn).await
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
        let dialer = PeerDialer::new(Arc::new(Vec::new), None);
        let turns = [60, 60, 0].map(|seconds| {
            dialer.note_dead_end(7, Duration::from_secs(seconds));
            dialer.dead_ends.lock()[&7].0
        });
        assert_eq!(turns, [1, 1, 2]);
    }
}
