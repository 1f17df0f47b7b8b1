//! Two checks of the names in X.509 certificates. [`Certificate::is_for`] tells whether a certificate is valid for a
//! host, such as the one that a client has connected to. [`check`] is a step in verifying a chain: it enforces name
//! constraints (RFC 5280, section 4.2.1.10), by which a certificate authority restricts the names in the certificates
//! below it.

use std::net::{IpAddr, Ipv4Addr};

use crate::Error;
use crate::certificate::{Certificate, Names, ascii};
use crate::der::{self, Reader};

/// Maximum number of comparisons of names with constraints for one chain. The other end chooses its certificates, and
/// could otherwise make this take long.
const COMPARISONS_MAX: usize = 250_000;

impl Certificate<'_> {
    /// Whether the certificate is valid for a host name or an IP address. As in Go, `*` stands for exactly one label,
    /// the first one, and the common name does not count.
    pub fn is_for(&self, host: &str) -> bool {
        let unbracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        if let Ok(address) = unbracketed.parse::<IpAddr>() {
            return self.names().addresses().any(|named| named.to_canonical() == address.to_canonical());
        }
        let host = host.strip_suffix('.').unwrap_or(host);
        let behind_first = host.split_once('.').map(|(_, rest)| rest);
        self.names().hosts.iter().any(|pattern| match pattern.strip_prefix("*.") {
            Some(rest) => behind_first.is_some_and(|behind| behind.eq_ignore_ascii_case(rest)),
            None => pattern.eq_ignore_ascii_case(host),
        })
    }
}

/// The name constraints extension of a certificate authority: the names that it permits, and those that it excludes.
#[derive(Debug)]
pub(crate) struct Constraints<'a> {
    permitted: Subtrees<'a>,
    excluded: Subtrees<'a>,
}

/// Domains and networks that names are compared with.
#[derive(Debug, Default)]
struct Subtrees<'a> {
    hosts: Vec<&'a str>,
    /// Addresses with their masks.
    networks: Vec<(&'a [u8], &'a [u8])>,
    emails: Vec<&'a str>,
    uris: Vec<&'a str>,
}

impl<'a> Constraints<'a> {
    /// Parses the DER value of the extension. The returned flag is `false` if a constraint is on a kind of name that is
    /// not supported. Host names, IP addresses, e-mail addresses and URIs are supported.
    pub fn read(value: &'a [u8]) -> Result<(Self, bool), Error> {
        const WHAT: &str = "the name constraints";
        let mut input = Reader::new(value);
        let mut fields = input.sequence(WHAT)?;
        let permitted = fields.optional(der::explicit(0), WHAT)?.map_or(&[][..], |all| all.value);
        let excluded = fields.optional(der::explicit(1), WHAT)?.map_or(&[][..], |all| all.value);
        if !input.is_empty() || !fields.is_empty() || permitted.is_empty() && excluded.is_empty() {
            return Err(Error::Malformed(WHAT));
        }
        let (permitted, knows_permitted) = Subtrees::read(Reader::new(permitted))?;
        let (excluded, knows_excluded) = Subtrees::read(Reader::new(excluded))?;
        Ok((Self { permitted, excluded }, knows_permitted && knows_excluded))
    }

    fn check(&self, names: &Names<'_>) -> Result<(), Error> {
        let refused = |name: &str| Err(Error::NameNotPermitted(name.to_owned()));
        let Self { permitted, excluded } = self;
        for (bytes, address) in names.addresses.iter().zip(names.addresses()) {
            let is_in = |networks: &[(&[u8], &[u8])]| networks.iter().any(|network| is_within(bytes, *network));
            if !permitted.networks.is_empty() && !is_in(&permitted.networks) || is_in(&excluded.networks) {
                return refused(&address.to_string());
            }
        }
        // If there are constraints, an invalid name is refused, because it cannot be compared with them.
        let is_constrained = |permitted: &[&str], excluded: &[&str]| !permitted.is_empty() || !excluded.is_empty();
        if is_constrained(&permitted.hosts, &excluded.hosts) {
            for host in &names.hosts {
                if !is_domain(host) || !allows(&permitted.hosts, &excluded.hosts, host) {
                    return refused(host);
                }
            }
        }
        if is_constrained(&permitted.uris, &excluded.uris) {
            for uri in &names.uris {
                if !host_of(uri).is_some_and(|host| allows(&permitted.uris, &excluded.uris, host)) {
                    return refused(uri);
                }
            }
        }
        if is_constrained(&permitted.emails, &excluded.emails) {
            for email in &names.emails {
                let Some((_, domain)) = email.rsplit_once('@') else { return refused(email) };
                let is_in = |one: &&str| if one.contains('@') { is_mailbox(one, email) } else { is_below(domain, one) };
                let is_permitted = permitted.emails.is_empty() || permitted.emails.iter().any(is_in);
                if !is_permitted || excluded.emails.iter().any(is_in) {
                    return refused(email);
                }
            }
        }
        Ok(())
    }

