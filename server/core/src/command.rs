//! The format of commands in the Raft log. A command is a replicated request that changes the state, such as a put. One
//! log entry holds a batch of commands. The proposing member builds the batch with [`append`], and every member decodes
//! the batch with [`commands`] when applying the entry.
//!
//! The format must not change, because later versions of Daymark must read existing logs. `docs/formats/commands.md`
//! specifies the format.
//!
//! ```text
//! batch   = format (u8 = 1), command*
//! command = kind (u8), flags (u8), [user (varint length, bytes), auth revision (varint)] if flags & 1,
//!           [tenant id (varint)] if flags & 2, length (varint), protobuf message
//! ```

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use prost::encoding::encoded_len_varint;

use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;

use crate::error::Error;

/// The version of the format, which is the first byte of every batch.
pub const FORMAT: u8 = 1;

const FLAG_IDENTITY: u8 = 1;
const FLAG_TENANT: u8 = 2;

/// The first byte of an encoded command, which says what message follows. Most kinds are named after a request of the
/// API and carry that request as their message. Bookmarks are Daymark's extension: named positions from which a watch
/// can resume.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    Put = 1,
    DeleteRange = 2,
    Txn = 3,
    Compact = 4,
    LeaseGrant = 5,
    LeaseRevoke = 6,
    /// Revokes expired leases. The keys of each lease are deleted in a separate revision.
    LeaseExpire = 7,
    Alarm = 8,
    /// Announces the name and client URLs of a member to the cluster.
    MemberAttributes = 9,
    /// Stores the remaining time of leases, so that a new leader does not give them their full TTL again.
    LeaseCheckpoint = 10,
    /// Replaces the peer URLs of a member.
    MemberUpdate = 13,
    /// Raises the format of the keyspace, and converts a part of the older data.
    Format = 14,
    AuthEnable = 20,
    AuthDisable = 21,
    /// Creates an auth token of etcd's type `simple` after a login.
    AssignToken = 22,
    UserAdd = 23,
    UserDelete = 24,
    UserChangePassword = 25,
    UserGrantRole = 26,
    UserRevokeRole = 27,
    RoleAdd = 28,
    RoleDelete = 29,
    RoleGrantPermission = 30,
    RoleRevokePermission = 31,
    BookmarkCreate = 40,
    BookmarkAdvance = 41,
    BookmarkDelete = 42,
    /// Carries the leader's clock time, by which the lag of bookmarks is measured. Also deletes the events that were
    /// stored for bookmarks and that no bookmark needs any more.
    BookmarkTick = 43,
    /// Moves a bookmark back, and carries the events that it then needs.
    BookmarkRewind = 44,
    /// Changes the directory of tenants, or fills one.
    Tenants = 50,
}

/// The command by which the leader revokes expired leases and deletes their keys.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LeaseExpire {
    /// The ids of the leases, in ascending order.
    #[prost(int64, repeated, tag = "1")]
    pub ids: Vec<i64>,
    /// The grant number of each lease in `ids`. Every grant of a lease gets a serial number, the grant number. A lease
    /// is revoked only if its number matches, so this command cannot revoke a later lease with the same id. This list
    /// is empty in old logs, and then only the ids are compared.
    #[prost(uint64, repeated, tag = "2")]
    pub grants: Vec<u64>,
    /// The term of the proposing leader. In an entry of another term the command has no effect, because the next leader
    /// may have renewed the leases. 0 means any term.
    #[prost(uint64, tag = "3")]
    pub term: u64,
    /// The maximum number of keys that this command deletes per lease. A lease with more keys is marked as expired, and
    /// later commands delete the rest. 0 means no limit.
    #[prost(uint64, tag = "4")]
    pub keys_max: u64,
}

