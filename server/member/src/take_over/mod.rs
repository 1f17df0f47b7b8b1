//! Takes over etcd's data directory in place. `main` calls [`run`] before it starts the member, which then finds an
//! ordinary directory of Daymark.
//!
//! ```text
//! read etcd's files -> wait for a majority -> the member with the best log converts its data
//!   -> it compares the data with the other voters -> a majority pledges to it, which locks etcd out
//!   -> it installs its state and starts -> the others fetch that state, install it and start
//! ```
//!
//! `checks` reads etcd's files, and `convert` makes a state of them. `agreement` chooses the member from what `survey`
//! learns at the `ports` of the others, and `comparison` keeps it from being one with wrong data. `directory` changes
//! the files. [`preflight`] predicts all of this. [`go_back`] returns to etcd, and `outdated` keeps a directory that is left
//! from then from serving.

mod agreement;
mod checks;
mod comparison;
mod convert;
mod directory;
mod etcd_peer;
pub mod go_back;
pub mod mounts;
mod outdated;
mod ports;
pub mod preflight;
mod survey;
mod tables;
mod tally;

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use daymark_etcd_files::EtcdData;
use daymark_storage::codec::crc32c;
use daymark_storage::disk::RealDisk;
use daymark_storage::snapshot::{self, Replacement};
use daymark_storage::wal::{Identity, Wal};
use daymark_storage::{LogId, StorageError};
use futures_util::future::join_all;
use tokio::runtime::Runtime;

use crate::bootstrap::cluster_mismatch::is_serving;
use crate::bootstrap::etcd_files::{EtcdFiles, was_taken_over};
use crate::bootstrap::identity;
use crate::bootstrap::ids::restored_identity;
use crate::bootstrap::start_error::{REPLACE, StartError};
use crate::config::Config;
use crate::member::repair::sources::{self, Asking, NoSnapshot};
use crate::member::{Member, WAL_SEGMENT_BYTES, current_thread_runtime, wal_dir};
use crate::peers::tls::PeerTls;
use agreement::{Presence, Readiness, Status, Step};
use comparison::{Comparison, Finding};
use directory::{Directory, Outcome, Record};
use ports::Ports;
use survey::{Dialer, Survey};

/// The pause between two surveys of a member that may wait for long.
const SURVEY_INTERVAL: Duration = Duration::from_millis(200);
/// The same just after its activity has changed. The others are then likely to act, too, and each pause delays the clients.
const BRISK_SURVEY_INTERVAL: Duration = Duration::from_millis(25);
const BRISK_TIME: Duration = Duration::from_secs(2);
/// How often a member repeats in its log what it waits for.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);

/// Turns etcd's data directory into one of Daymark. Blocks until a majority of the voters does the same. Any other directory
/// is only checked.
pub fn run(config: &Config) -> Result<(), StartError> {
    let directory = directory(config);
    directory.refuse_abandoned()?;
    if !matches!(EtcdFiles::find(&*directory.disk, &config.data_dir)?, EtcdFiles::Data | EtcdFiles::TakeOver) {
        if was_taken_over(&*directory.disk, &config.data_dir)? {
            return outdated::check_at_start(config, &directory);
        }
        return check_empty_directory(config, &directory);
    }
    let _against_daymark = lock(&config.data_dir)?;
    let database = directory.member().join("snap/db");
    let _against_etcd = database.is_file().then(|| lock(&database)).transpose()?;
    let record = directory.read_record()?;
    let was_decided = record.as_ref().is_some_and(|record| record.outcome.is_some());
    let (status, outcome) = match record {
        Some(Record { status, outcome: Some(outcome) }) => (status, outcome),
        record => {
            let mut take_over = TakeOver::begin(config, &directory, record.map(|record| record.status))?;
            let outcome = take_over.agree()?;
            directory.write_record(&Record { status: take_over.status.clone(), outcome: Some(outcome) })?;
            (take_over.status, outcome)
        }
    };
    if outcome.is_source {
        tracing::info!("a majority chose this member's data");
    }
    directory.install(Identity { cluster_id: outcome.cluster_id, member_id: status.id }, outcome)?;
    let id = outcome.origin.map(|origin| format!("{:x}", origin.id));
    tracing::info!("take-over-id" = id, originals = ?directory.originals(), "took over etcd's data directory");
    // An earlier process may have decided long ago.
    if was_decided { outdated::check_at_start(config, &directory) } else { Ok(()) }
}

