//! The times of the steps of a call that is traced. The network layer puts a [`Timeline`] into the context of a sampled
//! call, and turns it into spans afterwards. A call that is not traced reads no clock.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

/// Further steps of a call are left out. Only streams and calls that wait for a lock can have that many.
const STEPS_MAX: usize = 32;

/// The steps of one call, in the order in which they began.
#[derive(Default)]
pub struct Timeline(RefCell<Vec<Step>>);

/// A part of a call.
pub enum Step {
    /// Work or a wait of the call itself. `ended` is `None` while it lasts.
    Own { name: &'static str, begun: Instant, ended: Option<Instant> },
    /// A command, which has joined a command batch at the time `submitted`.
    Write { submitted: Instant, batch: Arc<BatchClock> },
}

/// When a command batch has reached each stage, on the clock of the member that has received its commands.
#[derive(Copy, Clone, Debug, Default)]
pub struct BatchTimes {
    /// It was sent to the leader. A leader has no such time.
    pub forwarded: Option<Instant>,
    /// Its entry was queued for this member's log.
    pub appended: Option<Instant>,
    /// Its entry was durable there. This may be the last stage, because the other members can make up a quorum.
    pub synced: Option<Instant>,
    /// This member knew that a quorum has the entry.
    pub committed: Option<Instant>,
    /// Its changes were visible.
    pub applied: Option<Instant>,
}

/// Collects [`BatchTimes`] from the threads that a batch passes. Only a batch with a traced command has one.
#[derive(Default)]
pub struct BatchClock(Mutex<BatchTimes>);

impl BatchClock {
    /// Sets the field that `stage` selects to the present time.
    pub fn stamp(&self, stage: impl FnOnce(&mut BatchTimes) -> &mut Option<Instant>) {
        *stage(&mut self.0.lock()) = Some(Instant::now());
    }

    /// The times so far.
    pub fn times(&self) -> BatchTimes {
        *self.0.lock()
    }
}

impl Timeline {
    /// Begins a step, which ends when the result is dropped.
    pub fn step(self: &Rc<Self>, name: &'static str) -> Option<OpenStep> {
        let index = self.push(Step::Own { name, begun: Instant::now(), ended: None })?;
        Some(OpenStep { timeline: self.clone(), index })
    }

    /// Notes that a command of the call joins the batch with this clock.
    pub fn write(&self, batch: &Arc<BatchClock>) {
        self.push(Step::Write { submitted: Instant::now(), batch: batch.clone() });
    }

    /// Removes and returns all steps.
    pub fn take(&self) -> Vec<Step> {
        self.0.take()
    }

    fn push(&self, step: Step) -> Option<usize> {
        let mut steps = self.0.borrow_mut();
        let index = steps.len();
        (index < STEPS_MAX).then(|| steps.push(step)).map(|()| index)
    }
}

/// The result of [`Timeline::step`].
pub struct OpenStep {
    timeline: Rc<Timeline>,
    index: usize,
}

impl Drop for OpenStep {
    fn drop(&mut self) {
        if let Some(Step::Own { ended, .. }) = self.timeline.0.borrow_mut().get_mut(self.index) {
            *ended = Some(Instant::now());
        }
    }
}
