//! Puts that go straight to a member's Raft node, one entry each. The server would merge them into batches, keep only
//! two of those in flight, and hide Raft's errors behind its own.

use std::any::Any;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_core::command::{self, Kind};
use daymark_raft::{CommandBatch, Committed, EntryBody, Handle, ProposeError, Waiter};

use super::truth::Truth;

/// One put. Clones are the same one.
#[derive(Clone)]
pub struct Proposal {
    pub key: Bytes,
    outcome: Arc<OnceLock<Result<(), ProposeError>>>,
}

/// The waiter of a [`Proposal`]. As the server does, it proposes a batch again that is handed back.
struct Proposer {
    proposal: Proposal,
    raft: Handle,
}

impl Proposal {
    pub fn send(raft: &Handle, truth: &mut Truth, key: Bytes, value: Bytes) -> Self {
        truth.note_asked(&[(key.clone(), Some(value.clone()))]);
        let mut commands = Vec::new();
        let put = pb::PutRequest { key: key.clone(), value, ..Default::default() };
        command::append(&mut commands, Kind::Put, None, &put);
        let proposal = Self { key, outcome: Arc::default() };
        raft.propose(CommandBatch::copy_of(
            &commands,
            Box::new(Proposer { proposal: proposal.clone(), raft: raft.clone() }),
        ));
        proposal
    }

    /// `None` while it waits.
    pub fn outcome(&self) -> Option<Result<(), ProposeError>> {
        self.outcome.get().copied()
    }

    fn end(&self, outcome: Result<(), ProposeError>) {
        self.outcome.set(outcome).expect("a waiter learns one outcome");
    }
}

impl Waiter for Proposer {
    fn fail(self: Box<Self>, why: ProposeError) {
        self.proposal.end(Err(why));
    }

    fn hand_back(self: Box<Self>, commands: Bytes) {
        self.raft.clone().propose(CommandBatch::copy_of(&commands, self));
    }
}

/// Acknowledges the proposal that waits for this entry, and takes it out: apply knows only the server's waiters.
pub fn acknowledge(entry: &mut Committed) {
    if let EntryBody::Commands { waiter, .. } = &mut entry.body
        && let Some(proposer) = waiter.as_deref().and_then(|waiter| (waiter as &dyn Any).downcast_ref::<Proposer>())
    {
        proposer.proposal.end(Ok(()));
        *waiter = None;
    }
}
