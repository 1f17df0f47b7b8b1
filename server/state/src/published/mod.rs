//! [`Published`], the state that all threads of a member can read.
//!
//! The apply thread executes committed log entries. It then publishes the results here, that is, makes them visible to
//! other threads: the keyspace, the applied index, alarms, members, users and changes of leases. The net threads, which
//! serve the connections of clients, answer requests from this state. Background threads add the free disk space and
//! the size of the data. Counters for metrics are kept here, too.
//!
//! Each tenant has a [`Published`] of its own, and so has the store outside the tenants, *tenant zero*. What they have
//! in common is a [`MemberState`]. It leads to no keyspace, so code reaches only the tenant that it was given.

#[allow(clippy::disallowed_methods, reason = "it times the pauses of periodic work")]
pub mod activity;
pub mod consumers;
pub mod data_size;
pub mod diagnosis;
pub mod durability_lag;
pub mod fence;
pub mod happenings;
pub mod headers;
pub mod journals;
pub mod leases;
pub mod mailbox;
pub mod members;
pub mod tenancy;
pub mod watched;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use daymark_core::budget::Budget;
use daymark_core::limits;
use daymark_core::memory::Use;
use daymark_core::metrics::{AppliedCounters, FailureCounters, MemberDurations, PromotionCounters};
use daymark_core::response::ResponseMemory;
use daymark_storage::LogId;
use daymark_storage::mvcc::Keyspace;
use tokio::sync::watch;

use daymark_api::etcdserverpb as pb;

use crate::auth::table::AuthTable;
use crate::auth::token::{TokenSpec, Tokens};
use activity::Activity;
use consumers::Consumers;
use data_size::DataSize;
use diagnosis::Diagnosis;
use fence::PublishedFence;
use happenings::Happenings;
use journals::JournalRanges;
use leases::LeaseFeed;
use mailbox::Mailbox;
use members::{MemberList, Role};
use tenancy::Tenancy;

/// How much disk space is left for writes, best first.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum DiskSpace {
    /// All writes are served.
    Ok = 0,
    /// Writes that add data are refused; deletes are served.
    Low = 1,
    /// Deletes are refused, too, and leases do not expire, because both add to the history on disk. Reads, lease
    /// renewals and compactions of the history are served.
    Exhausted = 2,
}

impl DiskSpace {
    fn from_u8(value: u8) -> Self {
        match value {
            0 => Self::Ok,
            1 => Self::Low,
            _ => Self::Exhausted,
        }
    }
}

/// The state of one tenant, or of tenant zero, that all threads of a member share. The apply thread writes most of it.
pub struct Published {
    /// `None` for tenant zero.
    pub tenant: Option<Arc<Tenancy>>,
    member: Arc<MemberState>,
    /// For each net thread, by number: where the apply thread puts the events for its watchers.
    pub mailboxes: Vec<Arc<Mailbox>>,
    /// The keys and their history, for reading.
    pub keyspace: Arc<Keyspace>,
    /// The cluster id in response headers. Each tenant has its own.
    pub cluster_id: u64,
    /// Where the store stands in a move.
    pub fence: Arc<PublishedFence>,
    /// The size of the data, for the quota and for metrics.
    pub size: DataSize,
    /// Changes of leases, for the lessor. The lessor is the component that tracks when leases expire.
    pub leases: LeaseFeed,
    /// Notified whenever a bookmark may have ended. A bookmark is a named position from which a watch resumes. It ends
    /// when it is deleted or lags too far. After a notification, each stream that reads from a bookmark checks whether
    /// its bookmark has ended.
    pub bookmark_ended: watch::Sender<()>,
    /// Who watches bookmarks at this member.
    pub consumers: Consumers,
    /// The key ranges that have a journal. A journal is a stored copy of the events of a range, kept for bookmarks.
    pub journals: ArcSwap<JournalRanges>,
    /// Active alarms, ordered by member and type.
    pub alarms: ArcSwap<Vec<pb::AlarmMember>>,
    /// Users, roles, and whether authentication is enabled. A changed table is stored before later revisions become
    /// visible, so that no read is checked against permissions that are older than its data.
    pub auth: ArcSwap<AuthTable>,
    /// False only while `auth` says that authentication is disabled.
    may_be_auth_enabled: AtomicBool,
    /// The tokens of logged-in users. Each member keeps its own.
    pub tokens: Tokens,
}

