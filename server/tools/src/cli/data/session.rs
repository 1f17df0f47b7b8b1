//! The connection of one command: its flags, its calls with their timeout, and the remedies for its errors.

use std::io::{ErrorKind, IsTerminal};
use std::time::Duration;

use anyhow::anyhow;
use bytes::Bytes;
use clap::Args;
use daymark_admin::Access;
use daymark_client::{Client, ClientError};
use daymark_core::error::Error as ServerError;
use futures_util::future::LocalBoxFuture;
use prost::Message;

use super::exit::Exit;
use super::printer::{Format, Printer};
use crate::blocking::Background;
use crate::client_flags::{ClientFlags, server_error};

/// The longest pause of etcdctl's dialect between two attempts to reach a member.
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(250);

/// The remedy for "permission denied" of most commands that touch no keys.
pub const NEEDS_ROOT: &str = "this command needs a user with the role root";

/// The server's refusals, and what the user can do about each.
static REMEDIES: [(ServerError, &str); 6] = [
    (ServerError::RootUserMissing, "first run `daymark user add root`"),
    (ServerError::LeaseNotFound, "the lease has ended, or never existed; `daymark lease list` shows the others"),
    (ServerError::NoSpace, "the quota is reached or a disk is full; `daymark status` shows which"),
    (ServerError::RequestTooLarge, "the request exceeds --max-request-bytes of the member"),
    (ServerError::EmptyKey, "the key is empty; for all keys, give '' with --prefix"),
    (ServerError::KeyNotFound, "--ignore-value and --ignore-lease need a key that exists"),
];

/// Under which name a command runs. Its results are the same under both.
#[derive(Copy, Clone, PartialEq)]
pub enum Dialect {
    /// An error names its remedy, and an unreachable cluster is reported at once.
    Daymark,
    /// An error has etcdctl's words and exit code, and a call waits for an unreachable cluster until its timeout.
    Etcdctl,
}

#[derive(Args)]
#[command(mut_arg("command_timeout", |flag| flag.help("How long the cluster may take to respond. Default: 5s")))]
#[command(mut_arg("hex", |flag| flag.hide(false).help_heading(None).help("Print keys, values and ids in hexadecimal")))]
pub struct SessionArgs {
    /// Output format. With json, keys and values are in base64.
    #[arg(short, long, value_enum, default_value = "simple", help_heading = None)]
    write_out: Format,
    #[command(flatten, next_help_heading = "Connection")]
    flags: ClientFlags,
}

impl SessionArgs {
    /// Runs `command`, which may block on its input and output. `who_may` is the remedy for "permission denied".
    pub fn run<'a>(
        &self,
        dialect: Dialect,
        who_may: &'static str,
        command: &dyn Fn(Session) -> LocalBoxFuture<'a, anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let (mut config, caller) = self.flags.settings()?;
        let timeout = self.flags.answer_timeout();
        config.request_timeout = Some(timeout);
        if dialect == Dialect::Etcdctl {
            // Scripts start a member, and send it the first command without waiting.
            (config.read_retries, config.backoff_max) = (u32::MAX, RETRY_PAUSE_MAX);
        }
        let logs_in = config.credentials.is_some();
        let printer = Printer::new(self.write_out, self.flags.is_hex());
        let outcome = Background::start()?.wait(async {
            let access = Access::of(config, caller);
            command(Session { client: access.client()?, timeout, printer, dialect, flags: self.flags.clone(), access })
                .await
        });
        outcome.or_else(|error| match error.downcast::<ClientError>() {
            Ok(error) if dialect == Dialect::Daymark => Err(explain(&self.flags, error, who_may)),
            Ok(error) => Err(exit_of(&error, logs_in).because(etcdctl_text(&self.flags, error, who_may))),
            // A closed pipe, as after `| head`, is no failure.
            Err(error)
                if error.downcast_ref::<std::io::Error>().is_some_and(|io| io.kind() == ErrorKind::BrokenPipe) =>
            {
                Ok(())
            }
            Err(error) => Err(error),
        })
    }
}

fn explain(flags: &ClientFlags, error: ClientError, who_may: &'static str) -> anyhow::Error {
    let is_silent =
        error.outcome_unknown() || matches!(error, ClientError::Unreachable(_) | ClientError::Unavailable(_));
    let (text, is_of_tenant) = (error.to_string(), error.limit().is_some());
    let refusal = server_error(&error);
    let unknown = daymark_core::error::Code::Unknown as u8;
    let has_responded = matches!(error, ClientError::Refused { code, .. } if code as u8 == unknown)
        || matches!(refusal, Some(ServerError::NoSpace | ServerError::AnswerLost));
    let error = flags.explain(error, who_may);
    match REMEDIES.iter().find(|(known, _)| refusal.as_ref() == Some(known) && !is_of_tenant) {
        Some((_, remedy)) => anyhow!("{text}; {remedy}"),
        None if is_silent && error.chain().count() == 1 && !has_responded => {
            anyhow!("{text}; check --endpoints, and see `daymark status`")
        }
        None => error,
    }
}

