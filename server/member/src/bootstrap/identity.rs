//! Determines the identity of a starting member, that is, its cluster id and member id. Also decides how the member's
//! Raft node starts: by founding a cluster, by joining one, or from an existing log.
//!
//! The main function is [`bootstrap`]. A member that has started before reads its identity from its write-ahead log,
//! and ignores its `--initial-*` flags. A founder, one of the initial members of a new cluster, derives its identity
//! from these flags. A member that was added to a running cluster asks its peers for its identity. If the flags do not
//! name the founders, *discovery* finds them through DNS records or a discovery service.
//!
//! A starting member calls [`discover`] and [`bootstrap`] before it opens the log. Afterwards it calls
//! [`discover_again`] and [`join_again`], which complete an interrupted first start. The caller passes in all network
//! access as functions.

use std::collections::BTreeSet;
use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use daymark_api::etcdserverpb as pb;
use daymark_core::command::FounderName;
use daymark_core::values::{Founders, Url};
use daymark_etcd_files::log_files;
use daymark_raft::{Bootstrap, MemberInfo};
use daymark_storage::disk::Disk;
use daymark_storage::snapshot;
use daymark_storage::wal::{Identity, Recovered, Wal};

use super::cluster_mismatch::{self, ClusterInfo, LocalMember, sorted};
use super::etcd_files::EtcdFiles;
use super::ids::{derive_identity, derive_member_id, restored_identity};
use super::pairing::Pairing;
use super::start_error::{REPLACE, StartError};
use crate::config::Config;
use crate::config::discovery::Discovery;

/// The directory inside `<data-dir>/member` in which `daymark snapshot restore` creates the member's database. The
/// command renames the directory when the database is complete.
pub const RESTORING_DIR: &str = "db.restoring";

/// The result of [`bootstrap`]: what a member knows about itself and its cluster before Raft starts.
#[derive(Debug)]
pub struct Bootstrapped {
    /// The cluster id and the member id.
    pub identity: Identity,
    /// How Raft starts if the log turns out to be empty: as a founder, or by joining a cluster.
    pub raft: Bootstrap,
    /// The members as far as they are known before the log is read.
    pub members: Vec<pb::Member>,
}

/// A function that asks the given peer URLs for their cluster's id and members. It returns the first answer, or `None`
/// if no peer answers. If the second argument is `Some(n)`, it retries for a while until the answer lists `n` members.
pub type AskCluster<'a> = &'a mut dyn FnMut(&[String], Option<usize>) -> Option<ClusterInfo>;

/// A function that asks all of the given peer URLs for their cluster, and returns each answer with its URL. The second
/// argument is the cluster id that this member has derived from its own flags. If a peer names another id and no answer
/// shows a running cluster, the function asks again for a few seconds.
pub type AskFounders<'a> = &'a mut dyn FnMut(&[String], u64) -> Vec<(String, ClusterInfo)>;

/// A function that replaces the host names in peer URLs by IP addresses and sorts the URLs. It may block for a long
/// time.
pub type Resolve<'a> = &'a mut dyn FnMut(&[String]) -> Result<Vec<String>, String>;

/// A function that runs discovery for the given member and returns the founders of its new cluster. With a discovery
/// service, the function registers the member and waits for the other founders.
pub type FindFounders = fn(&Discovery, &MemberInfo) -> Result<Founders, StartError>;

/// Runs discovery for a new member, and returns a copy of `config` with the founders in `initial_cluster`. Returns
/// `None` if discovery is not configured or the member has started before. If the data directory is unusable or its log
/// is lost, the call fails before it registers the member with a discovery service.
pub fn discover(
    config: &Config,
    disk: &dyn Disk,
    wal_dir: &Path,
    find_founders: FindFounders,
) -> Result<Option<Config>, StartError> {
    let Some(discovery) = &config.discovery else { return Ok(None) };
    if Wal::identity_on_disk(disk, wal_dir)?.is_some() {
        return Ok(None);
    }
    refuse_lost_log(config, disk, wal_dir)?;
    refuse_unusable(disk, &config.data_dir)?;
    // A discovery service serves only new clusters. DNS records may also name a running one.
    if !config.cluster_is_new && matches!(discovery, Discovery::Service(_)) {
        return Err(StartError::new(
            "discovery URL should not be set when joining existing initial cluster",
            "name the members in --initial-cluster instead of --discovery-endpoints, as `daymark member add` shows it",
        ));
    }
    with_founders(config, discovery, find_founders).map(Some)
}

/// Repeats discovery if the first start created the log but stopped before it wrote an entry or a vote. In that case
/// the founders are not recorded anywhere. In all other cases, returns `start`, the result of `bootstrap`, unchanged.
/// `recovered` is what the log contains.
pub fn discover_again(
    start: Bootstrapped,
    config: &Config,
    recovered: &Recovered,
    find_founders: FindFounders,
) -> Result<Bootstrapped, StartError> {
    match &config.discovery {
        // A member that was added gets everything from the others.
        Some(discovery) if log_is_empty(recovered) && recovered.vote.is_none() && config.cluster_is_new => {
            let config = with_founders(config, discovery, find_founders)?;
            Ok(restarted(&config, &founders(&config), start.identity))
        }
        Some(_) => {
            tracing::info!("discovery is skipped: this member has been bootstrapped");
            Ok(start)
        }
        None => Ok(start),
    }
}

