//! Runs long reads on Tokio's blocking threads, so that they do not stall a net thread (a thread that serves client
//! connections). Each net thread has a [`Pool`], which runs a few reads at a time while others wait for `turns`. A
//! [`CancelCheck`] lets a read stop early when its client has gone. Maintenance jobs use [`long_work`] instead.

pub mod long_work;
pub mod pieces;
mod turns;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use daymark_core::context::{Context, Payer};
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_storage::backend::readers;
use daymark_storage::mvcc::IsWanted;
use tokio::sync::oneshot;

use turns::{Stage, Turns};

/// Limits how many blocking threads the reads of one net thread use at a time. Clones share the limit.
#[derive(Clone)]
pub struct Pool {
    turns: Arc<Turns>,
    /// For short reads that wait for the disk. They take little CPU time, so many may be under way.
    cold_turns: Arc<Turns>,
    /// The id of the store whose reads these are.
    store: u64,
}

/// Lets work on another thread check whether its caller is still waiting for the result.
pub struct CancelCheck(Arc<AtomicBool>);

impl CancelCheck {
    /// Fails with [`Error::Canceled`] if the caller has stopped waiting.
    pub fn check(&self) -> Result<(), Error> {
        if self.has_gone() { Err(Error::Canceled) } else { Ok(()) }
    }

    /// Whether the caller has stopped waiting.
    pub fn has_gone(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Returns a closure that returns `true` as long as the caller waits. Reads of the keyspace poll such a closure.
    pub fn is_waiting(&self) -> Arc<IsWanted> {
        let gone = self.0.clone();
        Arc::new(move || !gone.load(Ordering::Relaxed))
    }

    #[cfg(test)]
    pub fn gone() -> Self {
        Self(Arc::new(AtomicBool::new(true)))
    }

    #[cfg(test)]
    pub fn waits() -> Self {
        Self(Arc::default())
    }
}

/// A guard that the caller holds while it waits for the work. Dropping the guard makes the matching [`CancelCheck`]
/// fail.
pub struct CancelOnDrop(Arc<AtomicBool>);

impl CancelOnDrop {
    /// Returns the guard for the caller, and the [`CancelCheck`] for its work.
    pub fn begin() -> (Self, CancelCheck) {
        let gone = Arc::new(AtomicBool::new(false));
        (Self(gone.clone()), CancelCheck(gone))
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Default for Pool {
    fn default() -> Self {
        Self { turns: Turns::new(limits::POOL_READS_MAX), cold_turns: Turns::new(readers::SIDE_BY_SIDE), store: 0 }
    }
}

impl Pool {
    /// The same pool for the tenant with this id.
    pub fn for_tenant(&self, id: u64) -> Self {
        Self { store: id, ..self.clone() }
    }

    /// Fails with `TooManyRequests` if a read of this call would wait until its deadline.
    pub fn admit(&self, context: &Context) -> Result<(), Error> {
        self.admit_to(&self.turns, context)
    }

    fn admit_to(&self, turns: &Turns, context: &Context) -> Result<(), Error> {
        context.deadline.time_left().map_or(Ok(()), |left| turns.admit((self.store, context.caller.peer), left))
    }

    /// As [`Pool::admit`], for [`Pool::run_cold`].
    pub fn admit_cold(&self, context: &Context) -> Result<(), Error> {
        self.admit_to(&self.cold_turns, context)
    }

    /// Runs a short `read` that has to wait for the disk, side by side with others.
    pub async fn run_cold<T: Send + 'static>(
        &self,
        payer: Payer,
        read: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let turn = self.cold_turns.take((self.store, payer.connection)).await;
        let (done, result) = oneshot::channel();
        readers::spawn(move || {
            let result = read();
            drop(turn);
            drop(done.send(result));
        });
        result.await.unwrap_or_else(|_| Err(Error::internal("a read has panicked")))
    }

    /// Runs `work` on a blocking thread as soon as the pool's limit allows, and returns its result. The work must poll
    /// its [`CancelCheck`] regularly and end early when the check fails. The check fails once the returned future is
    /// dropped. Its disk reads have a low priority.
    pub async fn run<T: Send + 'static>(
        &self,
        payer: Payer,
        work: impl FnOnce(&CancelCheck) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        self.run_for_write(payer, |caller| readers::in_bulk(|| work(caller))).await
    }

