//! etcd's Election service: `Campaign`, `Proclaim`, `Resign`, `Leader` and `Observe`. It elects a leader among clients,
//! and has nothing to do with Raft's elections. Each candidate is a key with the name of the election as its prefix.
//! The keys of one election form a [`queue`]. `Queues` manages such queues, and this file adds the Election methods to
//! that type. The candidate with the oldest key is the leader, and may change the value of that key.
//!
//! As in etcd, the service is a client of the KV and Lease services: it sends them requests with the caller's identity.
//! If such a request fails, the caller gets the error of that request, with the gRPC code `Unknown`.

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_api::mvccpb;
use daymark_api::mvccpb::event::EventType;
use daymark_api::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use daymark_core::error::Error;
use daymark_core::request::{Context, Sink};
use prost::Message;

use super::inner_watch::InnerWatch;
use super::queue::{self, Candidate, Queues};

impl Queues {
    /// Adds the caller as a candidate and waits, without a timeout, until the caller is the leader. If the caller
    /// disconnects first, its key is deleted, except in the cases that [`queue::Withdrawal`] lists.
    pub async fn campaign(&self, context: &Context, request: CampaignRequest) -> Result<CampaignResponse, Error> {
        let CampaignRequest { name, lease, value } = request;
        let lease = self.session(context, lease).await?;
        let candidate = Candidate::new(&name, lease);
        // This call does not keep the value: it may wait for days, and values may be large.
        let entered = self.enter(context, &candidate, Some(value)).await?;
        let turn = self.wait_for_turn(context, &candidate, &entered).await;
        // As in etcd, the candidate stays in the queue after an error, so that the caller may try again.
        entered.withdrawal.cancel();
        // If the key was deleted meanwhile, another candidate may lead. Unlike in etcd, this is an error.
        turn?.ok_or(Error::ElectionNotLeader)?;
        let leader = LeaderKey { name, key: candidate.key, rev: entered.create_revision, lease };
        Ok(CampaignResponse { header: Some(entered.header), leader: Some(leader) })
    }

    /// Changes the leader's value. Fails with [`Error::ElectionNotLeader`] if the leader's key was deleted or replaced.
    pub async fn proclaim(&self, context: &Context, request: ProclaimRequest) -> Result<ProclaimResponse, Error> {
        let leader = request.leader.ok_or(Error::LeaderMissing)?;
        let lease = self.session(context, leader.lease).await?;
        let header = self.proclaim_value(context, &leader.key, leader.rev, lease, request.value).await?;
        Ok(ProclaimResponse { header })
    }

    /// Gives up the leadership by deleting the leader's key. This also succeeds if the key is already gone.
    pub async fn resign(&self, context: &Context, request: ResignRequest) -> Result<ResignResponse, Error> {
        let leader = request.leader.ok_or(Error::LeaderMissing)?;
        let (_, header) = self.execute_txn(context, queue::leave(&leader.key, leader.rev)).await?;
        Ok(ResignResponse { header })
    }

    /// Returns the key and value of the current leader. Fails with [`Error::ElectionNoLeader`] if there is no
    /// candidate.
    pub async fn leader(&self, context: &Context, request: LeaderRequest) -> Result<LeaderResponse, Error> {
        let mut range = self.ask_range(context, queue::first(&queue::prefix(&request.name))).await?;
        let kv = range.kvs.pop().ok_or(Error::ElectionNoLeader)?;
        Ok(LeaderResponse { header: range.header, kv: Some(kv) })
    }

    /// Reports the current leader and each value that it proclaims, until the caller goes away. When the key of that
    /// leader is deleted, the call continues with the candidate that leads by then. A candidate that has gained and
    /// lost the leadership in the meantime is not reported.
    pub async fn observe(&self, context: &Context, request: LeaderRequest, sink: &Sink) -> Result<(), Error> {
        let prefix = queue::prefix(&request.name);
        loop {
            let mut range = self.ask_range(context, queue::first(&prefix)).await?;
            let current = range.header.unwrap_or_default().revision;
            let (revision, kv) = match range.kvs.pop() {
                Some(kv) => (current, kv),
                None => match self.wait_for_candidate(&prefix, current + 1).await? {
                    Some(kv) => (kv.mod_revision, kv),
                    None => continue,
                },
            };
            let key = kv.key.clone();
            self.tell(sink, revision, kv).await;
            self.follow_leader(key, revision + 1, sink).await?;
            if sink.is_closed() {
                return Ok(());
            }
        }
    }

    /// The first key that is put into a queue from `revision` on. `None` if the history is compacted.
    async fn wait_for_candidate(&self, prefix: &Bytes, revision: i64) -> Result<Option<mvccpb::KeyValue>, Error> {
        let pb::RangeRequest { key, range_end, .. } = queue::all(prefix);
        let create = pb::WatchCreateRequest { key, range_end, start_revision: revision, ..Default::default() };
        let watch = InnerWatch::open(self.engine.clone(), create);
        while let Some(response) = watch.next().await? {
            let put = response.events.into_iter().find(|event| event.r#type == EventType::Put as i32);
            if let Some(kv) = put.and_then(|event| event.kv) {
                return Ok(Some(kv));
            }
        }
        Ok(None)
    }

    /// Reports every value of the leader with that key from `revision` on, until the key is deleted
    /// or the history is compacted.
    async fn follow_leader(&self, key: Bytes, revision: i64, sink: &Sink) -> Result<(), Error> {
        let create = pb::WatchCreateRequest { key, start_revision: revision, ..Default::default() };
        let watch = InnerWatch::open(self.engine.clone(), create);
        while let Some(response) = watch.next().await? {
            for event in response.events {
                if event.r#type == EventType::Delete as i32 || sink.is_closed() {
                    return Ok(());
                }
                self.tell(sink, response.header.unwrap_or_default().revision, event.kv.unwrap_or_default()).await;
            }
        }
        Ok(())
    }

    /// Sends one `Observe` response, as soon as the sink has room for it.
    async fn tell(&self, sink: &Sink, revision: i64, kv: mvccpb::KeyValue) {
        sink.wait_for_credit().await;
        let response = LeaderResponse { header: Some(self.reader.full_header(revision)), kv: Some(kv) };
        sink.push([response.encode_to_vec().into()].into());
    }

    async fn proclaim_value(
        &self,
        context: &Context,
        key: &Bytes,
        create_revision: i64,
        lease: i64,
        value: Bytes,
    ) -> Result<Option<pb::ResponseHeader>, Error> {
        let txn = queue::proclaim(key, create_revision, lease, value);
        match self.execute_txn(context, txn).await? {
            (true, header) => Ok(header),
            (false, _) => Err(Error::ElectionNotLeader),
        }
    }
}
