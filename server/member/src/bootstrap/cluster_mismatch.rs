//! Builds the messages that tell an operator why members have ended up in different clusters. Usually the members had
//! different `--initial-*` flags, or were restored from different snapshots. Both the flags and the snapshot determine
//! the cluster id.
//!
//! A member asks its peers for their cluster ids at startup, and later in the background. The member calls these
//! functions when a peer reports another id. The functions compare two [`ClusterInfo`]s and return the likely cause and
//! the remedy. In the parameters, `ours` is the cluster of the local member and `theirs` is that of the peer.

use daymark_api::etcdserverpb as pb;
use daymark_core::text::shell_word;

use super::start_error::StartError;

/// The id and the members of a cluster. A member sends them to any peer that asks, even to a peer from another cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterInfo {
    pub cluster_id: u64,
    pub members: Vec<pb::Member>,
    /// The ids of those members that are replicas.
    pub replicas: Vec<u64>,
    /// The ids of the members that were removed from the cluster.
    pub removed: Vec<u64>,
}

impl ClusterInfo {
    /// The replica with exactly these peer URLs. It joins whichever other members its `--initial-cluster` names.
    pub fn replica_at(&self, peer_urls: &[String]) -> Option<&pb::Member> {
        let is_it = |member: &&pb::Member| sorted(&member.peer_ur_ls) == sorted(peer_urls);
        self.members.iter().filter(|member| self.replicas.contains(&member.id)).find(is_it)
    }

    /// The members that the `--initial-cluster` of a joining member stands for, given the peer URLs in that flag. It
    /// may leave replicas out, so that they can come and go without a change of anybody's settings.
    pub fn to_be_named(&self, named: &[String]) -> Vec<pb::Member> {
        let is_named = |member: &pb::Member| member.peer_ur_ls.iter().any(|url| named.contains(url));
        self.members.iter().filter(|member| !self.replicas.contains(&member.id) || is_named(member)).cloned().collect()
    }
}

/// The local member, as its flags describe it.
#[derive(Clone, Debug)]
pub struct LocalMember {
    pub name: String,
    pub peer_urls: Vec<String>,
    /// The path of the data directory, for messages.
    pub data_dir: String,
}

/// Whether `cluster` has formed and serves clients. The function looks for client URLs, because members publish them
/// only after the cluster has formed.
pub fn is_serving(cluster: &ClusterInfo) -> bool {
    cluster.members.iter().any(|member| !member.client_ur_ls.is_empty())
}

/// Returns the error that stops the new member `me` from creating the cluster `ours`. The cause is that the peer at
/// `url` already belongs to the running cluster `theirs`. The remedy says how to join `theirs` instead.
pub fn refuse(ours: &ClusterInfo, theirs: &ClusterInfo, url: &str, me: &LocalMember) -> StartError {
    let cause = format!(
        "the cluster runs already: {url} belongs to cluster {:x}, and the --initial flags would found another one ({})",
        theirs.cluster_id,
        difference(ours, theirs)
    );
    StartError::new(cause, format!("{}; for a cluster of its own, correct --initial-cluster", join(theirs, me)))
}

/// Returns `(cause, remedy)` for a peer that belongs to another cluster. `them` is the name or URL by which the two
/// texts refer to the peer.
pub fn explain(ours: &ClusterInfo, theirs: &ClusterInfo, them: &str, me: &LocalMember) -> (String, String) {
    let remedy = match (is_serving(ours), is_serving(theirs)) {
        (false, true) => format!("stop this member, remove its data directory {}, and {}", me.data_dir, join(theirs, me)),
        (true, false) => format!(
            "stop {them}, remove its data directory, and start it with --initial-cluster-state=existing --initial-cluster={}",
            shell_word(flag(&ours.members, &me.name))
        ),
        (false, false) => "stop the member whose flags are wrong, remove its data directory, and start it with the same \
                           --initial-cluster and --initial-cluster-token as the others; where members are restored from a \
                           snapshot, restore all of them from the same file"
            .into(),
        (true, true) => "both clusters serve: correct the peer URL with `daymark member update`; if one was restored from a \
                         snapshot, restore all of its members from the same file"
            .into(),
    };
    (format!("{them} belongs to another cluster: {}", difference(ours, theirs)), remedy)
}

