//! Adds, removes and changes members. A member is given by its name, or by its id in hexadecimal. A change that the
//! cluster refuses for the moment is retried; one whose outcome is unknown is not.

use std::time::{Duration, Instant};

use daymark_api::etcdserverpb as pb;
use daymark_client::cluster::Cluster;
use daymark_client::{ClientError, Refusal};
use daymark_core::error::Error as ServerError;
use daymark_core::messages::member_name;
pub use daymark_state::published::members::Role;

use super::{Connection, Contact};
use crate::{Progress, Result, server_error};

/// A cluster refuses a change until all members have been connected for 5 s, and a promotion until the learner has
/// caught up. A change is retried for this long.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
const SETTLE_PAUSE: Duration = Duration::from_millis(250);

/// Why a change is about to be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The learner has not caught up with the leader.
    WaitingForLearner,
    /// Members are down, have never started, or have only just connected.
    WaitingForMembers,
}

/// The member list of a cluster. Changes made through this value also update it.
pub struct Membership {
    /// A client of the member that has given the list.
    pub cluster: Cluster,
    pub members: Vec<pb::Member>,
    /// The ids of the replicas among `members`.
    pub replicas: Vec<u64>,
    progress: Progress<Event>,
}

impl Membership {
    /// Reads the current list, which needs a quorum. Fails if the endpoints belong to different clusters.
    pub async fn read(connection: &Connection, progress: Progress<Event>) -> Result<Self> {
        Self::of(connection, connection.members(true).await?, progress).await
    }

    /// Reads the list of the first member that answers. This needs no quorum, and the list may be outdated.
    pub async fn read_any(connection: &Connection) -> Result<Self> {
        Self::of(connection, connection.members(false).await?, Progress::default()).await
    }

    async fn of(connection: &Connection, contact: Contact, progress: Progress<Event>) -> Result<Self> {
        let cluster = contact.client.cluster();
        let mut replicas = Vec::new();
        // Only the cluster's own clients may ask for replicas. Those of a tenant see them as learners.
        if connection.tenant().is_none() && contact.members.iter().any(|member| member.is_learner) {
            match connection.in_time(cluster.replica_list(false)).await {
                // etcd has none.
                Err(error) if error.refusal() == Some(Refusal::Unimplemented) => {}
                answer => replicas = answer?.replicas,
            }
        }
        Ok(Self { cluster, members: contact.members, replicas, progress })
    }

    /// The member with this name or id.
    pub fn find(&self, wanted: &str) -> Result<pb::Member> {
        let id = u64::from_str_radix(wanted, 16).ok();
        let found: Vec<_> =
            self.members.iter().filter(|member| member_name(member) == wanted || Some(member.id) == id).collect();
        match found[..] {
            [member] => Ok(member.clone()),
            [] => {
                let names: Vec<_> = self.members.iter().map(member_name).collect();
                fail!(NotFound, "there is no member {wanted:?}; the members are {}", names.join(", "))
            }
            _ => fail!(InvalidArgument, "several members are named {wanted:?}: give the id from the member list"),
        }
    }

    /// Adds a member and returns it. The cluster learns its `name` only when it starts.
    pub async fn add(&mut self, name: &str, peer_urls: &[String], role: Role) -> Result<pb::Member> {
        require!(
            !name.is_empty() && !name.contains([',', '=']),
            InvalidArgument,
            "a name must not be empty, nor contain , or ="
        );
        require!(
            self.members.iter().all(|member| member.name != name),
            AlreadyExists,
            "the cluster has a member {name} already"
        );
        let added = if role == Role::Replica {
            let answer = settled(|| self.cluster.replica_add(peer_urls), &self.progress).await?;
            self.members = answer.members;
            self.replicas = answer.replicas;
            answer.member
        } else {
            let answer = settled(|| self.cluster.member_add(peer_urls, role == Role::Learner), &self.progress).await?;
            self.members = answer.members;
            answer.member
        };
        let Some(added) = added else { fail!(Internal, "the answer names no member") };
        Ok(pb::Member { name: name.to_owned(), ..added })
    }

    /// Removes a member for good, and returns it.
    pub async fn remove(&mut self, member: &str) -> Result<pb::Member> {
        let member = self.find(member)?;
        self.members = settled(|| self.cluster.member_remove(member.id), &self.progress).await?.members;
        self.replicas.retain(|id| *id != member.id);
        Ok(member)
    }

    /// Makes a learner or a replica a voter, and returns it.
    pub async fn promote(&mut self, member: &str) -> Result<pb::Member> {
        let member = self.find(member)?;
        require!(member.is_learner, FailedPrecondition, "{} is a voter already", member_name(&member));
        self.members = settled(|| self.cluster.member_promote(member.id), &self.progress).await?.members;
        self.replicas.retain(|id| *id != member.id);
        Ok(pb::Member { is_learner: false, ..member })
    }

    /// Makes a voter or a learner a replica, and returns it.
    pub async fn demote(&mut self, member: &str) -> Result<pb::Member> {
        let member = self.find(member)?;
        require!(
            !self.replicas.contains(&member.id),
            FailedPrecondition,
            "{} is a replica already",
            member_name(&member)
        );
        let answer = settled(|| self.cluster.member_demote(member.id), &self.progress).await?;
        self.members = answer.members;
        self.replicas = answer.replicas;
        Ok(pb::Member { is_learner: true, ..member })
    }

    /// Changes the peer URLs of a member, and returns it.
    pub async fn update(&mut self, member: &str, peer_urls: &[String]) -> Result<pb::Member> {
        let member = self.find(member)?;
        self.members = self.cluster.member_update(member.id, peer_urls).await?.members;
        Ok(pb::Member { peer_ur_ls: peer_urls.to_vec(), ..member })
    }
}

/// Calls `change`, and retries for ten seconds while the cluster refuses it for a temporary reason. It then fails with
/// [`Unavailable`](crate::ErrorKind::Unavailable).
pub async fn settled<T, F: Future<Output = Result<T, ClientError>>>(
    change: impl Fn() -> F,
    progress: &Progress<Event>,
) -> Result<T> {
    let begun = Instant::now();
    loop {
        let error = match change().await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        require!(error.refusal() != Some(Refusal::Unimplemented), FailedPrecondition, "etcd has no replicas");
        let (event, why) = match server_error(&error) {
            Some(ServerError::LearnerNotReady) => {
                (Event::WaitingForLearner, "the learner has not caught up with the leader")
            }
            Some(ServerError::Unhealthy | ServerError::NotEnoughStartedMembers) => (
                Event::WaitingForMembers,
                "the change would endanger the quorum, because members are down or have never started",
            ),
            _ => return Err(error.into()),
        };
        require!(begun.elapsed() < SETTLE_TIMEOUT, Unavailable, "{why} ({error})");
        progress.report(event);
        tokio::time::sleep(SETTLE_PAUSE).await;
    }
}
