//! Reaches the members of a cluster one by one, for the commands that must work while members are down. A
//! [`Connection`] makes a separate client for each member. The requests of these clients have a timeout.

use std::time::Duration;

use daymark_api::etcdserverpb as pb;
use daymark_client::config::{Config, Tls};
use daymark_client::dial::Dialer;
use daymark_client::{Client, ClientError};
use daymark_core::messages::member_name;
use futures_util::future::{join_all, select_ok};

use crate::client_flags::{Caller, ClientFlags, new_client};

/// Creates clients for the individual members of one cluster. It holds only settings, no open connection.
pub struct Connection {
    config: Config,
    token: Option<String>,
    tenant: Option<String>,
    /// How long a member may take to answer.
    pub timeout: Duration,
}

impl Connection {
    pub fn new(flags: &ClientFlags) -> anyhow::Result<Self> {
        let (mut config, caller) = flags.settings()?;
        let timeout = flags.answer_timeout();
        (config.request_timeout, config.read_retries) = (Some(timeout), 0);
        let (token, tenant) = (caller.token.map(str::to_owned), caller.tenant.map(str::to_owned));
        Ok(Self { config, token, tenant, timeout })
    }

    /// The value of `--endpoints`.
    pub fn endpoints(&self) -> &[String] {
        &self.config.endpoints
    }

    /// Creates a client that talks only to the member at `endpoint`. The client logs in if the flags name a user.
    pub fn client(&self, endpoint: &str) -> Result<Client, ClientError> {
        let config = Config { endpoints: vec![endpoint.to_owned()], ..self.config.clone() };
        new_client(config, Caller { token: self.token.as_deref(), tenant: self.tenant() })
    }

    /// Like [`Connection::client`], but outside the tenants.
    pub fn outside(&self, endpoint: &str) -> Result<Client, ClientError> {
        let config = Config { endpoints: vec![endpoint.to_owned()], ..self.config.clone() };
        new_client(config, Caller { token: self.token.as_deref(), tenant: None })
    }

    /// The value of `--tenant`.
    pub fn tenant(&self) -> Option<&str> {
        self.tenant.as_deref()
    }

    /// Creates a client for the member at `endpoint`. This client does not log in, because a login needs a quorum.
    /// It names no tenant.
    pub fn anonymous(&self, endpoint: &str) -> Result<Client, ClientError> {
        Client::new(Config { endpoints: vec![endpoint.to_owned()], credentials: None, ..self.config.clone() })
    }

    /// The TLS settings from the flags, or `None` if connections use no TLS.
    pub fn tls(&self) -> Option<&Tls> {
        self.config.tls.as_ref()
    }

    /// Creates a dialer, which opens a plain or TLS byte stream to `endpoint`, for example for an HTTP request.
    pub fn dialer(&self, endpoint: &str) -> Result<Dialer, ClientError> {
        Dialer::new(endpoint, self.config.tls.as_ref())
    }

    /// Awaits `question`, and fails with `TimedOut` if it takes longer than `self.timeout`. The timeout covers all
    /// steps of `question`, such as connecting and logging in.
    pub async fn in_time<T>(&self, question: impl Future<Output = Result<T, ClientError>>) -> Result<T, ClientError> {
        tokio::time::timeout(self.timeout, question).await.unwrap_or(Err(ClientError::TimedOut(self.timeout)))
    }

    /// Asks all endpoints for the member list, and returns the first successful answer.
    ///
    /// A command that will change the cluster sets `before_change`. The list is then read linearizably, which shows
    /// that the answering member can reach a quorum. With `before_change`, the call also fails if the endpoints belong
    /// to different clusters.
    pub async fn members(&self, before_change: bool) -> Result<Contact, ClientError> {
        let ask = async |endpoint: &String| {
            let client = self.client(endpoint)?;
            let answer = self.in_time(client.cluster().member_list(before_change)).await?;
            let (cluster_id, mut members) = (answer.header.map(|header| header.cluster_id), answer.members);
            members.sort_by_key(member_name);
            Ok::<_, ClientError>((cluster_id, Contact { endpoint: endpoint.clone(), cluster_id, client, members }))
        };
        let questions = self.endpoints().iter().map(|endpoint| Box::pin(ask(endpoint)));
        let ((cluster_id, first), others) = select_ok(questions).await?;
        if before_change
            && let Some((_, other)) = join_all(others).await.into_iter().flatten().find(|(id, _)| *id != cluster_id)
        {
            let (one, other) = (first.endpoint, other.endpoint);
            return Err(ClientError::Config(format!("{one} and {other} are of different clusters: name only one")));
        }
        Ok(first)
    }
}

/// A member that has just answered [`Connection::members`], together with its answer.
pub struct Contact {
    pub endpoint: String,
    pub cluster_id: Option<u64>,
    /// A client that talks only to this member.
    pub client: Client,
    /// All members of the cluster, ordered by name.
    pub members: Vec<pb::Member>,
}

/// Returns `flags` with only one endpoint, for a command that reads the state of one member. Of several members, it
/// takes the first that shows that it is up to date: one that is cut off from the others may have old data.
pub async fn with_one_member(flags: &ClientFlags) -> anyhow::Result<ClientFlags> {
    let connection = Connection::new(flags)?;
    if connection.endpoints().len() == 1 {
        return Ok(flags.clone());
    }
    match connection.members(true).await {
        Ok(Contact { endpoint, .. }) => Ok(flags.with_endpoint(endpoint)),
        Err(error @ (ClientError::Refused { .. } | ClientError::Config(_))) => {
            Err(flags.explain(error, "this command needs a user with the role root"))
        }
        Err(error) => anyhow::bail!(
            "no member of --endpoints is in touch with a quorum: {error}; to take the state of one member as it is, \
             give only that one"
        ),
    }
}
