//! Opens Raft's outgoing connections. The Raft crate knows other members only by their ids, and calls its [`Dialer`]
//! when it needs a connection. [`PeerDialer`] implements that trait: it looks up the member's peer URLs and tries them
//! side by side.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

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
    /// How often a connection for each member has led elsewhere.
    dead_ends: Mutex<HashMap<u64, usize>>,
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
        let turn = self.dead_ends.lock().get(&member_id).copied().unwrap_or(0);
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

    fn note_dead_end(&self, member_id: u64) {
        *self.dead_ends.lock().entry(member_id).or_default() += 1;
    }

    fn members(&self) -> Vec<u64> {
        (self.addresses)().into_iter().map(|(id, _)| id).collect()
    }
}
