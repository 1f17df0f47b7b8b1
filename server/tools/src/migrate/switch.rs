//! [`Switch`], the last step of a migration: it stops the writes of the old store, waits until the new one has all of
//! them, and hands the old one over. An attempt that takes too long is undone and repeated.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use daymark_client::tenant::Departure;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::backlog::WatchedHistory;
use super::replay::Replay;
use super::standing::Side;
use super::tenants::{self, Arrival};
use super::users::Users;
use super::{Clusters, Postponed, REPORT_INTERVAL, START_AGAIN, bookmarks, is_transient};
use crate::source;

/// The switch begins only when the new cluster is at most this far behind.
const LAG_MAX: Duration = Duration::from_millis(500);
/// How long the switch waits for the new cluster to catch up while writes are stopped. After this time, the old cluster
/// takes writes again.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// How long a freeze lasts at the first attempt, and how much longer at each further one.
const HOLD: Duration = Duration::from_secs(3);
/// How much longer the end of the switch may take for each lease, whose TTL it compares.
const PAUSE_OF_LEASE: Duration = Duration::from_millis(1);
/// How much longer it may take for each bookmark.
const PAUSE_OF_BOOKMARK: Duration = Duration::from_millis(10);

/// What the attempts at the switch have in common.
pub(super) struct Switch<'a> {
    pub clusters: &'a Clusters,
    pub old: &'a Side<'a>,
    pub new: &'a Side<'a>,
    pub arrival: Option<&'a Arrival<'a>>,
    /// The revision of the new store.
    pub applied: watch::Receiver<i64>,
    pub users: Users,
    pub history: WatchedHistory,
    /// The [epoch](WatchedHistory::epoch) of the last comparison of all keys, if any.
    pub compared: Option<u64>,
    /// Whether the operator has yet to say `switch`. One order is enough, also if the switch is postponed.
    pub needs_order: bool,
}

/// An old store whose writes are stopped.
struct Stopped {
    since: Instant,
    /// How much longer the rest may take because of its leases and bookmarks.
    extra: Duration,
}

