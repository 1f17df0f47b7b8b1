//! `daymark user`, `role` and `auth`: who may log in, and which keys they may read and write.

use std::io::IsTerminal;

use anyhow::{Context, ensure};
use bytes::Bytes;
use clap::{Args, Subcommand, ValueEnum};
use daymark_api::authpb::{Permission, UserAddOptions, permission::Type};
use daymark_api::etcdserverpb as pb;
use daymark_client::KeyRange;
use daymark_core::error::Error as ServerError;
use daymark_core::text;
use daymark_member::saved;

use super::arguments::RangeArgs;
use super::exit::Exit;
use super::formats::Done;
use super::printer::Page;
use super::session::Session;
use crate::client_flags::{boolean, server_error};

const ROOT: &str = "root";

#[derive(Args)]
pub struct UserArgs {
    #[command(subcommand)]
    command: UserCommand,
}

#[derive(Subcommand)]
enum UserCommand {
    /// Add a user without roles.
    Add {
        #[arg(value_name = "NAME[:PASSWORD]")]
        name: String,
        /// The password. NAME may then contain a colon.
        #[arg(long, value_name = "PASSWORD")]
        new_user_password: Option<String>,
        /// The user has no password, and is identified by the common name of a client certificate.
        #[arg(long)]
        no_password: bool,
        #[command(flatten)]
        prompt: PromptArgs,
    },
    /// Delete a user.
    Delete { name: String },
    /// Show the roles of a user.
    Get {
        name: String,
        /// Show the permissions of each role.
        #[arg(long)]
        detail: bool,
    },
    /// Show the names of all users.
    List,
    /// Change the password of a user.
    Passwd {
        name: String,
        #[command(flatten)]
        prompt: PromptArgs,
    },
    /// Grant a role to a user.
    GrantRole { name: String, role: String },
    /// Revoke a role from a user.
    RevokeRole { name: String, role: String },
}

#[derive(Args)]
struct PromptArgs {
    /// With false, or without a terminal, the password is the first line of standard input.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_parser = boolean)]
    interactive: Option<bool>,
}

impl PromptArgs {
    fn password(&self, user: &str) -> anyhow::Result<String> {
        if self.interactive == Some(false) || !std::io::stdin().is_terminal() {
            let line =
                saved::text::lines(std::io::stdin().lock()).next().transpose().context("cannot read the password")?;
            let password = line.filter(|line| !line.is_empty()).context("standard input has no password")?;
            if password.contains(char::is_whitespace) {
                errln!(
                    "warning: the password includes the whitespace in the line; etcd's etcdctl reads only the first word"
                );
            }
            return Ok(password);
        }
        Self::ask(user).map_err(|error| Exit::BadArguments.because(error))
    }

    fn ask(user: &str) -> anyhow::Result<String> {
        let (terminal, user) = (console::Term::stderr(), text::name(user));
        ensure!(terminal.is_term(), "cannot prompt for the password, because stderr is no terminal");
        let ask = |prompt: String| terminal.write_str(&prompt).and_then(|()| terminal.read_secure_line());
        let password = ask(format!("Password of {user}: "))?;
        ensure!(!password.is_empty(), "the password is empty; for a user without one, give --no-password");
        ensure!(password == ask(format!("Type password of {user} again for confirmation: "))?, "the passwords differ");
        Ok(password)
    }
}

