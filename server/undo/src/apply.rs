//! Carries out the plan of an undo. One transaction writes up to a hundred keys, each in a nested transaction with
//! a guard of its own. So a key that somebody changes meanwhile holds up no other. One transaction is under way at a
//! time, which leaves the cluster to its clients.
//!
//! Each object of Kubernetes gets a transaction of its own. Its revision is its `resourceVersion`, and a watch that
//! resumes after that version would skip all other objects that share it.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use daymark_admin::{Error, ErrorKind, Remedy, Result};
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_api::etcdserverpb::response_op::Response;
use daymark_client::Refusal;
use daymark_diagnostics::health::finding::size;
use daymark_storage::mvcc::ENTRY_BYTES;
use prost::Message;

use crate::changes;
use crate::objects::Container;
use crate::plan::{Fate, Step};
use crate::session::Session;

/// These fit the default limits of a request. A transaction is halved if a member has lower ones.
const KEYS_MAX: usize = 100;
const BYTES_MAX: usize = 512 << 10;
/// A call is repeated for so long, which covers an election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// In a forced undo, a key that keeps changing is tried this often.
const ROUNDS_MAX: usize = 20;

/// Fails if the steps that are due would fill the quota. The alarm would stop the writes of all clients, and the usual
/// remedy, a compaction, would drop the keys that are not back yet.
pub async fn check_room(session: &Session, steps: &[Step]) -> Result<()> {
    let due = steps.iter().filter(|step| step.fate == Fate::Due);
    let value_bytes = |step: &Step| step.before.as_ref().map_or(0, |pair| pair.value.len());
    let needed: u64 = due.map(|step| (step.key.len() + value_bytes(step)) as u64 + ENTRY_BYTES).sum();
    // etcd tells its status only to root, and its quota only since 3.6.
    let status = session.read::<pb::StatusResponse>("Maintenance/Status", pb::StatusRequest::default()).await;
    let Some(status) = status.ok().filter(|status| status.db_size_quota > 0) else { return Ok(()) };
    let free = u64::try_from(status.db_size_quota - status.db_size).unwrap_or(0);
    if needed > free {
        let [needed, free] = [needed, free].map(size);
        let message = format!("the undo needs {needed}, and the quota has {free} left, so nothing was written");
        return Err(Error::new(ErrorKind::FailedPrecondition, message)
            .with_remedy(Remedy::RaiseQuota)
            .with_tenant(session.tenant()));
    }
    Ok(())
}

/// Writes the steps that are due, and notes what has become of each.
pub async fn run(session: &Session, steps: &mut [Step], is_forced: bool) -> Result<()> {
    for round in 1..=ROUNDS_MAX {
        let mut due: Vec<_> = steps.iter_mut().filter(|step| step.fate == Fate::Due).collect();
        // Keys come back in the order in which they were created, so controllers see an owner before what it owns.
        // New keys go first, the newest first.
        let created =
            |pair: &Option<daymark_api::mvccpb::KeyValue>| pair.as_ref().map_or(0, |pair| pair.create_revision);
        // An earlier undo may have created a Namespace or a definition later than the objects in it.
        let is_content =
            |step: &Step| step.before.is_some() && !(Container::at(&step.key).is_some() && step.is_object());
        // A kubelet starts a Pod at once, so its Secrets, claims and Events have to be back by then.
        due.sort_by_cached_key(|step| {
            (is_content(step), step.is_of("pods"), created(&step.before), Reverse(created(&step.now)))
        });
        let (mut rest, mut keys_max) = (&mut due[..], KEYS_MAX);
        while !rest.is_empty() {
            let mut bytes = 0;
            let fits = |step: &&&mut Step| {
                bytes += 2 * step.key.len() + step.before.as_ref().map_or(0, |pair| pair.value.len());
                bytes <= BYTES_MAX && !step.is_object()
            };
            let count = rest.iter().take(keys_max).take_while(fits).count().max(1);
            let refusal = write(session, &mut rest[..count], is_forced && round < ROUNDS_MAX).await?;
            match refusal {
                Some(_) if count > 1 => keys_max = count / 2,
                refusal => {
                    rest[0].fate = refusal.unwrap_or(rest[0].fate);
                    (rest, keys_max) = (&mut rest[count..], KEYS_MAX.min(2 * keys_max));
                }
            }
        }
    }
    Ok(())
}

/// Writes `steps` in one transaction. If one of them makes the member refuse all, returns the fate of that one. A step
/// whose key has changed stays due if `tries_again`.
async fn write(session: &Session, steps: &mut [&mut Step], tries_again: bool) -> Result<Option<Fate>> {
    let request = pb::TxnRequest { success: steps.iter().map(|step| guarded(step)).collect(), ..Default::default() };
    let (request, begun, mut may_have_run) = (bytes::Bytes::from(request.encode_to_vec()), Instant::now(), false);
    let response = loop {
        let error = match session.in_time(session.client.raw().write("/etcdserverpb.KV/Txn", request.clone())).await {
            Ok(response) => break pb::TxnResponse::decode(response)?,
            Err(error) => error,
        };
        match error.refusal() {
            Some(Refusal::LeaseNotFound) => return Ok(Some(Fate::LeaseEnded)),
            Some(Refusal::TooLarge | Refusal::TooManyOps) => return Ok(Some(Fate::TooLarge)),
            Some(Refusal::PermissionDenied) if steps.iter().any(|step| step.has_lease()) => {
                return Ok(Some(Fate::Forbidden));
            }
            // The guards make it safe to repeat a transaction that may have run.
            _ if error.is_retryable() && begun.elapsed() < RETRY_TIMEOUT => may_have_run |= error.outcome_unknown(),
            _ => return Err(error.into()),
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    };
    let revision = response.header.unwrap_or_default().revision;
    for (step, result) in steps.iter_mut().zip(&response.responses) {
        if matches!(&result.response, Some(Response::ResponseTxn(nested)) if nested.succeeded) {
            step.fate = Fate::Written(revision);
        }
    }
    for step in steps.iter_mut().filter(|step| step.fate == Fate::Due) {
        let seen = std::mem::replace(&mut step.now, changes::read(session, &step.key, 0).await?.kvs.pop());
        let changed = step.now.as_ref().map_or(0, |pair| pair.mod_revision);
        step.fate = match step.is_back() {
            true if may_have_run => {
                step.now = seen;
                Fate::Written(changed)
            }
            true => Fate::Same,
            false if tries_again => Fate::Due,
            false => Fate::ChangedLater(changed),
        };
    }
    Ok(None)
}

/// Makes the key of `step` what it was before, unless it has changed since it was seen.
fn guarded(step: &Step) -> pb::RequestOp {
    let (key, seen) = (step.key.clone(), step.now.as_ref().map_or(0, |pair| pair.mod_revision));
    let (target, target_union) = (CompareTarget::Mod.into(), Some(TargetUnion::ModRevision(seen)));
    let compare = vec![pb::Compare { key: key.clone(), target, target_union, ..Default::default() }];
    let change = match &step.before {
        Some(pair) => {
            Op::RequestPut(pb::PutRequest { key, value: pair.value.clone(), lease: pair.lease, ..Default::default() })
        }
        None => Op::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }),
    };
    let success = vec![pb::RequestOp { request: Some(change) }];
    pb::RequestOp { request: Some(Op::RequestTxn(pb::TxnRequest { compare, success, failure: Vec::new() })) }
}