/// Describes why the two clusters have different ids: either their `--initial-*` flags or their snapshots differed. The
/// function infers the cause from the ids and the member lists.
pub fn difference(ours: &ClusterInfo, theirs: &ClusterInfo) -> String {
    // The upper half of a cluster id comes from the flags. A restore replaces the lower half.
    if ours.cluster_id >> 32 == theirs.cluster_id >> 32 {
        return "one of them was restored from a snapshot, and the other one was not, or from another file".into();
    }
    if theirs.members.is_empty() {
        return "--initial-cluster or --initial-cluster-token differs".into();
    }
    let [here, there] = [(ours, theirs), (theirs, ours)].map(|(one, other)| only_in(one, other));
    match (here.is_empty(), there.is_empty()) {
        (true, true) if is_serving(theirs) || is_serving(ours) => {
            "the members are the same: --initial-cluster-token differs, or --initial-cluster-state=existing was forgotten".into()
        }
        (true, true) => "--initial-cluster is the same, and --initial-cluster-token differs".into(),
        (false, true) => format!("only here --initial-cluster has {here}"),
        (true, false) => format!("{there} is missing in --initial-cluster here"),
        (false, false) => format!("--initial-cluster has {here} here, and {there} there"),
    }
}

/// Describes how the members in the `--initial-*` flags (`flags`) differ from those in the Raft log (`log`). A member
/// ignores these flags after its first start. If the flags have changed, the member logs a warning with this text.
pub fn ignored(flags: &ClusterInfo, log: &ClusterInfo) -> String {
    let (named, known) = (only_in(flags, log), only_in(log, flags));
    match (named.is_empty(), known.is_empty()) {
        (true, true) => "--initial-cluster-token is not what it was, or this member was added later".into(),
        (true, false) => format!("--initial-cluster does not name {known}, which takes part"),
        (false, true) => format!("--initial-cluster names {named}, which does not take part"),
        (false, false) => format!("--initial-cluster names {named}, and the cluster has {known}"),
    }
}

/// Returns the instructions for `me` to join the running cluster `theirs`.
fn join(theirs: &ClusterInfo, me: &LocalMember) -> String {
    let LocalMember { name, peer_urls, .. } = me;
    let is_me = |member: &pb::Member| sorted(&member.peer_ur_ls) == sorted(peer_urls);
    match theirs.members.iter().find(|member| is_me(member)) {
        Some(me) if me.client_ur_ls.is_empty() => {
            let members = shell_word(flag(&theirs.members, name));
            format!("start it with --initial-cluster-state=existing --initial-cluster={members}")
        }
        Some(me) => format!(
            "give it back the data directory with which it has served there, or remove it from the cluster (`daymark member remove \
             {:x}`), add it again and start it with the flags that the answer shows",
            me.id
        ),
        None => format!(
            "add it with `daymark member add {} --peer-urls={}` and start it with the flags that the answer shows",
            shell_word(name),
            shell_word(peer_urls.join(","))
        ),
    }
}

/// Lists the members of `one` whose peer URLs `other` does not have, in the format of `--initial-cluster`.
fn only_in(one: &ClusterInfo, other: &ClusterInfo) -> String {
    let is_there = |member: &pb::Member| {
        let urls = sorted(&member.peer_ur_ls);
        other.members.iter().any(|other| sorted(&other.peer_ur_ls) == urls)
    };
    let missing: Vec<_> = one.members.iter().filter(|member| !is_there(member)).cloned().collect();
    flag(&missing, "")
}

/// Formats `members` as the value of `--initial-cluster`. A member that was added but has not started has no name yet,
/// and is called `unnamed`.
fn flag(members: &[pb::Member], unnamed: &str) -> String {
    let urls = members.iter().flat_map(|member| {
        let name = if member.name.is_empty() { unnamed } else { &member.name };
        member.peer_ur_ls.iter().map(move |url| if name.is_empty() { url.clone() } else { format!("{name}={url}") })
    });
    urls.collect::<Vec<_>>().join(",")
}