/// The command that stores the remaining time of leases, so that a new leader does not give them their full TTL again.
/// The three lists have one element for each lease.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LeaseCheckpoint {
    #[prost(int64, repeated, tag = "1")]
    pub ids: Vec<i64>,
    /// The grant number of each lease, as in [`LeaseExpire::grants`].
    #[prost(uint64, repeated, tag = "2")]
    pub grants: Vec<u64>,
    /// The remaining seconds of each lease in `ids`. 0 means the full TTL.
    #[prost(int64, repeated, tag = "3")]
    pub remaining_secs: Vec<i64>,
    /// The term of the proposing leader, as in [`LeaseExpire::term`].
    #[prost(uint64, tag = "4")]
    pub term: u64,
    /// Only in a [`stamp`]: the leader's time, in seconds since 1970.
    #[prost(int64, tag = "5")]
    pub unix_secs: i64,
}

/// The batch by which the leader of `term` puts its time into the log. It is a checkpoint without leases, which earlier
/// versions apply without an effect. So times need no new format, and do not stand in the way of an upgrade or its undoing.
pub fn stamp(term: u64, unix_secs: u64) -> Vec<u8> {
    let (mut batch, unix_secs) = (Vec::new(), unix_secs as i64);
    append(&mut batch, Kind::LeaseCheckpoint, None, &LeaseCheckpoint { term, unix_secs, ..Default::default() });
    batch
}

impl LeaseCheckpoint {
    /// Adds one lease to the checkpoint.
    pub fn add(&mut self, id: i64, grant: u64, remaining_secs: i64) {
        self.ids.push(id);
        self.grants.push(grant);
        self.remaining_secs.push(remaining_secs);
    }
}

/// The command by which a member announces its name and client URLs to the cluster. A member proposes it after
/// starting.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MemberAttributes {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(string, repeated, tag = "3")]
    pub client_urls: Vec<String>,
    /// The names of the other members in `--initial-cluster`. The member list shows these names until those members
    /// announce their own.
    #[prost(message, repeated, tag = "4")]
    pub founders: Vec<FounderName>,
}

/// The id and name of a founder, which is a member of the initial cluster.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FounderName {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(string, tag = "2")]
    pub name: String,
}

/// Replaces the peer URLs of a member.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MemberPeerUrls {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(string, repeated, tag = "2")]
    pub peer_urls: Vec<String>,
}

/// Creates an auth token of etcd's type `simple` after a successful login. The token consists of `letters`, a dot,
/// and the index of the log entry.
#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
pub struct AssignToken {
    #[prost(string, tag = "1")]
    pub user: String,
    /// The random part of the token.
    #[prost(string, tag = "2")]
    pub letters: String,
    /// When the user logged in, in milliseconds since 1970. A member that replays the command derives the remaining
    /// life of the token from this time. 0 means unknown, as in old logs.
    #[prost(uint64, tag = "3")]
    pub unix_ms: u64,
}

impl std::fmt::Debug for AssignToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AssignToken").field("user", &self.user).finish_non_exhaustive()
    }
}

/// The command that carries a time from the leader. Members use this time to measure how far the client of each
/// bookmark lags, because a member must not read its own clock while it applies a command.
#[derive(Clone, PartialEq, prost::Message)]
pub struct BookmarkTick {
    /// Seconds since 1970.
    #[prost(int64, tag = "1")]
    pub unix_secs: i64,
    /// The leader's quota, which bounds what all bookmarks hold together; negative if it has none. 0 changes nothing, and
    /// is the only value below format 3.
    #[prost(int64, tag = "2")]
    pub quota_bytes: i64,
}

/// The command that raises the format of the keyspace. The leader proposes it only after all members have confirmed that
/// they know this version.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FormatStep {
    #[prost(uint32, tag = "1")]
    pub version: u32,
    /// Keys whose large values are to be stored separately from now on.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub large_keys: Vec<Bytes>,
}

