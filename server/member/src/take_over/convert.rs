//! Builds Daymark's state from the data of one etcd member. etcd syncs its log before it acknowledges a write, but its
//! database only every 100 ms. So the database is imported, and the later entries of the log are applied to the result.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_core::command::{AuthCommand, Command, Identity, LeaseCheckpoint};
use daymark_core::error::Error;
use daymark_core::request::Reply;
use daymark_etcd_files::import::{Importer, Tables};
use daymark_etcd_files::{Entry, EtcdData, EtcdFile, MINOR_VERSION_MAX, Numbering, tenants};
use daymark_raft::MemberInfo;
use daymark_state::apply::state::members::ORIGIN;
use daymark_state::apply::state::{ReplicatedState, lease};
use daymark_state::auth::password::Passwords;
use daymark_state::auth::{authorize, table};
use daymark_state::published::members::Origin;
use daymark_storage::LogId;
use daymark_storage::backend::rocks::{RocksBackend, RocksOptions};
use daymark_storage::backend::{Backend, Family};
use daymark_storage::disk::RealDisk;
use daymark_storage::mvcc::{Event, Keyspace, Writer};
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
use tokio::runtime::Runtime;

use super::checks::{LET_ETCD_SETTLE, unusable};
use crate::bootstrap::start_error::StartError;
use crate::config::Config;
use crate::config::requests::Settings;

/// The key of the row in [`Family::Meta`] that marks a state as converted. It holds the index of etcd's last entry.
const LAST_OF_ETCD: &[u8] = b"take-over/last-index";
/// How often a long import logs its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The result of a conversion.
pub(super) struct Converted {
    pub revision: i64,
    /// The index and the changes of each entry that was applied from the log.
    pub changes: Vec<(u64, Vec<Event>)>,
}

/// Creates a durable state in `dir` that has the effects of all entries, committed or not.
pub(super) fn convert(
    data: &EtcdData,
    dir: &Path,
    config: &Config,
    runtime: &Runtime,
) -> Result<Converted, StartError> {
    let id = data.first_own_entry();
    let members: Vec<_> = data.members.current.values().cloned().collect();
    // The state records a member as removed when it leaves the membership, so the import has the former members, too.
    let former = data.members.removed.iter().filter(|id| !data.members.current.contains_key(id));
    let former = former.map(|id| MemberInfo { id: *id, ..members[0].clone() });
    let all: Vec<_> = members.iter().cloned().chain(former).collect();
    let options = RocksOptions { waits_for_space: false, compresses_flushes: true, ..RocksOptions::new(dir) };
    let backend: Arc<dyn Backend> = RocksBackend::open(options)?;
    import(&data.database.file, &backend, dir, (id, &all))?;

    let (keyspace, writer) = Keyspace::open(backend)?;
    let mut state = ReplicatedState::open(&keyspace)?;
    state.set_wants_events(true);
    state.begin_entry(id);
    let minor_version = data.database.minor_version;
    let mut replay = Replay { state, writer, config, runtime, minor_version, remaining_secs: BTreeMap::new() };
    let mut changes = Vec::new();
    for entry in data.log.after(data.database.applied.index) {
        if !entry.is_membership_change {
            replay.apply(entry.id, data.log.data(entry)?)?;
            replay.writer.commit(id)?;
        }
        let events = replay.state.take_effects().events.into_iter().map(|event| Event { prev: None, ..event });
        changes.push((entry.id.index, events.collect()));
    }
    let Replay { mut state, mut writer, remaining_secs, .. } = replay;
    let mut checkpoint = LeaseCheckpoint::default();
    lease::scan_records(&keyspace, &mut |lease| {
        if let Some(secs) = remaining_secs.get(&lease.id) {
            checkpoint.add(lease.id, lease.grant, *secs);
        }
    })?;
    state.apply(&mut writer, None, Command::LeaseCheckpoint(checkpoint))?.map_err(|error| unusable(&error))?;
    state.set_membership(&mut writer, daymark_raft::encode_members(id, &members))?;
    writer.table_put(Family::Meta, LAST_OF_ETCD, &data.last().index.to_be_bytes());
    // The time comes first, so that a later take-over has the greater id.
    let random_id = daymark_core::machine::unix_secs() << 32 | u64::from(rand::random::<u32>().max(1));
    let origin = Origin { id: random_id, revision: writer.latest_revision() };
    writer.table_put(Family::Meta, ORIGIN, &origin.encode());
    writer.commit(id)?;
    keyspace.flush()?;
    Ok(Converted { revision: writer.latest_revision(), changes })
}

