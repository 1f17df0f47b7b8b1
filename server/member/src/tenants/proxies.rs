//! [`Heartbeats`]: which proxies of a fleet reach this member. A move compares the lists of two cells before its cutover.

use std::collections::BTreeMap;

use daymark_api::daymark::v1::{ConnectedProxy, ProxiesRequest};
use daymark_net::listen::forwarding::HEARTBEAT_TTL;
use tokio::time::Instant;

/// Enough for a proxy beside each API server of 20,000 control planes.
const PROXIES_MAX: usize = 1 << 16;
const NAME_BYTES_MAX: usize = 96;

/// The name and the last heartbeat of each proxy, by id.
#[derive(Default)]
pub(super) struct Heartbeats(BTreeMap<u64, (String, Instant)>);

impl Heartbeats {
    pub fn record(&mut self, ProxiesRequest { id, name }: ProxiesRequest, now: Instant) {
        if self.0.remove(&id).is_none() && self.0.len().is_power_of_two() {
            self.expire(now);
        }
        if self.0.len() < PROXIES_MAX {
            self.0.insert(id, (name[..name.floor_char_boundary(NAME_BYTES_MAX)].to_owned(), now));
        }
    }

    pub fn list(&mut self, now: Instant) -> Vec<ConnectedProxy> {
        self.expire(now);
        self.0.iter().map(|(id, (name, _))| ConnectedProxy { id: *id, name: name.clone() }).collect()
    }

    fn expire(&mut self, now: Instant) {
        self.0.retain(|_, (_, last)| now < *last + HEARTBEAT_TTL);
    }
}
