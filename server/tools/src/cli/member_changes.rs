//! What the sub-commands of `daymark member` share: they repeat a change that the cluster refuses for the moment, ask
//! which members are replicas, and look at the directories of a member that is about to start.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::client_flags::server_error;
use anyhow::{anyhow, bail};
use clap::Args;
use daymark_api::etcdserverpb as pb;
use daymark_client::ClientError;
use daymark_client::cluster::Cluster;
use daymark_core::error::Code;
use daymark_core::error::Error;
use daymark_core::values::parse_urls;
use daymark_storage::disk::RealDisk;
use daymark_storage::wal::{Identity, Wal};

/// A cluster refuses a change until all members have been connected for 5 s, and a promotion until the learner has
/// caught up. A command repeats its request for this long.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
const SETTLE_PAUSE: Duration = Duration::from_millis(250);

// The member for which `ensure` or `ensure-replica` runs.
#[derive(Args)]
pub struct StartingMember {
    /// The URLs at which the others reach the member. A member that has run there and lost its data is removed.
    #[arg(long, value_name = "URLS", required = true, value_delimiter = ',', value_parser = url)]
    pub peer_urls: Vec<String>,
    /// The member's --data-dir.
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// The member's --wal-dir, if it has one.
    #[arg(long, value_name = "DIR")]
    pub wal_dir: Option<PathBuf>,
}

impl StartingMember {
    /// The directory of the log.
    pub fn wal_dir(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| self.data_dir.join("member").join("wal"))
    }

    /// The member whose log is in the directories, if there is one.
    pub fn owner(&self) -> anyhow::Result<Option<Identity>> {
        Ok(Wal::identity_on_disk(&RealDisk::new(), &self.wal_dir())?)
    }

    /// The one of `members` that has these peer URLs.
    pub fn among<'a>(&self, members: &'a [pb::Member]) -> Option<&'a pb::Member> {
        members.iter().find(|member| member.peer_ur_ls.iter().any(|url| self.peer_urls.contains(url)))
    }
}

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
