//! Compresses and decompresses gRPC messages with gzip, the only compression that etcd supports. If a call has the
//! header `grpc-encoding: gzip`, its requests pass through [`Inflater`] and its responses through [`deflate`]. All
//! functions take and return bare messages, without gRPC's five-byte prefix.
//!
//! A few compressed kilobytes can expand to megabytes. So there are two limits: one on the size of each decompressed
//! message, and one on the total memory of the large decompressed messages of a thread.

use std::io::{ErrorKind, Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use daymark_core::error::Error;
use daymark_core::memory::Use;
use flate2::Compression;
use flate2::bufread::MultiGzDecoder;
use flate2::write::GzEncoder;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The value of the `grpc-encoding` header for gzip.
pub(crate) const GZIP: &str = "gzip";

/// The size of the fixed part of a gzip header.
const HEAD_BYTES: usize = 10;
/// The largest message that is decompressed on the net thread. The bound holds for both its compressed and its
/// decompressed size.
const INFLATE_BYTES_INLINE: usize = 32 << 10;
/// The size of the largest message that `deflate` compresses. Compression runs on the thread that serves the
/// connection, so a larger message would delay the other connections of that thread.
pub(super) const DEFLATE_BYTES_MAX: usize = 256 << 10;

/// Decompresses a message on the calling thread. Fails if the data is not valid gzip, or if the result is larger than
/// `bytes_max`.
pub(crate) fn inflate(compressed: &[u8], bytes_max: usize) -> Result<Bytes, Error> {
    check_head(compressed).map_err(|why| Error::Protocol(format!("grpc: failed to decompress the message: {why}")))?;
    let mut message = Vec::new();
    let read = MultiGzDecoder::new(compressed).take(bytes_max as u64 + 1).read_to_end(&mut message);
    if let Err(error) = read {
        let why = match error.kind() {
            ErrorKind::UnexpectedEof => "unexpected EOF".to_owned(),
            _ => error.to_string(),
        };
        return Err(Error::Protocol(format!("grpc: failed to read decompressed data: {why}")));
    }
    if message.len() > bytes_max {
        return Err(Error::InflatedTooLarge(bytes_max));
    }
    Ok(message.into())
}

/// Decompresses the messages of one net thread (a thread that serves client connections). Small messages are
/// decompressed on that thread, large ones on Tokio's blocking pool, one at a time. A message is large if it exceeds
/// `INFLATE_BYTES_INLINE` before or after decompression. A large message counts against a memory limit until the last
/// reference to its bytes is dropped. The clones of an `Inflater` share that limit.
#[derive(Clone)]
pub(crate) struct Inflater {
    /// Has one permit, which the large message that is being decompressed holds.
    turn: Arc<Semaphore>,
    /// The free memory for large messages, in bytes.
    memory: Arc<Semaphore>,
    memory_bytes: usize,
}

impl Default for Inflater {
    fn default() -> Self {
        Self::new(Use::InflatedRequests.bytes())
    }
}

impl Inflater {
    /// Creates an inflater whose large messages take at most `memory_bytes` together.
    pub fn new(memory_bytes: usize) -> Self {
        Self { turn: Arc::new(Semaphore::new(1)), memory: Arc::new(Semaphore::new(memory_bytes)), memory_bytes }
    }

    /// Decompresses a message. Fails in the same cases as the free function [`inflate()`]. For a large message, this
    /// method first waits until the memory limit leaves room for the result.
    pub async fn inflate(self, compressed: Bytes, bytes_max: usize) -> Result<Bytes, Error> {
        let bytes_inline = bytes_max.min(INFLATE_BYTES_INLINE);
        if compressed.len() <= bytes_inline {
            match inflate(&compressed, bytes_inline) {
                Err(Error::InflatedTooLarge(_)) if bytes_inline < bytes_max => {}
                inflated => return inflated,
            }
        }
        let Self { turn, memory, memory_bytes } = self;
        // The semaphores are never closed. A message first waits for memory and then for its turn, so that it does not
        // delay others while it waits for memory.
        let permit = memory.acquire_many_owned(bytes_max.min(memory_bytes) as u32).await;
        let mut permit = permit.map_err(|_| Error::Stopped)?;
        let turn = turn.acquire_owned().await.map_err(|_| Error::Stopped)?;
        let work = daymark_core::threads::spawn_blocking(move || -> Result<Bytes, Error> {
            let _turn = turn;
            let message = inflate(&compressed, bytes_max)?;
            drop(permit.split(permit.num_permits().saturating_sub(message.len())));
            Ok(Bytes::from_owner(Inflated { message, _permit: permit }))
        });
        // This fails only when the runtime ends.
        work.await.map_err(|_| Error::Stopped)?
    }
}

struct Inflated {
    message: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Inflated {
    fn as_ref(&self) -> &[u8] {
        &self.message
    }
}

/// Checks the gzip header. Its errors are those of Go's reader.
fn check_head(compressed: &[u8]) -> Result<(), &'static str> {
    match compressed {
        [] => Err("EOF"),
        _ if compressed.len() < HEAD_BYTES => Err("unexpected EOF"),
        [0x1f, 0x8b, 8, ..] => Ok(()),
        _ => Err("gzip: invalid header"),
    }
}

/// Compresses a message. Returns `None` if the message is empty or larger than `DEFLATE_BYTES_MAX`. The caller then
/// sends the message uncompressed. grpc-go does not compress empty messages either.
pub(crate) fn deflate(message: &[u8]) -> Option<Bytes> {
    if message.is_empty() || message.len() > DEFLATE_BYTES_MAX {
        return None;
    }
    let mut encoder = GzEncoder::new(Vec::with_capacity(message.len() / 2 + 32), Compression::fast());
    // Writing into memory does not fail.
    encoder.write_all(message).ok()?;
    encoder.finish().ok().map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn large_messages_are_counted_until_nobody_has_them() {
        let inflater = Inflater::default();
        let taken = || inflater.memory_bytes - inflater.memory.available_permits();
        for (bytes, counted) in [(1000, 0), (200_000, 200_000)] {
            let message = vec![7; bytes];
            let compressed = deflate(&message).expect("compressed");
            let inflated = inflater.clone().inflate(compressed.clone(), 1 << 20).await.expect("gzip");
            assert_eq!((&inflated[..], taken()), (&message[..], counted));
            let part = inflated.slice(1..2);
            drop(inflated);
            assert_eq!(taken(), counted);
            drop(part);
            assert_eq!(taken(), 0);
            let too_large = inflater.clone().inflate(compressed, bytes - 1).await;
            assert_eq!((too_large, taken()), (Err(Error::InflatedTooLarge(bytes - 1)), 0));
        }
    }

    #[test]
    fn messages_survive_compression_up_to_the_limit() {
        let message = [7_u8; 10_000];
        let compressed = deflate(&message).expect("compressed");
        assert!(compressed.len() < 100);
        assert_eq!(inflate(&compressed, 10_000).expect("at the limit"), &message[..]);
        assert_eq!(inflate(&compressed, 9_999), Err(Error::InflatedTooLarge(9_999)));
        for (bad, words) in [
            (&b""[..], "grpc: failed to decompress the message: EOF"),
            (b"no gzip at all", "grpc: failed to decompress the message: gzip: invalid header"),
            (&compressed[..9], "grpc: failed to decompress the message: unexpected EOF"),
            (&compressed[..20], "grpc: failed to read decompressed data: unexpected EOF"),
            (&compressed[..compressed.len() - 1], "grpc: failed to read decompressed data: unexpected EOF"),
        ] {
            assert_eq!(inflate(bad, 10_000), Err(Error::Protocol(words.into())), "{bad:?}");
        }
        let mut damaged = compressed.to_vec();
        *damaged.last_mut().expect("a length") ^= 1;
        assert!(matches!(inflate(&damaged, 10_000), Err(Error::Protocol(_))));
        assert_eq!(deflate(&[]), None);
        assert_eq!(deflate(&vec![0; DEFLATE_BYTES_MAX + 1]), None);
    }
}
