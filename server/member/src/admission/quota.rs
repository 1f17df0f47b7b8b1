//! Enforces the quota on the size of the data (`--quota-backend-bytes`). Before a write is proposed to Raft, the
//! admission estimates the size of the write with [`added_bytes`] and calls [`Quota::fits`]. If the write does not fit,
//! it is refused and the NOSPACE alarm is raised, as in etcd. Free disk space is a separate limit, which `check.rs`
//! enforces.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::alarm_request::AlarmAction;
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_core::command::Kind;
use daymark_core::limits;
use daymark_core::request::Request;
use daymark_raft::Handle;
use daymark_state::published::Published;
use daymark_state::published::members::Role;
use tokio::time::Instant;

use crate::config::requests::Settings;
use crate::peers::{PeerRequest, ask_member};
use crate::propose::Proposer;

/// The overhead that etcd charges for a put, in addition to the bytes of key and value.
const PUT_BYTES: u64 = 256;
/// The bytes that etcd charges for a lease.
const LEASE_BYTES: u64 = 64;

/// Estimates how many bytes a request may add to the data. Returns 0 for requests that the quota never refuses, such as
/// reads and deletes.
pub fn added_bytes(request: &Request) -> u64 {
    match request {
        Request::Put(put) => put_bytes(put),
        Request::Txn(txn) => txn_bytes(txn),
        Request::LeaseGrant(_) => LEASE_BYTES,
        Request::BookmarkCreate(create) => PUT_BYTES + (create.key.len() + create.range_end.len()) as u64,
        _ => 0,
    }
}

fn put_bytes(put: &pb::PutRequest) -> u64 {
    PUT_BYTES + put.key.len() as u64 + put.value.len() as u64
}

/// The bytes of the larger branch, including nested transactions.
fn txn_bytes(txn: &pb::TxnRequest) -> u64 {
    let branch = |ops: &[pb::RequestOp]| ops.iter().map(op_bytes).sum::<u64>();
    branch(&txn.success).max(branch(&txn.failure))
}

fn op_bytes(op: &pb::RequestOp) -> u64 {
    match &op.request {
        Some(Op::RequestPut(put)) => put_bytes(put),
        Some(Op::RequestTxn(nested)) => txn_bytes(nested),
        _ => 0,
    }
}

/// Checks the quota, and raises the alarm NOSPACE.
pub struct Quota {
    /// Supplies the quota, the current size of the data and the active alarms.
    pub published: Arc<Published>,
    pub raft: Handle,
    pub settings: Arc<Settings>,
    /// Proposes the alarm to Raft.
    pub proposer: Rc<Proposer>,
    /// How many writes that add data were applied when this member last raised the alarm. All net threads share it.
    pub writes_at_alarm: Arc<AtomicU64>,
}

impl Quota {
    /// Whether the data stays below the quota if it grows by `added_bytes`. Always true if the quota is disabled. Costs
    /// a few atomic loads. The front end calls this before a write, and again with 0 bytes after the write.
    pub fn fits(&self, added_bytes: u64) -> bool {
        let Published { size, keyspace, .. } = &*self.published;
        let Ok(quota) = u64::try_from(self.settings.quota_bytes) else { return true };
        // Earlier versions counted compressed files. A store that has fitted only thanks to that goes on fitting.
        size.data_bytes().saturating_add(added_bytes) < quota
            || (keyspace.usage().was_undercounted && size.file_bytes(keyspace).saturating_add(added_bytes) < quota)
    }

    /// Raises the alarm when applied writes take the data beyond this member's quota. This includes writes that other
    /// members have received, because each member checks only its own quota. As in etcd, the size is checked only after
    /// a write; otherwise an alarm that an operator has disarmed would come back by itself. Never returns.
    pub async fn follow_writes(&self) {
        let is_no_space = |alarm: &pb::AlarmMember| alarm.alarm == pb::AlarmType::Nospace as i32;
        let mut looked_at = self.writes_that_add();
        loop {
            // The count changes a moment before the size of the data does, so the size is checked after the pause.
            let writes = self.writes_that_add();
            self.published.activity.pause(limits::UPKEEP_INTERVAL).await;
            // Writes that have raised the alarm already must not raise it again after an operator has disarmed it.
            if writes == looked_at || writes <= self.writes_at_alarm.load(Ordering::Relaxed) {
                continue;
            }
            let is_raised = || self.published.alarms.load().iter().any(is_no_space);
            if !self.fits(0) && !is_raised() && self.published.role() != Role::Replica {
                self.raise_alarm().await;
                if !is_raised() {
                    continue;
                }
            }
            looked_at = writes;
        }
    }