/// Marks the directory of a member that has joined a taken-over cluster, so that its next start is checked like the others'.
pub fn note_started(config: &Config, member: &Member) {
    let directory = directory(config);
    let mark = || match member.origin()? {
        Some(origin) if !directory.disk.exists(&directory.member().join("snap"))? => {
            directory.write_notice(Some(origin))
        }
        _ => Ok(()),
    };
    if let Err(error) = mark() {
        tracing::warn!(%error, "cannot record in the data directory which take-over it belongs to");
    }
}

/// A member that was told to take over, and founds a cluster instead, probably has the wrong directory. It only warns
/// unless a peer proves that, because new clusters start with the same flags, and under the name `etcd`.
fn check_empty_directory(config: &Config, directory: &Directory) -> Result<(), StartError> {
    refuse_wrong_directory(config, directory)?;
    if is_founding_in_place_of_etcd(config, directory) {
        let dir = std::path::absolute(&config.data_dir).unwrap_or_else(|_| config.data_dir.clone());
        tracing::warn!(
            "data-dir" = %dir.display(),
            remedy = "nothing, if this is a new cluster; otherwise stop this member before clients write to it, and give it \
                      etcd's --data-dir and its mount",
            "found no data of etcd to take over, and starts an EMPTY store"
        );
    }
    Ok(())
}

fn is_founding_in_place_of_etcd(config: &Config, directory: &Directory) -> bool {
    config.takes_over
        && config.cluster_is_new
        && matches!(Wal::identity_on_disk(&*directory.disk, &directory.wal_dir), Ok(None))
}

/// Fails if a member of a running etcd cluster is about to found a new cluster, because it was given an empty directory.
/// With that mistake on a majority, clients would find an empty store. etcd makes the same check.
fn refuse_wrong_directory(config: &Config, directory: &Directory) -> Result<(), StartError> {
    let urls = identity::other_peer_urls(config);
    if urls.is_empty() || !is_founding_in_place_of_etcd(config, directory) {
        return Ok(());
    }
    let own: Vec<_> = config.advertise_peer.iter().map(ToString::to_string).collect();
    let tls = config.peer_tls.as_ref().map(PeerTls::open).transpose()?;
    let dialer = Dialer::once(config, tls.as_deref());
    let asked = urls.iter().map(|url| dialer.knows_member_of_etcd(url, &own));
    let Some(witness) = runtime()?.block_on(join_all(asked)).iter().position(|knows| *knows) else { return Ok(()) };
    Err(StartError::new(
        format!(
            "this member has already been bootstrapped by etcd, according to {}, but its data is not in {}",
            urls[witness],
            config.data_dir.display()
        ),
        "check --data-dir and its mount; if the data is lost, take over all other members first; to found an empty \
         cluster, stop all old members first",
    ))
}

fn runtime() -> Result<Runtime, StartError> {
    current_thread_runtime().map_err(|error| StartError::new(error, "see the limits of this process"))
}

fn directory(config: &Config) -> Directory {
    let data_dir = config.data_dir.clone();
    Directory { disk: Arc::new(RealDisk::new()), data_dir, wal_dir: wal_dir(config), segment_bytes: WAL_SEGMENT_BYTES }
}

/// Takes the lock that etcd takes on its database. Unlike the lock of a member, it creates no file.
fn lock(path: &Path) -> daymark_storage::Result<File> {
    // NFS grants an exclusive lock on a file only if it is open for writing.
    let opened = File::options().read(true).write(path.is_file()).open(path);
    let file = opened.map_err(|error| StorageError::io("opening", path, error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(StorageError::InUse { path: path.into() }),
        Err(TryLockError::Error(error)) => Err(StorageError::io("locking", path, error)),
    }
}

/// The id of a cluster that begins with a restore of this database. etcdutl derives the old cluster's id again, but
/// restarts the log. With that id, a returning member of the old cluster would win elections and undo the restore.
fn restored_cluster_id(data: &EtcdData) -> u64 {
    restored_identity(data.log.identity, crc32c(&data.database.revision.to_le_bytes())).cluster_id
}

/// One member's part in a take-over, until it has the state of the cluster.
struct TakeOver<'a> {
    config: &'a Config,
    directory: &'a Directory,
    data: EtcdData,
    /// The durable part. [`Self::publish`] adds the presence.
    status: Status,
    readiness: Readiness,
    comparison: Comparison,
    /// All peer URLs that this member has heard of. Its own list of members may be outdated.
    urls: BTreeSet<String>,
    ports: Ports,
    runtime: Runtime,
    logged_at: Instant,
    activity_since: Instant,
}