/// The command that creates, changes, fills or deletes a tenant.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TenantCommand {
    /// Who has asked for it, for the log of every member.
    #[prost(string, tag = "1")]
    pub actor: String,
    /// The proposer's time, in seconds since 1970.
    #[prost(int64, tag = "2")]
    pub unix_secs: i64,
    /// Whether the Kamaji mode creates the tenant.
    #[prost(bool, tag = "3")]
    pub kamaji: bool,
    /// The epoch of a new tenant. It is 0 while a member may not know epochs.
    #[prost(uint64, tag = "4")]
    pub epoch: u64,
    #[prost(oneof = "TenantChange", tags = "10, 11, 12, 13, 14")]
    pub change: Option<TenantChange>,
}

/// What a [`TenantCommand`] does. The proposer has validated the request, and has filled in the defaults of settings.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum TenantChange {
    #[prost(message, tag = "10")]
    Create(v1::CreateTenantRequest),
    #[prost(message, tag = "11")]
    Update(v1::UpdateTenantRequest),
    #[prost(message, tag = "12")]
    Delete(v1::DeleteTenantRequest),
    #[prost(message, tag = "13")]
    Fill(v1::FillTenantRequest),
    #[prost(message, tag = "14")]
    Fence(v1::FenceRequest),
}

/// A decoded command with its message. [`Kind`] describes the variants.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant)] // Only the commands of one batch exist at a time.
pub enum Command {
    Put(pb::PutRequest),
    DeleteRange(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Compact(pb::CompactionRequest),
    LeaseGrant(pb::LeaseGrantRequest),
    LeaseRevoke(pb::LeaseRevokeRequest),
    LeaseExpire(LeaseExpire),
    LeaseCheckpoint(LeaseCheckpoint),
    Alarm(pb::AlarmRequest),
    MemberAttributes(MemberAttributes),
    MemberUpdate(MemberPeerUrls),
    Format(FormatStep),
    Auth(AuthCommand),
    Bookmark(BookmarkCommand),
    Tenants(Box<TenantCommand>),
    /// A command for the state of the tenant with this id.
    InTenant(u64, Box<Command>),
}

/// A command that changes bookmarks, which are named positions from which a watch can resume.
#[derive(Clone, Debug)]
pub enum BookmarkCommand {
    Create(v1::CreateRequest),
    Advance(v1::AdvanceRequest),
    Delete(v1::DeleteRequest),
    Tick(BookmarkTick),
    Rewind(v1::RewindRequest),
}

impl BookmarkCommand {
    /// The name of the bookmark that the command changes. For `Tick` this returns the empty string, which is never a
    /// bookmark's name.
    pub fn name(&self) -> &str {
        match self {
            Self::Create(create) => &create.name,
            Self::Advance(advance) => &advance.name,
            Self::Delete(delete) => &delete.name,
            Self::Rewind(rewind) => &rewind.name,
            Self::Tick(_) => "",
        }
    }
}

/// A command about users, roles and tokens. It contains hashes instead of passwords.
#[derive(Clone, Debug)]
pub enum AuthCommand {
    Enable,
    Disable,
    AssignToken(AssignToken),
    UserAdd(pb::AuthUserAddRequest),
    UserDelete(pb::AuthUserDeleteRequest),
    UserChangePassword(pb::AuthUserChangePasswordRequest),
    UserGrantRole(pb::AuthUserGrantRoleRequest),
    UserRevokeRole(pb::AuthUserRevokeRoleRequest),
    RoleAdd(pb::AuthRoleAddRequest),
    RoleDelete(pb::AuthRoleDeleteRequest),
    RoleGrantPermission(pb::AuthRoleGrantPermissionRequest),
    RoleRevokePermission(pb::AuthRoleRevokePermissionRequest),
}

/// The authenticated caller of a command. A command has no identity while authentication is disabled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The name of the user.
    pub user: Bytes,
    /// The auth revision at the time when the caller was authenticated. The auth revision counts the changes to users
    /// and roles.
    pub auth_revision: u64,
}

/// Begins a command batch by appending the [`FORMAT`] byte to `batch`.
pub fn begin(batch: &mut Vec<u8>) {
    batch.push(FORMAT);
}

