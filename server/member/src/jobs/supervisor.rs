//! [`Supervisor`], which runs the periodic work of all stores that goes through Raft: ending leases, ticks for bookmarks,
//! automatic compactions, ending a freeze that has lasted too long, and comparisons with the other members. It looks at
//! a few numbers of each store, and starts a task only where there is work, so an idle tenant costs next to nothing.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use daymark_api::etcdserverpb as pb;
use daymark_core::command::Kind;
use daymark_state::published::fence::FenceState;
use daymark_state::published::members::Role;
use tokio::task::{JoinHandle, spawn_local};

use crate::background::compactor::{self, Plan};
use crate::background::{LEASE_CHECK_INTERVAL, bookmark_ticks, corruption};
use crate::config::AutoCompaction;
use crate::frontend::{Frontend, Shared};
use crate::peers::HashSource;
use crate::services::corruption::CheckedCluster;
use crate::tenants::router::Router;
use crate::tenants::store::Store;

/// The recent rates of the tenants are sampled at one of so many rounds.
const SAMPLE_ROUNDS: u64 = 10;
/// How long a freeze lasts unless it says otherwise.
const FREEZE_TIME: Duration = Duration::from_secs(3);

/// The periodic work of a member's stores.
#[derive(Clone)]
pub struct Supervisor {
    pub router: Rc<Router>,
    /// For tenant zero, and for tenants that have no such setting.
    pub auto_compaction: AutoCompaction,
    /// Selects the stores to look after. Only tests leave any out.
    pub is_supervised: fn(&Store) -> bool,
}

