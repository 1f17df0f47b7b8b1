//! The connection of one command: its flags, its calls with their timeout, and the remedies for its errors.

use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use bytes::Bytes;
use clap::Args;
use daymark_client::{Client, ClientError};
use futures_util::future::LocalBoxFuture;
use prost::Message;

use super::printer::{Format, Printer};
use crate::blocking::Background;
use crate::client_flags::{ClientFlags, new_client};

/// Parts of the server's refusals, and what the user can do about each.
const REMEDIES: [(&str, &str); 6] = [
    ("root user does not exist", "first run `daymark user add root`"),
    ("requested lease not found", "the lease has ended, or never existed; `daymark lease list` shows the others"),
    ("database space exceeded", "the quota is reached or a disk is full; `daymark status` shows which"),
    ("request is too large", "the request exceeds --max-request-bytes of the member"),
    ("key is not provided", "the key is empty; for all keys, give '' with --prefix"),
    ("etcdserver: key not found", "--ignore-value and --ignore-lease need a key that exists"),
];

#[derive(Args)]
#[command(mut_arg("command_timeout", |flag| flag.help("How long the cluster may take to respond. Default: 5s")))]
#[command(mut_arg("hex", |flag| flag.hide(false).help_heading(None).help("Print keys, values and ids in hexadecimal")))]
pub struct SessionArgs {
    /// Output format. With json, keys and values are in base64.
    #[arg(short, long, value_enum, default_value = "simple")]
    write_out: Format,
    #[command(flatten, next_help_heading = "Connection")]
    flags: ClientFlags,
}

impl SessionArgs {
    /// Runs `command`, which may block on its input and output. `who_may` is the remedy for "permission denied".
    pub fn run<'a>(
        &self,
        who_may: &'static str,
        command: &dyn Fn(Session) -> LocalBoxFuture<'a, anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        ensure!(self.write_out != Format::Table, "table not supported as output format; use simple, fields or json");
        let (mut config, caller) = self.flags.settings()?;
        let timeout = self.flags.answer_timeout();
        config.request_timeout = Some(timeout);
        let printer = Printer::new(self.write_out, self.flags.is_hex());
        let outcome = Background::start()?.wait(async {
            let client = new_client(config, caller)?;
            command(Session { client, timeout, printer }).await
        });
        outcome.or_else(|error| match error.downcast::<ClientError>() {
            Ok(error) => Err(self.explain(error, who_may)),
            // A closed pipe, as after `| head`, is no failure.
            Err(error)
                if error.downcast_ref::<std::io::Error>().is_some_and(|io| io.kind() == ErrorKind::BrokenPipe) =>
            {
                Ok(())
            }
            Err(error) => Err(error),
        })
    }

    fn explain(&self, error: ClientError, who_may: &'static str) -> anyhow::Error {
        let is_silent = error.outcome_unknown() || matches!(error, ClientError::Unreachable(_));
        let (text, is_of_tenant) = (error.to_string(), error.limit().is_some());
        let error = self.flags.explain(error, who_may);
        match REMEDIES.iter().find(|(words, _)| text.contains(words) && !is_of_tenant) {
            Some((_, remedy)) => anyhow!("{text}; {remedy}"),
            None if is_silent && error.chain().count() == 1 && !text.ends_with("(Unknown)") => {
                anyhow!("{text}; check --endpoints, and see `daymark status`")
            }
            None => error,
        }
    }
}

/// A client of all endpoints, and the printer for its responses.
pub struct Session {
    pub client: Client,
    /// How long one call may take, with its login and its retries.
    pub timeout: Duration,
    pub printer: Printer,
}

impl Session {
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
        if matches!(response, Err(ClientError::TimedOut(_) | ClientError::Unavailable(_))) {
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