/// The part of [`Published`] that belongs to the member, whatever the tenant.
pub struct MemberState {
    /// One [`Mailbox`] for each net thread, by number. It gets all replies, and the events of tenant zero.
    pub threads: Vec<Arc<Mailbox>>,
    /// The memory of the writes that wait to be proposed, on all net threads.
    pub waiting_writes: Arc<Budget>,
    /// The memory of the applied batches of all tenants.
    pub tenant_events: Arc<Budget>,
    pub responses: Arc<ResponseMemory>,
    /// The id of this member.
    pub member_id: u64,
    /// The log index up to which `keyspace`, `leases`, `alarms`, `members` and `auth` are current.
    /// It is stored after them.
    applied_index: AtomicU64,
    applied_term: AtomicU64,
    /// Bytes of the commands that were applied since this member started.
    applied_bytes: AtomicU64,
    /// A [`DiskSpace`].
    disk_space: AtomicU8,
    /// Free space on the volume of the data; `u64::MAX` while it is not known.
    free_bytes: AtomicU64,
    /// Size of that volume; `u64::MAX` while it is not known.
    volume_bytes: AtomicU64,
    /// As `free_bytes`, for the volume of the write-ahead log, which may be the same one.
    log_free_bytes: AtomicU64,
    /// As `volume_bytes`, for the volume of the write-ahead log.
    log_volume_bytes: AtomicU64,
    /// Whether the member is busy or idle. Periodic work slows down while it is idle.
    pub activity: Activity,
    /// Facts that show why a cluster does not form. `daymark status` reads them through metrics.
    pub diagnosis: Diagnosis,
    /// For the console's timeline.
    pub happenings: Happenings,
    /// Counts of the applied commands (replicated write requests), for metrics.
    pub counters: AppliedCounters,
    /// Counts of commands that timed out and of failed or slow read indexes, for metrics.
    pub failures: FailureCounters,
    /// How long hashes, defragmentations and snapshots took, for metrics.
    pub durations: MemberDurations,
    /// Results of requests to promote learners, for metrics.
    pub promotions: PromotionCounters,
    /// The members, and the ids of removed ones.
    pub members: ArcSwap<MemberList>,
    /// The members that were known at the start and may not be in `members` yet: the initial members of a new cluster,
    /// or the members of the cluster that this member joins.
    initial_members: ArcSwap<Vec<pb::Member>>,
    /// This member's [`Role`].
    role: AtomicU8,
}

impl std::ops::Deref for Published {
    type Target = MemberState;

    fn deref(&self) -> &MemberState {
        &self.member
    }
}

impl Published {
    /// Creates the state for a keyspace that was just opened, with default settings for tokens. The applied index is 0
    /// and the tables are empty until the apply thread publishes them.
    pub fn new(keyspace: Arc<Keyspace>, cluster_id: u64, member_id: u64, mailboxes: Vec<Arc<Mailbox>>) -> Arc<Self> {
        let tokens = Tokens::new(TokenSpec::default(), Duration::ZERO);
        Self::with_tokens(keyspace, cluster_id, member_id, mailboxes, tokens)
    }

    /// Like [`Published::new`], but with the given store of authentication tokens.
    pub fn with_tokens(
        keyspace: Arc<Keyspace>,
        cluster_id: u64,
        member_id: u64,
        mailboxes: Vec<Arc<Mailbox>>,
        tokens: Tokens,
    ) -> Arc<Self> {
        let member = Arc::new(MemberState {
            threads: mailboxes.clone(),
            waiting_writes: Budget::new(Use::WaitingWrites.bytes_of_threads(mailboxes.len())),
            responses: Arc::default(),
            tenant_events: Budget::new(Use::AppliedEvents.bytes_of_threads(mailboxes.len())),
            member_id,
            applied_index: AtomicU64::new(0),
            applied_term: AtomicU64::new(0),
            applied_bytes: AtomicU64::new(0),
            disk_space: AtomicU8::new(DiskSpace::Ok as u8),
            free_bytes: AtomicU64::new(u64::MAX),
            volume_bytes: AtomicU64::new(u64::MAX),
            log_free_bytes: AtomicU64::new(u64::MAX),
            log_volume_bytes: AtomicU64::new(u64::MAX),
            activity: Activity::default(),
            diagnosis: Diagnosis::default(),
            happenings: Happenings::default(),
            counters: AppliedCounters::default(),
            failures: FailureCounters::default(),
            durations: MemberDurations::default(),
            promotions: PromotionCounters::default(),
            members: ArcSwap::default(),
            initial_members: ArcSwap::default(),
            role: AtomicU8::new(Role::Voter as u8),
        });
        Self::of(None, member, keyspace, cluster_id, mailboxes, tokens)
    }

