//! Builders for etcd's transactions. A [`Txn`] has comparisons ([`Compare`]), the operations ([`Op`]) that run if all
//! of them hold, and the operations that run otherwise. [`Kv::txn`](crate::kv::Kv::txn) sends it.

use bytes::Bytes;
use daymark_api::etcdserverpb::{
    self as pb, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op,
};

use super::{
    key_range::KeyRange,
    kv::{DeleteOptions, GetOptions, PutOptions, delete_request, put_request, range_request},
};

/// A condition on a key, or on every key of a range, that is checked when the transaction runs.
///
/// ```
/// # use daymark_client::txn::{Compare, Is, Txn};
/// let is_waiting = Compare::value("jobs/1", Is::Equal, "waiting");
/// let is_unowned = Compare::missing("owners/1");
/// let txn = Txn::new().when([is_waiting, is_unowned]);
/// ```
#[derive(Clone, Debug)]
pub struct Compare(pb::Compare);

/// How the property of the key must compare with the given value.
pub use daymark_api::etcdserverpb::compare::CompareResult as Is;

impl Compare {
    /// Compares the value.
    pub fn value(range: impl Into<KeyRange>, is: Is, value: impl Into<Bytes>) -> Self {
        Self::new(range.into(), is, CompareTarget::Value, TargetUnion::Value(value.into()))
    }

    /// Compares the number of changes since the key's creation, which is 0 if the key does not exist.
    ///
    /// ```
    /// # use daymark_client::txn::{Compare, Is};
    /// let was_never_changed = Compare::version("jobs/1", Is::Equal, 1);
    /// ```
    pub fn version(range: impl Into<KeyRange>, is: Is, version: i64) -> Self {
        Self::new(range.into(), is, CompareTarget::Version, TargetUnion::Version(version))
    }

    /// Compares the revision of the key's creation, which is 0 if the key does not exist.
    ///
    /// ```
    /// # use daymark_client::txn::{Compare, Is};
    /// let exists = Compare::create_revision("jobs/1", Is::Greater, 0);
    /// ```
    pub fn create_revision(range: impl Into<KeyRange>, is: Is, revision: i64) -> Self {
        Self::new(range.into(), is, CompareTarget::Create, TargetUnion::CreateRevision(revision))
    }

    /// Compares the revision of the key's last change, which is 0 if the key does not exist.
    ///
    /// ```
    /// # use daymark_client::{KeyRange, txn::{Compare, Is}};
    /// let none_changed_after_7 = Compare::mod_revision(KeyRange::prefix("jobs/"), Is::Less, 8);
    /// ```
    pub fn mod_revision(range: impl Into<KeyRange>, is: Is, revision: i64) -> Self {
        Self::new(range.into(), is, CompareTarget::Mod, TargetUnion::ModRevision(revision))
    }

    /// Compares the id of the attached lease, which is 0 if there is none.
    ///
    /// ```
    /// # use daymark_client::txn::{Compare, Is};
    /// let is_permanent = Compare::lease("jobs/1", Is::Equal, 0);
    /// ```
    pub fn lease(range: impl Into<KeyRange>, is: Is, lease: i64) -> Self {
        Self::new(range.into(), is, CompareTarget::Lease, TargetUnion::Lease(lease))
    }

    /// A condition that holds if the key does not exist.
    pub fn missing(key: impl Into<Bytes>) -> Self {
        Self::create_revision(KeyRange::Key(key.into()), CompareResult::Equal, 0)
    }

    fn new(range: KeyRange, is: Is, target: CompareTarget, value: TargetUnion) -> Self {
        let (key, range_end) = range.into_wire();
        Self(pb::Compare { result: is.into(), target: target.into(), key, range_end, target_union: Some(value) })
    }
}

