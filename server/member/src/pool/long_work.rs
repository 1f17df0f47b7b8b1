//! Runs slow, blocking jobs such as a defragmentation, a physical compaction or a snapshot. Each job gets a new thread,
//! and async code can await its result. The jobs do not use the [`Pool`](super::Pool), which runs long reads, because
//! jobs and reads would delay each other there.

use std::sync::Arc;

use daymark_core::error::Error;
use daymark_core::threads;
use daymark_storage::backend::readers;
use daymark_storage::priority;
use tokio::sync::{Mutex, oneshot};

/// While the cores are busy, a job gets a third as much CPU time as a thread that serves clients.
const JOB_NICE: i32 = 5;

/// A queue of slow jobs that run one at a time, in order of arrival. Clones are handles of the same queue, so all
/// threads that serve clients can share it.
#[derive(Clone, Default)]
pub struct LongWork {
    turn: Arc<Mutex<()>>,
}

impl LongWork {
    /// Waits until the earlier jobs have ended, then runs `work` with [`aside`] and returns its result. A job that has
    /// begun runs to its end even if this future is dropped.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        aside(self.with_turn(work).await).await
    }

    /// As [`Self::run`], but at normal priority, because a write waits for the result.
    pub async fn run_for_write<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        on_new_thread(|| (), self.with_turn(work).await).await
    }

    /// Waits for the turn, and returns a job that holds it until `work` has ended.
    async fn with_turn<T, F: FnOnce() -> T>(&self, work: F) -> impl FnOnce() -> T + use<T, F> {
        let turn = self.turn.clone().lock_owned().await;
        move || {
            let result = work();
            drop(turn);
            result
        }
    }

    /// Whether a job is running or waiting.
    pub fn is_busy(&self) -> bool {
        self.turn.try_lock().is_err()
    }
}

/// Runs `work` at once and at a low priority, on a new thread named "reclaim". Returns its result.
pub async fn aside<T: Send + 'static>(work: impl FnOnce() -> Result<T, Error> + Send + 'static) -> Result<T, Error> {
    on_new_thread(|| priority::lower_by(JOB_NICE), || readers::in_bulk(work)).await
}

async fn on_new_thread<T: Send + 'static>(
    prepare: fn(),
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let (answer, result) = oneshot::channel();
    // Sending fails if the caller has stopped waiting.
    let job = move || _ = answer.send(work());
    let spawned = threads::spawn_thread("reclaim", prepare, job);
    spawned.map_err(|error| Error::File(format!("the thread \"reclaim\" could not be started: {error}")))?;
    match result.await {
        Ok(result) => result,
        Err(_) => Err(Error::internal("the thread \"reclaim\" has panicked")),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn work_for_a_write_keeps_the_normal_priority() {
        let nice = || rustix::process::getpriority_process(None).expect("its own");
        let (long, own) = (LongWork::default(), nice());
        assert_eq!(long.run(move || Ok(nice())).await.ok(), Some((own + JOB_NICE).min(19)));
        assert_eq!(long.run_for_write(move || Ok(nice())).await.ok(), Some(own));
    }

    #[test]
    fn one_at_a_time_and_to_its_end() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        runtime.block_on(async {
            let long = LongWork::default();
            let (release, held) = mpsc::channel::<()>();
            let (told, done) = mpsc::channel();
            let mut first = Box::pin(long.run(move || {
                held.recv().expect("released");
                told.send("first").expect("somebody waits");
                Ok(())
            }));
            assert_eq!((&mut first).now_or_never(), None);
            assert!(long.is_busy());
            let mut second = Box::pin(long.run(|| Ok(())));
            assert_eq!((&mut second).now_or_never(), None);
            drop(first);
            assert_eq!((&mut second).now_or_never(), None, "the first goes on without its caller");
            release.send(()).expect("it waits");
            assert_eq!(second.await, Ok(()));
            assert_eq!(done.recv(), Ok("first"));
            assert!(!long.is_busy());
        });
    }
}