    /// Creates the state of a tenant beside this one, which must be that of tenant zero.
    pub fn for_tenant(&self, tenant: Arc<Tenancy>, keyspace: Arc<Keyspace>) -> Arc<Self> {
        let cluster_id = tenancy::cluster_id(self.cluster_id, &tenant.record());
        let mailboxes = self.threads.iter().map(|_| Mailbox::of_tenant(Use::AppliedEvents.bytes() / 8)).collect();
        Self::of(Some(tenant), self.member.clone(), keyspace, cluster_id, mailboxes, self.tokens.for_tenant(cluster_id))
    }

    /// Returns the builder of this store's response headers.
    pub fn responder(&self) -> headers::Responder {
        headers::Responder::new(self.cluster_id, self.member_id, self.tenant.as_deref())
    }

    fn of(
        tenant: Option<Arc<Tenancy>>,
        member: Arc<MemberState>,
        keyspace: Arc<Keyspace>,
        cluster_id: u64,
        mailboxes: Vec<Arc<Mailbox>>,
        tokens: Tokens,
    ) -> Arc<Self> {
        Arc::new(Self {
            fence: tenant.as_ref().map(|tenant| tenant.fence.clone()).unwrap_or_default(),
            tenant,
            member,
            mailboxes,
            keyspace,
            cluster_id,
            size: DataSize::default(),
            leases: LeaseFeed::new(leases::CHANGES_MAX),
            bookmark_ended: watch::Sender::new(()),
            consumers: Consumers::default(),
            journals: ArcSwap::default(),
            alarms: ArcSwap::default(),
            auth: ArcSwap::default(),
            may_be_auth_enabled: AtomicBool::new(false),
            tokens,
        })
    }

    /// The id of the tenant; 0 for tenant zero.
    pub fn tenant_id(&self) -> u64 {
        self.tenant.as_ref().map_or(0, |tenant| tenant.id)
    }

    /// The tenant's quota, or `of_member` for tenant zero. A negative one is none.
    pub fn quota_bytes(&self, of_member: i64) -> i64 {
        self.tenant.as_ref().map_or(of_member, |tenant| tenant.setting(|settings| settings.quota_bytes))
    }

    /// Replaces the table of users and roles. Called by the apply thread after a user or a role has changed, or
    /// authentication was enabled or disabled.
    pub fn publish_auth(&self, table: Arc<AuthTable>) {
        let is_enabled = table.is_enabled();
        // The flag becomes true before the table is enabled, and false after it is disabled. So a
        // reader that finds it false would have found a disabled table.
        self.may_be_auth_enabled.fetch_or(is_enabled, Ordering::SeqCst);
        self.auth.store(table);
        self.may_be_auth_enabled.store(is_enabled, Ordering::SeqCst);
    }

    /// Whether authentication is enabled. Costs one atomic load while it is disabled.
    pub fn is_auth_enabled(&self) -> bool {
        self.may_be_auth_enabled.load(Ordering::SeqCst) && self.auth.load().is_enabled()
    }

    /// Whether there is enough disk space for a merge (a RocksDB compaction). A merge needs space because it writes new
    /// files before it removes the old ones.
    pub fn has_space_to_merge(&self) -> daymark_storage::Result<bool> {
        let size = self.keyspace.size()?;
        let kept_bytes = self.size.data_bytes().min(self.size.file_bytes(&self.keyspace));
        Ok(self.free_bytes() >= kept_bytes.min(size.merge_bytes) + size.flush_bytes_min())
    }
}

impl MemberState {
    /// The index of the last log entry whose effects are visible here.
    pub fn applied_index(&self) -> u64 {
        self.applied_index.load(Ordering::SeqCst)
    }

    /// Replaces the member list. Called by the apply thread after the list has changed.
    pub fn publish_members(&self, members: Arc<MemberList>) {
        let role = members.get(self.member_id).map(|member| members.role(member)).unwrap_or_default();
        self.members.store(members);
        self.role.store(role as u8, Ordering::Release);
    }

    /// Sets the members that are known at the start. Until the replicated member list contains a member, its name and
    /// URLs come from these initial members.
    pub fn set_initial_members(&self, members: Vec<pb::Member>) {
        self.initial_members.store(Arc::new(members));
    }

