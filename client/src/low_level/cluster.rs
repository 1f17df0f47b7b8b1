//! The client of etcd's Cluster service, which lists, adds, removes, promotes and updates members, and of
//! Daymark's Replicas service. `Client::cluster` returns it.

use daymark_api::daymark::v1::{AddReplicaRequest, DemoteRequest, ListReplicasRequest, ReplicasResponse};
use daymark_api::etcdserverpb::{
    MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
};

use super::{channel::Pool, error::Result, unary};

/// Lists and changes the members of the cluster.
///
/// ```no_run
/// # use daymark_client::{Client, Result};
/// # async fn example(client: Client) -> Result<()> {
/// for member in client.cluster().member_list(true).await?.members {
///     println!("{:x} is {}", member.id, member.name);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Cluster {
    pool: Pool,
}

impl Cluster {
    pub(crate) fn new(pool: Pool) -> Self {
        Self { pool }
    }

    /// All members. With `linearizable` the list is up to date. Otherwise the member that is asked answers from its own
    /// state.
    pub async fn member_list(&self, linearizable: bool) -> Result<MemberListResponse> {
        unary::read(&self.pool, MemberListRequest { linearizable }).await
    }

    /// Adds a voter, or a learner if `is_learner` is set. Start the new member's process after this call.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, cluster::Cluster};
    /// # async fn example(cluster: Cluster) -> Result<()> {
    /// let added = cluster.member_add(&["http://10.0.0.4:2380".to_owned()], true).await?;
    /// println!("the learner is {:x}", added.member.unwrap_or_default().id);
    /// # Ok(()) }
    /// ```
    pub async fn member_add(&self, peer_urls: &[String], is_learner: bool) -> Result<MemberAddResponse> {
        unary::write(&self.pool, MemberAddRequest { peer_ur_ls: peer_urls.to_vec(), is_learner }).await
    }

    /// Removes a member permanently.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, cluster::Cluster};
    /// # async fn example(cluster: Cluster) -> Result<()> {
    /// let members = cluster.member_list(true).await?.members;
    /// if let Some(old) = members.iter().find(|member| member.name == "old") {
    ///     cluster.member_remove(old.id).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn member_remove(&self, id: u64) -> Result<MemberRemoveResponse> {
        unary::write(&self.pool, MemberRemoveRequest { id }).await
    }

    /// Makes a learner or a replica a voter.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, cluster::Cluster};
    /// # async fn example(cluster: Cluster) -> Result<()> {
    /// for learner in cluster.member_list(true).await?.members.iter().filter(|member| member.is_learner) {
    ///     cluster.member_promote(learner.id).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn member_promote(&self, id: u64) -> Result<MemberPromoteResponse> {
        unary::write(&self.pool, MemberPromoteRequest { id }).await
    }

    /// Adds a replica: a member without a vote that serves all calls. Start its process after this call. etcd has no
    /// replicas.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, cluster::Cluster};
    /// # async fn example(cluster: Cluster) -> Result<()> {
    /// let added = cluster.replica_add(&["https://10.1.0.1:2380".to_owned()]).await?;
    /// println!("the replica is {:x}", added.member.unwrap_or_default().id);
    /// # Ok(()) }
    /// ```
    pub async fn replica_add(&self, peer_urls: &[String]) -> Result<ReplicasResponse> {
        unary::write(&self.pool, AddReplicaRequest { peer_urls: peer_urls.to_vec() }).await
    }

    /// Makes a voter or a learner a replica. It keeps its data, and [`Self::member_promote`] makes it a voter again.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, cluster::Cluster};
    /// # async fn example(cluster: Cluster, id: u64) -> Result<()> {
    /// assert!(cluster.member_demote(id).await?.replicas.contains(&id));
    /// # Ok(()) }
    /// ```
    pub async fn member_demote(&self, id: u64) -> Result<ReplicasResponse> {
        unary::write(&self.pool, DemoteRequest { id }).await
    }

    /// Like [`Self::member_list`], with the ids of the replicas. That list shows them as learners.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, cluster::Cluster};
    /// # async fn example(cluster: Cluster) -> Result<()> {
    /// let list = cluster.replica_list(false).await?;
    /// for replica in list.members.iter().filter(|member| list.replicas.contains(&member.id)) {
    ///     println!("{} serves at {:?}", replica.name, replica.client_ur_ls);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn replica_list(&self, linearizable: bool) -> Result<ReplicasResponse> {
        unary::read(&self.pool, ListReplicasRequest { linearizable }).await
    }

    /// Changes the URLs at which the other members reach a member.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, cluster::Cluster};
    /// # async fn example(cluster: Cluster, id: u64) -> Result<()> {
    /// cluster.member_update(id, &["https://10.0.0.4:2380".to_owned()]).await?;
    /// # Ok(()) }
    /// ```
    pub async fn member_update(&self, id: u64, peer_urls: &[String]) -> Result<MemberUpdateResponse> {
        unary::write(&self.pool, MemberUpdateRequest { id, peer_ur_ls: peer_urls.to_vec() }).await
    }
}
