//! A deterministic simulation of transfers. The real driver and state machine run against a [`World`], two commands at a
//! time, while clients write. At any call, a command may crash or stall, the request or its response may be lost, or
//! the request may arrive much later. Freezes expire, proxies open copies, and a cell may be lost. Outside a fleet,
//! migrations and take-backs run in both directions.
//!
//! `DAYMARK_TRANSFERS` (10,000) sets how many transfers run, and `DAYMARK_SEED` the first seed.

mod shadow;
mod world;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use daymark_client::tenant::FenceRequest;
use daymark_proxy::directory::Stored;
use daymark_proxy::records::Tenant as Record;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use self::world::{CELLS, HOME, PART, PREFIX, Violation, World};
use super::driver::{Clusters, Decide, Reply, drive};
use super::machine::next;
use super::state::{Address, Edit, Goal, Intent, Observed, Phase, Side, Step, Store, Target, Transfer};
use crate::{Progress, Result};

const COMMANDS_PER_SEED: usize = 6;
/// A command that has not ended after so many calls waits for a lost cell, or is stuck.
const CALLS_MAX: usize = 300;

type Request = Box<dyn FnOnce(&mut World) + Send>;
/// How often each step has met each fate.
type Coverage = BTreeMap<(&'static str, Fate), u64>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fate {
    Delivered,
    RequestLost,
    ResponseLost,
    Delayed,
    Crash,
}

const FAULTS: [Fate; 4] = [Fate::RequestLost, Fate::ResponseLost, Fate::Delayed, Fate::Crash];

struct Network {
    world: World,
    random: u64,
    /// The chance of a fault at a write. Reads fail less often, or few commands would get far.
    fault_percent: usize,
    delayed: Vec<Request>,
    /// Whether the client library retries each freeze, and its first try stays in the network. Delayed requests then
    /// arrive together, as after a partition. So a freeze and its handover can follow the thaw of a rollback.
    repeats_freezes: bool,
    has_crashed: bool,
    /// The running command has decided on a write, which is the most dangerous moment to stall.
    is_about_to_write: bool,
    violation: Option<Violation>,
    coverage: Coverage,
    transfers: u64,
}

impl Network {
    /// A number below `bound`, from a generator that is fast without optimisation.
    fn below(&mut self, bound: usize) -> usize {
        self.random = self.random.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (self.random >> 33) as usize % bound
    }

    fn change<T>(&mut self, request: impl FnOnce(&mut World) -> T) -> T {
        let response = request(&mut self.world);
        self.violation = self.violation.or(self.world.check().err());
        response
    }

    fn deliver_delayed(&mut self) {
        std::mem::take(&mut self.delayed).into_iter().for_each(|request| self.change(request));
    }

    /// What happens between two calls.
    fn tick(&mut self, may_write: bool) {
        match self.below(100) {
            group @ 0..8 if may_write => self.world.write(group % 2),
            8 | 9 => self.change(World::expire_freezes),
            10 | 11 => _ = self.change(World::carry_receipt),
            12..24 if self.repeats_freezes && self.is_about_to_write => self.deliver_delayed(),
            12 | 13 if !self.repeats_freezes && !self.delayed.is_empty() => {
                let index = self.below(self.delayed.len());
                let request = self.delayed.swap_remove(index);
                self.change(request);
            }
            24 if self.world.lost.is_none() && self.below(20) == 0 => self.world.lost = Some(CELLS[self.below(3)]),
            _ => {}
        }
    }

    fn random_intent(&mut self) -> Intent {
        let to = CELLS[self.below(3)];
        let is_fleet = self.world.directory.is_some();
        match (self.below(10), self.world.lost) {
            (0..5, _) if !is_fleet => MIGRATE,
            _ if !is_fleet => TAKE_BACK,
            (0..3, Some(cell)) => in_fleet(Goal::Lose(cell.into())),
            (0..3, None) => in_fleet(Goal::Settle),
            (3..5, _) => in_fleet(Goal::Place { name: PART.into(), to: to.into(), prefix: Some(PREFIX.into()) }),
            (5, _) => move_to(PART, to),
            _ => move_to(HOME, to),
        }
    }
}

const MIGRATE: Intent = Intent::Migrate(Target::Created { exists: false });
const TAKE_BACK: Intent = Intent::TakeBack { is_target_lost: false };

fn in_fleet(goal: Goal) -> Intent {
    Intent::Fleet { whole: HOME.into(), goal }
}

fn move_to(name: &str, cell: &str) -> Intent {
    in_fleet(Goal::Place { name: name.into(), to: cell.into(), prefix: None })
}

