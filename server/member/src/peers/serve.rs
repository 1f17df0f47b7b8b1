//! Serves the requests ("questions") that other members send outside the Raft protocol, such as forwarded lease
//! renewals. Raft's transport delivers the questions to [`PeerCalls`] on the Raft thread, which must never wait. So a
//! queue passes them to [`run`], which answers them on the first of the threads that serve clients. Only the question
//! for the member list is answered directly on the Raft thread.

use std::sync::Arc;

use bytes::Bytes;
use daymark_core::command::{self, Command};
use daymark_core::error::Error;
use daymark_raft::{CallReply, Calls};
use daymark_state::published::{DiskSpace, Published};
use daymark_state::query::contains_write;
use tokio::sync::{Semaphore, mpsc};

use super::{PeerReply, PeerRequest, wire};
use crate::bootstrap::cluster_mismatch::ClusterInfo;

/// Requests of other members that are being answered. Further requests are dropped, and their senders repeat them. Most
/// requests are forwarded lease renewals that take a millisecond each, so even at 100,000 a second only a hundred are
/// in progress.
pub const PEER_QUESTIONS_MAX: usize = 4096;

/// The server's callbacks for Raft's transport. They receive the questions of other members, and tell the transport
/// about member names, removed members and free disk space.
pub struct PeerCalls {
    published: Arc<Published>,
    /// Whether this member is one of the initial members of a new cluster. Such a member can name the others before
    /// Raft has applied a member list.
    is_founder: bool,
    questions: mpsc::Sender<Question>,
}

/// A decoded question from another member, and the handle for the reply. Both wait in the queue for [`run`].
pub struct Question {
    request: PeerRequest,
    reply: CallReply,
}

/// Creates the callbacks for Raft's transport and the queue of questions. Pass the returned receiver to [`run`]. If the
/// queue is full, a new question is dropped, and the asking member learns that the question was not served.
///
/// `published` is the member's shared state, with the member list and the disk space. `is_founder` says whether this
/// member is one of the initial members of a cluster that is being bootstrapped.
pub fn calls(published: Arc<Published>, is_founder: bool) -> (Arc<PeerCalls>, mpsc::Receiver<Question>) {
    let (questions, asked) = mpsc::channel(PEER_QUESTIONS_MAX);
    (Arc::new(PeerCalls { published, is_founder, questions }), asked)
}

impl Calls for PeerCalls {
    fn serve(&self, from: u64, request: Bytes, reply: CallReply) {
        match wire::decode_request(request) {
            // Dropped if the net thread has ended or is overloaded. Then the other member learns
            // that the question was not served.
            Ok(request) => drop(self.questions.try_send(Question { request, reply })),
            Err(why) => tracing::warn!(member = format!("{from:x}"), why, "a member's question cannot be read"),
        }
    }

    fn ask(&self, request: Bytes, reply: CallReply) {
        if request == wire::ORIGIN_QUESTION {
            if let Some(origin) = self.published.members.load().origin {
                reply.send(origin.encode().into());
            }
        } else if wire::is_cluster_question(request) {
            self.published.diagnosis.note_member_list_request(std::time::Instant::now());
            let list = self.published.members.load();
            if list.members.is_empty() && !self.is_founder {
                // This member does not know the list yet. The caller asks another member.
                return;
            }
            // Before there is a list, a founder knows the initial cluster.
            let members = if list.members.is_empty() { self.published.known_members() } else { list.members.clone() };
            let cluster = ClusterInfo {
                cluster_id: self.published.cluster_id,
                members,
                replicas: list.replicas.iter().copied().collect(),
                removed: list.removed.iter().copied().collect(),
            };
            reply.send(wire::encode_cluster(&cluster));
        }
    }

    fn is_removed(&self, member_id: u64) -> bool {
        self.published.members.load().removed.contains(&member_id)
    }

    fn take_over_id(&self) -> Option<u64> {
        let list = self.published.members.load();
        // A cluster that was founded on empty directories has etcd's cluster id, too.
        list.based_on.map(|_| list.origin.map_or(0, |origin| origin.id))
    }

