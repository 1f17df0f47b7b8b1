//! Reads the pieces of long responses, in the turns of the client that has asked for them.

use std::sync::Arc;

use bytes::Bytes;
use daymark_core::error::Error;
use daymark_core::failure::OnFatal;
use daymark_core::response::{Flow, Piece, PieceReader};
use daymark_storage::backend::{at_once, readers};
use futures_util::future::LocalBoxFuture;

use super::turns::Stage;
use super::{Payer, Pool};

/// The [`PieceReader`] of one call.
pub struct PoolReader {
    pub pool: Pool,
    pub payer: Payer,
    /// Stops the member if its database cannot be read.
    pub on_fatal: OnFatal,
}

impl PieceReader for PoolReader {
    fn flow(&self) -> Flow {
        (self.pool.store, self.payer.connection)
    }

    fn read(self: Arc<Self>, piece: Piece, is_quick: bool) -> LocalBoxFuture<'static, Result<Bytes, Error>> {
        Box::pin(self.payer.clone().pays_for(async move {
            let result = match is_quick.then(|| at_once(|| piece.read())) {
                Some(Some(result)) => result,
                Some(None) => self.pool.run_cold(move || piece.read()).await,
                None => self.pool.run_at(Stage::Sending, move |_| readers::in_bulk(|| piece.read())).await,
            };
            if let Err(Error::Internal(failure)) = &result {
                (self.on_fatal)((**failure).clone());
            }
            result
        }))
    }
}