/// Encodes a command and appends it to `batch`. If `batch` is empty, this calls [`begin`] first. The batch is a `Vec`,
/// because `BytesMut` is slower at writing the single bytes of varints. `identity` is the caller, or `None` if the
/// command has no authenticated user.
pub fn append(batch: &mut Vec<u8>, kind: Kind, identity: Option<&Identity>, message: &impl Message) {
    append_in(batch, 0, kind, identity, message);
}

/// As [`append`], for the tenant with the id `tenant`. 0 is the store outside the tenants.
pub fn append_in(batch: &mut Vec<u8>, tenant: u64, kind: Kind, identity: Option<&Identity>, message: &impl Message) {
    if batch.is_empty() {
        begin(batch);
    }
    let length = message.encoded_len();
    // Reserve the exact length, because converting a vector with spare capacity to `Bytes` may copy it.
    let identity_bytes = identity.map_or(0, |identity| {
        let length = identity.user.len();
        encoded_len_varint(length as u64) + length + encoded_len_varint(identity.auth_revision)
    });
    let (tenant_flag, tenant_bytes) = if tenant == 0 { (0, 0) } else { (FLAG_TENANT, encoded_len_varint(tenant)) };
    batch.reserve(2 + identity_bytes + tenant_bytes + encoded_len_varint(length as u64) + length);
    batch.put_u8(kind as u8);
    match identity {
        Some(identity) => {
            batch.put_u8(FLAG_IDENTITY | tenant_flag);
            prost::encoding::encode_varint(identity.user.len() as u64, batch);
            batch.put_slice(&identity.user);
            prost::encoding::encode_varint(identity.auth_revision, batch);
        }
        None => batch.put_u8(tenant_flag),
    }
    if tenant != 0 {
        prost::encoding::encode_varint(tenant, batch);
    }
    prost::encoding::encode_varint(length as u64, batch);
    message.encode_raw(batch);
}

/// An iterator that decodes the commands of a batch, each with the identity of its caller. It does not copy keys and
/// values. The iteration ends after the first error. Every error is [`Error::Internal`]: a member of this cluster has
/// encoded the batch, so the batch should always be valid.
pub struct Commands {
    rest: Bytes,
    failed: Option<Error>,
}

/// Returns an iterator over the commands of an encoded batch.
pub fn commands(mut batch: Bytes) -> Commands {
    let mut failed = None;
    if batch.has_remaining() {
        let format = batch.get_u8();
        if format != FORMAT {
            failed = Some(broken(format!("command batch has format {format}, this version reads {FORMAT}")));
        }
    }
    Commands { rest: batch, failed }
}

impl Iterator for Commands {
    type Item = Result<(Option<Identity>, Command), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(error) = self.failed.take() {
            self.rest = Bytes::new();
            return Some(Err(error));
        }
        if self.rest.is_empty() {
            return None;
        }
        let command = decode_one(&mut self.rest);
        if command.is_err() {
            self.rest = Bytes::new();
        }
        Some(command)
    }
}

/// Removes commands from a batch. Calls `is_wanted` once for each command in order, and keeps the command if
/// `is_wanted` returns true. `start` is the offset of the first command in `batch`; the bytes before that offset stay
/// unchanged.
pub fn retain(batch: &mut Vec<u8>, start: usize, mut is_wanted: impl FnMut() -> bool) {
    let (mut from, mut to) = (start, start);
    while from < batch.len() {
        let length = first_command_bytes(&batch[from..]).expect("`append` has encoded it");
        if is_wanted() {
            batch.copy_within(from..from + length, to);
            to += length;
        }
        from += length;
    }
    batch.truncate(to);
}

/// The number of commands in a batch, as far as it is well-formed. This is much cheaper than decoding them.
pub fn count(batch: &[u8]) -> usize {
    let next = |rest: &&[u8]| first_command_bytes(rest);
    let rests = std::iter::successors(batch.get(1..), |rest| rest.get(next(rest)?..));
    rests.count().saturating_sub(1)
}