    fn len(&self) -> usize {
        let all = |subtrees: &Subtrees<'_>| {
            subtrees.hosts.len() + subtrees.networks.len() + subtrees.emails.len() + subtrees.uris.len()
        };
        all(&self.permitted) + all(&self.excluded)
    }
}

impl<'a> Subtrees<'a> {
    fn read(mut all: Reader<'a>) -> Result<(Self, bool), Error> {
        const WHAT: &str = "a name constraint";
        let (mut subtrees, mut is_known) = (Self::default(), true);
        while !all.is_empty() {
            let base = all.sequence(WHAT)?.any(WHAT)?;
            let is_constraint = |name: &&str| name.is_empty() || is_domain(name.strip_prefix('.').unwrap_or(name));
            let domain = || ascii(base.value).ok().filter(is_constraint);
            match base.tag {
                0x81 if base.value.contains(&b'@') => subtrees.emails.push(ascii(base.value)?),
                0x81 => subtrees.emails.push(domain().ok_or(Error::Malformed(WHAT))?),
                0x82 => subtrees.hosts.push(domain().ok_or(Error::Malformed(WHAT))?),
                0x86 => subtrees.uris.push(domain().ok_or(Error::Malformed(WHAT))?),
                0x87 if matches!(base.value.len(), 8 | 32) => {
                    subtrees.networks.push(base.value.split_at(base.value.len() / 2));
                }
                0x87 => return Err(Error::Malformed(WHAT)),
                _ => is_known = false,
            }
        }
        Ok((subtrees, is_known))
    }
}

/// Whether constraints of an authority allow a host name.
fn allows(permitted: &[&str], excluded: &[&str], host: &str) -> bool {
    // A wildcard is refused if it also stands for an excluded name.
    let covers = |excluded: &&str| {
        let behind_first = |name: &str| name.split_once('.').map(|(_, rest)| rest.to_ascii_lowercase());
        host.starts_with('*') && behind_first(host).is_some() && behind_first(host) == behind_first(excluded)
    };
    (permitted.is_empty() || is_in_some(permitted, host)) && !is_in_some(excluded, host) && !excluded.iter().any(covers)
}

fn is_in_some(domains: &[&str], host: &str) -> bool {
    domains.iter().any(|domain| is_below(host, domain))
}

/// Whether a host is a domain or below it. If the domain begins with a dot, the host must be below it. Every host is
/// below the empty domain.
fn is_below(host: &str, domain: &str) -> bool {
    let Some(place) = host.len().checked_sub(domain.len()) else { return false };
    let is_end = host.is_char_boundary(place) && host[place..].eq_ignore_ascii_case(domain);
    is_end && (place == 0 || domain.is_empty() || domain.starts_with('.') || host[..place].ends_with('.'))
}

/// Whether an address is in a network.
fn is_within(address: &[u8], (network, mask): (&[u8], &[u8])) -> bool {
    let mut bytes = address.iter().zip(network).zip(mask);
    address.len() == network.len() && bytes.all(|((address, network), mask)| address & mask == network & mask)
}

/// Whether two e-mail addresses are equal. Upper and lower case differ only before the `@`.
fn is_mailbox(one: &str, other: &str) -> bool {
    match (one.rsplit_once('@'), other.rsplit_once('@')) {
        (Some((name, domain)), Some((other, at))) => name == other && domain.eq_ignore_ascii_case(at),
        _ => false,
    }
}

/// The host name in a URI. `None` for an IP address, which cannot be compared with domains.
fn host_of(uri: &str) -> Option<&str> {
    let (_, rest) = uri.split_once("://")?;
    let authority = rest.split(['/', '?', '#']).next()?;
    let host_and_port = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
    let host = host_and_port.split(':').next()?;
    let is_address = host.starts_with('[') || host.parse::<Ipv4Addr>().is_ok();
    (!is_address && is_domain(host)).then_some(host)
}

/// Whether a name consists of labels that are not empty.
fn is_domain(name: &str) -> bool {
    name.split('.').all(|label| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_graphic()))
}

/// Checks the names in a chain against the name constraints of all authorities above them. The chain begins with the
/// leaf certificate.
pub(crate) fn check(chain: &[&Certificate<'_>]) -> Result<(), Error> {
    let mut comparisons = 0_usize;
    for (place, authority) in chain.iter().enumerate() {
        let Some(constraints) = &authority.extensions.constraints else { continue };
        for below in &chain[..place] {
            let names = below.names();
            let count = names.hosts.len() + names.addresses.len() + names.emails.len() + names.uris.len();
            comparisons = comparisons.saturating_add(count.saturating_mul(constraints.len()));
            if comparisons > COMPARISONS_MAX {
                return Err(Error::TooMuchToCheck);
            }
            constraints.check(names)?;
        }
    }
    Ok(())
}
