//! The way of a call from a client to any member and back, and what its errors mean. A call that begins while all is
//! well has to be answered.

use std::time::Duration;

use daymark_api::etcdserverpb as pb;
use daymark_core::error::Error;
use daymark_core::request::{Reply, Request};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use super::cluster::Cluster;
use super::journal::fail;
use super::node::Node;
use super::serving::{Credential, Serving};
use super::truth::Write;
use super::{machine, tally};

/// After this a client gives up. Longer than the server does.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(15);

/// What has become of a request.
pub struct Answered {
    /// The request in a few words.
    pub what: String,
    /// The newest revision that anybody had been told of when it was asked.
    pub before: i64,
    /// When it was asked.
    pub begun: Duration,
    /// When the member that was asked had last started or installed a snapshot.
    pub loaded_at: Duration,
    /// An error is one that the client has to judge. None if there was no answer, or an error of the moment.
    pub result: Option<Result<Reply, Error>>,
}

impl Answered {
    /// The reply to a request that must not be refused.
    pub fn reply(&mut self) -> Option<Reply> {
        self.result.take().map(|result| result.unwrap_or_else(|error| self.unexpected(error)))
    }

    pub fn unexpected(&self, answer: impl std::fmt::Debug) -> ! {
        fail(format_args!("{} and got {answer:?}", self.what))
    }
}

/// Who asks, and where.
pub struct Caller {
    pub name: String,
    pub credential: Credential,
    pub tenant: Option<&'static str>,
    pub random: StdRng,
}

impl Caller {
    /// Root, in the checked store.
    pub fn root(cluster: &Cluster, name: String, random: StdRng) -> Self {
        Self { name, credential: Credential::Root, tenant: cluster.setup.tenant, random }
    }

    /// Does nothing for some milliseconds.
    pub async fn pause(&mut self, millis: std::ops::Range<u64>) {
        sleep(Duration::from_millis(self.random.random_range(millis))).await;
    }

    /// Asks any member. `writes` is what the request does, if it does anything.
    pub async fn ask(&mut self, cluster: &Cluster, request: Request, writes: &[Write]) -> Answered {
        let node = cluster.any_node(&mut self.random);
        let what = format!("{} asked {} for {}", self.name, node.id, shown(&request));
        let (before, begun, has_to_be_answered) = (cluster.truth().answered(), machine::elapsed(), cluster.is_calm());
        if !writes.is_empty() {
            cluster.truth().note_asked(writes);
        }
        let (context, mut loaded_at) = (self.credential.context_in(self.tenant), Duration::ZERO);
        let call = async |serving: Serving| {
            let answer = serving.call_as(context, request).await;
            loaded_at = serving.loaded_at.get();
            answer
        };
        let answer = travel(&node, &mut self.random, WAIT_TIMEOUT, call).await;
        let error = answer.as_ref().and_then(|answer| answer.as_ref().err());
        let is_unknown = answer.is_none() || error.is_some_and(may_be_done);
        if error.is_some() && !is_unknown && !writes.is_empty() {
            cluster.truth().note_not_done(writes);
        }
        // Root's certificate does not age, so it gets this error only if rights change during its call.
        let is_root = matches!(self.credential, Credential::Root);
        let is_overtaken = is_root && cluster.setup.has_auth && error == Some(&Error::OldAuthRevision);
        let has_failed = is_unknown || is_overtaken || error.is_some_and(is_of_the_moment);
        if has_failed && has_to_be_answered {
            fail(format_args!("{what}, and although all is well got {answer:?}"));
        }
        tally::count("calls", if has_failed { "failed or unanswered" } else { "answered" });
        Answered { what, before, begun, loaded_at, result: answer.filter(|_| !has_failed) }
    }
}

/// Takes a call to a member and its answer back. None if the member is gone, or the client's `patience` ends.
pub async fn travel<T>(
    node: &Node,
    random: &mut StdRng,
    patience: Duration,
    call: impl AsyncFnOnce(Serving) -> Option<Result<T, Error>>,
) -> Option<Result<T, Error>> {
    let way = Duration::from_micros(random.random_range(50..3_000));
    let asked = async {
        sleep(way).await;
        let answer = call(node.serving()?).await;
        sleep(way).await;
        answer
    };
    let answer = timeout(patience, asked).await.ok().flatten()?;
    // Locks and elections wrap the errors of their requests.
    Some(answer.map_err(|error| if let Error::Inner(inner) = error { *inner } else { error }))
}

/// Whether a request with this error may have been carried out, or may still be.
fn may_be_done(error: &Error) -> bool {
    use Error::*;
    matches!(error, TimedOut | DeadlineExceeded | TimedOutByLeaderLoss | TimedOutByConnection | Stopped)
}

/// Whether faults explain the error.
pub fn is_of_the_moment(error: &Error) -> bool {
    use Error::*;
    may_be_done(error)
        || matches!(
            error,
            NoLeader | LeaderChanged | TooManyRequests | NoSpace | TenantChanged | NotForLearners | NotPrimaryLessor
        )
}

pub fn revision(header: &Option<pb::ResponseHeader>) -> i64 {
    header.as_ref().map_or(0, |header| header.revision)
}

/// A request in a few words.
fn shown(request: &Request) -> String {
    let text = format!("{request:?}");
    text.chars().take(160).collect()
}
