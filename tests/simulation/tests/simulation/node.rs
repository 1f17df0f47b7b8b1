//! One member as the operating system sees it: disks that stay, and a [process](super::process) that runs, stands still
//! or is gone. The faults of a machine are the methods of [`Node`].

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use daymark_storage::disk::Disk;
use daymark_storage::sim_disk::SimDisk;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

use super::journal;
use super::net::Net;
use super::process::Process;
use super::serving::Serving;
use super::setup::Setup;
use super::start::{DIR, Pace, Start};
use super::truth::Truth;

/// A member.
pub struct Node {
    pub id: u64,
    /// Empty if a cluster has added it.
    founders: Vec<u64>,
    /// Somebody has asked for that.
    may_be_removed: Cell<bool>,
    net: Net,
    truth: Arc<Mutex<Truth>>,
    setup: Rc<Setup>,
    random: RefCell<StdRng>,
    disk: RefCell<SimDisk>,
    pace: Rc<Pace>,
    process: RefCell<Option<Rc<Process>>>,
}

impl Node {
    /// Takes away all that is on its disks, and with it what it has promised.
    pub fn forget_all(&self) {
        journal::tell(format_args!("{} loses its disks", self.id));
        *self.disk.borrow_mut() = SimDisk::new(self.random.borrow_mut().random());
    }

    /// A member that has never run.
    pub fn new(id: u64, founders: Vec<u64>, net: Net, truth: Arc<Mutex<Truth>>, setup: Rc<Setup>, seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let disk = SimDisk::new(random.random());
        net.know(id);
        Self {
            id,
            founders,
            may_be_removed: Cell::new(false),
            net,
            truth,
            setup,
            random: RefCell::new(random),
            disk: RefCell::new(disk),
            pace: Rc::default(),
            process: RefCell::default(),
        }
    }

    /// Starts its process.
    pub fn start(&self) {
        journal::tell(format_args!("{} starts", self.id));
        self.net.begin(self.id, self.disk.borrow().clone());
        let process = Process::new(self.id, self.disk.borrow().clone(), self.may_be_removed.get());
        let start = Start {
            id: self.id,
            founders: self.founders.clone(),
            net: self.net.clone(),
            truth: self.truth.clone(),
            setup: self.setup.clone(),
            pace: self.pace.clone(),
            process: process.clone(),
            seed: self.random.borrow_mut().random(),
        };
        process.run(start.run());
        *self.process.borrow_mut() = Some(process);
    }

    /// From now on it may say that it has been removed.
    pub fn may_be_removed(&self) {
        self.may_be_removed.set(true);
        if let Some(process) = &*self.process.borrow() {
            process.fault.may_be_removed.store(true, Ordering::Relaxed);
        }
    }

    /// Whether there is a process.
    pub fn is_running(&self) -> bool {
        self.process.borrow().as_ref().is_some_and(|process| process.work.borrow().is_some())
    }

    /// Ends the process at once. Its machine keeps what was written.
    pub fn kill(&self) {
        journal::tell(format_args!("{} is killed", self.id));
        self.net.down(self.id, false);
        self.end(SimDisk::after_process_exit);
    }

    /// Does what a member does between SIGTERM and its end. [`Node::kill`] has to follow.
    pub async fn retire(self: Rc<Self>) {
        let Some(Serving { raft, .. }) = self.serving() else { return };
        journal::tell(format_args!("{} is asked to stop", self.id));
        tokio::time::sleep(raft.retire().await).await;
    }

    /// Takes the power away: what was not synced is lost, or a part of it.
    pub fn cut_power(&self) {
        journal::tell(format_args!("{} loses its power", self.id));
        self.net.down(self.id, true);
        let seed = self.random.borrow_mut().random();
        self.end(|disk| disk.after_power_cut(seed));
    }

    fn end(&self, found: impl FnOnce(&SimDisk) -> SimDisk) {
        let disk = found(&self.disk.borrow());
        *self.disk.borrow_mut() = disk;
        if let Some(process) = self.process.borrow_mut().take() {
            process.end();
        }
        self.pace.slowness.take();
        self.pace.hangs_until.take();
    }

    /// The power goes during one of the next operations of the disk; see [`Node::has_lost_power`].
    pub fn cut_power_soon(&self, operations: u64) {
        journal::tell(format_args!("{} is going to lose its power", self.id));
        let disk = self.disk.borrow();
        disk.crash_at(disk.operations() + operations);
    }

