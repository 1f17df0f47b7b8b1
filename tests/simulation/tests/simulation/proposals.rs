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

impl Proposal {
    pub fn send(raft: &Handle, truth: &mut Truth, key: Bytes, value: Bytes) -> Self {
        truth.note_asked(&[(key.clone(), Some(value.clone()))]);
        let mut commands = Vec::new();
        let put = pb::PutRequest { key: key.clone(), value, ..Default::default() };
        command::append(&mut commands, Kind::Put, None, &put);
        let proposal = Self { key, outcome: Arc::default() };
        raft.propose(CommandBatch::copy_of(&commands, Box::new(proposal.clone())));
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

impl Waiter for Proposal {
    fn fail(self: Box<Self>, why: ProposeError) {
        self.end(Err(why));
    }
}

/// Acknowledges the proposal that waits for this entry, and takes it out: apply knows only the server's waiters.
pub fn acknowledge(entry: &mut Committed) {
    if let EntryBody::Commands { waiter, .. } = &mut entry.body
        && let Some(proposal) = waiter.as_deref().and_then(|waiter| (waiter as &dyn Any).downcast_ref::<Proposal>())
    {
        proposal.end(Ok(()));
        *waiter = None;
    }
}
