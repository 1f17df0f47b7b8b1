//! Daymark's Replicas service: adds and lists replicas, and makes members replicas. A replica is a learner that serves
//! all calls. The changes take the way of etcd's own, in [`cluster`](super::cluster), which also promotes and removes
//! replicas.

use daymark_api::daymark::v1;
use daymark_core::command::Identity;
use daymark_core::error::Error;
use daymark_core::request::Context;
use daymark_state::published::members::{MemberList, Role};

use super::cluster::{Cluster, addition};
use crate::background::formats;
use crate::peers::Change;
use crate::read::header;

/// The format of the keyspace from which a cluster may have replicas. An earlier program cannot read their membership.
const FORMAT_REPLICAS: u32 = 3;

impl Cluster {
    /// Adds a replica. The front end has validated the peer URLs.
    pub async fn replica_add(
        &self,
        caller: Option<&Identity>,
        request: &v1::AddReplicaRequest,
    ) -> Result<v1::ReplicasResponse, Error> {
        self.make_replica(caller, addition(&request.peer_urls, Role::Replica)).await
    }

    /// Makes a voter or a learner a replica.
    pub async fn demote(
        &self,
        caller: Option<&Identity>,
        request: &v1::DemoteRequest,
    ) -> Result<v1::ReplicasResponse, Error> {
        // A mistyped id must not raise the format, which ends the way back to the previous version.
        self.published.members.load().get(request.id).ok_or(Error::MemberNotFound)?;
        self.make_replica(caller, Change::Demote { id: request.id }).await
    }

    /// Lists the members. The list may be stale unless the request is linearizable.
    pub async fn replica_list(
        &self,
        context: &Context,
        request: &v1::ListReplicasRequest,
    ) -> Result<v1::ReplicasResponse, Error> {
        if request.linearizable {
            self.reader.read_barrier(context).await?;
        }
        Ok(response(&self.published.members.load(), None))
    }

    /// The front end has waited for a read barrier.
    async fn make_replica(&self, caller: Option<&Identity>, change: Change) -> Result<v1::ReplicasResponse, Error> {
        let Self { published, raft, proposer, settings, .. } = self;
        if formats::raise_to(FORMAT_REPLICAS, published, raft, proposer, settings.election).await? < FORMAT_REPLICAS {
            return Err(Error::FormatNotEverywhere);
        }
        let (changed, list) = self.change_members(caller, &change).await?;
        Ok(response(&list, Some(changed.id)))
    }
}

fn response(list: &MemberList, changed: Option<u64>) -> v1::ReplicasResponse {
    v1::ReplicasResponse {
        header: header(0),
        member: changed.and_then(|id| list.get(id)).cloned(),
        members: list.members.clone(),
        replicas: list.replicas.iter().copied().collect(),
    }
}
