//! Corruption checks compare hashes of the keyspace between members. This file computes this member's hash on request,
//! and runs the check at startup (feature gate `InitialCorruptCheck`). The leader also runs periodic checks, which use
//! [`CheckedCluster`] to get the members' hashes and to raise alarms.
//!
//! A member can get its hash in two ways. The kept hash ([`HashSource::Kept`]) is updated by every write, so it is
//! cheap to get. The hash of all records ([`HashSource::Records`]) is computed by reading the whole keyspace. The two
//! are equal unless the data is damaged.
//!
//! [`crate::background::corruption`] schedules the periodic checks and decides which member is corrupt.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::alarm_request::AlarmAction;
use daymark_core::command::Kind;
use daymark_core::context::Payer;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::request::Context;
use daymark_core::text;
use daymark_diagnostics::health::finding::listing;
use daymark_diagnostics::health::remedies;
use daymark_raft::Handle;
use daymark_state::published::Published;
use daymark_state::published::members::Role;
use daymark_storage::mvcc::hash::{self, KeyspaceHash};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use tokio::time::Instant;

use super::maintenance::Maintenance;
use crate::background::corruption::{Cluster, may_serve};
use crate::peers::{HashSource, MemberHash, PeerReply, PeerRequest, ask_member};

/// For the corruption check at the start of a member. If another member reports a different hash, the starting member
/// keeps asking those that have not answered, to find a majority with its own hash. If there is no such majority after
/// this time, the start fails.
pub const HASH_MAJORITY_WAIT: Duration = Duration::from_secs(120);
/// In the check at the start, the pause before the members that have not answered are asked again.
pub const HASH_AGAIN_PAUSE: Duration = Duration::from_secs(2);
/// For the periodic corruption check (`--corrupt-check-time`), in which each member reads all of its stored keys and
/// values from the disk to hash them. This is how long the leader waits for the hash of another member. A member that
/// takes longer is not compared in that round.
pub const HASH_RECORDS_WAIT: Duration = Duration::from_secs(3600);
/// The check at the start compares so many stores at a time.
const COMPARED_MAX: usize = 8;

impl Maintenance {
    /// Returns the hash of this member's keyspace at `revision`; 0 means the current one. `source` selects the kept
    /// hash or the hash of all records. This method waits briefly if the member has not reached `revision` yet.
    pub(crate) async fn member_hash(&self, revision: i64, source: HashSource) -> Result<MemberHash, Error> {
        let keyspace = self.published.keyspace.clone();
        let give_up = Instant::now() + limits::HASH_WAIT;
        while keyspace.current_revision() < revision && Instant::now() < give_up {
            tokio::time::sleep(limits::LEADER_POLL).await;
        }
        let hashed = match source {
            HashSource::Kept => {
                let keyspace = keyspace.clone();
                self.pool
                    .run(Payer::default(), move |caller| Ok(keyspace.hash(revision, &|| caller.has_gone())?))
                    .await?
            }
            HashSource::Records => {
                let (keyspace, gone) = (keyspace.clone(), Arc::new(AtomicBool::new(false)));
                let _waits = SetOnDrop(gone.clone());
                let work = move || Ok(hash::of_records(&keyspace, revision, &|| gone.load(Ordering::Relaxed))?);
                tokio::select! {
                    hashed = self.exports.run(work) => hashed?,
                    // While this reads, the disk keeps history that a compaction could free.
                    () = self.disk_space_stays_low() => None,
                }
            }
        };
        let hashed = hashed.ok_or(Error::Canceled)?;
        let (compact_revision, current_revision) = (keyspace.compact_revision(), keyspace.current_revision());
        Ok(MemberHash { revision: hashed.revision, current_revision, compact_revision, sum: hashed.sum })
    }
}

/// What one store holds at the start of a member.
pub(crate) struct HashAtStart {
    /// The id and the name of a tenant.
    tenant: Option<(u64, String)>,
    own: KeyspaceHash,
}

