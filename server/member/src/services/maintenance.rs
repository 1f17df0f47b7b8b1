//! etcd's Maintenance service: status, alarms, defragmentation, hashes, leadership transfer and downgrades. The front
//! end, the layer that validates and authorizes client requests, calls [`Maintenance`]. The `Snapshot` method is in
//! [`snapshot`](super::snapshot).

use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use daymark_api::daymark::v1::MemberStatusResponse;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::alarm_request::AlarmAction;
use daymark_api::etcdserverpb::downgrade_request::DowngradeAction;
use daymark_core::command::{Identity, Kind};
use daymark_core::error::Error;
use daymark_core::request::{Context, Reply};
use daymark_core::status::Audience;
use daymark_core::version::{CLUSTER_VERSION, ETCD_VERSION};
use daymark_raft::Handle;
use daymark_state::apply::state::{alarms, bookmarks};
use daymark_state::published::Published;
use daymark_state::published::fence::FenceState;
use daymark_state::published::members::Role;

use super::snapshot::Snapshots;
use crate::background::disk_space;
use crate::config::requests::Settings;
use crate::pool::Pool;
use crate::pool::long_work::LongWork;
use crate::propose::Proposer;
use crate::read::{Reader, header};

/// The Maintenance service. Each net thread (a thread that serves client connections) has its own instance, but all
/// instances share `snapshots` and the job queues `defragmentations` and `exports`.
pub struct Maintenance {
    pub reader: Rc<Reader>,
    pub published: Arc<Published>,
    pub raft: Handle,
    pub settings: Arc<Settings>,
    pub pool: Pool,
    pub proposer: Rc<Proposer>,
    /// The settings and limits for `Snapshot` calls.
    pub snapshots: Arc<Snapshots>,
    /// Runs defragmentations, one at a time.
    pub defragmentations: LongWork,
    /// Runs the jobs that read the whole state, one at a time: preparing a snapshot, and hashing all records.
    pub exports: LongWork,
}

impl Maintenance {
    /// Answers `Status` from this member's own state, without asking the leader.
    pub fn status(&self) -> pb::StatusResponse {
        let (published, raft) = (&self.published, self.raft.status());
        let mut errors: Vec<String> = Vec::new();
        if raft.leader.is_none() {
            errors.push(Error::NoLeader.text().into_owned());
        }
        errors.extend(published.alarms.load().iter().map(alarm_text));
        errors.extend(disk_space::trouble(published));
        if let Some(fence) = published.fence.load().filter(|fence| fence.state() == FenceState::Moved) {
            errors.push(format!("{}: {}", Error::Moved, fence.destination));
        }
        // Tools compare the size with the quota, and defragment if it is far above the size in use. Garbage neither counts
        // against the quota nor needs a defragmentation, so both are the size of the data.
        let db_size = published.size.data_bytes() as i64;
        pb::StatusResponse {
            header: header(published.keyspace.current_revision()),
            version: ETCD_VERSION.into(),
            db_size,
            db_size_in_use: db_size,
            leader: raft.leader.unwrap_or(0),
            raft_index: raft.committed_index.unwrap_or(0),
            raft_term: raft.term,
            raft_applied_index: published.applied_index(),
            errors,
            is_learner: published.role() != Role::Voter,
            storage_version: CLUSTER_VERSION.into(),
            db_size_quota: published.quota_bytes(self.settings.quota_bytes),
            downgrade_info: Some(pb::DowngradeInfo::default()),
        }
    }

    /// Answers `MemberStatus`.
    pub fn member_status(&self) -> MemberStatusResponse {
        let status = Some(self.published.diagnosis.member_status(Audience::Clients));
        MemberStatusResponse { header: header(0), status }
    }

    /// Lists, activates or deactivates alarms. Changes go through Raft; listing is a linearizable read. `identity` is
    /// the authorized caller, or `None` while authentication is disabled.
    pub async fn alarm(
        &self,
        context: &Context,
        identity: Option<Identity>,
        request: pb::AlarmRequest,
    ) -> Result<Reply, Error> {
        if request.action != AlarmAction::Get as i32 {
            return self.proposer.propose(context, Kind::Alarm, identity, &request).await;
        }
        self.reader.read_barrier(context).await?;
        let alarms = alarms::select(&self.published.alarms.load(), request.alarm);
        Ok(Reply::Alarm(pb::AlarmResponse { header: self.reader.current_header(), alarms }))
    }

    /// Rewrites RocksDB's files to free the space of compacted and overwritten data. Unlike in etcd, this blocks no
    /// requests. Most of that space is freed automatically, too. As in etcd, the response
    /// has no header.
    pub async fn defragment(&self) -> Result<pb::DefragmentResponse, Error> {
        // The files belong to all tenants, so the member decides when they are merged.
        if let Some(tenant) = &self.published.tenant {
            tenant.wants_merge.store(true, std::sync::atomic::Ordering::Relaxed);
            return Ok(pb::DefragmentResponse { header: None });
        }
        let published = self.published.clone();
        let begun = Instant::now();
        tracing::info!("starting defragment");
        let work = move || {
            if !published.has_space_to_merge()? {
                return Err(Error::NoSpaceToMerge);
            }
            published.size.sample(&published.keyspace);
            // If this fails, the old files are still there. Only damage stops the member, for its repair.
            published.keyspace.reclaim().map_err(|error| match error.damaged_path() {
                Some(_) => error.into(),
                None => Error::File(error.to_string()),
            })?;
            Ok(published.size.measure(&published.keyspace)?)
        };
        self.defragmentations.run(work).await?;
        let took = begun.elapsed();
        self.published.durations.defrag.lock().observe_duration(took);
        tracing::info!(took_ms = took.as_millis() as u64, "finished defragment");
        Ok(pb::DefragmentResponse { header: None })
    }