/// If this member is joining a running cluster and restarts with an empty log, asks the cluster for its member list
/// again and returns `start` with that list. In all other cases, returns `start` unchanged. Fails if this member was
/// removed meanwhile.
pub fn join_again(
    start: Bootstrapped,
    config: &Config,
    recovered: &Recovered,
    ask: AskCluster<'_>,
) -> Result<Bootstrapped, StartError> {
    let Identity { cluster_id, member_id } = start.identity;
    // The vote does not count: a member votes for the leader that sends it the first snapshot.
    if config.cluster_is_new || !log_is_empty(recovered) || !start.members.is_empty() {
        return Ok(start);
    }
    match ask(&other_peer_urls(config), None).filter(|cluster| cluster.cluster_id == cluster_id) {
        Some(cluster) if cluster.removed.contains(&member_id) => Err(removed(member_id)),
        Some(cluster) => Ok(Bootstrapped { members: cluster.members, ..start }),
        None => Ok(start),
    }
}

/// Returns the error for a member that was removed from its cluster.
pub fn removed(member_id: u64) -> StartError {
    let error = StartError::new(
        format!("the member has been permanently removed from the cluster: its id {member_id:x} never comes back"),
        "to take part again, delete its data directory, add it with `daymark member add` and start it with \
         --initial-cluster-state=existing",
    );
    StartError { kind: daymark_core::failure::Cause::Removed, ..error }
}

fn log_is_empty(recovered: &Recovered) -> bool {
    recovered.last.is_none() && recovered.released.is_none()
}

fn with_founders(config: &Config, discovery: &Discovery, find_founders: FindFounders) -> Result<Config, StartError> {
    // Before discovery, a member knows only itself.
    let me = founders(config).swap_remove(0);
    Ok(Config { initial_cluster: find_founders(discovery, &me)?, discovery: None, ..config.clone() })
}

/// Determines the identity of this member, and how its Raft node starts.
///
/// If there is a log in `wal_dir`, the identity comes from there. Otherwise the function checks the flags and asks the
/// peers: with `ask` if the member joins an existing cluster, and with `ask_founders` if the cluster is new. The
/// function fails if the flags contradict a running cluster, if this member has run before and has lost its data, or if
/// there is a second log with another identity (see [`refuse_second_log`]). The function writes nothing.
/// It also fails if the log does not belong to the state (see [`Pairing`]).
pub fn bootstrap(
    config: &Config,
    disk: &dyn Disk,
    wal_dir: &Path,
    ask: AskCluster<'_>,
    ask_founders: AskFounders<'_>,
    resolve: Resolve<'_>,
) -> Result<Bootstrapped, StartError> {
    let founders = founders(config);
    if let Some(identity) = Wal::identity_on_disk(disk, wal_dir)? {
        refuse_second_log(config, disk, identity)?;
        Pairing::new(disk, &config.data_dir, wal_dir).check(identity)?;
        return Ok(restarted(config, &founders, identity));
    }
    refuse_lost_log(config, disk, wal_dir)?;
    let me = check_founders(config, &founders, resolve)?;
    let others = other_peer_urls(config);
    if !config.cluster_is_new {
        return join(config, &founders, me, ask(&others, Some(founders.len())), resolve);
    }
    let (identity, members) = (derive_identity(&founders, me), members(&founders));
    let answers = if others.is_empty() { Vec::new() } else { ask_founders(&others, identity.cluster_id) };
    if answers.iter().any(|(_, cluster)| has_started(cluster, me)) {
        return Err(StartError::new(
            format!("member {me:x} has already been bootstrapped"),
            "its cluster runs and this data directory is empty: remove the member from the cluster, add it again and start it \
             with --initial-cluster-state=existing, or give it its own data directory back",
        ));
    }
    let ours = ClusterInfo { cluster_id: identity.cluster_id, members: members.clone(), ..Default::default() };
    for (url, theirs) in answers.iter().filter(|(_, theirs)| theirs.cluster_id != ours.cluster_id) {
        // Member ids depend on the cluster token, so a shared id shows the same token. A cluster with another token is
        // no reason to fail, because the operator may be replacing it by a new one, member by member.
        let has_our_token = theirs.members.iter().any(|them| ours.members.iter().any(|one| one.id == them.id));
        if has_our_token && cluster_mismatch::is_serving(theirs) {
            return Err(cluster_mismatch::refuse(&ours, theirs, url, &local_member(config)));
        }
        // Only warn: the peer may be the one with wrong flags, and a majority of the founders may still agree with us.
        let (error, remedy) = cluster_mismatch::explain(&ours, theirs, url, &local_member(config));
        tracing::warn!(error, remedy, "a peer was started with other --initial flags");
    }
    Ok(Bootstrapped { identity, raft: Bootstrap::New { members: founders }, members })
}

/// Returns the name, peer URLs and data directory of this member, for messages about mismatched clusters.
pub fn local_member(config: &Config) -> LocalMember {
    let data_dir = config.data_dir.display().to_string();
    LocalMember { name: config.name.clone(), peer_urls: texts(&config.advertise_peer), data_dir }
}

/// Returns the path and the identity of the log inside the data directory, if there is one although `--wal-dir` is set.
/// Remains of a log that cannot be read do not count, because the member does not need them.
fn inner_log(config: &Config, disk: &dyn Disk) -> Option<(PathBuf, Identity)> {
    let dir = config.wal_dir.as_ref().map(|_| config.data_dir.join("member").join("wal"))?;
    let identity = Wal::identity_on_disk(disk, &dir).ok()??;
    Some((dir, identity))
}