/// Whether committed entries may change keys, and are not in the database yet. That is usual after etcd was killed.
pub(super) fn is_database_behind(data: &EtcdData) -> bool {
    let committed = data.log.after(data.database.applied.index).iter().filter(|it| it.id.index <= data.committed());
    let mut requests =
        committed.filter(|it| !it.is_membership_change).map(|it| data.log.data(it).ok().and_then(decode));
    requests.any(|request| matches!(request, Some(Request::Command(..))))
}

/// Whether `entry` may change users, roles or the set of leases.
pub(super) fn may_change_tables(data: &EtcdData, entry: &Entry) -> bool {
    !entry.is_membership_change
        && data.log.data(entry).ok().and_then(decode).is_none_or(|request| match request {
            Request::Command(_, command) => {
                matches!(*command, Command::Auth(_) | Command::LeaseGrant(_) | Command::LeaseRevoke(_))
            }
            Request::Checkpoint(_) | Request::WithoutEffect => false,
        })
}

/// Fills the empty `backend` in `dir` from etcd's database, as a restore does.
fn import(
    file: &EtcdFile,
    backend: &Arc<dyn Backend>,
    dir: &Path,
    member: (LogId, &[MemberInfo]),
) -> daymark_etcd_files::Result<()> {
    let (done, logged_at) = (Cell::new(0), Cell::new(Instant::now()));
    let count = |bytes: u64| {
        done.set(done.get() + bytes);
        if logged_at.get().elapsed() >= PROGRESS_INTERVAL {
            logged_at.set(Instant::now());
            tracing::info!(
                "read {} of at most {} MiB of etcd's database",
                done.get() >> 20,
                file.reader.byte_len() >> 20
            );
        }
    };
    let disk = RealDisk::new();
    let importer = Importer::begin(file, 0, Numbering::Keep, backend.clone(), (&disk, dir), &count)?;
    importer.finish(&**backend, Tables::of(file)?, Some(member))?;
    tenants::import_from_data_directory(file, backend)
}

/// Whether `state` goes back to a conversion that had etcd's entries up to `index`. The cluster id cannot tell, because
/// members that start on empty directories derive the same one from etcd's flags.
pub(super) fn has_entries_of_etcd(state: &dyn Backend, index: u64) -> daymark_storage::Result<bool> {
    let mut last = Vec::new();
    state.get(Family::Meta, LAST_OF_ETCD, &mut last)?;
    Ok(last.first_chunk().is_some_and(|last| u64::from_be_bytes(*last) >= index))
}

/// The take-over that has made `state`. Versions before 0.7.0 have not recorded it.
pub(super) fn origin_of(state: &dyn Backend) -> daymark_storage::Result<Option<Origin>> {
    let mut row = Vec::new();
    state.get(Family::Meta, ORIGIN, &mut row)?;
    Ok(Origin::decode(&row))
}

/// Applies etcd's requests to Daymark's state machine.
struct Replay<'a> {
    state: ReplicatedState,
    writer: Writer,
    config: &'a Config,
    runtime: &'a Runtime,
    /// That of etcd. Only the newest one authorizes requests exactly as Daymark does.
    minor_version: u32,
    /// The last checkpoint of each lease.
    remaining_secs: BTreeMap<i64, i64>,
}