/// The length of the first of these commands.
fn first_command_bytes(commands: &[u8]) -> Option<usize> {
    let (head, mut rest) = commands.split_first_chunk::<2>()?;
    if head[1] & FLAG_IDENTITY != 0 {
        skip(&mut rest)?;
        prost::encoding::decode_varint(&mut rest).ok()?;
    }
    if head[1] & FLAG_TENANT != 0 {
        prost::encoding::decode_varint(&mut rest).ok()?;
    }
    skip(&mut rest)?;
    Some(commands.len() - rest.len())
}

fn skip(rest: &mut &[u8]) -> Option<()> {
    let length = usize::try_from(prost::encoding::decode_varint(rest).ok()?).ok()?;
    *rest = rest.get(length..)?;
    Some(())
}

fn decode_one(batch: &mut Bytes) -> Result<(Option<Identity>, Command), Error> {
    if batch.remaining() < 2 {
        return Err(broken("command batch ends inside a command".into()));
    }
    let kind = batch.get_u8();
    let flags = batch.get_u8();
    let identity = if flags & FLAG_IDENTITY != 0 {
        let user = take(batch)?;
        Some(Identity { user, auth_revision: varint(batch)? })
    } else {
        None
    };
    if flags & FLAG_TENANT == 0 {
        return Ok((identity, parse_command(kind, take(batch)?)?));
    }
    // Copied, or the events of each tenant would keep the commands of all others in memory.
    let (tenant, message) = (varint(batch)?, Bytes::copy_from_slice(&take(batch)?));
    Ok((identity, Command::InTenant(tenant, Box::new(parse_command(kind, message)?))))
}

#[inline(always)]
fn parse_command(kind: u8, message: Bytes) -> Result<Command, Error> {
    Ok(match kind {
        1 => Command::Put(parse(message)?),
        2 => Command::DeleteRange(parse(message)?),
        3 => Command::Txn(parse(message)?),
        4 => Command::Compact(parse(message)?),
        5 => Command::LeaseGrant(parse(message)?),
        6 => Command::LeaseRevoke(parse(message)?),
        7 => Command::LeaseExpire(parse(message)?),
        8 => Command::Alarm(parse(message)?),
        9 => Command::MemberAttributes(parse(message)?),
        10 => Command::LeaseCheckpoint(parse(message)?),
        13 => Command::MemberUpdate(parse(message)?),
        14 => Command::Format(parse(message)?),
        20..=31 => Command::Auth(parse_auth(kind, message)?),
        40 => Command::Bookmark(BookmarkCommand::Create(parse(message)?)),
        41 => Command::Bookmark(BookmarkCommand::Advance(parse(message)?)),
        42 => Command::Bookmark(BookmarkCommand::Delete(parse(message)?)),
        43 => Command::Bookmark(BookmarkCommand::Tick(parse(message)?)),
        44 => Command::Bookmark(BookmarkCommand::Rewind(parse(message)?)),
        50 => Command::Tenants(parse(message)?),
        other => return Err(broken(format!("command of unknown kind {other}"))),
    })
}

fn parse_auth(kind: u8, message: Bytes) -> Result<AuthCommand, Error> {
    Ok(match kind {
        20 => AuthCommand::Enable,
        21 => AuthCommand::Disable,
        22 => AuthCommand::AssignToken(parse(message)?),
        23 => AuthCommand::UserAdd(parse(message)?),
        24 => AuthCommand::UserDelete(parse(message)?),
        25 => AuthCommand::UserChangePassword(parse(message)?),
        26 => AuthCommand::UserGrantRole(parse(message)?),
        27 => AuthCommand::UserRevokeRole(parse(message)?),
        28 => AuthCommand::RoleAdd(parse(message)?),
        29 => AuthCommand::RoleDelete(parse(message)?),
        30 => AuthCommand::RoleGrantPermission(parse(message)?),
        31 => AuthCommand::RoleRevokePermission(parse(message)?),
        other => return Err(broken(format!("command of unknown kind {other}"))),
    })
}

