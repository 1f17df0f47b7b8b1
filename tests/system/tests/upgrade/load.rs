//! Applications that write, read, watch and hold a lease while members are replaced.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use daymark_client::{Client, Config, Result, config::Tls, kv::PutOptions, lease::Keeper};
use daymark_tests::{
    registers::{Registers, Verdict},
    wait::eventually,
    wire::runtime,
};
use tokio::sync::oneshot;

const REGISTERS: usize = 4;
/// Calls of the load between two steps of an upgrade.
const CALLS_PER_STEP: u64 = 300;
const LEASE_TTL_SECS: i64 = 10;

/// How applications reach their store. Their clients repeat what can be repeated.
#[derive(Clone, Debug, Default)]
pub struct Route {
    pub tenant: Option<&'static str>,
    pub endpoints: Vec<String>,
    /// These get the reads and watches while they answer.
    pub replicas: Vec<String>,
    /// The certificate authority of the members, if the applications use TLS.
    pub cacert: Option<PathBuf>,
}

impl Route {
    pub fn connect(&self) -> Client {
        let scheme = if self.cacert.is_some() { "https" } else { "http" };
        let urls = |endpoints: &[String]| Vec::from_iter(endpoints.iter().map(|it| format!("{scheme}://{it}")));
        let tls = self.cacert.clone().map(|cacert| Tls { cacert: Some(cacert), ..Tls::default() });
        let config = Config { tls, ..Config::new(urls(&self.endpoints)) };
        let mut builder = Client::builder(config).replicas(urls(&self.replicas));
        if let Some(tenant) = self.tenant {
            builder = builder.tenant(tenant);
        }
        builder.build().expect("valid endpoints")
    }
}

/// Applications at work, in a thread of their own.
pub struct Load {
    route: Route,
    calls: Arc<AtomicU64>,
    stop: oneshot::Sender<()>,
    worker: JoinHandle<Verdict>,
}

impl Load {
    pub fn start(route: Route) -> Self {
        let calls = Arc::<AtomicU64>::default();
        let (stop, stopped) = oneshot::channel();
        let worker = thread::spawn({
            let (route, calls) = (route.clone(), calls.clone());
            move || runtime().block_on(work(route, calls, stopped))
        });
        let load = Self { route, calls, stop, worker };
        // Its first calls go to one member, which has to run.
        load.go_on();
        load
    }

    /// Waits until so much more has been done.
    pub fn go_on(&self) {
        let before = self.calls.load(Ordering::Relaxed);
        eventually("the load goes on", || {
            self.worker.is_finished() || self.calls.load(Ordering::Relaxed) >= before + CALLS_PER_STEP
        });
    }

    /// Nothing that was acknowledged may be lost, and no call may have failed.
    pub fn finish(self) {
        self.go_on();
        let _ = self.stop.send(());
        let Verdict { checked, failed, failures, write_max, wrong, .. } =
            self.worker.join().expect("the load does not panic");
        let route = self.route;
        println!("{route:?}: {checked} calls checked, the longest write took {write_max:.2?}, {failed} failed");
        assert!(wrong.is_empty(), "{route:?}: {wrong:#?}");
        assert!(failures.is_empty(), "{route:?}: applications have seen the upgrade: {failures:#?}");
    }
}

async fn work(route: Route, calls: Arc<AtomicU64>, mut stopped: oneshot::Receiver<()>) -> Verdict {
    let client = route.connect();
    let members = [&route.endpoints[..], &route.replicas].concat();
    let registers = Registers::start_with(route.tenant, &members, REGISTERS, |_| vec![route.connect()]).await;
    let mut keeper = hold_a_lease(&client).await.expect("a healthy cluster");
    tokio::select! {
        () = count(&registers, &calls) => {}
        _ = &mut stopped => {}
        error = keeper.lost() => panic!("the lease is lost: {error}"),
    }
    let held = client.kv().get("held").await.expect("a healthy cluster");
    assert_eq!(held.kvs.first().map(|kv| kv.lease), Some(keeper.id()), "the key has gone with its lease");
    // Otherwise it would expire while the members are compared.
    client.lease().revoke(keeper.id()).await.expect("a healthy cluster");
    registers.finish().await
}

async fn count(registers: &Registers, calls: &AtomicU64) {
    loop {
        calls.store(registers.checked(), Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn hold_a_lease(client: &Client) -> Result<Keeper> {
    let lease = client.lease().grant(LEASE_TTL_SECS, 0).await?.id;
    client.kv().put_with("held", "value", PutOptions { lease, ..PutOptions::default() }).await?;
    client.lease().keep_alive(lease).await
}