/// etcdctl logs in while it connects, so a failed login is a bad connection.
fn exit_of(error: &ClientError, logs_in: bool) -> Exit {
    match error {
        ClientError::Config(_) => Exit::BadArguments,
        ClientError::WatchCanceled(_) | ClientError::Compacted { .. } => Exit::Interrupted,
        ClientError::Unreachable(_) if logs_in => Exit::BadConnection,
        _ if server_error(error) == Some(ServerError::AuthenticationFailed) => Exit::BadConnection,
        _ => Exit::Error,
    }
}

/// Returns etcdctl's words for an error, which scripts compare. Prints the explanation first if these words hide the
/// cause, or if a person reads them.
fn etcdctl_text(flags: &ClientFlags, error: ClientError, who_may: &'static str) -> String {
    let is_silent = matches!(error, ClientError::Unreachable(_) | ClientError::TimedOut(_));
    let canceled = |reason: &str| {
        errln!("watch was canceled ({reason})");
        "watch is canceled by the server".to_owned()
    };
    let text = match &error {
        _ if is_silent => "context deadline exceeded".to_owned(),
        ClientError::Refused { message, .. } | ClientError::Unavailable(message)
            if message.starts_with("etcdserver: ") =>
        {
            message.clone()
        }
        ClientError::Refused { code, message } => format!("rpc error: code = {code:?} desc = {message}"),
        ClientError::Unavailable(message) => format!("rpc error: code = Unavailable desc = {message}"),
        ClientError::LeaseNotFound(_) => "etcdserver: requested lease not found".to_owned(),
        ClientError::WatchCanceled(reason) => canceled(reason),
        ClientError::Compacted { .. } => canceled("etcdserver: mvcc: required revision has been compacted"),
        other => other.to_string(),
    };
    if is_silent || std::io::stderr().is_terminal() {
        let plain = error.to_string();
        let explained = format!("{:#}", explain(flags, error, who_may));
        if explained != plain {
            errln!("{explained}");
        }
    }
    text
}

/// A client of all endpoints, and the printer for its responses.
#[derive(Clone)]
pub struct Session {
    pub client: Client,
    /// How long one call may take, with its login and its retries.
    pub timeout: Duration,
    pub printer: Printer,
    pub dialect: Dialect,
    flags: ClientFlags,
    access: Access,
}

impl Session {
    /// The addresses of the members that this session calls.
    pub fn endpoints(&self) -> &[String] {
        &self.access.config.endpoints
    }

    /// The connection flags of the command.
    pub fn flags(&self) -> &ClientFlags {
        &self.flags
    }

    /// The endpoints and credentials.
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// A session with the same flags that calls only the member at `endpoint`.
    pub fn at(&self, endpoint: &str) -> Result<Self, ClientError> {
        let access = self.access.at(&[endpoint.to_owned()]);
        Ok(Self { client: access.client()?, access, flags: self.flags.clone(), ..*self })
    }

    /// The tenant that the flags name.
    pub fn tenant(&self) -> Option<&str> {
        self.flags.tenant()
    }

    /// Fails if the flags name a tenant. `what` concerns the whole cluster.
    pub fn refuse_tenant(&self, what: &str) -> anyhow::Result<()> {
        let Some(tenant) = self.flags.tenant() else { return Ok(()) };
        let reason = format!("{what} concerns the whole cluster, not the tenant {tenant:?}");
        Err(Exit::BadArguments.because(reason + ": leave out --tenant and its variable"))
    }

    /// etcdctl's words for the error of one member, after which the command goes on.
    pub fn etcdctl_text(&self, error: ClientError) -> String {
        etcdctl_text(&self.flags, error, NEEDS_ROOT)
    }

    /// Calls a `method` of etcd, such as `KV/Range`, that is safe to repeat.
    pub async fn read<T: Message + Default>(&self, method: &str, request: impl Message) -> Result<T, ClientError> {
        decode(self.call(method, request.encode_to_vec().into(), false).await?)
    }

    /// Calls a `method` of etcd that changes something.
    pub async fn write<T: Message + Default>(&self, method: &str, request: impl Message) -> Result<T, ClientError> {
        decode(self.call(method, request.encode_to_vec().into(), true).await?)
    }

    async fn call(&self, method: &str, request: Bytes, is_write: bool) -> Result<Bytes, ClientError> {
        let (raw, path) = (self.client.raw(), format!("/etcdserverpb.{method}"));
        if !is_write {
            return self.in_time(Box::pin(raw.read(&path, request))).await;
        }
        let response = self.in_time(Box::pin(raw.write(&path, request))).await;
        if let Err(error @ (ClientError::TimedOut(_) | ClientError::Unavailable(_))) = &response
            && error.outcome_unknown()
        {
            errln!("Warning: the request may have taken effect, or may still do so.");
        }
        response
    }

    /// Awaits `call`, and fails when the timeout has passed.
    pub async fn in_time<T>(&self, call: impl Future<Output = Result<T, ClientError>>) -> Result<T, ClientError> {
        tokio::time::timeout(self.timeout, call).await.unwrap_or(Err(ClientError::TimedOut(self.timeout)))
    }
}

fn decode<T: Message + Default>(response: Bytes) -> Result<T, ClientError> {
    T::decode(response).map_err(|_| ClientError::Protocol("the response is not the protobuf message of this method"))
}