impl UserArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        let printer = session.printer;
        match &self.command {
            UserCommand::Add { name, new_user_password, no_password, prompt } => {
                let flag = new_user_password.as_ref().filter(|password| !password.is_empty());
                let (name, password) = match (flag, name.split_once(':')) {
                    _ if *no_password => (name.as_str(), String::new()),
                    (Some(password), _) => (name.as_str(), password.clone()),
                    (None, Some(("", _))) => return Err(Exit::BadArguments.because("empty user name is not allowed")),
                    (None, Some((name, password))) => (name, password.to_owned()),
                    (None, None) => (name.as_str(), prompt.password(name)?),
                };
                let options = Some(UserAddOptions { no_password: *no_password });
                let request = pb::AuthUserAddRequest { name: name.into(), password, options, ..Default::default() };
                let done: Done = session.write("Auth/UserAdd", request).await?;
                printer.print(&done, |page| page.text("User ").name(name).line(" created"))
            }
            UserCommand::Delete { name } => {
                let done: Done =
                    session.write("Auth/UserDelete", pb::AuthUserDeleteRequest { name: name.clone() }).await?;
                printer.print(&done, |page| page.text("User ").name(name).line(" deleted"))
            }
            UserCommand::Get { name, detail } => show_user(&session, name, *detail).await,
            UserCommand::List => {
                let list: pb::AuthUserListResponse = session.read("Auth/UserList", pb::AuthUserListRequest {}).await?;
                printer.print(&list, |page| list.users.iter().for_each(|user| page.name(user).line("")))
            }
            UserCommand::Passwd { name, prompt } => {
                let (name, password) = (name.clone(), prompt.password(name)?);
                let request = pb::AuthUserChangePasswordRequest { name, password, hashed_password: String::new() };
                let done: Done = session.write("Auth/UserChangePassword", request).await?;
                printer.print(&done, |page| page.line("Password updated"))
            }
            UserCommand::GrantRole { name, role } => {
                let request = pb::AuthUserGrantRoleRequest { user: name.clone(), role: role.clone() };
                let done: Done = session.write("Auth/UserGrantRole", request).await?;
                printer
                    .print(&done, |page| page.text("Role ").name(role).text(" is granted to user ").name(name).line(""))
            }
            UserCommand::RevokeRole { name, role } => {
                let request = pb::AuthUserRevokeRoleRequest { name: name.clone(), role: role.clone() };
                let done: Done = session.write("Auth/UserRevokeRole", request).await?;
                printer.print(&done, |page| {
                    page.text("Role ").name(role).text(" is revoked from user ").name(name).line("")
                })
            }
        }
    }
}

async fn show_user(session: &Session, name: &str, has_detail: bool) -> anyhow::Result<()> {
    let user: pb::AuthRoleListResponse =
        session.read("Auth/UserGet", pb::AuthUserGetRequest { name: name.into() }).await?;
    if !has_detail {
        return session.printer.print(&user, |page| {
            page.text("User: ").name(name).text("\nRoles:");
            user.roles.iter().fold(page, |page, role| page.text(" ").name(role)).line("");
        });
    }
    session.printer.print_text(|page| page.text("User: ").name(name).line(""))?;
    for role in &user.roles {
        session.printer.print_text(|page| page.line(""))?;
        show_role(session, role).await?;
    }
    Ok(())
}

#[derive(Args)]
pub struct RoleArgs {
    #[command(subcommand)]
    command: RoleCommand,
}

#[derive(Subcommand)]
enum RoleCommand {
    /// Add a role without permissions.
    Add { role: String },
    /// Delete a role and revoke it from all users.
    Delete { role: String },
    /// Show the permissions of a role.
    Get { role: String },
    /// Show the names of all roles.
    List,
    /// Allow a role to read or write a key, or a range of keys.
    GrantPermission {
        role: String,
        #[arg(ignore_case = true)]
        access: Access,
        #[command(flatten)]
        range: RangeArgs,
    },
    /// Revoke a role's permission for exactly this key or range.
    RevokePermission {
        role: String,
        #[command(flatten)]
        range: RangeArgs,
    },
}

#[derive(ValueEnum, Copy, Clone)]
enum Access {
    Read,
    Write,
    Readwrite,
}

impl RoleArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        let printer = session.printer;
        match &self.command {
            RoleCommand::Add { role } => {
                let done: Done = session.write("Auth/RoleAdd", pb::AuthRoleAddRequest { name: role.clone() }).await?;
                printer.print(&done, |page| page.text("Role ").name(role).line(" created"))
            }
            RoleCommand::Delete { role } => {
                let done: Done =
                    session.write("Auth/RoleDelete", pb::AuthRoleDeleteRequest { role: role.clone() }).await?;
                printer.print(&done, |page| page.text("Role ").name(role).line(" deleted"))
            }
            RoleCommand::Get { role } => show_role(&session, role).await,
            RoleCommand::List => {
                let list: pb::AuthRoleListResponse = session.read("Auth/RoleList", pb::AuthRoleListRequest {}).await?;
                printer.print(&list, |page| list.roles.iter().for_each(|role| page.name(role).line("")))
            }
            RoleCommand::GrantPermission { role, access, range } => {
                let access = match access {
                    Access::Read => Type::Read,
                    Access::Write => Type::Write,
                    Access::Readwrite => Type::Readwrite,
                };
                let (key, range_end) = permitted(range);
                let perm = Some(Permission { perm_type: access.into(), key, range_end });
                let request = pb::AuthRoleGrantPermissionRequest { name: role.clone(), perm };
                let done: Done = session.write("Auth/RoleGrantPermission", request).await?;
                printer.print(&done, |page| page.text("Role ").name(role).line(" updated"))
            }
            RoleCommand::RevokePermission { role, range } => {
                let (key, end) = permitted(range);
                let request = pb::AuthRoleRevokePermissionRequest { role: role.clone(), key, range_end: end.clone() };
                let done: Done = session.write("Auth/RoleRevokePermission", request).await?;
                printer.print(&done, |page| {
                    page.text(if end.is_empty() { "Permission of key " } else { "Permission of range " });
                    write_range(page, range.start.as_encoded_bytes(), &end)
                        .text(" is revoked from role ")
                        .name(role)
                        .line("");
                })
            }
        }
    }
}

