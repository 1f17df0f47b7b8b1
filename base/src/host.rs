//! [`Host`], the tokio runtime of a Raft node, which one other thread may share. That thread, the *guest*, serves clients.
//! A write then passes from the client's socket to Raft and back without waking a thread in between.
//!
//! Only one thread at a time can run the tasks of the runtime and wait for its sockets and timers. The guest takes turns:
//!
//! ```text
//! guest           | Raft's tasks, waiting | its own tasks | Raft's tasks | its own tasks, for long .......| Raft's tasks
//! thread "raft"     sleeps                                                   notices it  | Raft's tasks   |  sleeps
//! ```
//!
//! During its own tasks the guest is *away*, and the runtime is free. If it stays away, the thread "raft" takes the
//! runtime over until the guest is back. So no client, and no disk that a client reads, can stop heartbeats.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use parking_lot::RecursiveRwLock;
use tokio::runtime::Runtime;

/// The thread "raft" looks for the guest this often in a heartbeat interval. It takes over if the guest was away
/// from one look to the next. More looks would cost more wake-ups than sharing saves.
const LOOKS_PER_HEARTBEAT: u32 = 5;

thread_local! {
    /// On the guest's thread: its tasks that have yielded. `None` on other threads.
    static YIELDED: RefCell<Option<Vec<Waker>>> = const { RefCell::new(None) };
}

/// The runtime of a Raft node. See the module for who runs it.
#[derive(Debug)]
pub struct Host {
    /// `None` once the node has ended. The guest holds the lock for reading.
    runtime: RecursiveRwLock<Option<Runtime>>,
    /// Counts the guest's departures and returns. It is odd while the guest is away, and while there is none.
    moves: AtomicU64,
    has_ended: AtomicBool,
    look_interval: Duration,
    /// The thread "raft".
    standby: OnceLock<Thread>,
    /// Whether that thread sleeps until the guest's next departure.
    rests: AtomicBool,
    /// Makes that thread leave the runtime.
    recall: AtomicWaker,
}

impl Host {
    /// `heartbeat` is the interval of a leader's heartbeats.
    pub fn new(runtime: Runtime, heartbeat: Duration) -> Arc<Self> {
        Arc::new(Self {
            runtime: RecursiveRwLock::new(Some(runtime)),
            moves: AtomicU64::new(1),
            has_ended: AtomicBool::new(false),
            look_interval: heartbeat / LOOKS_PER_HEARTBEAT,
            standby: OnceLock::new(),
            rests: AtomicBool::new(false),
            recall: AtomicWaker::new(),
        })
    }

    /// The work of the thread "raft": spawns `node`, and runs the runtime whenever no guest does. Once `node` has ended
    /// and the guest has left, drops all tasks.
    pub fn serve(self: &Arc<Self>, node: impl Future<Output = ()> + Send + 'static) {
        self.standby.get_or_init(thread::current);
        if let Some(runtime) = &*self.runtime.read() {
            let host = self.clone();
            runtime.spawn(async move {
                node.await;
                host.has_ended.store(true, SeqCst);
                host.recall.wake();
                host.wake_standby();
            });
            self.stand_by(runtime);
        }
        if let Some(runtime) = self.runtime.write().take() {
            // Does not wait for blocking work on other threads.
            runtime.shutdown_background();
        }
    }

    fn stand_by(&self, runtime: &Runtime) {
        let mut before = 1;
        while !self.has_ended.load(SeqCst) {
            let moves = self.moves.load(SeqCst);
            let is_over = || self.moves.load(SeqCst) != moves || self.has_ended.load(SeqCst);
            if std::mem::replace(&mut before, moves) != moves {
                thread::park_timeout(self.look_interval);
            } else if moves % 2 == 1 {
                runtime.block_on(poll_fn(|context| {
                    self.recall.register(context.waker());
                    if is_over() { Poll::Ready(()) } else { Poll::Pending }
                }));
            } else {
                // The guest has had nothing of its own to do. Either this sees its departure, or it sees the flag.
                self.rests.store(true, SeqCst);
                if !is_over() {
                    thread::park();
                }
                self.rests.store(false, SeqCst);
            }
        }
    }

    fn wake_standby(&self) {
        if let Some(standby) = self.standby.get() {
            standby.unpark();
        }
    }

