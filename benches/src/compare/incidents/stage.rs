//! Carries out one incident on a new cluster: starts the load, causes the fault, waits for the recovery, and audits the
//! writes. Signals go only to the children of [`Servers`], and only its own disks, links and logs get faults.

use std::{
    hash::{BuildHasher, RandomState},
    ops::Range,
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use daymark_api::{
    Method,
    etcdserverpb::{CompactionRequest, DefragmentRequest, MoveLeaderRequest, StatusRequest},
};
use rustix::process::Signal;

use super::{
    audit,
    load::{History, Load},
    plan::{
        BETWEEN_PAUSES, Incident, IncidentSettings, PAUSE, SLOW_ROUND_TRIP, SMALL_MTU_BYTES, STALL_MILLIS, STALLS,
        Victim,
    },
    results::{Run, Step},
};
use crate::{
    compare::{network::LinkFault, servers::Servers},
    interrupt, store,
};

/// The fault comes when the load has been served in time for this long, or else at the timeout. Earlier requests are not
/// counted, because they measure the start of the cluster.
const LEAD: Duration = Duration::from_secs(1);
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// Up to this much is added at random. Otherwise each fault would meet the same phase of the requests and heartbeats.
const LEAD_JITTER_MICROS: u64 = 100_000;
/// The load ends when it has been served in time for this long after the fault, or else at the timeout.
const RECOVERED_AFTER: Duration = Duration::from_millis(1500);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
const STALL_PERIOD: Duration = Duration::from_secs(1);
/// The time that is allowed for filling a blocked pipe.
const PIPE_FILL_TIME: Duration = Duration::from_millis(100);
const POLL_PERIOD: Duration = Duration::from_millis(20);
/// For the calls of the operator, of which a defragmentation is the longest.
const CALL_TIMEOUT: Duration = Duration::from_secs(600);
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

struct Stage<'a> {
    servers: &'a mut Servers,
    load: &'a Load,
    /// The time of the load from which the results count.
    origin: Duration,
    leader: usize,
    own: usize,
    steps: Vec<Step>,
}

/// Fails if the incident cannot be carried out. Requests that fail are a result.
pub fn perform(incident: Incident, settings: &IncidentSettings, servers: &mut Servers) -> Result<Run> {
    let leader = find_leader(servers)?;
    let own = (leader + 1) % servers.len();
    let endpoints = (0..servers.len()).filter(|index| *index == own || incident.uses_all_endpoints());
    let addresses = endpoints.map(|index| servers.address(index)).collect::<Result<_>>()?;
    let load = Load::start(incident, addresses, settings.rate.into())?;
    wait_until_punctual(servers, &load, LEAD, WARM_UP_TIMEOUT)?;
    let jitter = Duration::from_micros(RandomState::new().hash_one(()) % LEAD_JITTER_MICROS);
    sleep_until(&load, load.elapsed() + jitter)?;
    ensure!(find_leader(servers)? == leader, "the leader has changed before the incident");
    let origin = load.elapsed().saturating_sub(LEAD);
    let mut stage = Stage { servers, load: &load, origin, leader, own, steps: Vec::new() };
    stage.cause(incident, Duration::from_secs_f64(settings.hang_seconds))?;
    let steps = stage.steps;
    let has_recovered = wait_until_punctual(servers, &load, RECOVERED_AFTER, RECOVERY_TIMEOUT)?;
    let history = load.finish()?;
    let violations = audit_members(servers, &history)?;
    Ok(Run { steps, has_recovered, violations, leases: history.leases, ..Run::of(&history.samples, origin) })
}