impl Replay<'_> {
    fn apply(&mut self, id: LogId, request: Bytes) -> Result<(), StartError> {
        let refuse = |why: &str| StartError::new(format!("entry {id} of etcd's log {why}"), LET_ETCD_SETTLE);
        let (mut caller, mut command) = match decode(request).ok_or_else(|| refuse("is an unknown request"))? {
            Request::WithoutEffect => return Ok(()),
            Request::Checkpoint(request) => {
                self.remaining_secs.extend(request.checkpoints.iter().map(|lease| (lease.id, lease.remaining_ttl)));
                return Ok(());
            }
            Request::Command(caller, command) => (caller, *command),
        };
        let (mut may_be_permitted, mut may_be_denied) = (false, false);
        match &mut command {
            // etcd authorizes these before it proposes them.
            Command::Compact(_) | Command::Alarm(_) => caller = None,
            Command::LeaseGrant(grant) => {
                let settings = Settings { election: self.config.election, ..Settings::default() };
                grant.ttl = grant.ttl.max(settings.lease_ttl_secs_min());
            }
            // etcd 3.4 hashes a password when it applies the entry.
            Command::Auth(
                AuthCommand::UserAdd(pb::AuthUserAddRequest { password, hashed_password, .. })
                | AuthCommand::UserChangePassword(pb::AuthUserChangePasswordRequest {
                    password, hashed_password, ..
                }),
            ) if hashed_password.is_empty() && !password.is_empty() => {
                let passwords = Passwords::with_threads(1);
                let hash = self.runtime.block_on(passwords.hash(std::mem::take(password), self.config.bcrypt_cost));
                *hashed_password =
                    table::encode_hash(&hash.map_err(|_| refuse("has a password that cannot be hashed"))?);
            }
            // Early patch releases refuse root's outdated token if the lease has keys.
            Command::LeaseRevoke(_) if self.minor_version < 6 && self.state.auth().is_enabled() => {
                may_be_denied = caller.as_ref().is_some_and(|it| it.auth_revision < self.state.auth().revision());
            }
            Command::Txn(txn) if self.minor_version < MINOR_VERSION_MAX => {
                may_be_permitted = authorize::command(self.state.auth(), caller.as_ref(), &always_checked(txn)).is_ok();
            }
            _ => {}
        }
        let may_take_any_range =
            self.minor_version < 6 && matches!(command, Command::Auth(AuthCommand::RoleGrantPermission(_)));
        let (may_pass_alarm, revision) = (may_pass_space_alarm(&command), self.writer.latest_revision());
        match self.state.apply(&mut self.writer, caller.as_ref(), command)? {
            Ok(Reply::LeaseGrant(granted)) => _ = self.remaining_secs.remove(&granted.id),
            Ok(_) if may_be_denied && self.writer.latest_revision() > revision => {
                return Err(refuse("revokes a lease with an outdated token, which only some versions of etcd permit"));
            }
            Err(Error::AnswerTooLarge(_)) => return Err(refuse("has a larger response than Daymark allows")),
            Err(Error::PermissionDenied | Error::UserNameEmpty | Error::OldAuthRevision) if may_be_permitted => {
                return Err(refuse("is a transaction that only some versions of etcd permit"));
            }
            Err(Error::InvalidAuthManagement) if may_take_any_range => {
                return Err(refuse("grants an empty key range, which only some versions of etcd permit"));
            }
            Err(Error::NoSpace) if may_pass_alarm => {
                return Err(refuse("is a transaction that only some versions of etcd permit during a NOSPACE alarm"));
            }
            // etcd has refused the others, too.
            Ok(_) | Err(_) => {}
        }
        Ok(())
    }
}

/// The part of a transaction that all versions of etcd authorize. Older ones skip nested transactions, and the lease and
/// the previous value of a put.
fn always_checked(txn: &pb::TxnRequest) -> Command {
    let mut txn = txn.clone();
    for branch in [&mut txn.success, &mut txn.failure] {
        branch.retain(|op| !matches!(op.request, Some(Op::RequestTxn(_))));
        for op in branch {
            if let Some(Op::RequestPut(put)) = &mut op.request {
                put.prev_kv = false;
            }
        }
    }
    Command::Txn(txn)
}

/// Up to 3.7.0, etcd's NOSPACE alarm overlooks the puts of nested transactions. Its files do not record the patch version.
fn may_pass_space_alarm(command: &Command) -> bool {
    let Command::Txn(txn) = command else { return false };
    !txn.success.iter().chain(&txn.failure).any(|op| matches!(op.request, Some(Op::RequestPut(_))))
}

