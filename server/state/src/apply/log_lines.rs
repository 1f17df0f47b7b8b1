//! Logs changes of the replicated state in etcd's words, which runbooks and alerts on logs search for: alarms, members,
//! users and roles. Every member logs them when it applies them, also when it replays its log after a crash.

use daymark_api::etcdserverpb as pb;
use daymark_core::command::{AuthCommand, Command};
use daymark_core::messages::member_name;
use serde_json::{Value, json};

use crate::published::Published;

/// Logs how the `active` alarms differ from the published ones.
pub(super) fn alarms(published: &Published, active: &[pb::AlarmMember]) {
    let (before, record) = (published.alarms.load(), published.tenant.as_ref().map(|tenant| tenant.record()));
    let tenant = record.as_ref().map(|record| &record.name);
    let tell = |alarm: &pb::AlarmMember, what: &str| {
        let store = tenant.map(|name| format!(" of the tenant {name}")).unwrap_or_default();
        let text = format!("The alarm {}{store} was {what}.", alarm.alarm().as_str_name());
        tell(published, "alarm", json!({ "text": text, "tenant": tenant }));
    };
    for raised in active.iter().filter(|alarm| !before.contains(alarm)) {
        tracing::warn!(alarm = raised.alarm().as_str_name(), from = hex(raised.member_id), tenant, "alarm raised");
        tell(raised, "raised");
    }
    for ended in before.iter().filter(|alarm| !active.contains(alarm)) {
        tracing::warn!(alarm = ended.alarm().as_str_name(), from = hex(ended.member_id), tenant, "alarm disarmed");
        tell(ended, "disarmed");
    }
}

/// Logs how `members` differ from the published ones.
pub(super) fn members(published: &Published, members: &[pb::Member]) {
    let (before, cluster, local) = (published.members.load(), hex(published.cluster_id), hex(published.member_id));
    for member in members {
        let (id, urls) = (hex(member.id), &member.peer_ur_ls);
        if before.get(member.id).is_none() {
            tell(published, "member", json!({ "text": format!("The member {id} was added.") }));
        }
        match before.get(member.id) {
            None => tracing::info!(
                "cluster-id" = cluster, "local-member-id" = local, "added-peer-id" = id,
                "added-peer-peer-urls" = ?urls, "added-peer-is-learner" = member.is_learner, "added member"
            ),
            Some(old) if old.is_learner && !member.is_learner => tracing::info!(
                "cluster-id" = cluster,
                "local-member-id" = local,
                "promoted-member-id" = id,
                "promote member"
            ),
            Some(old) if old.peer_ur_ls != *urls => tracing::info!(
                "cluster-id" = cluster, "local-member-id" = local, "updated-remote-peer-id" = id,
                "updated-remote-peer-urls" = ?urls, "updated member"
            ),
            Some(_) => {}
        }
    }
    for gone in before.members.iter().filter(|old| members.iter().all(|member| member.id != old.id)) {
        tracing::info!(
            "cluster-id" = cluster, "local-member-id" = local, "removed-remote-peer-id" = hex(gone.id),
            "removed-remote-peer-urls" = ?gone.peer_ur_ls, "removed member"
        );
        tell(published, "member", json!({ "text": format!("The member {} was removed.", member_name(gone)) }));
    }
}

/// Adds to the console's timeline. What a member applies before it serves has happened earlier.
fn tell(published: &Published, kind: &'static str, details: Value) {
    if published.diagnosis.is_serving() {
        published.happenings.note(kind, details);
    }
}

/// The line about a change of users or roles. It is made before the command is applied, and logged if that succeeds.
pub(super) struct AuthLine {
    message: &'static str,
    user: Option<String>,
    role: Option<String>,
    /// The id of the tenant whose users these are.
    tenant: Option<u64>,
}

impl AuthLine {
    /// Returns `None` for any other command.
    #[inline]
    pub(super) fn of(command: &Command) -> Option<Box<Self>> {
        match command {
            Command::Auth(command) => Self::of_auth(command, None),
            Command::InTenant(id, inner) => match &**inner {
                Command::Auth(command) => Self::of_auth(command, Some(*id)),
                _ => None,
            },
            _ => None,
        }
    }

    fn of_auth(command: &AuthCommand, tenant: Option<u64>) -> Option<Box<Self>> {
        let (message, user, role) = match command {
            AuthCommand::AssignToken(_) => return None,
            AuthCommand::Enable => ("enabled authentication", None, None),
            AuthCommand::Disable => ("disabled authentication", None, None),
            AuthCommand::UserAdd(it) => ("added a user", Some(&it.name), None),
            AuthCommand::UserDelete(it) => ("deleted a user", Some(&it.name), None),
            AuthCommand::UserChangePassword(it) => ("changed a password of a user", Some(&it.name), None),
            AuthCommand::UserGrantRole(it) => ("granted a role to a user", Some(&it.user), Some(&it.role)),
            AuthCommand::UserRevokeRole(it) => ("revoked a role from a user", Some(&it.name), Some(&it.role)),
            AuthCommand::RoleAdd(it) => ("created a role", None, Some(&it.name)),
            AuthCommand::RoleDelete(it) => ("deleted a role", None, Some(&it.role)),
            // etcd says "user" here, too.
            AuthCommand::RoleGrantPermission(it) => ("granted/updated a permission to a user", None, Some(&it.name)),
            AuthCommand::RoleRevokePermission(it) => ("revoked a permission on range", None, Some(&it.role)),
        };
        Some(Box::new(Self { message, user: user.cloned(), role: role.cloned(), tenant }))
    }

    pub(super) fn log(&self) {
        tracing::info!("user-name" = self.user, "role-name" = self.role, "tenant-id" = self.tenant, "{}", self.message);
    }
}

fn hex(id: u64) -> String {
    format!("{id:x}")
}
