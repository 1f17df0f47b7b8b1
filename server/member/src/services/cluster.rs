//! etcd's Cluster service: lists, adds, removes, promotes and updates members. The front end (`Frontend`) is the layer
//! that validates and authorizes every client request. It then calls [`Cluster`].
//!
//! Any member accepts a request to add, remove or promote a member, and forwards the request to the leader. The
//! leader's code is in [`reconfigure`](super::reconfigure). The member that accepted the request answers once it has
//! applied the change, unless the change removes that member. An update of peer URLs is proposed to Raft like an
//! ordinary write.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use daymark_api::etcdserverpb as pb;
use daymark_core::command::{Identity, Kind, MemberPeerUrls};
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::request::{Context, Reply};
use daymark_core::values::parse_url;
use daymark_raft::Handle;
use daymark_state::published::Published;
use daymark_state::published::members::{MemberList, Role};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::CHANGE_RETRY_PAUSE;
use crate::config::requests::Settings;
use crate::peers::{Change, Changed, PeerReply, PeerRequest, ask_member, wait_leader};
use crate::propose::Proposer;
use crate::read::{Reader, header};

/// A follower forwards membership changes to the leader. If the leader's answer is lost, the follower waits this long
/// for the change to appear in its own member list.
pub const CHANGE_SEEN_TIMEOUT: Duration = Duration::from_millis(500);

/// The Cluster service. Each net thread (a thread that serves client connections) has its own instance.
///
/// The methods take the user whom the front end has authorized, in a parameter named `caller` or `identity`. That
/// parameter is `None` while authentication is disabled.
pub struct Cluster {
    pub reader: Rc<Reader>,
    pub published: Arc<Published>,
    pub raft: Handle,
    pub settings: Arc<Settings>,
    pub proposer: Rc<Proposer>,
    /// The lock that the leader holds during a membership change, so that only one change runs at a time. All net
    /// threads share this lock.
    pub changes: Arc<Mutex<()>>,
}

impl Cluster {
    /// Lists the members. The list may be stale unless the request is linearizable.
    pub async fn member_list(
        &self,
        context: &Context,
        request: &pb::MemberListRequest,
    ) -> Result<pb::MemberListResponse, Error> {
        if request.linearizable {
            self.reader.read_barrier(context).await?;
        }
        let members = self.published.members.load().members.clone();
        // As in etcd, the headers of this service have no revision.
        Ok(pb::MemberListResponse { header: header(0), members })
    }

    /// Adds a voter or a learner. The front end has validated the peer URLs.
    pub async fn member_add(&self, caller: Option<&Identity>, request: pb::MemberAddRequest) -> Result<Reply, Error> {
        let role = if request.is_learner { Role::Learner } else { Role::Voter };
        let (changed, list) = self.change_members(caller, &addition(&request.peer_ur_ls, role)).await?;
        // The member is missing only if another client has removed it meanwhile.
        let member = list.get(changed.id).cloned();
        Ok(Reply::MemberAdd(pb::MemberAddResponse { header: header(0), member, members: list.members.clone() }))
    }

    /// Removes a member, and answers with the remaining ones.
    pub async fn member_remove(
        &self,
        caller: Option<&Identity>,
        request: &pb::MemberRemoveRequest,
    ) -> Result<Reply, Error> {
        let (_, list) = self.change_members(caller, &Change::Remove { id: request.id }).await?;
        Ok(Reply::MemberRemove(pb::MemberRemoveResponse { header: header(0), members: list.members.clone() }))
    }

    /// Promotes a learner to a voter.
    pub async fn member_promote(
        &self,
        caller: Option<&Identity>,
        request: &pb::MemberPromoteRequest,
    ) -> Result<Reply, Error> {
        let promoted = self.change_members(caller, &Change::Promote { id: request.id }).await;
        self.published.promotions.count(promoted.as_ref().err());
        let (_, list) = promoted?;
        Ok(Reply::MemberPromote(pb::MemberPromoteResponse { header: header(0), members: list.members.clone() }))
    }

    /// Changes the peer URLs of a member. As in etcd, the form of the URLs is not checked. Only their number and length
    /// are bounded.
    pub async fn member_update(
        &self,
        context: &Context,
        identity: Option<Identity>,
        request: pb::MemberUpdateRequest,
    ) -> Result<Reply, Error> {
        let peer_urls = &request.peer_ur_ls;
        if peer_urls.len() > limits::PEER_URLS_MAX || peer_urls.iter().any(|url| url.len() > limits::PEER_URL_BYTES_MAX)
        {
            return Err(Error::MemberUrlsInvalid);
        }
        let peer_urls = peer_urls.iter().map(|url| normalize(url)).collect();
        self.proposer
            .propose(context, Kind::MemberUpdate, identity, &MemberPeerUrls { id: request.id, peer_urls })
            .await
    }

