//! The background tasks of a net thread, which is a thread that serves client connections. Each net thread has one
//! [`Frontend`], which checks and answers the thread's requests. The tasks are methods of that type.
//!
//! [`Frontend::run`] proposes the thread's writes to Raft, in batches. A separate thread applies the committed entries
//! and leaves the results in the net thread's [`Mailbox`]. `run` empties the mailbox: it passes replies to the waiting
//! callers, wakes reads that wait for the applied index, and sends events to watchers. [`Frontend::check_streams`] ends
//! the streams that require a leader when this member has none.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use daymark_core::limits::{self, NET_TICK};
use daymark_state::published::fence::FenceState;
use daymark_state::published::mailbox::Mailbox;
use daymark_state::watch::gauges::WatchGauges;
use daymark_state::watch::{WatchTurn, catch_up, moving, tenant};
use futures_util::FutureExt;
use tokio::time::Instant;

use super::Frontend;
use super::leaderless::LeaderlessChecks;

impl Frontend {
    /// Proposes batches of writes and handles everything that arrives in the mailbox. Also starts three tasks: they
    /// track the leader, fail writes that have timed out, and report the thread's load. Must be spawned once on the net
    /// thread. Never returns.
    pub async fn run(self: Rc<Self>) {
        let mailbox = self.mailbox().clone();
        let batcher = &self.proposer.batcher;
        // These are tasks of their own, because the loop below wakes several times for each batch.
        tokio::task::spawn_local(self.clone().follow_raft());
        tokio::task::spawn_local(self.clone().tick());
        tokio::task::spawn_local(self.clone().answer_about_load());
        let mail = async {
            loop {
                if mailbox.wait().now_or_never().is_some() {
                    // The mailbox was woken again since the last round. Let other tasks run first.
                    daymark_core::threads::yield_turn().await;
                } else {
                    mailbox.wait().await;
                }
                while let Some(replies) = mailbox.pop_replies() {
                    batcher.handle_replies(replies);
                }
                self.reader.wake_applied();
                self.serve_watchers();
            }
        };
        tokio::join!(batcher.run(), mail);
    }

    /// Tells the writes and reads that wait about each change of Raft's status. Never returns.
    async fn follow_raft(self: Rc<Self>) {
        let mut changed = self.shared.raft.status_changed();
        loop {
            self.proposer.follow_raft();
            self.reader.wake_applied();
            // This cannot fail, because the sender lives as long as this member.
            let _ = changed.changed().await;
        }
    }

    /// For the front end of a tenant, in place of [`Frontend::run`]: sends its events to its watchers. It has ticks only
    /// until they have all of them, so that thousands of quiet tenants cost nothing. Never returns.
    pub async fn run_for_tenant(self: Rc<Self>) {
        let (mailbox, mut tick, mut is_ticking) = (self.mailbox(), pin!(tokio::time::sleep(NET_TICK)), false);
        loop {
            if mailbox.wait().now_or_never().is_some() {
                daymark_core::threads::yield_turn().await;
            } else {
                tokio::select! {
                    biased;
                    () = mailbox.wait() => {}
                    () = self.leaderless.notified() => self.engine.borrow_mut().cut_leaderless(),
                    () = &mut tick, if is_ticking => {}
                }
            }
            if is_ticking && tick.is_elapsed() {
                self.tick_for_tenant();
                is_ticking = false;
                if tenant::is_settled(&self.engine.borrow()) {
                    continue;
                }
            }
            self.serve_watchers();
            if !std::mem::replace(&mut is_ticking, true) {
                tick.as_mut().reset(Instant::now() + NET_TICK);
            }
        }
    }

    /// For the front end of a tenant. Besides its own task, call this about once a second: events that no watcher wants
    /// do not wake that task.
    pub fn tick_for_tenant(&self) {
        let Some(tenancy) = &self.shared.published.tenant else { return };
        self.engine.borrow_mut().on_tick();
        self.serve_watchers();
        let mut engine = self.engine.borrow_mut();
        tenant::forget_recent(&mut engine, &self.shared.published.tenant_events);
        let stats = engine.stats();
        tenancy.set_watchers(self.thread, stats.watchers, stats.behind);
        if !tenant::is_settled(&engine) {
            self.mailbox().wake();
        }
    }

    /// Fails writes that have timed out, and serves watchers even if nothing has woken the thread. Never returns.
    async fn tick(self: Rc<Self>) {
        let (batcher, activity) = (&self.proposer.batcher, &self.shared.published.activity);
        loop {
            activity.pause(NET_TICK).await;
            if batcher.has_commands() || catch_up::needs_ticks(&self.engine.borrow()) {
                activity.note();
            }
            let now = Instant::now();
            batcher.expire(now);
            batcher.set_distance(self.shared.raft.commit_distance());
            batcher.set_syncs(self.shared.published.diagnosis.log_syncs());
            self.recorder.tick(now);
            self.engine.borrow_mut().on_tick();
            self.serve_watchers();
        }
    }

