//! Sends unary calls. The clients of the services pass a request to [`read`], [`write()`], [`wait`] or [`at`], and get
//! its response back.
//!
//! Only encoding and decoding depend on the message's type. Retries, logins and tonic's call work on bytes, behind a
//! boxed future, so they are compiled once. A generic `async fn` would be compiled for each method, and again in each
//! crate that awaits it.

use bytes::{Buf, BufMut, Bytes};
use daymark_api::Method;
use futures_util::future::BoxFuture;
use tonic::{
    Response, Status,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::http::uri::PathAndQuery,
};

use super::{
    channel::{ANSWER_BYTES_MAX, Pool},
    error::Result,
    member::Channel,
    retry,
};

/// Where a call is sent, how long it may take, and when it is retried.
pub(crate) enum Policy {
    /// See [`retry::read`].
    Read,
    /// See [`retry::write`].
    Write,
    /// See [`retry::wait`].
    Wait,
    /// Only to this member, within the request timeout.
    At(Channel),
    /// Only to this member, without a timeout.
    WaitAt(Channel),
}

/// Makes a call that is safe to execute twice.
pub(crate) async fn read<M: Method>(pool: &Pool, request: M) -> Result<M::Response> {
    call(pool, Policy::Read, request).await
}

/// Makes a call that is retried only if it was certainly not executed.
pub(crate) async fn write<M: Method>(pool: &Pool, request: M) -> Result<M::Response> {
    call(pool, Policy::Write, request).await
}

/// As [`write()`], but waits for the response as long as it takes.
pub(crate) async fn wait<M: Method>(pool: &Pool, request: M) -> Result<M::Response> {
    call(pool, Policy::Wait, request).await
}

/// Calls the member at `endpoint` and no other.
pub(crate) async fn at<M: Method>(pool: &Pool, endpoint: &str, request: M) -> Result<M::Response> {
    call(pool, Policy::At(pool.to(endpoint)?), request).await
}

pub(crate) async fn call<M: Method>(pool: &Pool, policy: Policy, request: M) -> Result<M::Response> {
    decode(EncodedCall::of(request).run(pool, policy).await?)
}

/// A malformed response has the status `Internal`, as gRPC prescribes.
pub(crate) fn decode<T: prost::Message + Default>(response: Bytes) -> Result<T> {
    T::decode(response).map_err(|error| Status::internal(error.to_string()).into())
}

/// A method and its encoded request.
pub(crate) struct EncodedCall {
    pub(crate) path: PathAndQuery,
    pub(crate) request: Bytes,
}

impl EncodedCall {
    pub(crate) fn of<M: Method>(request: M) -> Self {
        Self { path: PathAndQuery::from_static(M::PATH), request: request.encode_to_vec().into() }
    }

    /// Makes the call with all its retries, and returns the encoded response.
    pub(crate) fn run<'a>(&'a self, pool: &'a Pool, policy: Policy) -> BoxFuture<'a, Result<Bytes>> {
        let send = move |channel| self.send(pool, channel);
        match policy {
            Policy::Read => Box::pin(retry::read(pool, send)),
            Policy::Write => Box::pin(retry::at_member_with_leader(pool, move |pool| async move {
                retry::write(&pool, |channel| self.send(&pool, channel)).await
            })),
            Policy::Wait => Box::pin(retry::at_member_with_leader(pool, move |pool| async move {
                retry::wait(&pool, |channel| self.send(&pool, channel)).await
            })),
            Policy::At(member) => Box::pin(retry::with_token(pool, move || retry::once(pool, send(member.clone())))),
            Policy::WaitAt(member) => Box::pin(retry::with_token(pool, move || retry::answer(send(member.clone())))),
        }
    }

    /// Makes one attempt on `channel`.
    pub(crate) fn send(&self, pool: &Pool, channel: Channel) -> BoxFuture<'static, Result<Response<Bytes>, Status>> {
        let request = pool.request(self.request.clone());
        let path = self.path.clone();
        Box::pin(async move {
            let mut grpc = Grpc::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
            grpc.ready().await.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
            grpc.unary(request, path, Verbatim).await
        })
    }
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