    /// This member's role. Costs one atomic load.
    pub fn role(&self) -> Role {
        match self.role.load(Ordering::Acquire) {
            role if role == Role::Learner as u8 => Role::Learner,
            role if role == Role::Replica as u8 => Role::Replica,
            _ => Role::Voter,
        }
    }

    /// Whether this member was removed from the cluster, which is final.
    pub fn was_removed(&self) -> bool {
        self.members.load().removed.contains(&self.member_id)
    }

    /// The id and the peer URLs of each of the [`known_members`](Self::known_members).
    pub fn peer_urls(&self) -> Vec<(u64, Vec<String>)> {
        self.known_members().into_iter().map(|member| (member.id, member.peer_ur_ls)).collect()
    }

    /// The members in the replicated list, followed by the [initial members](Self::set_initial_members) that are
    /// neither in that list nor removed.
    pub fn known_members(&self) -> Vec<pb::Member> {
        let (list, before) = (self.members.load(), self.initial_members.load());
        let is_new = |member: &&pb::Member| list.get(member.id).is_none() && !list.removed.contains(&member.id);
        list.members.iter().chain(before.iter().filter(is_new)).cloned().collect()
    }

    /// The name of a member, from the replicated list or else from the initial members.
    pub fn member_name(&self, id: u64) -> Option<String> {
        let (list, before) = (self.members.load(), self.initial_members.load());
        let found = list.get(id).or_else(|| before.iter().find(|member| member.id == id));
        found.map(|member| member.name.clone())
    }

    /// The term of the entry at [`MemberState::applied_index`]. Once that term is the current term, everything that
    /// earlier leaders have committed is visible here.
    pub fn applied_term(&self) -> u64 {
        self.applied_term.load(Ordering::Acquire)
    }

    /// Which writes the free disk space still allows.
    pub fn disk_space(&self) -> DiskSpace {
        DiskSpace::from_u8(self.disk_space.load(Ordering::Relaxed))
    }

    /// Sets the result of [`MemberState::disk_space`], and returns the previous value.
    pub fn set_disk_space(&self, disk_space: DiskSpace) -> DiskSpace {
        DiskSpace::from_u8(self.disk_space.swap(disk_space as u8, Ordering::Relaxed))
    }

    /// The free space on the volume of the data, as last measured; `u64::MAX` if the free space is not known.
    pub fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// The free space on the volume of the data, minus a reserve that must always stay free. Deletes and RocksDB's
    /// compactions may use this much.
    pub fn spare_bytes(&self) -> u64 {
        self.free_bytes().saturating_sub(limits::disk_reserves(self.volume_bytes()).1)
    }

    /// Size of the volume of the data; `u64::MAX` if it is not known.
    pub fn volume_bytes(&self) -> u64 {
        self.volume_bytes.load(Ordering::Relaxed)
    }

    /// Sets the size of the volume of the data.
    pub fn set_volume_bytes(&self, bytes: u64) {
        self.volume_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Sets the free space on the volume of the data.
    pub fn set_free_bytes(&self, bytes: u64) {
        self.free_bytes.store(bytes, Ordering::Relaxed);
    }

    /// As [`MemberState::free_bytes`], for the volume of the write-ahead log.
    pub fn log_free_bytes(&self) -> u64 {
        self.log_free_bytes.load(Ordering::Relaxed)
    }

    /// As [`MemberState::volume_bytes`], for the volume of the write-ahead log.
    pub fn log_volume_bytes(&self) -> u64 {
        self.log_volume_bytes.load(Ordering::Relaxed)
    }

    /// Sets the size and the free space of the volume of the write-ahead log.
    pub fn set_log_volume(&self, volume_bytes: u64, free_bytes: u64) {
        self.log_volume_bytes.store(volume_bytes, Ordering::Relaxed);
        self.log_free_bytes.store(free_bytes, Ordering::Relaxed);
    }

    /// Bytes of the commands that were applied since this member started.
    pub fn applied_bytes(&self) -> u64 {
        self.applied_bytes.load(Ordering::Relaxed)
    }

    /// Adds to [`MemberState::applied_bytes`]. Called by the apply thread.
    pub fn add_applied_bytes(&self, bytes: u64) {
        self.applied_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Sets the applied index and term. Called by the apply thread once the effects of all entries up to `id` are
    /// visible.
    pub fn set_applied(&self, id: LogId) {
        self.applied_term.store(id.term, Ordering::Release);
        self.applied_index.store(id.index, Ordering::SeqCst);
    }
}