impl<'a> TakeOver<'a> {
    /// `pledged` is the status that an earlier process has recorded.
    fn begin(config: &'a Config, directory: &'a Directory, pledged: Option<Status>) -> Result<Self, StartError> {
        let disk = &*directory.disk;
        let data = match pledged {
            Some(_) => checks::read(config, directory)?,
            None => checks::read_if_wanted(config, directory)?,
        };
        let Identity { cluster_id, member_id: id } = data.log.identity;
        let members = || data.members.current.values();
        let pledged = pledged.filter(|_| !config.force_new_cluster);
        let mut status = Status {
            cluster_id,
            id,
            last: data.last(),
            voters: data.members.voters(),
            restored_revision: data.is_restored().then_some(data.database.revision),
            pledge: pledged.as_ref().and_then(|status| status.pledge),
            presence: Presence::default(),
        };
        // A record of 0.5.0 counts the members that etcd 3.6 only lists, and one of 0.6.0 the learners that etcd lists
        // as voters.
        let is_listed = |id: &u64| data.members.current.contains_key(id) || data.members.left_over.contains(id);
        let counted =
            pledged.as_ref().map(|pledged| &pledged.voters).filter(|voters| voters.len() > status.voters.len());
        if let Some(voters) = counted.filter(|voters| voters.keys().all(is_listed)) {
            status.voters = voters.clone();
        }
        let is_converted = status.pledge == Some(id);
        if pledged.is_some_and(|pledged| pledged != status)
            || is_converted && !snapshot::exists(disk, &directory.converted())?
        {
            let record = directory.record_path();
            return Err(StartError::new(
                format!("the files in {} were replaced during the take-over", directory.member().display()),
                format!(
                    "if no member has finished its take-over, stop all and remove {} on each; else {REPLACE}",
                    record.display()
                ),
            ));
        }
        // etcd may have run since an earlier conversion, unless this member had pledged.
        directory.discard(&if is_converted { directory.fetched() } else { directory.scratch() })?;
        if status.pledge.is_none() {
            checks::volumes(directory, &mounts::Mounts::default(), data.database.file.reader.byte_len())?;
        }
        tracing::info!(
            "local-member-id" = format!("{id:x}"),
            "cluster-id" = format!("{cluster_id:x}"),
            "last-entry" = %status.last,
            "consistent-index" = data.database.applied.index,
            voters = status.voters.len(),
            "found etcd's data directory"
        );
        let mut urls: BTreeSet<_> = members().flat_map(|member| member.peer_urls.clone()).collect();
        // A new member has not learnt the membership yet.
        if !data.members.current.contains_key(&id) {
            urls.extend(config.initial_cluster.iter().flat_map(|(_, urls)| urls).map(ToString::to_string));
        }
        let ports = Ports::open(config, members().cloned().collect())?;
        let runtime = runtime()?;
        let readiness = if is_converted { Readiness::Confirmed } else { Readiness::Unconverted };
        let comparison = Comparison::begin(&data);
        let now = Instant::now();
        Ok(Self {
            config,
            directory,
            data,
            status,
            readiness,
            comparison,
            urls,
            ports,
            runtime,
            logged_at: now,
            activity_since: now,
        })
    }

    fn agree(&mut self) -> Result<Outcome, StartError> {
        loop {
            let survey = self.survey();
            if let Some(outcome) = self.fetch(&survey)? {
                return Ok(outcome);
            }
            if self.status.pledge.is_none() {
                checks::v2_keys(&self.data, self.config)?;
            }
            checks::may_vote(&self.data, self.config)?;
            let step = agreement::decide(&self.status, self.readiness, &survey.others);
            if let Step::Pledge(id) = step {
                self.pledge(id)?;
            }
            self.publish(&survey);
            match step {
                Step::Pledge(_) => {}
                Step::Wait if self.comparison.awaits_log() && self.has_majority(&survey) => self.convert_for_sample(),
                Step::Wait => self.wait(self.reason_to_wait(&survey), &survey),
                Step::Convert => self.convert()?,
                Step::Compare => self.compare(&survey),
                Step::Found => {
                    let cluster_id =
                        if self.data.is_restored() { restored_cluster_id(&self.data) } else { self.status.cluster_id };
                    let state = snapshot::recover(&*self.directory.disk, &self.directory.converted())?.dir;
                    let origin = convert::origin_of(&*sources::open(&state)?)?;
                    return Ok(Outcome { is_source: true, applied: self.data.first_own_entry(), cluster_id, origin });
                }
            }
        }
    }

