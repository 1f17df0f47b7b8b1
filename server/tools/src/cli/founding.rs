//! Decides for `daymark member ensure` whether a member with an empty volume may found its cluster, and whether one
//! with data may continue alone. Both need proof that no other initial member has data.

use std::net::SocketAddr;

use anyhow::Context;
use daymark_core::values::{Founders, Url};
use daymark_diagnostics::health::metrics::Metrics;
use futures_util::future::join_all;
use tokio::net::TcpListener;

use super::connection::Connection;
use crate::page_server;

/// It is 0 until a member gets its first entry from a leader, and never again.
const LAST_INDEX: &str = "daymark_raft_last_index";
/// Only `ensure` has this metric. Its labels say for which member it answers.
const WAITING: &str = "daymark_member_ensure_waiting";

/// A surviving member has later writes than any backup.
pub const LOST_MAJORITY: &str = "If a majority has lost its data for good, recover from one voter that has data \
                                 (recovery.pod in the Helm chart, or else --recover); only without such a voter restore \
                                 a backup";

/// Two empty members of three are a quorum, and the same flags give them the ids of the old cluster. If the third is
/// silent, they cannot tell a first start from the loss of two volumes. So silence proves nothing: every other initial
/// member has to show that its log is empty.
///
/// It shows that on its page of metrics, which needs neither a quorum nor a login. `ensure` serves the page while it
/// waits, and the member does afterwards. So it does not matter who goes ahead first. Once a quorum has gone ahead,
/// the logs fill, and the remaining members join the running cluster instead.
pub struct Founding {
    port: u16,
    /// The name and the peer URL of each other initial member.
    others: Vec<(String, Url)>,
    /// The peer URLs of all initial members. Other URLs would found another cluster.
    initial_urls: String,
}

/// What the page of metrics at a host says.
#[derive(Debug, PartialEq)]
enum Evidence {
    Empty,
    HasData,
    /// Nothing, for this reason.
    Unknown(String),
}

/// Why the other initial members cannot be taken for empty.
pub enum Obstacle {
    /// This member or endpoint has data.
    HasData(String),
    /// Describes those that have shown nothing.
    Unproven(String),
}

impl Founding {
    /// Serves the page of a member without data at `address`, as long as the runtime lives.
    pub async fn listen(address: SocketAddr, founders: &Founders, own_urls: &[String]) -> anyhow::Result<Self> {
        let listener = TcpListener::bind(address).await.with_context(|| format!("could not listen on {address}"))?;
        let founding = Self::new(address.port(), founders, own_urls);
        let page = founding.page(own_urls);
        // All other paths fail, so that no health check takes this process for the member.
        tokio::spawn(page_server::serve(listener, move |path| (path == "/metrics").then(|| page.clone())));
        Ok(founding)
    }

    /// Asks the others at `port`, but serves no page itself.
    pub fn new(port: u16, founders: &Founders, own_urls: &[String]) -> Self {
        let urls: Vec<_> = founders.iter().flat_map(|(_, urls)| urls).map(Url::to_string).collect();
        let others = founders.iter().filter(|(_, urls)| !urls.iter().any(|url| own_urls.contains(&url.to_string())));
        let others = others.filter_map(|(name, urls)| Some((name.clone(), urls.first()?.clone()))).collect();
        Self { port, others, initial_urls: urls.join(" ") }
    }

    fn page(&self, own_urls: &[String]) -> String {
        let (own, initial) = (own_urls.join(" "), &self.initial_urls);
        format!("{LAST_INDEX} 0\n{WAITING}{{peer_urls=\"{own}\",initial_urls=\"{initial}\"}} 1\n")
    }

