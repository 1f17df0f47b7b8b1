//! The endpoints `/api/object` and `/api/events`, which describe Kubernetes objects. They read each value with an
//! ordinary request of the user, so the rights of the user apply, and let the member decode it.

use std::rc::Rc;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_core::error::{Code, Error};
use daymark_core::object_view::View;
use daymark_core::request::{Context, Reply, Request};
use serde_json::{Value, json};

use super::{ConsoleSource, bytes_field};
use crate::grpc::status::Status;
use crate::handler::Handler;

/// The most events in one call.
const EVENTS_MAX: usize = 25;

/// Reads values as one user.
pub(super) struct Objects<'a, D> {
    pub handler: &'a Rc<D>,
    pub user: &'a Context,
    pub source: &'a dyn ConsoleSource,
}

impl<D: Handler> Objects<'_, D> {
    /// Serves `{"key": BASE64, "before": REVISION, "after": REVISION, "secrets": BOOL, "managedFields": BOOL}`. Only
    /// the key is required.
    pub async fn object(&self, request: &Value) -> Result<Value, Status> {
        let key = bytes_field(request, "key")?;
        let mut values = [Bytes::new(), Bytes::new()];
        for (value, name) in values.iter_mut().zip(["before", "after"]) {
            if !request[name].is_null() {
                *value = self.value(&key, revision_field(request, name)?).await?;
            }
        }
        let [shows_secrets, shows_managed_fields] = ["secrets", "managedFields"].map(|name| request[name] == true);
        Ok(self.source.describe(values, Some(View { shows_secrets, shows_managed_fields })).await?)
    }

    /// Serves `{"events": [{"key": BASE64, "revision": REVISION}]}` with a summary of each change.
    pub async fn events(&self, request: &Value) -> Result<Value, Status> {
        let Some(events) = request["events"].as_array().filter(|events| events.len() <= EVENTS_MAX) else {
            return Err(Status::new(Code::InvalidArgument, "expected a list of at most 25 events"));
        };
        let mut objects = Vec::new();
        for event in events {
            let (key, revision) = (bytes_field(event, "key")?, revision_field(event, "revision")?);
            let (before, after) = (self.value(&key, (revision - 1).max(1)).await, self.value(&key, revision).await);
            objects.push(match after {
                Err(Error::Compacted) => json!({ "title": "Compacted meanwhile", "changes": [], "more": 0 }),
                after => self.source.describe([before.unwrap_or_default(), after?], None).await?,
            });
        }
        Ok(json!({ "objects": objects }))
    }

    /// The value of a key at a revision. It is empty if the key did not exist then.
    async fn value(&self, key: &Bytes, revision: i64) -> Result<Bytes, Error> {
        let read = async |revision| {
            let range = pb::RangeRequest { key: key.clone(), revision, serializable: true, ..Default::default() };
            match self.handler.call(self.user, Request::Range(range)).await?.into_whole().await? {
                Reply::Range(mut reply) => Ok(reply.kvs.pop()),
                _ => Err(Error::internal("a read has another kind of reply")),
            }
        };
        let pair = match read(revision).await {
            // Kubernetes compacts every five minutes. A key that has not changed since then still has that value.
            Err(Error::Compacted) => {
                Some(read(0).await?.filter(|pair| pair.mod_revision <= revision).ok_or(Error::Compacted)?)
            }
            pair => pair?,
        };
        Ok(pair.map(|pair| pair.value).unwrap_or_default())
    }
}

fn revision_field(request: &Value, name: &str) -> Result<i64, Status> {
    let revision = request[name].as_str().and_then(|text| text.parse().ok()).filter(|revision| *revision > 0);
    revision.ok_or_else(|| Status::new(Code::InvalidArgument, format!("expected a revision as a text in {name}")))
}