/// Fails if the log in `--wal-dir`, which has `identity`, and a log inside the data directory belong to different
/// clusters or members. This happens after a restore without `--wal-dir`, which writes its new log into the data
/// directory. The member would otherwise apply the old log in `--wal-dir` to the restored state.
///
/// A second log with the same identity causes only a warning: it may be a copy that remains from moving the log. A
/// second restore of the same backup also has the same identity, and is left to [`Pairing::check`].
pub fn refuse_second_log(config: &Config, disk: &dyn Disk, identity: Identity) -> Result<(), StartError> {
    let (Some(wal_dir), Some((inner, of_inner))) = (&config.wal_dir, inner_log(config, disk)) else { return Ok(()) };
    // A link or a second mount may give one directory both paths.
    let inode = |dir: &Path| dir.metadata().ok().map(|found| (found.dev(), found.ino()));
    if inode(&inner).is_some_and(|of_inner| inode(wal_dir) == Some(of_inner)) {
        return Ok(());
    }
    let (wal_dir, inner) = (wal_dir.display(), inner.display());
    let error = format!("there are two logs: one in {wal_dir} (--wal-dir), and one in {inner}");
    let remedy = format!(
        "after a restore, the one in {inner} is right: start without --wal-dir, or move it there in place of the old \
         one; if it is only left over from earlier, remove it"
    );
    if of_inner != identity {
        return Err(StartError::new(format!("{error}, which belongs to another cluster or member"), remedy));
    }
    tracing::warn!(error, remedy, "the log inside the data directory is not used");
    Ok(())
}

/// Fails if the data directory has been used before, although `wal_dir` has no log. The log is created first, so it is
/// elsewhere or lost, together with votes and entries that this member has acknowledged.
fn refuse_lost_log(config: &Config, disk: &dyn Disk, wal_dir: &Path) -> Result<(), StartError> {
    if !log_files(disk, wal_dir)?.is_empty() {
        let (wal_dir, dir) = (wal_dir.display(), config.data_dir.display());
        return Err(StartError::new(
            format!("{wal_dir} holds a log of etcd, but etcd's database is not in {dir}/member/snap"),
            "check --data-dir and its mount; if the database is lost, replace the member or restore a snapshot; if \
             etcd's data is no longer needed, move its log away",
        ));
    }
    if let Some((inner, _)) = inner_log(config, disk) {
        let (wal_dir, inner) = (wal_dir.display(), inner.display());
        return Err(StartError::new(
            format!("the log is missing: there is none in {wal_dir} (--wal-dir), but one in {inner}"),
            "if --wal-dir is on a file system that is not mounted, mount it; else start without --wal-dir, or move \
             that log there",
        ));
    }
    let member = config.data_dir.join("member");
    if !snapshot::exists(disk, &member)? {
        return Ok(());
    }
    Err(StartError::new(
        format!("the log is missing: there is none in {}, but a state in {}", wal_dir.display(), member.display()),
        format!("give the log back if it is elsewhere (--wal-dir, a file system that is not mounted); else {REPLACE}"),
    ))
}

/// Fails if the data directory `dir` holds an unfinished restore or the data of etcd. Such a directory may have no log
/// that Daymark can read, so a member would mistake it for a new directory.
pub fn refuse_unusable(disk: &dyn Disk, dir: &Path) -> Result<(), StartError> {
    let member = dir.join("member");
    if disk.exists(&member.join(RESTORING_DIR))? {
        return Err(StartError::new(
            format!("{} holds a part of a state only: `daymark snapshot restore` has not ended", dir.display()),
            "if it still runs, wait for its end; else remove the directory, and that of --wal-dir if there is one, and restore \
             again",
        ));
    }
    EtcdFiles::find(disk, dir)?.refuse(dir)
}

/// Decides how Raft starts, from the recovered log and `--force-new-cluster`. Returns `new`, the choice of
/// [`bootstrap`], if the log has neither entries nor a vote.
pub fn raft_bootstrap(forces_new_cluster: bool, recovered: &Recovered, new: Bootstrap) -> Bootstrap {
    match Bootstrap::from_recovered(recovered, new) {
        Bootstrap::Restarted if forces_new_cluster => Bootstrap::ForceNewCluster,
        bootstrap => bootstrap,
    }
}

/// Checks the `--initial-*` flags. Returns the identity of this member and the list of all founders, both derived from
/// these flags. The function looks at no data directory and asks no peer. Restores and `daymark check` use it.
pub fn identity_by_flags(config: &Config, resolve: Resolve<'_>) -> Result<(Identity, Vec<MemberInfo>), StartError> {
    let founders = founders(config);
    let me = check_founders(config, &founders, resolve)?;
    Ok((derive_identity(&founders, me), founders))
}

/// Returns the start of a member whose log exists and has `identity`. The choice for Raft matters only if the log is
/// otherwise empty, which means that the first start was interrupted.
fn restarted(config: &Config, founders: &[MemberInfo], identity: Identity) -> Bootstrapped {
    // The flags do not name the others. If the log does not either, see `discover_again`.
    if config.discovery.is_some() {
        return Bootstrapped { identity, raft: Bootstrap::Joining, members: Vec::new() };
    }
    let by_flags = derive_identity(founders, identity.member_id);
    // A restore replaces the lower half of the cluster id, so only the upper half is compared.
    let is_founder = config.cluster_is_new
        && restored_identity(by_flags, identity.cluster_id as u32) == identity
        && founders.iter().any(|founder| founder.id == identity.member_id);
    // A restored cluster must not be founded again without its state.
    let raft = match (is_founder && by_flags == identity, lone_founder(config, founders, identity)) {
        (true, _) => Bootstrap::New { members: founders.to_vec() },
        (false, Some(me)) => Bootstrap::New { members: vec![me] },
        // One of several members: whatever its flags say now, the others send it the log.
        (false, None) => Bootstrap::Joining,
    };
    Bootstrapped { identity, raft, members: if is_founder { members(founders) } else { Vec::new() } }
}