    fn name_of(&self, member_id: u64) -> Option<String> {
        self.published.member_name(member_id)
    }

    fn has_disk_space_for(&self, commands: Bytes) -> bool {
        accepts_forwarded(commands, self.published.disk_space())
    }
}

/// Whether a leader accepts a batch of commands that another member has forwarded. That member has checked its own
/// disk. The leader refuses the whole batch if its own disk is full and the batch writes.
fn accepts_forwarded(commands: Bytes, space: DiskSpace) -> bool {
    fn writes(command: &Command) -> bool {
        match command {
            Command::Put(_) | Command::LeaseGrant(_) | Command::DeleteRange(_) | Command::LeaseRevoke(_) => true,
            Command::Txn(txn) => contains_write(txn),
            Command::InTenant(_, command) => writes(command),
            Command::Tenants(command) => matches!(command.change, Some(command::TenantChange::Fill(_))),
            _ => false,
        }
    }
    // Apply reports commands that cannot be decoded.
    space != DiskSpace::Exhausted || !command::commands(commands).flatten().any(|(_, command)| writes(&command))
}

/// Takes the questions from `asked` and replies to each with the result of `answer`, until Raft has stopped. Each
/// question is answered in a local task of the calling thread. If too many questions are in progress, further ones are
/// dropped.
pub async fn run<F>(answer: impl Fn(PeerRequest) -> F, mut asked: mpsc::Receiver<Question>)
where
    F: Future<Output = Result<PeerReply, Error>> + 'static,
{
    let room = Arc::new(Semaphore::new(PEER_QUESTIONS_MAX));
    while let Some(Question { request, reply }) = asked.recv().await {
        let Ok(permit) = room.clone().try_acquire_owned() else { continue };
        let answer = answer(request);
        tokio::task::spawn_local(async move {
            let mut pending = PendingAnswer::new(reply);
            pending.answer = answer.await.unwrap_or_else(PeerReply::Refused);
            drop((pending, permit));
        });
    }
}

/// Sends the answer to a question when it is dropped. If there is no answer yet, for example
/// because this member stops, it sends `TimedOut`, because the outcome is unknown. Without any
/// reply, the other member would assume that nothing was done.
struct PendingAnswer {
    answer: PeerReply,
    reply: Option<CallReply>,
}

impl PendingAnswer {
    fn new(reply: CallReply) -> Self {
        Self { answer: PeerReply::Refused(Error::TimedOut), reply: Some(reply) }
    }
}

impl Drop for PendingAnswer {
    fn drop(&mut self) {
        if let Some(reply) = self.reply.take() {
            reply.send(wire::encode_reply(&self.answer));
        }
    }
}

#[cfg(test)]
mod tests {
    use daymark_api::etcdserverpb as pb;

    use super::*;
    use daymark_core::command::Kind;

    #[test]
    fn what_others_forward_is_refused_once_there_is_no_room_at_all() {
        let batch = |with_put: bool| {
            let mut bytes = Vec::new();
            command::append(&mut bytes, Kind::Compact, None, &pb::CompactionRequest::default());
            if with_put {
                command::append(&mut bytes, Kind::Put, None, &pb::PutRequest::default());
            }
            Bytes::from(bytes)
        };
        for space in [DiskSpace::Ok, DiskSpace::Low] {
            assert!(accepts_forwarded(batch(true), space));
        }
        assert!(!accepts_forwarded(batch(true), DiskSpace::Exhausted));
        assert!(accepts_forwarded(batch(false), DiskSpace::Exhausted), "the way out");
    }

    #[test]
    fn a_stopping_member_does_not_deny_what_it_did() {
        let (reply, mut answer) = CallReply::channel();
        drop(PendingAnswer::new(reply));
        let answer = wire::decode_reply(answer.try_recv().expect("an answer"));
        assert_eq!(answer, Ok(PeerReply::Refused(Error::TimedOut)));
    }
}
