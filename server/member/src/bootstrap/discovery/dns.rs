//! Discovery by DNS (`--discovery-srv`), as in etcd. The flag names a domain. That domain has one SRV record for each
//! founder, that is, each initial member of the new cluster. The records must exist before the members start. Each
//! record gives a peer URL:
//!
//! ```text
//! _etcd-server-ssl._tcp.example.org  SRV  0 0 2380 m1.example.org     https://m1.example.org:2380
//! _etcd-server._tcp.example.org      SRV  0 0 2380 m1.example.org     http://m1.example.org:2380
//! ```
//!
//! A member resolves the host of each record. It recognizes its own record by an IP address and port that match one
//! of its peer URLs. The records have no member names. So the member names the other founders `0`, `1` and so on, until
//! they have started and published their names.

use std::net::SocketAddr;

use daymark_core::values::{Founders, Scheme, Url, parse_founders, parse_url};
use daymark_net::dns_client::{self, SrvRecord};
use daymark_raft::MemberInfo;
use tokio::net::lookup_host;

use crate::bootstrap::start_error::StartError;
use crate::config::discovery::DnsOptions;

/// The services in the records, with the scheme of their peer URLs.
const SERVICES: [(Scheme, &str); 2] = [(Scheme::Https, "etcd-server-ssl"), (Scheme::Http, "etcd-server")];

/// A peer URL with its addresses.
struct Peer {
    url: Url,
    addresses: Vec<SocketAddr>,
}

/// Looks up the SRV records and returns the founders. Fails if no record matches a peer URL of this member, `me`.
pub async fn find_founders(options: &DnsOptions, me: &MemberInfo) -> Result<Founders, StartError> {
    let mut own = Vec::new();
    for url in &me.peer_urls {
        let peer = match parse_url(url) {
            Ok(url) => locate(url).await,
            Err(error) => Err(error),
        };
        let remedy = "give --initial-advertise-peer-urls whose hosts have addresses";
        own.push(peer.map_err(|error| StartError::new(error, remedy))?);
    }
    let mut members = Vec::new();
    for (scheme, service) in SERVICES {
        members.extend(name_members(peers(scheme, &records(options, service)).await, &me.name, &own));
    }
    founders(options, &me.name, members)
}

/// The DNS name of a service.
fn records(options: &DnsOptions, service: &str) -> String {
    format!("_{service}{}._tcp.{}", options.service_suffix, options.domain)
}

/// The members of one service. A member whose host cannot be resolved is an error in the list.
async fn peers(scheme: Scheme, records: &str) -> Vec<Result<Peer, String>> {
    let targets = match dns_client::look_up(records).await {
        Ok(targets) => targets,
        Err(error) => return vec![Err(format!("{records}: {error}"))],
    };
    let mut peers = Vec::new();
    for SrvRecord { host, port, .. } in targets {
        peers.push(locate(Url { scheme, address: format!("{host}:{port}") }).await);
    }
    peers
}

async fn locate(url: Url) -> Result<Peer, String> {
    let found = lookup_host(url.address.as_str()).await.map(|addresses| addresses.collect());
    match found {
        Ok(addresses) => Ok(Peer { url, addresses }),
        Err(error) => Err(format!("failed to resolve {url}: {error}")),
    }
}

/// The members of one service as `name=url`. The member with one of the addresses in `own` is named `me`. The others
/// get numbers as names.
///
/// As in etcd, each service starts with 0. So a member that both services list at the same position has both URLs.
fn name_members(peers: Vec<Result<Peer, String>>, me: &str, own: &[Peer]) -> Vec<Result<String, String>> {
    let mut others = 0;
    let mut member = |Peer { url, addresses }: Peer| {
        let is_here = |own: &&Peer| own.addresses.iter().any(|address| addresses.contains(address));
        match own.iter().find(is_here) {
            Some(own) if own.url.scheme == url.scheme => Ok(format!("{me}={url}")),
            Some(own) => Err(format!("{url} has scheme mismatch with expected peer {}", own.url)),
            None => {
                let number = others;
                others += 1;
                Ok(format!("{number}={url}"))
            }
        }
    };
    peers.into_iter().map(|peer| peer.and_then(&mut member)).collect()
}

