//! Opens Raft's outgoing connections. The Raft crate knows other members only by their ids, and calls its [`Dialer`]
//! when it needs a connection. [`PeerDialer`] implements that trait: it looks up the member's peer URLs and tries them
//! one after the other.

use std::io;
use std::sync::Arc;

use daymark_core::values;
use daymark_raft::{BoxFuture, Dialer, PeerStream};

use super::connect::{Addresses, dial_url};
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
}

impl PeerDialer {
    pub fn new(addresses: Addresses, tls: Option<Arc<PeerTls>>, offers: Arc<Offers>) -> Self {
        Self { addresses, tls, offers }
    }
}

impl Dialer for PeerDialer {
    /// Tries each peer URL in turn. The error names them all; its kind is `ConnectionRefused` if all of them refused.
    fn dial(&self, member_id: u64) -> BoxFuture<io::Result<PeerStream>> {
        let found = (self.addresses)().into_iter().find(|(id, _)| *id == member_id);
        let urls = found.map(|(_, urls)| urls).unwrap_or_default();
        let (tls, offers) = (self.tls.clone(), self.offers.clone());
        Box::pin(async move {
            let mut errors = Vec::new();
            let mut kind = if urls.is_empty() { io::ErrorKind::NotConnected } else { io::ErrorKind::ConnectionRefused };
            for url in &urls {
                let dialed = match values::parse_url(url) {
                    Ok(url) if url.scheme.is_secure() && tls.is_none() => offers.take(member_id, &url).await,
                    _ => dial_url(url, tls.as_deref()).await,
                };
                match dialed {
                    Ok(stream) => return Ok(stream),
                    Err(error) => {
                        if error.kind() != io::ErrorKind::ConnectionRefused {
                            kind = io::ErrorKind::NotConnected;
                        }
                        errors.push(format!("{url}: {error}"));
                    }
                }
            }
            if errors.is_empty() {
                errors.push(format!("no peer URL is known of member {member_id:x}"));
            }
            Err(io::Error::new(kind, errors.join("; ")))
        })
    }

    fn members(&self) -> Vec<u64> {
        (self.addresses)().into_iter().map(|(id, _)| id).collect()
    }
}
