//! Busy tenants beside the one that a test looks at. They use the keys and lease ids that tests use, and they are
//! compacted, branched and deleted all the time. None of it may show in another tenant.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use daymark_api::{daymark::v1, etcdserverpb as pb};
use tokio::{
    net::TcpStream,
    task::JoinHandle,
    time::{sleep, timeout},
};

use crate::caller::{Caller, Refusal, put, watch_all};

const KEYS: [&str; 8] = ["a", "ab", "b", "c", "begin", "register/00", "register/01", "shared/0"];
const PAUSE: Duration = Duration::from_millis(5);
/// A member may be stopped for longer. The next round then takes another one.
const ROUND_MAX: Duration = Duration::from_secs(3);

/// The neighbours work until this is dropped.
pub struct Neighbours {
    writes: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

impl Neighbours {
    /// Creates the tenant `name` between two neighbours, so that their rows enclose its rows. The cluster must be
    /// healthy, and its authentication disabled.
    pub async fn around(name: &str, endpoints: &[String]) -> Self {
        let root = Caller::connect(&endpoints[0]).await;
        for name in ["before", name, "after"] {
            root.create_tenant(name, v1::TenantSettings::default()).await;
        }
        let writes = Arc::<AtomicU64>::default();
        Self { writes: writes.clone(), task: tokio::spawn(work(endpoints.to_vec(), writes)) }
    }

    /// Their acknowledged writes so far.
    pub fn writes(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }
}

impl Drop for Neighbours {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn work(endpoints: Vec<String>, writes: Arc<AtomicU64>) {
    for (endpoint, name) in endpoints.iter().cycle().zip(["before", "after"].iter().cycle()) {
        // The member may be dead. Its neighbours go on elsewhere.
        if let Ok(socket) = TcpStream::connect(endpoint).await {
            let _ = socket.set_nodelay(true);
            let round = async { round(&Caller::over(socket, endpoint).await?, name, &writes).await };
            let _ = timeout(ROUND_MAX, round).await;
        }
        sleep(PAUSE).await;
    }
}

async fn round(root: &Caller, name: &str, writes: &AtomicU64) -> Result<(), Refusal> {
    let tenant = root.tenant(name);
    let _watcher = tenant.stream(watch_all(0)).await?;
    let lease = 1 + (writes.load(Ordering::Relaxed) % 7) as i64;
    // An earlier round may have left the lease or the copy behind, so these calls may fail.
    let _ = tenant.call(pb::LeaseGrantRequest { id: lease, ttl: 2 }).await;
    let mut revision = 0;
    for (number, key) in KEYS.iter().cycle().take(20).enumerate() {
        let request = pb::PutRequest { lease: if number % 3 == 0 { lease } else { 0 }, ..put(key, "of a neighbour") };
        revision = tenant.call(request).await?.header.map_or(0, |header| header.revision);
        writes.fetch_add(1, Ordering::Relaxed);
        sleep(PAUSE).await;
    }
    let _ = root.call(v1::DeleteTenantRequest { name: "copy".into(), id: 0 }).await;
    let _ =
        root.call(v1::BranchTenantRequest { name: name.into(), new_name: "copy".into(), ..Default::default() }).await;
    tenant.call(pb::CompactionRequest { revision, physical: false }).await?;
    tenant.call(pb::LeaseRevokeRequest { id: lease }).await.map(drop)
}
