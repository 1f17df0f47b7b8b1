//! [`Survey`]: the members of a cluster, and what each has answered. `daymark status` and `daymark restart` ask the
//! members at their client URLs, and the console asks them over the peer connections.

use daymark_api::etcdserverpb as pb;
use daymark_core::messages::member_name;
use daymark_core::text;
use daymark_tls::Time;

use super::report::{Failure, Report};

/// A replica that is further behind is reported. With the default timeouts, its linearizable reads then fail.
pub const REPLICA_LAG_SECS_MAX: f64 = 7.0;

/// The members of a cluster and their answers at one moment.
pub struct Survey {
    /// The id of the cluster. `None` if no endpoint has reported it.
    pub cluster_id: Option<u64>,
    /// All members of the cluster, ordered by name. Empty if no endpoint has answered.
    pub members: Vec<Member>,
    /// The reports of those endpoints that were asked but match none of `members`. Such an endpoint has not answered,
    /// or belongs to another cluster.
    pub strays: Vec<Report>,
}

/// One member of the cluster, and the result of querying it.
pub struct Member {
    /// The member's entry in the member list.
    pub listed: pb::Member,
    /// Whether the member has ever served clients in this cluster.
    pub has_served: bool,
    /// The result of the query, which may be a failure. `None` if the member's client URL is unknown.
    pub report: Option<Report>,
    /// When the certificate at its peer URL expires, if the member does not say so and somebody has looked.
    pub peer_certificate_expiry: Option<Time>,
}

impl Member {
    /// The member's name, or its id in hexadecimal if it has no name yet.
    pub fn name(&self) -> String {
        member_name(&self.listed)
    }

    /// The name for a text, with hidden characters escaped.
    pub fn label(&self) -> String {
        text::name(self.name())
    }

    /// The member's report, or `None` if the member has not answered. A gRPC status counts as an answer, and so do
    /// its facts alone.
    pub fn answer(&self) -> Option<&Report> {
        self.report.as_ref().filter(|report| report.id().is_some())
    }
}

impl Survey {
    /// The members that have answered, each with its report.
    pub fn answers(&self) -> impl Iterator<Item = (&Member, &Report)> {
        self.members.iter().filter_map(|member| Some((member, member.answer()?)))
    }

    /// The leader, if it has answered. A deposed leader may still believe that it leads. So if several members claim to
    /// lead, this returns the one with the highest term.
    pub fn leader(&self) -> Option<(&Member, &Report)> {
        let leaders = self.answers().filter(|(_, report)| report.is_leader());
        leaders.max_by_key(|(_, report)| report.status.as_ref().map_or(report.facts.term, |it| it.raft_term))
    }

    /// Whether any member that has answered knows a leader. The leader itself need not have answered.
    pub fn has_leader(&self) -> bool {
        self.answers().any(|(_, report)| report.has_leader())
    }

    /// Whether a member is a replica. etcd's list shows it as a learner, so only the facts tell.
    pub fn is_replica(&self, member: &Member) -> bool {
        let mut known = self.answers().flat_map(|(_, report)| &report.facts.members);
        member.listed.is_learner && known.any(|it| it.id == member.listed.id && it.is_replica)
    }

