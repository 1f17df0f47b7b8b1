//! etcd's Auth service: enables authentication, and manages users, roles and permissions. A client's own credentials
//! are part of its configuration.

use daymark_api::{
    authpb::{Permission, UserAddOptions, permission::Type},
    etcdserverpb::{
        AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest,
        AuthRoleGetResponse, AuthRoleGrantPermissionRequest, AuthRoleListRequest, AuthRoleRevokePermissionRequest,
        AuthStatusRequest, AuthStatusResponse, AuthUserAddRequest, AuthUserChangePasswordRequest,
        AuthUserDeleteRequest, AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest,
        AuthUserRevokeRoleRequest, auth_client::AuthClient,
    },
};
use tonic::transport::Channel;

use crate::{
    channel::{ANSWER_BYTES_MAX, Pool},
    error::Result,
    key_range::KeyRange,
    retry,
};

/// What a permission allows.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Access {
    /// Reading and watching.
    Read,
    /// Putting and deleting.
    Write,
    /// Both.
    ReadWrite,
}

/// Users, roles and permissions.
#[derive(Clone, Debug)]
pub struct Auth {
    pool: Pool,
}

impl Auth {
    pub(crate) fn new(pool: Pool) -> Self {
        Self { pool }
    }

    /// Enables authentication: from now on every call needs a user. There must be a user `root` with the role `root`.
    pub async fn enable(&self) -> Result<()> {
        self.write(AuthEnableRequest {}, |mut client, request| async move { client.auth_enable(request).await }).await
    }

    /// Disables authentication: from now on every client may do everything. All simple tokens become invalid.
    pub async fn disable(&self) -> Result<()> {
        self.write(AuthDisableRequest {}, |mut client, request| async move { client.auth_disable(request).await }).await
    }

    /// Whether authentication is enabled, and its revision, which grows with every change of users and roles.
    pub async fn status(&self) -> Result<AuthStatusResponse> {
        self.read(AuthStatusRequest {}, |mut client, request| async move { client.auth_status(request).await }).await
    }

