//! Random values for tests that need no generator of their own. They come from [`seed`].

use std::sync::{LazyLock, Mutex};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::seed;

static GENERATOR: LazyLock<Mutex<StdRng>> = LazyLock::new(|| Mutex::new(StdRng::seed_from_u64(seed())));

/// Bytes that cannot be compressed, and differ with each call.
pub fn bytes(length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    GENERATOR.lock().expect("no holder panics").fill(&mut bytes[..]);
    bytes
}

/// A number in `0..end`.
pub fn below(end: usize) -> usize {
    GENERATOR.lock().expect("no holder panics").random_range(0..end)
}