impl Stage<'_> {
    fn cause(&mut self, incident: Incident, hang: Duration) -> Result<()> {
        let (leader, own) = (self.leader, self.own);
        let member = |victim| if victim == Victim::Leader { leader } else { own };
        let followers = (0..self.servers.len()).filter(|index| *index != leader);
        let leader_last: Vec<_> = followers.chain([leader]).collect();
        match incident {
            Incident::Defragmentation => {
                self.step("compaction", leader, |servers| {
                    let status = call(servers, leader, &StatusRequest {}, STATUS_TIMEOUT)?;
                    let revision = status.header.map_or(0, |header| header.revision);
                    call(servers, leader, &CompactionRequest { revision, physical: true }, CALL_TIMEOUT).map(drop)
                })?;
                leader_last.into_iter().try_for_each(|index| {
                    let defragment = |servers: &mut Servers| call(servers, index, &DefragmentRequest {}, CALL_TIMEOUT);
                    self.step("defragmentation", index, |servers| defragment(servers).map(drop))
                })
            }
            Incident::DiskHang(victim) => self.hang_disk(member(victim), hang),
            Incident::DiskStalls(victim) => {
                let first = self.load.elapsed();
                (0..STALLS).try_for_each(|stall| {
                    sleep_until(self.load, first + STALL_PERIOD * stall)?;
                    self.hang_disk(member(victim), Duration::from_millis(STALL_MILLIS))
                })
            }
            Incident::Kill(Victim::Leader) => {
                self.step("kill", leader, |servers| servers.stop(leader, Signal::KILL).map(drop))
            }
            Incident::Kill(Victim::Own) => self.restart("kill and restart", own, Signal::KILL),
            Incident::LeaderFreeze => self.freeze_leader(hang),
            Incident::RollingRestart => {
                let mut others = leader_last.into_iter().filter(|index| *index != own);
                others.try_for_each(|index| self.restart("restart", index, Signal::TERM))
            }
            Incident::LeaderPauses => {
                let end = self.load.elapsed() + hang;
                while self.load.elapsed() < end {
                    self.freeze_leader(PAUSE)?;
                    sleep_until(self.load, self.load.elapsed() + BETWEEN_PAUSES)?;
                }
                Ok(())
            }
            Incident::BlockedLog => self.block_own_log(hang),
            Incident::AllDisksHang => self.hang_all_disks(hang),
            Incident::LeaderSlowLink => {
                self.impair_link("slow link", leader, LinkFault::Slow { round_trip: SLOW_ROUND_TRIP }, hang)
            }
            Incident::LeaderSmallMtu => {
                self.impair_link("wrong MTU", leader, LinkFault::SmallMtu { bytes: SMALL_MTU_BYTES }, hang)
            }
            Incident::FollowerCutOff => self.impair_link("partition", own, LinkFault::Cut, hang),
        }
    }

    fn freeze_leader(&mut self, time: Duration) -> Result<()> {
        let load = self.load;
        let leader = self.leader;
        self.step("freeze", leader, |servers| {
            servers.signal(leader, Signal::STOP)?;
            sleep_until(load, load.elapsed() + time)?;
            servers.signal(leader, Signal::CONT)
        })
    }

    /// A healthy member may log nothing for minutes, and would not notice the fault. So the leadership is moved between
    /// the other two, which both stores log.
    fn block_own_log(&mut self, time: Duration) -> Result<()> {
        let Self { load, leader, own, .. } = *self;
        let other = (own + 1) % self.servers.len();
        let header = call(self.servers, other, &StatusRequest {}, STATUS_TIMEOUT)?.header;
        let move_leader = MoveLeaderRequest { target_id: header.context("the status has no header")?.member_id };
        self.step("blocked log", own, |servers| {
            let start = load.elapsed();
            let _blocked = servers.log_pipe(own)?.block()?;
            sleep_until(load, start + PIPE_FILL_TIME)?;
            call(servers, leader, &move_leader, STATUS_TIMEOUT).context("cannot move the leadership")?;
            sleep_until(load, start + time)
        })
    }

    fn impair_link(&mut self, action: &'static str, index: usize, fault: LinkFault, time: Duration) -> Result<()> {
        let load = self.load;
        self.step(action, index, |servers| {
            servers.network()?.with_fault(index, fault, || sleep_until(load, load.elapsed() + time))
        })
    }

    fn hang_disk(&mut self, index: usize, time: Duration) -> Result<()> {
        let load = self.load;
        self.step("disk hang", index, |servers| freeze_disks(servers, index..index + 1, load, time))
    }

    fn hang_all_disks(&mut self, time: Duration) -> Result<()> {
        let load = self.load;
        self.record("disk hang", "cluster", |servers| freeze_disks(servers, 0..servers.len(), load, time))
    }

    fn restart(&mut self, action: &'static str, index: usize, signal: Signal) -> Result<()> {
        self.step(action, index, |servers| {
            servers.stop(index, signal)?;
            servers.restart(index)
        })
    }

    /// Does something to the member `index`, and records when.
    fn step(
        &mut self,
        action: &'static str,
        index: usize,
        work: impl FnOnce(&mut Servers) -> Result<()>,
    ) -> Result<()> {
        let member = match index {
            _ if index == self.leader => "leader",
            _ if index == self.own => "own member",
            _ => "other follower",
        };
        self.record(action, member, work)
    }

    fn record(
        &mut self,
        action: &'static str,
        member: &'static str,
        work: impl FnOnce(&mut Servers) -> Result<()>,
    ) -> Result<()> {
        let now = || (self.load.elapsed() - self.origin).as_secs_f64();
        let start_seconds = now();
        work(self.servers).with_context(|| format!("the {action} of the {member} has failed"))?;
        self.steps.push(Step { action, member, start_seconds, end_seconds: now() });
        Ok(())
    }
}

