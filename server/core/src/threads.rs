//! What the tasks of a net thread use in place of tokio's `yield_now` and `spawn_blocking`. The first net thread shares
//! the runtime of Raft, see [`Host`]. Its long work must not occupy the blocking threads that Raft needs.

use std::any::Any;
use std::cell::OnceCell;
use std::{io, thread};

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use tokio::runtime::Handle;
use tokio::task::{JoinError, JoinHandle, spawn_local};

pub use daymark_base::host::{Host, yield_turn};
pub use daymark_base::priority;

/// Returns a future that stands for the time that a job takes.
pub type JobTime = fn() -> LocalBoxFuture<'static, ()>;

/// Where the slow work of a thread runs.
enum Workers {
    Pool(Handle),
    Simulated(JobTime),
}

thread_local! {
    static WORKERS: OnceCell<Workers> = const { OnceCell::new() };
}

/// Makes the blocking threads of `runtime` the pool of the calling thread.
pub fn set_pool(runtime: Handle) {
    WORKERS.with(|workers| _ = workers.set(Workers::Pool(runtime)));
}

/// Makes the calling thread do its slow work itself, each job in a local task after `job_time`. A simulation needs
/// this, because its clock does not wait for other threads.
pub fn simulate(job_time: JobTime) {
    WORKERS.with(|workers| _ = workers.set(Workers::Simulated(job_time)));
}

/// The runtime whose blocking threads are the pool of the calling thread. By default it is the current one.
pub fn pool() -> Handle {
    WORKERS.with(|workers| match workers.get() {
        Some(Workers::Pool(runtime)) => runtime.clone(),
        Some(Workers::Simulated(_)) | None => Handle::current(),
    })
}

/// Runs `work` on the pool of the calling thread. It begins at once, and goes on if the future is dropped.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    let job = spawn_erased(Box::new(move || Box::new(work())));
    job.map(|ended| ended.map(|result| *result.downcast().expect("the job returns what `work` returns")))
}

/// The result of any job.
type Erased = Box<dyn Any + Send>;

/// Not generic, because tokio's code for a task would be in the program twice for each kind of job.
fn spawn_erased(work: Box<dyn FnOnce() -> Erased + Send>) -> JoinHandle<Erased> {
    WORKERS.with(|workers| match workers.get() {
        Some(Workers::Pool(runtime)) => runtime.spawn_blocking(work),
        Some(Workers::Simulated(job_time)) => spawn_simulated(*job_time, work),
        None => Handle::current().spawn_blocking(work),
    })
}

/// Runs `work` on a new thread with this name. `prepare` sets that thread up first.
pub fn spawn_thread(name: &str, prepare: fn(), work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    WORKERS.with(|workers| match workers.get() {
        Some(Workers::Simulated(job_time)) => {
            spawn_simulated(*job_time, work);
            Ok(())
        }
        Some(Workers::Pool(_)) | None => {
            let prepared = move || {
                prepare();
                work();
            };
            thread::Builder::new().name(name.into()).spawn(prepared).map(drop)
        }
    })
}

fn spawn_simulated<T: 'static>(job_time: JobTime, work: impl FnOnce() -> T + 'static) -> JoinHandle<T> {
    spawn_local(async move {
        job_time().await;
        work()
    })
}
