//! Metrics of applied commands. The apply thread executes the commands of committed Raft entries. For each command, the
//! thread calls [`operation`] to get the command's label in the metrics. After a command has succeeded, [`count`]
//! counts its puts, deletes, ranges and transactions.

use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::response_op::Response;
use daymark_core::command::{AuthCommand, Command};
use daymark_core::metrics::applied::Operation;
use daymark_core::metrics::{AppliedCounters, Counter};
use daymark_core::request::Reply;

/// The label under which a command appears in the metrics.
pub(super) fn operation(command: &Command) -> Operation {
    match command {
        Command::Put(_) => Operation::Put,
        Command::DeleteRange(_) => Operation::DeleteRange,
        Command::Txn(_) => Operation::Txn,
        Command::Compact(_) => Operation::Compaction,
        Command::LeaseGrant(_) => Operation::LeaseGrant,
        Command::LeaseRevoke(_) | Command::LeaseExpire(_) => Operation::LeaseRevoke,
        Command::Alarm(_) => Operation::Alarm,
        Command::MemberAttributes(_) => Operation::MemberAttributes,
        Command::Auth(command) => match command {
            AuthCommand::Enable => Operation::AuthEnable,
            AuthCommand::Disable => Operation::AuthDisable,
            AuthCommand::AssignToken(_) => Operation::Authenticate,
            AuthCommand::UserAdd(_) => Operation::UserAdd,
            AuthCommand::UserDelete(_) => Operation::UserDelete,
            AuthCommand::UserChangePassword(_) => Operation::UserChangePassword,
            AuthCommand::UserGrantRole(_) => Operation::UserGrantRole,
            AuthCommand::UserRevokeRole(_) => Operation::UserRevokeRole,
            AuthCommand::RoleAdd(_) => Operation::RoleAdd,
            AuthCommand::RoleDelete(_) => Operation::RoleDelete,
            AuthCommand::RoleGrantPermission(_) => Operation::RoleGrantPermission,
            AuthCommand::RoleRevokePermission(_) => Operation::RoleRevokePermission,
        },
        Command::InTenant(_, command) => operation(command),
        _ => Operation::Other,
    }
}

/// Adds the puts, deletes and ranges of an applied command to `counters`. The numbers come from the command's reply,
/// because the reply shows which branch a transaction took. As in etcd, the transaction counter counts only
/// transactions that executed more than one put, delete or range.
pub(super) fn count(counters: &AppliedCounters, reply: &Reply) {
    match reply {
        Reply::Put(_) => counters.puts.add(1),
        Reply::DeleteRange(_) => counters.deletes.add(1),
        Reply::Txn(response) => {
            let operations = count_operations(counters, response);
            counters.txns.add(u64::from(operations > 1));
        }
        _ => {}
    }
}

/// Counts the operations of a transaction and of its nested transactions, and returns their number.
fn count_operations(counters: &AppliedCounters, response: &pb::TxnResponse) -> usize {
    let one = |counter: &Counter| {
        counter.add(1);
        1
    };
    let operations = response.responses.iter().map(|operation| match &operation.response {
        Some(Response::ResponsePut(_)) => one(&counters.puts),
        Some(Response::ResponseDeleteRange(_)) => one(&counters.deletes),
        Some(Response::ResponseRange(_)) => one(&counters.ranges),
        Some(Response::ResponseTxn(nested)) => count_operations(counters, nested),
        None => 0,
    });
    operations.sum()
}
