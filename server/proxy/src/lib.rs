//! The proxy of a fleet, see `docs/guides/fleet.md`. A fleet is several ordinary clusters, its *cells*, behind one address. The
//! proxy sends each call to the cell of its tenant. It has no state of its own, and no rights in a cell.
//!
//! ```text
//! net -> Proxy -> Table (which tenant) -> targets (which part, which cell) -> Cell (which member) -> Link (HTTP/2)
//!                   ^
//!                   '-- follower <-- the fleet directory
//! ```
//!
//! The cell alone decides who owns a key. The proxy's routes are a cache: a cell that says "moved" has applied nothing,
//! so the proxy reads the route again and repeats the call.
//!
//! Reading order: [`records`] and [`directory`] (also used by the commands), `table`, `follower`, `targets`, `link`,
//! `cell`, `forward`, `switches`, `handler`, `streams`, `split_watch`, `snapshot`.

#![deny(clippy::unwrap_used)]
#![allow(clippy::disallowed_methods, reason = "calls wait, and connections have time-outs")]

mod cell;
pub mod directory;
mod fair_share;
mod follower;
mod forward;
mod handler;
mod heartbeats;
mod link;
pub mod records;
mod session;
mod snapshot;
mod split_watch;
mod streams;
mod switches;
mod table;
mod targets;

use std::rc::Rc;
use std::sync::Arc;

use daymark_client::config::Tls;
use daymark_core::metrics::Metrics;
use daymark_core::metrics::exposition::Exposition;
pub use daymark_net::listen::forwarding::HEARTBEAT_TTL;
use daymark_net::{NetOptions, NetThreads};

use directory::Directory;
use forward::Forwarder;
use handler::Proxy;
pub use snapshot::JoinSnapshots;
pub use table::Table;

/// The options of a proxy, beside those of its listeners.
#[derive(Clone, Debug)]
pub struct Options {
    /// How it connects to cells whose endpoints are encrypted.
    pub tls: Option<Tls>,
    /// What `MemberList` answers in the place of the members' client URLs.
    pub advertised: Vec<String>,
    /// Makes one snapshot of those of a split tenant. The proxy itself knows no file format.
    pub join_snapshots: JoinSnapshots,
}

/// Reads `directory`, for however long that takes, and then follows it in a task of the current runtime.
pub async fn follow(directory: Directory) -> Arc<Table> {
    let table = Table::new(directory);
    let revision = follower::load(&table).await;
    tokio::spawn(follower::run(table.clone(), revision));
    table
}

/// Starts the threads that serve clients by `table`. The caller gives them their listeners. `expose` adds metrics.
///
/// This must not be generic: the whole request path would be compiled again in each caller's crate.
pub fn start(
    table: Arc<Table>,
    options: Options,
    net: NetOptions,
    expose: Box<dyn Fn(&mut Exposition) + Send + Sync>,
) -> std::io::Result<NetThreads> {
    let exposed = table.clone();
    let metrics = Metrics::new(
        net.threads,
        false,
        Arc::new(move |metrics, out| {
            metrics.admission.expose(std::time::Instant::now(), out);
            exposed.expose(out);
            expose(out);
        }),
    );
    let streams_max = daymark_net::streams_of_thread_max(net.threads);
    let answers = net.answers.clone();
    NetThreads::start(net, metrics, move |thread| {
        let forwarder = Forwarder::new(table.clone(), options.tls.clone(), answers.clone(), streams_max);
        let proxy = Rc::new(Proxy {
            forwarder,
            advertised: options.advertised.clone(),
            join_snapshots: options.join_snapshots,
        });
        if thread == 0 {
            tokio::task::spawn_local(switches::follow_all(proxy.clone()));
            tokio::task::spawn_local(heartbeats::send_all(proxy.clone()));
        }
        proxy
    })
}
