//! The client of etcd's KV service: get, put, delete, transactions and compaction. `Client::kv` returns it. Its calls
//! return etcd's response messages unchanged; `Namespace` offers a higher-level API for the same operations.

use bytes::Bytes;
use daymark_api::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RangeStreamResponse, TxnResponse,
    kv_client::KvClient,
    range_request::{SortOrder, SortTarget},
};
use tonic::{Response, Status, Streaming};

use super::{
    channel::{ANSWER_BYTES_MAX, Pool},
    error::Result,
    key_range::KeyRange,
    member::Channel,
    retry,
    txn::Txn,
    unary::{self, Policy},
};

/// Options of a get. The default is linearizable, at the current revision, without a limit.
///
/// ```no_run
/// # use daymark_client::{KeyRange, Result, kv::{GetOptions, Kv}};
/// # async fn example(kv: Kv) -> Result<()> {
/// let options = GetOptions { count_only: true, ..Default::default() };
/// let jobs = kv.get_with(KeyRange::prefix("jobs/"), options).await?.count;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
pub struct GetOptions {
    /// Maximum number of pairs in the answer; 0: all.
    pub limit: i64,
    /// The revision to read at; 0: the current one.
    pub revision: i64,
    /// What the answer is sorted by, and in which order.
    pub sort: Option<(SortTarget, SortOrder)>,
    /// The member that is asked answers from its own state. That is faster, but the answer may be older.
    pub serializable: bool,
    /// Answer without values.
    pub keys_only: bool,
    /// Answer only with the number of keys.
    pub count_only: bool,
    /// Omits pairs last changed before this revision; 0 for no bound.
    pub min_mod_revision: i64,
    /// Omits pairs last changed after this revision; 0 for no bound.
    pub max_mod_revision: i64,
    /// Omits pairs created before this revision; 0 for no bound.
    pub min_create_revision: i64,
    /// Omits pairs created after this revision; 0 for no bound.
    pub max_create_revision: i64,
}

/// Options of a put.
///
/// ```no_run
/// # use daymark_client::{Result, kv::{Kv, PutOptions}};
/// # async fn example(kv: Kv) -> Result<()> {
/// // Changes the value, and keeps the lease.
/// kv.put_with("workers/7", "busy", PutOptions { ignore_lease: true, ..Default::default() }).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
pub struct PutOptions {
    /// Lease to attach to; 0: none.
    pub lease: i64,
    /// Answer with the pair as it was before.
    pub prev_kv: bool,
    /// Keep the value, change the lease only.
    pub ignore_value: bool,
    /// Keep the lease, change the value only.
    pub ignore_lease: bool,
}

/// Options of a delete.
///
/// ```no_run
/// # use daymark_client::{Result, kv::{DeleteOptions, Kv}};
/// # async fn example(kv: Kv) -> Result<()> {
/// let deleted = kv.delete_with("jobs/1", DeleteOptions { prev_kv: true }).await?.prev_kvs;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
pub struct DeleteOptions {
    /// Answer with the pairs as they were before.
    pub prev_kv: bool,
}

/// Reads and writes keys, runs transactions, and compacts the history.
///
/// ```no_run
/// # use daymark_client::{Client, KeyRange, Result};
/// # async fn example(client: Client) -> Result<()> {
/// let kv = client.kv();
/// kv.put("jobs/1", "waiting").await?;
/// for job in kv.get(KeyRange::prefix("jobs/")).await?.kvs {
///     kv.delete(job.key).await?;
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Kv {
    pool: Pool,
}

impl Kv {
    pub(crate) fn new(pool: Pool) -> Self {
        Self { pool }
    }

    /// Reads the current state of a key or range, linearizable.
    pub async fn get(&self, range: impl Into<KeyRange>) -> Result<RangeResponse> {
        self.get_with(range, GetOptions::default()).await
    }

    /// Reads a key or range. The call is repeated on other members while it fails as unavailable.
    ///
    /// ```no_run
    /// # use daymark_client::{KeyRange, Result, kv::{GetOptions, Kv}};
    /// # async fn example(kv: Kv) -> Result<()> {
    /// let first_ten = kv.get_with(KeyRange::prefix("jobs/"), GetOptions { limit: 10, ..Default::default() }).await?;
    /// # Ok(()) }
    /// ```
    pub async fn get_with(&self, range: impl Into<KeyRange>, options: GetOptions) -> Result<RangeResponse> {
        let message = range_request(range.into(), options);
        unary::read(&self.pool.preferring_replicas(), message).await
    }

    /// Reads a key or range in pieces, in ascending order of keys, because one message may be too small for the answer.
    /// All pieces have the same revision. The server refuses sorting and bounds on revisions.
    ///
    /// ```no_run
    /// # use daymark_client::{KeyRange, Result, kv::{GetOptions, Kv}};
    /// # async fn example(kv: Kv) -> Result<()> {
    /// let everything = kv.range_stream(KeyRange::All, GetOptions::default()).await?.collect().await?;
    /// # Ok(()) }
    /// ```
    pub async fn range_stream(&self, range: impl Into<KeyRange>, options: GetOptions) -> Result<Pieces> {
        let message = range_request(range.into(), options);
        retry::wait(&self.pool.preferring_replicas(), |channel| {
            let request = self.pool.request(message.clone());
            async move {
                let mut answers = client(channel).range_stream(request).await?.into_inner();
                // A refusal may take the place of the first piece.
                let first = answers.message().await?;
                Ok::<_, Status>(Response::new(Pieces { first, answers }))
            }
        })
        .await
    }

