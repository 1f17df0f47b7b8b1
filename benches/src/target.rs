//! The servers that a benchmark runs against. This file turns a [`Target`] into addresses to connect to, and fetches
//! each server's status for the report.

use anyhow::{Context, Result, anyhow};
use daymark_api::etcdserverpb::AuthenticateRequest;
use daymark_client::{Client, Config, dial::Dialer};
use daymark_core::error::Error as ServerError;
use serde::Serialize;

use crate::{
    cli::CommonArgs,
    grpc::{Address, Connection},
    interrupt,
};

/// The servers, and who the load is there. Connections go to the endpoints in turn.
#[derive(Clone, Debug)]
pub struct Target {
    /// A load uses its endpoints, its TLS settings and its credentials.
    pub config: Config,
    /// A token that takes the place of the credentials.
    pub token: Option<String>,
    pub tenant: Option<String>,
}

/// No server.
impl Default for Target {
    fn default() -> Self {
        Self { config: Config::new([""; 0]), token: None, tenant: None }
    }
}

impl Target {
    pub(crate) fn client(&self) -> Result<Client> {
        let mut builder = Client::builder(self.config.clone());
        if let Some(token) = &self.token {
            builder = builder.token(token);
        }
        if let Some(tenant) = &self.tenant {
            builder = builder.tenant(tenant);
        }
        Ok(builder.build()?)
    }

    /// The token for the calls of the load. `None` without credentials, or if the servers have no authentication.
    fn log_in(&self, at: &Address) -> Result<Option<String>> {
        let Some(user) = &self.config.credentials else { return Ok(self.token.clone()) };
        let request = AuthenticateRequest { name: user.user.clone(), password: user.password.clone() };
        interrupt::block_on(async {
            match Connection::open(at).await?.client(None).await.call(&request).await {
                Ok(response) => Ok(Some(response.token)),
                Err(error) if error.is(&ServerError::AuthNotEnabled) => Ok(None),
                Err(error) => Err(error.into()),
            }
        })
    }
}

/// Returns the address of each endpoint, in order. Fails for a bad endpoint, TLS setting, user or tenant.
pub fn addresses(args: &CommonArgs) -> Result<Vec<Address>> {
    let Target { config, tenant, .. } = &args.target;
    let mut headers = http::HeaderMap::new();
    if let Some(tenant) = tenant {
        headers.insert("daymark-tenant", tenant.parse()?);
    }
    let address =
        |endpoint| Ok(Address { dialer: Dialer::new(endpoint, config.tls.as_ref())?, headers: headers.clone() });
    let mut addresses = config.endpoints.iter().map(String::as_str).map(address).collect::<Result<Vec<_>>>()?;
    let ask = || {
        if tenant.is_some() {
            // A server without tenants would take the load itself. The client library notices that.
            status(args)?;
        }
        args.target.log_in(addresses.first().context("there is no endpoint")?)
    };
    // The caller may be inside a runtime.
    let token = std::thread::scope(|scope| scope.spawn(ask).join()).map_err(|_| anyhow!("a thread has panicked"))??;
    if let Some(token) = token {
        let token: http::HeaderValue = token.parse()?;
        addresses.iter_mut().for_each(|address| _ = address.headers.insert("token", token.clone()));
    }
    Ok(addresses)
}

/// The status of one server after a run, from etcd's `Status` call.
#[derive(Clone, Debug, Serialize)]
pub struct Member {
    pub endpoint: String,
    /// The version of etcd's API, also for Daymark.
    pub version: String,
    pub revision: i64,
    pub db_size_bytes: i64,
    pub db_size_in_use_bytes: i64,
}

/// Asks every server for its status, and fails if one does not answer. It blocks, so it must not be called inside a
/// tokio runtime.
pub fn status(args: &CommonArgs) -> Result<Vec<Member>> {
    interrupt::block_on(async {
        let config = &args.target.config;
        let maintenance = args.target.client()?.maintenance();
        let mut members = Vec::new();
        for endpoint in &config.endpoints {
            let status = maintenance.status(endpoint).await;
            let status = status.with_context(|| format!("{endpoint} does not answer a status request"))?;
            members.push(Member {
                endpoint: endpoint.clone(),
                version: status.version,
                revision: status.header.map_or(0, |header| header.revision),
                db_size_bytes: status.db_size,
                db_size_in_use_bytes: status.db_size_in_use,
            });
        }
        Ok(members)
    })
}