    /// Ends streams that require a leader when there has been none for three election timeouts, and regularly copies
    /// this thread's watch statistics to `gauges`. Never returns.
    pub async fn check_streams(self: Rc<Self>, gauges: Arc<WatchGauges>) {
        let (mut checks, activity) = (LeaderlessChecks::default(), &self.shared.published.activity);
        loop {
            activity.pause(limits::STREAM_CHECK_INTERVAL).await;
            // Events that no watcher wants do not wake this thread, and must not count as pending.
            self.serve_watchers();
            gauges.store(&self.engine.borrow().stats());
            let (mut has_leader, election) = (self.reader.has_leader(), self.shared.settings.election);
            // A leader without a quorum sends heartbeats by turns, so it would seem to be back again and again.
            if checks.doubts_leader(self.shared.published.applied_index()) && has_leader {
                let confirmed = tokio::time::timeout(election, self.shared.raft.read_barrier()).await;
                has_leader = matches!(confirmed, Ok(Ok(_)));
                checks.record_wait(if confirmed.is_err() { election } else { Duration::ZERO });
            }
            if !has_leader {
                // The checks count time, so they have to keep their interval.
                activity.note();
            }
            if checks.record(has_leader, election) {
                self.end_leaderless();
            }
        }
    }

    /// Ends the streams whose clients have set etcd's "require leader" option, with `Error::NoLeader`.
    pub fn end_leaderless(&self) {
        self.leaderless.notify_waiters();
        self.engine.borrow_mut().cut_leaderless();
    }

    fn mailbox(&self) -> &Arc<Mailbox> {
        &self.shared.published.mailboxes[self.thread]
    }

    fn serve_watchers(&self) {
        serve_watchers(self.mailbox(), &mut *self.engine.borrow_mut(), limits::TURN_TIME_MAX);
        let version = self.shared.published.fence.version();
        if self.fence_seen.replace(version) != version || self.mailbox().last_allowed().is_some() {
            self.follow_fence();
        }
    }

    /// Tells watchers the last revision of a store that moves, and ends its streams once it has gone or was split.
    #[cold]
    fn follow_fence(&self) {
        let (state, mut engine) = (self.shared.published.fence.state(), self.engine.borrow_mut());
        let is_split = self.mailbox().last_allowed().is_some();
        if is_split || matches!(state, FenceState::Frozen | FenceState::Moved) {
            moving::send_last_progress(&mut engine);
        }
        if is_split {
            self.mailbox().end_stop();
        }
        if is_split || state == FenceState::Moved {
            moving::end_streams(&mut engine);
            self.moved.notify_waiters();
        }
    }
}

/// Delivers applied batches to watchers, and then lets the watch engine serve the watchers that are behind. After
/// `time_max`, the remaining batches wait until other tasks have run. Otherwise, apply could keep this function busy
/// for any length of time.
fn serve_watchers(mailbox: &Mailbox, watch: &mut impl WatchTurn, time_max: Duration) {
    let mut begun = None;
    while let Some(batch) = mailbox.pop_applied() {
        watch.handle_applied(batch);
        // Mostly there is only one batch. Then the clock is not read.
        if mailbox.has_applied() && begun.get_or_insert_with(Instant::now).elapsed() >= time_max {
            mailbox.wake();
            break;
        }
    }
    watch.turn();
}

#[cfg(test)]
mod tests {
    use super::*;
    use daymark_state::published::mailbox::AppliedBatch;

    #[derive(Default)]
    struct CountingWatch {
        batches: usize,
        turns: usize,
    }

    impl WatchTurn for CountingWatch {
        fn handle_applied(&mut self, _: Arc<AppliedBatch>) {
            self.batches += 1;
        }

        fn turn(&mut self) {
            self.turns += 1;
        }

        fn on_tick(&mut self) {}
    }

    #[test]
    fn watchers_with_long_backlogs_share_the_thread() {
        let (mailbox, mut watch) = (Mailbox::new(1 << 10), CountingWatch::default());
        mailbox.set_wants_events(true);
        for first_revision in 2..12 {
            let batch = AppliedBatch {
                first_revision,
                last_revision: first_revision,
                events: Vec::new(),
                bytes: 1,
                share: None,
            };
            mailbox.push_applied(&Arc::new(batch));
        }
        let is_woken = || mailbox.wait().now_or_never().is_some();
        assert!(!is_woken());
        serve_watchers(&mailbox, &mut watch, Duration::ZERO);
        assert_eq!((watch.batches, watch.turns, is_woken()), (1, 1, true));
        serve_watchers(&mailbox, &mut watch, Duration::MAX);
        assert_eq!((watch.batches, watch.turns, is_woken()), (10, 2, false));
    }
}