    /// One of the next operations of the disk fails. The member may have to end for it, which [`Node::has_failed`]
    /// tells.
    pub fn fail_disk_soon(&self, operations: u64) {
        let Some(process) = self.process.borrow().clone() else { return };
        let at = process.disk.operations() + operations;
        journal::tell(format_args!("the disk of {} is going to fail", self.id));
        process.fault.at.store(at, Ordering::Relaxed);
        process.disk.fail_at(at);
    }

    /// Damages a block of the state that only a snapshot reads; see [`Rot`](super::rows::Rot).
    pub fn rot(&self, is_cached: bool) {
        let Some(process) = self.process.borrow().clone() else { return };
        journal::tell(format_args!("the state of {} rots", self.id));
        process.fault.rot.begin(is_cached);
    }

    /// Whether the process has ended for a fault of its disk. [`Node::kill`] has to follow.
    pub fn has_failed(&self) -> bool {
        let process = self.process.borrow();
        process.as_ref().is_some_and(|process| process.fault.has_ended_it.load(Ordering::Relaxed))
    }

    /// Whether it went by itself. [`Node::cut_power`] has to follow.
    pub fn has_lost_power(&self) -> bool {
        self.disk.borrow().crashed()
    }

    /// Stops the process as SIGSTOP does, or lets it go on.
    pub fn pause(&self, is_stopped: bool) {
        let process = self.process.borrow().clone();
        let Some(process) = process else { return };
        journal::tell(format_args!("{} {}", self.id, if is_stopped { "stands still" } else { "goes on" }));
        process.is_stopped.set(is_stopped);
        if !is_stopped && let Some(waker) = process.waker.take() {
            waker.wake();
        }
    }

    /// From now on each write of the log takes that much longer.
    pub fn slow_disk(&self, slowness: Duration) {
        journal::tell(format_args!("the disk of {} takes {slowness:?} longer", self.id));
        self.pace.slowness.set(slowness);
    }

    /// The log's disk does nothing for so long.
    pub fn hang_disk(&self, time: Duration) {
        journal::tell(format_args!("the disk of {} hangs for {time:?}", self.id));
        self.pace.hangs_until.set(Some(Instant::now() + time));
    }

    /// The state's disk, and so the thread "apply", does nothing for so long.
    pub fn hang_state(&self, time: Duration) {
        journal::tell(format_args!("the state of {} hangs for {time:?}", self.id));
        self.pace.state_hangs_until.set(Some(Instant::now() + time));
    }

    /// From now on so much is free on its disks, which is little: what is kept in reserve would be needed for the next
    /// write.
    pub fn fill_disk(&self, free_bytes: u64) {
        journal::tell(format_args!("{} has {free_bytes} bytes free", self.id));
        let disk = self.disk.borrow();
        disk.set_capacity(u64::MAX);
        let used_bytes = u64::MAX - disk.free_bytes(Path::new(DIR)).unwrap_or(u64::MAX);
        disk.set_capacity(used_bytes + free_bytes);
    }

    /// From now on it does all that it is asked for, and quickly.
    pub fn mend_disk(&self) {
        self.pace.slowness.take();
        self.pace.hangs_until.take();
        self.disk.borrow().crash_at(0);
        self.disk.borrow().set_capacity(u64::MAX);
        let Some(process) = self.process.borrow().clone() else { return };
        if process.fault.has_happened() {
            // It may have to end for it even now. Whoever looks after it does not wait for that.
            self.kill();
            return self.start();
        }
        process.fault.rot.end();
        process.disk.fail_at(0);
        process.fault.at.store(u64::MAX, Ordering::Relaxed);
    }

    /// Makes the state durable, as its backend does when it likes.
    pub fn flush(&self) {
        let can_work = self.process.borrow().as_ref().is_some_and(|process| !process.is_stopped.get());
        let Some(Serving { published, .. }) = self.serving().filter(|_| can_work) else { return };
        journal::tell(format_args!("{} flushes revision {}", self.id, published.keyspace.current_revision()));
        if let Err(error) = published.keyspace.flush() {
            let process = self.process.borrow();
            process.as_ref().expect("it serves").fault.end(&error.to_string());
        }
    }

    /// What it is while it serves clients.
    pub fn serving(&self) -> Option<Serving> {
        let process = self.process.borrow().clone()?;
        process.serving.borrow().clone()
    }
}