    fn survey(&mut self) -> Survey {
        let own = self.data.members.current.get(&self.status.id).map_or(&[][..], |me| &me.peer_urls);
        let urls: Vec<_> = self.urls.iter().filter(|url| !own.contains(url)).collect();
        let dialer = self.ports.dialer(self.config);
        let survey = self.runtime.block_on(Survey::take(&self.status, restored_cluster_id(&self.data), &urls, dialer));
        self.urls.extend(survey.others.iter().flat_map(|other| other.voters.values()).flatten().cloned());
        let listed = survey.finished.values().flat_map(|cluster| &cluster.members);
        self.urls.extend(listed.flat_map(|member| member.peer_ur_ls.clone()));
        survey
    }

    fn publish(&mut self, survey: &Survey) {
        if self.status.pledge.is_some() {
            self.comparison.do_without_log();
        }
        let presence = self.comparison.presence(&self.data, survey);
        self.ports.server.bulletin.lock().status = Some(Status { presence, ..self.status.clone() });
    }

    /// Whether this voter and those that have answered are a majority.
    fn has_majority(&self, survey: &Survey) -> bool {
        let voters = &self.status.voters;
        2 * (1 + survey.others.iter().filter(|other| voters.contains_key(&other.id)).count()) > voters.len()
    }

    fn reason_to_wait(&self, survey: &Survey) -> String {
        let voters = &self.status.voters;
        let present = survey.others.iter().chain([&self.status]).filter(|it| voters.contains_key(&it.id));
        let (all, connected) = (present.clone().count(), present.filter(|it| it.sees(self.status.id)).count());
        match self.status.pledge {
            Some(id) if id != self.status.id => format!("waiting for the state of member {id:x}"),
            Some(_) if 2 * connected > voters.len() => "waiting for the others to accept this member's data".into(),
            _ if 2 * connected > voters.len() => "waiting for the member with the most recent log".into(),
            _ if 2 * all > voters.len() => "waiting for a majority that can connect to this member's peer URLs".into(),
            _ => format!("waiting for a majority: {all} of {} voters run Daymark", voters.len()),
        }
    }

    fn wait(&mut self, activity: String, survey: &Survey) {
        self.report(activity, &survey.missing, None);
        let is_brisk = self.activity_since.elapsed() < BRISK_TIME;
        std::thread::sleep(if is_brisk { BRISK_SURVEY_INTERVAL } else { SURVEY_INTERVAL });
    }

    fn report(&mut self, activity: String, missing: &[String], working_since: Option<Instant>) {
        let mut bulletin = self.ports.server.bulletin.lock();
        if bulletin.activity != activity {
            self.activity_since = Instant::now();
        }
        if bulletin.activity != activity || self.logged_at.elapsed() >= REMINDER_INTERVAL {
            let missing = (!missing.is_empty()).then(|| missing.join("; "));
            tracing::info!(
                missing,
                "etcd-can-start" = self.status.pledge.is_none(),
                "taking over etcd's data: {activity}"
            );
            self.logged_at = Instant::now();
        }
        bulletin.activity = activity;
        bulletin.working_since = working_since;
    }

    fn convert(&mut self) -> Result<(), StartError> {
        let begun = Instant::now();
        self.report("converting the database and the log".into(), &[], Some(begun));
        let state = snapshot::recover(&*self.directory.disk, &self.directory.converted())?.dir;
        let converted = convert::convert(&self.data, &state, self.config, &self.runtime);
        // The first error is the one to report.
        let converted = converted.inspect_err(|_| _ = self.directory.discard(&self.directory.scratch()))?;
        let (revision, entries) = (converted.revision, converted.changes.len());
        tracing::info!(revision, "entries-from-log" = entries, took = ?begun.elapsed(), "converted etcd's data");
        self.comparison.add_log(&converted.changes)?;
        self.readiness = Readiness::Converted;
        Ok(())
    }

