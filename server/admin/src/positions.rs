//! Finds the key in which the consumer of a bookmark stores its position.

use bytes::Bytes;
use daymark_api::mvccpb::KeyValue;
use daymark_client::bookmark::Bookmark;
use daymark_client::{Client, ClientError, Refusal};
use daymark_core::positions;

/// The position key of a consumer.
pub struct FoundPosition<'a> {
    pub namespace: &'a [u8],
    /// The name of the consumer in its namespace.
    pub name: &'a str,
    pub pair: KeyValue,
}

/// Looks for the position of the consumer of `bookmark`, among the keys that the user may read.
pub async fn find<'a>(client: &Client, bookmark: &'a Bookmark) -> Result<Option<FoundPosition<'a>>, ClientError> {
    for (namespace, name) in positions::namespaces(bookmark).collect::<Vec<_>>() {
        let key = Bytes::from([namespace, positions::PREFIX.as_bytes(), name.as_bytes()].concat());
        let pair = match client.kv().get(key).await {
            Err(error) if error.refusal() == Some(Refusal::PermissionDenied) => None,
            found => found?.kvs.pop(),
        };
        if let Some(pair) = pair {
            return Ok(Some(FoundPosition { namespace, name, pair }));
        }
    }
    Ok(None)
}