/// The view of one command. Each call first yields to the scheduler.
#[derive(Clone)]
struct Link {
    network: Arc<Mutex<Network>>,
    /// The source and the target outside a fleet.
    direction: [&'static str; 2],
}

const DIRECTIONS: [[&str; 2]; 2] = [[CELLS[0], CELLS[1]], [CELLS[1], CELLS[0]]];

impl Link {
    fn between(&self, direction: [&'static str; 2]) -> Self {
        Self { direction, ..self.clone() }
    }

    fn address(&self, side: Side, of: Option<&Transfer>) -> Address {
        let outside = || Address { name: HOME.into(), cell: self.direction[side as usize].into() };
        of.map_or_else(outside, |transfer| transfer.address(side).clone())
    }

    async fn read<T>(&self, request: impl FnOnce(&mut World) -> Result<T>) -> Result<T> {
        futures_util::pending!();
        let mut network = self.network.lock();
        require!(network.below(2_000) >= network.fault_percent, Unavailable, "no response");
        request(&mut network.world)
    }

    async fn write<T>(
        &self,
        step: &'static str,
        request: impl FnOnce(&mut World) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.network.lock().is_about_to_write = true;
        futures_util::pending!();
        let mut network = self.network.lock();
        let percent = network.fault_percent * if network.repeats_freezes && step == "hand over" { 3 } else { 1 };
        let fate = if network.below(100) < percent { FAULTS[network.below(4)] } else { Fate::Delivered };
        *network.coverage.entry((step, fate)).or_default() += 1;
        network.has_crashed = fate == Fate::Crash;
        match fate {
            Fate::Delivered => return network.change(request),
            Fate::RequestLost => {}
            Fate::ResponseLost => drop(network.change(request)),
            Fate::Crash if network.below(2) == 0 => drop(network.change(request)),
            Fate::Delayed | Fate::Crash => network.delayed.push(Box::new(|world| drop(request(world)))),
        }
        fail!(Unavailable, "no response")
    }

    async fn fence(&self, step: &'static str, request: &FenceRequest) -> Result<Reply> {
        let request = request.clone();
        Ok(Reply::Fence(Box::new(self.write(step, move |world| world.fence(&request)).await?)))
    }

    async fn create(&self, step: &'static str, like: Side, seen: &Observed) -> Result<u64> {
        let at = self.address(Side::Target, seen.transfer.as_ref());
        let source = seen.store(like)?.clone();
        self.write(step, move |world| world.create(&at, &source)).await
    }

    /// Starts a command, whose result says whether it has succeeded.
    fn start(&self, intent: Intent, decide: Decide) -> BoxFuture<'static, bool> {
        let mut link = self.clone();
        Box::pin(async move { drive(&mut link, &intent, decide, &Progress::default()).await.is_ok() })
    }

    fn run_alone(&self, intent: Intent, decide: Decide) -> bool {
        let mut command = self.start(intent, decide);
        (0..CALLS_MAX).map(|_| poll(&mut command)).find(Poll::is_ready) == Some(Poll::Ready(true))
    }
}

fn poll(command: &mut BoxFuture<'static, bool>) -> Poll<bool> {
    command.as_mut().poll(&mut Context::from_waker(Waker::noop()))
}

impl Clusters for Link {
    async fn read_record(&mut self) -> Result<Option<Stored<Record>>> {
        self.read(|world| Ok(world.directory.clone())).await
    }

    async fn read_store(&mut self, side: Side, of: Option<&Transfer>) -> Result<Option<Store>> {
        self.read(|world| Ok(world.named(&self.address(side, of))?.map(|it| it.store.clone()))).await
    }