/// The fields `key` and `range_end` of a permission. An empty key stands for the smallest one.
fn permitted(range: &RangeArgs) -> (Bytes, Bytes) {
    let (key, end) = range.wire();
    (if key.is_empty() { Bytes::from_static(&[0]) } else { key }, end)
}

fn write_range<'a>(page: &'a mut Page, key: &[u8], end: &[u8]) -> &'a mut Page {
    match end {
        [] => page.name(key),
        [0] => page.text("[").name(key).text(", <open ended>"),
        _ => page.text("[").name(key).text(", ").name(end).text(")"),
    }
}

async fn show_role(session: &Session, name: &str) -> anyhow::Result<()> {
    let role: pb::AuthRoleGetResponse =
        session.read("Auth/RoleGet", pb::AuthRoleGetRequest { role: name.into() }).await?;
    session.printer.print(&role, |page| {
        page.text("Role ").name(name).line("");
        for (heading, access) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
            page.line(heading);
            if name == ROOT && role.perm.is_empty() {
                page.line("\t[, <open ended>");
            }
            let allows = |permission: &&Permission| [access, Type::Readwrite].contains(&permission.perm_type());
            for Permission { key, range_end, .. } in role.perm.iter().filter(allows) {
                write_range(page.text("\t"), key, range_end);
                if !key.is_empty() && KeyRange::Prefix(key.clone()).into_wire().1 == *range_end {
                    page.text(" (prefix ").name(key).text(")");
                }
                page.line("");
            }
        }
    })
}

#[derive(Args)]
pub struct AuthArgs {
    #[command(subcommand)]
    command: AuthCommand,
}

#[derive(Subcommand)]
enum AuthCommand {
    /// Enable authentication. The user root must exist, and is granted the role root.
    Enable,
    /// Disable authentication, which gives every client full access.
    Disable,
    /// Show whether authentication is on.
    Status,
}

impl AuthArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        let printer = session.printer;
        match self.command {
            AuthCommand::Enable => {
                enable(&session).await?;
                printer.print_text(|page| page.line("Authentication Enabled"))
            }
            AuthCommand::Disable => {
                session.write::<Done>("Auth/AuthDisable", pb::AuthDisableRequest {}).await?;
                printer.print_text(|page| page.line("Authentication Disabled"))
            }
            AuthCommand::Status => {
                let status: pb::AuthStatusResponse = session.read("Auth/AuthStatus", pb::AuthStatusRequest {}).await?;
                printer.print(&status, |page| {
                    page.line(&format!(
                        "Authentication Status: {}\nAuthRevision: {}",
                        status.enabled, status.auth_revision
                    ));
                })
            }
        }
    }
}

async fn enable(session: &Session) -> anyhow::Result<Done> {
    match session.write("Auth/AuthEnable", pb::AuthEnableRequest {}).await {
        Err(error) if server_error(&error) == Some(ServerError::RootRoleMissing) => {}
        outcome => return Ok(outcome?),
    }
    match session.write::<Done>("Auth/RoleAdd", pb::AuthRoleAddRequest { name: ROOT.into() }).await {
        Err(error) if server_error(&error) != Some(ServerError::RoleExists) => return Err(error.into()),
        _ => {}
    }
    let grant = pb::AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() };
    session.write::<Done>("Auth/UserGrantRole", grant).await?;
    Ok(session.write("Auth/AuthEnable", pb::AuthEnableRequest {}).await?)
}