    /// Makes the calling thread the guest until `work` ends. The sockets and timers of `work` belong to the runtime, but
    /// its tasks must be those of a `LocalSet`. There is one guest at a time. Does nothing if the node has ended.
    pub fn share(&self, work: impl Future<Output = ()>) {
        let runtime = self.runtime.read();
        let Some(runtime) = &*runtime else { return };
        let (_entered, mut work, woken) = (runtime.enter(), pin!(work), Arc::new(Woken::default()));
        let waker = Waker::from(woken.clone());
        YIELDED.set(Some(Vec::new()));
        while work.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
            let yielded = YIELDED.replace(Some(Vec::new())).unwrap_or_default();
            self.moves.fetch_add(1, SeqCst);
            self.recall.wake();
            runtime.block_on(woken.wait(!yielded.is_empty()));
            self.moves.fetch_add(1, SeqCst);
            if self.rests.load(SeqCst) {
                self.wake_standby();
            }
            // These come after the tasks whose sockets have become ready.
            yielded.into_iter().for_each(Waker::wake);
            // Both sides swap: after a plain store, the next poll could miss the work of a wake that it has just erased.
            woken.is_set.swap(false, SeqCst);
        }
        YIELDED.set(None);
    }
}

/// The waker of the guest's own work.
#[derive(Default)]
struct Woken {
    is_set: AtomicBool,
    waiting: AtomicWaker,
}

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_set.swap(true, SeqCst);
        self.waiting.wake();
    }
}

impl Woken {
    /// Waits until the guest has work of its own. Even if it has some already, as with `has_work`, the runtime first runs
    /// its ready tasks and checks its sockets and timers.
    async fn wait(&self, has_work: bool) {
        if has_work || self.is_set.load(SeqCst) {
            return tokio::task::yield_now().await;
        }
        poll_fn(|context| {
            self.waiting.register(context.waker());
            if self.is_set.load(SeqCst) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        // Otherwise the guest's next wake would interrupt the runtime for nothing.
        self.waiting.take();
    }
}

/// Lets the other tasks of the thread run, and those whose sockets have become ready meanwhile. On the guest's thread,
/// tokio's `yield_now` would not wait for the latter.
pub async fn yield_turn() {
    if YIELDED.with_borrow(Option::is_none) {
        return tokio::task::yield_now().await;
    }
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        YIELDED.with_borrow_mut(|yielded| yielded.get_or_insert_default().push(context.waker().clone()));
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::runtime::Builder;
    use tokio::sync::{mpsc as channel, oneshot};
    use tokio::task::LocalSet;
    use tokio::time::sleep;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(60);

    /// A node that answers each question, after a timer, with the thread that it runs on. It ends with the last sender.
    type Questions = channel::UnboundedSender<Box<dyn FnOnce(thread::ThreadId) + Send>>;

    fn start(heartbeat: Duration) -> (Arc<Host>, Questions, thread::JoinHandle<()>) {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let host = Host::new(runtime, heartbeat);
        let ((questions, mut asked), own): ((Questions, _), _) = (channel::unbounded_channel(), host.clone());
        let node = async move {
            while let Some(answer) = asked.recv().await {
                sleep(Duration::from_millis(1)).await;
                answer(thread::current().id());
            }
        };
        (host, questions, thread::spawn(move || own.serve(node)))
    }

    async fn ask(questions: &Questions) -> thread::ThreadId {
        let (answer, answered) = oneshot::channel();
        questions.send(Box::new(move |thread| _ = answer.send(thread))).unwrap();
        answered.await.unwrap()
    }

    fn ask_blocking(questions: &Questions) -> thread::ThreadId {
        let (answer, answered) = mpsc::channel();
        questions.send(Box::new(move |thread| _ = answer.send(thread))).unwrap();
        answered.recv_timeout(PATIENCE).unwrap()
    }

    #[test]
    fn the_node_goes_on_while_its_guest_is_blocked_or_gone() {
        let (host, questions, standby) = start(Duration::from_millis(100));
        let (guest, raft) = (thread::current().id(), standby.thread().id());
        assert_eq!(ask_blocking(&questions), raft);
        host.share(LocalSet::new().run_until(async {
            // The longer pause lets the standby rest.
            for pause_ms in [0, 100, 0] {
                while ask(&questions).await != guest {}
                sleep(Duration::from_millis(pause_ms)).await;
                assert_eq!(ask_blocking(&questions), raft);
            }
        }));
        assert_eq!(ask_blocking(&questions), raft);
        drop(questions);
        standby.join().unwrap();
        host.share(async { unreachable!("the node has ended") });
    }

    #[test]
    fn a_guest_that_always_has_work_runs_the_node_too() {
        let (host, questions, _standby) = start(Duration::from_millis(100));
        host.share(LocalSet::new().run_until(async {
            for is_polite in [true, false] {
                let busy = tokio::task::spawn_local(async move {
                    loop {
                        if is_polite { yield_turn().await } else { tokio::task::yield_now().await }
                    }
                });
                while ask(&questions).await != thread::current().id() {}
                busy.abort();
            }
        }));
    }
}