    async fn execute(&mut self, step: &Step, seen: &Observed) -> Result<Reply> {
        let id = |side| seen.store(side).map_or(0, |store| store.tenant.id);
        let [source, target] = [Side::Source, Side::Target].map(id);
        match step {
            Step::Check => {}
            Step::Record(_, record) => {
                let revision = seen.cancellation().0;
                let new = Stored { record: Record::clone(record), revision: revision + 1 };
                let replace = move |world: &mut World| {
                    require!(world.directory.as_ref().is_some_and(|it| it.revision == revision), Conflict, "outdated");
                    world.directory = Some(new);
                    Ok(())
                };
                self.write("record", replace).await?;
            }
            Step::Copy { from_snapshot } => {
                let mut copy = target;
                if *from_snapshot {
                    copy = self.create("create", Side::Source, seen).await?;
                    self.write("fill", move |world| world.finish_filling(copy)).await?;
                }
                let mut network = self.network.lock();
                network.transfers += u64::from(network.fault_percent > 0);
                return Ok(Reply::Following((copy, copy)));
            }
            Step::Prepare => return Ok(Reply::Reached(Phase::Prepared { hold: Duration::ZERO })),
            Step::Synchronize => {
                let is_take_back = seen.store(Side::Source)?.moved().is_some();
                let stopped = self.read(|world| world.get(if is_take_back { target } else { source }).cloned()).await?;
                let phase =
                    Phase::Synchronized { revision: stopped.store.revision, version: stopped.store.tenant.version };
                if !is_take_back {
                    self.write("append", move |world| world.append(target, &stopped)).await?;
                }
                return Ok(Reply::Reached(phase));
            }
            Step::Freeze(_, request) => {
                let reply = self.fence("freeze", request).await;
                let mut network = self.network.lock();
                if network.repeats_freezes {
                    let first_try = request.clone();
                    network.delayed.push(Box::new(move |world| drop(world.fence(&first_try))));
                }
                return reply;
            }
            Step::Claim => {
                let at = self.address(Side::Target, None);
                self.write("claim", move |world| world.claim(&at)).await?;
            }
            Step::HandOver(_, request) => return self.fence("hand over", request).await,
            Step::Open(Side::Target, request) => return self.fence("open", request).await,
            Step::Open(Side::Source, request) => return self.fence("take back", request).await,
            Step::Thaw(_, request) => return self.fence("thaw", request).await,
            Step::Abandon(request) => return self.fence("abandon", request).await,
            Step::Invalidate => {
                self.write("invalidate", move |world| world.get(source).map(|it| it.store.tenant.version += 1)).await?;
            }
            Step::Delete(Side::Source) => self.write("delete source", move |world| world.delete(source)).await?,
            Step::Delete(Side::Target) => self.write("delete copy", move |world| world.delete(target)).await?,
            Step::DeleteUnfilled => {
                let replacement = self.create("delete unfilled", Side::Target, seen).await?;
                self.write("delete unfilled", move |world| world.delete(replacement)).await?;
            }
            Step::Purge => self.write("purge", move |world| world.get(source).map(|it| it.writes[1] = 0)).await?,
            _ => panic!("stores with a fence need no {step:?}"),
        }
        Ok(Reply::Done)
    }

    async fn back_off(&mut self) {}

    fn new_attempt(&mut self) -> u64 {
        2 + self.network.lock().below(1 << 30) as u64
    }
}

/// Runs random commands under faults, two at a time.
fn run_commands(link: &Link, decide: Decide) {
    let mut commands: Vec<(BoxFuture<'static, bool>, usize)> = Vec::new();
    let mut intent = link.network.lock().random_intent();
    // A take-back succeeds only if nobody has written.
    let may_write = link.network.lock().below(3) > 0;
    let mut started = 0;
    while started < COMMANDS_PER_SEED || !commands.is_empty() {
        let mut network = link.network.lock();
        if commands.len() < 2 && started < COMMANDS_PER_SEED && (commands.is_empty() || network.below(2) == 0) {
            if network.below(4) > 0 {
                intent = network.random_intent();
            }
            let direction = DIRECTIONS[usize::from(started > 0 && network.below(5) < 2)];
            commands.push((link.between(direction).start(intent.clone(), decide), 0));
            started += 1;
        }
        // One command makes a few calls or many, while the other stalls.
        let index = network.below(commands.len());
        let bound = [5, 40, 150][network.below(3)];
        let calls = network.below(bound);
        drop(network);
        for _ in 0..=calls {
            let (command, age) = &mut commands[index];
            *age += 1;
            let has_ended = poll(command).is_ready() || *age > CALLS_MAX;
            let mut network = link.network.lock();
            network.tick(may_write);
            if std::mem::take(&mut network.has_crashed) || has_ended {
                drop(commands.swap_remove(index));
                break;
            }
            if std::mem::take(&mut network.is_about_to_write) && network.below(5) == 0 {
                break;
            }
        }
    }
}

/// Ends the faults, and runs what an operator would. Returns whether the tenant serves then.
fn settles(link: &Link, decide: Decide) -> bool {
    let mut network = link.network.lock();
    network.fault_percent = 0;
    network.deliver_delayed();
    let is_fleet = network.world.directory.is_some();
    // Outside a fleet, declaring a cluster lost gives up its writes by design. So it comes back instead.
    network.world.lost.take_if(|_| !is_fleet);
    network.change(World::expire_freezes);
    if !is_fleet {
        network.change(World::delete_orphans);
    }
    let lost = network.world.lost;
    drop(network);
    let run = |intent| link.run_alone(intent, decide);
    let has_succeeded = match lost {
        _ if !is_fleet => [MIGRATE, TAKE_BACK].iter().any(|intent| {
            DIRECTIONS.into_iter().any(|direction| link.between(direction).run_alone(intent.clone(), decide))
        }),
        None => run(in_fleet(Goal::Settle)),
        Some(cell) => {
            let has_succeeded = run(in_fleet(Goal::Lose(cell.into())));
            // This settles a transfer between the other cells, but cannot clean up in the lost one.
            run(in_fleet(Goal::Settle));
            has_succeeded
        }
    };
    has_succeeded && link.network.lock().world.is_settled()
}

fn simulate(seed: u64, decide: Decide) -> Network {
    let network = Arc::new(Mutex::new(Network {
        world: World::new(seed % 5 < 3),
        random: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15),
        fault_percent: [5, 15, 30][(seed % 3) as usize],
        delayed: Vec::new(),
        repeats_freezes: seed.is_multiple_of(4),
        has_crashed: false,
        is_about_to_write: false,
        violation: None,
        coverage: Coverage::new(),
        transfers: 0,
    }));
    let link = Link { network, direction: DIRECTIONS[0] };
    run_commands(&link, decide);
    let has_settled = settles(&link, decide);
    let mut network = Arc::into_inner(link.network).expect("all commands have ended").into_inner();
    network.violation = network.violation.or((!has_settled).then_some(Violation::Unsettled));
    network
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().expect("a number"))
}

