//! Finds what the requests of a connection say about their tenant: the header `daymark-tenant`, a host name in one of
//! the tenants' domains, and the name in the certificate. The handler decides what follows from that.

use std::cell::RefCell;
use std::net::Ipv4Addr;
use std::sync::Arc;

use daymark_core::request::{HangUp, Route};

use super::forwarding::{ANY_PROXY, ForwardedCallers};

/// The header, or the metadata, that names a tenant.
pub(crate) const TENANT_HEADER: &str = "daymark-tenant";
/// The metadata with which a tool of the host says so.
pub(crate) const HOST_HEADER: &str = "daymark-host";
/// One more than the longest name of a tenant, so that a name that was cut is that of none.
const NAME_BYTES_MAX: usize = 129;

/// The routes of one connection.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    /// In lower case and without dots at the ends. The empty one is the root.
    domains: Arc<[String]>,
    last: RefCell<Option<Arc<Route>>>,
    /// With this, the handler has the connection closed.
    pub hang_up: Arc<HangUp>,
    /// Set if the client is a proxy, which may call for others.
    pub forwarded: Option<Box<ForwardedCallers>>,
}

impl Routes {
    /// A host name `NAME.DOMAIN` selects the tenant `NAME` if `DOMAIN` is in `domains`.
    pub fn new(domains: Arc<[String]>) -> Self {
        Self { domains, ..Self::default() }
    }

    /// Lets the client call for others, if the `name` in its certificate is one of `proxy_names`.
    pub fn trusting(self, proxy_names: &[String], name: Option<&str>) -> Self {
        let is_proxy = proxy_names.iter().any(|proxy| proxy == ANY_PROXY || Some(proxy.as_str()) == name);
        Self { forwarded: is_proxy.then(Box::default), ..self }
    }

    /// The route of a request with this value of [`TENANT_HEADER`] and this `HOST:PORT`. `claims_host` says that it has
    /// [`HOST_HEADER`].
    #[inline]
    pub fn of(
        &self,
        header: Option<&[u8]>,
        authority: &[u8],
        client_name: Option<&Arc<str>>,
        claims_host: bool,
    ) -> Option<Arc<Route>> {
        if header.is_none() && client_name.is_none() && self.domains.is_empty() {
            return None;
        }
        self.find(header, authority, client_name, claims_host)
    }

    fn find(
        &self,
        header: Option<&[u8]>,
        authority: &[u8],
        client_name: Option<&Arc<str>>,
        claims_host: bool,
    ) -> Option<Arc<Route>> {
        let (name, host) = match header.filter(|name| !name.is_empty()) {
            Some(name) => (Some(name), None),
            None => self.name_in(authority).unzip(),
        };
        if name.is_none() && client_name.is_none() {
            return None;
        }
        let name = name.map(|name| &name[..name.len().min(NAME_BYTES_MAX)]);
        let is_same = |known: &Option<Box<str>>, given: Option<&[u8]>| match (known, given) {
            (Some(known), Some(given)) => known.as_bytes().eq_ignore_ascii_case(given),
            (known, given) => known.is_none() && given.is_none(),
        };
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).to_ascii_lowercase().into();
        let mut last = self.last.borrow_mut();
        last.take_if(|last| {
            !is_same(&last.name, name) || !is_same(&last.host, host) || last.claims_host != claims_host
        });
        let new = || {
            Arc::new(Route {
                name: name.map(text),
                host: host.map(text),
                client_name: client_name.cloned(),
                claims_host,
                forwarded_to: None,
                hang_up: self.hang_up.clone(),
                ..Route::default()
            })
        };
        Some(last.get_or_insert_with(new).clone())
    }

    /// The tenant's name in `authority`, and the whole host name. The longest domain counts.
    fn name_in<'a>(&self, authority: &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
        let host = std::str::from_utf8(authority).ok().filter(|_| !self.domains.is_empty())?.split(':').next()?;
        let host = host.strip_suffix('.').unwrap_or(host);
        let name_before = |domain: &String| {
            if domain.is_empty() {
                return (!host.starts_with('[') && host.parse::<Ipv4Addr>().is_err()).then_some(host);
            }
            let (name, rest) = host.split_at_checked(host.len().checked_sub(domain.len())?)?;
            name.strip_suffix('.').filter(|_| rest.eq_ignore_ascii_case(domain))
        };
        let name = self.domains.iter().filter_map(name_before).min_by_key(|name| name.len())?;
        (!name.is_empty()).then_some((name.as_bytes(), host.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(domains: &[&str], header: Option<&str>, authority: &str) -> Option<String> {
        let routes = Routes::new(domains.iter().map(|domain| domain.to_string()).collect());
        routes.of(header.map(str::as_bytes), authority.as_bytes(), None, false)?.name.as_deref().map(str::to_owned)
    }

    #[test]
    fn only_hosts_below_a_domain_name_a_tenant() {
        assert_eq!(name(&["t.test"], None, "Blue.T.test.:2379").as_deref(), Some("blue"));
        assert_eq!(name(&["test", "t.test"], None, "a.b.t.test").as_deref(), Some("a.b"));
        assert_eq!(name(&["t.test"], Some("red"), "blue.t.test").as_deref(), Some("red"));
        assert_eq!(name(&[""], None, "localhost:1").as_deref(), Some("localhost"));
        for authority in ["t.test", ".t.test", "bluet.test:1", "blue.t.test.org", "", "é"] {
            assert_eq!(name(&["t.test"], Some(""), authority), None, "{authority}");
        }
        for authority in ["127.0.0.1:2379", "[::1]:2379", ""] {
            assert_eq!(name(&[""], None, authority), None, "{authority}");
        }
    }
}