fn freeze_disks(servers: &Servers, members: Range<usize>, load: &Load, time: Duration) -> Result<()> {
    // Writes hang as soon as the freeze begins.
    let end = load.elapsed() + time;
    let _frozen = members.map(|index| servers.disk(index)?.freeze()).collect::<Result<Vec<_>>>()?;
    sleep_until(load, end)
}

/// Waits until requests have been served in time for `period`. Returns whether that has happened within `timeout`.
fn wait_until_punctual(servers: &mut Servers, load: &Load, period: Duration, timeout: Duration) -> Result<bool> {
    let since = load.elapsed();
    while load.punctual_for(since) < period {
        if load.elapsed() > since + timeout {
            return Ok(false);
        }
        servers.check_running()?;
        sleep_until(load, load.elapsed() + POLL_PERIOD)?;
    }
    Ok(true)
}

/// Sleeps until the load has run for `time`. Fails at an interrupt.
fn sleep_until(load: &Load, time: Duration) -> Result<()> {
    while let Some(left) = time.checked_sub(load.elapsed()) {
        ensure!(!interrupt::is_requested(), "interrupted");
        thread::sleep(left.min(POLL_PERIOD));
    }
    Ok(())
}

fn call<C: Method>(servers: &Servers, index: usize, request: &C, timeout: Duration) -> Result<C::Response> {
    let address = servers.address(index)?;
    interrupt::block_on(async { Ok(store::connect(&address, timeout).await?.call(request).await?) })
}

fn find_leader(servers: &Servers) -> Result<usize> {
    for index in 0..servers.len() {
        let status = call(servers, index, &StatusRequest {}, STATUS_TIMEOUT)?;
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            return Ok(index);
        }
    }
    bail!("the cluster has no leader")
}

/// Audits each member that runs.
fn audit_members(servers: &mut Servers, history: &History) -> Result<Vec<String>> {
    let mut violations = Vec::new();
    if history.stale_reads > 0 {
        violations.push(format!("{} reads have missed an acknowledged write", history.stale_reads));
    }
    for index in servers.running() {
        servers.wait_until_serving(index).context("a member does not serve after the incident")?;
        let address = servers.address(index)?;
        let read = async { Ok(audit::versions(&mut store::connect(&address, CALL_TIMEOUT).await?).await?) };
        let versions = interrupt::block_on(read).context("cannot read the writes back")?;
        let found = audit::violations(&history.writes, &versions);
        violations.extend(found.iter().map(|violation| format!("on member m{index}, {violation}")));
    }
    Ok(violations)
}
