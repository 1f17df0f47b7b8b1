//! Moves a tenant as a Kubernetes operator would: in a task that can be canceled and resumed.
//!
//! ```sh
//! cargo run -p daymark-admin --example move_tenant -- blue 127.0.0.1:2379 127.0.0.1:2479
//! ```

use std::sync::Arc;

use daymark_admin::transfer::{Event, Migration, NewTenant, Seed};
use daymark_admin::{Access, ErrorKind, Progress, Result};
use daymark_client::Config;
use tokio::sync::{Notify, mpsc};

/// Moves the tenant `name` between two clusters without authentication. Returns the revision of the cutover, or `None`
/// if the new cluster has another tenant with this name.
pub async fn move_tenant(name: &str, from: &str, to: &str) -> Result<Option<i64>> {
    let [source, target] = [from, to].map(|endpoint| Access::new(Config::new([endpoint])).in_tenant(name));
    let mut tenant = NewTenant::default();
    tenant.allow_unprotected = true;
    let migration = Migration::new(source, target, Seed::Tenant(tenant));

    // The first task copies the tenant, and then waits for a signal that never comes.
    let (sender, mut events) = mpsc::unbounded_channel();
    let mut first = migration.clone();
    first.cutover = Some(Arc::new(Notify::new()));
    first.progress = Progress::new(move |event| drop(sender.send(event)));
    let task = tokio::spawn(async move { first.run().await.map(drop) });
    while let Some(event) = events.recv().await {
        println!("{event}");
        if let Event::Ready = event {
            task.abort();
        }
    }
    match task.await {
        Err(ended) if ended.is_cancelled() => println!("canceled; the old tenant still serves"),
        Ok(Err(error)) if error.kind() == ErrorKind::AlreadyExists => return Ok(None),
        ended => ended??,
    }

    // The clusters record the progress, so the second task continues with the same copy.
    let completion = tokio::spawn(async move { migration.run().await }).await??;
    Ok(Some(completion.revision))
}

#[cfg(not(test))]
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [name, from, to] = &arguments[..] else { return Err("usage: move_tenant NAME FROM TO".into()) };
    let revision = move_tenant(name, from, to).await?.ok_or("the new cluster has another tenant with this name")?;
    println!("moved at revision {revision}");
    Ok(())
}