    /// Answers `Hash` with a checksum of all stored data except the history of keys. Each call reads all the data that
    /// the checksum covers.
    pub async fn hash_all(&self, context: &Context) -> Result<pb::HashResponse, Error> {
        let begun = Instant::now();
        let revision = self.reader.keyspace().current_revision();
        let keyspace = self.published.keyspace.clone();
        let hashed = self
            .pool
            .run(context.payer(), move |caller| {
                Ok(keyspace.hash_everything(bookmarks::rows::replicated_len, &|| caller.has_gone())?)
            })
            .await?;
        self.published.durations.hash.lock().observe_duration(begun.elapsed());
        Ok(pb::HashResponse { header: header(revision), hash: hashed.ok_or(Error::Canceled)? })
    }

    /// Answers `HashKV` with the hash of the keys at a revision. Every write keeps the current hash up to date, so this
    /// reads only what has changed since that revision.
    pub async fn hash_kv(&self, context: &Context, request: &pb::HashKvRequest) -> Result<pb::HashKvResponse, Error> {
        let begun = Instant::now();
        let revision = request.revision;
        let keyspace = self.published.keyspace.clone();
        let hashed =
            self.pool.run(context.payer(), move |caller| Ok(keyspace.hash(revision, &|| caller.has_gone())?)).await?;
        let hashed = hashed.ok_or(Error::Canceled)?;
        self.published.durations.hash_rev.lock().observe_duration(begun.elapsed());
        Ok(pb::HashKvResponse {
            header: self.reader.current_header(),
            hash: hashed.to_u32(),
            compact_revision: hashed.compact_revision,
            hash_revision: hashed.revision,
        })
    }

    /// Hands the leadership to another member. Only the leader can do this.
    pub async fn move_leader(&self, request: &pb::MoveLeaderRequest) -> Result<pb::MoveLeaderResponse, Error> {
        let handle = &self.raft;
        let raft = handle.status();
        // Without a known leader, this member may be one whose lease has lapsed for a moment. Raft decides that.
        if !raft.is_leader && (raft.leader.is_some() || request.target_id == raft.member_id) {
            return Err(Error::NotLeader);
        }
        if request.target_id != raft.member_id {
            let (begun, target) = (Instant::now(), format!("{:x}", request.target_id));
            tracing::info!("transferee-member-id" = target, "leadership transfer starting");
            handle.transfer_leader(Some(request.target_id)).await?;
            tracing::info!("new-leader-member-id" = target, took = ?begun.elapsed(), "leadership transfer finished");
        }
        Ok(pb::MoveLeaderResponse { header: None })
    }

    /// Answers `Downgrade`. Validates the target version as etcd does, but refuses to enable a downgrade, because no
    /// earlier version of Daymark can read the data that this version stores.
    pub async fn downgrade(
        &self,
        context: &Context,
        request: &pb::DowngradeRequest,
    ) -> Result<pb::DowngradeResponse, Error> {
        let action = DowngradeAction::try_from(request.action).map_err(|_| Error::UnknownAction)?;
        let (cluster_major, cluster_minor) = major_minor(CLUSTER_VERSION).ok_or(Error::ClusterVersionUnavailable)?;
        if action != DowngradeAction::Cancel {
            let target = major_minor(&request.version).ok_or(Error::WrongDowngradeVersionFormat)?;
            self.reader.read_barrier(context).await?;
            if (target.0, target.1 + 1) != (cluster_major, cluster_minor) {
                return Err(Error::InvalidDowngradeTargetVersion);
            }
            if action == DowngradeAction::Enable {
                return Err(Error::DowngradeImpossible);
            }
        }
        let version = format!("{cluster_major}.{cluster_minor}");
        Ok(pb::DowngradeResponse { header: self.reader.current_header(), version })
    }
}

fn alarm_text(alarm: &pb::AlarmMember) -> String {
    let name = pb::AlarmType::try_from(alarm.alarm).map_or("UNKNOWN", |alarm| alarm.as_str_name());
    format!("memberID:{} alarm:{name}", alarm.member_id)
}

/// The major and minor number of a version `MAJOR.MINOR` or of a semantic version.
fn major_minor(version: &str) -> Option<(u64, u64)> {
    let number = |text: &str| {
        let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        if digits { text.parse::<u64>().ok().filter(|number| *number < i64::MAX as u64) } else { None }
    };
    // `-` or `+` begins the name of a build.
    let numbers = version.split(['-', '+']).next().unwrap_or_default();
    let mut parts = numbers.split('.');
    let (major, minor) = (number(parts.next()?)?, number(parts.next()?)?);
    match (parts.next(), parts.next()) {
        (Some(patch), None) => number(patch).map(|_| (major, minor)),
        (None, None) if numbers.len() == version.len() => Some((major, minor)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_read_as_etcd_reads_them() {
        for (text, expected) in [
            ("3.6", Some((3, 6))),
            ("3.6.0", Some((3, 6))),
            ("3.6.12", Some((3, 6))),
            ("3.6.0-rc.1", Some((3, 6))),
            ("3.6.0+build", Some((3, 6))),
            ("10.20.30", Some((10, 20))),
            ("3", None),
            ("", None),
            ("3.", None),
            ("3.x", None),
            ("3.6.x", None),
            ("3.6.0.0", None),
            ("v3.6", None),
            ("-3.6", None),
            ("99999999999999999999.1", None),
        ] {
            assert_eq!(major_minor(text), expected, "{text}");
        }
    }
}