/// The content of a log entry, etcd's `InternalRaftRequest`.
enum Request {
    Command(Option<Identity>, Box<Command>),
    Checkpoint(pb::LeaseCheckpointRequest),
    WithoutEffect,
}

#[derive(Message)]
struct RequestHeader {
    #[prost(bytes = "bytes", tag = "2")]
    user: Bytes,
    #[prost(uint64, tag = "3")]
    auth_revision: u64,
}

/// Returns `None` for a field that is not known, which a generated decoder would skip.
fn decode(mut request: Bytes) -> Option<Request> {
    let mut caller = None;
    let mut operation = None;
    while !request.is_empty() {
        let key = decode_key(&mut request).ok()?;
        let length = decode_varint(&mut request).ok()? as usize;
        match key {
            // The id of the request.
            (1, WireType::Varint) => {}
            // A request of the v2 API, by which members up to 3.5 announce their URLs and versions.
            (2, _) => return Some(Request::WithoutEffect),
            _ if length > request.len() => return None,
            (100, WireType::LengthDelimited) => {
                let RequestHeader { user, auth_revision } = parse(request.split_to(length))?;
                caller = (!user.is_empty()).then_some(Identity { user, auth_revision });
            }
            (field, WireType::LengthDelimited) if operation.is_none() => {
                operation = Some((field, request.split_to(length)));
            }
            _ => return None,
        }
    }
    let Some((field, message)) = operation else { return Some(Request::WithoutEffect) };
    let command = match field {
        4 => Command::Put(parse(message)?),
        5 => Command::DeleteRange(parse(message)?),
        6 => Command::Txn(parse(message)?),
        7 => Command::Compact(parse(message)?),
        8 => Command::LeaseGrant(parse(message)?),
        9 => Command::LeaseRevoke(parse(message)?),
        10 => Command::Alarm(parse(message)?),
        11 => return Some(Request::Checkpoint(parse(message)?)),
        1000 => Command::Auth(AuthCommand::Enable),
        1011 => Command::Auth(AuthCommand::Disable),
        1100 => Command::Auth(AuthCommand::UserAdd(parse(message)?)),
        1101 => Command::Auth(AuthCommand::UserDelete(parse(message)?)),
        1103 => Command::Auth(AuthCommand::UserChangePassword(parse(message)?)),
        1104 => Command::Auth(AuthCommand::UserGrantRole(parse(message)?)),
        1105 => Command::Auth(AuthCommand::UserRevokeRole(parse(message)?)),
        1200 => Command::Auth(AuthCommand::RoleAdd(parse(message)?)),
        1201 => Command::Auth(AuthCommand::RoleDelete(parse(message)?)),
        1203 => Command::Auth(AuthCommand::RoleGrantPermission(parse(message)?)),
        1204 => Command::Auth(AuthCommand::RoleRevokePermission(parse(message)?)),
        // Reads, logins, and the announcements of versions and URLs.
        3 | 1012 | 1013 | 1102 | 1106 | 1107 | 1202 | 1300..=1302 => return Some(Request::WithoutEffect),
        _ => return None,
    };
    Some(Request::Command(caller, Box::new(command)))
}

fn parse<M: Message + Default>(message: Bytes) -> Option<M> {
    M::decode(message).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_nested_put_may_have_passed_the_space_alarm() {
        let txn = |op: Op| pb::TxnRequest { failure: vec![pb::RequestOp { request: Some(op) }], ..Default::default() };
        let direct = txn(Op::RequestPut(pb::PutRequest::default()));
        assert!(may_pass_space_alarm(&Command::Txn(txn(Op::RequestTxn(direct.clone())))));
        assert!(!may_pass_space_alarm(&Command::Txn(direct)));
    }

    #[test]
    fn an_unknown_request_is_not_skipped() {
        assert!(matches!(decode(Bytes::from_static(&[4 << 3 | 2, 0])), Some(Request::Command(..))));
        assert!(decode(Bytes::from_static(&[12 << 3 | 2, 0])).is_none());
        assert!(decode(Bytes::from_static(&[4 << 3 | 2, 9])).is_none());
    }
}
