//! Predicts a take-over for `daymark check`, also beside a running etcd. It changes nothing in the data directory. The
//! checks, the conversion and the comparison are those of the take-over. Only the other members are probed differently,
//! because they do not speak Daymark's protocol yet. Warnings go to the log.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use daymark_core::values::{Url, parse_url};
use daymark_etcd_files::live_copy::{self, Scope};
use daymark_etcd_files::{EtcdData, History, MINOR_VERSION_MAX, Sample, Verdict};
use daymark_storage::StorageError;
use daymark_storage::bbolt::BboltReader;
use daymark_storage::disk::{Disk, RealDisk, unnamed_file};
use daymark_storage::wal::Wal;
use futures_util::future::join_all;
use tokio::runtime::Runtime;

use super::directory::Directory;
use super::etcd_peer::EtcdPeer;
use super::mounts::Mounts;
use super::survey::{Answer, Dialer};
use super::tally::{Standing, Tally, label};
use super::{checks, convert, directory, lock, outdated, refuse_wrong_directory, restored_cluster_id, runtime};
use crate::bootstrap::etcd_files::{EtcdFiles, was_taken_over};
use crate::bootstrap::identity;
use crate::bootstrap::start_error::StartError;
use crate::config::Config;
use crate::config::tls::CertificateSource;
use crate::peers::tls::PeerTls;

/// The files of a running etcd may not fit together for a moment, for example while it saves a snapshot.
const READ_ATTEMPTS: u32 = 5;
const READ_INTERVAL: Duration = Duration::from_millis(200);
/// A compaction between the other members' samples and the own copy makes the samples useless.
const SAMPLE_ATTEMPTS: u32 = 10;
/// A running etcd may be behind for a moment, or have entries that an election replaces.
const COMPARISON_ATTEMPTS: u32 = 3;
/// A healthy member gets within this time what any other one has.
const CATCH_UP_TIME: Duration = Duration::from_secs(1);
/// The estimate of the pause assumes a network of 1 Gbit/s.
const TRANSFERRED_BYTES_PER_SEC: f64 = 100e6;

/// What an etcd before 3.7 may allow and Daymark refuses. `harness/models/preflight_logins.py` tests each sentence.
const STRICTER_CALLS: [&str; 4] = [
    "All lease calls need a valid login, so a client that renews with its old simple token loses the lease.",
    "Listing members or alarms, and asking for a member's status, need a login.",
    "Compacting, raising or disarming alarms, moving the leader and downgrading need the role root.",
    "Nested transactions, previous values, open-ended watches and the keys of leases are checked against the user's \
     permissions.",
];

/// The remedy for a scratch directory that cannot be used.
pub const CHOOSE_SCRATCH: &str = "set TMPDIR to a writable directory with room for two copies of etcd's database";

/// What a start would do with etcd's files.
pub enum Outlook<'a> {
    /// There are none.
    NoTakeOver,
    /// It would continue a take-over that has locked etcd out.
    Continues,
    /// It would begin a take-over, which this member's own files allow.
    Begins(Box<Preflight<'a>>),
}

/// The rest of the prediction.
pub struct Preflight<'a> {
    config: &'a Config,
    directory: Directory,
    mounts: Arc<Mounts>,
    is_running: bool,
    /// Whether the log of a running etcd ends with a membership change that it does not show as committed.
    has_pending_change: bool,
    /// Of a running etcd, it has only a summary of the database.
    data: EtcdData,
    database_bytes: u64,
}

/// What was found at the peer URLs of a voter.
enum Peer {
    Etcd {
        url: String,
        voters: BTreeSet<u64>,
        has_hash: bool,
    },
    TakingOver(Option<Sample>),
    /// Whether its Raft has removed this member, or has seen it run.
    Finished {
        refuses: bool,
    },
    BehindProxy(String),
    Unreachable(String),
}