/// Returns a sorted copy of `urls`, so that two lists can be compared.
pub fn sorted(urls: &[String]) -> Vec<String> {
    let mut urls = urls.to_vec();
    urls.sort();
    urls
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members by name and port. With `runs`, the first one has served.
    fn cluster(cluster_id: u64, members: &[(&str, u32)], runs: bool) -> ClusterInfo {
        let member = |(name, port): &(&str, u32)| pb::Member {
            name: (*name).into(),
            peer_ur_ls: vec![format!("http://h:{port}")],
            ..Default::default()
        };
        let mut members: Vec<_> = members.iter().map(member).collect();
        if runs {
            members[0].client_ur_ls = vec!["http://c".into()];
        }
        ClusterInfo { cluster_id, members, ..Default::default() }
    }

    fn c() -> LocalMember {
        LocalMember { name: "c".into(), peer_urls: vec!["http://h:3".into()], data_dir: "/d".into() }
    }

    const FOUNDERS: [(&str, u32); 3] = [("a", 1), ("b", 2), ("c", 3)];

    #[test]
    fn what_differs_is_named() {
        let ours = cluster(1 << 40, &FOUNDERS, false);
        for (members, runs, words) in [
            (
                &[("a", 1), ("b", 9), ("c", 3)][..],
                false,
                "--initial-cluster has b=http://h:2 here, and b=http://h:9 there",
            ),
            (&FOUNDERS[..2], false, "only here --initial-cluster has c=http://h:3"),
            (&[("a", 1), ("b", 2), ("c", 3), ("d", 4)], false, "d=http://h:4 is missing in --initial-cluster here"),
            (&FOUNDERS, false, "--initial-cluster is the same, and --initial-cluster-token differs"),
            (&FOUNDERS, true, "--initial-cluster-state=existing was forgotten"),
            (&[], false, "--initial-cluster or --initial-cluster-token differs"),
        ] {
            let told = difference(&ours, &cluster(2 << 40, members, runs));
            assert!(told.ends_with(words), "{members:?}: {told}");
        }
        let restored = cluster((1 << 40) + 7, &FOUNDERS, true);
        assert!(difference(&ours, &restored).contains("restored from a snapshot"));
    }

    #[test]
    fn flags_without_effect_are_named() {
        let log = cluster(1 << 40, &FOUNDERS, false);
        for (members, words) in [
            (&FOUNDERS[..], "--initial-cluster-token is not what it was"),
            (&FOUNDERS[..2], "does not name c=http://h:3"),
            (&[("a", 1), ("b", 2), ("c", 9)], "names c=http://h:9, and the cluster has c=http://h:3"),
        ] {
            let told = ignored(&cluster(2 << 40, members, false), &log);
            assert!(told.contains(words), "{told}");
        }
    }

    #[test]
    fn the_way_out_is_told_to_both_sides() {
        let wrong = cluster(1 << 40, &[("a", 1), ("b", 9), ("c", 3)], false);
        let right = cluster(2 << 40, &FOUNDERS, true);
        let all = "--initial-cluster-state=existing --initial-cluster=a=http://h:1,b=http://h:2,c=http://h:3";
        let (cause, remedy) = explain(&wrong, &right, "a", &c());
        assert!(cause.starts_with("a belongs to another cluster: --initial-cluster has b=http://h:9 here"), "{cause}");
        assert_eq!(remedy, format!("stop this member, remove its data directory /d, and start it with {all}"));
        let a = LocalMember { name: "a".into(), ..c() };
        let (_, remedy) = explain(&right, &wrong, "c", &a);
        assert_eq!(remedy, format!("stop c, remove its data directory, and start it with {all}"));
        let (_, remedy) = explain(&wrong, &cluster(2 << 40, &FOUNDERS, false), "a", &c());
        assert!(remedy.contains("the same --initial-cluster and --initial-cluster-token"), "{remedy}");
        let (_, remedy) = explain(&right, &cluster(1 << 40, &[("x", 7)], true), "c", &a);
        assert!(remedy.contains("member update"), "{remedy}");
    }

    #[test]
    fn a_founder_of_a_running_cluster_is_told_how_to_join() {
        let ours = cluster(1 << 40, &FOUNDERS, false);
        // It was added, so it has no name before it starts.
        let added = cluster(2 << 40, &[("a", 1), ("b", 2), ("", 3)], true);
        let error = refuse(&ours, &added, "http://h:1", &c());
        assert!(
            error.cause.starts_with("the cluster runs already: http://h:1 belongs to cluster 20000000000"),
            "{error}"
        );
        let all = "--initial-cluster=a=http://h:1,b=http://h:2,c=http://h:3;";
        assert!(
            error.remedy.starts_with("start it with --initial-cluster-state=existing") && error.remedy.contains(all)
        );
        let error = refuse(&ours, &cluster(2 << 40, &FOUNDERS[..2], true), "http://h:1", &c());
        assert!(error.remedy.starts_with("add it with `daymark member add c --peer-urls=http://h:3`"), "{error}");
        let a = LocalMember { name: "a".into(), peer_urls: vec!["http://h:1".into()], ..c() };
        let error = refuse(&ours, &added, "http://h:2", &a);
        assert!(error.remedy.starts_with("give it back the data directory"), "{error}");
    }
}
