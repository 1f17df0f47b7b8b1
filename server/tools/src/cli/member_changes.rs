//! What the sub-commands of `daymark member` share: they repeat a change that the cluster refuses for the moment, and
//! ask which members are replicas.

use std::time::{Duration, Instant};

use crate::client_flags::server_error;
use anyhow::{anyhow, bail};
use daymark_api::etcdserverpb as pb;
use daymark_client::ClientError;
use daymark_client::cluster::Cluster;
use daymark_core::error::Code;
use daymark_core::error::Error;
use daymark_core::values::parse_urls;

/// A cluster refuses a change until all members have been connected for 5 s, and a promotion until the learner has
/// caught up. A command repeats its request for this long.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
const SETTLE_PAUSE: Duration = Duration::from_millis(250);

/// Parses a value of `--peer-urls`.
pub fn url(text: &str) -> Result<String, String> {
    Ok(parse_urls(text)?.iter().map(ToString::to_string).collect())
}

/// Calls `change`, and retries for up to `SETTLE_TIMEOUT` while the cluster refuses it for a temporary reason.
pub async fn settled<T>(change: impl AsyncFn() -> Result<T, ClientError>) -> anyhow::Result<T> {
    let begun = Instant::now();
    loop {
        let error = match change().await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        if is_unimplemented(&error) {
            bail!("the member that was asked knows no replicas: upgrade all members to Daymark 0.3.0 or later");
        }
        let remedy = match server_error(&error) {
            Some(Error::LearnerNotReady) => "the learner has not caught up with the leader",
            Some(Error::Unhealthy | Error::NotEnoughStartedMembers) => {
                "the change would endanger the quorum, because members are down or have never started"
            }
            _ => return Err(error.into()),
        };
        if begun.elapsed() >= SETTLE_TIMEOUT {
            return Err(anyhow!("{remedy}; see `daymark status` ({error})"));
        }
        tokio::time::sleep(SETTLE_PAUSE).await;
    }
}

/// The ids of the replicas among `members`. etcd and earlier versions of Daymark have none.
pub async fn replicas(cluster: &Cluster, members: &[pb::Member]) -> Result<Vec<u64>, ClientError> {
    if members.iter().all(|member| !member.is_learner) {
        return Ok(Vec::new());
    }
    match cluster.replica_list(false).await {
        Err(error) if is_unimplemented(&error) => Ok(Vec::new()),
        answer => Ok(answer?.replicas),
    }
}

fn is_unimplemented(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused { code, .. } if *code as i32 == Code::Unimplemented as i32)
}
