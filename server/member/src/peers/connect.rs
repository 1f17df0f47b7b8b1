//! Opens one connection to a member, over TCP or a unix socket, and performs the TLS handshake if the URL's scheme asks
//! for it. [`dial_urls`] opens the connections for Raft (module `dial`), for requests for the member list (module
//! `ask`) and for repairs. Each step has a limit of its own, and the error names the step.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use daymark_client::dial::tcp::{Tcp, first_of};
use daymark_core::values::{self, Url};
use daymark_net::listen::handshake::took_too_long;
use daymark_net::listen::listener::set_options;
use daymark_net::listen::tls::errors::explain_peer;
use daymark_raft::PeerStream;
use daymark_tls::Secure;
use rustls::pki_types::ServerName;
use tokio::net::UnixStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::tls::PeerTls;

/// How long a connection between members may be idle before the system sends TCP keepalive probes. A connection that
/// carries Raft's heartbeats is normally not idle for that long.
pub(super) const KEEPALIVE_TIME: Duration = Duration::from_secs(10);
/// The interval between TCP keepalive probes.
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// A callback that returns the id and the peer URLs of every member that is currently known.
pub type Addresses = Arc<dyn Fn() -> Vec<(u64, Vec<String>)> + Send + Sync>;

/// Opens a connection to whichever of a member's peer URLs answers first. `patience` limits each round trip. `turn`
/// says how many URLs, and then addresses, go from the front to the end. The error names all URLs; its kind is
/// `ConnectionRefused` if all of them refused. Must run on a Tokio runtime with I/O and timers enabled.
pub async fn dial_urls(
    urls: &[String],
    tls: Option<&PeerTls>,
    patience: Duration,
    turn: usize,
) -> io::Result<PeerStream> {
    let count = urls.len().max(1);
    let attempts = urls.iter().cycle().skip(turn % count).take(urls.len()).map(|text| async move {
        let url = values::parse_url(text).map_err(io::Error::other)?;
        let dialed = dial_url(&url, tls, patience, turn / count).await;
        dialed.map_err(|error| io::Error::new(error.kind(), format!("{text}: {error}")))
    });
    first_of(attempts.collect()).await
}

async fn dial_url(url: &Url, tls: Option<&PeerTls>, patience: Duration, turn: usize) -> io::Result<PeerStream> {
    // Also without certificates, so that a refused connection shows that the other member has ended.
    let stream = connect(url, patience, turn).await?;
    if !url.scheme.is_secure() {
        return Ok(stream);
    }
    let tls = tls.ok_or_else(|| io::Error::other("it needs TLS; give --peer-cert-file and --peer-trusted-ca-file"))?;
    // The name that the certificate of the other member must have. Unix sockets are on this machine.
    let host = url.host_and_port().map_or("localhost", |(host, _)| host).to_owned();
    let name = ServerName::try_from(host).map_err(io::Error::other)?;
    let connector = TlsConnector::from(tls.fresh().await.client.clone());
    // TLS 1.2 needs two round trips.
    let handshake = timeout(2 * patience, connector.connect(name, stream)).await;
    let secure = handshake.map_err(|_| took_too_long())?.map_err(explain_peer)?;
    Ok(Box::new(Secure::new(secure, explain_peer)))
}

/// Opens a connection to an address of `url`. Never uses TLS, even if the scheme asks for it.
async fn connect(url: &Url, patience: Duration, turn: usize) -> io::Result<PeerStream> {
    let Some((host, port)) = url.host_and_port() else { return Ok(Box::new(UnixStream::connect(&url.address).await?)) };
    // The handshake shows who answers, so an old address does no harm, and members outlast their name servers.
    let tcp = Tcp { patience: Some(patience), turn, addresses_age_max: Duration::MAX };
    let stream = tcp.connect(host, port).await?;
    set_options(&stream, KEEPALIVE_TIME, KEEPALIVE_INTERVAL)?;
    Ok(Box::new(stream))
}