/// One operation in the `then` or `or_else` branch of a [`Txn`].
///
/// ```
/// # use daymark_client::{KeyRange, kv::{DeleteOptions, GetOptions, PutOptions}, txn::{Op, Txn}};
/// let start = Txn::new().then([
///     Op::delete("waiting/7", DeleteOptions::default()),
///     Op::put("running/7", "", PutOptions::default()),
///     Op::get(KeyRange::prefix("running/"), GetOptions::default()),
/// ]);
/// ```
#[derive(Clone, Debug)]
pub struct Op(request_op::Request);

impl Op {
    /// Reads a key or range.
    pub fn get(range: impl Into<KeyRange>, options: GetOptions) -> Self {
        Self(request_op::Request::RequestRange(range_request(range.into(), options)))
    }

    /// Sets a key.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>, options: PutOptions) -> Self {
        Self(request_op::Request::RequestPut(put_request(key.into(), value.into(), options)))
    }

    /// Removes a key or range.
    pub fn delete(range: impl Into<KeyRange>, options: DeleteOptions) -> Self {
        Self(request_op::Request::RequestDeleteRange(delete_request(range.into(), options)))
    }

    /// Runs a transaction inside this one.
    ///
    /// ```
    /// # use daymark_client::{kv::PutOptions, txn::{Compare, Op, Txn}};
    /// let put = Op::put("replicas", "1", PutOptions::default());
    /// let put_if_missing = Op::txn(Txn::new().when([Compare::missing("replicas")]).then([put]));
    /// ```
    pub fn txn(txn: Txn) -> Self {
        Self(request_op::Request::RequestTxn(txn.into_wire()))
    }
}

/// A transaction. If all comparisons of `when` hold, the operations of `then` run, otherwise those of `or_else`. All
/// changes get the same revision.
///
/// ```no_run
/// # use daymark_client::{Result, kv::{GetOptions, Kv, PutOptions}, txn::{Compare, Op, Txn}};
/// # async fn example(kv: Kv) -> Result<()> {
/// let claim = Txn::new()
///     .when([Compare::missing("owner")])
///     .then([Op::put("owner", "me", PutOptions::default())])
///     .or_else([Op::get("owner", GetOptions::default())]);
/// let is_mine = kv.txn(claim).await?.succeeded;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Txn {
    message: TxnRequest,
}

impl Txn {
    /// A transaction without comparisons, whose `then` branch runs.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds comparisons; all must hold.
    #[must_use]
    pub fn when(mut self, compares: impl IntoIterator<Item = Compare>) -> Self {
        self.message.compare.extend(compares.into_iter().map(|c| c.0));
        self
    }

    /// Adds operations that run if all comparisons hold.
    #[must_use]
    pub fn then(mut self, ops: impl IntoIterator<Item = Op>) -> Self {
        self.message.success.extend(ops.into_iter().map(wire_op));
        self
    }

    /// Adds operations that run if any comparison fails.
    #[must_use]
    pub fn or_else(mut self, ops: impl IntoIterator<Item = Op>) -> Self {
        self.message.failure.extend(ops.into_iter().map(wire_op));
        self
    }

    pub(crate) fn into_wire(self) -> TxnRequest {
        self.message
    }
}

fn wire_op(op: Op) -> pb::RequestOp {
    pb::RequestOp { request: Some(op.0) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn create_if_missing_in_wire_form() {
        let txn = Txn::new()
            .when([Compare::missing("k")])
            .then([Op::put("k", "v", PutOptions::default())])
            .or_else([Op::get("k", GetOptions::default())])
            .into_wire();
        let compare = &txn.compare[0];
        assert_eq!((compare.result(), compare.target()), (CompareResult::Equal, CompareTarget::Create));
        assert_eq!(compare.target_union, Some(TargetUnion::CreateRevision(0)));
        assert!(matches!(txn.success[0].request, Some(request_op::Request::RequestPut(_))));
        assert!(matches!(txn.failure[0].request, Some(request_op::Request::RequestRange(_))));
    }
}
