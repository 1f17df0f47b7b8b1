//! Opens one connection to a peer URL, over TCP or a unix socket, and performs the TLS handshake if the URL's scheme
//! asks for it. [`dial_url`] opens the connections for Raft (module `dial`) and for requests for the member list
//! (module `ask`).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use daymark_core::values::{self, Url};
use daymark_net::listen::handshake::{HANDSHAKE_TIMEOUT, took_too_long};
use daymark_net::listen::listener::set_options;
use daymark_net::listen::tls::errors::explain_peer;
use daymark_raft::PeerStream;
use daymark_tls::Secure;
use rustls::pki_types::ServerName;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::tls::PeerTls;

/// The timeout for opening a connection, not counting the TLS handshake. Raft usually gives up earlier, after twice the
/// election timeout.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection between members may be idle before the system sends TCP keepalive probes. A connection that
/// carries Raft's heartbeats is normally not idle for that long.
pub(super) const KEEPALIVE_TIME: Duration = Duration::from_secs(10);
/// The interval between TCP keepalive probes.
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// A callback that returns the id and the peer URLs of every member that is currently known.
pub type Addresses = Arc<dyn Fn() -> Vec<(u64, Vec<String>)> + Send + Sync>;

/// Opens a connection to a peer URL. Fails if the URL requires TLS and `tls` is `None`. Must run on a Tokio runtime
/// with I/O and timers enabled.
pub async fn dial_url(url: &str, tls: Option<&PeerTls>) -> io::Result<PeerStream> {
    let url = values::parse_url(url).map_err(io::Error::other)?;
    let connecting = timeout(CONNECT_TIMEOUT, connect(&url)).await;
    let stream = connecting.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    if !url.scheme.is_secure() {
        return Ok(stream);
    }
    let tls = tls.ok_or_else(|| io::Error::other("it needs TLS; give --peer-cert-file and --peer-trusted-ca-file"))?;
    // The name that the certificate of the other member must have. Unix sockets are on this machine.
    let host = url.host_and_port().map_or("localhost", |(host, _)| host).to_owned();
    let name = ServerName::try_from(host).map_err(io::Error::other)?;
    let connector = TlsConnector::from(tls.fresh().await.client.clone());
    let handshake = timeout(HANDSHAKE_TIMEOUT, connector.connect(name, stream)).await;
    let secure = handshake.map_err(|_| took_too_long())?.map_err(explain_peer)?;
    Ok(Box::new(Secure::new(secure, explain_peer)))
}

/// Opens a connection to the address of `url`, without a timeout. Never uses TLS, even if the scheme asks for it.
pub(super) async fn connect(url: &Url) -> io::Result<PeerStream> {
    match url.host_and_port() {
        None => Ok(Box::new(UnixStream::connect(&url.address).await?)),
        Some((host, port)) => {
            let stream = TcpStream::connect((host, port)).await?;
            set_options(&stream, KEEPALIVE_TIME, KEEPALIVE_INTERVAL)?;
            Ok(Box::new(stream))
        }
    }
}
