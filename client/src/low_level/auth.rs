//! The client of etcd's Auth service, which enables authentication and manages users, roles and permissions.
//! `Client::auth` returns it. To log in as a user, see `Config::with_user` instead.

use daymark_api::{
    Method,
    authpb::{Permission, UserAddOptions, permission::Type},
    etcdserverpb::{
        AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest,
        AuthRoleGetResponse, AuthRoleGrantPermissionRequest, AuthRoleListRequest, AuthRoleRevokePermissionRequest,
        AuthStatusRequest, AuthStatusResponse, AuthUserAddRequest, AuthUserChangePasswordRequest,
        AuthUserDeleteRequest, AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest,
        AuthUserRevokeRoleRequest,
    },
};

use super::{channel::Pool, error::Result, key_range::KeyRange, unary};

/// What a permission allows.
///
/// ```no_run
/// # use daymark_client::{KeyRange, Result, auth::{Access, Auth}};
/// # async fn example(auth: Auth) -> Result<()> {
/// auth.role_grant_permission("viewer", Access::Read, KeyRange::All).await?;
/// # Ok(()) }
/// ```
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Access {
    /// Reading and watching.
    Read,
    /// Putting and deleting.
    Write,
    /// Reading, watching, putting and deleting.
    ReadWrite,
}

/// Manages users, roles and permissions. While authentication is enabled, most calls need the role `root`.
///
/// ```no_run
/// # use daymark_client::{Client, KeyRange, Result, auth::Access};
/// # async fn example(client: Client) -> Result<()> {
/// let auth = client.auth();
/// auth.role_add("scheduler").await?;
/// auth.role_grant_permission("scheduler", Access::ReadWrite, KeyRange::prefix("jobs/")).await?;
/// auth.user_add("alice", "secret").await?;
/// auth.user_grant_role("alice", "scheduler").await?;
/// println!("users {:?}, roles {:?}", auth.user_list().await?, auth.role_list().await?);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Auth {
    pool: Pool,
}

impl Auth {
    pub(crate) fn new(pool: Pool) -> Self {
        Self { pool }
    }

    /// Enables authentication: from now on every call needs a user. There must be a user `root` with the role `root`.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, auth::Auth};
    /// # async fn example(auth: Auth) -> Result<()> {
    /// auth.user_add("root", "secret").await?;
    /// auth.role_add("root").await?;
    /// auth.user_grant_role("root", "root").await?;
    /// auth.enable().await?;
    /// # Ok(()) }
    /// ```
    pub async fn enable(&self) -> Result<()> {
        self.write(AuthEnableRequest {}).await
    }

    /// Disables authentication: from now on every client may do everything. All simple tokens become invalid.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Config, Result};
    /// # async fn example(config: Config) -> Result<()> {
    /// let root = Client::new(config.with_user("root", "secret"))?;
    /// root.auth().disable().await?;
    /// # Ok(()) }
    /// ```
    pub async fn disable(&self) -> Result<()> {
        self.write(AuthDisableRequest {}).await
    }

    /// Returns whether authentication is enabled, and the auth revision, which grows with every change of users and
    /// roles.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, auth::Auth};
    /// # async fn example(auth: Auth) -> Result<()> {
    /// if !auth.status().await?.enabled {
    ///     println!("every client may do everything");
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn status(&self) -> Result<AuthStatusResponse> {
        unary::read(&self.pool, AuthStatusRequest {}).await
    }

