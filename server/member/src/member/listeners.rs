//! The ports on which a member listens for clients, metrics and the web console. A starting member binds these ports
//! first, so that it notices early if one is in use. Once the member can answer requests, it hands the ports to the net
//! threads, which serve the connections. `peers/accept.rs` serves the ports to which other members connect.

use crate::bootstrap::start_error::StartError;
use crate::config::Config;

use daymark_net::NetThreads;
use daymark_net::listen::listener::{BoundListener, Role, bind};

/// Ports that are bound but do not accept connections yet.
pub(super) struct Listeners(Vec<BoundListener>);

impl Listeners {
    /// Binds the ports of `--listen-client-urls` and `--listen-client-http-urls`. If the second flag is set, the ports
    /// of the first serve only gRPC.
    pub(super) fn of_clients(config: &Config) -> Result<Self, StartError> {
        let apart = !config.listen_client_http.is_empty();
        let role = if apart { Role::ClientGrpc } else { Role::Client };
        let mut bound = bind(&config.listen_client, role, config.socket)?;
        bound.extend(bind(&config.listen_client_http, Role::ClientHttp, config.socket)?);
        Ok(Self(bound))
    }

    /// Binds the ports of `--listen-metrics-urls` and `--listen-console-urls`. The member opens these ports before the
    /// client ports, so that metrics and console are available while the member still waits for other members.
    pub(super) fn of_operators(config: &Config) -> Result<Self, StartError> {
        let mut bound = bind(&config.listen_metrics, Role::Metrics, config.socket)?;
        bound.extend(bind(&config.listen_console, Role::Console, config.socket)?);
        Ok(Self(bound))
    }

    /// Begins to accept connections, but answers only the requests for metrics and health that `daymark status` makes.
    /// Other connections wait. Calling the returned function begins full service and logs the addresses.
    pub(super) fn open_early(self, net: &NetThreads) -> impl FnOnce() + use<> {
        let facts =
            |bound: &BoundListener| (bound.role(), bound.address().to_owned(), bound.is_plain(), bound.is_secure());
        let ports: Vec<_> = self.0.iter().map(facts).collect();
        let serve = net.listen_early(self.0);
        move || {
            ports.iter().for_each(|(role, address, is_plain, is_secure)| log(*role, address, *is_plain, *is_secure));
            serve.send_replace(true);
        }
    }

    /// Begins to accept connections with full service, and logs the addresses.
    pub(super) fn open(self, net: &NetThreads) {
        self.open_early(net)();
    }
}

/// Logs that a port is being served. The texts must not change, because users' scripts wait for them.
fn log(role: Role, address: &str, is_plain: bool, is_secure: bool) {
    let traffic = match role {
        Role::Client => "grpc+http",
        Role::ClientGrpc => "grpc",
        Role::ClientHttp => "http",
        // `PeerAcceptor` opens the ports for peers, and `Starting` is a role of connections, never of a port.
        Role::Peer | Role::Starting => return,
        Role::Console => return tracing::info!(address, "serving the console"),
        Role::Metrics => return tracing::info!(address, "serving metrics"),
    };
    if is_plain {
        tracing::info!(traffic, address, "serving client traffic insecurely; this is strongly discouraged!");
    }
    if is_secure {
        tracing::info!(traffic, address, "serving client traffic securely");
    }
}
