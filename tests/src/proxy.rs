//! A fleet's proxy as a child process.

use crate::{
    caller::Caller,
    command::Running,
    ports,
    process::{Program, clear_settings},
    wait::eventually,
};

/// A running proxy, which is killed when this is dropped.
pub struct Proxy {
    /// Its process and its log.
    pub process: Running,
    /// The port for clients.
    pub port: u16,
}

impl Proxy {
    /// Starts a proxy without TLS for the fleet directory at the endpoint `directory`, and waits until it serves.
    pub fn start(program: &Program, directory: &str) -> Self {
        let port = ports::free();
        let mut command = program.command();
        clear_settings(&mut command);
        command.args(["proxy", "--endpoints", directory, &format!("--listen-client-urls=http://127.0.0.1:{port}")]);
        let mut process = Running::start(&mut command);
        eventually("the proxy serves", || {
            assert!(!process.has_ended(), "the proxy has exited");
            process.said().contains("ready to serve client requests")
        });
        Self { process, port }
    }

    /// `host:port` for clients.
    pub fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// A new connection whose calls name this tenant.
    pub async fn tenant(&self, name: &str) -> Caller {
        Caller::connect(&self.endpoint()).await.tenant(name)
    }
}
