//! [`Raw`] calls any unary method by its gRPC path, with encoded messages. `Client::raw` returns it. Its calls have the
//! connections, login, timeout and retries of all others.

use bytes::{Buf, BufMut, Bytes};
use tonic::{
    Response, Status,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::http::uri::PathAndQuery,
    transport::Channel,
};

use super::{
    channel::{ANSWER_BYTES_MAX, Pool},
    error::{ClientError, Result},
    retry,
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
        let path = parse(path)?;
        retry::read(&self.pool, |channel| self.send(channel, &path, &request)).await
    }

    /// Calls a method. The call is not repeated once a member may have executed it.
    pub async fn write(&self, path: &str, request: Bytes) -> Result<Bytes> {
        let path = parse(path)?;
        retry::write(&self.pool, |channel| self.send(channel, &path, &request)).await
    }

    async fn send(&self, channel: Channel, path: &PathAndQuery, request: &Bytes) -> Result<Response<Bytes>, Status> {
        let mut grpc = Grpc::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
        grpc.ready().await.map_err(|error| Status::unknown(format!("the connection is not ready: {error}")))?;
        grpc.unary(self.pool.request(request.clone()), path.clone(), Verbatim).await
    }
}

fn parse(path: &str) -> Result<PathAndQuery> {
    let parsed = path.parse().ok().filter(|_| path.starts_with('/'));
    parsed.ok_or_else(|| ClientError::Config(format!("{path:?} is not of the form /package.Service/Method")))
}

/// The codec for messages that are already encoded.
struct Verbatim;

impl Codec for Verbatim {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
