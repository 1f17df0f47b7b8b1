//! What the operations report while they run. The text of an event is only for people.

use std::cell::Cell;
use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use daymark_admin::source::HANDED_OVER;
use daymark_admin::{Error, Progress};
use daymark_client::history::Summary;
use daymark_core::text::shell_word;

use crate::time::Time;
use crate::units::{plural, size};

/// What an operation reports. A failure in an event does not end the operation.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Event {
    /// A long step has begun, or has reached `bytes`. `total_bytes` is 0 if unknown. Several steps may run at once.
    Step { id: u64, stage: Stage, bytes: u64, total_bytes: u64 },
    /// That step has completed or failed.
    StepEnded { id: u64, stage: Stage },
    /// From the recorder of the cluster, or from that of one of its tenants.
    Recorder { tenant: Option<String>, event: RecorderEvent },
    /// These `AWS_*` variables are set, and have no effect.
    VariablesIgnored(Vec<String>),
    /// The time in the name of a file shows that a clock is wrong.
    FileInFuture { name: String },
    /// A file cannot be read. The operation fails later if it needs that file.
    FileSkipped(Error),
    /// The backups in `location` do not record changes of users, so the restore has those of a full backup.
    UsersFromFull { location: String, time: Time },
    /// The restore lacks something, and was allowed to.
    LackAccepted(Error),
    /// The restored store has the alarm of a cutover.
    SwitchAlarmKept,
    /// This is the newest state.
    NewestChosen { time: Time, revision: i64 },
    /// This is the last state that was recorded by the time `wanted`.
    TimeResolved { wanted: Time, time: Time, revision: i64 },
    /// The restore covers a single tenant.
    OnlyTenant { name: String },
    /// The restore starts from this full backup.
    ReadingFull { name: String },
    /// A full backup is unusable, so an older one is tried.
    FullSkipped(Error),
    /// The first full backup of a tenant is slightly newer than the chosen time, and is used anyway.
    LaterStateUsed(Error),
    /// The checksum of a snapshot is not verified, as requested.
    ChecksumSkipped,
    /// The restore may fill the disk.
    LowDiskSpace { dir: PathBuf, free_bytes: u64, wanted_bytes: u64 },
    /// A single keyspace has been rebuilt in the scratch directory.
    StateFound { series: u32, revision: i64 },
    /// A tenant has been restored from its own backups.
    TenantRestored { name: String, series: u32, revision: i64 },
    /// A tenant is left out, as requested.
    TenantLeftOut { name: String },
    /// A restored tenant lacks changes.
    TenantOlder { name: String, reason: String },
    /// The newest backup of a tenant ends before a revision that the cluster had listed.
    TenantBehind { name: String, reached_revision: i64 },
    /// A tenant comes from the cluster's full backup, and may lack later changes.
    TenantFromFull { name: String, revision: i64 },
    /// No backup has the data of a tenant.
    TenantMissing { name: String },
    /// A tenant is not restored as open, because the users that protected it are missing.
    TenantClosed { name: String },
    /// A tenant loses these client names, because its restored users are older than its settings.
    ClientNamesWithheld { name: String, client_names: Vec<String> },
    /// The recorder has excluded the changes of tenants.
    TenantsNotFollowed,
    /// The recorder could not list the tenants after this time.
    TenantsUnknown { after: Time },
    /// All tenants of a continuous backup are done. `count` includes the incomplete ones.
    TenantsRestored { count: usize, incomplete: usize },
    /// All tenants of a single snapshot are done.
    TenantsCopied { count: usize },
    /// Several tenants share a client name, and the backup does not say which one it reaches.
    FirstTenantGuessed { client_name: String, tenant: String },
    /// The data directory is complete.
    MemberRestored { revision: i64, data_dir: PathBuf, name: String, member_id: u64, cluster_id: u64 },
    /// A trial restore has succeeded. `tenant` is set for each tenant in that of a whole cluster.
    Verified { tenant: Option<String>, series: u32, revision: i64, compared: Compared },
    /// A scratch directory could not be removed.
    ScratchLeft { dir: PathBuf, error: Error },
    /// A tenant or part of a fleet is read from the backups of one cell.
    ReadingTenant { name: String, location: String },
    /// The home or a part of a split tenant still exists, and is not restored.
    PieceKept { name: String, cell: String },
    /// The backups of a cell begin after the chosen time.
    NoBackupOfTime { location: String },
    /// The backups of a cell end before the tenant's arrival, so those of its previous cell are used.
    CellSkipped { cell: String, tenant: String },
    /// The history of a tenant lacks the time that it spent in this cell.
    CellUnreadable { cell: String, error: Error },
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Step { stage, bytes, .. } => write!(f, "{}: {}", stage.label(), size(*bytes)),
            Self::StepEnded { stage, .. } => write!(f, "{}: ended", stage.label()),
            Self::Recorder { tenant, event } => write!(f, "{}{event}", label(tenant.as_deref())),
            Self::VariablesIgnored(names) => {
                write!(f, "warning: these variables have no effect on Daymark: {}", names.join(", "))
            }
            Self::FileInFuture { name } => {
                write!(f, "warning: {name} is dated in the future: check the clock of this machine")
            }
            Self::FileSkipped(error) | Self::LackAccepted(error) => write!(f, "warning: {error}"),
            Self::UsersFromFull { location, time } => write!(
                f,
                "warning: the users and roles are those of the full backup of {time}; {location} does not record later \
                 changes of them"
            ),
            Self::SwitchAlarmKept => write!(
                f,
                "warning: {HANDED_OVER}; the restored store refuses writes until you run daymark alarm disarm"
            ),
            Self::NewestChosen { time, revision } => write!(f, "the newest backup is of {time}, revision {revision}"),
            Self::TimeResolved { wanted, time, revision } => {
                write!(f, "the last state that is known at {wanted} is of {time}, revision {revision}")
            }
            Self::OnlyTenant { name } => write!(f, "restoring only the tenant {name}"),
            Self::ReadingFull { name } => write!(f, "reading {name}"),
            Self::FullSkipped(error) => write!(f, "{error}; looking for an older full backup"),
            Self::LaterStateUsed(error) => write!(f, "warning: {error}; that state, from a moment later, is restored"),
            Self::ChecksumSkipped => write!(f, "the file's checksum is not looked at; its pages and records are"),
            Self::LowDiskSpace { dir, free_bytes, wanted_bytes } => write!(
                f,
                "warning: {} are free in {}; the restore may take up to {}",
                size(*free_bytes),
                dir.display(),
                size(*wanted_bytes)
            ),
            Self::StateFound { series, revision } => write!(f, "found revision {revision} of series {series:08x}"),
            Self::TenantRestored { name, series, revision } => {
                write!(f, "tenant {name}: revision {revision} of series {series:08x}")
            }
            Self::TenantLeftOut { name } => write!(f, "warning: the tenant {name} is left out"),
            Self::TenantOlder { name, reason } => write!(f, "warning: tenant {name}: {reason}"),
            Self::TenantBehind { name, reached_revision } => write!(
                f,
                "warning: the tenant {name} had reached revision {reached_revision}; its last changes are missing"
            ),
            Self::TenantFromFull { name, revision } => write!(
                f,
                "warning: tenant {name}: it has revision {revision}, of the cluster's full backup. Its own backup \
                 has no state of this time, so LATER CHANGES MAY BE MISSING"
            ),
            Self::TenantMissing { name } => {
                write!(f, "warning: tenant {name}: it is NOT RESTORED, because no backup has its data")
            }
            Self::TenantClosed { name } => {
                write!(
                    f,
                    "warning: tenant {name}: its restored state lacks the users that protected it, so it is not opened"
                )
            }
            Self::ClientNamesWithheld { name, client_names } => write!(
                f,
                "warning: tenant {name}: its restored users are older than its settings, and could give these client \
                 names more access, so they are removed: {}; check the users, and add the names with `daymark tenant \
                 update`",
                client_names.join(", ")
            ),
            Self::TenantsNotFollowed => write!(
                f,
                "warning: this backup did not follow tenants, so those created after its full backup are missing"
            ),
            Self::TenantsUnknown { after } => write!(
                f,
                "warning: the backup could not list tenants after {after}, so their LATER CHANGES MAY BE MISSING"
            ),
            Self::TenantsRestored { count, incomplete } => write!(
                f,
                "{} of {} complete, {incomplete} older or missing",
                count - incomplete,
                plural(*count, "tenant")
            ),
            Self::TenantsCopied { count } => write!(f, "restored {}", plural(*count, "tenant")),
            Self::FirstTenantGuessed { client_name, tenant } => write!(
                f,
                "warning: the client name {client_name} has several tenants; check that {tenant} is to be its first \
                 one"
            ),
            Self::MemberRestored { revision, data_dir, name, member_id, cluster_id } => write!(
                f,
                "restored revision {revision} into {}\nstart the member with --name {} and this data directory; it \
                 is {member_id:x} of cluster {cluster_id:x}",
                data_dir.display(),
                shell_word(name)
            ),
            Self::Verified { tenant, series, revision, compared } => {
                write!(f, "{}revision {revision} of series {series:08x} restores; {compared}", label(tenant.as_deref()))
            }
            Self::ScratchLeft { dir, error } => {
                write!(f, "warning: could not remove {}, which may hold restored keys: {error}", dir.display())
            }
            Self::ReadingTenant { name, location } => write!(f, "reading {name} from {location}"),
            Self::PieceKept { name, cell } => write!(f, "{name} stays as it is, in {cell}"),
            Self::NoBackupOfTime { location } => write!(f, "warning: {location} has no backup of that time"),
            Self::CellSkipped { cell, tenant } => write!(
                f,
                "warning: the backups of {cell} end before {tenant} came there, so its changes there are missing"
            ),
            Self::CellUnreadable { cell, error } => write!(f, "Warning: the backups of {cell} are left out: {error}"),
        }
    }
}

