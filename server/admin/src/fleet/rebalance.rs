//! Drains a cell, and balances pools. Both plan their moves from one survey, and run a few at a time.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};

use super::placement::{Load, Move};
use super::survey::{Survey, load_of};
use super::{Event, Fleet, not_found};
use crate::{Context, Result};

/// Moves that were planned together, by the name of their whole tenant. Those of one tenant run one after the other.
pub type Plan = BTreeMap<String, Vec<Move>>;

/// How the moves of a plan run.
#[derive(Copy, Clone)]
pub struct Pace {
    /// Tenants that move at once.
    pub parallel: usize,
    /// Whether tenants move whose clients reach them without a proxy.
    pub force: bool,
}

impl Survey {
    /// The moves that empty the cell `name` into the other cells of its pool, the largest tenants first.
    pub fn plan_drain(&self, name: &str) -> Result<Plan> {
        let cell = self.contents.cells.get(name);
        let pool_name =
            &cell.ok_or_else(|| not_found(format!("the fleet has no cell {name:?}; see `daymark fleet status`")))?.pool;
        let (mut pool, mut plan, mut leaving) = (self.pool(pool_name), Plan::new(), Vec::new());
        pool.0.remove(name);
        for (whole, known) in &self.contents.tenants {
            for (tenant, place) in known.record.places(whole).filter(|(_, place)| place.cell == name) {
                leaving.push((whole, tenant, place, self.listed(name, tenant).map_or(Load::EMPTY_TENANT, load_of)));
            }
        }
        leaving.sort_by(|one, other| other.3.bytes.total_cmp(&one.3.bytes));
        for (whole, tenant, place, load) in leaving {
            let to = place.next.clone().or_else(|| pool.place(load));
            let to = to.ok_or_else(|| {
                not_found(format!("the pool {pool_name} has no other open cell that answers: add one"))
            })?;
            plan.entry(whole.clone()).or_default().push(Move { tenant: tenant.to_owned(), from: name.to_owned(), to });
        }
        Ok(plan)
    }

    /// The moves that even out `pool`, or each pool. Split tenants stay, because their operator has chosen their cells.
    pub fn plan_balance(&self, pool: Option<&str>) -> Result<Plan> {
        let pools: BTreeSet<_> = self.contents.cells.values().map(|cell| cell.pool.as_str()).collect();
        require!(pool.is_none_or(|pool| pools.contains(pool)), NotFound, "the fleet has only the pools {pools:?}");
        let (mut movable, mut plan) = (BTreeMap::<_, Vec<_>>::new(), Plan::new());
        for (name, known) in self.contents.tenants.iter().filter(|(_, known)| known.record.parts.is_empty()) {
            let home = &known.record.home;
            let listed = self.listed(&home.cell, name).filter(|listed| {
                listed.tenant.as_ref().and_then(|tenant| tenant.settings.as_ref()).is_some_and(|it| !it.suspended)
            });
            match (&home.next, listed) {
                // An earlier run was killed.
                (Some(to), _) => {
                    plan.insert(
                        name.clone(),
                        vec![Move { tenant: name.clone(), from: home.cell.clone(), to: to.clone() }],
                    );
                }
                (None, Some(listed)) => {
                    movable.entry(home.cell.clone()).or_default().push((name.clone(), load_of(listed)))
                }
                (None, None) => {}
            }
        }
        for name in pools.into_iter().filter(|name| pool.is_none_or(|pool| pool == *name)) {
            plan.extend(
                self.pool(name).balance(movable.clone()).into_iter().map(|one| (one.tenant.clone(), vec![one])),
            );
        }
        Ok(plan)
    }
}

impl Fleet {
    /// Runs the moves of `plan`. One that fails does not stop the others. Returns how many were made.
    pub async fn run_plan(&self, plan: &Plan, Pace { parallel, force }: Pace) -> Result<usize> {
        let run = |moves: Vec<Move>| async move {
            let mut failed = Vec::new();
            for one in moves {
                match self.move_to(&one.tenant, &one.to, force).await {
                    Ok(_) => self.progress.report(Event::Moved(one)),
                    Err(error) => {
                        failed.push(one.tenant.clone());
                        self.progress.report(Event::NotMoved(one, error));
                    }
                }
            }
            failed
        };
        let failed = stream::iter(plan.clone().into_values()).map(run).buffer_unordered(parallel.max(1)).concat().await;
        let count = plan.values().map(Vec::len).sum();
        require!(
            failed.is_empty(),
            FailedPrecondition,
            "{} of {count} moves have failed, see above: {}",
            failed.len(),
            failed.join(", ")
        );
        Ok(count)
    }

    /// Closes the cell `name`, and moves everything out of it. Returns the number of moves.
    pub async fn drain(&self, name: &str, pace: Pace) -> Result<usize> {
        // A drain that cannot work must not leave the cell closed.
        self.survey().await?.plan_drain(name)?;
        self.set_closed(name, true).await?;
        let mut count = 0;
        // A command that has chosen the cell before it was closed may still bring a tenant.
        loop {
            for (whole, known) in &self.directory.read(false).await?.tenants {
                let is_elsewhere = |place: &daymark_proxy::records::Place| place.cell != name;
                let record = &known.record;
                let is_splitting = record.is_changing() && record.places(whole).all(|(_, place)| place.next.is_none());
                let is_unsettled = record
                    .places(whole)
                    .filter(|(_, place)| place.cells().any(|cell| cell == name))
                    .any(|(_, place)| is_splitting || is_elsewhere(place));
                if is_unsettled {
                    self.settle(whole).await.with_context(|| format!("the tenant {whole}"))?;
                }
            }
            let plan = self.survey().await?.plan_drain(name)?;
            if plan.is_empty() {
                return Ok(count);
            }
            count += self.run_plan(&plan, pace).await?;
        }
    }
}