fn parse<M: Message + Default>(message: Bytes) -> Result<M, Error> {
    M::decode(message).map_err(|error| broken(format!("command message: {error}")))
}

fn varint(batch: &mut Bytes) -> Result<u64, Error> {
    prost::encoding::decode_varint(batch).map_err(|error| broken(format!("command batch: {error}")))
}

fn take(batch: &mut Bytes) -> Result<Bytes, Error> {
    let length = varint(batch)? as usize;
    if length > batch.remaining() {
        return Err(broken("command batch ends inside a command".into()));
    }
    Ok(batch.split_to(length))
}

fn broken(what: String) -> Error {
    Error::internal(what)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(batch: Bytes) -> Result<Vec<(Option<Identity>, Command)>, Error> {
        commands(batch).collect()
    }

    fn put(value: &'static [u8]) -> pb::PutRequest {
        pb::PutRequest { key: Bytes::from_static(b"k"), value: Bytes::from_static(value), ..Default::default() }
    }

    #[test]
    fn the_bytes_of_a_batch_are_frozen() {
        let mut batch = Vec::new();
        append(&mut batch, Kind::Put, None, &put(b"v"));
        let identity = Identity { user: Bytes::from_static(b"eve"), auth_revision: 300 };
        append(&mut batch, Kind::LeaseRevoke, Some(&identity), &pb::LeaseRevokeRequest { id: 5 });
        let put = [1, 0, 6, 0x0a, 1, b'k', 0x12, 1, b'v'];
        let revoke = [6, 1, 3, b'e', b'v', b'e', 0xac, 2, 2, 8, 5];
        assert_eq!(batch[..], [&[1][..], &put, &revoke].concat());
        let commands = decode(batch.into()).expect("decodes");
        assert!(matches!(&commands[0], (None, Command::Put(put)) if put.value == "v"));
        assert!(
            matches!(&commands[1], (Some(who), Command::LeaseRevoke(revoke)) if *who == identity && revoke.id == 5)
        );
    }

    #[test]
    fn commands_can_be_removed_from_a_batch() {
        const LONG: &[u8] = &[7; 300];
        let identity = Identity { user: Bytes::from_static(b"eve"), auth_revision: 300 };
        let commands: [(Option<&Identity>, &'static [u8]); 4] =
            [(None, LONG), (Some(&identity), b""), (None, b"two"), (Some(&identity), LONG)];
        for wanted in 0..16 {
            let is_wanted = |position: usize| (wanted >> position) & 1 == 1;
            let (mut batch, mut expected) = (b"id".to_vec(), b"id".to_vec());
            begin(&mut batch);
            begin(&mut expected);
            for (position, (who, value)) in commands.into_iter().enumerate() {
                append(&mut batch, Kind::Put, who, &put(value));
                if is_wanted(position) {
                    append(&mut expected, Kind::Put, who, &put(value));
                }
            }
            let mut positions = 0..commands.len();
            retain(&mut batch, 3, || is_wanted(positions.next().expect("called once for each command")));
            assert_eq!((batch, positions.len()), (expected, 0), "{wanted:04b}");
        }
    }

    #[test]
    fn every_cut_is_an_error_or_a_prefix_of_the_commands() {
        let mut batch = Vec::new();
        append(&mut batch, Kind::Put, None, &put(b"one"));
        let first = batch.len();
        append(&mut batch, Kind::Put, None, &put(b"two"));
        let batch = Bytes::from(batch);
        for length in 0..batch.len() {
            let decoded = decode(batch.slice(..length));
            let whole = match length {
                0 | 1 => Some(0),
                _ if length == first => Some(1),
                _ => None,
            };
            assert_eq!(decoded.ok().map(|commands| commands.len()), whole, "cut to {length} bytes");
        }
        let mut unknown = batch.to_vec();
        unknown[1] = 200;
        assert!(decode(unknown.into()).is_err());
    }
}
