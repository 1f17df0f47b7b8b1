//! [`Inbox`], the receiving end of a queue whose messages tell their callers when they are dropped.

use std::ops::{Deref, DerefMut};

use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};

/// Tokio's receiver, except that each message is received or dropped by the time the inbox has been dropped.
///
/// Tokio's `send` first checks that the channel is open, and then queues the message. If a plain receiver is dropped in
/// between, the message stays in the channel for as long as any sender exists, and its caller never gets an answer.
pub struct Inbox<T>(UnboundedReceiver<T>);

impl<T> Inbox<T> {
    /// Creates an unbounded queue.
    pub fn channel() -> (UnboundedSender<T>, Self) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (sender, Self(receiver))
    }
}

impl<T> Deref for Inbox<T> {
    type Target = UnboundedReceiver<T>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<T> DerefMut for Inbox<T> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl<T> Drop for Inbox<T> {
    fn drop(&mut self) {
        self.0.close();
        loop {
            match self.0.try_recv() {
                Ok(message) => drop(message),
                // A closed channel reports this only while another thread is inside `send`.
                Err(TryRecvError::Empty) => std::thread::yield_now(),
                Err(TryRecvError::Disconnected) => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::thread;

    use super::*;

    #[test]
    fn no_message_outlives_the_inbox() {
        for round in 0..2000 {
            let ((sender, mut inbox), message) = (Inbox::channel(), Arc::new(()));
            thread::scope(|scope| {
                scope.spawn(|| while sender.send(message.clone()).is_ok() {});
                inbox.blocking_recv();
                drop(inbox);
            });
            assert_eq!(Arc::strong_count(&message), 1, "in round {round}");
        }
    }
}
