//! The crate's access to clocks, tasks and random numbers. All other files use the functions here, so that a simulation
//! can control these sources and repeat a run exactly.
//!
//! A member's Raft node runs in one single-threaded runtime. Comments call whichever thread runs it the thread "raft";
//! see [`Host`](crate::Host). [`Runtime`] makes openraft run its tasks there, `Spawner` lets other threads start tasks
//! there, and [`Offload`] moves blocking work away from that thread.

#![allow(clippy::disallowed_methods, reason = "this is the interface of clock and randomness")]

use std::cell::Cell;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::time::{Duration, SystemTime};

use openraft::AsyncRuntime;
use openraft::OptionalSend;
use openraft::impls::TokioRuntime;
use rand::RngExt;
use tokio::runtime::Builder;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinHandle, JoinSet, spawn_local};

use crate::inbox::Inbox;

/// How long a candidate waits for a vote. The voter syncs its vote, and its disk may first have to finish another sync.
/// The timeout allows five seconds for each of the two syncs.
pub(crate) const VOTE_TIMEOUT: Duration = Duration::from_secs(10);

/// Niceness of threads that make and check snapshots.
const BACKGROUND_NICE: i32 = 10;

/// A future that can be sent to the thread "raft".
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

thread_local! {
    /// Whether this thread runs a simulation. It has several members, each with its tasks in its own `LocalSet`.
    pub(crate) static IS_SIMULATED: Cell<bool> = const { Cell::new(false) };
}

/// The async runtime that openraft uses. This runtime behaves like tokio, except that it also serves simulations
/// and has cheaper watch channels.
#[derive(Debug)]
pub struct Runtime;

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = crate::watch_channel::Channel;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        if IS_SIMULATED.get() { spawn_local(future) } else { tokio::spawn(future) }
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    /// Only openraft's own tests ask for a runtime.
    fn new(_threads: usize) -> Self {
        Self
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        build().expect("the system can make one more runtime").block_on(future)
    }
}

/// Builds the tokio runtime of the thread "raft", with timers and network I/O enabled.
pub(crate) fn build() -> io::Result<tokio::runtime::Runtime> {
    Builder::new_current_thread().enable_time().enable_io().build()
}

/// Starts a task. Only for code on the thread "raft"; other threads need a [`Spawner`].
pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    drop(Runtime::spawn(task));
}

/// As [`spawn`], for a task that belongs to `set`.
pub(crate) fn spawn_in<T: Send + 'static>(set: &mut JoinSet<T>, task: impl Future<Output = T> + Send + 'static) {
    if IS_SIMULATED.get() {
        set.spawn_local(task)
    } else {
        set.spawn(task)
    };
}

/// Lets other threads start tasks on the thread "raft".
#[derive(Clone)]
pub(crate) struct Spawner(mpsc::UnboundedSender<BoxFuture<()>>);

impl Spawner {
    /// Creates a spawner, and the receiver that must be passed to [`spawn_all`].
    pub(crate) fn channel() -> (Self, Inbox<BoxFuture<()>>) {
        let (tasks, taken) = Inbox::channel();
        (Self(tasks), taken)
    }

    /// Starts a task, or drops it if the thread "raft" has ended.
    pub(crate) fn spawn(&self, task: BoxFuture<()>) {
        // An error means that the thread has ended.
        let _ = self.0.send(task);
    }

    /// Runs `work` on the thread "raft" and returns its result, or `None` if that thread ends first. The work continues
    /// if the caller stops waiting.
    pub(crate) async fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> Option<T> {
        let (tell, told) = oneshot::channel();
        self.spawn(Box::pin(async move { drop(tell.send(work.await)) }));
        told.await.ok()
    }
}

/// Starts each task that a [`Spawner`] sends. Returns when all spawners are dropped, with a message that says so.
pub(crate) async fn spawn_all(mut tasks: Inbox<BoxFuture<()>>) -> String {
    while let Some(task) = tasks.recv().await {
        spawn(task);
    }
    "nobody can start tasks any more".into()
}

/// A point in monotonic time, for deadlines and for measuring durations.
pub(crate) type Instant = tokio::time::Instant;

pub(crate) fn now() -> Instant {
    Instant::now()
}

/// The machine's wall clock, which may be wrong.
pub(crate) fn wall_clock() -> SystemTime {
    SystemTime::now()
}

pub(crate) async fn sleep(duration: Duration) {
    tokio::time::sleep(duration).await;
}

/// Lets the periodic checks of one member fall due together. Waking a thread costs more than most checks do.
pub(crate) struct Ticks {
    origin: Instant,
}

impl Ticks {
    pub(crate) fn new() -> Self {
        Self { origin: now() }
    }

    /// The next multiple of `interval` since the member's start, and which multiple that is.
    pub(crate) fn upcoming(&self, interval: Duration) -> (Instant, u64) {
        let number = self.origin.elapsed().as_nanos() / interval.as_nanos() + 1;
        (self.origin + Duration::from_nanos_u128(number * interval.as_nanos()), number as u64)
    }

    /// Sleeps until that time, and returns its number.
    pub(crate) async fn next(&self, interval: Duration) -> u64 {
        let (due, number) = self.upcoming(interval);
        tokio::time::sleep_until(due).await;
        number
    }
}

/// Returns the output of `future`, or `None` if it takes longer than `duration`.
pub(crate) async fn timeout<T>(duration: Duration, future: impl Future<Output = T>) -> Option<T> {
    tokio::time::timeout(duration, future).await.ok()
}

/// A random duration between zero and `whole`.
pub(crate) fn random_part(whole: Duration) -> Duration {
    whole.mul_f64(rand::rng().random::<f64>())
}

pub(crate) fn random_u64() -> u64 {
    rand::rng().random()
}

/// Selects the thread on which blocking or long work runs.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum Offload {
    /// On other threads, so that the thread "raft" continues with heartbeats and votes.
    #[default]
    Threads,
    /// On the same thread, for simulations.
    Inline,
}

impl Offload {
    /// Runs `work`, which may block, and returns its result. Fails if the thread that runs it panics or is shut down.
    pub(crate) async fn run<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        match self {
            Self::Threads => tokio::task::spawn_blocking(work).await.map_err(io::Error::other),
            Self::Inline => Ok(work()),
        }
    }

    /// Runs long work at low priority and returns its result. The work gets a new thread, because a thread that has
    /// lowered its priority cannot raise it again.
    pub(crate) async fn run_in_background<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        if self == Self::Inline {
            return Ok(work());
        }
        let work = move || {
            daymark_storage::priority::lower_by(BACKGROUND_NICE);
            work()
        };
        let (tell, told) = oneshot::channel();
        let work = move || drop(tell.send(work()));
        std::thread::Builder::new().name("background".into()).spawn(work)?;
        told.await.map_err(|_| io::Error::other("a thread in the background panicked"))
    }

    /// Drops a value whose destructor may block. With `Threads`, the value is dropped on another thread if the caller
    /// runs inside a tokio runtime.
    pub(crate) fn drop(self, value: impl Send + 'static) {
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) if self == Self::Threads => drop(runtime.spawn_blocking(move || drop(value))),
            _ => drop(value),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_background_work_has_a_lower_priority() {
        let nice = || rustix::process::getpriority_process(None).unwrap();
        let own = nice();
        let of_work = Offload::Threads.run_in_background(nice).await.unwrap();
        assert_eq!([of_work, nice()], [(own + BACKGROUND_NICE).min(19), own]);
    }
}
