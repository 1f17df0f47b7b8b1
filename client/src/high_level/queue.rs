//! [`WorkQueue`], an in-memory queue of keys with deduplication, delays and backoff after failures, like the work queue
//! of Kubernetes' client-go. `Controller` fills one with changed keys, and programs may use it on its own. It makes no
//! calls to the cluster.

use std::{
    collections::{BTreeMap, HashMap, HashSet, VecDeque},
    hash::Hash,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{sync::Notify, time::Instant};

use super::task::lock;

const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// A queue of keys that need work. A key is queued once, however often it is added, and no two workers get it at the
/// same time. A key that is added while a worker has it is queued again when that worker finishes. Clones share the
/// queue.
///
/// ```
/// # tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
/// let queue = daymark_client::WorkQueue::new();
/// queue.add("web");
/// queue.add("web");
/// let work = queue.next().await;
/// assert_eq!((*work.key(), queue.len()), ("web", 0));
/// work.done();
/// # });
/// ```
#[derive(Clone, Debug)]
pub struct WorkQueue<K> {
    shared: Arc<Shared<K>>,
}

#[derive(Debug)]
struct Shared<K> {
    schedule: Mutex<Schedule<K>>,
    changed: Notify,
}

/// Each collection has a key at most once, so the number of keys bounds the memory.
#[derive(Debug)]
struct Schedule<K> {
    /// The keys that are `dirty` and not `busy`.
    ready: VecDeque<K>,
    /// The keys that were added since their last work began.
    dirty: HashSet<K>,
    busy: HashSet<K>,
    /// Delayed keys by their time. The number tells equal times apart.
    timers: BTreeMap<(Instant, u64), K>,
    timer_of: HashMap<K, (Instant, u64)>,
    timers_made: u64,
    /// Failures in a row.
    failures: HashMap<K, u32>,
}

/// A key that a worker has taken from a [`WorkQueue`]. Dropping it without [`done`](Self::done) counts as a failure:
/// the key is queued again after a pause that doubles with each failure, from 10 ms to a minute.
///
/// ```no_run
/// # use daymark_client::{Client, WorkQueue};
/// # async fn example(queue: WorkQueue<String>, client: Client) {
/// let work = queue.next().await;
/// if client.delete(work.key()).await.is_ok() {
///     work.done();
/// }
/// # }
/// ```
#[derive(Debug)]
#[must_use = "dropping it counts as a failure"]
pub struct Work<K: Clone + Eq + Hash> {
    queue: WorkQueue<K>,
    key: K,
    is_done: bool,
}

impl<K: Clone + Eq + Hash> WorkQueue<K> {
    /// An empty queue.
    pub fn new() -> Self {
        let schedule = Schedule {
            ready: VecDeque::new(),
            dirty: HashSet::new(),
            busy: HashSet::new(),
            timers: BTreeMap::new(),
            timer_of: HashMap::new(),
            timers_made: 0,
            failures: HashMap::new(),
        };
        Self { shared: Arc::new(Shared { schedule: Mutex::new(schedule), changed: Notify::new() }) }
    }

    /// Queues a key.
    pub fn add(&self, key: K) {
        self.change(|schedule| schedule.add(key));
    }

    /// Queues a key after `pause`. If the key already has a delay pending, only the delay that ends first is kept.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use daymark_client::WorkQueue;
    /// # async fn example(queue: WorkQueue<&str>) {
    /// queue.add_after("web", Duration::from_secs(30));
    /// assert!(queue.is_empty());
    /// # }
    /// ```
    pub fn add_after(&self, key: K, pause: Duration) {
        self.change(|schedule| schedule.add_after(key, pause));
    }

    /// Waits for a key, and hands it to the caller to work on. Dropping the future loses no key.
    pub async fn next(&self) -> Work<K> {
        loop {
            // Created before the schedule is read, so that a change in between is not missed.
            let changed = self.shared.changed.notified();
            let taken = lock(&self.shared.schedule).take();
            match taken {
                Ok(key) => return Work { queue: self.clone(), key, is_done: false },
                Err(Some(due)) => drop(tokio::time::timeout_at(due, changed).await),
                Err(None) => changed.await,
            }
        }
    }

    /// The number of keys that wait for a worker.
    pub fn len(&self) -> usize {
        lock(&self.shared.schedule).ready.len()
    }

    /// Whether no key waits for a worker.
    ///
    /// ```no_run
    /// # use daymark_client::WorkQueue;
    /// # async fn example(queue: WorkQueue<&str>) {
    /// while !queue.is_empty() {
    ///     queue.next().await.done();
    /// }
    /// # }
    /// ```
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn change(&self, change: impl FnOnce(&mut Schedule<K>)) {
        change(&mut lock(&self.shared.schedule));
        self.shared.changed.notify_waiters();
    }
}

impl<K: Clone + Eq + Hash> Default for WorkQueue<K> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Clone + Eq + Hash> Schedule<K> {
    fn add(&mut self, key: K) {
        if self.dirty.insert(key.clone()) && !self.busy.contains(&key) {
            self.ready.push_back(key);
        }
    }

    fn add_after(&mut self, key: K, pause: Duration) {
        // A time that cannot be represented never comes.
        let Some(due) = Instant::now().checked_add(pause) else { return };
        if self.timer_of.get(&key).is_some_and(|(earlier, _)| *earlier <= due) {
            return;
        }
        self.timers_made += 1;
        if let Some(later) = self.timer_of.insert(key.clone(), (due, self.timers_made)) {
            self.timers.remove(&later);
        }
        self.timers.insert((due, self.timers_made), key);
    }

    /// The next key, or else the time of the next timer.
    fn take(&mut self) -> Result<K, Option<Instant>> {
        let now = Instant::now();
        while let Some(timer) = self.timers.first_entry().filter(|timer| timer.key().0 <= now) {
            let key = timer.remove();
            self.timer_of.remove(&key);
            self.add(key);
        }
        let key = self.ready.pop_front().ok_or_else(|| self.timers.keys().next().map(|(due, _)| *due))?;
        self.dirty.remove(&key);
        self.busy.insert(key.clone());
        Ok(key)
    }

    fn finish(&mut self, key: &K, is_done: bool) {
        self.busy.remove(key);
        if self.dirty.contains(key) {
            self.ready.push_back(key.clone());
        }
        if is_done {
            self.failures.remove(key);
            return;
        }
        let failures = self.failures.entry(key.clone()).or_default();
        let pause = BACKOFF_MIN.saturating_mul(1 << (*failures).min(16)).min(BACKOFF_MAX);
        *failures = failures.saturating_add(1);
        self.add_after(key.clone(), pause);
    }
}

impl<K: Clone + Eq + Hash> Work<K> {
    /// The key.
    pub fn key(&self) -> &K {
        &self.key
    }

    /// Marks the work as successful, which resets the key's backoff.
    pub fn done(mut self) {
        self.is_done = true;
    }
}

impl<K: Clone + Eq + Hash> Drop for Work<K> {
    fn drop(&mut self) {
        self.queue.change(|schedule| schedule.finish(&self.key, self.is_done));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_key_that_is_added_during_its_work_waits_for_it() {
        let queue = WorkQueue::new();
        queue.add(1);
        let first = queue.next().await;
        [1, 1, 2].into_iter().for_each(|key| queue.add(key));
        queue.next().await.done();
        assert!(queue.next().now_or_never().is_none(), "two workers have one key");
        first.done();
        let again = queue.next().now_or_never().expect("the key is queued again");
        assert_eq!(*again.key(), 1);
        again.done();
        assert!(queue.is_empty());
    }

    #[tokio::test]
    async fn pauses_double_after_failures_until_a_success() {
        let queue = WorkQueue::new();
        queue.add(1);
        let mut work = queue.next().await;
        for millis in [10, 20, 40, 80] {
            let failed = Instant::now();
            drop(work);
            work = queue.next().await;
            assert!(failed.elapsed() >= Duration::from_millis(millis));
        }
        work.done();
        assert!(lock(&queue.shared.schedule).failures.is_empty());
    }

    #[tokio::test]
    async fn the_earliest_pause_of_a_key_counts() {
        let queue = WorkQueue::new();
        for pause in [Duration::from_secs(3600), Duration::from_millis(1), Duration::from_secs(3600), Duration::MAX] {
            queue.add_after(1, pause);
        }
        tokio::time::timeout(Duration::from_secs(60), queue.next()).await.expect("it is due").done();
        assert!(lock(&queue.shared.schedule).timers.is_empty());
    }
}
