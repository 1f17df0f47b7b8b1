//! etcd's Auth service: logins, and the management of users and roles. Every client request first passes through the
//! front end (`Frontend`). The front end authorizes an Auth request and hands it to [`Auth::answer`]. That method
//! answers queries from this member's table of users and roles, and proposes changes to Raft.
//!
//! This service hashes passwords and chooses login tokens before it proposes a change. So the log contains no
//! passwords. Applying a change is quick, and needs neither a clock nor random numbers.

use std::rc::Rc;
use std::sync::Arc;
use std::time::SystemTime;

use daymark_api::daymark::v1::ExportAuthResponse;
use daymark_api::etcdserverpb as pb;
use daymark_core::command::{AssignToken, Identity, Kind};
use daymark_core::error::Error;
use daymark_core::request::{Context, Reply, Request};
use daymark_state::auth::password::{Passwords, Secret};
use daymark_state::auth::{table, token};
use daymark_state::published::Published;

use crate::config::requests::Settings;
use crate::propose::Proposer;
use crate::read::Reader;

/// How many times a login is tried if users or roles change while its password is checked.
pub const AUTHENTICATE_TRIES_MAX: usize = 8;

/// The Auth service. Each net thread (a thread that serves client connections) has its own instance.
pub struct Auth {
    pub reader: Rc<Reader>,
    pub published: Arc<Published>,
    pub settings: Arc<Settings>,
    pub proposer: Rc<Proposer>,
    pub passwords: Passwords,
}

impl Auth {
    /// Answers any request of the Auth service. `who` is the caller, whom the front end has already authorized. `who`
    /// is `None` for a login, and while authentication is disabled.
    pub async fn answer(&self, context: &Context, who: Option<Identity>, request: Request) -> Result<Reply, Error> {
        match request {
            Request::Authenticate(request) => self.authenticate(context, request).await.map(Reply::Authenticate),
            Request::AuthStatus(_) => Ok(Reply::AuthStatus(self.auth_status())),
            Request::ExportAuth(_) => Ok(Reply::ExportAuth(Box::new(self.export()))),
            Request::UserAdd(request) => self.user_add(context, who, request).await,
            Request::UserChangePassword(request) => self.user_change_password(context, who, request).await,
            Request::AuthEnable(request) => self.proposer.propose(context, Kind::AuthEnable, who, &request).await,
            Request::AuthDisable(request) => self.proposer.propose(context, Kind::AuthDisable, who, &request).await,
            Request::UserDelete(request) => self.proposer.propose(context, Kind::UserDelete, who, &request).await,
            Request::UserGrantRole(request) => self.proposer.propose(context, Kind::UserGrantRole, who, &request).await,
            Request::UserRevokeRole(request) => {
                self.proposer.propose(context, Kind::UserRevokeRole, who, &request).await
            }
            Request::RoleAdd(request) => self.proposer.propose(context, Kind::RoleAdd, who, &request).await,
            Request::RoleDelete(request) => self.proposer.propose(context, Kind::RoleDelete, who, &request).await,
            Request::RoleGrantPermission(request) => {
                self.proposer.propose(context, Kind::RoleGrantPermission, who, &request).await
            }
            Request::RoleRevokePermission(request) => {
                self.proposer.propose(context, Kind::RoleRevokePermission, who, &request).await
            }
            Request::UserGet(request) => self.user_get(&request),
            Request::UserList(_) => Ok(self.user_list()),
            Request::RoleGet(request) => self.role_get(&request),
            Request::RoleList(_) => Ok(self.role_list()),
            other => Err(Error::internal(format!("{other:?} is not a request of the auth service"))),
        }
    }

    /// Verifies the password, and then replicates a simple token. A signed token needs no replication. If users or
    /// rights have changed meanwhile, it starts again, because the password may have changed.
    async fn authenticate(
        &self,
        context: &Context,
        request: pb::AuthenticateRequest,
    ) -> Result<pb::AuthenticateResponse, Error> {
        let pb::AuthenticateRequest { name, password } = request;
        let password = Secret::from(password);
        for _ in 0..AUTHENTICATE_TRIES_MAX {
            let Some((auth_revision, hash)) = self.password_hash(&name)? else {
                return Err(self.refuse_unknown(name, password).await);
            };
            if !self.passwords.verify(password.clone(), hash).await? {
                tracing::info!(user = name, "invalid password");
                return Err(Error::AuthenticationFailed);
            }
            let response = match self.published.tokens.new_simple_letters() {
                Some(letters) => {
                    let unix_ms = token::unix_ms(SystemTime::now());
                    self.assign_token(context, AssignToken { user: name.clone(), letters, unix_ms }).await?
                }
                None => {
                    let token = self.published.tokens.issue_jwt(&name, auth_revision, SystemTime::now())?;
                    pb::AuthenticateResponse { header: self.reader.current_header(), token }
                }
            };
            if self.published.auth.load().revision() == auth_revision {
                return Ok(response);
            }
        }
        Err(Error::OldAuthRevision)
    }

