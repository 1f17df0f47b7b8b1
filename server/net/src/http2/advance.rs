//! Lets a distant client send large requests at once. Otherwise each would wait a round trip for its window.
//!
//! The connection announces a larger initial window for streams, but only as an advance. The streams keep their
//! accounts as if it had the usual size, and may overdraw them. So the advance can be withdrawn at any time without
//! starving a stream. The module `partial_requests` decides which connections get one.
//!
//! The opposite is a window below the usual size, see the module `pacing`.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::frame;
use crate::partial_requests::SMALL_BYTES_MAX;

/// The most that a stream may send before it is asked to: a request of the default maximum size.
const WINDOW_BYTES_MAX: usize = 2 << 20;

/// The advance of one connection.
pub(super) struct Advance {
    /// The initial window of streams without an advance, and the one that was announced last.
    usual: u32,
    announced: u32,
    /// The most by which an announced window has exceeded the usual one.
    pub overdraft_max: i64,
    permit: Option<OwnedSemaphorePermit>,
    /// SETTINGS frames that the client has not acknowledged, including the first one.
    unacknowledged: u32,
}

impl Advance {
    pub fn new(usual: u32) -> Self {
        Self { usual, announced: usual, overdraft_max: 0, permit: None, unacknowledged: 1 }
    }

    /// Whether the announced window is below the usual one.
    pub fn is_paced(&self) -> bool {
        self.announced < self.usual
    }

    /// Announces the window of a paced connection, or the usual one. Either ends an advance.
    pub fn set_paced(&mut self, is_paced: bool, out: &mut Vec<u8>) {
        self.permit = None;
        self.announce(if is_paced { SMALL_BYTES_MAX as u32 } else { self.usual }, out);
    }

    /// Whether everything that the client has sent under an earlier window has arrived.
    pub fn is_acknowledged(&self) -> bool {
        self.unacknowledged == 0
    }

    pub fn on_acknowledged(&mut self) {
        self.unacknowledged = self.unacknowledged.saturating_sub(1);
    }

    /// Makes room for requests of `body_bytes`, if the connection has a permit or can take one. Returns whether so.
    pub fn grow(&mut self, body_bytes: usize, advances: &Arc<Semaphore>, out: &mut Vec<u8>) -> bool {
        if self.is_paced() {
            return false;
        }
        self.permit = self.permit.take().or_else(|| advances.clone().try_acquire_owned().ok());
        if self.permit.is_some() {
            // One more byte, for clients that do not send the end of a body into a window that is used up.
            let window = (body_bytes + 1).next_power_of_two().min(WINDOW_BYTES_MAX) as u32;
            self.announce(window.max(self.announced), out);
        }
        self.permit.is_some()
    }

    /// Makes large requests wait for their windows again.
    pub fn withdraw(&mut self, out: &mut Vec<u8>) {
        self.set_paced(self.is_paced(), out);
    }

    fn announce(&mut self, window: u32, out: &mut Vec<u8>) {
        if std::mem::replace(&mut self.announced, window) != window {
            self.overdraft_max = self.overdraft_max.max(i64::from(window) - i64::from(self.usual));
            self.unacknowledged += 1;
            frame::put_settings(out, &[(frame::SETTINGS_INITIAL_WINDOW_SIZE, window)]);
        }
    }
}
