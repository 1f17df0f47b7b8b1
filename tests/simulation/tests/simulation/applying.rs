//! The thread "apply" of a simulated member, and the queue through which Raft reaches it. Both tell the
//! [`Truth`] what the member applies.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use daymark_raft::{Applied, Apply, Committed, Installed};
use daymark_state::apply::Applier;
use daymark_state::apply::registry::Registry;
use daymark_state::published::Published;
use daymark_storage::StorageError;
use daymark_storage::snapshot::Received;
use tokio::sync::Notify;
use tokio::time::{sleep, sleep_until};

use super::process::StopProcess;
use super::serving::state_of;
use super::start::Pace;
use super::truth::Truth;
use super::{machine, proposals};

/// On the way to apply.
enum Work {
    Entries(Vec<Committed>),
    Install(Received, Installed),
}

#[derive(Default)]
struct Queue {
    work: Mutex<VecDeque<Work>>,
    has_work: Notify,
}

impl Queue {
    /// All entries that are there together, or a snapshot.
    fn take(&self) -> Option<Work> {
        let mut work = self.work.lock().expect("not held over a panic");
        let mut taken = work.pop_front()?;
        if let Work::Entries(entries) = &mut taken {
            while let Some(Work::Entries(more)) = work.pop_front_if(|next| matches!(next, Work::Entries(_))) {
                entries.extend(more);
            }
        }
        Some(taken)
    }
}

/// Raft's end of it.
pub struct Entrance {
    member: u64,
    queue: Arc<Queue>,
    applied: Applied,
    truth: Arc<Mutex<Truth>>,
}

impl Entrance {
    fn push(&self, work: Work) {
        self.queue.work.lock().expect("not held over a panic").push_back(work);
        self.queue.has_work.notify_one();
    }
}

impl Apply for Entrance {
    fn applied(&mut self) -> Result<Applied, StorageError> {
        Ok(self.applied.clone())
    }

    fn submit(&mut self, mut entries: Vec<Committed>) -> Result<(), StorageError> {
        self.truth.lock().expect("not held over a panic").note_entries(self.member, &entries);
        entries.iter_mut().for_each(proposals::acknowledge);
        self.push(Work::Entries(entries));
        Ok(())
    }

    fn install(&mut self, snapshot: Received, done: Installed) -> Result<(), StorageError> {
        self.push(Work::Install(snapshot, done));
        Ok(())
    }
}

/// The thread "apply".
pub struct Applying {
    pub applier: Applier,
    pub published: Arc<Published>,
    /// The tenant whose state is checked.
    pub tenant: Option<&'static str>,
    /// The pause before each step.
    pub slowness: Duration,
    pub pace: Rc<Pace>,
    /// When the state was last loaded from files.
    pub loaded_at: Rc<Cell<Duration>>,
    pub truth: Arc<Mutex<Truth>>,
    pub on_fatal: StopProcess,
}

impl Applying {
    /// Starts the thread, and returns Raft's end of its queue.
    pub fn start(self) -> Result<Entrance, StorageError> {
        open_tenants(&self.applier.registry())?;
        let (member, queue) = (self.published.member_id, Arc::<Queue>::default());
        let entrance =
            Entrance { member, queue: queue.clone(), applied: self.applier.applied(), truth: self.truth.clone() };
        tokio::task::spawn_local(self.run(queue));
        Ok(entrance)
    }

    async fn run(self, queue: Arc<Queue>) {
        let Self { mut applier, published, tenant, slowness, pace, loaded_at, truth, on_fatal } = self;
        let registry = applier.registry();
        let mut seen = state_of(tenant, &published, &registry).map_or(1, |checked| checked.keyspace.current_revision());
        loop {
            if !slowness.is_zero() {
                sleep(slowness).await;
            }
            if let Some(end) = pace.state_hangs_until.take() {
                sleep_until(end).await;
            }
            let next = queue.take();
            let worked = match next {
                None => {
                    queue.has_work.notified().await;
                    continue;
                }
                Some(Work::Entries(entries)) => {
                    let mut entries = entries.into();
                    applier
                        .step_at_once(&mut entries)
                        .and_then(|is_done| if is_done { Ok(()) } else { applier.step(entries) })
                }
                Some(Work::Install(received, done)) => {
                    let installed = applier.install(received);
                    loaded_at.set(machine::elapsed());
                    done(installed.clone());
                    installed
                }
            };
            if let Err(error) = worked.and_then(|()| open_tenants(&registry)) {
                return on_fatal(&error.to_string());
            }
            if let Some(checked) = state_of(tenant, &published, &registry) {
                truth.lock().expect("not held over a panic").note_state(&checked, seen);
                seen = checked.keyspace.current_revision();
            }
        }
    }
}

/// Tenants are opened in the background. The truth has to see each step, so here they are opened at once.
fn open_tenants(registry: &Registry) -> Result<(), StorageError> {
    registry.all().iter().try_for_each(|slot| slot.open().map(drop))
}