    /// `replica`, `learner`, `leader`, `follower`, or `voter` if it is not known which of the last two.
    pub fn role(&self, member: &Member) -> &'static str {
        match member.answer() {
            _ if self.is_replica(member) => "replica",
            _ if member.listed.is_learner => "learner",
            Some(report) if report.is_leader() => "leader",
            Some(report) if report.has_leader() => "follower",
            _ => "voter",
        }
    }

    /// All members that are not learners, whether they have answered or not.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.listed.is_learner)
    }

    /// The number of voters that form a majority.
    pub fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// The number of log entries by which the applied index in `report` is behind the leader's applied index. `None` if
    /// either index is unknown.
    pub fn lag(&self, report: &Report) -> Option<u64> {
        Some(self.leader()?.1.applied_index()?.saturating_sub(report.applied_index()?))
    }

    /// The state of a member in a word or two.
    pub fn state(&self, member: &Member) -> &'static str {
        if let Some(pending) = Pending::of(self, member) {
            return pending.state();
        }
        let Some(report) = &member.report else {
            return match self.runs(member) {
                false if !member.has_served => "not joined",
                false if !self.has_leader() || self.leader().is_some() => "missing",
                _ => "not asked",
            };
        };
        match report.failure {
            Some(Failure::OtherMember) if self.runs(member) => "not asked",
            Some(Failure::Down(_) | Failure::NoPeerConnection(_) | Failure::OtherMember) => "down",
            Some(Failure::Silent) => "no answer",
            Some(Failure::Waiting) => "waiting",
            Some(Failure::ExpiredCertificate) => "certificate expired",
            Some(Failure::Tls(_)) => "TLS fails",
            _ if !report.has_leader() => "no leader",
            _ if report.facts.replica_lag_seconds > Some(REPLICA_LAG_SECS_MAX) => "behind",
            _ if report.is_disk_full() => "disk full",
            _ if report.does_log_hang() || report.facts.is_blocked_by_disk => "disk hangs",
            _ if report.alarms().next().is_some() => "alarm",
            _ if report.trial.as_ref().is_some_and(|it| it.commit.is_err() || it.read.is_err()) => "calls fail",
            _ => "ok",
        }
    }

    /// Whether `member` counts towards a quorum: it runs, and can store the log.
    pub fn stores_log(&self, member: &Member) -> bool {
        self.runs(member) && member.answer().is_none_or(|report| !report.facts.is_log_full && !report.does_log_hang())
    }

    /// Whether the cluster is known to commit nothing: it has no leader, or each commit that was tried has failed.
    pub fn is_stopped(&self) -> bool {
        let mut commits =
            self.answers().filter_map(|(_, report)| Some(report.trial.as_ref()?.commit.is_ok())).peekable();
        !self.has_leader() || (commits.peek().is_some() && !commits.any(|is_ok| is_ok))
    }

    /// Whether `member` seems to be running: it has answered, or another member has a connection to it. Connections do
    /// not count if the query of `member` has timed out. A member that has not finished its take-over is not running.
    pub fn runs(&self, member: &Member) -> bool {
        match member.report.as_ref() {
            Some(report) if report.id().is_some() => Pending::of(self, member).is_none(),
            // The connections of a frozen process stay open for a while.
            Some(Report { failure: Some(Failure::Silent), .. }) => false,
            // Behind a proxy, any member may answer, and none tells of its connections. That is no sign of a failure.
            Some(Report { failure: Some(Failure::OtherMember), .. }) if !self.is_disconnected(member) => true,
            _ => self.is_connected(member),
        }
    }

    fn is_disconnected(&self, member: &Member) -> bool {
        self.answers().any(|(_, report)| report.is_connected_to(member.listed.id) == Some(false))
    }

    fn is_connected(&self, member: &Member) -> bool {
        self.answers().any(|(_, report)| report.is_connected_to(member.listed.id) == Some(true))
    }
}

/// How far a member is that has not finished its take-over.
#[derive(Copy, Clone)]
pub(super) enum Pending<'a> {
    /// It runs Daymark, and reports this activity.
    UnderWay(&'a str),
    /// It runs etcd, which has lost its quorum to Daymark.
    RunsEtcd,
    /// The cluster runs Daymark, and has not heard from it.
    Absent,
    /// Only members that are taking over have listed it, and they do not know its client URLs.
    Unknown,
}

impl<'a> Pending<'a> {
    pub fn of(survey: &Survey, member: &'a Member) -> Option<Self> {
        let take_overs = survey.answers().filter_map(|(_, report)| report.facts.take_over.as_ref());
        let has_any_finished = !take_overs.map(|it| it.is_under_way).min()?;
        match member.answer() {
            Some(report) if report.is_etcd() => (!report.has_leader()).then_some(Self::RunsEtcd),
            Some(report) => {
                let take_over = report.facts.take_over.as_ref().filter(|it| it.is_under_way)?;
                Some(Self::UnderWay(&take_over.activity))
            }
            // A member that was added later has no name until it starts.
            None if member.has_served || member.listed.name.is_empty() || survey.is_connected(member) => None,
            None if has_any_finished => Some(Self::Absent),
            None => Some(Self::Unknown),
        }
    }

    fn state(self) -> &'static str {
        match self {
            Self::UnderWay(_) => "taking over",
            Self::RunsEtcd | Self::Absent => "not taken over",
            Self::Unknown => "not asked",
        }
    }
}
