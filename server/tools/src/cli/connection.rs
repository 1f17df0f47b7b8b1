//! The connection code that the operator commands share (`daymark status`, `health`, `member`, `alarm` and others).
//!
//! A command calls [`ConnectionArgs::run`] and receives a [`Connection`]. These commands must work while members are
//! down, so a `Connection` makes a separate client for each member. The requests of these clients have a timeout.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use daymark_api::etcdserverpb as pb;
use daymark_client::config::{Config, Tls};
use daymark_client::dial::Dialer;
use daymark_client::{Client, ClientError};
use daymark_core::messages::member_name;
use futures_util::future::{join_all, select_ok};

use super::output::Form;
use crate::client_flags::{Caller, ClientFlags, new_client};

/// The default of `--command-timeout`, as in etcdctl.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Args)]
#[command(mut_arg("command_timeout", |flag| flag.help("How long a member may take to answer. Default: 5s")))]
pub struct ConnectionArgs {
    /// Output format.
    #[arg(short, long, value_enum, default_value = "simple")]
    pub write_out: Form,
    #[command(flatten, next_help_heading = "Connection")]
    flags: ClientFlags,
}

impl ConnectionArgs {
    /// Runs `command` on a new tokio runtime, with a [`Connection`] built from the flags, and returns the command's
    /// exit code. If the command fails with a `ClientError`, this function adds a remedy for the operator where one is
    /// known.
    pub fn run(&self, command: impl AsyncFnOnce(&Connection) -> anyhow::Result<ExitCode>) -> anyhow::Result<ExitCode> {
        let (mut config, caller) = self.flags.settings()?;
        let timeout = self.flags.command_timeout().unwrap_or(ANSWER_TIMEOUT);
        (config.request_timeout, config.read_retries) = (Some(timeout), 0);
        let (token, tenant) = (caller.token.map(str::to_owned), caller.tenant.map(str::to_owned));
        let connection = Connection { config, token, tenant, timeout };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let outcome = runtime.block_on(command(&connection));
        // A lookup of a host name may still block. Dropping the runtime would wait for it.
        runtime.shutdown_background();
        outcome.map_err(|error| match error.downcast::<ClientError>() {
            Ok(error) => {
                let is_silent = !matches!(error, ClientError::Refused { .. } | ClientError::Config(_));
                let error = self.flags.explain(error, "this command needs a user with the role root");
                match is_silent && error.chain().count() == 1 {
                    true => anyhow::anyhow!("{error}; `daymark status` shows why"),
                    false => error,
                }
            }
            Err(error) => error,
        })
    }
}

/// Creates clients for the individual members of one cluster. It holds only settings, no open connection.
pub struct Connection {
    config: Config,
    token: Option<String>,
    tenant: Option<String>,
    /// How long a member may take to answer.
    pub timeout: Duration,
}

impl Connection {
    /// The value of `--endpoints`.
    pub fn endpoints(&self) -> &[String] {
        &self.config.endpoints
    }

    /// Creates a client that talks only to the member at `endpoint`. The client logs in if the flags name a user.
    pub fn client(&self, endpoint: &str) -> Result<Client, ClientError> {
        let config = Config { endpoints: vec![endpoint.to_owned()], ..self.config.clone() };
        new_client(config, Caller { token: self.token.as_deref(), tenant: self.tenant() })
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