/// Builds the member list from `name=url` entries, which must include `me`. As in etcd, entries with errors are
/// skipped.
fn founders(options: &DnsOptions, me: &str, members: Vec<Result<String, String>>) -> Result<Founders, StartError> {
    let missing: Vec<_> = members.iter().filter_map(|member| member.as_ref().err().cloned()).collect();
    let found: Vec<_> = members.into_iter().flatten().collect();
    if found.is_empty() {
        let [secure, plain] = SERVICES.map(|(_, service)| records(options, service));
        let why = if missing.is_empty() { "there are none".to_owned() } else { missing.join("; ") };
        return Err(StartError::new(
            format!("error querying DNS SRV records for {secure} and {plain}: {why}"),
            "give one of these names a record for each member, with its host and its peer port, or name the members in \
             --initial-cluster",
        ));
    }
    missing.iter().for_each(|error| tracing::warn!(error, "failed to resolve during SRV discovery"));
    found.iter().for_each(|node| tracing::info!(node, "got bootstrap from DNS for etcd-server"));
    let found = found.join(",");
    let remedy = "give this member a record whose host and port lead to one of its --initial-advertise-peer-urls";
    match parse_founders(&found) {
        Ok(founders) if founders.iter().any(|(name, _)| name == me) => Ok(founders),
        Ok(_) => Err(StartError::new(format!("cannot find local etcd member {me:?} in SRV records: {found}"), remedy)),
        Err(error) => Err(StartError::new(format!("SRV records name no cluster: {found}: {error}"), remedy)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A peer at `10.0.0.LAST`.
    fn peer(url: &str, last: u8) -> Peer {
        let url = parse_url(url).expect(url);
        let (_, port) = url.host_and_port().expect("a host");
        Peer { addresses: vec![SocketAddr::from(([10, 0, 0, last], port))], url }
    }

    /// The members that `me` at 10.0.0.1 finds in the records of both services.
    fn found(own: &str, secure: &[(&str, u8)], plain: &[(&str, u8)]) -> Result<String, String> {
        let own = [peer(own, 1)];
        let services = [("https", secure), ("http", plain)].map(|(scheme, hosts)| {
            let peers = hosts.iter().map(|(host, last)| Ok(peer(&format!("{scheme}://{host}"), *last)));
            name_members(peers.collect(), "me", &own)
        });
        let options = DnsOptions { domain: "example.org".into(), service_suffix: "-blue".into() };
        let founders = founders(&options, "me", services.concat()).map_err(|error| error.to_string())?;
        let members = founders.iter().flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
        Ok(members.collect::<Vec<_>>().join(" "))
    }

    const THREE: [(&str, u8); 3] = [("a:2380", 3), ("b:2380", 1), ("c:2380", 2)];

    #[test]
    fn a_member_recognises_its_record_by_the_address() {
        for own in ["https://10.0.0.1:2380", "https://elsewhere.example.org:2380"] {
            assert_eq!(found(own, &THREE, &[]).expect(own), "0=https://a:2380 1=https://c:2380 me=https://b:2380");
        }
        assert_eq!(
            found("http://b:2380", &[], &THREE).expect("without TLS"),
            "0=http://a:2380 1=http://c:2380 me=http://b:2380"
        );
    }

    #[test]
    fn services_add_up() {
        assert_eq!(
            found("https://b:2380", &THREE[1..2], &[("a:2380", 3), ("c:2380", 2)]).expect("one of them with TLS"),
            "0=http://a:2380 1=http://c:2380 me=https://b:2380"
        );
        assert_eq!(
            found("https://b:2380", &THREE[..2], &[("a:2381", 3)]).expect("a has two URLs"),
            "0=http://a:2381 0=https://a:2380 me=https://b:2380"
        );
    }

    #[test]
    fn a_member_must_be_in_the_records() {
        for (own, secure, words) in [
            ("http://b:2380", &THREE[..0], "_etcd-server-ssl-blue._tcp.example.org and _etcd-server-blue._tcp."),
            ("http://b:2380", &THREE[1..2], ": https://b:2380 has scheme mismatch with expected peer http://b:2380; "),
            ("http://b:2380", &THREE[..2], "cannot find local etcd member \"me\" in SRV records: 0=https://a:2380; "),
            ("https://b:2381", &THREE[..], "cannot find local etcd member \"me\" in SRV records: 0="),
        ] {
            let error = found(own, secure, &[]).expect_err(own);
            assert!(error.contains(words), "{error}");
        }
    }
}