    /// As [`Pool::run`], but at normal priority, because a write waits for the result.
    pub async fn run_for_write<T: Send + 'static>(
        &self,
        payer: Payer,
        work: impl FnOnce(&CancelCheck) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        self.run_at(payer, Stage::New, work).await
    }

    async fn run_at<T: Send + 'static>(
        &self,
        payer: Payer,
        stage: Stage,
        work: impl FnOnce(&CancelCheck) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let Payer { connection, account } = payer;
        let pay = match (account, stage) {
            (Some(account), Stage::New) => Some(account.begin_long_read().await),
            // A response keeps history on the disk until it is sent. So it delays only its client's next read.
            (Some(account), Stage::Sending) => Some(Box::new(move |took| account.charge(took)) as _),
            (None, _) => None,
        };
        let turn = self.turns.take_at(stage, (self.store, connection)).await;
        let (_waits, caller) = CancelOnDrop::begin();
        // The turn is kept and paid for until the work ends, even if the caller stops waiting: it still uses its thread.
        let job = daymark_core::threads::spawn_blocking(move || {
            let result = caller.check().and_then(|()| work(&caller));
            pay.into_iter().for_each(|pay| pay(turn.elapsed()));
            result
        });
        match job.await {
            Ok(result) => result,
            Err(error) if error.is_cancelled() => Err(Error::Stopped),
            Err(error) => Err(Error::internal(error.to_string())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use daymark_core::context::Account;
    use futures_util::FutureExt;
    use futures_util::future::{BoxFuture, join_all};

    use super::*;

    fn on_runtime(test: impl Future<Output = ()>) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
        runtime.block_on(test);
    }

    #[test]
    fn a_response_is_charged_but_waits_for_no_rate() {
        struct Indebted(AtomicBool);
        impl Account for Indebted {
            fn begin_long_read(self: Arc<Self>) -> BoxFuture<'static, Box<dyn FnOnce(Duration) + Send>> {
                panic!("it would wait")
            }
            fn charge(&self, _took: Duration) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let account = Arc::new(Indebted(false.into()));
        let payer = Payer { account: Some(account.clone()), ..Payer::default() };
        on_runtime(async { Pool::default().run_at(payer, Stage::Sending, |_| Ok(())).await.expect("read") });
        assert!(account.0.load(Ordering::Relaxed));
    }

    #[test]
    fn some_work_is_under_way_and_the_rest_waits() {
        on_runtime(async {
            let pool = Pool::default();
            let (release, held) = mpsc::channel::<()>();
            let held = Arc::new(parking_lot::Mutex::new(held));
            let mut running: Vec<_> = (0..limits::POOL_READS_MAX)
                .map(|_| {
                    let held = held.clone();
                    Box::pin(pool.run(Payer::default(), move |_| held.lock().recv().map_err(|_| Error::Stopped)))
                })
                .collect();
            assert!(running.iter_mut().all(|work| work.now_or_never().is_none()));
            let mut waiting: Vec<_> = (0..10_000).map(|_| Box::pin(pool.run(Payer::default(), |_| Ok(())))).collect();
            assert!(waiting.iter_mut().all(|work| work.now_or_never().is_none()));
            running.iter().for_each(|_| release.send(()).expect("held"));
            assert!(join_all(running).await.iter().all(Result::is_ok));
            assert!(join_all(waiting).await.iter().all(Result::is_ok));
        });
    }

    #[test]
    fn work_ends_when_its_caller_goes_away() {
        on_runtime(async {
            let pool = Pool::default();
            let (told, ended) = mpsc::channel();
            let (tell_begun, begun) = mpsc::channel();
            let mut work = Box::pin(pool.run(Payer::default(), move |caller| {
                tell_begun.send(()).expect("somebody waits");
                let deadline = std::time::Instant::now() + Duration::from_secs(20);
                while !caller.has_gone() && std::time::Instant::now() < deadline {
                    std::thread::yield_now();
                }
                told.send(caller.check()).expect("somebody waits");
                Ok(())
            }));
            assert!((&mut work).now_or_never().is_none());
            begun.recv().expect("it begins");
            drop(work);
            assert_eq!(ended.recv().expect("it ends"), Err(Error::Canceled));
        });
    }
}
