//! The client of etcd's Election service, which `Client::election` returns. Candidates queue up under a name; the first
//! one leads and publishes a value. The server runs the election. `Session::lead` is an alternative that keeps waiting
//! when a member fails.

use bytes::Bytes;
use daymark_api::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse, election_client::ElectionClient,
};
use tonic::Streaming;

use super::{
    channel::{ANSWER_BYTES_MAX, Pool},
    error::{ClientError, Result},
    member::Channel,
    refusal::Refusal,
    retry, unary,
};

/// Campaigns in elections, and observes their leaders.
///
/// ```no_run
/// # use daymark_client::{Client, Result};
/// # async fn example(client: Client, lease: i64) -> Result<()> {
/// let election = client.election();
/// let leader = election.campaign("scheduler", lease, "starting").await?.leader.unwrap_or_default();
/// election.proclaim(leader.clone(), "10.0.0.7:8080").await?;
/// election.resign(leader).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Election {
    pool: Pool,
}

impl Election {
    pub(crate) fn new(pool: Pool) -> Self {
        Self { pool }
    }

    /// Waits, without a timeout, to lead the election `name`, and publishes `value`. Dropping the future gives up the
    /// place in the queue. The leadership ends when `lease` does. If `lease` is 0, the server grants a lease of 60
    /// seconds, which nobody renews.
    pub async fn campaign(
        &self,
        name: impl Into<Bytes>,
        lease: i64,
        value: impl Into<Bytes>,
    ) -> Result<CampaignResponse> {
        let message = CampaignRequest { name: name.into(), lease, value: value.into() };
        unary::wait(&self.pool, message).await
    }

    /// Replaces the leader's value. `leader` is the key that [`Election::campaign`] returned. The call fails if that
    /// key no longer leads.
    pub async fn proclaim(&self, leader: LeaderKey, value: impl Into<Bytes>) -> Result<ProclaimResponse> {
        let message = ProclaimRequest { leader: Some(leader), value: value.into() };
        unary::write(&self.pool, message).await
    }

    /// Gives up leadership. This succeeds even if leadership was lost before.
    pub async fn resign(&self, leader: LeaderKey) -> Result<ResignResponse> {
        let message = ResignRequest { leader: Some(leader) };
        unary::write(&self.pool, message).await
    }

    /// The current leader and its value.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, election::Election};
    /// # async fn example(election: Election) -> Result<()> {
    /// let address = election.leader("scheduler").await?.kv.unwrap_or_default().value;
    /// # Ok(()) }
    /// ```
    pub async fn leader(&self, name: impl Into<Bytes>) -> Result<LeaderResponse> {
        let message = LeaderRequest { name: name.into() };
        unary::read(&self.pool, message).await
    }

    /// Follows the current leader and every later change. After an error, call this again: the stream does not resume
    /// by itself.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, election::Election};
    /// # async fn example(election: Election) -> Result<()> {
    /// let first = election.observe("scheduler").await?.next().await?;
    /// # Ok(()) }
    /// ```
    pub async fn observe(&self, name: impl Into<Bytes>) -> Result<Observer> {
        let message = LeaderRequest { name: name.into() };
        // The stream would report a refused token only in place of the first leader, which is too late to renew the
        // token. This call does so first. Its other refusals are ignored, because the stream gets them, too.
        if self.pool.login().is_some()
            && let Err(error) = self.leader(message.name.clone()).await
            && error.is_transient()
        {
            return Err(error);
        }
        let call = |channel| {
            let request = || self.pool.request(message.clone());
            async move {
                let mut client = client(channel);
                // A learner's refusal would also come too late to try another member. So a unary call asks first.
                if self.pool.members() > 1
                    && let Err(status) = client.leader(request()).await
                    && ClientError::from(status.clone()).refusal() == Some(Refusal::Learner)
                {
                    return Err(status);
                }
                client.observe(request()).await
            }
        };
        Ok(Observer { answers: retry::wait(&self.pool, call).await? })
    }
}

/// A stream of the leaders of one election, from [`Election::observe`]. Dropping it ends the stream.
///
/// ```no_run
/// # use daymark_client::{Result, election::Election};
/// # async fn example(election: Election) -> Result<()> {
/// let mut observer = election.observe("scheduler").await?;
/// while let Some(leader) = observer.next().await? {
///     println!("{:?} leads", leader.kv.unwrap_or_default().value);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Observer {
    answers: Streaming<LeaderResponse>,
}

impl Observer {
    /// The next leader, or the next value of the present one. `None` when the server has ended the stream.
    pub async fn next(&mut self) -> Result<Option<LeaderResponse>> {
        Ok(self.answers.message().await?)
    }
}

fn client(channel: Channel) -> ElectionClient<Channel> {
    ElectionClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}