/// Fails if a start would refuse this member's files. etcd may be running only if `may_run`. Temporary files without names
/// go to the directory `scratch`. The paths in `config` have been translated with `mounts`.
pub fn outlook<'a>(
    config: &'a Config,
    mounts: Arc<Mounts>,
    may_run: bool,
    scratch: &Path,
) -> Result<Outlook<'a>, StartError> {
    let directory = Directory { disk: mounts.clone(), ..directory(config) };
    let disk = &*directory.disk;
    directory.refuse_abandoned()?;
    match EtcdFiles::find(disk, &config.data_dir)? {
        EtcdFiles::TakeOver => return directory.read_record().map(|_| Outlook::Continues),
        EtcdFiles::Data => {}
        _ if was_taken_over(disk, &config.data_dir)? => {
            return outdated::predict(config, &directory).map(|()| Outlook::NoTakeOver);
        }
        found => {
            refuse_wrong_directory(config, &directory)?;
            let is_empty =
                found == EtcdFiles::Nothing && matches!(Wal::identity_on_disk(disk, &directory.wal_dir), Ok(None));
            if config.takes_over && is_empty {
                return Err(StartError::new(
                    format!("{} has no data of etcd to take over", config.data_dir.display()),
                    "correct --data-dir, or use --from-etcd; to check a new member, omit --daymark-take-over",
                ));
            }
            return Ok(Outlook::NoTakeOver);
        }
    }
    let database = directory.member().join("snap/db");
    let is_running = match lock(&mounts.resolve(&database)) {
        Err(StorageError::InUse { .. }) if !config.takes_over => {
            EtcdFiles::Data.refuse(&config.data_dir).map(|()| true)?
        }
        Err(error @ StorageError::InUse { .. }) if !may_run => {
            return Err(StartError::new(error, "stop etcd; with --for-restart, this check allows it"));
        }
        locked => matches!(locked, Err(StorageError::InUse { .. })),
    };
    let mut has_pending_change = false;
    let (data, database_bytes) = if is_running {
        let mut data = read_running(config, &directory, &mounts, scratch, Scope::Summary)?;
        // An idle etcd writes its commit index only when it stops. `run` confirms the result with the running members.
        has_pending_change = data.assume_members_committed(config.learners_max)?;
        if config.force_new_cluster && data.members.current.len() > 1 {
            return Err(StartError::new(
                "--force-new-cluster is set, so this member would leave the others and split the cluster",
                "remove the flag, which is left from an earlier recovery",
            ));
        }
        // The file grows ahead of its pages, and an older length would be too short for them.
        (data, BboltReader::open(disk, &database, u64::MAX)?.byte_len())
    } else {
        let data = checks::read_if_wanted(config, &directory)?;
        let bytes = data.database.file.reader.byte_len();
        (data, bytes)
    };
    checks::may_vote(&data, config)?;
    checks::v2_keys(&data, config)?;
    checks::volumes(&directory, &mounts, database_bytes)?;
    Ok(Outlook::Begins(Box::new(Preflight {
        config,
        directory,
        mounts,
        is_running,
        has_pending_change,
        data,
        database_bytes,
    })))
}

fn read_running(
    config: &Config,
    directory: &Directory,
    mounts: &Mounts,
    scratch: &Path,
    scope: Scope,
) -> Result<EtcdData, StartError> {
    let disk = RealDisk::new();
    unnamed_file(&disk, scratch).map_err(|error| StartError::new(error, CHOOSE_SCRATCH))?;
    let read =
        || checks::read_with(config, directory, &|path| live_copy::copy(&disk, &mounts.resolve(path), scratch, scope));
    for _ in 1..READ_ATTEMPTS {
        if let Ok(data) = read() {
            return Ok(data);
        }
        std::thread::sleep(READ_INTERVAL);
    }
    read()
}

