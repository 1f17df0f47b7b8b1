//! The process of a member: one future, with everything in it that is threads in the real one. It can be stopped and
//! ended at any point at which it waits.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context as TaskContext, Poll, Waker};
use std::time::Duration;

use daymark_storage::sim_disk::SimDisk;
use daymark_storage::wal::Wal;
use tokio::sync::Notify;
use tokio::task::spawn_local;

use super::journal::{self, fail};
use super::rows::Rot;
use super::serving::Serving;
use super::{machine, tally};

/// Ends the process, with the reason.
pub type StopProcess = Arc<dyn Fn(&str) + Send + Sync>;

/// For what a member may end by itself: its disk fails, its state is damaged, or it is removed.
pub struct Fault {
    member: u64,
    disk: SimDisk,
    /// By the disk's count of operations.
    pub at: AtomicU64,
    pub may_be_removed: AtomicBool,
    pub has_ended_it: AtomicBool,
    pub rot: Arc<Rot>,
}

impl Fault {
    pub fn has_happened(&self) -> bool {
        self.disk.operations() >= self.at.load(Ordering::Relaxed)
    }

    /// The member hears that it was removed.
    pub fn remove(&self, facts: &str) {
        match self.may_be_removed.load(Ordering::Relaxed) {
            true => self.has_ended_it.store(true, Ordering::Relaxed),
            false => fail(format_args!("member {} ends, and nobody has removed it: {facts}", self.member)),
        }
    }

    /// The member has found damage in its state. The end of its process stands for the repair: the next one has the
    /// same rows, and no damage.
    pub fn repair(&self, facts: &str) {
        match self.rot.is_there() {
            true => {
                tally::count("faults", "damage found by a sender");
                self.has_ended_it.store(true, Ordering::Relaxed);
            }
            false => self.end(facts),
        }
    }

    /// The member must not go on.
    pub fn end(&self, facts: &str) {
        if self.has_happened() {
            self.has_ended_it.store(true, Ordering::Relaxed);
        } else if !self.disk.crashed() {
            fail(format_args!("member {} has to stop: {facts}", self.member));
        }
    }
}

pub struct Process {
    /// Gone once it has ended.
    pub work: RefCell<Option<Pin<Box<dyn Future<Output = ()>>>>>,
    pub disk: SimDisk,
    /// When it was at work last.
    worked: Cell<Duration>,
    pub is_stopped: Cell<bool>,
    pub fault: Arc<Fault>,
    /// To be woken when it may go on.
    pub waker: RefCell<Option<Waker>>,
    pub log: RefCell<Option<Wal>>,
    pub log_has_work: Notify,
    pub serving: RefCell<Option<Serving>>,
}

impl Process {
    /// One that has nothing to do yet.
    pub fn new(member: u64, disk: SimDisk, may_be_removed: bool) -> Rc<Self> {
        let (at, has_ended_it) = (AtomicU64::new(u64::MAX), AtomicBool::new(false));
        let may_be_removed = AtomicBool::new(may_be_removed);
        let fault = Fault { member, disk: disk.clone(), at, may_be_removed, has_ended_it, rot: Arc::default() };
        Rc::new(Self {
            work: RefCell::default(),
            disk,
            worked: Cell::new(machine::elapsed()),
            is_stopped: Cell::new(false),
            fault: Arc::new(fault),
            waker: RefCell::default(),
            log: RefCell::default(),
            log_has_work: Notify::new(),
            serving: RefCell::default(),
        })
    }

    /// Gives it its work, and its turns at it.
    pub fn run(self: &Rc<Self>, work: impl Future<Output = ()> + 'static) {
        *self.work.borrow_mut() = Some(Box::pin(work));
        spawn_local(Turns { id: self.fault.member, process: self.clone() });
    }

    /// As it is, in the middle of whatever it does.
    pub fn end(&self) {
        self.serving.take();
        let work = self.work.take();
        drop(work);
        self.log.take();
    }
}

/// Has a process do its work whenever there is some.
struct Turns {
    id: u64,
    process: Rc<Process>,
}

impl Future for Turns {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut TaskContext<'_>) -> Poll<()> {
        let process = &self.process;
        if process.is_stopped.get() {
            *process.waker.borrow_mut() = Some(context.waker().clone());
            return Poll::Pending;
        }
        // Nobody else looks at it meanwhile: whoever ends it is another task.
        let mut work = process.work.borrow_mut();
        let Some(running) = work.as_mut() else { return Poll::Ready(()) };
        let now = machine::elapsed();
        process.disk.pass(now - process.worked.replace(now));
        journal::count(&[self.id]);
        let polled = journal::as_member(self.id, || running.as_mut().poll(context));
        if process.disk.crashed() || process.fault.has_ended_it.load(Ordering::Relaxed) {
            // Nothing that it would do now happens. The world looks for it soon.
            process.is_stopped.set(true);
            return Poll::Pending;
        }
        if process.log.borrow().as_ref().is_some_and(|log| log.stats().queue_depth > 0) {
            process.log_has_work.notify_one();
        }
        polled
    }
}
