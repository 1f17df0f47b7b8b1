//! [`Progress`], through which an operation reports events while it runs.

use std::fmt;
use std::sync::Arc;

/// Receives the events of an operation. Each module defines its own event type. The default discards all events.
pub struct Progress<E>(Arc<dyn Fn(E) + Send + Sync>);

impl<E: 'static> Progress<E> {
    /// Calls `receive` for each event. The operation waits for it, so it should return quickly.
    pub fn new(receive: impl Fn(E) + Send + Sync + 'static) -> Self {
        Self(Arc::new(receive))
    }

    /// Passes `event` to the receiver.
    pub fn report(&self, event: E) {
        (self.0)(event);
    }

    /// Returns a receiver for a nested operation, whose events `wrap` converts.
    pub fn nested<N: 'static>(&self, wrap: impl Fn(N) -> E + Send + Sync + 'static) -> Progress<N> {
        let outer = self.clone();
        Progress::new(move |event| outer.report(wrap(event)))
    }
}

impl<E: 'static> Default for Progress<E> {
    fn default() -> Self {
        Self::new(drop)
    }
}

impl<E> Clone for Progress<E> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<E> fmt::Debug for Progress<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Progress")
    }
}