/// Logs a warning if the `--initial-*` flags have changed since the first start, because the change has no effect.
/// `in_log` lists the members according to the Raft log.
pub fn warn_of_ignored_flags(config: &Config, identity: Identity, in_log: &[MemberInfo]) {
    // The flags of a member that joined, or that uses discovery, do not describe its cluster.
    if !config.cluster_is_new || config.discovery.is_some() {
        return;
    }
    let founders = founders(config);
    let by_flags = derive_identity(&founders, identity.member_id);
    // Without any flags a member names only itself. That is normal for a restart, and needs no warning.
    let names_others = founders.len() > 1 || in_log.len() < 2;
    if restored_identity(by_flags, identity.cluster_id as u32) == identity || !names_others {
        return;
    }
    let cluster = |infos: &[MemberInfo]| ClusterInfo { members: members(infos), ..Default::default() };
    let ignored = cluster_mismatch::ignored(&cluster(&founders), &cluster(in_log));
    let data_dir = config.data_dir.display();
    tracing::warn!(
        member = format!("{:x}", identity.member_id),
        cluster = format!("{:x}", identity.cluster_id),
        ignored,
        remedy = format!(
            "nothing, if the member serves; to found or join another cluster stop it and remove {data_dir} first"
        ),
        "the --initial flags differ from those this member was founded with: ignored"
    );
}

/// This member, if it founded its cluster alone; its peer URLs may have changed since. The flags cannot tell, because a
/// member without flags also names only itself. The cluster id can: it is derived from the ids of all founders.
fn lone_founder(config: &Config, founders: &[MemberInfo], identity: Identity) -> Option<MemberInfo> {
    let [named] = founders else { return None };
    let me = MemberInfo { id: identity.member_id, ..named.clone() };
    let is_alone = config.cluster_is_new && derive_identity(std::slice::from_ref(&me), me.id) == identity;
    is_alone.then_some(me)
}

/// Returns the start of a member that was added to the cluster `running`, which has assigned its id. `me` is the id
/// that the flags would give to this member; it only identifies the member in `founders`.
fn join(
    config: &Config,
    founders: &[MemberInfo],
    me: u64,
    running: Option<ClusterInfo>,
    resolve: Resolve<'_>,
) -> Result<Bootstrapped, StartError> {
    let cluster = running.ok_or_else(|| {
        StartError::new(
            "cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs",
            "name running members in --initial-cluster, and see that their peer URLs can be reached",
        )
    })?;
    let mismatch = |why: &dyn fmt::Display| {
        let running: Vec<_> =
            cluster.members.iter().map(|member| format!("{:x}={}", member.id, member.peer_ur_ls.join(","))).collect();
        StartError::new(
            format!(
                "error validating peerURLs {{ClusterID:{:x} Members:[{}]}}: {why}",
                cluster.cluster_id,
                running.join(" ")
            ),
            "add this member with `daymark member add` first, then start it with the --initial-cluster that the answer shows",
        )
    };
    let named = cluster.to_be_named(&founders.iter().flat_map(|founder| founder.peer_urls.clone()).collect::<Vec<_>>());
    let replica = cluster.replica_at(&texts(&config.advertise_peer));
    let me = match replica {
        Some(replica) => replica,
        None if named.len() != founders.len() => return Err(mismatch(&"member count is unequal")),
        None => match_members(me, &named, founders, resolve).map_err(|why| mismatch(&why))?,
    };
    if has_started(&cluster, me.id) {
        return Err(StartError::new(
            format!("member {:x} has started before, with another data directory", me.id),
            "give it its data directory back, or remove it from the cluster and add it again",
        ));
    }
    let learners = cluster.members.iter().filter(|member| member.is_learner).count() - cluster.replicas.len();
    if learners > config.learners_max && replica.is_none() {
        return Err(StartError::new("too many learner members in cluster", "raise --max-learners on this member"));
    }
    let identity = Identity { cluster_id: cluster.cluster_id, member_id: me.id };
    Ok(Bootstrapped { identity, raft: Bootstrap::Joining, members: cluster.members })
}

/// Pairs the members of a cluster with those that the flags name, by their peer URLs, and returns the one that is `me`.
/// Host names are resolved only where the texts differ: another member may be down, and its name unknown.
fn match_members<'a>(
    me: u64,
    members: &'a [pb::Member],
    founders: &[MemberInfo],
    resolve: Resolve<'_>,
) -> Result<&'a pb::Member, String> {
    let mut left: Vec<&MemberInfo> = founders.iter().collect();
    let (mut found, mut unclear) = (None, Vec::new());
    let mut pair = |member: &'a pb::Member, founder: &MemberInfo| {
        if founder.id == me {
            found = Some(member);
        }
    };
    for member in members {
        let urls = sorted(&member.peer_ur_ls);
        match left.iter().position(|founder| founder.peer_urls == urls) {
            Some(index) => pair(member, left.swap_remove(index)),
            None => unclear.push((member, urls)),
        }
    }
    for (member, urls) in unclear {
        let mut why = String::new();
        let is_same =
            |founder: &&MemberInfo| same_urls(&founder.peer_urls, &urls, resolve).map_err(|error| why = error).is_ok();
        match left.iter().position(is_same) {
            Some(index) => pair(member, left.swap_remove(index)),
            None => {
                let (id, urls) = (member.id, &member.peer_ur_ls);
                return Err(format!("PeerURLs: no match found for existing member ({id:x}, {urls:?}): {why}"));
            }
        }
    }
    found.ok_or_else(|| "this member is not among them".into())
}