    /// Waits a moment for the change to appear in this member's list, after the leader's answer was lost. Returns
    /// `None` if it does not appear. An addition always gives `None`, because only the leader knows the new id.
    async fn has_been_made(&self, change: &Change) -> Option<Changed> {
        let deadline = Instant::now() + CHANGE_SEEN_TIMEOUT;
        loop {
            let list = self.published.members.load_full();
            let made = match change {
                Change::Add { .. } => return None,
                Change::Remove { id } => list.removed.contains(id).then_some(*id),
                Change::Demote { id } => list.replicas.contains(id).then_some(*id),
                Change::Promote { id } => list.get(*id).filter(|member| !member.is_learner).map(|member| member.id),
            };
            if let Some(id) = made {
                return Some(Changed { id, index: list.based_on.map_or(0, |entry| entry.index) });
            }
            if Instant::now() >= deadline {
                return None;
            }
            tokio::time::sleep(CHANGE_RETRY_PAUSE).await;
        }
    }

    /// Waits for a leader and returns its id. If none appears soon, a change that endangers the quorum is refused
    /// without further waiting: etcd refuses it at once, and etcdctl gives up before the request timeout.
    async fn leader_for(&self, change: &Change, deadline: Instant) -> Result<u64, Error> {
        let raft = &self.raft;
        let soon = Instant::now() + 2 * self.settings.election;
        if let Ok(leader) = wait_leader(raft, soon.min(deadline)).await {
            return Ok(leader);
        }
        self.refuse_without_leader(change)?;
        wait_leader(raft, deadline).await
    }

    /// Asks the leader to make a change, and waits until this member has applied it. The leader
    /// checks the permissions of the caller again. There is no read barrier first, because a member
    /// that cannot apply entries must still be able to remove itself.
    pub(super) async fn change_members(
        &self,
        caller: Option<&Identity>,
        change: &Change,
    ) -> Result<(Changed, Arc<MemberList>), Error> {
        let deadline = Instant::now() + self.settings.request_timeout();
        let question = PeerRequest::Change { caller: caller.cloned(), change: change.clone() };
        let changed = loop {
            let made = match self.leader_for(change, deadline).await? {
                leader if leader == self.published.member_id => self.lead_change(caller, change).await,
                leader => match ask_member(&self.raft, leader, &question, deadline).await {
                    Ok(PeerReply::Changed(changed)) => Ok(changed),
                    Ok(other) => Err(other.unexpected()),
                    Err(error) => Err(error),
                },
            };
            match made {
                // Nothing was proposed, so the new leader can be asked.
                Err(Error::NotLeader) if Instant::now() < deadline => {
                    tokio::time::sleep(CHANGE_RETRY_PAUSE).await;
                }
                Err(Error::NotLeader) => return Err(Error::TimedOut),
                // The change may have been made. For example, nobody receives the answer of a
                // leader that removes itself.
                Err(error @ (Error::TimedOut | Error::TimedOutByLeaderLoss)) => {
                    match self.has_been_made(change).await {
                        Some(changed) => break changed,
                        None => return Err(error),
                    }
                }
                made => break made?,
            }
        };
        let me = self.published.member_id;
        if *change == (Change::Remove { id: me }) {
            // A removed member may never see its removal in the log, because it gets no further entries.
            let mut list = MemberList::clone(&self.published.members.load());
            list.members.retain(|member| member.id != me);
            return Ok((changed, Arc::new(list)));
        }
        // A replica or follower that is cut off just now would wait for ever.
        let applied = tokio::time::timeout(self.settings.request_timeout(), self.reader.wait_applied(changed.index));
        applied.await.map_err(|_| Error::TimedOut)?;
        Ok((changed, self.published.members.load_full()))
    }
}

/// The change that adds a member. As in etcd, its peer URLs are stored sorted.
pub(super) fn addition(peer_urls: &[String], role: Role) -> Change {
    let mut peer_urls: Vec<String> = peer_urls.iter().map(|url| normalize(url.trim())).collect();
    peer_urls.sort();
    Change::Add { peer_urls, role }
}

/// Spells a peer URL as members spell their own: with the scheme in lower case, followed by `://`. Otherwise two
/// spellings of one URL would pass for different ones. A text that is no valid URL stays as it is.
fn normalize(url: &str) -> String {
    parse_url(url).map_or_else(|_| url.to_owned(), |parsed| parsed.to_string())
}
