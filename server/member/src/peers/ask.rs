//! Asks the member at a peer URL which cluster it belongs to. The answer has the cluster's id and member list. The
//! asking process need not be a member. A member that is starting asks in order to join an existing cluster
//! ([`cluster_info`]), or to check that its peers belong to no other cluster before it bootstraps a new one
//! ([`founders`]). Each request opens its own connection and closes it after the answer.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use daymark_client::dial::tcp::first_of;
use futures_util::future::join_all;
use tokio::runtime::Runtime;

use super::connect::dial_urls;
use super::tls::PeerTls;
use super::wire;
use crate::bootstrap::cluster_mismatch::{self, ClusterInfo};
use crate::config::Config;

/// How long one peer may take to return the member list, as in etcd.
pub const ASK_TIMEOUT: Duration = Duration::from_secs(10);
/// As [`ASK_TIMEOUT`], for a founder: an initial member of a new cluster. This timeout is shorter, because a founder
/// can start without the answer.
pub const ASK_TIMEOUT_OF_FOUNDERS: Duration = Duration::from_secs(1);
/// How long a new member repeats a request to its peers while their answers are incomplete, such as a member list that
/// is shorter than `--initial-cluster`.
pub const ASK_AGAIN_MAX: Duration = Duration::from_secs(5);
/// The pause between two requests for the member list.
pub const ASK_AGAIN_PAUSE: Duration = Duration::from_millis(500);

/// Asks the peers at `urls`, each a moment after the one before, and returns the first answer, or `None` if no peer
/// answers. Blocks the calling thread.
///
/// `members` is the number of members that the caller expects, or `None` to accept any answer. If the answer lists more
/// or fewer members, the function asks again for a few seconds, because the peer may not have applied the latest
/// membership change yet.
pub fn cluster_info(urls: &[String], members: Option<usize>, config: &Config) -> Option<ClusterInfo> {
    let (runtime, tls) = runtime_and_tls(config)?;
    let first_answer = || {
        let asked = urls.iter().map(async |url| {
            let answer = ask(url, tls.as_deref(), ASK_TIMEOUT).await;
            answer
                .inspect_err(|why| tracing::warn!(url, why, "a peer did not say who takes part"))
                .map_err(io::Error::other)
        });
        runtime.block_on(first_of(asked.collect())).ok()
    };
    let named: Vec<String> =
        config.initial_cluster.iter().flat_map(|(_, urls)| urls).map(ToString::to_string).collect();
    let own: Vec<String> = config.advertise_peer.iter().map(ToString::to_string).collect();
    match members {
        Some(members) => until_known(members, (&named, &own), ASK_AGAIN_PAUSE, ASK_AGAIN_MAX, first_answer),
        None => first_answer(),
    }
}

/// Asks all peers at `urls` which cluster they belong to. This member calls the function before it bootstraps the new
/// cluster `cluster_id` together with those peers. The initial members of a cluster are called its founders. Returns
/// the URL and the answer of each peer that answers. Blocks the calling thread.
///
/// Each founder computes the cluster id from its `--initial-*` flags, so different flags yield different ids. If a peer
/// names an id other than `cluster_id`, the function asks again for a few seconds, until an answer shows a running
/// cluster. Without a running cluster, it cannot be decided whose flags are wrong.
pub fn founders(urls: &[String], cluster_id: u64, config: &Config) -> Vec<(String, ClusterInfo)> {
    let Some((runtime, tls)) = runtime_and_tls(config) else { return Vec::new() };
    let begun = Instant::now();
    loop {
        let asked = urls.iter().map(async |url| (url, ask(url, tls.as_deref(), ASK_TIMEOUT_OF_FOUNDERS).await));
        let mut answers = Vec::new();
        for (url, answer) in runtime.block_on(join_all(asked)) {
            match answer {
                Ok(cluster) => answers.push((url.clone(), cluster)),
                // It is normal that other founders have not started yet.
                Err(why) => tracing::debug!(url, why, "a peer did not say who takes part"),
            }
        }
        let is_other = |(_, theirs): &(String, ClusterInfo)| theirs.cluster_id != cluster_id;
        let is_settled =
            !answers.iter().any(is_other) || answers.iter().any(|(_, theirs)| cluster_mismatch::is_serving(theirs));
        if is_settled || begun.elapsed() >= ASK_AGAIN_MAX {
            return answers;
        }
        thread::sleep(ASK_AGAIN_PAUSE);
    }
}

/// Creates the runtime and the TLS configuration for the connections. If that fails, logs the error and returns `None`.
/// The start of the member then runs into the same error and explains it.
fn runtime_and_tls(config: &Config) -> Option<(Runtime, Option<Arc<PeerTls>>)> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.inspect_err(|error| tracing::error!(%error, "no peer can be asked")).ok()?;
    let tls = config.peer_tls.as_ref().map(PeerTls::open).transpose();
    let tls = tls.inspect_err(|error| tracing::error!(cause = %error.cause, "no peer can be asked")).ok()?;
    Some((runtime, tls))
}

/// The first answer with that many members, or the last answer after `timeout`: a member applies a
/// change a moment after the member that proposed it. Replicas count only if they have one of the peer URLs `named`.
/// Any answer is enough that has a replica with the peer URLs `own`.
fn until_known(
    members: usize,
    (named, own): (&[String], &[String]),
    pause: Duration,
    timeout: Duration,
    mut ask: impl FnMut() -> Option<ClusterInfo>,
) -> Option<ClusterInfo> {
    let begun = Instant::now();
    loop {
        let cluster = ask()?;
        let known = cluster.to_be_named(named).len();
        if known == members || cluster.replica_at(own).is_some() || begun.elapsed() >= timeout {
            return Some(cluster);
        }
        tracing::info!(known, named = members, "a peer knows other members than the flags name, to be asked again");
        thread::sleep(pause);
    }
}

/// Asks the peer at `url` which cluster it belongs to. `tls` is needed only if the URL requires TLS. `timeout` applies
/// to each step but the lookup. The error is a text for the log. Must run on a Tokio runtime with I/O
/// and timers enabled.
pub async fn ask(url: &str, tls: Option<&PeerTls>, timeout: Duration) -> Result<ClusterInfo, String> {
    let dialed = dial_urls(&[url.to_owned()], tls, timeout, 0).await;
    let stream = dialed.map_err(|error| error.to_string().replacen(&format!("{url}: "), "", 1))?;
    let asked = daymark_raft::ask(stream, wire::encode_cluster_question(), timeout).await;
    let answer = asked.map_err(|error| error.to_string())?;
    wire::decode_cluster(answer).map_err(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn knowing(members: usize) -> ClusterInfo {
        ClusterInfo { members: vec![Default::default(); members], ..Default::default() }
    }

    #[test]
    fn who_has_not_heard_of_the_newest_member_yet_is_asked_again() {
        const LONG: Duration = Duration::from_secs(3600);
        let mut answers = [2, 2, 3, 4].into_iter().map(knowing);
        assert_eq!(until_known(3, (&[], &[]), Duration::ZERO, LONG, || answers.next()), Some(knowing(3)));
        let unchanged = until_known(3, (&[], &[]), Duration::ZERO, Duration::ZERO, || Some(knowing(2)));
        assert_eq!(unchanged, Some(knowing(2)), "what is wrong is told");
    }
}