    /// `None` if all other initial members are empty. The hosts of `endpoints` are asked, too, because a replica may have
    /// the last copy of the data. They need not answer.
    pub async fn obstacle(&self, connection: &Connection, endpoints: &[String]) -> Option<Obstacle> {
        let founders = self
            .others
            .iter()
            .map(async |(name, url)| (name, self.ask(connection, &url.address, Some(&url.to_string())).await));
        let endpoints = endpoints.iter().map(async |endpoint| match connection.dialer(endpoint) {
            Ok(dialer) => (endpoint, self.ask(connection, dialer.authority(), None).await),
            Err(error) => (endpoint, Evidence::Unknown(error.to_string())),
        });
        let (founders, endpoints) = tokio::join!(join_all(founders), join_all(endpoints));
        if let Some((name, _)) = founders.iter().chain(&endpoints).find(|(_, evidence)| *evidence == Evidence::HasData)
        {
            return Some(Obstacle::HasData((*name).clone()));
        }
        let unknown = founders.iter().filter_map(|(name, evidence)| match evidence {
            Evidence::Unknown(why) => Some(format!("{name} has not ({why})")),
            Evidence::Empty | Evidence::HasData => None,
        });
        let unknown = unknown.collect::<Vec<_>>().join("; ");
        (!unknown.is_empty()).then_some(Obstacle::Unproven(unknown))
    }

    /// Reads the page at the host of `address`, which is `host:port`.
    async fn ask(&self, connection: &Connection, address: &str, peer_url: Option<&str>) -> Evidence {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let read = async {
            let dialer = connection.dialer(&format!("http://{host}:{}", self.port))?;
            anyhow::Ok(
                daymark_admin::cluster::http::get(&dialer, dialer.connect().await?, "/metrics", "daymark-ensure")
                    .await?,
            )
        };
        match tokio::time::timeout(connection.timeout, read).await {
            Ok(Ok((_, page))) => self.evidence(&page, peer_url),
            Ok(Err(error)) => {
                // The last cause is enough. The whole chain, for each member, would not fit on a screen.
                let chain = format!("{error:#}");
                Evidence::Unknown(format!("port {}: {}", self.port, chain.rsplit(": ").next().unwrap_or_default()))
            }
            Err(_) => Evidence::Unknown(format!("port {} does not answer", self.port)),
        }
    }

    /// `peer_url` is that of the initial member that should have served `page`.
    fn evidence(&self, page: &str, peer_url: Option<&str>) -> Evidence {
        let metrics = Metrics::parse(page);
        let is_other_member = |urls: &str| !urls.split(' ').any(|url| Some(url) == peer_url);
        match metrics.value(LAST_INDEX) {
            Some(index) if index > 0.0 => Evidence::HasData,
            // etcd, which cannot be a member that this command has let go ahead.
            None if metrics.value("etcd_server_has_leader").is_some() => Evidence::HasData,
            None => Evidence::Unknown("its metrics are not those of a member".into()),
            Some(_) if metrics.label(WAITING, "peer_urls").is_some_and(is_other_member) => {
                Evidence::Unknown("another member answers at its host".into())
            }
            Some(_) if metrics.label(WAITING, "initial_urls").is_some_and(|urls| urls != self.initial_urls) => {
                Evidence::Unknown("it has another --initial-cluster".into())
            }
            Some(_) => Evidence::Empty,
        }
    }
}

#[cfg(test)]
mod tests {
    use daymark_core::values::parse_founders;

    use super::*;

    #[test]
    fn only_the_right_member_proves_that_it_is_empty() {
        const TWO: &str = "a=http://a:2380,b=http://b:2380";
        let founding = |founders, own: &str| Founding::new(1, &parse_founders(founders).unwrap(), &[own.to_owned()]);
        let page = |founders, own: &str| founding(founders, own).page(&[own.to_owned()]);
        let of_b = |page: &str| founding(TWO, "http://a:2380").evidence(page, Some("http://b:2380"));
        assert_eq!(of_b(&page(TWO, "http://b:2380")), Evidence::Empty);
        assert_eq!(of_b("etcd_server_has_leader 0\ndaymark_raft_last_index 0\n"), Evidence::Empty);
        assert_eq!(of_b("etcd_server_has_leader 0\ndaymark_raft_last_index 1\n"), Evidence::HasData);
        assert_eq!(of_b("etcd_server_has_leader 0\n"), Evidence::HasData);
        for page in ["", "404 page not found", &page(TWO, "http://a:2380"), &page("b=http://b:2380", "http://b:2380")] {
            assert!(matches!(of_b(page), Evidence::Unknown(_)), "{page}");
        }
    }
}
