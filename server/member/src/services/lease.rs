//! etcd's Lease service: grants, revokes, renews and lists leases. The front end, the layer that validates and
//! authorizes client requests, calls [`Leases`].
//!
//! Grants and revocations go through Raft, so every member knows which leases exist. Renewals do not: only the leader
//! tracks deadlines, in its [`Lessor`]. Other members therefore forward renewals and `TimeToLive` requests to the
//! leader.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use daymark_api::etcdserverpb as pb;
use daymark_core::any_request::AnyRequest;
use daymark_core::command::{Identity, Kind, LeaseExpire};
use daymark_core::error::Error;
use daymark_core::request::{Context, Reply, RequestStream, Sink};
use daymark_core::response::Reservation;
use daymark_raft::Handle;
use daymark_state::published::Published;
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use prost::Message;
use tokio::time::Instant;

use crate::access::Access;
use crate::admission::{Admission, Admitted};
use crate::background::expiry::{self, Proposal, Proposed};
use crate::background::lessor::{GrantedLease, Lessor, Renewal};
use crate::config::requests::Settings;
use crate::peers::{PeerReply, PeerRequest, ask_member, wait_leader};
use crate::pool::Pool;
use crate::propose::Proposer;
use crate::propose::deletes::Deletes;
use crate::read::Reader;

/// The size of one ID in the response to `LeaseLeases`.
const LISTED_ID_BYTES: usize = 12;
/// Renewals of one LeaseKeepAlive stream that are in progress at the same time. Further requests of the stream wait.
/// Each renewal that is forwarded to the leader counts against the leader's `PEER_QUESTIONS_MAX`.
pub const RENEWALS_AT_ONCE_MAX: usize = 256;
/// While a net thread has this many renewals in progress, a stream may have only [`RENEWALS_AT_ONCE_MIN`].
const RENEWALS_OF_THREAD_MAX: usize = 1024;
const RENEWALS_AT_ONCE_MIN: usize = 16;

thread_local! {
    /// The renewals in progress, of all streams and tenants.
    static RENEWALS: Cell<usize> = const { Cell::new(0) };
}

/// Counts in [`RENEWALS`] until it is dropped.
struct InProgress;

impl InProgress {
    fn begin() -> Self {
        RENEWALS.set(RENEWALS.get() + 1);
        Self
    }

    /// Whether a stream with `renewals` in progress may begin another one. A client renews all its leases on one
    /// stream, and on a busy cluster each way to the leader and back may take a good part of a TTL.
    fn has_room(renewals: usize) -> bool {
        renewals < RENEWALS_AT_ONCE_MIN || renewals < RENEWALS_AT_ONCE_MAX && RENEWALS.get() < RENEWALS_OF_THREAD_MAX
    }
}

impl Drop for InProgress {
    fn drop(&mut self) {
        RENEWALS.set(RENEWALS.get() - 1);
    }
}

/// How often a renewal of an expired lease checks whether the revocation was applied. It is also the pause before a
/// request to the leader is repeated.
const OVER_POLL: Duration = Duration::from_millis(50);

/// The Lease service. Each net thread (a thread that serves client connections) has its own instance.
///
/// The parameters `caller` and `identity` both hold the user whom the front end has authorized. Both parameters are
/// `None` while authentication is disabled.
pub struct Leases {
    pub reader: Rc<Reader>,
    pub published: Arc<Published>,
    pub raft: Handle,
    pub settings: Arc<Settings>,
    pub pool: Pool,
    pub proposer: Rc<Proposer>,
    /// Checks the caller's permissions for the keys that are attached to a lease.
    pub access: Rc<Access>,
    /// Reserves the memory and disk space for deleting the keys of a lease.
    pub deletes: Rc<Deletes>,
    pub lessor: Arc<Lessor>,
}

impl Leases {
    /// Grants a lease. Chooses a random id if the request has none, and raises a TTL that is below the minimum. Both
    /// steps happen before the grant is proposed to Raft, because applying the grant must not depend on random numbers
    /// or settings.
    pub async fn grant(
        &self,
        context: &Context,
        identity: Option<Identity>,
        mut request: pb::LeaseGrantRequest,
    ) -> Result<Reply, Error> {
        while request.id == 0 {
            request.id = (rand::random::<u64>() >> 1) as i64;
        }
        request.ttl = request.ttl.max(self.settings.lease_ttl_secs_min());
        let reply = self.proposer.propose(context, Kind::LeaseGrant, identity, &request).await?;
        // The TTL starts now and not at the next check of the lessor.
        let status = self.raft.status();
        self.lessor.look(status.is_leader.then_some(status.term))?;
        Ok(reply)
    }