    /// How many writes that add data were applied, whichever member received them.
    fn writes_that_add(&self) -> u64 {
        let counters = &self.published.counters;
        counters.puts.value() + counters.leases_granted.value()
    }

    /// Called when a write of `added_bytes` was refused for the quota. Raises the alarm, which stops the writes of the
    /// whole cluster. A replica leaves that to the leader and its quota, so that a wrong setting stops only the replica.
    pub async fn report_refusal(&self, added_bytes: u64) {
        if self.published.role() != Role::Replica {
            return self.raise_alarm().await;
        }
        let is_no_space = |alarm: &pb::AlarmMember| alarm.alarm == pb::AlarmType::Nospace as i32;
        if let Some(leader) =
            self.raft.status().leader.filter(|_| !self.published.alarms.load().iter().any(is_no_space))
        {
            let deadline = Instant::now() + self.settings.election;
            // After a failure, the next refused write asks again.
            let _ = ask_member(&self.raft, leader, &PeerRequest::Quota { added_bytes }, deadline).await;
        }
    }

    /// Raises the alarm NOSPACE for this member, unless that alarm is already active. If the proposal fails, the next
    /// refused request tries again.
    pub async fn raise_alarm(&self) {
        let alarm = pb::AlarmMember { member_id: self.published.member_id, alarm: pb::AlarmType::Nospace as i32 };
        if self.published.alarms.load().contains(&alarm) {
            return;
        }
        let quota_bytes = self.settings.quota_bytes;
        let size = self.published.size.data_bytes();
        tracing::warn!("quota-size-bytes" = quota_bytes, size, "message exceeded backend quota; raising alarm");
        let action = AlarmAction::Activate as i32;
        let request = pb::AlarmRequest { action, member_id: alarm.member_id, alarm: alarm.alarm };
        match self.proposer.propose_own(Kind::Alarm, &request).await {
            Ok(_) => self.writes_at_alarm.store(self.writes_that_add(), Ordering::Relaxed),
            Err(error) => tracing::warn!(%error, "the alarm about the quota could not be raised, to be tried again"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str, value: &'static str) -> pb::PutRequest {
        pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
    }

    fn op(request: Op) -> pb::RequestOp {
        pb::RequestOp { request: Some(request) }
    }

    #[test]
    fn estimates_are_those_of_etcd() {
        assert_eq!(added_bytes(&Request::Put(put("ab", "cde"))), 261);
        assert_eq!(added_bytes(&Request::LeaseGrant(Default::default())), 64);
        assert_eq!(added_bytes(&Request::DeleteRange(Default::default())), 0);
        assert_eq!(added_bytes(&Request::Compact(Default::default())), 0);
        let nested = pb::TxnRequest {
            success: vec![op(Op::RequestPut(put("a", "")))],
            failure: vec![op(Op::RequestPut(put("a", ""))), op(Op::RequestPut(put("b", "c")))],
            ..Default::default()
        };
        let txn = |success: Vec<Op>, failure: Vec<Op>| {
            let [success, failure] = [success, failure].map(|ops| ops.into_iter().map(op).collect());
            Request::Txn(pb::TxnRequest { success, failure, ..Default::default() })
        };
        let range = || Op::RequestRange(Default::default());
        assert_eq!(added_bytes(&txn(vec![range()], vec![Op::RequestDeleteRange(Default::default())])), 0);
        assert_eq!(added_bytes(&txn(vec![range()], vec![Op::RequestPut(put("a", "b"))])), 258, "the larger branch");
        assert_eq!(added_bytes(&txn(vec![Op::RequestTxn(nested)], vec![Op::RequestPut(put("a", "b"))])), 257 + 258);
    }
}
