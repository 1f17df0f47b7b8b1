//! A rolling restart. The caller supplies a [`Restarter`], which restarts one member. [`RollingRestart`] calls it for
//! one member at a time, replicas and learners first and the leader last, and waits until each has caught up with the
//! leader. Before the leader is restarted, its leadership is moved to another voter. The rolling restart stops if the
//! cluster would lose its quorum without the next member.

use std::time::{Duration, Instant};

use daymark_api::etcdserverpb as pb;
use daymark_core::messages::member_name;
use daymark_core::values::duration_text;
use daymark_diagnostics::health::finding::listing;
use daymark_diagnostics::health::report::{Failure, Report};
use daymark_diagnostics::health::survey::{Member, Survey};

use super::{Connection, survey};
use crate::{Context, Progress, Result};

const POLL: Duration = Duration::from_millis(250);
/// How long a cluster may take to become safe for the next restart, as after an election.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Restarts single members, for example through systemd or by deleting a pod.
pub trait Restarter: Sync {
    /// Begins the restart of `target`. It need not wait for the new process. It is never cancelled, because that could
    /// leave the member half restarted, so it has to return by itself within `timeout`.
    fn restart(&self, target: &Target, timeout: Duration) -> impl Future<Output = Result<()>> + Send;
}

/// A member that is to be restarted.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Target {
    pub member: pb::Member,
    /// The address at which it has answered.
    pub endpoint: String,
    /// Whether it led when the plan was made.
    pub is_leader: bool,
}

impl Target {
    /// The member's name, or else its id.
    pub fn name(&self) -> String {
        member_name(&self.member)
    }
}

/// A step of a rolling restart.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Event {
    /// The leadership was moved between the members with these names.
    MovedLeadership { from: String, to: String },
    /// A member runs as a new process and has caught up.
    Restarted { target: Target, took: Duration },
}

/// A rolling restart that has passed all checks that are possible beforehand.
pub struct RollingRestart {
    connection: Connection,
    targets: Vec<Target>,
    /// The names of the members that are left out, because they do not serve.
    pub absent: Vec<String>,
    /// How long one member may take to restart and to catch up. The default is five minutes.
    pub member_timeout: Duration,
}

impl RollingRestart {
    /// Checks the cluster and the caller's permission, and changes nothing.
    pub async fn plan(connection: &Connection) -> Result<Self> {
        require!(connection.tenant().is_none(), InvalidArgument, "a restart concerns all tenants");
        let survey = survey::take(connection, connection.endpoints()).await;
        // A learner refuses every login, so its failure says nothing about the user.
        for (_, report) in survey.answers().filter(|(member, _)| !member.listed.is_learner) {
            if let Some(Failure::Login(why)) = report.failure.as_ref().filter(|_| report.has_leader()) {
                fail!(PermissionDenied, "{why}");
            }
        }
        let Some((leader, report)) = survey.leader() else {
            fail!(Unavailable, "no leader answers within {:?}", connection.timeout)
        };
        let mut serving: Vec<_> = survey.answers().filter(|(member, _)| serves(member)).collect();
        serving.sort_by_key(|(member, _)| turn(member));
        let mut targets = Vec::new();
        for (member, report) in serving {
            keeps_quorum(&survey, member)?;
            require!(
                start_time(report).is_some(),
                FailedPrecondition,
                "{} serves no metrics on its client port, so its restart cannot be verified",
                member.name()
            );
            targets.push(Target {
                member: member.listed.clone(),
                endpoint: report.endpoint.clone(),
                is_leader: report.is_leader(),
            });
        }
        // Moving the leadership to the leader itself changes nothing, but checks the user's permission for a real move.
        move_leader(connection, report, leader).await?;
        let absent = survey.members.iter().filter(|member| !serves(member)).map(Member::name).collect();
        Ok(Self { connection: connection.clone(), targets, absent, member_timeout: Duration::from_secs(300) })
    }

    /// The members in the order of their restarts, unless the leader changes meanwhile.
    pub fn targets(&self) -> &[Target] {
        &self.targets
    }

    /// Restarts the targets, and stops at the first failure.
    pub async fn run(&self, restarter: &impl Restarter, progress: &Progress<Event>) -> Result<()> {
        let mut pending = self.targets.clone();
        for done in 0..self.targets.len() {
            let step = self.restart_next(&pending, restarter, progress).await;
            let id = step.with_context(|| format!("stopped after {done} of {} members", self.targets.len()))?;
            pending.retain(|target| target.member.id != id);
        }
        Ok(())
    }

    async fn survey(&self) -> Survey {
        let endpoints: Vec<_> = self.targets.iter().map(|target| target.endpoint.clone()).collect();
        survey::take(&self.connection, &endpoints).await
    }

