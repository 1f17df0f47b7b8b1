//! What the sub-commands of `daymark member` share: they explain a refused change, and look at the directories of a
//! member that is about to start.

use std::path::PathBuf;

use anyhow::anyhow;
use clap::Args;
use daymark_admin::cluster::membership;
use daymark_admin::{Error, ErrorKind, Progress};
use daymark_api::etcdserverpb as pb;
use daymark_client::ClientError;
use daymark_core::values::parse_urls;
use daymark_storage::disk::RealDisk;
use daymark_storage::wal::{Identity, Wal};

use super::connection::failed_call;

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

/// [`membership::settled`], with a remedy in its error.
pub async fn settled<T>(change: impl AsyncFn() -> Result<T, ClientError>) -> anyhow::Result<T> {
    membership::settled(|| async { change().await }, &Progress::default()).await.map_err(explain)
}

/// Adds the remedy to the error of a change.
pub fn explain(error: Error) -> anyhow::Error {
    match (error.kind(), error.client_error()) {
        (ErrorKind::Unavailable, None) => anyhow!("{error}; see `daymark status`"),
        _ => failed_call(error),
    }
}
