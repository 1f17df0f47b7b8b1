//! Logs who has destroyed data: deletes of more than one key, compactions, and revoked leases with many keys. The member
//! that serves the call logs it, because only that one knows the client's address. Large deletes also go into the
//! timeline of the console.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use daymark_api::daymark::v1::trouble::Outcome;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_api::etcdserverpb::response_op::Response;
use daymark_core::allowance::Allowance;
use daymark_core::command::Identity;
use daymark_core::error::Error;
use daymark_core::request::{Context, Reply, Request};
use daymark_core::subject::{Subject, address_text};
use daymark_core::text;
use daymark_state::apply::state::lease;
use daymark_storage::mvcc::Keyspace;
use parking_lot::Mutex;
use serde_json::json;

use super::{Frontend, Shared};

/// The revocation of a lease with fewer keys is not logged. Sessions and locks end that way all the time.
const LEASE_KEYS_MIN: u64 = 10;
/// A delete of this many keys is large.
const LARGE_KEYS_MIN: u64 = 100;
/// Each class may log this many lines at once, and one more in each interval.
const BURST_LINES: u32 = 30;
const LINE_INTERVAL: Duration = Duration::from_secs(1);

/// Each has its own allowance, so that routine cannot crowd out the one large delete.
#[derive(Copy, Clone)]
enum Class {
    Compaction,
    SmallDelete,
    LargeDelete,
    Unanswered,
}

/// For each [`Class`]: its allowance, and how many lines were left out since its last one.
pub struct AuditBudget(Mutex<[(Allowance, u64); 4]>);

impl Default for AuditBudget {
    fn default() -> Self {
        Self(Mutex::new(std::array::from_fn(|_| (Allowance::new(BURST_LINES, LINE_INTERVAL), 0))))
    }
}

impl AuditBudget {
    /// If a line may be logged `now`: how many were left out before it.
    fn take(&self, class: Class, now: Instant) -> Option<u64> {
        let (allowance, left_out) = &mut self.0.lock()[class as usize];
        if allowance.take(now) {
            return Some(std::mem::take(left_out));
        }
        *left_out += 1;
        None
    }
}

/// Whether `request` may delete several keys, or history.
#[inline]
pub(super) fn may_destroy(request: &Request) -> bool {
    match request {
        Request::DeleteRange(delete) => !delete.range_end.is_empty(),
        Request::Txn(txn) => deleted_at_most(txn) > 1,
        Request::Compact(_) | Request::LeaseRevoke(_) => true,
        _ => false,
    }
}

/// 0 or 1 if `txn` deletes no more keys than that.
fn deleted_at_most(txn: &pb::TxnRequest) -> usize {
    let of_op = |op: &pb::RequestOp| match &op.request {
        Some(Op::RequestDeleteRange(delete)) => 1 + delete.range_end.len(),
        Some(Op::RequestTxn(nested)) => deleted_at_most(nested),
        _ => 0,
    };
    txn.success.iter().map(of_op).sum::<usize>().max(txn.failure.iter().map(of_op).sum())
}

fn first_delete(ops: &[pb::RequestOp]) -> Option<Subject> {
    ops.iter().find_map(|op| match op.request.as_ref()? {
        Op::RequestDeleteRange(delete) => Some(Subject::copy_of(&delete.key, &delete.range_end)),
        Op::RequestTxn(nested) => first_delete(&nested.success).or_else(|| first_delete(&nested.failure)),
        _ => None,
    })
}

fn deleted_by(txn: &pb::TxnResponse) -> u64 {
    let of_op = |op: &pb::ResponseOp| match &op.response {
        Some(Response::ResponseDeleteRange(delete)) => delete.deleted as u64,
        Some(Response::ResponseTxn(nested)) => deleted_by(nested),
        _ => 0,
    };
    txn.responses.iter().map(of_op).sum()
}