    /// Sets a key.
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<PutResponse> {
        self.put_with(key, value, PutOptions::default()).await
    }

    /// Sets a key, as the options say.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, kv::{Kv, PutOptions}};
    /// # async fn example(kv: Kv, lease: i64) -> Result<()> {
    /// kv.put_with("workers/7", "idle", PutOptions { lease, ..Default::default() }).await?;
    /// # Ok(()) }
    /// ```
    pub async fn put_with(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        options: PutOptions,
    ) -> Result<PutResponse> {
        let message = put_request(key.into(), value.into(), options);
        unary::write(&self.pool, message).await
    }

    /// Removes a key or range.
    pub async fn delete(&self, range: impl Into<KeyRange>) -> Result<DeleteRangeResponse> {
        self.delete_with(range, DeleteOptions::default()).await
    }

    /// Removes a key or range, as the options say.
    ///
    /// ```no_run
    /// # use daymark_client::{KeyRange, Result, kv::{DeleteOptions, Kv}};
    /// # async fn example(kv: Kv) -> Result<()> {
    /// for job in kv.delete_with(KeyRange::prefix("jobs/"), DeleteOptions { prev_kv: true }).await?.prev_kvs {
    ///     println!("{:?} was {:?}", job.key, job.value);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn delete_with(&self, range: impl Into<KeyRange>, options: DeleteOptions) -> Result<DeleteRangeResponse> {
        let message = delete_request(range.into(), options);
        unary::write(&self.pool, message).await
    }

    /// Runs a transaction. It counts as a write even if it only reads, so it is not retried once a member may have
    /// executed it.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, kv::{Kv, PutOptions}, txn::{Compare, Op, Txn}};
    /// # async fn example(kv: Kv) -> Result<()> {
    /// let claim = Txn::new().when([Compare::missing("owner")]).then([Op::put("owner", "me", PutOptions::default())]);
    /// let is_mine = kv.txn(claim).await?.succeeded;
    /// # Ok(()) }
    /// ```
    pub async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
        let message = txn.into_wire();
        unary::write(&self.pool, message).await
    }

    /// Discards the history before `revision`. With `physical`, the call waits until the disk space of that history is
    /// free, which may take long and is not bounded by the request timeout.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, kv::Kv};
    /// # async fn example(kv: Kv) -> Result<()> {
    /// let now = kv.get("any").await?.header.unwrap_or_default().revision;
    /// kv.compact(now, false).await?;
    /// # Ok(()) }
    /// ```
    pub async fn compact(&self, revision: i64, physical: bool) -> Result<CompactionResponse> {
        let policy = if physical { Policy::Wait } else { Policy::Write };
        unary::call(&self.pool, policy, CompactionRequest { revision, physical }).await
    }
}

/// The streamed answer of [`Kv::range_stream`]. Dropping it ends the call, and so does an error. To get the remaining
/// keys after an error, start a new call after the last received key, at the same revision.
///
/// ```no_run
/// # use daymark_client::{KeyRange, Result, kv::{GetOptions, Kv}};
/// # async fn example(kv: Kv) -> Result<()> {
/// let mut pieces = kv.range_stream(KeyRange::prefix("jobs/"), GetOptions::default()).await?;
/// while let Some(piece) = pieces.next().await? {
///     println!("{} more jobs", piece.kvs.len());
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Pieces {
    /// The first piece, until [`next`](Self::next) returns it.
    first: Option<RangeStreamResponse>,
    answers: Streaming<RangeStreamResponse>,
}

impl Pieces {
    /// Returns the next piece, or `None` after the last one. Only the last piece has `header`, `count` and `more`.
    pub async fn next(&mut self) -> Result<Option<RangeResponse>> {
        let piece = match self.first.take() {
            None => self.answers.message().await?,
            first => first,
        };
        Ok(piece.map(|piece| piece.range_response.unwrap_or_default()))
    }

    /// Collects all remaining pieces into one answer, like that of a get.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, kv::Pieces};
    /// # async fn example(pieces: Pieces) -> Result<()> {
    /// let jobs = pieces.collect().await?.kvs;
    /// # Ok(()) }
    /// ```
    pub async fn collect(mut self) -> Result<RangeResponse> {
        let mut whole = RangeResponse::default();
        while let Some(piece) = self.next().await? {
            whole.kvs.extend(piece.kvs);
            (whole.header, whole.count, whole.more) = (piece.header, piece.count, piece.more);
        }
        Ok(whole)
    }
}

pub(crate) fn range_request(range: KeyRange, options: GetOptions) -> RangeRequest {
    let (key, range_end) = range.into_wire();
    let (target, order) = options.sort.unwrap_or((SortTarget::Key, SortOrder::None));
    RangeRequest {
        key,
        range_end,
        limit: options.limit,
        revision: options.revision,
        sort_order: order.into(),
        sort_target: target.into(),
        serializable: options.serializable,
        keys_only: options.keys_only,
        count_only: options.count_only,
        min_mod_revision: options.min_mod_revision,
        max_mod_revision: options.max_mod_revision,
        min_create_revision: options.min_create_revision,
        max_create_revision: options.max_create_revision,
    }
}

pub(crate) fn put_request(key: Bytes, value: Bytes, options: PutOptions) -> PutRequest {
    let PutOptions { lease, prev_kv, ignore_value, ignore_lease } = options;
    PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease }
}

pub(crate) fn delete_request(range: KeyRange, options: DeleteOptions) -> DeleteRangeRequest {
    let (key, range_end) = range.into_wire();
    DeleteRangeRequest { key, range_end, prev_kv: options.prev_kv }
}

fn client(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}
