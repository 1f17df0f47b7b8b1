//! Reads the rows of all tenants twice, as they were at one moment, for the two passes of a snapshot of the whole cluster.
//!
//! Only a cursor keeps rows from being merged away, and a cursor cannot move between threads. So one thread opens a
//! cursor for each pass, and hands the rows on in batches. It ends when the [`TenantImage`] is dropped.

use std::ops::ControlFlow;
use std::sync::{Arc, mpsc};

use daymark_core::error::Error;
use daymark_state::snapshot_writer::{TenantRows, VisitTenantRow};
use daymark_storage::StorageError;
use daymark_storage::backend::{Backend, Direction, Family, Span};
use daymark_storage::mvcc::tenants;

/// A batch ends at this size. At most three are in memory.
const BATCH_BYTES: usize = 256 << 10;

/// Rows, one after the other.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    /// The lengths of each key and its value.
    lengths: Vec<(usize, usize)>,
    ends_pass: bool,
}

/// The rows of all tenants at one moment. They can be visited twice.
pub struct TenantImage(mpsc::Receiver<Result<Batch, StorageError>>);

impl TenantImage {
    /// Takes the image of `backend`, which is that of the member. Returns `None` if it has never had a tenant.
    pub fn take(backend: Arc<dyn Backend>) -> Result<Option<Self>, Error> {
        if backend.iterate(Family::Tenants, Span::ALL, Direction::Forward)?.item().is_none() {
            return Ok(None);
        }
        let (batches, received) = mpsc::sync_channel(1);
        let work = move || {
            if let Err(error) = read(&*backend, &batches) {
                // The snapshot may have been given up.
                let _ = batches.send(Err(error));
            }
        };
        let spawned = std::thread::Builder::new().name("reclaim".into()).spawn(work);
        spawned.map_err(|error| Error::File(format!("the thread \"reclaim\" could not be started: {error}")))?;
        let image = Self(received);
        // The first, empty batch says that the moment is fixed.
        image.next().map(|_| Some(image))
    }

    fn next(&self) -> Result<Batch, Error> {
        Ok(self.0.recv().map_err(|_| Error::File("the tenants were read more than twice for a snapshot".into()))??)
    }
}

impl TenantRows for TenantImage {
    fn visit(&self, visit: &mut VisitTenantRow<'_>) -> Result<(), Error> {
        loop {
            let batch = self.next()?;
            let mut rest = &batch.bytes[..];
            for (key_len, value_len) in batch.lengths {
                let (row, later) = rest.split_at(key_len + value_len);
                visit(&row[..key_len], &row[key_len..])?;
                rest = later;
            }
            if batch.ends_pass {
                return Ok(());
            }
        }
    }
}

fn read(backend: &dyn Backend, batches: &mpsc::SyncSender<Result<Batch, StorageError>>) -> Result<(), StorageError> {
    let view = backend.view();
    let cursors = [view.iterate(Family::Tenants, Span::ALL)?, view.iterate(Family::Tenants, Span::ALL)?];
    let mut is_wanted = batches.send(Ok(Batch::default())).is_ok();
    for mut cursor in cursors {
        let mut batch = Batch::default();
        tenants::visit_image(backend.path(), &mut *cursor, &mut |key, value| {
            batch.bytes.extend_from_slice(key);
            batch.bytes.extend_from_slice(value);
            batch.lengths.push((key.len(), value.len()));
            is_wanted &= batch.bytes.len() < BATCH_BYTES || batches.send(Ok(std::mem::take(&mut batch))).is_ok();
            if is_wanted { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        is_wanted &= batches.send(Ok(Batch { ends_pass: true, ..batch })).is_ok();
    }
    Ok(())
}
