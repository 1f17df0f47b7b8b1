//! A service registry whose instances disappear with their processes.
//! Usage: `registry serve ENDPOINTS SERVICE ADDRESS TTL_SECS`, `registry watch ENDPOINTS SERVICE`

use std::time::Duration;

use daymark_client::{Change, Client, Config};

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let args: Vec<String> = std::env::args().collect();
    let [_, role, endpoints, service, rest @ ..] = &args[..] else { anyhow::bail!("too few arguments") };
    let services = Client::new(Config::new(endpoints.split(',')))?.namespace("services/");
    if let ("serve", [address, ttl_secs]) = (role.as_str(), rest) {
        let registration = services.register(service, address, Duration::from_secs(ttl_secs.parse()?)).await?;
        tokio::signal::ctrl_c().await?;
        return Ok(registration.close().await?);
    }
    anyhow::ensure!(role == "watch", "expected `serve` with an address and a TTL, or `watch`");
    let mut changes = services.service(service).await?.store().changes();
    loop {
        match changes.next().await? {
            Change::Put { old: None, new } => println!("+ {}", new.value),
            Change::Deleted { old } => println!("- {}", old.value),
            _ => {}
        }
    }
}