    /// Restarts a follower, or the leader if no follower is left. Returns its id.
    async fn restart_next(
        &self,
        pending: &[Target],
        restarter: &impl Restarter,
        progress: &Progress<Event>,
    ) -> Result<u64> {
        let settle_by = Instant::now() + SETTLE_TIMEOUT;
        let (target, started) = loop {
            match self.prepare_next(pending, progress).await {
                Ok(next) => break next,
                Err(error) if Instant::now() >= settle_by => return Err(error),
                Err(_) => tokio::time::sleep(POLL).await,
            }
        };
        let id = target.member.id;
        let begun = Instant::now();
        restarter.restart(&target, self.member_timeout).await?;
        self.wait_caught_up(id, started, begun).await.with_context(|| format!("{} is not back", target.name()))?;
        progress.report(Event::Restarted { target, took: begun.elapsed() });
        Ok(id)
    }

    /// Chooses the next member and takes the leadership from it. Returns it with the start time of its process.
    async fn prepare_next(&self, pending: &[Target], progress: &Progress<Event>) -> Result<(Target, f64)> {
        let survey = self.survey().await;
        let next = survey
            .members
            .iter()
            .filter_map(|member| Some((member, pending.iter().find(|target| target.member.id == member.listed.id)?)))
            .min_by_key(|(member, _)| turn(member));
        let Some((member, target)) = next else { fail!(Conflict, "a member has left the cluster") };
        let name = member.name();
        let Some(report) = member.answer().filter(|_| serves(member)) else {
            fail!(Unavailable, "{name} does not serve")
        };
        keeps_quorum(&survey, member)?;
        let Some(started) = start_time(report) else { fail!(Unavailable, "{name} does not tell when it started") };
        if report.is_leader() {
            let heir = survey
                .voters()
                .filter(|other| serves(other) && other.listed.id != member.listed.id)
                .max_by_key(|other| other.answer().and_then(Report::applied_index));
            let Some(heir) = heir else { fail!(Unavailable, "no other voter serves") };
            move_leader(&self.connection, report, heir)
                .await
                .with_context(|| format!("{name} keeps the leadership"))?;
            progress.report(Event::MovedLeadership { from: name, to: heir.name() });
        }
        Ok((target.clone(), started))
    }

    /// Waits until member `id` runs as a new process, and has applied all entries that were committed when that process
    /// first served. `started` is the start time of the old process.
    async fn wait_caught_up(&self, id: u64, started: f64, begun: Instant) -> Result<()> {
        let mut goal = None;
        loop {
            let survey = self.survey().await;
            let why = match survey.answers().find(|(member, _)| member.listed.id == id) {
                None => "it does not answer",
                Some((_, report)) if start_time(report).is_none_or(|time| time == started) => {
                    "its old process still runs, so the command has not restarted it"
                }
                Some((member, _)) if !serves(member) => "it runs, but does not serve",
                Some((_, report)) => {
                    goal = goal.or(survey.leader().and_then(|(_, leader)| leader.committed_index()));
                    if goal.is_some() && report.applied_index() >= goal {
                        return Ok(());
                    }
                    "it has not caught up with the leader"
                }
            };
            let timeout = self.member_timeout;
            require!(begun.elapsed() < timeout, Unavailable, "after {}, {why}", duration_text(timeout));
            tokio::time::sleep(POLL).await;
        }
    }
}

async fn move_leader(connection: &Connection, leader: &Report, heir: &Member) -> Result<()> {
    let maintenance = connection.client(&leader.endpoint)?.maintenance();
    Ok(connection.in_time(maintenance.move_leader(&leader.endpoint, heir.listed.id)).await?)
}

fn serves(member: &Member) -> bool {
    member.answer().is_some_and(|report| report.status.is_some() && report.has_leader())
}

/// The order of the restarts. If a new version or setting does not work, that shows first on a member without a vote.
fn turn(member: &Member) -> (bool, bool) {
    (!member.listed.is_learner, is_leader(member))
}

fn is_leader(member: &Member) -> bool {
    member.answer().is_some_and(Report::is_leader)
}

/// When the member's process started, in seconds since 1970. `None` if it does not say, or if a load balancer has sent
/// the request for its facts and the status call to different members.
fn start_time(report: &Report) -> Option<f64> {
    report.facts.start_unix_seconds.filter(|_| Some(report.facts.member_id) == report.id())
}

/// Fails if the serving voters other than `member` are fewer than a quorum.
fn keeps_quorum(survey: &Survey, member: &Member) -> Result<()> {
    let others = survey.voters().filter(|other| other.listed.id != member.listed.id);
    let (serving, absent): (Vec<_>, Vec<_>) = others.partition(|other| serves(other));
    let remedy = match absent.is_empty() {
        true => "a rolling restart needs at least 3 voters".to_owned(),
        false => format!("bring back {} first", listing(absent.iter().map(|other| other.name()))),
    };
    let (name, needed, left) = (member.name(), survey.quorum(), serving.len());
    require!(
        left >= needed,
        FailedPrecondition,
        "a restart of {name} would lose the quorum, which is {needed}, with {left} left: {remedy}"
    );
    Ok(())
}
