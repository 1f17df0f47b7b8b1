//! How the commands for operators reach members: each member by itself, and each question within a time limit.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use daymark_api::etcdserverpb as pb;
use daymark_client::config::{Config, Tls};
use daymark_client::dial::Dialer;
use daymark_client::{Client, ClientError};
use futures_util::future::{join_all, select_ok};

use super::output::Form;
use crate::client_flags::ClientFlags;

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
    /// Runs a command, and adds the remedy to its error.
    pub fn run(&self, command: impl AsyncFnOnce(&Connection) -> anyhow::Result<ExitCode>) -> anyhow::Result<ExitCode> {
        let (mut config, token) = self.flags.settings()?;
        let timeout = self.flags.limit().unwrap_or(ANSWER_TIMEOUT);
        (config.request_timeout, config.read_retries) = (Some(timeout), 0);
        let connection = Connection { config, token: token.map(str::to_owned), timeout };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let outcome = runtime.block_on(command(&connection));
        // A lookup of a host name may still wait for its answer.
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

/// The settings for connections to the members of one cluster.
pub struct Connection {
    config: Config,
    token: Option<String>,
    /// How long a member may take to answer.
    pub timeout: Duration,
}

impl Connection {
    /// The value of `--endpoints`.
    pub fn endpoints(&self) -> &[String] {
        &self.config.endpoints
    }

    /// A client of one member.
    pub fn client(&self, endpoint: &str) -> Result<Client, ClientError> {
        let config = Config { endpoints: vec![endpoint.to_owned()], ..self.config.clone() };
        match &self.token {
            Some(token) => Client::with_token(config, token),
            None => Client::new(config),
        }
    }

    /// A client of one member that does not log in. A login needs a quorum.
    pub fn anonymous(&self, endpoint: &str) -> Result<Client, ClientError> {
        Client::new(Config { endpoints: vec![endpoint.to_owned()], credentials: None, ..self.config.clone() })
    }

    pub fn tls(&self) -> Option<&Tls> {
        self.config.tls.as_ref()
    }

    pub fn dialer(&self, endpoint: &str) -> Result<Dialer, ClientError> {
        Dialer::new(endpoint, self.config.tls.as_ref())
    }

    /// Limits the time of a question, with all of its steps.
    pub async fn in_time<T>(&self, question: impl Future<Output = Result<T, ClientError>>) -> Result<T, ClientError> {
        tokio::time::timeout(self.timeout, question).await.unwrap_or(Err(ClientError::TimedOut(self.timeout)))
    }

    /// Asks all endpoints for the members, and returns the first answer. Before a change, the member that answers has a
    /// quorum, and all others that answer are of the same cluster.
    pub async fn members(&self, before_change: bool) -> Result<Contact, ClientError> {
        let ask = async |endpoint: &String| {
            let client = self.client(endpoint)?;
            let answer = self.in_time(client.cluster().member_list(before_change)).await?;
            let (cluster_id, mut members) = (answer.header.map(|header| header.cluster_id), answer.members);
            members.sort_by_key(name);
            Ok::<_, ClientError>((cluster_id, Contact { endpoint: endpoint.clone(), client, members }))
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

/// A member that has just answered.
pub struct Contact {
    pub endpoint: String,
    pub client: Client,
    /// All members, ordered by name.
    pub members: Vec<pb::Member>,
}

/// The member's name, or its id if it has never started.
pub fn name(member: &pb::Member) -> String {
    if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() }
}