fn label(tenant: Option<&str>) -> String {
    tenant.map(|name| format!("tenant {name}: ")).unwrap_or_default()
}

/// What a recorder reports.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum RecorderEvent {
    /// A continuous backup has started.
    Started { location: String },
    /// The last series cannot be continued.
    SeriesEnded { series: u32, reason: String },
    /// A new series begins. It can be restored once it has a full backup.
    SeriesBegan { series: u32, revision: i64 },
    /// A full backup is complete.
    FullSaved { name: String, bytes: u64 },
    /// A single pass has saved everything.
    Saved { revision: i64, location: String, tenants: usize },
    /// No changes are recorded until a retry succeeds.
    Interrupted(Error),
    /// A full backup, a listing, an expiry or the saving of users has failed. Changes of keys are still recorded.
    UpkeepFailed(Error),
    /// A restore of the newest state would fail, although it was possible before.
    NotRestorable(Error),
    /// Files of the current series have disappeared, or are damaged.
    FilesLost { location: String },
    /// The cluster does not list its tenants.
    TenantsUnlisted(Error),
    /// A restore of this revision cannot be compared with a hash.
    HashMissing { revision: i64, error: Error },
    /// A file of changes could not be written, and is tried again.
    WriteDelayed(Error),
    /// The same for a file with the changes of many tenants.
    BundleDelayed(Error),
    /// The run ends without a complete backup of a tenant, and will fail.
    Incomplete(Error),
}

