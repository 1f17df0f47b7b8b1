//! Finds out what runs at the peer URLs of the other members: a member that takes over, one that has finished, or
//! something else, such as etcd.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use super::agreement::Status;
use super::ports::{ask_json, ask_status};
use crate::bootstrap::cluster_mismatch::ClusterInfo;
use crate::peers::connect::dial_urls;
use crate::peers::tls::PeerTls;
use crate::peers::wire;

/// The answers of one round.
#[derive(Default)]
pub(super) struct Survey {
    /// The other members that are taking over, each once.
    pub others: Vec<Status>,
    /// The members of this cluster that run Daymark's Raft, by peer URL.
    pub finished: BTreeMap<String, ClusterInfo>,
    /// The remaining URLs, each with what was found there.
    pub missing: Vec<String>,
}

enum Answer {
    TakingOver(Status),
    Finished(ClusterInfo),
    OtherProgram,
}

impl Survey {
    /// Asks all `urls` at once. `patience` limits each round trip. Members that have finished have the cluster id
    /// of `me`, or `restored_id` if their source was just restored. All in `finished` have the same one.
    pub async fn take(
        me: &Status,
        restored_id: u64,
        urls: &[&String],
        tls: Option<&PeerTls>,
        patience: Duration,
    ) -> Self {
        let answers = join_all(urls.iter().map(|url| ask(url, tls, patience))).await;
        let mut survey = Self::default();
        for (&url, answer) in urls.iter().zip(answers) {
            match answer {
                Ok(Answer::Finished(cluster)) if [me.cluster_id, restored_id].contains(&cluster.cluster_id) => {
                    survey.finished.insert(url.clone(), cluster);
                }
                Ok(Answer::TakingOver(other)) if other.cluster_id == me.cluster_id => {
                    if other.restored_revision.zip(me.restored_revision).is_some_and(|(theirs, own)| theirs != own) {
                        survey.missing.push(format!("{url}: it was restored from another snapshot"));
                    } else if survey.others.iter().chain([me]).all(|known| known.id != other.id) {
                        survey.others.push(other);
                    }
                }
                Ok(Answer::OtherProgram) => survey.missing.push(format!("{url}: it does not run Daymark yet")),
                Ok(_) => survey.missing.push(format!("{url}: it belongs to another cluster")),
                Err(why) => survey.missing.push(why),
            }
        }
        if survey.finished.values().any(|cluster| cluster.cluster_id == restored_id) {
            survey.finished.retain(|_, cluster| cluster.cluster_id == restored_id);
        }
        survey
    }
}

/// Whether the process at `url` has etcd's data, and knows an established member with one of the peer URLs `own`.
pub(super) async fn knows_member_of_etcd(
    url: &String,
    own: &[String],
    tls: Option<&PeerTls>,
    patience: Duration,
) -> bool {
    match ask(url, tls, patience).await {
        Ok(Answer::TakingOver(status)) => status.voters.values().flatten().any(|url| own.contains(url)),
        Ok(Answer::OtherProgram) => {
            let Ok(stream) = dial_urls(std::slice::from_ref(url), tls, patience, 0, None).await else { return false };
            let Ok(Ok(members)) = timeout(patience, ask_json(stream, "/members")).await else { return false };
            let started = members.as_array().into_iter().flatten().filter(|member| member["clientURLs"][0].is_string());
            let mut urls = started.filter_map(|member| member["peerURLs"].as_array()).flatten();
            urls.any(|url| own.iter().any(|own| url == own))
        }
        Ok(Answer::Finished(_)) | Err(_) => false,
    }
}

async fn ask(url: &String, tls: Option<&PeerTls>, patience: Duration) -> Result<Answer, String> {
    let dial = async || dial_urls(std::slice::from_ref(url), tls, patience, 0, None).await.map_err(|it| it.to_string());
    // This question comes first, because a running member would log the other one as a faulty connection.
    if let Ok(answer) = daymark_raft::ask(dial().await?, wire::encode_cluster_question(), 2 * patience).await {
        return wire::decode_cluster(answer).map(Answer::Finished).map_err(|why| format!("{url}: {why}"));
    }
    match timeout(patience, ask_status(dial().await?)).await {
        Ok(Ok(Some(status))) => Ok(Answer::TakingOver(status)),
        Ok(Ok(None)) => Ok(Answer::OtherProgram),
        Ok(Err(error)) => Err(format!("{url}: {error}")),
        Err(_) => Err(format!("{url}: it does not answer")),
    }
}
