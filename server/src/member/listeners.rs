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

    /// Begins to accept connections.
    pub(super) fn open(self, net: &NetThreads) {
        for listener in &self.0 {
            let address = listener.address();
            // Scripts of users wait for these log lines.
            let traffic = match listener.role() {
                Role::Client => "grpc+http",
                Role::ClientGrpc => "grpc",
                Role::ClientHttp => "http",
                // `PeerAcceptor` opens these.
                Role::Peer => continue,
                Role::Console => {
                    tracing::info!(address, "serving the console");
                    continue;
                }
                Role::Metrics => {
                    tracing::info!(address, "serving metrics");
                    continue;
                }
            };
            if listener.is_plain() {
                tracing::info!(traffic, address, "serving client traffic insecurely; this is strongly discouraged!");
            }
            if listener.is_secure() {
                tracing::info!(traffic, address, "serving client traffic securely");
            }
        }
        net.listen(self.0);
    }
}