impl fmt::Display for RecorderEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Started { location } => write!(f, "backing up to {location}"),
            Self::SeriesEnded { reason, .. } => {
                write!(f, "the last backup cannot be continued, so a full one follows: {reason}")
            }
            Self::SeriesBegan { series, revision } => {
                write!(f, "the series {series:08x} begins at revision {revision}")
            }
            Self::FullSaved { name, bytes } => write!(f, "saved the full backup {name} ({})", size(*bytes)),
            Self::Saved { revision, location, tenants: 0 } => {
                write!(f, "backed up to revision {revision} in {location}")
            }
            Self::Saved { revision, location, tenants } => {
                write!(f, "backed up to revision {revision} in {location}, and {}", plural(*tenants, "tenant"))
            }
            Self::Interrupted(error) => write!(f, "the backup is interrupted, and tries again: {error}"),
            Self::UpkeepFailed(error) => write!(f, "{error}"),
            Self::NotRestorable(error) => write!(f, "the newest state cannot be restored: {error}"),
            Self::FilesLost { location } => {
                write!(f, "files of the backup in {location} are gone or damaged, so a full one follows")
            }
            Self::TenantsUnlisted(error) => {
                write!(f, "tenants are not backed up, because they cannot be listed: {error}")
            }
            Self::HashMissing { revision, error } => {
                write!(f, "the hash of revision {revision} is not recorded: {error}")
            }
            Self::WriteDelayed(error) => write!(f, "the changes wait in memory: {error}"),
            Self::BundleDelayed(error) => write!(f, "the changes of the tenants wait in memory: {error}"),
            Self::Incomplete(error) => write!(f, "{error}"),
        }
    }
}

