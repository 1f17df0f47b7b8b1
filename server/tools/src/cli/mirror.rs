//! `daymark mirror`: copies all keys that have a given prefix from a source cluster to a target cluster, and keeps the
//! copy up to date, like `etcdctl make-mirror`. The target may serve other clients meanwhile, so the revisions of the
//! copied keys differ from those in the source. This file checks the arguments; the client library's `Client::mirror`
//! does the copying.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use anyhow::{anyhow, ensure};
use clap::Args;
use daymark_api::etcdserverpb::RangeResponse;
use daymark_client::kv::GetOptions;
use daymark_client::{Client, ClientError, Error, KeyRange, Refusal};

use crate::blocking::Background;
use crate::client_flags::{ClientFlags, TargetFlags};
use crate::source;
use crate::terminal::EscapedStderr;

#[derive(Args)]
pub struct MirrorArgs {
    /// The keys that are copied; '' for all.
    prefix: OsString,
    /// Put this before each key in the target.
    #[arg(long, value_name = "PREFIX", default_value = "")]
    to_namespace: OsString,
    /// Start although the target has keys of its own with the prefix, or a copy of another history. They are deleted.
    #[arg(long)]
    overwrite: bool,
    #[command(flatten, next_help_heading = "Target")]
    target: TargetFlags,
    #[command(flatten, next_help_heading = "Source")]
    source: ClientFlags,
}

impl MirrorArgs {
    /// Mirrors until the process is stopped. Returns only with an error, for example if a cluster refuses a request or
    /// `--command-timeout` has passed.
    pub fn run(&self) -> anyhow::Result<()> {
        let (config, caller) = self.source.settings()?;
        let target = self.target.settings(&config)?;
        let (prefix, namespace) = (self.prefix.as_bytes(), self.to_namespace.as_bytes());
        // The client library logs outages and retries, so show its log lines.
        tracing_subscriber::fmt().with_writer(|| EscapedStderr).with_target(false).init();
        let mirror = async {
            let target_caller = self.target.caller(caller);
            let (source, target) = (source::connect(config, caller)?, source::connect(target, target_caller)?);
            let copied = [namespace, prefix].concat();
            let (original, copy) = (count(&source, prefix).await?, count(&target, &copied).await?);
            let id = |page: &RangeResponse| page.header.map(|header| header.cluster_id);
            let overlaps = copied.starts_with(prefix) || prefix.starts_with(&copied);
            ensure!(id(&original) != id(&copy) || !overlaps, "source and target are the same keys of one cluster");
            let target = target.namespace(namespace);
            let is_mirror = target.get([b".mirror/", prefix].concat()).await?.is_some();
            ensure!(
                copy.count == 0 || is_mirror || self.overwrite,
                "the target has {} keys with this prefix, which a mirror would delete: give --overwrite or --to-namespace",
                copy.count
            );
            // Only root can know.
            if source::tenants(&source).await.is_ok_and(|tenants| tenants.is_some_and(|all| !all.is_empty())) {
                errln!("warning: the source has tenants, which are not mirrored: run a mirror with --tenant for each");
            }
            errln!("mirroring {} keys and their changes; stop it with Ctrl-C", original.count);
            let Err(error) = match self.overwrite {
                true => source.mirror_overwriting(prefix, &target).await,
                false => source.mirror(prefix, &target).await,
            };
            Err::<(), _>(match &error {
                Error::HistoryReplaced(_) => anyhow!(
                    "{error}. The copy is kept. Check the endpoints; to replace the copy, start once with --overwrite"
                ),
                Error::Refused { message, .. }
                    if Refusal::from_message(message.as_str()) == Some(Refusal::TooLarge) =>
                {
                    anyhow!(
                        "{error}. A mirror writes its position with each value: raise --max-request-bytes of the target"
                    )
                }
                _ => error.into(),
            })
        };
        Background::start()?.wait(self.source.within_timeout(mirror))?
    }
}

/// Counts the keys with `prefix`. The response has the count and the header, but no keys.
async fn count(client: &Client, prefix: &[u8]) -> Result<RangeResponse, ClientError> {
    let options = GetOptions { count_only: true, ..GetOptions::default() };
    client.kv().get_with(KeyRange::prefix(prefix.to_vec()), options).await
}