impl Preflight<'_> {
    /// Converts the data in the empty directory `scratch`, and compares it with that of the other voters. Returns a
    /// description of the take-over. Fails if it would be refused, or would discard this member's data.
    pub fn run(&self, scratch: &Path) -> Result<String, StartError> {
        self.check_scratch_space(scratch)?;
        self.warn_of_changes();
        let runtime = runtime()?;
        let tls = self.peer_tls(scratch)?;
        let dialer = Dialer::once(self.config, tls.as_deref());
        let voters = self.data.members.voters();
        let is_alone = voters.keys().eq([&self.data.log.identity.member_id]) && !self.has_pending_change;
        let probes =
            voters.iter().filter(|_| !is_alone).map(async |(id, urls)| (*id, self.probe(dialer, *id, urls).await));
        let mut peers: BTreeMap<_, _> = runtime.block_on(join_all(probes)).into_iter().collect();
        if let Some((id, _)) = peers.iter().find(|(_, peer)| matches!(peer, Peer::Finished { refuses: true })) {
            return Err(StartError::new(
                format!(
                    "{} runs Daymark, and this member has left or joined that cluster before",
                    label(&self.data, *id)
                ),
                "if it runs on the directory of an earlier take-over, stop it; otherwise replace this member",
            ));
        }
        if peers.values().any(|peer| matches!(peer, Peer::Finished { .. })) {
            return Ok("other members have finished their take-over, and this one will fetch their state".into());
        }
        self.check_connections(&peers)?;
        peers.remove(&self.data.log.identity.member_id);
        let without_hash = peers.extract_if(.., |_, peer| matches!(peer, Peer::Etcd { has_hash: false, .. }));
        let without_hash: Vec<_> = without_hash.map(|(id, _)| id).collect();
        // Such a member will be compared once it runs Daymark. Until then, nothing speaks against it.
        let may_be_confirmed = |tally: &Tally| {
            let assumed = without_hash.iter().map(|id| (*id, Verdict::Agrees));
            match self.standing(tally) {
                Standing::Unconfirmed => {
                    self.standing(&Tally(tally.0.clone().into_iter().chain(assumed).collect())) == Standing::Confirmed
                }
                standing => standing == Standing::Confirmed,
            }
        };
        let mut attempt = 1;
        let (conversion, tally) = loop {
            let (conversion, tally) =
                self.rehearse(&runtime, dialer, &peers, CATCH_UP_TIME * (attempt - 1), scratch)?;
            if may_be_confirmed(&tally) || !self.is_running || attempt == COMPARISON_ATTEMPTS {
                break (conversion, tally);
            }
            attempt += 1;
        };
        let agreeing = tally.0.iter().filter(|(_, verdict)| **verdict == Verdict::Agrees);
        let agreeing: Vec<_> = agreeing.map(|(id, _)| label(&self.data, *id)).collect();
        if !without_hash.is_empty() {
            let members: Vec<_> = without_hash.iter().map(|id| label(&self.data, *id)).collect();
            tracing::warn!(
                "only the take-over can compare the data of {}, because etcd before 3.4.4 gives its peers no hash",
                members.join(" and ")
            );
        }
        match (self.standing(&tally), tally.differences(&self.data)) {
            (Standing::Disputed, differences) => {
                return Err(StartError::new(
                    format!("this member's data differs from that of {}", differences.unwrap_or_default()),
                    "a take-over keeps only data that a majority has, and waits if there is none: run this check on the \
                     other members. If this member was only behind, check it again; otherwise replace those with wrong data",
                ));
            }
            (Standing::Unconfirmed, _) if may_be_confirmed(&tally) => {}
            (Standing::Unconfirmed, _) if self.is_running => {
                let cause = "the data could not be compared with that of a majority";
                return Err(StartError::new(cause, "check again while all members serve, and between two compactions"));
            }
            (Standing::Unconfirmed, _) => {
                tracing::warn!("the data could not be compared with a majority: check again while all members run");
            }
            (Standing::Confirmed, Some(differences)) => tracing::warn!(
                "the data of {differences} differs from that of the majority, and a take-over will replace it"
            ),
            (Standing::Confirmed, None) => {}
        }
        let compared = if agreeing.is_empty() {
            String::new()
        } else {
            format!(", and equals that of {}", agreeing.join(" and "))
        };
        Ok(format!("{}{compared}. {}", conversion.describe(), conversion.describe_pause(self.config, voters.len())))
    }

    /// Whether a process holds the lock on etcd's database.
    pub fn is_running(&self) -> bool {
        self.is_running
    }

    /// The URLs at which the other members reach this one. Empty if there are no others.
    pub fn peer_urls(&self) -> Vec<Url> {
        let members = &self.data.members.current;
        let own = members.get(&self.data.log.identity.member_id).filter(|_| members.len() > 1);
        own.iter().flat_map(|own| &own.peer_urls).filter_map(|url| parse_url(url).ok()).collect()
    }

    /// A learner has no vote of its own.
    fn standing(&self, tally: &Tally) -> Standing {
        let voters = self.data.members.voters();
        tally.standing(voters.len() + usize::from(!voters.contains_key(&self.data.log.identity.member_id)))
    }

    fn check_scratch_space(&self, scratch: &Path) -> Result<(), StartError> {
        // The scratch directory may share its volume with etcd, which must not find it full.
        let needed = (1 + u64::from(self.is_running)) * self.database_bytes + 4 * self.directory.segment_bytes;
        let free = RealDisk::new().free_bytes(scratch)?;
        if free < needed {
            let (needed, free, dir) = (needed.div_ceil(1 << 20), free >> 20, scratch.display());
            let cause = format!("a trial conversion in {dir} needs {needed} MiB, and {free} MiB are free");
            return Err(StartError::new(cause, CHOOSE_SCRATCH));
        }
        Ok(())
    }

    /// Names what clients and operators will find different.
    fn warn_of_changes(&self) {
        let EtcdData { database, members, .. } = &self.data;
        let has_users = database.file.auth().is_ok_and(|users| users.is_enabled);
        if has_users && database.minor_version < MINOR_VERSION_MAX {
            tracing::warn!("Daymark authorizes as etcd 3.7 does. {}", STRICTER_CALLS.join(" "));
        }
        let was_used = database.revision > 1 || database.file.auth().is_ok_and(|auth| auth.revision > 1);
        if self.config.root_password.is_some() && !has_users && was_used {
            tracing::warn!(
                "the store stays open to all clients: ETCD_ROOT_PASSWORD applies only to a store that never had keys or users"
            );
        }
        if !members.left_over.is_empty() {
            let ids: Vec<_> = members.left_over.iter().map(|id| format!("{id:x}")).collect();
            tracing::warn!(
                "etcd lists members that its Raft does not have, which Daymark leaves out: {}",
                ids.join(", ")
            );
        }
        if self.has_pending_change {
            tracing::warn!(
                "etcd's log does not show yet that its last membership change is committed: stop etcd with SIGTERM, or \
                 write any key first"
            );
        }
        if let Some(key) = &self.data.v2_key {
            tracing::warn!("the keys of the v2 API, such as {key:?}, will be discarded");
        }
        for alarm in &database.alarms {
            let (name, member) = (alarm.alarm().as_str_name(), label(&self.data, alarm.member_id));
            tracing::warn!("the alarm {name} of {member} stays active until you disarm it");
        }
    }

    /// A self-signed certificate is made in `scratch`, because the one in the data directory may have expired.
    fn peer_tls(&self, scratch: &Path) -> Result<Option<Arc<PeerTls>>, StartError> {
        let Some(mut options) = self.config.peer_tls.clone() else { return Ok(None) };
        if let CertificateSource::SelfMade { directory, .. } = &mut options.server.certificate {
            *directory = scratch.join("certificate");
        }
        // The check of the certificates has reported their warnings.
        let quiet = tracing::subscriber::NoSubscriber::default();
        Ok(Some(tracing::subscriber::with_default(quiet, || PeerTls::open(&options))?))
    }

    /// Returns the first answer from `urls` that shows a member of this cluster.
    async fn probe(&self, dialer: Dialer<'_>, id: u64, urls: &[String]) -> Peer {
        let cluster_id = self.data.log.identity.cluster_id;
        let at = async |url: &String| {
            let foreign = || format!("{url}: it belongs to another cluster");
            match dialer.ask(url).await? {
                Answer::Finished(cluster)
                    if [cluster_id, restored_cluster_id(&self.data)].contains(&cluster.cluster_id) =>
                {
                    let own_id = self.data.log.identity.member_id;
                    Ok(Peer::Finished {
                        refuses: cluster.removed.contains(&own_id) || identity::has_started(&cluster, own_id),
                    })
                }
                Answer::TakingOver(status) if (status.cluster_id, status.id) == (cluster_id, id) => {
                    Ok(Peer::TakingOver(status.presence.sample))
                }
                Answer::Finished(_) | Answer::TakingOver(_) => Err(foreign()),
                Answer::BehindProxy => Ok(Peer::BehindProxy(url.clone())),
                Answer::OtherProgram => {
                    let etcd = EtcdPeer { dialer, url };
                    let listing = etcd.listing().await?;
                    match etcd.is_behind_http_proxy().await? {
                        _ if listing.cluster_id != cluster_id => Err(foreign()),
                        true => Ok(Peer::BehindProxy(url.clone())),
                        false => Ok(Peer::Etcd {
                            url: url.clone(),
                            voters: listing.voters,
                            has_hash: etcd.has_hash().await?,
                        }),
                    }
                }
            }
        };
        let answers = join_all(urls.iter().map(at)).await.into_iter().map(|it| it.unwrap_or_else(Peer::Unreachable));
        let best =
            answers.min_by_key(|peer| (matches!(peer, Peer::Unreachable(_)), matches!(peer, Peer::BehindProxy(_))));
        best.unwrap_or(Peer::Unreachable("it has no peer URL".into()))
    }

    /// Fails unless a majority of the voters can speak Daymark's protocol with this member, and has the same voters.
    fn check_connections(&self, peers: &BTreeMap<u64, Peer>) -> Result<(), StartError> {
        const NEEDS_TCP: &str = "Daymark's members need a plain TCP path to each other: let the proxy pass TCP, or \
                                 change the peer URL with `etcdctl member update`";
        let own_id = self.data.log.identity.member_id;
        let own_voters: BTreeSet<_> = self.data.members.voters().into_keys().collect();
        // etcd may list a learner as a voter, too.
        let learners = self.data.members.current.values().filter(|member| member.is_learner).map(|learner| &learner.id);
        let uncounted: BTreeSet<_> = learners.chain(&self.data.members.left_over).copied().collect();
        let mut obstacles = Vec::new();
        for (id, peer) in peers {
            let member = label(&self.data, *id);
            match peer {
                Peer::BehindProxy(url) if *id == own_id => {
                    return Err(StartError::new(
                        format!("this member's peer URL {url} leads through an HTTP proxy"),
                        NEEDS_TCP,
                    ));
                }
                Peer::BehindProxy(url) => obstacles.push(format!("{member} is behind an HTTP proxy at {url}")),
                Peer::Unreachable(_) if *id == own_id => {}
                Peer::Unreachable(why) if self.is_running => {
                    obstacles.push(format!("{member} does not answer ({why})"))
                }
                Peer::Unreachable(why) => {
                    tracing::warn!("{member} was not checked, because it does not answer ({why})")
                }
                Peer::Etcd { voters, .. } if voters - &uncounted != own_voters => {
                    if self.has_pending_change {
                        return Err(StartError::new(
                            format!("etcd's log has a membership change that {member} has not applied"),
                            "check again once the cluster serves writes",
                        ));
                    }
                    let cause = format!("{member} has other voters than this member");
                    if self.is_running {
                        return Err(StartError::new(
                            cause,
                            "compare `etcdctl member list` on all members, and replace those that are wrong",
                        ));
                    }
                    tracing::warn!("{cause}, which may have missed a change since it was stopped");
                }
                Peer::Etcd { .. } | Peer::TakingOver(_) | Peer::Finished { .. } => {}
            }
        }
        if !obstacles.is_empty() && 2 * (peers.len() - obstacles.len()) <= peers.len() {
            let cause = format!("this member would find no majority: {}", obstacles.join("; "));
            return Err(StartError::new(cause, format!("start the members that are down; {NEEDS_TCP}")));
        }
        obstacles.iter().for_each(|obstacle| tracing::warn!("{obstacle}; the take-over can finish without it"));
        Ok(())
    }

    /// Converts the data, and compares the result with `peers`. A running etcd gets the time `lead` to reach their state.
    fn rehearse(
        &self,
        runtime: &Runtime,
        dialer: Dialer<'_>,
        peers: &BTreeMap<u64, Peer>,
        lead: Duration,
        scratch: &Path,
    ) -> Result<(Conversion, Tally), StartError> {
        // For a stopped member, etcd is first asked for the revision of its history. But etcd may have compacted that
        // revision, or answer with a hash that it has stored before a compaction.
        let take_samples = |stopped: Option<&History>| {
            let sample = async |(id, peer): (&u64, &Peer)| match peer {
                Peer::TakingOver(sample) => Some((*id, sample.clone()?)),
                Peer::Etcd { url, .. } => {
                    let etcd = EtcdPeer { dialer, url };
                    if let Some(history) = stopped
                        && let Ok(sample) = etcd.sample(Some(history.revision()), self.database_bytes).await
                        && history.judge(&sample) != Verdict::Unknown
                    {
                        return Some((*id, sample));
                    }
                    let sample = etcd.sample(None, self.database_bytes).await;
                    let member = label(&self.data, *id);
                    Some((*id, sample.inspect_err(|why| tracing::warn!("{member} was not compared ({why})")).ok()?))
                }
                _ => None,
            };
            runtime.block_on(join_all(peers.iter().map(sample))).into_iter().flatten().collect::<Vec<_>>()
        };
        if !self.is_running {
            // The others may have gone on, and have replaced the entries that were not committed.
            let (conversion, history) = self.convert(&self.data, self.data.committed(), runtime, scratch)?;
            let judge =
                |sample| Some(history.judge(&sample)).filter(|it| *it != Verdict::Ahead).unwrap_or(Verdict::Unknown);
            let verdicts = take_samples(Some(&history)).into_iter().map(|(id, sample)| (id, judge(sample)));
            return Ok((conversion, Tally(verdicts.collect())));
        }
        // Each sample has to reach the revision of the summary, and the copy has to reach that of each sample.
        std::thread::sleep(if peers.is_empty() { Duration::ZERO } else { CATCH_UP_TIME });
        let mut attempt = 1;
        let (samples, data) = loop {
            let samples = take_samples(None);
            std::thread::sleep(lead);
            let data = read_running(self.config, &self.directory, &self.mounts, scratch, Scope::Whole)?;
            let compact = data.database.file.compact_revision()?;
            let is_outdated =
                |(_, it): &(u64, Sample)| it.index.is_none() && it.hashes.iter().all(|(at, _)| *at < compact);
            if !samples.iter().any(is_outdated) || attempt == SAMPLE_ATTEMPTS {
                break (samples, data);
            }
            attempt += 1;
        };
        let (conversion, history) = self.convert(&data, u64::MAX, runtime, scratch)?;
        let least = self.data.database.revision.cast_signed();
        let judge = |sample: Sample| match history.judge(&sample) {
            Verdict::Agrees if sample.index.is_none() && sample.revision < least => {
                Verdict::Differs(format!("it stays at revision {}, although this member has {least}", sample.revision))
            }
            verdict => verdict,
        };
        Ok((conversion, Tally(samples.into_iter().map(|(id, sample)| (id, judge(sample))).collect())))
    }

    /// Returns the history of `data` up to the log entry `last_index`, too.
    fn convert(
        &self,
        data: &EtcdData,
        last_index: u64,
        runtime: &Runtime,
        scratch: &Path,
    ) -> Result<(Conversion, History), StartError> {
        let disk = RealDisk::new();
        let state = scratch.join("state");
        if disk.exists(&state)? {
            disk.remove_dir(&state)?;
        }
        let begun = Instant::now();
        let converted = convert::convert(data, &state, self.config, runtime)?;
        let took = begun.elapsed();
        let sizes = disk.list(&state)?.into_iter().filter_map(|name| state.join(name).metadata().ok());
        let conversion =
            Conversion { revision: converted.revision, took, state_bytes: sizes.map(|file| file.len()).sum() };
        let mut history = History::read(&data.database.file, data.database.applied.index)?;
        for (index, events) in converted.changes.iter().filter(|(index, _)| *index <= last_index) {
            history.extend(*index, events)?;
        }
        Ok((conversion, history))
    }
}

/// The figures of a trial conversion.
struct Conversion {
    revision: i64,
    took: Duration,
    state_bytes: u64,
}

impl Conversion {
    fn describe(&self) -> String {
        format!("the data up to revision {} was converted in {:.1} s", self.revision, self.took.as_secs_f64())
    }

    /// The source converts, the others fetch its state side by side, and then they elect a leader.
    fn describe_pause(&self, config: &Config, voters: usize) -> String {
        let transfer_secs = (self.state_bytes * (voters.saturating_sub(1)) as u64) as f64 / TRANSFERRED_BYTES_PER_SEC;
        let election_secs = if voters > 1 { 2.0 * config.election.as_secs_f64() } else { 0.0 };
        let secs = (self.took.as_secs_f64() + transfer_secs + election_secs).ceil();
        let transfer = match voters {
            0 | 1 => String::new(),
            _ => format!(
                " That includes sending {} MiB to each other member at 1 Gbit/s.",
                self.state_bytes.div_ceil(1 << 20)
            ),
        };
        format!("Writes will pause for about {secs} s, plus the time to stop etcd and start Daymark.{transfer}")
    }
}