    /// Refuses an unknown user as slowly as a wrong password, so that nobody can find out which users exist.
    async fn refuse_unknown(&self, name: String, password: Secret) -> Error {
        let hash = self.passwords.hash_of_unknown(&name, self.settings.bcrypt_cost);
        // The name may be as long as a whole request, so it is not kept during the slow check.
        drop(name);
        self.passwords.verify(password, hash).await.err().unwrap_or(Error::AuthenticationFailed)
    }

    /// The bcrypt hash of a user, and the auth revision at which it was read. `None` if there is no such user.
    fn password_hash(&self, name: &str) -> Result<Option<(u64, String)>, Error> {
        let table = self.published.auth.load();
        if !table.is_enabled() {
            return Err(Error::AuthNotEnabled);
        }
        let Some(user) = table.user(name.as_bytes()) else { return Ok(None) };
        if user.has_no_password() {
            return Err(Error::NoPasswordUser);
        }
        Ok(Some((table.revision(), String::from_utf8_lossy(user.password_hash()).into_owned())))
    }

    async fn assign_token(&self, context: &Context, assign: AssignToken) -> Result<pb::AuthenticateResponse, Error> {
        match self.proposer.propose(context, Kind::AssignToken, None, &assign).await? {
            Reply::Authenticate(response) => Ok(response),
            other => Err(Error::internal(format!("a login was answered with {other:?}"))),
        }
    }

    fn auth_status(&self) -> pb::AuthStatusResponse {
        let table = self.published.auth.load();
        let header = self.reader.current_header();
        pb::AuthStatusResponse { header, enabled: table.is_enabled(), auth_revision: table.revision() }
    }

    fn export(&self) -> ExportAuthResponse {
        let table = self.published.auth.load();
        let header = self.reader.current_header();
        let (users, roles) = table.records();
        ExportAuthResponse { header, enabled: table.is_enabled(), auth_revision: table.revision(), users, roles }
    }

    /// As in etcd, a hash in the request is ignored: the password counts, even if it is empty.
    async fn user_add(
        &self,
        context: &Context,
        who: Option<Identity>,
        mut request: pb::AuthUserAddRequest,
    ) -> Result<Reply, Error> {
        let password = std::mem::take(&mut request.password);
        if !request.options.is_some_and(|options| options.no_password) {
            request.hashed_password = self.hash(password).await?;
        }
        self.proposer.propose(context, Kind::UserAdd, who, &request).await
    }

    /// As in etcd, a hash in the request counts if there is no password.
    async fn user_change_password(
        &self,
        context: &Context,
        who: Option<Identity>,
        mut request: pb::AuthUserChangePasswordRequest,
    ) -> Result<Reply, Error> {
        let password = std::mem::take(&mut request.password);
        if !password.is_empty() {
            request.hashed_password = self.hash(password).await?;
        }
        self.proposer.propose(context, Kind::UserChangePassword, who, &request).await
    }

    async fn hash(&self, password: String) -> Result<String, Error> {
        let hash = self.passwords.hash(password, self.settings.bcrypt_cost).await?;
        Ok(table::encode_hash(&hash))
    }

    fn user_get(&self, request: &pb::AuthUserGetRequest) -> Result<Reply, Error> {
        let table = self.published.auth.load();
        let user = table.user(request.name.as_bytes()).ok_or(Error::UserNotFound)?;
        let header = self.reader.current_header();
        Ok(Reply::UserGet(pb::AuthUserGetResponse { header, roles: user.roles().to_vec() }))
    }

    fn user_list(&self) -> Reply {
        let (header, users) = (self.reader.current_header(), self.published.auth.load().user_names());
        Reply::UserList(pb::AuthUserListResponse { header, users })
    }

    fn role_get(&self, request: &pb::AuthRoleGetRequest) -> Result<Reply, Error> {
        let perm = self.published.auth.load().permissions(&request.role)?;
        let header = self.reader.current_header();
        Ok(Reply::RoleGet(pb::AuthRoleGetResponse { header, perm }))
    }

    fn role_list(&self) -> Reply {
        let (header, roles) = (self.reader.current_header(), self.published.auth.load().role_names());
        Reply::RoleList(pb::AuthRoleListResponse { header, roles })
    }
}