/// The number of keys of a lease, up to `most`, and the first of them.
fn keys_of(keyspace: &Keyspace, id: i64, most: u64) -> Result<(u64, Subject), Error> {
    let (mut count, mut first) = (0, None);
    lease::visit_keys_of(keyspace, id, &mut |key| {
        first.get_or_insert_with(|| Subject::copy_of(key, &[]));
        count += 1;
        if count < most { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok((count, first.unwrap_or_default()))
}

/// A call that may destroy data. If it is dropped before its end, it is logged as one with an unknown result.
struct Audit<'a> {
    shared: &'a Shared,
    context: &'a Context,
    user: Option<String>,
    method: &'static str,
    /// Of a transaction: its first delete if it succeeds, and if it fails. Of a lease: its first key.
    ranges: [Option<Subject>; 2],
    /// The id of a lease, and the number of its keys.
    lease: Option<(i64, u64)>,
    compact_revision: Option<i64>,
    has_ended: bool,
}

impl Frontend {
    /// Serves a request that [`may_destroy`], and logs what it has destroyed.
    pub(super) async fn audited(
        &self,
        context: &Context,
        identity: Option<Identity>,
        request: Box<Request>,
    ) -> Result<Reply, Error> {
        let (mut ranges, mut lease, mut compact_revision) = ([None, None], None, None);
        match &*request {
            Request::DeleteRange(delete) => ranges[0] = Some(Subject::copy_of(&delete.key, &delete.range_end)),
            Request::Txn(txn) => ranges = [first_delete(&txn.success), first_delete(&txn.failure)],
            Request::Compact(compact) => compact_revision = Some(compact.revision),
            Request::LeaseRevoke(revoke) => {
                let (keyspace, id) = (self.shared.published.keyspace.clone(), revoke.id);
                let (few, first) =
                    self.reader.rows(context, move |keyspace| keys_of(keyspace, id, LEASE_KEYS_MIN)).await?;
                if few < LEASE_KEYS_MIN {
                    return self.leases.revoke(context, identity, *revoke).await;
                }
                // A full pool is no reason to refuse the call.
                let all = self.pool.run(context.payer(), move |_| keys_of(&keyspace, id, u64::MAX)).await;
                (ranges[0], lease) = (Some(first), Some((id, all.map_or(few, |(count, _)| count))));
            }
            _ => {}
        }
        let of_certificate = || context.caller.certificate_name.as_deref().map(text::name);
        let user = identity.as_ref().map(|who| text::name(&who.user)).or_else(of_certificate);
        let (shared, method) = (&*self.shared, request.rpc().name());
        let mut audit = Audit { shared, context, user, method, ranges, lease, compact_revision, has_ended: false };
        let mut result = match *request {
            Request::Compact(compact) => self.kv.compact(context, identity, compact).await,
            Request::LeaseRevoke(revoke) => self.leases.revoke(context, identity, revoke).await,
            write => self.kv.write(context, identity, Box::new(write)).await,
        };
        audit.end(&mut result);
        result
    }
}

impl Audit<'_> {
    fn end(&mut self, result: &mut Result<Reply, Error>) {
        let reply = match result {
            Ok(reply) => reply,
            Err(error) => {
                let may_have_run = error.outcome() == Some(Outcome::Failed) || *error == Error::NoSpaceToCompact;
                self.has_ended = !may_have_run || *error == Error::NoLeader;
                return;
            }
        };
        self.has_ended = true;
        let revision = reply.header_mut().map_or(0, |header| header.revision);
        let count = match reply.outline() {
            Reply::Compact(_) => return self.log(Class::Compaction, "compacted the history", None, Some(revision)),
            Reply::DeleteRange(delete) => delete.deleted as u64,
            Reply::Txn(txn) => {
                self.ranges.swap(0, usize::from(!txn.succeeded));
                deleted_by(txn)
            }
            _ => self.lease.map_or(0, |(_, keys)| keys),
        };
        let message = if self.lease.is_some() { "revoked a lease with many keys" } else { "deleted keys" };
        if count > 1 {
            let class = if count < LARGE_KEYS_MIN { Class::SmallDelete } else { Class::LargeDelete };
            self.log(class, message, Some(count), Some(revision));
        }
    }

    fn log(&self, class: Class, message: &str, count: Option<u64>, revision: Option<i64>) {
        let Some(left_out) = self.shared.work.audit.take(class, Instant::now()) else { return };
        let published = &self.shared.published;
        let tenant = published.tenant.as_ref().map(|tenant| tenant.record().name.clone());
        let (remote, range) = (address_text(self.context.caller.peer), self.ranges.iter().flatten().next());
        tracing::info!(
            user = self.user,
            remote,
            tenant,
            method = self.method,
            range = range.map(ToString::to_string),
            lease = self.lease.map(|(id, _)| format!("{id:x}")),
            count,
            "compact-revision" = self.compact_revision,
            revision,
            "lines-left-out" = Some(left_out).filter(|lines| *lines > 0),
            "{message}"
        );
        if let (Class::LargeDelete, Some(count), Some(revision), Some(range)) = (class, count, revision, range) {
            let who = self.user.as_ref().map_or(remote.clone(), |user| format!("{user} at {remote}"));
            let store = tenant.as_ref().map(|name| format!(" in the tenant {name}")).unwrap_or_default();
            let [key, range_end] = [&range.key, &range.range_end].map(|key| BASE64_STANDARD.encode(key));
            let text = format!("{who} deleted {count} keys{store}.");
            let details = json!({
                "text": text, "tenant": tenant, "revision": revision.to_string(), "key": key, "range_end": range_end,
            });
            published.happenings.note("delete", details);
        }
    }
}

impl Drop for Audit<'_> {
    fn drop(&mut self) {
        if !self.has_ended {
            let (count, message) = (self.lease.map(|(_, keys)| keys), "a destructive call has ended without a result");
            self.log(Class::Unanswered, message, count, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_small_deletes_hides_no_large_one() {
        let (budget, start) = (AuditBudget::default(), Instant::now());
        assert_eq!((0..1000).filter_map(|_| budget.take(Class::SmallDelete, start)).count(), BURST_LINES as usize);
        assert_eq!(budget.take(Class::LargeDelete, start), Some(0));
        assert_eq!(budget.take(Class::SmallDelete, start + LINE_INTERVAL), Some(970));
    }
}
