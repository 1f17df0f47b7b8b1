//! [`Access`]: the endpoints and credentials from which an operation creates its clients.

use daymark_client::{Client, ClientBuilder, ClientError, Config};

/// How to reach a cluster, or a tenant in it.
#[derive(Clone)]
#[non_exhaustive]
pub struct Access {
    /// Endpoints, TLS settings and the user.
    pub config: Config,
    /// A token that takes the place of the configuration's user.
    pub token: Option<String>,
    /// The tenant that the calls go to.
    pub tenant: Option<String>,
    /// Whether the calls may read the outdated copy that a move has left of a tenant.
    pub reads_moved_copy: bool,
}

impl Access {
    /// Access to a cluster, outside its tenants.
    pub fn new(config: Config) -> Self {
        Self::of(config, Caller::default())
    }

    /// Access with the token and the tenant of `caller`.
    pub fn of(config: Config, caller: Caller<'_>) -> Self {
        Self {
            config,
            token: caller.token.map(str::to_owned),
            tenant: caller.tenant.map(str::to_owned),
            reads_moved_copy: caller.reads_moved_copy,
        }
    }

    /// The same credentials, for the tenant `name`.
    #[must_use]
    pub fn in_tenant(&self, name: &str) -> Self {
        Self { tenant: Some(name.to_owned()), ..self.clone() }
    }

    /// The same credentials, outside the tenants.
    #[must_use]
    pub fn outside(&self) -> Self {
        Self { tenant: None, ..self.clone() }
    }

    /// The same credentials, for other endpoints.
    #[must_use]
    pub fn at(&self, endpoints: &[String]) -> Self {
        Self { config: Config { endpoints: endpoints.to_vec(), ..self.config.clone() }, ..self.clone() }
    }

    /// The token and the tenant.
    pub fn caller(&self) -> Caller<'_> {
        Caller { token: self.token.as_deref(), tenant: self.tenant.as_deref(), reads_moved_copy: self.reads_moved_copy }
    }

    /// Creates a client. Must be called within a tokio runtime.
    pub fn client(&self) -> Result<Client, ClientError> {
        new_client(self.config.clone(), self.caller())
    }
}

/// What a client needs beside its [`Config`].
#[derive(Copy, Clone, Default)]
pub struct Caller<'a> {
    /// A token that takes the place of the configuration's user.
    pub token: Option<&'a str>,
    /// The tenant that the calls go to.
    pub tenant: Option<&'a str>,
    /// Whether the calls may read the outdated copy that a move has left of a tenant.
    pub reads_moved_copy: bool,
}

/// Creates a client. Must be called within a tokio runtime.
pub fn new_client(config: Config, caller: Caller<'_>) -> Result<Client, ClientError> {
    build(Client::builder(config), caller)
}

pub(crate) fn build(mut builder: ClientBuilder, caller: Caller<'_>) -> Result<Client, ClientError> {
    if let Some(token) = caller.token {
        builder = builder.token(token);
    }
    if let Some(tenant) = caller.tenant {
        builder = builder.tenant(tenant);
    }
    let client = builder.build()?;
    Ok(if caller.reads_moved_copy { client.as_host().aware_of_remains() } else { client })
}