/// Computes and returns the hash of all records of one store. Fails if that hash differs from the kept hash. The
/// error is a text for the operator. No log entry may be applied during this call: a compaction could remove records
/// that are still to be read.
pub(crate) fn hash_at_start(store: &Published) -> Result<HashAtStart, String> {
    let tenant = store.tenant.as_ref().map(|tenant| (tenant.id, tenant.record().name.clone()));
    match hash::verify(&store.keyspace, 0) {
        Ok(own) => Ok(HashAtStart { tenant, own }),
        Err(error) => Err(format!("this member's records{} cannot be read: {error}", place(&tenant))),
    }
}

fn place(tenant: &Option<(u64, String)>) -> String {
    tenant.as_ref().map(|(_, name)| format!(" in the tenant {name}")).unwrap_or_default()
}

/// Compares each of `held` with the other members. Fails if this member must not serve one of them.
pub(crate) async fn compare_at_start(
    held: Vec<HashAtStart>,
    zero: &Published,
    raft: &Handle,
    timeout: Duration,
) -> Result<(), String> {
    let (tenants, hanging) = (held.len() - 1, RefCell::default());
    let mut comparisons =
        stream::iter(held).map(|held| compare_one(held, zero, raft, timeout, &hanging)).buffered(COMPARED_MAX);
    // Tenant zero comes first, and stands for all in the log.
    let of_zero = comparisons.next().await.transpose()?.flatten();
    let mut is_equal = true;
    while let Some(compared) = comparisons.next().await {
        is_equal &= compared?.is_some();
    }
    if let Some((compared, not_compared)) = of_zero.filter(|_| is_equal) {
        tracing::info!(compared, ?not_compared, tenants, "initial corruption checking passed; no corruption");
    }
    Ok(())
}

/// Compares a result of [`hash_at_start`] with the kept hashes of the other members at the same revision. This member
/// may serve clients if no other member reports a different hash, or if a majority of the voters have the same hash as
/// this member. Otherwise the error explains the mismatch to the operator. In the first case, returns how many agree,
/// and why the others are unknown. `timeout` limits each round of requests for the hashes. `hanging` has the members
/// that have used it up, which are asked about further stores only if it matters.
///
/// If another member reports a different hash, this member keeps asking the members that have not answered, for up to
/// [`HASH_MAJORITY_WAIT`]. Those members may be starting, too, and cannot answer until their own
/// `hash_at_start` has ended, so the wait must be longer than that function takes. This member answers their requests
/// for its hash meanwhile. Members that agree thus find each other, even if some of them give up and are restarted.
async fn compare_one(
    HashAtStart { tenant, own }: HashAtStart,
    zero: &Published,
    raft: &Handle,
    timeout: Duration,
    hanging: &RefCell<BTreeSet<u64>>,
) -> Result<Option<(usize, Vec<String>)>, String> {
    let (id, place) = (tenant.as_ref().map_or(0, |(id, _)| *id), place(&tenant));
    let question = PeerRequest::Hash { revision: own.revision, source: HashSource::Kept }.about(id);
    let status = raft.status();
    let votes = |ids: &[u64]| ids.iter().filter(|id| status.voters.contains(id)).count();
    let label = |id: u64| match zero.member_name(id).filter(|name| !name.is_empty()) {
        Some(name) => format!("{} ({id:x})", text::name(name)),
        None => format!("{id:x}"),
    };
    // A replica that is down would delay the start, and its answer would decide nothing.
    let members = raft.members().into_iter().filter(|member| !member.is_replica).map(|member| member.id);
    // At revision 1 there is no data yet. The others would read all of their history to hash it.
    let mut silent: Vec<u64> = members.filter(|id| *id != status.member_id && own.revision > 1).collect();
    let (mut agree, mut differ) = (vec![status.member_id], Vec::new());
    let give_up = Instant::now() + HASH_MAJORITY_WAIT;
    loop {
        let deadline = Instant::now() + timeout;
        let is_asked = |peer: &mut u64| !differ.is_empty() || !hanging.borrow().contains(peer);
        let peers = Vec::from_iter(silent.extract_if(.., is_asked)).into_iter();
        let asked = peers.map(async |peer| (peer, ask_member(raft, peer, &question, deadline).await));
        let mut not_compared = Vec::new();
        for (peer, answer) in join_all(asked).await {
            let id = format!("{peer:x}");
            match answer {
                Ok(PeerReply::Hash(hash)) if hash.sum == own.sum => agree.push(peer),
                Ok(PeerReply::Hash(hash)) => {
                    let (revision, ours, theirs) = (own.revision, own.sum, hash.sum);
                    tracing::error!(
                        member = id,
                        revision,
                        ours,
                        theirs,
                        "found different hash values from remote peer{place}"
                    );
                    differ.push(peer);
                }
                Ok(other) => return Err(other.unexpected().to_string()),
                // The peer is behind, has compacted the revision, or does not run.
                Err(error) => {
                    not_compared.push(format!("{id}: {error}"));
                    if error == Error::TimedOut || Instant::now() >= deadline {
                        hanging.borrow_mut().insert(peer);
                    }
                    // A compacted revision never comes back.
                    if error != Error::Compacted {
                        silent.push(peer);
                    }
                }
            }
        }
        if differ.is_empty() {
            return Ok(Some((agree.len() - 1, not_compared)));
        }
        if !not_compared.is_empty() {
            tracing::warn!(peers = ?not_compared, "cannot fetch hash from remote peers");
        }
        let members = differ.iter().map(|peer| format!("{peer:x}")).collect::<Vec<_>>().join(", ");
        let labelled: Vec<_> = differ.iter().map(|peer| (label(*peer), format!("{peer:x}"))).collect();
        let names = listing(labelled.iter().map(|(name, _)| name.clone()));
        match may_serve(status.voters.len(), votes(&agree), votes(&silent)) {
            Some(true) => {
                tracing::warn!(
                    members,
                    remedy = format!("stop {names}; then {}", remedies::replace_members(&labelled)),
                    "the data of {names}{place} differs from that of the majority, to which this member belongs"
                );
                return Ok(None);
            }
            None if Instant::now() < give_up => {
                tracing::warn!(
                    members,
                    "members differ: this member has other data than {names}{place}, and waits for the remaining hashes"
                );
                tokio::time::sleep(HASH_AGAIN_PAUSE).await;
            }
            _ => {
                return Err(format!(
                    "found data inconsistency with peers {names}{place}, and no majority is known to have the data of \
                     this member, {}",
                    label(status.member_id)
                ));
            }
        }
    }
}

