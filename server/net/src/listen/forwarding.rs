//! The header `daymark-for`, in which a proxy of a fleet says for whom it calls. The proxy writes it with
//! [`Forwarded::value`]. A member believes it only from the certificates of `--daymark-proxy-names`.
//!
//! ```text
//! daymark-for: TENANT STORE PEER KIND CLIENT
//! ```
//!
//! `STORE` is the tenant's cluster id in hexadecimal. `PEER` is the caller's address, or `-`. `KIND` is `u` if the name
//! in its certificate may identify a user, `c` if it only selects tenants, and `-` without a certificate. `CLIENT` is
//! that name, percent-encoded.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use daymark_core::error::Error;
use daymark_core::request::{Caller, Route};
use hashbrown::HashMap;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// The name of the header.
pub const FORWARDED_HEADER: &str = "daymark-for";
/// What a proxy puts into `daymark-tenant`. No tenant has this name. So a member that does not know [`FORWARDED_HEADER`]
/// refuses the call, and does not serve it with the rights of the proxy.
pub const NO_TENANT: &str = "-";
/// In place of the tenant: the proxy only asks whether the member can reach its leader.
pub const PROBE: &str = "-";
/// In `--daymark-proxy-names`: every caller may act as a proxy.
pub const ANY_PROXY: &str = "*";
/// How often a proxy sends a heartbeat to each member.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// How long a member lists a proxy after its last heartbeat.
pub const HEARTBEAT_TTL: Duration = Duration::from_secs(6);

/// Below so many callers, none is forgotten.
const CALLERS_KEPT_MIN: usize = 1024;

/// What the header says.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Forwarded<'a> {
    /// The name of the tenant in the cell.
    pub tenant: &'a str,
    /// Its cluster id. It tells the tenant from an earlier or a later one with the same name.
    pub store: u64,
    pub peer: Option<SocketAddr>,
    /// The common name in the caller's certificate.
    pub client_name: Option<&'a str>,
    /// Whether that name may identify a user. Through the JSON gateway it does not.
    pub is_user: bool,
}

impl Forwarded<'_> {
    /// The value of the header.
    pub fn value(&self) -> String {
        let Self { tenant, store, peer, client_name, is_user } = self;
        let kind = client_name.map_or('-', |_| if *is_user { 'u' } else { 'c' });
        let client = utf8_percent_encode(client_name.unwrap_or("-"), NON_ALPHANUMERIC);
        // The value of a header cannot end in a space, so an empty name is a lone percent sign.
        let end = if *client_name == Some("") { "%" } else { "" };
        match peer {
            Some(peer) => format!("{tenant} {store:x} {peer} {kind} {client}{end}"),
            None => format!("{tenant} {store:x} - {kind} {client}{end}"),
        }
    }
}

/// One client connection of the proxy.
#[derive(Debug)]
struct Known {
    peer: Option<SocketAddr>,
    is_user: bool,
    route: Arc<Route>,
    /// Whether it has called since the last sweep.
    is_active: bool,
}

impl Known {
    fn parse(value: &[u8]) -> Option<Self> {
        let words: Vec<_> = std::str::from_utf8(value).ok()?.split(' ').collect();
        let [tenant, store, peer, kind @ ("u" | "c" | "-"), client] = words[..] else { return None };
        let client = percent_decode_str(if client == "%" { "" } else { client }).decode_utf8().ok()?;
        let route = Route {
            name: Some(tenant.into()),
            client_name: (kind != "-").then(|| client.into()),
            forwarded_to: Some(u64::from_str_radix(store, 16).ok()?),
            ..Route::default()
        };
        let peer = if peer == "-" { None } else { Some(peer.parse().ok()?) };
        Some(Self { peer, is_user: kind == "u", route: Arc::new(route), is_active: true })
    }
}

/// The callers on one connection from a proxy. Each has a route of its own, so none gets the tenant of another, and
/// each pays for its own share of its tenant's rate.
#[derive(Debug, Default)]
pub(crate) struct ForwardedCallers {
    known: RefCell<HashMap<Box<[u8]>, Known>>,
    /// A member does not learn when a client leaves the proxy. At this number, the idle ones are forgotten.
    sweep_at: Cell<usize>,
}

impl ForwardedCallers {
    /// Puts the caller that `value` describes in the place of the proxy.
    pub fn identify(&self, value: &[u8], caller: &mut Caller) -> Result<(), Error> {
        let mut all = self.known.borrow_mut();
        if all.len() >= self.sweep_at.get().max(CALLERS_KEPT_MIN) {
            all.retain(|_, known| std::mem::take(&mut known.is_active) || Arc::strong_count(&known.route) > 1);
            self.sweep_at.set(all.len() + all.len() / 2 + 1);
        }
        let known = match all.get_mut(value) {
            Some(known) => known,
            None => {
                let known = Known::parse(value).ok_or_else(|| Error::Protocol("malformed daymark-for".into()))?;
                all.entry(value.into()).or_insert(known)
            }
        };
        known.is_active = true;
        caller.peer = known.peer;
        caller.certificate_name = known.route.client_name.clone().filter(|_| known.is_user);
        caller.route = Some(known.route.clone());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identify(callers: &ForwardedCallers, forwarded: Forwarded<'_>) -> Caller {
        let mut caller = Caller { certificate_name: Some("proxy".into()), ..Caller::default() };
        callers.identify(forwarded.value().as_bytes(), &mut caller).expect("a valid header");
        caller
    }

    #[test]
    fn the_caller_takes_the_place_of_the_proxy() {
        let callers = ForwardedCallers::default();
        for client_name in [None, Some("a b%20-ü"), Some(""), Some("-"), Some("%")] {
            for (is_user, peer) in [(true, "[::1]:7".parse().ok()), (false, None)] {
                let caller = identify(&callers, Forwarded { tenant: "blue", store: 171, peer, client_name, is_user });
                let route = caller.route.expect("a route");
                assert_eq!((route.name.as_deref(), route.forwarded_to), (Some("blue"), Some(171)));
                assert_eq!((route.client_name.as_deref(), caller.peer), (client_name, peer));
                assert_eq!(caller.certificate_name.as_deref(), client_name.filter(|_| is_user));
            }
        }
        for value in ["", "blue 1 - u", "blue x - - -", "blue 1 nowhere - -", "blue 1 - x a", "blue 1 - u %ff"] {
            assert!(callers.identify(value.as_bytes(), &mut Caller::default()).is_err(), "{value}");
        }
    }

    #[test]
    fn callers_that_have_left_are_forgotten() {
        let callers = ForwardedCallers::default();
        let caller = |store| Forwarded { tenant: "blue", store, ..Forwarded::default() };
        let watching = identify(&callers, caller(0)).route.expect("a route");
        (1..100_000).for_each(|store| (0..2).for_each(|_| drop(identify(&callers, caller(store)))));
        assert!(callers.known.borrow().len() < 4 * CALLERS_KEPT_MIN);
        assert!(Arc::ptr_eq(&watching, &identify(&callers, caller(0)).route.expect("a route")));
    }
}
