//! Limits the resources that slow or silent clients can tie up. The limit does not depend on a timeout. A task that
//! waits for its client enters an [`EvictionQueue`] with a weight. When the total weight exceeds the limit, the tasks
//! that have waited longest are evicted: they are woken and must give up.
//!
//! One such queue holds the connections whose clients have not begun a request, each with a weight of 1. Others hold
//! the requests that are still arriving, and what was read ahead for responses. Their weights are bytes.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;

/// A queue of waiting tasks with a bound on their total weight. Threads may share it.
pub struct EvictionQueue {
    /// Whether a total weight is too much, given the weight that was added last.
    is_too_much: Box<dyn Fn(usize, usize) -> bool + Send + Sync>,
    tasks: Mutex<Tasks>,
}

/// Invariant: `weight` is the sum of the weights in `waiting`.
#[derive(Default)]
struct Tasks {
    /// Weights and wakers by number, the oldest first.
    waiting: BTreeMap<u64, (usize, Waker)>,
    weight: usize,
    next: u64,
}

impl Tasks {
    fn evict_oldest(&mut self) -> Option<Waker> {
        let (_, (weight, waker)) = self.waiting.pop_first()?;
        self.weight -= weight;
        Some(waker)
    }
}

impl EvictionQueue {
    /// Creates an empty queue that evicts tasks whenever their total weight exceeds `weight_max`.
    pub fn new(weight_max: usize) -> Arc<Self> {
        Self::with(move |total, _| total > weight_max)
    }

    /// Creates an empty queue whose bound varies. `is_too_much` gets the total weight, and that of the newest task.
    pub fn with(is_too_much: impl Fn(usize, usize) -> bool + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self { is_too_much: Box::new(is_too_much), tasks: Mutex::default() })
    }

    /// The total weight of the tasks that wait.
    pub fn weight(&self) -> usize {
        self.tasks.lock().weight
    }

    /// Evicts the task that has waited longest. Returns false if none waits.
    pub fn evict_oldest(&self) -> bool {
        let evicted = self.tasks.lock().evict_oldest();
        evicted.map(Waker::wake).is_some()
    }

    /// Awaits `event`, a future that depends on the client. Meanwhile the calling task is in the queue with a
    /// weight of 1. Returns the output of `event`, or `None` if the task is evicted first.
    pub async fn run<T>(self: &Arc<Self>, event: impl Future<Output = T>) -> Option<T> {
        let (mut event, mut waiter) = (pin!(event), Waiter::new(self));
        poll_fn(|cx| match event.as_mut().poll(cx) {
            Poll::Ready(event) => Poll::Ready(Some(event)),
            Poll::Pending => waiter.poll_evicted(1, cx).map(|()| None),
        })
        .await
    }

    fn enter(&self, weight: usize, waker: &Waker) -> u64 {
        let mut tasks = self.tasks.lock();
        let number = tasks.next;
        tasks.next += 1;
        tasks.waiting.insert(number, (weight, waker.clone()));
        tasks.weight += weight;
        let mut evicted = Vec::new();
        while (self.is_too_much)(tasks.weight, weight) {
            evicted.extend(tasks.evict_oldest());
        }
        drop(tasks);
        evicted.into_iter().for_each(Waker::wake);
        number
    }
}

/// One task's place in an [`EvictionQueue`]. Dropping the `Waiter` removes the task from the queue.
pub struct Waiter {
    queue: Arc<EvictionQueue>,
    /// The number of the task in the queue. It is set while the task waits.
    number: Option<u64>,
    weight: usize,
}

impl Waiter {
    /// Creates a waiter that is not in the queue yet. [`Self::poll_evicted`] puts the waiter into the queue.
    pub fn new(queue: &Arc<EvictionQueue>) -> Self {
        Self { queue: queue.clone(), number: None, weight: 0 }
    }

    /// Puts the task into the queue with this weight, or keeps it there. A changed weight means that the client has
    /// made progress, so the task moves to the end of the queue, even after an eviction. A weight of 0 takes the task
    /// out of the queue. Returns `Ready` if the task has been evicted and its weight is unchanged.
    pub fn poll_evicted(&mut self, weight: usize, cx: &mut Context<'_>) -> Poll<()> {
        match self.number {
            Some(number) if weight == self.weight => match self.queue.tasks.lock().waiting.get_mut(&number) {
                Some((_, waker)) => waker.clone_from(cx.waker()),
                None => return Poll::Ready(()),
            },
            _ => {
                self.leave();
                self.weight = weight;
                self.number = (weight > 0).then(|| self.queue.enter(weight, cx.waker()));
            }
        }
        Poll::Pending
    }

    /// Removes the task from the queue. Does nothing if the task is not in the queue.
    pub fn leave(&mut self) {
        self.weight = 0;
        if let Some(number) = self.number.take() {
            let mut tasks = self.queue.tasks.lock();
            let left = tasks.waiting.remove(&number);
            tasks.weight -= left.map_or(0, |(weight, _)| weight);
        }
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.leave();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Whether it is evicted.
    fn wait(waiter: &mut Waiter, weight: usize) -> bool {
        poll_fn(|cx| waiter.poll_evicted(weight, cx)).now_or_never().is_some()
    }

    #[test]
    fn the_oldest_waiter_is_evicted() {
        let queue = EvictionQueue::new(10);
        let [mut first, mut second, mut third] = [(); 3].map(|()| Waiter::new(&queue));
        assert!(!wait(&mut first, 1) && !wait(&mut second, 5) && !wait(&mut first, 5));
        assert_eq!(queue.weight(), 10);
        assert!(!wait(&mut third, 1), "it is not refused");
        assert!(!wait(&mut first, 5), "it has made progress since");
        assert!(wait(&mut second, 5));
        assert_eq!(queue.run(std::future::ready(7)).now_or_never(), Some(Some(7)), "it was ready at once");
        assert!(queue.evict_oldest() && wait(&mut first, 5));
        drop((first, second, third));
        assert!(!queue.evict_oldest() && queue.weight() == 0);
    }
}
