//! [`ClientBuilder`] creates a [`Client`] from a [`Config`] and from certificates or a token that the program holds in
//! memory. [`Client::new`] uses it, too. The builder only collects the PEM texts; the `dial` module parses them.

use std::{fmt, sync::Arc};

use crate::{
    Client,
    low_level::{
        channel::Pool,
        config::{Config, Pem},
        error::Result,
        login::Login,
        tenant::Selection,
    },
};

/// Builds a [`Client`] whose certificates or token are in memory, or that uses replicas or a tenant. Debug output
/// shows no certificate and no token.
///
/// Setting a certificate turns on TLS, and overrides the corresponding file in [`Config::tls`]. The other settings
/// there still apply, such as [`Tls::system_roots`](crate::config::Tls::system_roots).
///
/// ```no_run
/// # use std::env;
/// # use daymark_client::{Client, Config};
/// # fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let client = Client::builder(Config::new(["store.example.com:2379"]))
///     .cacert_pem(env::var("STORE_CA")?)
///     .identity_pem(env::var("STORE_CERT")?, env::var("STORE_KEY")?)
///     .build()?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[must_use = "only `build` makes the client"]
pub struct ClientBuilder {
    config: Config,
    pem: Pem,
    token: Option<String>,
    replicas: Vec<String>,
    tenant: Option<String>,
    is_operator: bool,
}

impl ClientBuilder {
    pub(crate) fn new(config: Config) -> Self {
        Self { config, pem: Pem::default(), token: None, replicas: Vec::new(), tenant: None, is_operator: false }
    }

    /// Verifies the servers with these CA certificates.
    pub fn cacert_pem(mut self, certificates: impl AsRef<[u8]>) -> Self {
        self.config.tls.get_or_insert_default();
        self.pem.cacert = Some(certificates.as_ref().into());
        self
    }

    /// Presents this client certificate to the servers. Intermediate certificates may follow it in `certificate`. `key`
    /// is its private key, without a passphrase.
    pub fn identity_pem(mut self, certificate: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Self {
        self.config.tls.get_or_insert_default();
        self.pem.identity = Some((certificate.as_ref().into(), key.as_ref().into()));
        self
    }

    /// Sends an existing token, such as a JWT, instead of logging in as the configuration's user. The client does not
    /// renew it.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Config, Result};
    /// # fn example(config: Config, ca: Vec<u8>, jwt: &str) -> Result<()> {
    /// let client = Client::builder(config).cacert_pem(ca).token(jwt).build()?;
    /// # Ok(()) }
    /// ```
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(token.into());
        self
    }

    /// Sends watches and reads of keys to these endpoints, which lead to replicas. All other calls go to the endpoints of
    /// the configuration. While none of one kind answers, the other kind takes its calls. A watch that has moved stays
    /// where it is.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Config, Result};
    /// # fn example() -> Result<()> {
    /// let voters = Config::new(["10.0.0.1:2379", "10.0.0.2:2379", "10.0.0.3:2379"]);
    /// let client = Client::builder(voters).replicas(["10.1.0.1:2379"]).build()?;
    /// # Ok(()) }
    /// ```
    pub fn replicas(mut self, endpoints: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.replicas = endpoints.into_iter().map(Into::into).collect();
        self
    }

    /// Sends all calls to the tenant with this name. The name grants nothing: the tenant must be open, or be bound to
    /// the client's certificate, or the user must be one of its users or root of the cluster. If the server has no
    /// tenants, all calls fail, and none reaches the keys of that server.
    ///
    /// A client whose certificate is bound to a tenant reaches that tenant without this call.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Config, Result};
    /// # fn example() -> Result<()> {
    /// let config = Config::new(["10.0.0.1:2379"]).with_user("scheduler", "secret");
    /// let client = Client::builder(config).tenant("blue").build()?;
    /// # Ok(()) }
    /// ```
    pub fn tenant(mut self, name: impl Into<String>) -> Self {
        self.tenant = Some(name.into());
        self
    }

    /// Lets the client connect to a Daymark server that has reached its connection limit. The server keeps only a few
    /// connections in reserve, so this is for diagnostic tools and not for applications. It grants no permissions.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Config, Result};
    /// # fn example() -> Result<()> {
    /// let client = Client::builder(Config::new(["10.0.0.1:2379"])).operator().build()?;
    /// # Ok(()) }
    /// ```
    pub fn operator(mut self) -> Self {
        self.is_operator = true;
        self
    }

    /// Creates the client, which connects when it is first used.
    ///
    /// # Errors
    /// As [`Client::new`], or for a certificate, a key, a token or a name of a tenant that cannot be used.
    ///
    /// # Panics
    /// As [`Client::new`].
    pub fn build(self) -> Result<Client> {
        let tenant = self.tenant.as_deref().map(Selection::new).transpose()?.map(Arc::new);
        let login = match &self.token {
            Some(token) => Some(Login::with_token(token)?),
            None => self.config.credentials.clone().map(|credentials| Login::new(credentials, tenant.clone())),
        };
        Pool::new(self.config, &self.replicas, &self.pem, login, self.is_operator)
            .map(|pool| Client::of(pool.selecting(tenant)))
    }
}

impl fmt::Debug for ClientBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientBuilder")
            .field("config", &self.config)
            .field("tenant", &self.tenant)
            .finish_non_exhaustive()
    }
}
