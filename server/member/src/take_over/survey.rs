//! Finds out what runs at the peer URLs of the other members: a member that takes over, one that has finished, or
//! something else, such as etcd.

use std::collections::BTreeMap;
use std::time::Duration;

use daymark_raft::{CallError, PeerStream};
use daymark_state::published::members::Origin;
use futures_util::future::join_all;

use super::agreement::Status;
use super::etcd_peer::EtcdPeer;
use super::ports::STATUS_PATH;
use crate::bootstrap::cluster_mismatch::ClusterInfo;
use crate::config::Config;
use crate::peers::connect::dial_urls;
use crate::peers::tls::PeerTls;
use crate::peers::wire;

/// Connects to the peer URLs of other members.
#[derive(Copy, Clone)]
pub(super) struct Dialer<'a> {
    tls: Option<&'a PeerTls>,
    /// The limit for each round trip of connecting.
    round_trip: Duration,
    /// The limit for an answer.
    pub answer_timeout: Duration,
}

/// How long a process that has accepted a connection may take to answer, if it is asked only once.
const ONLY_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// The answers of one round.
#[derive(Default)]
pub(super) struct Survey {
    /// The other members that are taking over, each once.
    pub others: Vec<Status>,
    /// The members of this cluster that run Daymark's Raft, by peer URL.
    pub finished: BTreeMap<String, ClusterInfo>,
    /// The URLs at which something else answers, probably etcd.
    pub other_programs: Vec<String>,
    /// All URLs but those of `others` and `finished`, each with what was found there.
    pub missing: Vec<String>,
}

pub(super) enum Answer {
    TakingOver(Status),
    Finished(ClusterInfo),
    /// A member takes over there, but only HTTP reaches it.
    BehindProxy,
    OtherProgram,
}

impl Survey {
    /// Asks all `urls` at once. Members that have finished have the cluster id of `me`, or `restored_id` if their source
    /// was just restored. All in `finished` have the same one.
    pub async fn take(me: &Status, restored_id: u64, urls: &[&String], dialer: Dialer<'_>) -> Self {
        let answers = join_all(urls.iter().map(|url| dialer.ask(url))).await;
        let mut survey = Self::default();
        for (&url, answer) in urls.iter().zip(answers) {
            match answer {
                Ok(Answer::Finished(cluster)) if [me.cluster_id, restored_id].contains(&cluster.cluster_id) => {
                    survey.finished.insert(url.clone(), cluster);
                }
                Ok(Answer::TakingOver(other)) if other.cluster_id == me.cluster_id => {
                    // The longer log of a member that was not restored would undo the restore.
                    if other.restored_revision != me.restored_revision {
                        survey
                            .missing
                            .push(format!("{url}: it was restored from another snapshot, or only one was restored"));
                    } else if survey.others.iter().chain([me]).all(|known| known.id != other.id) {
                        survey.others.push(other);
                    }
                }
                Ok(Answer::BehindProxy) => {
                    survey
                        .missing
                        .push(format!("{url}: an HTTP proxy is in the way, but members need a plain TCP path"));
                }
                Ok(Answer::OtherProgram) => {
                    survey.other_programs.push(url.clone());
                    survey.missing.push(format!("{url}: it does not run Daymark yet"));
                }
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

impl<'a> Dialer<'a> {
    /// For questions that are repeated, where one slow member must not delay the answers of the others.
    pub fn repeating(config: &Config, tls: Option<&'a PeerTls>) -> Self {
        let round_trip = config.election.max(Duration::from_secs(1));
        Self { tls, round_trip, answer_timeout: 2 * round_trip }
    }

    /// For questions that are asked once, where a busy member must not pass for an absent one.
    pub fn once(config: &Config, tls: Option<&'a PeerTls>) -> Self {
        let dialer = Self::repeating(config, tls);
        Self { answer_timeout: dialer.answer_timeout.max(ONLY_ANSWER_TIMEOUT), ..dialer }
    }

    pub async fn dial(self, url: &str) -> Result<PeerStream, String> {
        dial_urls(&[url.into()], self.tls, self.round_trip, 0).await.map_err(|error| error.to_string())
    }

    /// Asks in Daymark's peer protocol, so an answer proves that Raft can connect to `url`.
    pub async fn ask(self, url: &str) -> Result<Answer, String> {
        let ask = async |question| {
            Ok::<_, String>(daymark_raft::ask(self.dial(url).await?, question, self.answer_timeout).await)
        };
        match ask(wire::TAKE_OVER_QUESTION.into()).await? {
            Ok(answer) => {
                let status = serde_json::from_slice(&answer).ok().as_ref().and_then(Status::from_answer);
                status.map(Answer::TakingOver).ok_or_else(|| format!("{url}: its status cannot be decoded"))
            }
            // Raft runs there.
            Err(CallError::NotServed) => {
                let answer = ask(wire::encode_cluster_question()).await?.map_err(|error| format!("{url}: {error}"))?;
                wire::decode_cluster(answer).map(Answer::Finished).map_err(|why| format!("{url}: {why}"))
            }
            Err(_) => match Status::from_answer(&EtcdPeer { dialer: self, url }.json(STATUS_PATH).await?) {
                // It may just have published its first status.
                Some(_) if ask(wire::TAKE_OVER_QUESTION.into()).await?.is_ok() => Err(format!("{url}: it is starting")),
                Some(_) => Ok(Answer::BehindProxy),
                None => Ok(Answer::OtherProgram),
            },
        }
    }

    /// The take-over from which the state of the running member at `url` comes, if it names one.
    pub async fn origin(self, url: &str) -> Option<Origin> {
        let stream = self.dial(url).await.ok()?;
        Origin::decode(&daymark_raft::ask(stream, wire::ORIGIN_QUESTION.into(), self.answer_timeout).await.ok()?)
    }

    /// Whether the process at `url` has etcd's data, and knows an established member with one of the peer URLs `own`.
    pub async fn knows_member_of_etcd(self, url: &str, own: &[String]) -> bool {
        let known = match self.ask(url).await {
            Ok(Answer::TakingOver(status)) => status.voters.into_values().flatten().collect(),
            Ok(Answer::OtherProgram) => {
                EtcdPeer { dialer: self, url }.listing().await.map(|listing| listing.started_urls).unwrap_or_default()
            }
            Ok(Answer::Finished(_) | Answer::BehindProxy) | Err(_) => Vec::new(),
        };
        known.iter().any(|url| own.contains(url))
    }
}
