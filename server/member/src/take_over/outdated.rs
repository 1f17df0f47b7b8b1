//! Keeps a directory of an earlier take-over from serving after its cluster has gone back to etcd.
//!
//! `daymark go-back` locks such a directory, but an operator may have gone back without it. So a member with a taken-over
//! directory asks its peers before it starts. If a voter of its own take-over answers, nothing else matters: what a single
//! other machine runs must not stop a healthy cluster. Otherwise:
//!
//! - If a majority of the voters runs etcd, the cluster has gone back, because a take-over locks etcd out
//!   of a majority. The directory is locked. Otherwise a supervisor would start it again and again, and it would serve as soon
//!   as the next member made the same mistake.
//! - If one voter has etcd's data, or that of another take-over, at a revision after the one that this take-over found, the
//!   member only refuses this start. That voter may just as well have missed a restore to an earlier revision.

use daymark_api::etcdserverpb as pb;
use daymark_raft::{MemberInfo, membership_of};
use daymark_state::apply::state::members::MEMBERSHIP;
use daymark_state::published::members::Origin;
use daymark_storage::wal::{Identity, Wal};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::directory::Directory;
use super::etcd_peer::EtcdPeer;
use super::runtime;
use super::survey::{Answer, Dialer};
use crate::bootstrap::start_error::StartError;
use crate::config::Config;
use crate::member::repair::notes::Notes;
use crate::peers::tls::PeerTls;

enum Verdict {
    /// A member of the same take-over has answered, or the operator has said that the others are lost.
    Current,
    Unknown,
    /// With the reason.
    Outdated(String),
    /// The voter at this URL may have newer data.
    Contested(String),
}

/// What runs at the peer URL of another member.
enum Peer {
    OfThisTakeOver,
    /// It belongs to a cluster with this member's id or URL, but not to this take-over.
    Rival {
        has_etcd: bool,
        is_later: bool,
    },
    Unrelated,
}

/// Locks the directory and fails if it is outdated.
pub(super) fn check_at_start(config: &Config, directory: &Directory) -> Result<(), StartError> {
    match judge(config, directory)? {
        Verdict::Outdated(why) => {
            directory.abandon(&why)?;
            return directory.refuse_abandoned();
        }
        Verdict::Contested(url) => return Err(contested(config, &url)),
        Verdict::Unknown if config.takes_over => tracing::warn!(
            "data-dir" = %config.data_dir.display(),
            remedy = "nothing, unless etcd has served since; then stop this member, and give it the --data-dir that etcd \
                      used last",
            "there is nothing to take over: an earlier take-over has converted this directory, and no other member \
             confirms yet that it is current"
        ),
        Verdict::Unknown | Verdict::Current => {}
    }
    Ok(())
}

/// Predicts [`check_at_start`], and changes nothing. Beside a running etcd, it also protects a single member.
pub(super) fn predict(config: &Config, directory: &Directory) -> Result<(), StartError> {
    let tls = config.peer_tls.as_ref().map(PeerTls::open).transpose()?;
    let own: Vec<_> = config.advertise_peer.iter().map(ToString::to_string).collect();
    let runs_etcd = async |url: &String| {
        let dialer = Dialer::repeating(config, tls.as_deref());
        matches!(dialer.ask(url).await, Ok(Answer::OtherProgram)) && EtcdPeer { dialer, url }.listing().await.is_ok()
    };
    let runtime = runtime()?;
    let why = match own.iter().find(|url| runtime.block_on(runs_etcd(url))) {
        Some(url) => format!("etcd runs at this member's peer URL {url}"),
        None => match judge(config, directory)? {
            Verdict::Outdated(why) => why,
            Verdict::Contested(url) => return Err(contested(config, &url)),
            Verdict::Current | Verdict::Unknown => return Ok(()),
        },
    };
    Err(StartError::new(
        format!("{} is left from an earlier take-over, and {why}", config.data_dir.display()),
        "give the --data-dir that etcd uses now, or check with --from-etcd",
    ))
}

fn contested(config: &Config, url: &str) -> StartError {
    let dir = config.data_dir.display();
    StartError::new(
        format!("{url} has other data of etcd, with later revisions than the take-over of {dir} has found"),
        "if the cluster has gone back to etcd since, give the --data-dir that etcd used last; if that member has missed a \
         restore, stop it, and start this one again",
    )
}

