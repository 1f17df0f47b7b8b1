//! Reaches the members of a cluster one by one, for the operations that must work while members are down. A
//! [`Connection`] makes a separate client for each member. The requests of these clients have a timeout.

use std::time::Duration;

use daymark_api::etcdserverpb as pb;
use daymark_client::config::{Config, Tls};
use daymark_client::dial::Dialer;
use daymark_client::{Client, ClientError};
use daymark_core::messages::member_name;
use futures_util::future::{join_all, select_ok};

use crate::{Access, Caller};

/// Creates clients for the individual members of one cluster. It holds only settings, no open connection.
#[derive(Clone)]
pub struct Connection {
    access: Access,
    /// Whether the clients get into a member that is at its connection limit.
    is_operator: bool,
    /// How long a member may take to answer.
    pub timeout: Duration,
}

impl Connection {
    /// `timeout` is how long a member may take to answer.
    pub fn new(mut access: Access, timeout: Duration) -> Self {
        access.config.request_timeout = Some(timeout);
        access.config.read_retries = 0;
        Self { access, is_operator: true, timeout }
    }

    /// The same settings, for clients that are subject to the connection limit.
    pub(super) fn ordinary(&self) -> Self {
        Self { is_operator: false, ..self.clone() }
    }

    /// The endpoints that the caller has given.
    pub fn endpoints(&self) -> &[String] {
        &self.access.config.endpoints
    }

    /// Creates a client that talks only to the member at `endpoint`. The client logs in if there are credentials.
    pub fn client(&self, endpoint: &str) -> Result<Client, ClientError> {
        self.build(self.config_for(endpoint), self.access.caller())
    }

    /// Like [`Connection::client`], but outside the tenants.
    pub fn outside(&self, endpoint: &str) -> Result<Client, ClientError> {
        self.build(self.config_for(endpoint), Caller { tenant: None, ..self.access.caller() })
    }

    /// Creates a client for the member at `endpoint`. This client does not log in, because a login needs a quorum.
    /// It names no tenant.
    pub fn anonymous(&self, endpoint: &str) -> Result<Client, ClientError> {
        self.build(Config { credentials: None, ..self.config_for(endpoint) }, Caller::default())
    }

    fn config_for(&self, endpoint: &str) -> Config {
        Config { endpoints: vec![endpoint.to_owned()], ..self.access.config.clone() }
    }

    fn build(&self, config: Config, caller: Caller<'_>) -> Result<Client, ClientError> {
        let builder = Client::builder(config);
        crate::access::build(if self.is_operator { builder.operator() } else { builder }, caller)
    }

    /// The tenant that the calls go to.
    pub fn tenant(&self) -> Option<&str> {
        self.access.tenant.as_deref()
    }

    /// The TLS settings, or `None` if connections use no TLS.
    pub fn tls(&self) -> Option<&Tls> {
        self.access.config.tls.as_ref()
    }

    /// Creates a dialer, which opens a plain or TLS byte stream to `endpoint`, for example for an HTTP request.
    pub fn dialer(&self, endpoint: &str) -> Result<Dialer, ClientError> {
        Dialer::new(endpoint, self.tls())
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
        if self.endpoints().is_empty() {
            return Err(ClientError::Config("no endpoint given".into()));
        }
        let questions: Vec<_> =
            self.endpoints().iter().map(|endpoint| Box::pin(self.contact(endpoint, before_change))).collect();
        let (first, others) = select_ok(questions).await?;
        if before_change
            && let Some(other) =
                join_all(others).await.into_iter().flatten().find(|it| it.cluster_id != first.cluster_id)
        {
            let (one, other) = (first.endpoint, other.endpoint);
            return Err(ClientError::Config(format!("{one} and {other} are of different clusters: name only one")));
        }
        Ok(first)
    }

    async fn contact(&self, endpoint: &str, linearizable: bool) -> Result<Contact, ClientError> {
        let client = self.client(endpoint)?;
        let answer = self.in_time(client.cluster().member_list(linearizable)).await?;
        let mut members = answer.members;
        members.sort_by_key(member_name);
        Ok(Contact {
            endpoint: endpoint.to_owned(),
            cluster_id: answer.header.map(|header| header.cluster_id),
            client,
            members,
        })
    }
}

/// A member that has just answered [`Connection::members`], together with its answer.
#[non_exhaustive]
pub struct Contact {
    pub endpoint: String,
    pub cluster_id: Option<u64>,
    /// A client that talks only to this member.
    pub client: Client,
    /// All members of the cluster, ordered by name.
    pub members: Vec<pb::Member>,
}