#[test]
fn transfers_keep_one_writer_and_the_last_copy() {
    let mut coverage = Coverage::new();
    let mut transfers = 0;
    let mut lost_cells = 0;
    let mut seed = setting("DAYMARK_SEED", 0);
    while transfers < setting("DAYMARK_TRANSFERS", 10_000) {
        let ended = simulate(seed, next);
        assert_eq!(ended.violation, None, "seed {seed}: {:#?}", ended.world);
        ended.coverage.into_iter().for_each(|(key, count)| *coverage.entry(key).or_default() += count);
        transfers += ended.transfers;
        lost_cells += u64::from(ended.world.lost.is_some());
        seed = seed.wrapping_add(1);
    }
    println!("{transfers} transfers, {lost_cells} lost cells: {coverage:?}");
    assert!(lost_cells > 0);
    assert_eq!(coverage.len(), 16 * (FAULTS.len() + 1), "each of the 16 steps must meet each fault");
}

fn assert_found(bug: Decide, expected: Violation) {
    let seed = (0..50_000).find(|seed| simulate(*seed, bug).violation == Some(expected));
    let seed = seed.expect("the simulation finds the bug");
    assert_eq!(simulate(seed, next).violation, None, "seed {seed} fails without the bug");
    println!("{expected:?} at seed {seed}");
}

#[test]
fn finds_a_withdrawal_that_skips_the_rollback() {
    let bug: Decide = |intent, run, seen| match next(intent, run, seen)? {
        Step::Record(Edit::Cancel, mut record) if record.home.next.is_some() => {
            record.home.next = None;
            Ok(Step::Record(Edit::Withdraw, record))
        }
        step => Ok(step),
    };
    assert_found(bug, Violation::NoRoute);
}

#[test]
fn finds_a_take_back_that_leaves_the_copy_arriving() {
    let bug: Decide = |intent, run, seen| match (next(intent, run, seen)?, intent) {
        (Step::Abandon(_), Intent::TakeBack { .. }) => {
            Ok(Step::Open(Side::Source, seen.store(Side::Source)?.opening(false)))
        }
        (step, _) => Ok(step),
    };
    assert_found(bug, Violation::TwoWriters);
}

#[test]
fn finds_a_rollback_that_overlooks_the_handover() {
    let bug: Decide = |intent, run, seen| match (next(intent, run, seen)?, intent) {
        (Step::Record(Edit::Switch, _), Intent::Fleet { goal: Goal::Settle, .. }) => Ok(Step::Delete(Side::Target)),
        (step, _) => Ok(step),
    };
    assert_found(bug, Violation::LastCopyDeleted);
}

#[test]
fn finds_a_rollback_that_deletes_an_arriving_copy() {
    let bug: Decide = |intent, run, seen| match (next(intent, run, seen)?, intent) {
        (Step::Abandon(_), Intent::Fleet { .. }) => Ok(Step::Delete(Side::Target)),
        (step, _) => Ok(step),
    };
    assert_found(bug, Violation::Unsettled);
}

#[test]
fn finds_a_move_that_deletes_unclaimed_remains() {
    let bug: Decide = |intent, run, seen| match next(intent, run, seen)? {
        Step::Claim => Ok(Step::Delete(Side::Target)),
        step => Ok(step),
    };
    assert_found(bug, Violation::Unsettled);
}

#[test]
fn finds_take_backs_that_ignore_the_order_of_handovers() {
    let bug: Decide = |intent, run, seen| {
        let mut step = next(intent, run, seen)?;
        if let Step::Freeze(_, request) | Step::HandOver(_, request) | Step::Abandon(request) = &mut step {
            request.fence.get_or_insert_default().attempt = run.attempt;
        }
        Ok(step)
    };
    assert_found(bug, Violation::TwoWriters);
}