    /// Adds a user without roles.
    pub async fn user_add(&self, name: &str, password: &str) -> Result<()> {
        let add = AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() };
        self.write(add, |mut client, request| async move { client.user_add(request).await }).await
    }

    /// Adds a user without a password, who can authenticate only with a client certificate.
    pub async fn user_add_without_password(&self, name: &str) -> Result<()> {
        let options = Some(UserAddOptions { no_password: true });
        let add = AuthUserAddRequest { name: name.into(), options, ..Default::default() };
        self.write(add, |mut client, request| async move { client.user_add(request).await }).await
    }

    /// The roles of a user. Callers without the role `root` may ask only for their own.
    pub async fn user_get(&self, name: &str) -> Result<Vec<String>> {
        let get = AuthUserGetRequest { name: name.into() };
        let answer = self.read(get, |mut client, request| async move { client.user_get(request).await }).await?;
        Ok(answer.roles)
    }

    /// The names of all users.
    pub async fn user_list(&self) -> Result<Vec<String>> {
        let list = AuthUserListRequest {};
        let answer = self.read(list, |mut client, request| async move { client.user_list(request).await }).await?;
        Ok(answer.users)
    }

    /// Removes a user. Their simple tokens become invalid.
    pub async fn user_delete(&self, name: &str) -> Result<()> {
        let delete = AuthUserDeleteRequest { name: name.into() };
        self.write(delete, |mut client, request| async move { client.user_delete(request).await }).await
    }

    /// Sets the password of a user. Their simple tokens become invalid.
    pub async fn user_change_password(&self, name: &str, password: &str) -> Result<()> {
        let change = AuthUserChangePasswordRequest {
            name: name.into(),
            password: password.into(),
            hashed_password: String::new(),
        };
        self.write(change, |mut client, request| async move { client.user_change_password(request).await }).await
    }

    /// Sets the password of a user by its bcrypt hash in base64. etcd accepts this from version 3.5 on.
    pub async fn user_change_password_hash(&self, name: &str, hash: &str) -> Result<()> {
        let change =
            AuthUserChangePasswordRequest { name: name.into(), password: String::new(), hashed_password: hash.into() };
        self.write(change, |mut client, request| async move { client.user_change_password(request).await }).await
    }

    /// Gives a user a role.
    pub async fn user_grant_role(&self, user: &str, role: &str) -> Result<()> {
        let grant = AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
        self.write(grant, |mut client, request| async move { client.user_grant_role(request).await }).await
    }

    /// Takes a role from a user.
    pub async fn user_revoke_role(&self, user: &str, role: &str) -> Result<()> {
        let revoke = AuthUserRevokeRoleRequest { name: user.into(), role: role.into() };
        self.write(revoke, |mut client, request| async move { client.user_revoke_role(request).await }).await
    }

    /// Adds a role without permissions.
    pub async fn role_add(&self, role: &str) -> Result<()> {
        let add = AuthRoleAddRequest { name: role.into() };
        self.write(add, |mut client, request| async move { client.role_add(request).await }).await
    }

    /// The permissions of a role. Callers without the role `root` may ask only for roles that they have.
    pub async fn role_get(&self, role: &str) -> Result<Vec<Permission>> {
        let get = AuthRoleGetRequest { role: role.into() };
        let read = self.read(get, |mut client, request| async move { client.role_get(request).await });
        let AuthRoleGetResponse { perm, .. } = read.await?;
        Ok(perm)
    }

    /// The names of all roles.
    pub async fn role_list(&self) -> Result<Vec<String>> {
        let list = AuthRoleListRequest {};
        let answer = self.read(list, |mut client, request| async move { client.role_list(request).await }).await?;
        Ok(answer.roles)
    }

    /// Removes a role, also from all users.
    pub async fn role_delete(&self, role: &str) -> Result<()> {
        let delete = AuthRoleDeleteRequest { role: role.into() };
        self.write(delete, |mut client, request| async move { client.role_delete(request).await }).await
    }

    /// Grants a role access to a key or range. Replaces its earlier permission for exactly this range, if there is one.
    pub async fn role_grant_permission(&self, role: &str, access: Access, range: impl Into<KeyRange>) -> Result<()> {
        let (key, range_end) = range.into().into_wire();
        let perm_type = match access {
            Access::Read => Type::Read,
            Access::Write => Type::Write,
            Access::ReadWrite => Type::Readwrite,
        };
        let perm = Some(Permission { perm_type: perm_type.into(), key, range_end });
        let grant = AuthRoleGrantPermissionRequest { name: role.into(), perm };
        self.write(grant, |mut client, request| async move { client.role_grant_permission(request).await }).await
    }

    /// Revokes the permission of a role for exactly this key or range.
    pub async fn role_revoke_permission(&self, role: &str, range: impl Into<KeyRange>) -> Result<()> {
        let (key, range_end) = range.into().into_wire();
        let revoke = AuthRoleRevokePermissionRequest { role: role.into(), key, range_end };
        self.write(revoke, |mut client, request| async move { client.role_revoke_permission(request).await }).await
    }

    async fn read<M: Clone, T, Fut>(
        &self,
        message: M,
        call: impl Fn(AuthClient<Channel>, tonic::Request<M>) -> Fut,
    ) -> Result<T>
    where
        Fut: Future<Output = std::result::Result<tonic::Response<T>, tonic::Status>>,
    {
        let send = |channel| call(client(channel), self.pool.request(message.clone()));
        retry::read(&self.pool, send).await
    }

    async fn write<M: Clone, T, Fut>(
        &self,
        message: M,
        call: impl Fn(AuthClient<Channel>, tonic::Request<M>) -> Fut,
    ) -> Result<()>
    where
        Fut: Future<Output = std::result::Result<tonic::Response<T>, tonic::Status>>,
    {
        let send = |channel| call(client(channel), self.pool.request(message.clone()));
        retry::write(&self.pool, send).await.map(|_| ())
    }
}

fn client(channel: Channel) -> AuthClient<Channel> {
    AuthClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}
