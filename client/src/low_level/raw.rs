//! [`Raw`] calls any unary method by its gRPC path, with encoded messages. `Client::raw` returns it. Its calls have the
//! connections, login, timeout and retries of all others.

use bytes::Bytes;
use tonic::codegen::http::uri::PathAndQuery;

use super::{
    channel::Pool,
    error::{ClientError, Result},
    unary::{EncodedCall, Policy},
};

/// Sends requests exactly as they are given, and returns whole responses. It is for tools that need a method or a field
/// that the other clients leave out.
///
/// ```no_run
/// # use daymark_client::{Client, Result};
/// # async fn example(client: Client, encoded_put: Vec<u8>) -> Result<()> {
/// let encoded_users = client.raw().read("/etcdserverpb.Auth/UserList", Vec::new().into()).await?;
/// client.raw().write("/etcdserverpb.KV/Put", encoded_put.into()).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Raw {
    pool: Pool,
}

impl Raw {
    pub(crate) fn new(pool: Pool) -> Self {
        Self { pool }
    }

    /// Calls a method that is safe to execute twice. The call is repeated on other members while it fails as
    /// unavailable.
    pub async fn read(&self, path: &str, request: Bytes) -> Result<Bytes> {
        EncodedCall { path: parse(path)?, request }.run(&self.pool, Policy::Read).await
    }

    /// Calls a method. The call is not repeated once a member may have executed it.
    pub async fn write(&self, path: &str, request: Bytes) -> Result<Bytes> {
        EncodedCall { path: parse(path)?, request }.run(&self.pool, Policy::Write).await
    }
}

fn parse(path: &str) -> Result<PathAndQuery> {
    let parsed = path.parse().ok().filter(|_| path.starts_with('/'));
    parsed.ok_or_else(|| ClientError::Config(format!("{path:?} is not of the form /package.Service/Method")))
}
