//! The watch channels of openraft. One write sends some fifty values through them, and polls their receivers a hundred
//! times. Tokio's channel is made for many threads, and visits eight lists of waiters for each value; that was a tenth
//! of all instructions of a write. Here nearly all users are on one thread, and one short list is enough.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use openraft::async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use openraft::{OptionalSend, OptionalSync};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

/// The kind of channel, for [`Runtime`](crate::runtime::Runtime).
pub struct Channel;

struct State<T> {
    value: RwLock<T>,
    /// Rises with each change, while `value` is locked.
    version: AtomicU64,
    senders: AtomicUsize,
    receivers: AtomicUsize,
    next_id: AtomicU64,
    /// The receivers that have waited since the last change, each once. Some may not wait any more.
    waiting: Mutex<VecDeque<(u64, Waker)>>,
}

impl<T> State<T> {
    fn wake_all(&self) {
        // One by one and without the lock, because dropping a task may drop a sender.
        let count = self.waiting.lock().len();
        for _ in 0..count {
            let Some((_, waker)) = self.waiting.lock().pop_front() else { return };
            waker.wake();
        }
    }
}

pub struct Sender<T>(Arc<State<T>>);

pub struct Receiver<T> {
    state: Arc<State<T>>,
    id: u64,
    seen: u64,
}

impl Watch for Channel {
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(value: T) -> (Sender<T>, Receiver<T>) {
        let (version, receivers, next_id, waiting) = Default::default();
        let state =
            Arc::new(State { value: RwLock::new(value), version, senders: 1.into(), receivers, next_id, waiting });
        (Sender(state.clone()), Receiver::new(state, 0))
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<Channel, T> for Sender<T> {
    fn send(&self, mut value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(Ordering::Acquire) == 0 {
            return Err(SendError(value));
        }
        // The old value is dropped without the lock.
        self.send_if_modified(|current| {
            std::mem::swap(current, &mut value);
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let mut value = self.0.value.write();
        if !modify(&mut value) {
            return false;
        }
        self.0.version.fetch_add(1, Ordering::Release);
        drop(value);
        self.0.wake_all();
        true
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.value.read()
    }

    fn subscribe(&self) -> Receiver<T> {
        Receiver::new(self.0.clone(), self.0.version.load(Ordering::Acquire))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Ordering::Relaxed);
        Self(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.wake_all();
        }
    }
}

impl<T> Receiver<T> {
    fn new(state: Arc<State<T>>, seen: u64) -> Self {
        state.receivers.fetch_add(1, Ordering::Release);
        Self { id: state.next_id.fetch_add(1, Ordering::Relaxed), state, seen }
    }

    fn poll_changed(&mut self, context: &Context<'_>) -> Poll<Result<(), RecvError>> {
        // A sender takes this lock after its change. So either the change shows here, or the sender finds the waker.
        let mut waiting = self.state.waiting.lock();
        // In this order, or the last value could be missed.
        let is_closed = self.state.senders.load(Ordering::Acquire) == 0;
        let version = self.state.version.load(Ordering::Acquire);
        if std::mem::replace(&mut self.seen, version) != version {
            return Poll::Ready(Ok(()));
        }
        if is_closed {
            return Poll::Ready(Err(RecvError(())));
        }
        match waiting.iter_mut().find(|(id, _)| *id == self.id) {
            Some((_, waker)) if waker.will_wake(context.waker()) => {}
            Some((_, waker)) => {
                let _old = std::mem::replace(waker, context.waker().clone());
                drop(waiting);
            }
            None => waiting.push_back((self.id, context.waker().clone())),
        }
        Poll::Pending
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<Channel, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        poll_fn(|context| self.poll_changed(context)).await
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.state.value.read()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.state.value.read();
        self.seen = self.state.version.load(Ordering::Acquire);
        value
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self::new(self.state.clone(), self.seen)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.state.receivers.fetch_sub(1, Ordering::Release);
        let mut waiting = self.state.waiting.lock();
        let _own = waiting.iter().position(|(id, _)| *id == self.id).and_then(|place| waiting.remove(place));
        drop(waiting);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::runtime::{self, Runtime};

    #[test]
    fn openrafts_tests_of_watch_channels_pass() {
        type Suite = openraft::testing::runtime::Suite<Runtime>;
        runtime::build().unwrap().block_on(async {
            Suite::test_watch_init_value().await;
            Suite::test_watch_overwrite_init_value().await;
            Suite::test_watch_send_error_no_receiver().await;
            Suite::test_watch_send_if_modified().await;
            Suite::test_watch_wait_until_ge().await;
            Suite::test_watch_wait_until().await;
            Suite::test_watch_changed_marks_as_seen().await;
            Suite::test_watch_borrow_and_update_marks_seen().await;
            Suite::test_watch_changed_returns_immediately_when_unseen().await;
            Suite::test_watch_changed_reports_final_value_before_close().await;
            Suite::test_watch_multiple_borrow_then_changed().await;
            Suite::test_watch_wait_loop_pattern().await;
            Suite::test_watch_multiple_receivers().await;
            Suite::test_watch_subscribe().await;
            Suite::test_watch_send_if_different().await;
            Suite::test_watch_send_if_greater().await;
        });
    }

    #[test]
    fn no_change_from_another_thread_is_missed() {
        const ROUNDS: u64 = 5_000;
        let ((ask, mut asked), (answer, mut answered)) = (Channel::channel(0), Channel::channel(0));
        let echo = std::thread::spawn(move || {
            runtime::build().unwrap().block_on(async {
                while asked.changed().await.is_ok() {
                    answer.send(*asked.borrow_watched()).unwrap();
                }
            });
        });
        runtime::build().unwrap().block_on(async {
            for round in 1..=ROUNDS {
                ask.send(round).unwrap();
                assert_eq!(answered.wait_until_ge(&round).await.unwrap(), round);
            }
        });
        drop(ask);
        echo.join().unwrap();
    }

    #[test]
    fn receivers_that_are_gone_leave_nothing_behind() {
        let (sender, first) = Channel::channel(());
        (0..100).for_each(|_| assert!(first.clone().changed().now_or_never().is_none()));
        assert!(sender.0.waiting.lock().is_empty());
    }
}
