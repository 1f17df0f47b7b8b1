//! Daymark's History service, whose method `Times` tells the times of revisions and the revision of a time.

use daymark_api::daymark::v1;
use daymark_core::error::Error;
use daymark_core::request::Context;
use daymark_storage::mvcc::times::{self, Moment};

use super::kv::Kv;

/// The most revisions that one call looks up. That takes a few milliseconds.
const REVISIONS_MAX: usize = 1000;

impl Kv {
    /// Answers `Times`. The front end has waited for a read barrier if the request needs one.
    pub async fn times(&self, context: &Context, request: v1::TimesRequest) -> Result<v1::TimesResponse, Error> {
        let (keyspace, header) = (self.published.keyspace.clone(), self.reader.current_header());
        let answer = self.pool.run(context.payer(), move |caller| {
            let revisions = request.revisions.iter().take(REVISIONS_MAX);
            let unix_seconds =
                revisions.map(|revision| times::time_of(&keyspace, *revision)).collect::<Result<_, _>>()?;
            let (revision, first_later_revision) = match request.unix_seconds {
                0 => (0, 0),
                wanted => match times::revision_at(&keyspace, wanted, &|| caller.has_gone())? {
                    Moment::At(revision) => (revision, 0),
                    Moment::Before(later) => (0, later),
                },
            };
            let oldest_revision = keyspace.compact_revision().max(1);
            Ok(v1::TimesResponse { header, unix_seconds, revision, first_later_revision, oldest_revision })
        });
        answer.await
    }
}
