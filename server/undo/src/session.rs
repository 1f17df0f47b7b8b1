//! [`Session`], the connection to one store.

use std::time::Duration;

use daymark_admin::Progress;
use daymark_client::{Client, ClientError};
use prost::Message;

use crate::event::Event;

/// A client whose calls have a timeout, and the receiver of the events.
pub struct Session {
    pub(crate) client: Client,
    pub(crate) tenant: Option<String>,
    pub(crate) timeout: Duration,
    pub(crate) progress: Progress<Event>,
}

impl Session {
    /// The tenant that the calls name.
    pub fn tenant(&self) -> Option<&str> {
        self.tenant.as_deref()
    }

    /// Calls a `method` of etcd, such as `KV/Range`, that is safe to repeat.
    pub(crate) async fn read<T: Message + Default>(
        &self,
        method: &str,
        request: impl Message,
    ) -> Result<T, ClientError> {
        let path = format!("/etcdserverpb.{method}");
        let response = self.in_time(Box::pin(self.client.raw().read(&path, request.encode_to_vec().into()))).await?;
        T::decode(response)
            .map_err(|_| ClientError::Protocol("the response is not the protobuf message of this method"))
    }

    /// Awaits `call`, and fails when the timeout has passed.
    pub(crate) async fn in_time<T>(
        &self,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        tokio::time::timeout(self.timeout, call).await.unwrap_or(Err(ClientError::TimedOut(self.timeout)))
    }
}