/// A task that ends when this is dropped.
struct Task(JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// What runs for one store.
struct Supervised {
    store: Store,
    stands_still: bool,
    leases: Option<Task>,
    bookmarks: Option<Task>,
    compactions: Option<(AutoCompaction, Task)>,
    /// With the version of the fence that it is to end.
    thaw: Option<(u64, Task)>,
}

impl Supervisor {
    /// Does the work, except for the comparisons. Only one net thread runs this task. Never returns.
    pub async fn run(self) {
        let (tenants, activity) = (&self.router.tenants, &self.router.zero.shared.published.activity);
        let (mut all, mut version) = (BTreeMap::new(), None);
        for round in 0..u64::MAX {
            let current = Some(tenants.registry.version());
            if std::mem::replace(&mut version, current) != current {
                self.follow_directory(&mut all);
            }
            for one in all.values_mut().filter(|one| !one.stands_still) {
                let (has_leases, has_bookmarks) = one.store.may_have_leases_and_bookmarks();
                self.keep_running(&mut one.leases, has_leases, &one.store, async |it| it.run_lessor().await);
                self.keep_running(&mut one.bookmarks, has_bookmarks, &one.store, tick_bookmarks);
            }
            if round % SAMPLE_ROUNDS == 0 {
                tenants.sample();
            }
            activity.pause(LEASE_CHECK_INTERVAL).await;
        }
    }

    /// Compares one store after the other with the other members, every `interval`. A store that differs gets its own
    /// alarm, and a replica that differs stops. Only one net thread runs this task. Never returns.
    pub async fn compare_regularly(self, interval: Duration, source: HashSource) {
        let (shared, mut checked) = (&self.router.zero.shared, BTreeMap::new());
        loop {
            tokio::time::sleep(interval).await;
            let before: BTreeMap<u64, i64> = std::mem::take(&mut checked);
            let has_work = || shared.published.role() == Role::Replica || shared.raft.status().is_leader;
            for store in self.stores().into_iter().filter(|store| store.opened().is_some()).take_while(|_| has_work()) {
                let Ok(entered) = self.router.enter(&store).await else { continue };
                let last = checked.entry(store.id()).or_insert(before.get(&store.id()).copied().unwrap_or(0));
                match corruption::step(&CheckedCluster(entered.frontend.maintenance.clone()), source, last).await {
                    Ok(true) => {}
                    Ok(false) => (shared.on_fatal)(corruption::replica_differs(shared.published.member_id).into()),
                    // Leadership may be lost, or the quorum busy: the next check is soon enough.
                    Err(error) => {
                        tracing::warn!(tenant = store.name(), %error, "comparing what members hold failed, to be tried again");
                    }
                }
            }
        }
    }

    fn stores(&self) -> Vec<Store> {
        let mut stores = Store::all(&self.router.zero.shared.published, &self.router.tenants.registry);
        stores.retain(self.is_supervised);
        stores
    }

    fn follow_directory(&self, all: &mut BTreeMap<u64, Supervised>) {
        all.retain(|_, one| !one.store.is_closed());
        self.router.tenants.forget_closed();
        for store in self.stores() {
            let one = all.entry(store.id()).or_insert(Supervised {
                store,
                stands_still: false,
                leases: None,
                bookmarks: None,
                compactions: None,
                thaw: None,
            });
            let store = &one.store;
            one.stands_still = store.stands_still();
            if one.stands_still {
                (one.leases, one.bookmarks) = (None, None);
                self.router.tenants.rest_lessor(store.id());
            }
            let config = if one.stands_still { AutoCompaction::Off } else { self.compaction_of(store) };
            if one.compactions.as_ref().is_none_or(|(running, _)| *running != config) {
                let task = |plan| Task(spawn_local(self.clone().compact(store.clone(), plan)));
                one.compactions = Plan::of(config).map(|plan| (config, task(plan)));
            }
            let (version, is_frozen) = (store.fence().version(), store.fence().state() == FenceState::Frozen);
            if one.thaw.as_ref().is_none_or(|(of, _)| *of != version) {
                one.thaw = is_frozen.then(|| (version, Task(spawn_local(self.clone().thaw(store.clone())))));
            }
        }
    }

    fn compaction_of(&self, store: &Store) -> AutoCompaction {
        match store.slot().map_or((0, 0), |slot| slot.tenancy.setting(|it| (it.keep_seconds, it.keep_revisions))) {
            (seconds @ 1.., _) => AutoCompaction::Periodic(Duration::from_secs(seconds.unsigned_abs())),
            (_, revisions @ 1..) => AutoCompaction::Revision(revisions),
            (0, 0) => self.auto_compaction,
            _ => AutoCompaction::Off,
        }
    }

    /// Starts or ends the `task` that does `work` for `store`.
    fn keep_running(
        &self,
        task: &mut Option<Task>,
        is_needed: bool,
        store: &Store,
        work: impl AsyncFnOnce(&Frontend) + 'static,
    ) {
        if !is_needed {
            *task = None;
        } else if task.is_none() {
            let (router, store) = (self.router.clone(), store.clone());
            *task = Some(Task(spawn_local(async move {
                if let Ok(entered) = router.enter(&store).await {
                    work(&entered.frontend).await;
                }
            })));
        }
    }

    async fn compact(self, store: Store, plan: Plan) {
        let compact = async |revision| {
            let request = pb::CompactionRequest { revision, physical: false };
            self.router.enter(&store).await?.frontend.proposer.propose_own(Kind::Compact, &request).await.map(drop)
        };
        let keyspace = || store.opened().map(|published| published.keyspace.clone());
        compactor::run(plan, store.name(), keyspace, self.router.zero.shared.raft.clone(), compact).await;
    }

    /// Ends the freeze of `store` once its time is over, so that a command that dies during the switch stops no writes
    /// for long. Every member counts the time, and whichever leads proposes.
    async fn thaw(self, store: Store) {
        let Some(fence) = store.fence().load() else { return };
        let hold = Some(Duration::from_millis(fence.hold_millis.unsigned_abs())).filter(|hold| !hold.is_zero());
        tokio::time::sleep(hold.unwrap_or(FREEZE_TIME)).await;
        let (raft, admin) = (&self.router.zero.shared.raft, &self.router.admin);
        while store.fence().load().as_ref() == Some(&fence) {
            if !raft.status().is_leader || admin.thaw(&store, (*fence).clone()).await.is_err() {
                tokio::time::sleep(LEASE_CHECK_INTERVAL).await;
            }
        }
    }
}

/// Proposes the current time while this member leads. Bookmarks measure with it how far their consumers lag.
async fn tick_bookmarks(frontend: &Frontend) {
    let Shared { published, raft, settings, on_fatal, .. } = &*frontend.shared;
    on_fatal(
        bookmark_ticks::run(published, raft, &frontend.pool, &frontend.proposer, settings.quota_bytes).await.into(),
    );
}
