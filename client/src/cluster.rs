//! The members of the cluster, as one of them knows them.

use daymark_api::etcdserverpb::{
    MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
    cluster_client::ClusterClient,
};
use tonic::transport::Channel;

use crate::{
    channel::{ANSWER_BYTES_MAX, Pool},
    error::Result,
    retry,
};

/// The members of the cluster.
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
        retry::read(&self.pool, |channel| {
            let request = self.pool.request(MemberListRequest { linearizable });
            async move { client(channel).member_list(request).await }
        })
        .await
    }

    /// Adds a voter or a learner, which is started afterwards.
    pub async fn member_add(&self, peer_urls: &[String], is_learner: bool) -> Result<MemberAddResponse> {
        retry::write(&self.pool, |channel| {
            let request = self.pool.request(MemberAddRequest { peer_ur_ls: peer_urls.to_vec(), is_learner });
            async move { client(channel).member_add(request).await }
        })
        .await
    }

    /// Removes a member for good.
    pub async fn member_remove(&self, id: u64) -> Result<MemberRemoveResponse> {
        retry::write(&self.pool, |channel| {
            let request = self.pool.request(MemberRemoveRequest { id });
            async move { client(channel).member_remove(request).await }
        })
        .await
    }

    /// Makes a learner a voter.
    pub async fn member_promote(&self, id: u64) -> Result<MemberPromoteResponse> {
        retry::write(&self.pool, |channel| {
            let request = self.pool.request(MemberPromoteRequest { id });
            async move { client(channel).member_promote(request).await }
        })
        .await
    }

    /// Changes the URLs at which the other members reach a member.
    pub async fn member_update(&self, id: u64, peer_urls: &[String]) -> Result<MemberUpdateResponse> {
        retry::write(&self.pool, |channel| {
            let request = self.pool.request(MemberUpdateRequest { id, peer_ur_ls: peer_urls.to_vec() });
            async move { client(channel).member_update(request).await }
        })
        .await
    }
}

fn client(channel: Channel) -> ClusterClient<Channel> {
    ClusterClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}
