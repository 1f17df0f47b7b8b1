//! The objects of `bench kubernetes`: their keys, their values, and the revisions that the API servers know of them.

use std::{
    ops::RangeInclusive,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
};

use anyhow::{Context, Result};
use bytes::Bytes;
use daymark_api::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request};
use daymark_client::KeyRange;
use tokio::task::JoinSet;

use crate::{
    cli::CommonArgs,
    grpc::{CallError, Client, Connection},
    keys::{Values, fraction},
    watchers::MarkedValues,
};

/// No real object has a key with this prefix.
const PREFIX: &str = "/registry/bench-kubernetes/";
pub const PODS_IN_NAMESPACE: usize = 100;
/// The page of an API server that fills its cache.
const PAGE_KEYS: i64 = 10_000;
/// Objects that are written in one transaction before the run: etcd allows 128, and 1.5 MiB.
const FILL_OBJECTS: usize = 100;
const FILL_BYTES: usize = 1 << 20;
const FILL_CLIENTS: usize = 8;

/// All objects of one kind.
pub struct Resource {
    /// The prefix of the objects of all kinds.
    root: Bytes,
    prefix: String,
    /// Objects in a namespace.
    group: usize,
    /// The sizes of the objects are spread evenly over this range.
    bytes: RangeInclusive<u32>,
    pub values: MarkedValues,
    /// The mod revision of each object, or 0.
    pub revisions: Vec<AtomicI64>,
}

impl Resource {
    pub fn new(name: &str, count: usize, group: usize, bytes: RangeInclusive<u32>, args: &CommonArgs) -> Self {
        let values = MarkedValues::around(Values::like_objects(bytes.end() - MarkedValues::MARK_BYTES, args.seed));
        let revisions = (0..count).map(|_| AtomicI64::new(0)).collect();
        let root = format!("{}{PREFIX}", args.scope.prefix);
        Self { prefix: format!("{root}{name}/"), root: root.into(), group, bytes, values, revisions }
    }

    pub fn key(&self, object: usize) -> Bytes {
        format!("{}object-{object:09}", self.namespace(object)).into()
    }

    /// The prefix of the namespace of `object`.
    pub fn namespace(&self, object: usize) -> String {
        format!("{}namespace-{:07}/", self.prefix, object / self.group)
    }

    /// The current revision, by a linearizable read that finds no key.
    pub async fn store_revision(&self, client: &mut Client) -> Result<i64, CallError> {
        let answer = client.call(&RangeRequest { key: self.root.clone(), limit: 1, ..Default::default() }).await?;
        Ok(answer.header.map_or(0, |header| header.revision))
    }

    /// The first key and the end of the range of all objects.
    pub fn range(&self) -> (Bytes, Bytes) {
        KeyRange::prefix(self.prefix.clone()).into_wire()
    }

    /// A put of `object` with the value of the operation `op`.
    pub fn put(&self, object: usize, op: u64, lease: i64) -> Request {
        let spread = f64::from(self.bytes.end() - self.bytes.start()) * fraction(0, object as u64);
        let mut value = self.values.mark(op);
        value.truncate(*self.bytes.start() as usize + spread as usize);
        Request::RequestPut(PutRequest { key: self.key(object), value, lease, ..Default::default() })
    }

    /// Lists all objects in pages of one revision, and calls `visit` with each key and its mod revision.
    pub async fn list(
        &self,
        client: &mut Client,
        keys_only: bool,
        mut visit: impl FnMut(&[u8], i64),
    ) -> Result<(), CallError> {
        let (key, range_end) = self.range();
        let mut request = RangeRequest { key, range_end, limit: PAGE_KEYS, keys_only, ..Default::default() };
        loop {
            let page = client.call(&request).await?;
            page.kvs.iter().for_each(|kv| visit(&kv.key, kv.mod_revision));
            let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(()) };
            request.key = [&last.key[..], &[0]].concat().into();
            if request.revision == 0 {
                request.revision = page.header.map_or(0, |header| header.revision);
            }
        }
    }

    /// Writes the objects that no earlier run has left.
    pub async fn fill(self: &Arc<Self>, connection: &Arc<Connection>) -> Result<()> {
        let note = |key: &[u8], revision| {
            let number = str::from_utf8(key).ok().and_then(|key| key.rsplit('-').next()?.parse::<usize>().ok());
            number.and_then(|number| self.revisions.get(number)).inspect(|it| it.store(revision, Ordering::Relaxed));
        };
        self.list(&mut connection.client(None).await, true, note).await.context("cannot list the objects")?;
        let is_missing = |object: &usize| self.revisions[*object].load(Ordering::Relaxed) == 0;
        let missing: Arc<[usize]> = (0..self.revisions.len()).filter(is_missing).collect();
        let (mut writers, batch) = (JoinSet::new(), FILL_OBJECTS.min(FILL_BYTES / *self.bytes.end() as usize));
        for first in 0..FILL_CLIENTS {
            let (this, missing, mut client) = (self.clone(), missing.clone(), connection.client(None).await);
            writers.spawn(async move {
                for objects in missing.chunks(batch).skip(first).step_by(FILL_CLIENTS) {
                    let put = |object: &usize| RequestOp { request: Some(this.put(*object, !(*object as u64), 0)) };
                    let txn = TxnRequest { success: objects.iter().map(put).collect(), ..Default::default() };
                    let revision = client.call(&txn).await?.header.map_or(0, |header| header.revision);
                    objects.iter().for_each(|object| this.revisions[*object].store(revision, Ordering::Relaxed));
                }
                Ok::<_, CallError>(())
            });
        }
        while let Some(written) = writers.join_next().await {
            written??;
        }
        Ok(())
    }
}
