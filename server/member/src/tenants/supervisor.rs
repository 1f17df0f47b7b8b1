//! The periodic work of tenants that goes through Raft: ending leases, ticks for bookmarks, automatic compactions and
//! comparisons with the other members. It is the same work as for tenant zero. One task looks at a few numbers of each
//! tenant, and starts the work only where there is some, so an idle tenant has neither a task nor a timer.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use daymark_api::etcdserverpb as pb;
use daymark_core::command::Kind;
use daymark_core::error::Error;
use daymark_state::apply::registry::Slot;
use daymark_state::published::members::Role;
use tokio::task::{JoinHandle, spawn_local};

use super::router::Router;
use crate::background::compactor::Plan;
use crate::background::{LEASE_CHECK_INTERVAL, corruption};
use crate::config::AutoCompaction;
use crate::frontend::Frontend;
use crate::peers::HashSource;
use crate::services::corruption::CheckedCluster;

/// The recent rates of the tenants are sampled at one of so many rounds.
const SAMPLE_ROUNDS: u64 = 10;

/// A task that ends when this is dropped.
struct Task(JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// What runs for one tenant.
struct Supervised {
    slot: Arc<Slot>,
    is_suspended: bool,
    leases: Option<Task>,
    bookmarks: Option<Task>,
    compactions: Option<Box<Compactions>>,
}

struct Compactions {
    config: AutoCompaction,
    plan: Plan,
    next_sample: Instant,
}

impl Router {
    /// Does the periodic work of all tenants. Only one net thread runs this task. Never returns.
    pub async fn supervise(self: Rc<Self>) {
        for (interval, source) in self.tenants.options.corruption_checks.clone() {
            spawn_local(self.clone().compare_regularly(interval, source));
        }
        let (registry, activity) = (&self.tenants.registry, &self.zero.shared.published.activity);
        let (mut all, mut version) = (BTreeMap::new(), None);
        for round in 0_u64.. {
            activity.pause(LEASE_CHECK_INTERVAL).await;
            let current = Some(registry.version());
            if std::mem::replace(&mut version, current) != current {
                self.follow_directory(&mut all);
            }
            let now = Instant::now();
            for one in all.values_mut().filter(|one| !one.is_suspended) {
                let tenancy = &one.slot.tenancy;
                let leases = async |frontend: &Frontend| frontend.run_lessor().await;
                self.keep_running(&mut one.leases, tenancy.leases.load(Ordering::Relaxed) > 0, &one.slot, leases);
                let ticks = async |frontend: &Frontend| frontend.run_bookmark_ticks().await;
                self.keep_running(&mut one.bookmarks, tenancy.has_bookmarks.load(Ordering::Relaxed), &one.slot, ticks);
                if let Some(compactions) = one.compactions.as_mut().filter(|it| it.next_sample <= now) {
                    self.compact_if_due(&one.slot, compactions, now);
                }
            }
            if round % SAMPLE_ROUNDS == 0 {
                self.tenants.hosted.lock().values().for_each(|hosted| hosted.gate.sample());
            }
        }
    }

    fn follow_directory(&self, all: &mut BTreeMap<u64, Supervised>) {
        all.retain(|_, one| !one.slot.tenancy.is_closed());
        // The rows of a deleted tenant stay for as long as anything has it open.
        self.tenants.hosted.lock().retain(|_, hosted| !hosted.slot.tenancy.is_closed());
        for slot in self.tenants.registry.all().into_iter().filter(|slot| !slot.tenancy.record().filling) {
            let (is_suspended, seconds, revisions) =
                slot.tenancy.setting(|it| (it.suspended, it.keep_seconds, it.keep_revisions));
            let id = slot.tenancy.id;
            let one = all.entry(id).or_insert(Supervised {
                slot,
                is_suspended,
                leases: None,
                bookmarks: None,
                compactions: None,
            });
            if is_suspended || one.is_suspended {
                (one.leases, one.bookmarks) = (None, None);
                // When it leads again, it adds the time of its rest to each lease.
                self.tenants.hosted.lock().get(&id).inspect(|hosted| hosted.shared.lessor.rest());
            }
            one.is_suspended = is_suspended;
            let config = match (seconds, revisions) {
                (1.., _) => AutoCompaction::Periodic(Duration::from_secs(seconds.unsigned_abs())),
                (_, 1..) => AutoCompaction::Revision(revisions),
                (0, 0) => self.tenants.options.auto_compaction,
                _ => AutoCompaction::Off,
            };
            if one.compactions.as_ref().is_none_or(|it| it.config != config) {
                one.compactions =
                    Plan::of(config).map(|plan| Box::new(Compactions { config, plan, next_sample: Instant::now() }));
            }
        }
    }

    /// Starts or ends the `task` that does `work` for the tenant in `slot`.
    fn keep_running(
        self: &Rc<Self>,
        task: &mut Option<Task>,
        is_needed: bool,
        slot: &Arc<Slot>,
        work: impl AsyncFnOnce(&Frontend) + 'static,
    ) {
        if !is_needed {
            *task = None;
        } else if task.is_none() {
            *task = Some(Task(self.spawn_in(slot, work)));
        }
    }

    fn spawn_in(self: &Rc<Self>, slot: &Arc<Slot>, work: impl AsyncFnOnce(&Frontend) + 'static) -> JoinHandle<()> {
        let (this, slot) = (self.clone(), slot.clone());
        spawn_local(async move {
            if let Ok(guest) = this.guest(slot).await {
                work(&guest.frontend).await;
            }
        })
    }

    fn compact_if_due(self: &Rc<Self>, slot: &Arc<Slot>, compactions: &mut Compactions, now: Instant) {
        let Some(keyspace) = slot.opened().map(|published| &published.keyspace) else { return };
        compactions.next_sample = now + compactions.plan.interval();
        // Every member takes samples, so that a new leader knows the period before its election.
        let Some(revision) = compactions.plan.on_sample(now, keyspace.current_revision()) else { return };
        if revision > keyspace.compact_revision().max(1) {
            if !self.zero.shared.raft.status().is_leader {
                return;
            }
            self.spawn_in(slot, async move |frontend: &Frontend| {
                let request = pb::CompactionRequest { revision, physical: false };
                let tenant = frontend.shared.published.tenant_id();
                match frontend.proposer.propose_own(Kind::Compact, &request).await {
                    Ok(_) | Err(Error::Compacted) => tracing::debug!(tenant, revision, "compacted a tenant"),
                    Err(error) => tracing::warn!("tenant-id" = tenant, revision, %error, "failed auto compaction, to be tried again"),
                }
            });
        }
        compactions.plan.on_compacted(now);
    }

    /// Compares one tenant after the other with the other members. A tenant that differs gets its own alarm.
    async fn compare_regularly(self: Rc<Self>, interval: Duration, source: HashSource) {
        let (shared, mut checked) = (&self.zero.shared, BTreeMap::new());
        loop {
            tokio::time::sleep(interval).await;
            let before: BTreeMap<u64, i64> = std::mem::take(&mut checked);
            let ids: Vec<u64> = self.tenants.registry.index().by_id.keys().copied().collect();
            for id in ids {
                let Some(slot) = self.tenants.registry.get(id).filter(|slot| slot.opened().is_some()) else { continue };
                let is_replica = shared.published.role() == Role::Replica;
                if !is_replica && !shared.raft.status().is_leader {
                    break;
                }
                let Ok(guest) = self.guest(slot).await else { continue };
                let cluster = CheckedCluster(guest.frontend.maintenance.clone());
                let compared = match is_replica {
                    true => corruption::check_replica(&cluster, source).await.map(|may_serve| {
                        if !may_serve {
                            (shared.on_fatal)(corruption::REPLICA_DIFFERS.into());
                        }
                    }),
                    false => {
                        let last = before.get(&id).copied().unwrap_or(0);
                        corruption::check(&cluster, source, last).await.map(|revision| _ = checked.insert(id, revision))
                    }
                };
                if let Err(error) = compared {
                    tracing::warn!("tenant-id" = id, %error, "comparing what members hold failed, to be tried again");
                }
            }
        }
    }
}