fn judge(config: &Config, directory: &Directory) -> Result<Verdict, StartError> {
    // The start explains a log that is missing or damaged.
    let Ok(Some(identity)) = Wal::identity_on_disk(&*directory.disk, &directory.wal_dir) else {
        return Ok(Verdict::Current);
    };
    if config.force_new_cluster {
        return Ok(Verdict::Current);
    }
    let tls = config.peer_tls.as_ref().map(PeerTls::open).transpose()?;
    let me = Me {
        identity,
        origin: directory.origin()?,
        urls: config.advertise_peer.iter().map(ToString::to_string).collect(),
        dialer: Dialer::repeating(config, tls.as_deref()),
    };
    let peers = Notes::in_dir(directory.member()).sources(config);
    let Some(rivals) = runtime()?.block_on(me.rivals(&peers)) else { return Ok(Verdict::Current) };
    if rivals.is_empty() {
        return Ok(Verdict::Unknown);
    }
    // Only now, because this opens the state. An old etcd may run at the URL of a learner, or of a member that has not joined.
    let voters = voters(directory).unwrap_or_default();
    let rival_of = |voter: &MemberInfo| rivals.iter().find(|it| it.id == voter.id || voter.peer_urls.contains(it.url));
    let rivals: Vec<_> = voters.iter().filter_map(rival_of).collect();
    let with_etcd: Vec<_> = rivals.iter().filter(|rival| rival.has_etcd).map(|rival| rival.url.as_str()).collect();
    Ok(match rivals.iter().find(|rival| rival.is_later) {
        _ if 2 * with_etcd.len() > voters.len() => {
            Verdict::Outdated(format!("its cluster had gone back to etcd at {}", with_etcd.join(" and ")))
        }
        Some(later) => Verdict::Contested(later.url.clone()),
        None => Verdict::Unknown,
    })
}

/// The voters in the state, which stays unchanged. `None` if it cannot be read, which the start then deals with.
fn voters(directory: &Directory) -> Option<Vec<MemberInfo>> {
    let members = membership_of(&directory.row_of_state(MEMBERSHIP)?).ok()?.members;
    Some(members.into_iter().filter(|member| member.has_vote).collect())
}

struct Me<'a> {
    identity: Identity,
    origin: Option<Origin>,
    urls: Vec<String>,
    dialer: Dialer<'a>,
}

/// See [`Peer::Rival`].
struct Rival<'a> {
    id: u64,
    url: &'a String,
    has_etcd: bool,
    is_later: bool,
}

impl Me<'_> {
    /// The rivals among `peers`. Returns `None` as soon as a member of this take-over answers.
    async fn rivals<'a>(&self, peers: &'a [(u64, String)]) -> Option<Vec<Rival<'a>>> {
        let mut answers: FuturesUnordered<_> =
            peers.iter().map(async |(id, url)| (*id, url, self.identify(url).await)).collect();
        let mut rivals = Vec::new();
        while let Some((id, url, peer)) = answers.next().await {
            match peer {
                Peer::OfThisTakeOver => return None,
                Peer::Rival { has_etcd, is_later } => rivals.push(Rival { id, url, has_etcd, is_later }),
                Peer::Unrelated => {}
            }
        }
        Some(rivals)
    }

    async fn identify(&self, url: &str) -> Peer {
        let dialer = self.dialer;
        let is_own = |cluster_id| cluster_id == self.identity.cluster_id;
        // The way back by snapshot gives the cluster a new id.
        let has_me = |urls: &Vec<String>| urls.iter().any(|url| self.urls.contains(url));
        // A take-over of restored directories replaces the lower half of the id that the cluster had before the restore.
        let is_earlier = |cluster_id: u64| !is_own(cluster_id) && cluster_id >> 32 == self.identity.cluster_id >> 32;
        let is_later = |revision: Option<i64>| self.origin.is_some_and(|own| revision > Some(own.revision));
        // A replica is easily left running when the voters go back, so it proves nothing.
        let is_voter_there = |member: &pb::Member| !member.is_learner && member.peer_ur_ls.iter().any(|it| it == url);
        match dialer.ask(url).await {
            Ok(Answer::Finished(cluster)) => match dialer.origin(url).await.zip(self.origin) {
                Some((theirs, own)) if theirs.id != own.id => {
                    let knows_me =
                        is_own(cluster.cluster_id) || cluster.members.iter().any(|it| has_me(&it.peer_ur_ls));
                    Peer::Rival {
                        has_etcd: false,
                        is_later: knows_me && theirs.id > own.id && is_later(Some(theirs.revision)),
                    }
                }
                _ if is_own(cluster.cluster_id) && cluster.members.iter().any(is_voter_there) => Peer::OfThisTakeOver,
                _ => Peer::Unrelated,
            },
            // It may be about to fetch this member's state.
            Ok(Answer::TakingOver(status)) if status.pledge == Some(self.identity.member_id) => Peer::OfThisTakeOver,
            Ok(Answer::TakingOver(status)) if is_earlier(status.cluster_id) => Peer::Unrelated,
            Ok(Answer::TakingOver(status)) if is_own(status.cluster_id) || status.voters.values().any(has_me) => {
                let revision = status.presence.sample.map(|sample| sample.revision);
                Peer::Rival { has_etcd: false, is_later: is_later(revision) }
            }
            Ok(Answer::OtherProgram) => {
                let etcd = EtcdPeer { dialer, url };
                let Ok(listing) = etcd.listing().await else { return Peer::Unrelated };
                if !is_own(listing.cluster_id) && !has_me(&listing.started_urls) {
                    return Peer::Unrelated;
                }
                let is_later = match self.origin {
                    Some(own) => !is_earlier(listing.cluster_id) && etcd.has_reached(own.revision + 1).await,
                    None => false,
                };
                Peer::Rival { has_etcd: true, is_later }
            }
            Ok(Answer::TakingOver(_) | Answer::BehindProxy) | Err(_) => Peer::Unrelated,
        }
    }
}