/// Tells the reading thread, when dropped, that nobody needs the result.
struct SetOnDrop(Arc<AtomicBool>);

impl Drop for SetOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Implements [`Cluster`], the interface of the periodic corruption checks, with this member's Maintenance service.
pub struct CheckedCluster(pub Rc<Maintenance>);

impl Cluster for CheckedCluster {
    fn peers(&self) -> Vec<u64> {
        let members = self.0.published.members.load();
        let ids = members.members.iter().map(|member| member.id);
        ids.filter(|id| *id != self.member_id() && !members.replicas.contains(id)).collect()
    }

    fn member_id(&self) -> u64 {
        self.0.published.member_id
    }

    fn leads(&self) -> bool {
        self.0.raft.status().is_leader
    }

    fn is_replica(&self) -> bool {
        self.0.published.role() == Role::Replica
    }

    async fn own(&self, revision: i64, source: HashSource) -> Result<MemberHash, Error> {
        self.0.member_hash(revision, source).await
    }

    async fn of(&self, member_id: u64, revision: i64, source: HashSource) -> Result<MemberHash, Error> {
        let timeout = match source {
            HashSource::Kept => self.0.settings.request_timeout(),
            HashSource::Records => HASH_RECORDS_WAIT,
        };
        let question = PeerRequest::Hash { revision, source }.about(self.0.published.tenant_id());
        match ask_member(&self.0.raft, member_id, &question, Instant::now() + timeout).await? {
            PeerReply::Hash(hash) => Ok(hash),
            other => Err(other.unexpected()),
        }
    }

    async fn barrier(&self) -> Result<(), Error> {
        self.0.reader.read_barrier(&Context::default()).await
    }

    async fn raise(&self, member_id: u64) -> Result<(), Error> {
        let (action, alarm) = (AlarmAction::Activate as i32, pb::AlarmType::Corrupt as i32);
        if self.0.published.alarms.load().iter().any(|active| (active.member_id, active.alarm) == (member_id, alarm)) {
            return Ok(());
        }
        self.0.proposer.propose_own(Kind::Alarm, &pb::AlarmRequest { action, member_id, alarm }).await.map(|_| ())
    }
}
