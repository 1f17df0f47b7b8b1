//! Sends heartbeats to the members of all cells, over the connections and with the certificate that forwarded calls
//! use. A member that lists this proxy therefore serves it, which a move checks before its cutover.

use std::hash::{BuildHasher, RandomState};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use daymark_api::daymark::v1::ProxiesRequest;
use daymark_core::error::Code;
use daymark_core::rpc::Rpc;
use daymark_net::listen::forwarding::{HEARTBEAT_INTERVAL, HEARTBEAT_TTL};
use hashbrown::HashMap;
use tokio::time::{sleep, timeout};

use crate::cell::{self, Cell};
use crate::handler::Proxy;
use crate::link::{Failure, Link, frame_of};

/// How soon a new cell or connection gets its first heartbeat.
const DISCOVERY_INTERVAL: Duration = Duration::from_millis(250);

/// Starts the heartbeats of each connection. One thread runs this task.
pub async fn send_all(proxy: Rc<Proxy>) {
    let process = std::process::id();
    let name = format!("{}/{process}", rustix::system::uname().nodename().to_string_lossy());
    let request = frame_of(&ProxiesRequest { id: RandomState::new().hash_one(process), name });
    let mut cells: HashMap<String, Rc<Cell>> = HashMap::new();
    let mut links: HashMap<*const Link, Weak<Link>> = HashMap::new();
    loop {
        cells.retain(|_, cell| cell.entry.strong_count() > 0);
        links.retain(|_, link| link.strong_count() > 0);
        for entry in proxy.forwarder.table.cells() {
            if cells.get(&entry.name).is_none_or(|cell| cell.entry.as_ptr() != Arc::as_ptr(&entry)) {
                cells.extend(proxy.forwarder.cell(&entry.name).await.map(|cell| (entry.name.clone(), cell)));
            }
            for (_, link) in cells.get(&entry.name).into_iter().flat_map(|cell| cell.members_for(None)) {
                if links.insert(Rc::as_ptr(&link), Rc::downgrade(&link)).is_none() {
                    tokio::task::spawn_local(send(Rc::downgrade(&link), request.clone()));
                }
            }
        }
        sleep(DISCOVERY_INTERVAL).await;
    }
}

/// Ends with the connection, or when the member refuses this proxy. Only a restart changes that.
async fn send(link: Weak<Link>, request: Bytes) {
    while let Some(link) = link.upgrade() {
        let sent = timeout(HEARTBEAT_TTL, cell::call_for_itself(&link, Rpc::TenantProxies, request.clone())).await;
        if let Ok(Err(Failure::Status(error))) = sent
            && error.code() == Code::PermissionDenied
        {
            return;
        }
        drop(link);
        sleep(HEARTBEAT_INTERVAL).await;
    }
}