/// Succeeds if two sorted lists of peer URLs lead to the same addresses. The error says how they differ.
fn same_urls(one: &[String], other: &[String], resolve: Resolve<'_>) -> Result<(), String> {
    if one == other {
        return Ok(());
    }
    if one.len() != other.len() {
        return Err(format!("len({one:?}) != len({other:?})"));
    }
    let (one, other) = (resolve(one)?, resolve(other)?);
    if one == other { Ok(()) } else { Err(format!("resolved urls: {one:?} != {other:?}")) }
}

/// Whether a member has started. It publishes its client URLs then. The name does not show it, because founders have
/// names before they start.
pub(crate) fn has_started(cluster: &ClusterInfo, id: u64) -> bool {
    cluster.members.iter().any(|member| member.id == id && !member.client_ur_ls.is_empty())
}

/// The members that `--initial-cluster` names.
pub(crate) fn founders(config: &Config) -> Vec<MemberInfo> {
    let founder = |(name, urls): &(String, Vec<Url>)| {
        let peer_urls = sorted(&texts(urls));
        MemberInfo {
            id: derive_member_id(&peer_urls, &config.cluster_token),
            name: name.clone(),
            peer_urls,
            client_urls: Vec::new(),
            is_learner: false,
            is_replica: false,
            has_vote: true,
        }
    };
    config.initial_cluster.iter().map(founder).collect()
}

/// Checks the flags as etcd does before a first start. Returns the id that they give to this member.
fn check_founders(config: &Config, founders: &[MemberInfo], resolve: Resolve<'_>) -> Result<u64, StartError> {
    let Some(me) = founders.iter().find(|founder| founder.name == config.name) else {
        return Err(StartError::new(
            format!("couldn't find local name {:?} in the initial cluster configuration", config.name),
            "name this member in --initial-cluster by its --name",
        ));
    };
    let advertised = sorted(&texts(&config.advertise_peer));
    if config.cluster_is_new
        && let Err(why) = same_urls(&me.peer_urls, &advertised, resolve)
    {
        let named = |urls: &[String]| urls.iter().map(|url| format!("{}={url}", me.name)).collect::<Vec<_>>().join(",");
        return Err(StartError::new(
            format!(
                "--initial-cluster has {} but --initial-advertise-peer-urls says {} ({why})",
                named(&me.peer_urls),
                named(&advertised)
            ),
            "give both the same peer URLs of this member",
        ));
    }
    let mut urls = BTreeSet::new();
    if !founders.iter().flat_map(|founder| &founder.peer_urls).all(|url| urls.insert(url)) {
        let cluster: Vec<_> = config
            .initial_cluster
            .iter()
            .flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")))
            .collect();
        return Err(StartError::new(
            format!("initial cluster {} has duplicate url", cluster.join(",")),
            "give each member of --initial-cluster peer URLs of its own",
        ));
    }
    Ok(me.id)
}

/// The sorted peer URLs of all other founders.
pub fn other_peer_urls(config: &Config) -> Vec<String> {
    let others = config.initial_cluster.iter().filter(|(name, _)| *name != config.name);
    sorted(&others.flat_map(|(_, urls)| texts(urls)).collect::<Vec<_>>())
}

/// Returns the ids and names of the founders other than `me`. The list is empty if this member is not creating a new
/// cluster. As in etcd, founders appear in the member list with their names even before they start. The caller
/// replicates the names through Raft, so that a member that joins later learns them, too.
pub fn names_of_others(raft: &Bootstrap, me: u64) -> Vec<FounderName> {
    let Bootstrap::New { members } = raft else { return Vec::new() };
    let others = members.iter().filter(|founder| founder.id != me);
    others.map(|founder| FounderName { id: founder.id, name: founder.name.clone() }).collect()
}

fn members(infos: &[MemberInfo]) -> Vec<pb::Member> {
    let member = |info: &MemberInfo| pb::Member {
        id: info.id,
        name: info.name.clone(),
        peer_ur_ls: info.peer_urls.clone(),
        ..Default::default()
    };
    infos.iter().map(member).collect()
}

