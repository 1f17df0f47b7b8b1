//! Reads the pieces of long responses, in the turns of the client that has asked for them.

use std::ops::Range;
use std::sync::Arc;

use daymark_core::context::Payer;
use daymark_core::error::Error;
use daymark_core::failure::OnFatal;
use daymark_core::response::{Piece, PieceRead, PieceReader};
use daymark_storage::backend::{at_once, readers};

use super::Pool;
use super::turns::Stage;

/// The [`PieceReader`] of one call.
pub struct PoolReader {
    pub pool: Pool,
    pub payer: Payer,
    /// Stops the member if its database cannot be read.
    pub on_fatal: OnFatal,
}

impl PieceReader for PoolReader {
    fn read(self: Arc<Self>, piece: Piece, range: Range<usize>, is_quick: bool) -> PieceRead {
        Box::pin(async move {
            let (payer, read) = (self.payer.clone(), move || piece.read(range.clone()));
            let result = match is_quick.then(|| at_once(&read)) {
                Some(Some(result)) => result,
                Some(None) => self.pool.run_cold(payer, read).await,
                None => self.pool.run_at(payer, Stage::Sending, move |_| readers::in_bulk(read)).await,
            };
            if let Err(Error::Internal(failure)) = &result {
                (self.on_fatal)((**failure).clone());
            }
            result
        })
    }
}
