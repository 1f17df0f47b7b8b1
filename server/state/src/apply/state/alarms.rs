//! The replicated table of active alarms, NOSPACE and CORRUPT as in etcd. An alarm of one member restricts the whole
//! cluster. The state machine passes each committed Alarm request to [`Alarms::apply`], and checks the table before
//! applying a write. Operators and background tasks decide when an alarm is raised.
//!
//! Each alarm is one row with an empty value in the column family `meta`:
//!
//! ```text
//! family meta:  "alarm/" | member id u64 BE | type u32 BE -> ()
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;

use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::alarm_request::AlarmAction;
use daymark_storage::Result;
use daymark_storage::backend::{Backend, Family, WriteBatch};
use daymark_storage::mvcc::import::Import;
use daymark_storage::mvcc::{Keyspace, PinnedTables, Writer};

use super::rows::Tables;

const PREFIX: &[u8] = b"alarm/";
/// The key range of all rows: the inclusive start and the exclusive end.
const ROWS: [&[u8]; 2] = [PREFIX, b"alarm0"];

/// The active alarms, as a copy in memory of the stored rows.
#[derive(Default)]
pub struct Alarms {
    /// Pairs of member id and type.
    active: BTreeSet<(u64, i32)>,
    no_space: bool,
    corrupt: bool,
}

impl Alarms {
    /// Reads the table from `keyspace`.
    pub fn open(keyspace: &Keyspace) -> Result<Self> {
        let active = keyspace.decoded(Family::Meta, ROWS, decode)?.into_iter().collect();
        let mut alarms = Self { active, ..Self::default() };
        alarms.update_flags();
        Ok(alarms)
    }

    /// Whether NOSPACE is active for any member.
    pub fn no_space(&self) -> bool {
        self.no_space
    }

    /// Whether CORRUPT is active for any member.
    pub fn corrupt(&self) -> bool {
        self.corrupt
    }

    /// Returns all active alarms, ordered by member id and type.
    pub fn list(&self) -> Arc<Vec<pb::AlarmMember>> {
        Arc::new(self.active.iter().map(|(member_id, alarm)| member(*member_id, *alarm)).collect())
    }

    /// Lists, activates or deactivates alarms, as `request` asks, and writes any change through `writer`. Returns the
    /// alarms for the reply, and whether the table has changed.
    pub fn apply(&mut self, writer: &mut Writer, request: &pb::AlarmRequest) -> (Vec<pb::AlarmMember>, bool) {
        let alarm = (request.member_id, request.alarm);
        let none = pb::AlarmType::None as i32;
        match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Get) => (select(&self.list(), request.alarm), false),
            Ok(AlarmAction::Activate) if request.alarm != none => {
                let is_new = self.active.insert(alarm);
                if is_new {
                    writer.table_put(Family::Meta, &key(alarm), &[]);
                    self.update_flags();
                }
                (vec![member(alarm.0, alarm.1)], is_new)
            }
            Ok(AlarmAction::Deactivate) if self.active.remove(&alarm) => {
                writer.table_delete(Family::Meta, &key(alarm));
                self.update_flags();
                (vec![member(alarm.0, alarm.1)], true)
            }
            _ => (Vec::new(), false),
        }
    }

    fn update_flags(&mut self) {
        let has = |wanted: pb::AlarmType| self.active.iter().any(|(_, alarm)| *alarm == wanted as i32);
        (self.no_space, self.corrupt) = (has(pb::AlarmType::Nospace), has(pb::AlarmType::Corrupt));
    }
}

/// Reads the alarms from a point-in-time view of the database, to save them in an etcd snapshot file.
pub fn pinned(tables: &PinnedTables<'_>) -> Result<Vec<pb::AlarmMember>> {
    let alarms = tables.decoded(Family::Meta, ROWS, decode)?;
    Ok(alarms.into_iter().map(|(member_id, alarm)| member(member_id, alarm)).collect())
}

/// Adds an alarm to the state that is being imported from an etcd snapshot file.
pub fn import(import: &mut Import, alarm: &pb::AlarmMember) -> Result<()> {
    import.row(Family::Meta, &key((alarm.member_id, alarm.alarm)), &[])
}

/// Ends the alarm about the quota in the restored tenant whose rows are in `scope`. Its settings are of a later time than
/// its alarms, and the next write that does not fit raises it again.
pub fn end_no_space(scope: &dyn Backend) -> Result<()> {
    let mut batch = WriteBatch::default();
    batch.delete(Family::Meta, &key((0, pb::AlarmType::Nospace as i32)));
    scope.write(&mut batch)
}

/// Replaces the alarms `old` with `new`, in the restored tenant whose rows are in `scope`.
pub fn replace(scope: &dyn Backend, old: &[pb::AlarmMember], new: Option<pb::AlarmMember>) -> Result<()> {
    let mut batch = WriteBatch::default();
    for alarm in old.iter().filter(|alarm| Some(**alarm) != new) {
        batch.delete(Family::Meta, &key((alarm.member_id, alarm.alarm)));
    }
    if let Some(alarm) = new {
        batch.put(Family::Meta, &key((alarm.member_id, alarm.alarm)), &[]);
    }
    if batch.is_empty() { Ok(()) } else { scope.write(&mut batch) }
}

/// Returns the elements of `alarms` whose type equals `alarm`, or all elements if `alarm` is `AlarmType::None`.
pub fn select(alarms: &[pb::AlarmMember], alarm: i32) -> Vec<pb::AlarmMember> {
    let all = alarm == pb::AlarmType::None as i32;
    alarms.iter().filter(|member| all || member.alarm == alarm).cloned().collect()
}

fn member(member_id: u64, alarm: i32) -> pb::AlarmMember {
    pb::AlarmMember { member_id, alarm }
}

fn key((member_id, alarm): (u64, i32)) -> Vec<u8> {
    [PREFIX, &member_id.to_be_bytes(), &alarm.to_be_bytes()].concat()
}

fn decode(key: &[u8], _: &[u8]) -> Option<(u64, i32)> {
    let (member_id, alarm) = key.strip_prefix(PREFIX)?.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*member_id), i32::from_be_bytes(alarm.try_into().ok()?)))
}