impl Switch<'_> {
    /// Lets `replay` follow the old store until the switch is made. Returns its revision, and how long no store has
    /// taken writes.
    pub async fn run(mut self, replay: &mut Replay) -> anyhow::Result<(i64, Duration)> {
        let mut hold = HOLD;
        let since = loop {
            let (clusters, applied) = (self.clusters, self.applied.clone());
            let stopped = tokio::select! {
                // This branch ends once the old cluster is stopped and its last revision is replayed.
                stopped = self.stop_old(hold) => stopped,
                Err(error) = replay.follow() => Err(error),
                never = clusters.report(applied) => match never {},
            };
            let error = match stopped {
                Ok(stopped) => match self.hand_over(replay, stopped.extra).await {
                    Ok(()) => break stopped.since,
                    Err(error) => error,
                },
                Err(error) => error,
            };
            self.old.fence.release().await.with_context(|| format!("{error:#}"))?;
            if !error.is::<Postponed>() {
                return Err(error.context("not switched"));
            }
            errln!("not switched: {error:#}");
            hold += HOLD;
        };
        let first = match self.new.tenant.as_ref().and_then(|tenant| tenant.fence.as_ref()) {
            Some(arriving) => self.new.fence.open(arriving, false).await,
            None => Ok(0),
        };
        let first =
            first.context("the old store has stopped, but the new tenant may not serve yet: run this command again")?;
        let revision = *self.applied.borrow();
        if first > revision && self.raised(revision).await {
            errln!(
                "its name has used later revisions in the new cluster, so the tenant continues above them; clients list again"
            );
        }
        Ok((revision, since.elapsed()))
    }

    /// Whether the new tenant has lost the history up to `revision`.
    async fn raised(&self, revision: i64) -> bool {
        let listed = self.new.fence.root.tenants().get(self.new.name.unwrap_or_default()).await.ok().flatten();
        listed.and_then(|listed| listed.usage).is_some_and(|usage| usage.compact_revision > revision)
    }

    /// Waits for the operator's order to switch, stops the writes of the old cluster, and waits until the new cluster
    /// has its last revision.
    async fn stop_old(&mut self, hold: Duration) -> anyhow::Result<Stopped> {
        loop {
            match self.try_to_stop_old(hold).await {
                Ok(stopped) => return Ok(stopped),
                Err(error) if is_transient(&error) || error.is::<Postponed>() => errln!("not switched: {error:#}"),
                Err(error) => return Err(error),
            }
            self.old.fence.release().await?;
            sleep(REPORT_INTERVAL).await;
        }
    }

    async fn try_to_stop_old(&mut self, hold: Duration) -> anyhow::Result<Stopped> {
        let Clusters { old, new, .. } = self.clusters;
        self.compare_if_due().await?;
        self.check_copy().await?;
        if self.needs_order {
            errln!("ready: type switch to stop the writes of the old cluster and end the migration");
            if orders().recv().await.is_none() {
                let resume = if self.arrival.is_some() { "--resume" } else { "no --snapshot" };
                errln!("standard input has ended; to switch, start again with --switch and {resume}");
                std::future::pending::<()>().await;
            }
            self.needs_order = false;
            self.check_copy().await?;
            self.compare_if_due().await?;
        }
        tenants::check_none(old).await?;
        self.users.copy(self.clusters).await?;
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let extra = PAUSE_OF_BOOKMARK.saturating_mul(count(bookmarks::prepare(old, new).await?))
            + PAUSE_OF_LEASE.saturating_mul(count(old.lease().list().await?.leases.len()));
        let destination = self.new.as_destination().await?;
        while !self.catches_up(LAG_MAX).await? {}
        let since = Instant::now();
        self.old.fence.stop(&destination, hold + extra).await?;
        ensure!(self.catches_up(PAUSE_MAX).await?, Postponed("the new cluster has not caught up in time"));
        ensure!(self.users.are_current(old).await?, Postponed("users or roles have just changed"));
        self.history.check().await.map_err(with_remedy)?;
        ensure!(self.compared == Some(self.history.epoch()), Postponed("the watch of the old cluster was interrupted"));
        Ok(Stopped { since, extra })
    }

    async fn check_copy(&self) -> anyhow::Result<()> {
        match self.arrival.zip(self.new.tenant.as_ref()) {
            Some((arrival, copy)) => arrival.check(copy).await,
            None => Ok(()),
        }
    }

    /// Copies what has no revisions, and makes the stop of the old store final.
    async fn hand_over(&mut self, replay: &mut Replay, extra: Duration) -> anyhow::Result<()> {
        let Clusters { old, new, .. } = self.clusters;
        timeout(PAUSE_MAX + extra, replay.finish()).await.context("the new cluster does not answer")??;
        timeout(2 * PAUSE_MAX + extra, bookmarks::finish(old, new))
            .await
            .context("the bookmarks were not copied in time: run this command again without --snapshot")??;
        let version = match self.arrival.zip(self.new.tenant.as_ref()) {
            Some((arrival, copy)) => arrival.copy_settings(copy).await?,
            None => 0,
        };
        let revision = *self.applied.borrow();
        let Some(part) = &self.clusters.part else { return self.old.fence.hand_over(revision, version, None).await };
        tenants::check_splittable(old).await?;
        let (name, destination_epoch) =
            (self.new.name.unwrap_or_default().to_owned(), self.new.as_destination().await?.epoch);
        let departure = Departure { prefix: part.prefix.clone(), name, revision, destination_epoch, unix_seconds: 0 };
        self.old.fence.hand_over(revision, version, Some(departure)).await
    }

    /// Catches up and compares all keys, unless that was done since the watch last broke.
    async fn compare_if_due(&mut self) -> anyhow::Result<()> {
        // First, because a watch that is behind may not have noticed its break yet.
        while !self.catches_up(LAG_MAX).await? {}
        if self.compared == Some(self.history.epoch()) {
            return Ok(());
        }
        let (epoch, revision) = (self.history.epoch(), *self.applied.borrow());
        self.history.check().await.map_err(with_remedy)?;
        self.clusters.compare(revision).await.map_err(with_remedy)?;
        self.compared = Some(epoch);
        Ok(())
    }

    /// Whether the new cluster gets the current revision of the old one within `limit`.
    async fn catches_up(&mut self, limit: Duration) -> anyhow::Result<bool> {
        let revision = source::header(&self.clusters.old).await?.revision;
        Ok(timeout(limit, self.applied.wait_for(|applied| *applied >= revision)).await.is_ok())
    }
}

/// Adds the remedy to the error of a comparison, unless it is a call that has failed.
fn with_remedy(error: anyhow::Error) -> anyhow::Error {
    if error.is::<daymark_client::ClientError>() { error } else { error.context(START_AGAIN) }
}

/// Yields for each line "switch" on standard input.
fn orders() -> mpsc::UnboundedReceiver<()> {
    let (sender, orders) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        let mut lines = std::io::stdin().lines().map_while(Result::ok);
        lines.find(|line| line.trim() == "switch").map(|_| sender.send(()))
    });
    orders
}
