//! The ports of one member for clients, metrics and the console. They are bound at the start, and accept connections
//! once the member can answer. `peers/accept.rs` serves the ports for other members.

use crate::bootstrap::start_error::StartError;
use crate::config::Config;
use crate::net::NetThreads;
use crate::net::listen::listener::{BoundListener, Role, bind};

/// Ports that are bound but do not accept connections yet.
pub(super) struct Listeners(Vec<BoundListener>);

impl Listeners {
    /// The ports for clients.
    pub(super) fn of_clients(config: &Config) -> Result<Self, StartError> {
        let apart = !config.listen_client_http.is_empty();
        let role = if apart { Role::ClientGrpc } else { Role::Client };
        let mut bound = bind(&config.listen_client, role, config.socket)?;
        bound.extend(bind(&config.listen_client_http, Role::ClientHttp, config.socket)?);
        Ok(Self(bound))
    }

    /// The ports for metrics, health checks and the console. They answer even while the member still waits for other
    /// members.
    pub(super) fn of_operators(config: &Config) -> Result<Self, StartError> {
        let mut bound = bind(&config.listen_metrics, Role::Metrics, config.socket)?;
        bound.extend(bind(&config.listen_console, Role::Console, config.socket)?);
        Ok(Self(bound))
    }

    /// Begins to accept connections. Until the returned function is called, only `daymark status` gets an answer.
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

    /// Begins to serve.
    pub(super) fn open(self, net: &NetThreads) {
        self.open_early(net)();
    }
}

/// Scripts of users wait for these log lines.
fn log(role: Role, address: &str, is_plain: bool, is_secure: bool) {
    let traffic = match role {
        Role::Client => "grpc+http",
        Role::ClientGrpc => "grpc",
        Role::ClientHttp => "http",
        // `PeerAcceptor` opens the first, and only connections have the second.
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