/// Returns the member list to use until the replicated state has been read. `known` comes from the flags or from the
/// running cluster, and `in_log` from the Raft log. If a member is in both lists, its data comes from `in_log`.
/// Only its name comes from `known`, because the log has no names.
pub fn members_at_start(mut known: Vec<pb::Member>, in_log: &[MemberInfo]) -> Vec<pb::Member> {
    for member in members(in_log) {
        let name = known.iter().position(|known| known.id == member.id).map(|index| known.remove(index).name);
        known.push(pb::Member { name: name.unwrap_or_default(), ..member });
    }
    known
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::to_string).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use daymark_storage::LogId;
    use daymark_storage::sim_disk::SimDisk;
    use daymark_storage::wal::{Vote, WalOptions};

    use super::*;
    use crate::config::flags::{self, Parsed};
    use daymark_core::values::parse_founders;

    /// The ids that etcd 3.7 derives from the same flags.
    const ETCDS_CLUSTER: u64 = 0x73841b4a9097c907;
    const ETCDS_IDS: [(u64, u64); 3] = [(1, 0xddd67b312462fd7b), (2, 0x9e737febb6b99eee), (3, 0x628170c800dbcee)];
    const THREE: &str =
        "--initial-cluster m1=http://127.0.0.1:12380,m2=http://127.0.0.1:22380,m3=http://127.0.0.1:32380";

    fn config(line: &str) -> Config {
        match flags::parse(line.split_whitespace().map(str::to_owned)) {
            Ok(Parsed::Start(given)) => Config::from_given(&given).expect("well formed").0,
            other => panic!("{line}: {other:?}"),
        }
    }

    fn member(number: u64) -> String {
        format!("--name m{number} --initial-advertise-peer-urls http://127.0.0.1:{number}2380 {THREE}")
    }

    /// Bootstraps a member. The host name `etcd-N.etcd` stands for 10.0.0.N, and other names are unknown.
    fn start(line: &str, answer: Option<ClusterInfo>) -> Result<Bootstrapped, StartError> {
        let mut resolve = |urls: &[String]| match urls.iter().find(|url| url.contains("unknown")) {
            Some(url) => Err(format!("failed to resolve {url}")),
            None => Ok(urls.iter().map(|url| url.replace("etcd-", "10.0.0.").replace(".etcd:", ":")).collect()),
        };
        let config = config(line);
        let mut ask = |_: &[String], members: Option<usize>| {
            assert_eq!(members, Some(config.initial_cluster.len()), "the peers may not know the new member yet");
            answer.clone()
        };
        let mut ask_founders =
            |urls: &[String], _| -> Vec<_> { answer.iter().map(|answer| (urls[0].clone(), answer.clone())).collect() };
        bootstrap(&config, &SimDisk::new(1), "/no/log".as_ref(), &mut ask, &mut ask_founders, &mut resolve)
    }

    /// A running cluster of the first two, and perhaps of one more that was added.
    fn running(third: Option<pb::Member>) -> ClusterInfo {
        let member = |id, name: &str, port: u32| pb::Member {
            id,
            name: name.into(),
            peer_ur_ls: vec![format!("http://127.0.0.1:{port}")],
            client_ur_ls: vec!["http://127.0.0.1:1".into()],
            is_learner: false,
        };
        let members = [member(0xa, "m1", 12380), member(0xb, "m2", 22380)].into_iter().chain(third).collect();
        ClusterInfo { cluster_id: 0xc, members, removed: vec![0xd], ..Default::default() }
    }

    fn added(name: &str, url: &str) -> Option<pb::Member> {
        Some(pb::Member { id: 0xe, name: name.into(), peer_ur_ls: vec![url.into()], ..Default::default() })
    }

    #[test]
    fn ids_are_those_of_etcd() {
        let lone = "--name default --initial-advertise-peer-urls http://localhost:2380";
        let Identity { cluster_id, member_id } = start(lone, None).expect("a lone founder").identity;
        assert_eq!((cluster_id, member_id), (0xcdf818194e3a8c32, 0x8e9e05c52164694d));
        for (number, id) in ETCDS_IDS {
            let start = start(&member(number), None).expect("a founder");
            assert_eq!(start.identity, Identity { cluster_id: ETCDS_CLUSTER, member_id: id }, "m{number}");
            let Bootstrap::New { members } = start.raft else { panic!("founders start a new cluster") };
            assert_eq!(members.len(), 3);
            assert_eq!(start.members.len(), 3);
        }
        let other = start(&format!("{} --initial-cluster-token other", member(1)), None).expect("a founder");
        assert_ne!(other.identity.cluster_id, ETCDS_CLUSTER, "the token is part of it");
    }

    #[test]
    fn an_added_member_gets_its_ids_from_the_cluster() {
        let line = format!("{} --initial-cluster-state existing", member(3));
        let joined = start(&line, Some(running(added("", "http://127.0.0.1:32380")))).expect("joins");
        assert_eq!(joined.identity, Identity { cluster_id: 0xc, member_id: 0xe });
        assert!(matches!(joined.raft, Bootstrap::Joining));
        assert_eq!(joined.members.len(), 3);
        let late = start(&line, Some(running(added("m3", "http://127.0.0.1:32380"))));
        assert!(late.is_ok(), "a founder that has not started yet has a name");
    }

    /// Raft may have written the first membership already, or not yet.
    #[test]
    fn founders_keep_their_names_once_the_log_has_them() {
        let founders = founders(&config(&member(1)));
        let in_log = [MemberInfo { name: String::new(), peer_urls: vec!["http://h:1".into()], ..founders[2].clone() }];
        let mut expected = members(&founders);
        expected[2].peer_ur_ls.clone_from(&in_log[0].peer_urls);
        assert_eq!(members_at_start(members(&founders), &in_log), expected);
    }

    /// The flags of the first of three founders, which does not know the others.
    const DISCOVERING: &str = "--name m1 --initial-advertise-peer-urls http://127.0.0.1:12380 --discovery-endpoints h:1 \
                               --discovery-token etcd-cluster";

    /// Stands for a discovery service or DNS records that name the three founders.
    fn find_three(_: &Discovery, me: &MemberInfo) -> Result<Founders, StartError> {
        assert_eq!((&*me.name, me.id), ("m1", ETCDS_IDS[0].1), "it registers as in etcd");
        Ok(parse_founders(THREE.trim_start_matches("--initial-cluster ")).expect("well formed"))
    }

    fn ask_nobody(_: &Discovery, _: &MemberInfo) -> Result<Founders, StartError> {
        panic!("the discovery service was asked")
    }

    fn small_log(identity: Identity) -> WalOptions {
        WalOptions { segment_bytes: 1 << 20, ..WalOptions::new("/log", identity) }
    }

    fn start_on(config: &Config, disk: &SimDisk) -> Bootstrapped {
        bootstrap(
            config,
            disk,
            "/log".as_ref(),
            &mut |_, _| None,
            &mut |_, _| Vec::new(),
            &mut |urls| Ok(urls.to_vec()),
        )
        .expect("it starts")
    }

    #[test]
    fn discovered_founders_equal_those_named_by_flags() {
        let disk = SimDisk::new(1);
        let discovered = |line: &str, find: FindFounders| discover(&config(line), &disk, "/log".as_ref(), find);
        let found = discovered(DISCOVERING, find_three).expect("they were found").expect("a new member");
        let start = start_on(&found, &disk);
        assert_eq!(start.identity, Identity { cluster_id: ETCDS_CLUSTER, member_id: ETCDS_IDS[0].1 });
        assert_eq!(start.members.len(), 3);
        assert!(discovered(&member(1), ask_nobody).expect("flags name them").is_none());
        let existing = format!("{DISCOVERING} --initial-cluster-state existing");
        let error = discovered(&existing, ask_nobody).expect_err("it cannot be both");
        assert!(error.cause.contains("should not be set when joining"), "{error}");
    }

    /// Such a member looks new. It would register with the discovery service, and then could not start.
    #[test]
    fn an_unfinished_restore_does_not_register() {
        let disk = SimDisk::new(1);
        disk.create_dir_all("/data/member/db.restoring".as_ref()).expect("made");
        let config = config(&format!("{DISCOVERING} --data-dir /data"));
        let error = discover(&config, &disk, "/data/member/wal".as_ref(), ask_nobody).expect_err("it is not whole");
        assert!(error.cause.contains("has not ended") && error.remedy.contains("restore again"), "{error}");
    }

    #[test]
    fn dns_records_name_founders_or_a_running_cluster() {
        let disk = SimDisk::new(1);
        let line = "--name m1 --initial-advertise-peer-urls http://127.0.0.1:12380 --discovery-srv example.org";
        let named = |line: &str| {
            discover(&config(line), &disk, "/log".as_ref(), find_three).expect("they were found").expect("a new member")
        };
        let identity = Identity { cluster_id: ETCDS_CLUSTER, member_id: ETCDS_IDS[0].1 };
        assert_eq!(start_on(&named(line), &disk).identity, identity);
        let joining = named(&format!("{line} --initial-cluster-state existing"));
        assert!(!joining.cluster_is_new && joining.initial_cluster.len() == 3);
    }

    #[test]
    fn discovery_runs_again_only_if_the_log_is_empty() {
        let (disk, config) = (SimDisk::new(1), config(DISCOVERING));
        let identity = Identity { cluster_id: ETCDS_CLUSTER, member_id: ETCDS_IDS[0].1 };
        let log = Wal::open(Arc::new(disk.clone()), small_log(identity)).expect("a log");
        let (_log, _never_works, recovered) = log;
        assert!(discover(&config, &disk, "/log".as_ref(), ask_nobody).expect("it knows who it is").is_none());
        let cut_off = discover_again(start_on(&config, &disk), &config, &recovered, find_three).expect("found again");
        assert_eq!(cut_off.identity, identity);
        assert!(matches!(cut_off.raft, Bootstrap::New { members } if members.len() == 3));
        let recovered = Recovered { last: Some(LogId { term: 1, index: 1 }), ..recovered };
        let restarted = discover_again(start_on(&config, &disk), &config, &recovered, ask_nobody).expect("it restarts");
        assert_eq!(restarted.identity, identity);
    }

    /// The others send nothing to a removed member.
    #[test]
    fn a_joining_member_with_an_empty_log_asks_if_it_was_removed() {
        let (disk, identity) = (SimDisk::new(1), Identity { cluster_id: 0xc, member_id: 0xd });
        let log = Wal::open(Arc::new(disk.clone()), small_log(identity)).expect("a log");
        let (_log, _never_works, recovered) = log;
        let config = config(&format!("{} --initial-cluster-state existing", member(3)));
        let again = |recovered: Recovered| {
            join_again(start_on(&config, &disk), &config, &recovered, &mut |_, _| Some(running(None)))
        };
        let vote = Some(Vote { term: 3, voted_for: Some(0xa), committed: true });
        let recovered = Recovered { vote, ..recovered };
        let error = again(recovered.clone()).expect_err("it was removed");
        assert!(error.cause.contains("permanently removed"), "{error}");
        let last = Some(LogId { term: 3, index: 9 });
        assert!(again(Recovered { last, ..recovered }).is_ok(), "its log tells whom to ask");
    }

    /// The log may still be empty: no leader has reached the member, or its first start was interrupted.
    #[test]
    fn only_a_lone_founder_restarts_alone() {
        const ALONE: &str = "--name m4 --initial-advertise-peer-urls http://h:1";
        let restart = |identity| {
            let disk = SimDisk::new(1);
            let _log = Wal::open(Arc::new(disk.clone()), small_log(identity)).expect("a log");
            let start = start_on(&config(ALONE), &disk);
            assert_eq!(start.identity, identity);
            start.raft
        };
        let (moved, of_a_token) = (ALONE.replace("h:1", "h:2"), format!("{ALONE} --initial-cluster-token other"));
        for flags in [ALONE, &moved, &of_a_token] {
            let identity = start(flags, None).expect("a lone founder").identity;
            let Bootstrap::New { members } = restart(identity) else { panic!("{flags}: it waits for others") };
            let ids_and_urls: Vec<_> = members.iter().map(|member| (member.id, &*member.peer_urls[0])).collect();
            assert_eq!(ids_and_urls, [(identity.member_id, "http://h:1")]);
        }
        let added = Identity { cluster_id: 0xc, member_id: 0xe };
        let one_of_three = Identity { cluster_id: ETCDS_CLUSTER, member_id: ETCDS_IDS[0].1 };
        for identity in [added, one_of_three] {
            assert!(matches!(restart(identity), Bootstrap::Joining), "{identity:?}");
        }
    }

    /// A member that joins such a cluster may be stopped while its log is empty.
    #[test]
    fn a_restored_cluster_is_not_founded_again_without_its_state() {
        let founder = start(&member(1), None).expect("a founder").identity;
        let identity = restored_identity(founder, 7);
        assert_eq!((identity.cluster_id, identity.member_id), (0x73841b4a00000007, founder.member_id));
        let of_a_token = format!("{} --initial-cluster-token other", member(1));
        for (flags, known) in [(member(1), 3), (of_a_token, 0)] {
            let disk = SimDisk::new(1);
            let _log = Wal::open(Arc::new(disk.clone()), small_log(identity)).expect("a log");
            let start = start_on(&config(&flags), &disk);
            assert!(matches!(start.raft, Bootstrap::Joining), "{flags}");
            assert_eq!((start.identity, start.members.len()), (identity, known), "{flags}");
        }
    }

    /// In Kubernetes, `--initial-cluster` often has names, and `--initial-advertise-peer-urls` the address of the pod.
    #[test]
    fn a_host_name_equals_its_address() {
        const NAMES: &str = "--initial-cluster m1=http://etcd-1.etcd:2380,m2=http://etcd-2.etcd:2380";
        let advertised = |url: &str| format!("--name m1 --initial-advertise-peer-urls {url} {NAMES}");
        let by_name = start(&advertised("http://etcd-1.etcd:2380"), None).expect("a founder").identity;
        let by_address = start(&advertised("http://10.0.0.1:2380"), None).expect("a founder").identity;
        assert_eq!(by_address, by_name, "ids are made of what --initial-cluster says");
        for (url, why) in [
            ("http://10.0.0.2:2380", "resolved urls: [\"http://10.0.0.1:2380\"] != [\"http://10.0.0.2:2380\"]"),
            ("http://unknown:2380", "failed to resolve http://unknown:2380"),
            ("http://10.0.0.1:2380,http://10.0.0.1:2381", "len("),
        ] {
            let error = start(&advertised(url), None).expect_err(url);
            assert!(error.cause.contains(why), "{url}: {error}");
        }
    }

    #[test]
    fn a_joining_member_may_use_host_names_for_addresses() {
        let unknown = "http://unknown:1";
        let mut cluster = running(added("", "http://10.0.0.3:2380"));
        cluster.members[0].peer_ur_ls = vec![unknown.into()];
        let line = |m3: &str| {
            let others = format!("m1={unknown},m2=http://127.0.0.1:22380");
            format!("--name m3 --initial-cluster-state existing --initial-cluster m3={m3},{others}")
        };
        let joined = start(&line("http://etcd-3.etcd:2380"), Some(cluster.clone())).expect("it was added");
        assert_eq!(joined.identity.member_id, 0xe);
        let error = start(&line("http://etcd-4.etcd:2380"), Some(cluster)).expect_err("it was not");
        assert!(error.cause.contains("no match found for existing member (e, "), "{error}");
    }

    #[test]
    fn a_wrong_start_is_refused_with_cause_and_remedy() {
        let existing = |number| format!("{} --initial-cluster-state existing", member(number));
        let other = "http://127.0.0.1:9";
        let client_ur_ls = vec!["http://127.0.0.1:1".into()];
        let started = added("m3", "http://127.0.0.1:32380").map(|member| pb::Member { client_ur_ls, ..member });
        for (line, answer, cause, remedy) in [
            (existing(3), None, "could not retrieve cluster information from the given URLs", "can be reached"),
            (existing(3), Some(running(None)), "member count is unequal", "member add"),
            (
                existing(3),
                Some(running(added("", other))),
                "PeerURLs: no match found for existing member (e, ",
                "member add",
            ),
            (existing(3), Some(running(started)), "has started before", "add it again"),
            (member(3).replace("--name m3", "--name x"), None, "couldn't find local name \"x\"", "--name"),
            (
                member(3).replace("urls http://127.0.0.1:32380", "urls http://127.0.0.1:5"),
                None,
                "but --initial-advertise-peer-urls says",
                "the same",
            ),
            (
                "--name a --initial-advertise-peer-urls http://h:1 --initial-cluster a=http://h:1,b=http://h:1".into(),
                None,
                "has duplicate url",
                "of its own",
            ),
        ] {
            let error = start(&line, answer).expect_err(&line);
            assert!(error.cause.contains(cause) && error.remedy.contains(remedy), "{line}: {error}");
        }
    }

    #[test]
    fn a_founder_of_a_running_cluster_is_refused() {
        let [(_, m1), ..] = ETCDS_IDS;
        let mut cluster = ClusterInfo { cluster_id: ETCDS_CLUSTER, ..running(None) };
        cluster.members[0].id = m1;
        let error = start(&member(1), Some(cluster.clone())).expect_err("it has been there before");
        assert!(error.cause.contains("has already been bootstrapped"), "{error}");
        cluster.members[0].client_ur_ls.clear();
        assert!(start(&member(1), Some(cluster)).is_ok(), "known to the others, but it has never started");
    }

    /// The operator has given a wrong address, or has forgotten `--initial-cluster-state=existing`.
    #[test]
    fn a_second_cluster_beside_a_running_one_is_refused() {
        let mut cluster = running(added("", "http://127.0.0.1:32380"));
        assert!(start(&member(3), Some(cluster.clone())).is_ok(), "another token is chosen on purpose");
        cluster.members[0].id = ETCDS_IDS[0].1;
        let error = start(&member(3), Some(cluster.clone())).expect_err("it was added to the others");
        assert!(
            error.cause.contains("the cluster runs already: http://127.0.0.1:12380 belongs to cluster c"),
            "{error}"
        );
        assert!(error.remedy.starts_with("start it with --initial-cluster-state=existing"), "{error}");
        cluster.members.iter_mut().for_each(|member| member.client_ur_ls.clear());
        assert!(start(&member(3), Some(cluster)).is_ok(), "the other one may be the wrong one");
    }
}