    /// A member that is not going to be the source does not need its own data, so a failure does not stop it.
    fn convert_for_sample(&mut self) {
        if let Err(error) = self.convert() {
            tracing::warn!(%error, "only etcd's database is compared with the other members, and not its log");
            self.comparison.do_without_log();
        }
    }

    fn compare(&mut self, survey: &Survey) {
        let comparing = self.comparison.compare(&self.data, survey, self.ports.dialer(self.config));
        match self.runtime.block_on(comparing) {
            Finding::Confirmed => self.readiness = Readiness::Confirmed,
            Finding::Pending(activity) => {
                self.publish(survey);
                self.wait(activity, survey);
            }
        }
    }

    fn pledge(&mut self, id: u64) -> Result<(), StartError> {
        self.data.log.sync()?;
        self.status.pledge = Some(id);
        self.directory.write_record(&Record { status: self.status.clone(), outcome: None })?;
        tracing::info!(source = format!("{id:x}"), "locked etcd out of its data directory");
        if id != self.status.id {
            self.directory.discard(&self.directory.converted())?;
        }
        Ok(())
    }

    /// Gets the state from a member that has finished, if there is one.
    fn fetch(&mut self, survey: &Survey) -> Result<Option<Outcome>, StartError> {
        let Some(cluster_id) = survey.finished.values().next().map(|cluster| cluster.cluster_id) else {
            return Ok(None);
        };
        let id = self.status.id;
        let mut sources = Vec::new();
        for (url, cluster) in &survey.finished {
            if cluster.removed.contains(&id) {
                return Err(identity::removed(id));
            }
            if identity::has_started(cluster, id) {
                // It would vote without the entries that it has acknowledged since.
                return Err(StartError::new(
                    format!("member {id:x} has run Daymark before, according to {url}, but has etcd's files now"),
                    format!(
                        "if the cluster has gone back to etcd or was restored since, the member at {url} has an outdated \
                         data directory: stop it, and correct its --data-dir; if it has the current data, {REPLACE}"
                    ),
                ));
            }
            if cluster.members.iter().any(|member| member.id == id) {
                let sender = cluster.members.iter().find(|member| member.peer_ur_ls.contains(url));
                sources.extend(sender.map(|sender| (sender.id, url.clone())));
            }
        }
        if sources.is_empty() {
            return Ok(None);
        }
        self.report("fetching the state of the cluster".into(), &[], Some(Instant::now()));
        let dir = self.directory.fetched();
        self.directory.disk.create_dir_all(&dir)?;
        let mut replacement = Replacement::new(self.directory.disk.clone(), &dir, 0);
        // A member that was started on an empty directory has no state to give while it waits for a cluster.
        let least_index = if survey.finished.values().all(is_serving) { 1 } else { self.data.committed() + 1 };
        let asking = Asking {
            identity: Identity { cluster_id, member_id: id },
            least: LogId { term: 0, index: least_index },
            tls: self.ports.server.peer_tls.as_deref(),
            election: self.config.election,
            timeout: self.config.election,
        };
        match self.runtime.block_on(asking.fetch(sources, &mut replacement)) {
            Ok((received, _)) => {
                let state = sources::open(received.dir())?;
                if !convert::has_entries_of_etcd(&*state, self.data.committed())? {
                    return Err(StartError::new(
                        "the other members run Daymark without this member's data: they were started on empty or \
                         outdated directories",
                        "etcd's files here are unchanged: stop the other members, and check their --data-dir and its \
                         mount; if their data is the right one, move this data directory away",
                    ));
                }
                let (applied, origin) = (received.manifest().applied, convert::origin_of(&*state)?);
                drop(state);
                replacement.install(received)?;
                Ok(Some(Outcome { is_source: false, applied, cluster_id, origin }))
            }
            Err(NoSnapshot::Removed) => Err(identity::removed(id)),
            // The volume may have room for only one state. The own one is kept until then, because a source may have none.
            Err(NoSnapshot::Disk(StorageError::Full { .. }))
                if self.status.pledge.is_none() && self.readiness != Readiness::Unconverted =>
            {
                self.directory.discard(&self.directory.converted())?;
                self.readiness = Readiness::Unconverted;
                Ok(None)
            }
            Err(NoSnapshot::Disk(error)) => Err(error.into()),
            Err(NoSnapshot::Sources(_)) => Ok(None),
        }
    }
}