/// What a restored state was found to agree with.
#[derive(Copy, Clone, Debug, Default)]
#[non_exhaustive]
pub struct Compared {
    /// The number of single keys.
    pub samples: usize,
    /// The number of keys and their hash, if the backup has recorded them.
    pub summary: Option<Summary>,
    /// The revision of a summary that the backup has near this state, if it has none of the state itself.
    pub(crate) other_summary_revision: Option<i64>,
}

impl fmt::Display for Compared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let samples = self.samples;
        match self.summary {
            Some(Summary { hash: Some(_), key_count, .. }) => {
                write!(f, "its {key_count} keys have the hash that the cluster had")
            }
            Some(Summary { key_count, .. }) => {
                write!(f, "it has the cluster's {key_count} keys, of which {samples} were compared; it has no hash")
            }
            None => write!(f, "the backup has no hash of it; {samples} keys were compared"),
        }
    }
}

/// What a long step does.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Stage {
    Saving,
    Downloading,
    Reading,
    Checking,
    Restoring,
    AddingChanges,
    Indexing,
    RestoringTenants,
}

impl Stage {
    /// The label of a progress bar.
    pub fn label(self) -> &'static str {
        match self {
            Self::Saving => "saving",
            Self::Downloading => "downloading",
            Self::Reading => "reading",
            Self::Checking => "checking",
            Self::Restoring => "restoring",
            Self::AddingChanges => "adding changes",
            Self::Indexing => "indexing",
            Self::RestoringTenants => "restoring tenants",
        }
    }
}

/// Reports one long step, which ends when this is dropped.
pub(crate) struct Meter<'a> {
    progress: &'a Progress<Event>,
    id: u64,
    stage: Stage,
    bytes: Cell<u64>,
    total_bytes: u64,
}

impl<'a> Meter<'a> {
    pub fn begin(progress: &'a Progress<Event>, stage: Stage, total_bytes: u64) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let meter =
            Self { progress, id: NEXT_ID.fetch_add(1, Ordering::Relaxed), stage, bytes: Cell::new(0), total_bytes };
        meter.add(0);
        meter
    }

    /// Counts `bytes` as done. A restore calls this for each record, so most calls report nothing.
    pub fn add(&self, bytes: u64) {
        const BYTES_PER_EVENT: u64 = 16 << 10;
        let before = self.bytes.get();
        let bytes = before + bytes;
        self.bytes.set(bytes);
        if before == 0 || before / BYTES_PER_EVENT != bytes / BYTES_PER_EVENT {
            self.progress.report(Event::Step { id: self.id, stage: self.stage, bytes, total_bytes: self.total_bytes });
        }
    }

    /// Corrects the total.
    pub fn set_remaining(&mut self, bytes: u64) {
        self.total_bytes = self.bytes.get().saturating_add(bytes);
    }
}

impl Drop for Meter<'_> {
    fn drop(&mut self) {
        self.progress.report(Event::StepEnded { id: self.id, stage: self.stage });
    }
}