    /// Ends a lease and deletes its keys, if there is enough disk space and memory for it.
    pub async fn revoke(
        &self,
        context: &Context,
        identity: Option<Identity>,
        request: pb::LeaseRevokeRequest,
    ) -> Result<Reply, Error> {
        let reserved = match self.deletes.reserve_leases_at_once(context, &[request.id]) {
            Some(reservation) => reservation,
            None => {
                // Apply also checks the permission, but only after all keys were read here and space was reserved for
                // them.
                if identity.is_some() {
                    self.reader.read_barrier(context).await?;
                    self.access.permit_renewal(context, identity.as_ref(), request.id).await?;
                }
                Box::pin(self.deletes.reserve_lease(context, request.id)).await?
            }
        };
        let mut submitted =
            self.proposer.submit(context, Kind::LeaseRevoke, 0, identity, &request, Some(Box::new(reserved)))?;
        self.proposer.answer(&mut submitted).await
    }

    /// Answers `LeaseTimeToLive` with the remaining time according to the leader. The TTL is -1 for an unknown lease.
    pub async fn time_to_live(
        &self,
        context: &Context,
        caller: Option<&Identity>,
        request: &pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Error> {
        let question = PeerRequest::LeaseTimeToLive { id: request.id };
        let answer = self.by_leader(question, async || self.remaining(context, request.id).await).await?;
        let PeerReply::LeaseTime { ttl_secs, granted_secs } = answer else { return Err(answer.unexpected()) };
        // The keys are read on this member, because they may not fit into one message between members.
        let keys = match request.keys && ttl_secs >= 0 {
            true => {
                let list = async |memory| self.access.readable_keys(context, caller, request.id, memory).await;
                context.retry_with_more_memory(list(context.caller.responses().count(0)).await, list).await?
            }
            false => Vec::new(),
        };
        let header = self.reader.current_header();
        Ok(pb::LeaseTimeToLiveResponse { header, id: request.id, ttl: ttl_secs, granted_ttl: granted_secs, keys })
    }

    /// The leader's part of [`Leases::time_to_live`]: returns [`PeerReply::LeaseTime`] for lease `id`, with a TTL of -1
    /// if the lease does not exist. Fails if this member is not the leader.
    pub async fn remaining(&self, context: &Context, id: i64) -> Result<PeerReply, Error> {
        let term = self.reader.confirm_leadership(context).await?;
        Ok(match self.lessor.remaining(id, term)? {
            Some(left) => PeerReply::LeaseTime { ttl_secs: left.remaining_secs, granted_secs: left.granted_secs },
            None => PeerReply::LeaseTime { ttl_secs: -1, granted_secs: 0 },
        })
    }

    /// Answers `LeaseLeases` with the ids of all leases that this member knows.
    pub async fn list(&self, context: &Context, caller: Option<&Identity>) -> Result<pb::LeaseLeasesResponse, Error> {
        self.access.permit_list_of_leases(context, caller).await?;
        // This runs on the pool, because there may be a million leases to sort.
        let list = async |mut memory: Reservation| {
            let lessor = self.lessor.clone();
            let list = move |_: &_| {
                let ids = lessor.list()?;
                memory.grow_to(ids.len() * LISTED_ID_BYTES)?;
                Ok((ids, memory))
            };
            self.pool.run(context.payer(), list).await
        };
        let (ids, _memory) =
            context.retry_with_more_memory(list(context.caller.responses().count(0)).await, list).await?;
        let leases = ids.into_iter().map(|id| pb::LeaseStatus { id }).collect();
        Ok(pb::LeaseLeasesResponse { header: self.reader.current_header(), leases })
    }

    /// Answers a keep-alive stream, with one answer for each request, in order. Returns when the client's last request
    /// has been answered.
    pub async fn keep_alive_stream(
        &self,
        admission: &Admission,
        context: &Context,
        requests: Admitted<RequestStream<pb::LeaseKeepAliveRequest>>,
        sink: &Sink,
    ) -> Result<(), Error> {
        // No more answers are queued than the sink has room for, even if the client does not read.
        let requests = requests.into_request().then(move |request| async move {
            sink.wait_for_credit().await;
            request
        });
        let renew = |request: Result<pb::LeaseKeepAliveRequest, Error>, counted: InProgress| async move {
            let request = admission.admit(context, request?).await?;
            Ok::<_, Error>((self.keep_alive(context, request).await?, counted))
        };
        // A renewal that waits does not block the following ones.
        let (mut requests, mut renewals, mut has_ended) = (pin!(requests), FuturesOrdered::new(), false);
        loop {
            tokio::select! {
                biased;
                Some(renewed) = renewals.next() => {
                    let (response, _counted): (pb::LeaseKeepAliveResponse, InProgress) = renewed?;
                    sink.push([response.encode_to_vec().into()].into());
                }
                request = requests.next(), if !has_ended && InProgress::has_room(renewals.len()) => match request {
                    Some(request) => renewals.push_back(renew(request, InProgress::begin())),
                    None => has_ended = true,
                },
                else => return Ok(()),
            }
        }
    }

    /// Answers one request of a keep-alive stream. The TTL is 0 if the lease does not exist or has expired; an error
    /// ends the stream.
    pub async fn keep_alive(
        &self,
        context: &Context,
        request: Admitted<pb::LeaseKeepAliveRequest>,
    ) -> Result<pb::LeaseKeepAliveResponse, Error> {
        let request = request.into_request();
        let revision = self.reader.keyspace().current_revision();
        let id = request.id;
        let renewal = async || self.renew(Some(context), id).await;
        let answer = match self.leads() {
            true => renewal().await,
            false => Err(Error::NotLeader),
        };
        let is_for_next_leader = match answer {
            Err(Error::NotLeader | Error::TimedOutByLeaderLoss) => true,
            // A leader that cannot confirm its leadership and has no successor returns this error. As with etcd, clients
            // then try another member.
            Err(Error::NotPrimaryLessor) => self.reader.has_leader() || self.raft.is_changing_leader(),
            _ => false,
        };
        let answer = match is_for_next_leader {
            true => {
                self.permit_keep_alive(Some(context), id).await?;
                self.by_leader(PeerRequest::LeaseRenew { id }, renewal).await
            }
            false => answer,
        };
        // The renewal may have waited for another leader, which the header must name.
        let header = Some(self.reader.full_header(revision));
        match answer? {
            PeerReply::LeaseRenewed { ttl_secs } => Ok(pb::LeaseKeepAliveResponse { header, id, ttl: ttl_secs }),
            other => Err(other.unexpected()),
        }
    }

    /// Checks that the caller may renew the lease. There is no context if another member asks. That member has already
    /// checked the caller.
    async fn permit_keep_alive(&self, context: Option<&Context>, id: i64) -> Result<(), Error> {
        let Some(context) = context else { return Ok(()) };
        // The identity has to be as new as the permissions, which may have changed while the renewal waited.
        let caller =
            self.access.authorize(context, AnyRequest::LeaseRenewal(&pb::LeaseKeepAliveRequest { id })).await?;
        self.access.permit_renewal(context, caller.as_ref(), id).await
    }

    /// The leader's part of [`Leases::keep_alive`]: renews lease `id` and returns [`PeerReply::LeaseRenewed`].
    /// `context` is `None` if another member has forwarded the renewal and has already checked the caller's
    /// permissions.
    ///
    /// If possible, the lease is renewed without waiting for a quorum, because the lease could expire during that wait.
    pub async fn renew(&self, context: Option<&Context>, id: i64) -> Result<PeerReply, Error> {
        let (raft, published) = (&self.raft, &self.published);
        // If the permission is missing here, an entry that is not applied yet may still grant it. The second check,
        // below, decides.
        if self.permit_keep_alive(context, id).await.is_ok()
            && let Some(term) = raft.leading_term()
        {
            // Until an entry of this term is applied, the lease may have ended under another leader. The applied term
            // is read before the lessor is asked, so the lessor knows at least as much.
            let has_begun = published.applied_term() == term;
            let renewal = self.lessor.renew(id, term)?;
            // An unknown lease may be granted by an entry that is not applied yet.
            if has_begun && renewal != Renewal::Unknown {
                return self.answer_renewal(id, term, renewal).await;
            }
        }
        let term = self.reader.confirm_leadership(context.unwrap_or(&Context::default())).await?;
        self.permit_keep_alive(context, id).await?;
        let renewal = self.lessor.renew(id, term)?;
        self.answer_renewal(id, term, renewal).await
    }

    /// Builds the answer to a renewal by the leader of `term`. It first waits until no later leader can contradict the
    /// answer: an older checkpoint must be reset, and an expired lease must be revoked.
    async fn answer_renewal(&self, id: i64, term: u64, mut renewal: Renewal) -> Result<PeerReply, Error> {
        let lessor = &self.lessor;
        if matches!(renewal, Renewal::Renewed { .. })
            && let Some(stale) = lessor.stale_checkpoint(id)?
        {
            self.proposer.propose_own(Kind::LeaseCheckpoint, &stale).await?;
            // The TTL starts with the answer, so the lease is renewed again.
            renewal = lessor.renew(id, term)?;
        }
        let ttl_secs = match renewal {
            Renewal::Renewed { ttl_secs } => ttl_secs,
            Renewal::Unknown => 0,
            Renewal::Over(lease) => {
                self.wait_for_end(lease, term).await?;
                0
            }
        };
        Ok(PeerReply::LeaseRenewed { ttl_secs })
    }

    /// Waits for the end of an expired lease as leader of `term`. Without this wait, a new leader might give the lease
    /// more time after the client was told that it has expired.
    async fn wait_for_end(&self, lease: GrantedLease, term: u64) -> Result<(), Error> {
        let deadline = Instant::now() + self.settings.request_timeout();
        loop {
            let status = self.raft.status();
            if !status.is_leader || status.term != term {
                return Err(Error::NotLeader);
            }
            if !self.lessor.is_ending(lease)? {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(Error::TimedOut);
            }
            tokio::time::sleep(OVER_POLL).await;
        }
    }

    /// Runs `here` if this member leads, and otherwise asks the leader. Tries again if the leader changes, until the
    /// request times out. So `here` or the question may be executed twice.
    async fn by_leader(
        &self,
        question: PeerRequest,
        here: impl AsyncFn() -> Result<PeerReply, Error>,
    ) -> Result<PeerReply, Error> {
        let deadline = Instant::now() + self.settings.request_timeout();
        let question = question.about(self.published.tenant_id());
        loop {
            let leader = wait_leader(&self.raft, deadline).await?;
            let answer = match leader == self.published.member_id {
                true => here().await,
                false => {
                    let asking = ask_member(&self.raft, leader, &question, deadline);
                    self.raft.while_leading(leader, asking).await.unwrap_or(Err(Error::NotLeader))
                }
            };
            match answer {
                Err(
                    Error::NotLeader
                    | Error::NotPrimaryLessor
                    | Error::NoLeader
                    | Error::LeaderChanged
                    | Error::TimedOutByLeaderLoss
                    // The connection to the leader may be lost.
                    | Error::TimedOut,
                ) if Instant::now() < deadline => {
                    // The next leader is asked at once.
                    self.raft.while_leading(leader, tokio::time::sleep(OVER_POLL)).await;
                }
                Err(Error::NotLeader) => return Err(Error::TimedOut),
                answer => return answer,
            }
        }
    }

    fn leads(&self) -> bool {
        let raft = &self.raft;
        raft.read_barrier_now().is_some() || raft.status().is_leader
    }

    /// Runs the expiry loop. While this member leads, the loop revokes expired leases and replicates the remaining TTLs
    /// (etcd's lease checkpoints). Returns only if the storage fails. One net thread of each member calls this method.
    pub async fn run_lessor(&self) -> daymark_storage::StorageError {
        let propose = async |proposal: Proposal| match proposal {
            Proposal::Expire(expire) => self.expire(expire).await,
            Proposal::Checkpoint(checkpoint) => {
                self.proposer.propose_own(Kind::LeaseCheckpoint, &checkpoint).await.map(|_| Vec::new())
            }
        };
        expiry::run(&self.lessor, &self.published, &self.raft, propose).await
    }

    /// Ends leases, as far as there is enough disk space and memory for deleting their keys. Returns those that have to
    /// wait for disk space. Many keys take several commands, so other commands can be applied in between.
    async fn expire(&self, mut expire: LeaseExpire) -> Proposed {
        if let Some(_reserved) = self.deletes.reserve_leases_at_once(&Context::default(), &expire.ids) {
            return self.proposer.propose_own(Kind::LeaseExpire, &expire).await.map(|_| Vec::new());
        }
        let mut without_space = Vec::new();
        while !expire.ids.is_empty() {
            let (portion, reserved) = self.deletes.measure_expired(expire.clone()).await?;
            // A lease that is revoked in parts loses one part in each call, so that it does not delay the others.
            let handled = portion.expire.ids.len() + portion.without_space.len();
            expire.ids.drain(..handled);
            expire.grants.drain(..handled);
            without_space.extend(portion.without_space);
            if reserved.is_none() || portion.expire.ids.is_empty() {
                continue;
            }
            if portion.expire.keys_max > 0 {
                let (lease, keys) = (portion.expire.ids[0], portion.expire.keys_max);
                tracing::info!(lease, keys, "a lease ends in parts, because its keys need too much memory");
            }
            self.proposer.propose_own(Kind::LeaseExpire, &portion.expire).await?;
        }
        Ok(without_space)
    }
}
