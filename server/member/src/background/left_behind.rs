//! Notices that the voters were restored from a snapshot without this replica. The restored cluster has never heard of
//! it, so nobody tells it that it was removed, and it would serve the undone history for ever. The module
//! `peer_monitor` calls [`check`] while a replica has no leader.

use std::time::Duration;

use daymark_api::etcdserverpb as pb;
use daymark_raft::Handle;
use daymark_state::published::Published;
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::bootstrap::cluster_mismatch::is_serving;
use crate::peers::tls::PeerTls;
use crate::peers::{PeerReply, PeerRequest, ask, ask_member};

/// What runs at the peer URLs of a voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Found {
    /// Nothing that answers, or a cluster that has never served.
    Nothing,
    /// This replica's cluster.
    Own,
    /// A cluster without this replica.
    Other,
}

/// Asks what runs where the voters were. Returns why this replica has to stop, if it has to.
pub async fn check(published: &Published, raft: &Handle, tls: Option<&PeerTls>, patience: Duration) -> Option<String> {
    let (voters, members) = (raft.status().voters.clone(), published.known_members());
    let voters: Vec<_> = members.iter().filter(|member| voters.contains(&member.id)).collect();
    let found = join_all(voters.iter().map(|voter| find(published, raft, voter, tls, patience))).await;
    let (voter, _) = voters.iter().zip(&found).find(|(_, found)| **found == Found::Other)?;
    is_left_behind(&found).then(|| {
        format!(
            "a cluster without this replica now serves at {}. If the voters have lost their data, this may be the last \
             copy: keep it; --force-new-cluster makes a cluster of it. If they were restored, move this data \
             directory aside, and add the replica again with `daymark member add --replica`",
            voter.peer_ur_ls.join(",")
        )
    })
}

/// One voter that was started with wrong flags is not enough, as long as another one is still there.
fn is_left_behind(found: &[Found]) -> bool {
    let others = found.iter().filter(|found| **found == Found::Other).count();
    2 * others > found.len() || others > 0 && !found.contains(&Found::Own)
}

async fn find(
    published: &Published,
    raft: &Handle,
    voter: &pb::Member,
    tls: Option<&PeerTls>,
    patience: Duration,
) -> Found {
    let answers = join_all(voter.peer_ur_ls.iter().map(|url| ask::ask(url, tls, patience))).await;
    let is_own = |cluster_id| cluster_id == published.cluster_id;
    let Some(cluster) = answers.into_iter().flatten().max_by_key(|cluster| is_own(cluster.cluster_id)) else {
        return Found::Nothing;
    };
    if !is_own(cluster.cluster_id) {
        return if is_serving(&cluster) { Found::Other } else { Found::Nothing };
    }
    if cluster.members.iter().any(|member| member.id == published.member_id) {
        return Found::Own;
    }
    // Two restores of one snapshot give the same cluster id. But the voter may also be behind.
    let question = PeerRequest::HasMember { id: published.member_id };
    match ask_member(raft, voter.id, &question, Instant::now() + patience).await {
        Ok(PeerReply::HasMember(false)) => Found::Other,
        _ => Found::Own,
    }
}

#[cfg(test)]
mod tests {
    use super::Found::{Nothing, Other, Own};
    use super::*;

    #[test]
    fn a_replica_stops_only_if_its_cluster_has_made_way() {
        for found in [[Other, Other, Own], [Other, Nothing, Nothing]] {
            assert!(is_left_behind(&found), "{found:?}");
        }
        for found in [[Other, Own, Nothing], [Nothing; 3], [Own; 3]] {
            assert!(!is_left_behind(&found), "{found:?}");
        }
    }
}
