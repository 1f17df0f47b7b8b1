//! Reads all rows of a database, so that RocksDB verifies the checksums of their blocks. A member does this slowly with
//! its own state, to find damage before a reader does, and at once with each snapshot that it sends or receives.

use crate::Result;
use crate::backend::{Backend, Direction, Family, Span};

/// Checks a snapshot that is opened as `copy`: all its blocks, and all its rows.
pub fn verify(copy: &dyn Backend) -> Result<()> {
    copy.verify_blocks()?;
    ScrubPosition::default().read(copy, u64::MAX).map(drop)
}

/// Where a pass over all column families continues. The default is its beginning.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScrubPosition {
    /// An index into [`Family::STORED`].
    family: usize,
    key: Vec<u8>,
}

impl ScrubPosition {
    /// Reads about `bytes_max` bytes of rows from here on. Returns the next position, or `None` at the end of the pass.
    /// Blocks in the cache of `backend` are not read again, so it should be newly opened.
    pub fn read(&self, backend: &dyn Backend, bytes_max: u64) -> Result<Option<Self>> {
        let mut bytes = 0;
        for family in self.family..Family::STORED.len() {
            let start = if family == self.family { &self.key[..] } else { b"" };
            let mut cursor =
                backend.iterate_once(Family::STORED[family], Span { start, end: None }, Direction::Forward)?;
            while let Some((key, value)) = cursor.item() {
                if bytes >= bytes_max {
                    return Ok(Some(Self { family, key: key.to_vec() }));
                }
                bytes += (key.len() + value.len()) as u64;
                cursor.advance()?;
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::{MemBackend, WriteBatch};

    #[test]
    fn slices_cover_every_row_of_every_family_once() {
        let (backend, mut batch) = (MemBackend::new(), WriteBatch::default());
        for family in Family::ALL {
            for key in 0..3 {
                batch.put(family, &[key; 12], b"value");
            }
        }
        backend.write(&mut batch).unwrap();
        let slices = std::iter::successors(Some(ScrubPosition::default()), |at| at.read(&*backend, 1).unwrap());
        assert_eq!(slices.take(100).count(), 3 * Family::ALL.len());
    }
}