    /// Adds a user without roles.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, auth::Auth};
    /// # async fn example(auth: Auth) -> Result<()> {
    /// auth.user_add("alice", "secret").await?;
    /// # Ok(()) }
    /// ```
    pub async fn user_add(&self, name: &str, password: &str) -> Result<()> {
        let add = AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() };
        self.write(add).await
    }

    /// Adds a user without a password, who can authenticate only with a client certificate.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, auth::Auth};
    /// # async fn example(auth: Auth) -> Result<()> {
    /// // The common name of the client certificate.
    /// auth.user_add_without_password("kube-apiserver").await?;
    /// # Ok(()) }
    /// ```
    pub async fn user_add_without_password(&self, name: &str) -> Result<()> {
        let options = Some(UserAddOptions { no_password: true });
        let add = AuthUserAddRequest { name: name.into(), options, ..Default::default() };
        self.write(add).await
    }

    /// The roles of a user. Callers without the role `root` may ask only for their own.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, auth::Auth};
    /// # async fn example(auth: Auth) -> Result<()> {
    /// let is_admin = auth.user_get("alice").await?.iter().any(|role| role == "root");
    /// # Ok(()) }
    /// ```
    pub async fn user_get(&self, name: &str) -> Result<Vec<String>> {
        let get = AuthUserGetRequest { name: name.into() };
        let answer = unary::read(&self.pool, get).await?;
        Ok(answer.roles)
    }

    /// The names of all users.
    pub async fn user_list(&self) -> Result<Vec<String>> {
        let list = AuthUserListRequest {};
        let answer = unary::read(&self.pool, list).await?;
        Ok(answer.users)
    }

    /// Removes a user. The user's simple tokens (`--auth-token=simple`) become invalid.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, auth::Auth};
    /// # async fn example(auth: Auth) -> Result<()> {
    /// auth.user_delete("alice").await?;
    /// # Ok(()) }
    /// ```
    pub async fn user_delete(&self, name: &str) -> Result<()> {
        let delete = AuthUserDeleteRequest { name: name.into() };
        self.write(delete).await
    }

    /// Sets the password of a user. The user's simple tokens (`--auth-token=simple`) become invalid.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, auth::Auth};
    /// # async fn example(auth: Auth) -> Result<()> {
    /// auth.user_change_password("alice", "new secret").await?;
    /// # Ok(()) }
    /// ```
    pub async fn user_change_password(&self, name: &str, password: &str) -> Result<()> {
        let change = AuthUserChangePasswordRequest {
            name: name.into(),
            password: password.into(),
            hashed_password: String::new(),
        };
        self.write(change).await
    }

    /// Sets the password of a user by its bcrypt hash in base64. etcd accepts this from version 3.5 on.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, auth::Auth};
    /// # async fn example(auth: Auth, bcrypt_in_base64: &str) -> Result<()> {
    /// auth.user_change_password_hash("alice", bcrypt_in_base64).await?;
    /// # Ok(()) }
    /// ```
    pub async fn user_change_password_hash(&self, name: &str, hash: &str) -> Result<()> {
        let change =
            AuthUserChangePasswordRequest { name: name.into(), password: String::new(), hashed_password: hash.into() };
        self.write(change).await
    }

    /// Gives a user a role.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, auth::Auth};
    /// # async fn example(auth: Auth) -> Result<()> {
    /// auth.user_grant_role("alice", "scheduler").await?;
    /// # Ok(()) }
    /// ```
    pub async fn user_grant_role(&self, user: &str, role: &str) -> Result<()> {
        let grant = AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
        self.write(grant).await
    }

    /// Revokes a role from a user.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, auth::Auth};
    /// # async fn example(auth: Auth) -> Result<()> {
    /// auth.user_revoke_role("alice", "scheduler").await?;
    /// # Ok(()) }
    /// ```
    pub async fn user_revoke_role(&self, user: &str, role: &str) -> Result<()> {
        let revoke = AuthUserRevokeRoleRequest { name: user.into(), role: role.into() };
        self.write(revoke).await
    }

    /// Adds a role without permissions.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, auth::Auth};
    /// # async fn example(auth: Auth) -> Result<()> {
    /// auth.role_add("scheduler").await?;
    /// # Ok(()) }
    /// ```
    pub async fn role_add(&self, role: &str) -> Result<()> {
        let add = AuthRoleAddRequest { name: role.into() };
        self.write(add).await
    }

    /// The permissions of a role. Callers without the role `root` may ask only for roles that they have.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, auth::Auth};
    /// # async fn example(auth: Auth) -> Result<()> {
    /// for permission in auth.role_get("scheduler").await? {
    ///     println!("{:?} from {:?}", permission.perm_type(), permission.key);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn role_get(&self, role: &str) -> Result<Vec<Permission>> {
        let get = AuthRoleGetRequest { role: role.into() };
        let read = unary::read(&self.pool, get);
        let AuthRoleGetResponse { perm, .. } = read.await?;
        Ok(perm)
    }

    /// The names of all roles.
    pub async fn role_list(&self) -> Result<Vec<String>> {
        let list = AuthRoleListRequest {};
        let answer = unary::read(&self.pool, list).await?;
        Ok(answer.roles)
    }

    /// Deletes a role, and revokes it from all users.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, auth::Auth};
    /// # async fn example(auth: Auth) -> Result<()> {
    /// auth.role_delete("scheduler").await?;
    /// # Ok(()) }
    /// ```
    pub async fn role_delete(&self, role: &str) -> Result<()> {
        let delete = AuthRoleDeleteRequest { role: role.into() };
        self.write(delete).await
    }

    /// Grants a role access to a key or range. Replaces its earlier permission for exactly this range, if there is one.
    ///
    /// ```no_run
    /// # use daymark_client::{KeyRange, Result, auth::{Access, Auth}};
    /// # async fn example(auth: Auth) -> Result<()> {
    /// auth.role_grant_permission("scheduler", Access::ReadWrite, KeyRange::prefix("jobs/")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn role_grant_permission(&self, role: &str, access: Access, range: impl Into<KeyRange>) -> Result<()> {
        let (key, range_end) = range.into().into_wire();
        let perm_type = match access {
            Access::Read => Type::Read,
            Access::Write => Type::Write,
            Access::ReadWrite => Type::Readwrite,
        };
        let perm = Some(Permission { perm_type: perm_type.into(), key, range_end });
        let grant = AuthRoleGrantPermissionRequest { name: role.into(), perm };
        self.write(grant).await
    }

    /// Revokes the permission of a role for exactly this key or range.
    ///
    /// ```no_run
    /// # use daymark_client::{KeyRange, Result, auth::Auth};
    /// # async fn example(auth: Auth) -> Result<()> {
    /// auth.role_revoke_permission("scheduler", KeyRange::prefix("jobs/")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn role_revoke_permission(&self, role: &str, range: impl Into<KeyRange>) -> Result<()> {
        let (key, range_end) = range.into().into_wire();
        let revoke = AuthRoleRevokePermissionRequest { role: role.into(), key, range_end };
        self.write(revoke).await
    }

    async fn write(&self, request: impl Method) -> Result<()> {
        unary::write(&self.pool, request).await.map(drop)
    }
}
