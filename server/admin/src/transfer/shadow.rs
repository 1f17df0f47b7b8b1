//! [`Shadow`], a copy that follows its source and is compared with it, but never takes its place.
//!
//! A shadow sends the source nothing that enters its Raft log, except for the login that a password needs. etcd also
//! logs the calls that list alarms, users and roles, so a shadow reads alarms from `Status`, and leaves users to the
//! migration that may follow it.
//!
//! A lease that expires in the copy takes a revision there, after which the copy is useless. So a shadow that is
//! stopped *pauses* a copy with leases: it hands it over to nowhere, and such a store keeps its leases. The next shadow
//! or migration of the same source takes it back.

use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use daymark_client::KeyRange;
use daymark_client::tenant::{Fence, FenceAction};
use daymark_client::watch::{Update, WatchOptions};
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::compare::{Comparison, Page};
use super::copier::Ends;
use super::site::Site;
use super::{Event, POLL_INTERVAL, REPORT_INTERVAL, machine};
use crate::cluster::probe;
use crate::{Context, Error, ErrorKind, Result, source};

/// A comparison names at most this many of the keys that differ.
const NAMED_KEYS_MAX: usize = 10;
/// How long a member may take to respond while the shadow ends.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How much a shadow reads from its source.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Shadow {
    /// The time between the end of a comparison and the start of the next.
    pub compare_interval: Duration,
    /// The most bytes that a comparison reads in a second.
    pub compare_rate: NonZeroU64,
}

impl Shadow {
    /// A shadow with these limits.
    pub fn new(compare_interval: Duration, compare_rate: NonZeroU64) -> Self {
        Self { compare_interval, compare_rate }
    }
}

/// How a shadow has ended. Its comparisons were reported as events.
#[derive(Debug)]
#[non_exhaustive]
pub struct ShadowEnd {
    /// Why it has ended, unless the caller has stopped it.
    pub failure: Option<Error>,
    /// The members behind the source's endpoints.
    pub source: Vec<Footprint>,
    /// The members behind the target's endpoints.
    pub target: Vec<Footprint>,
}

/// What one member uses. A figure is missing if the member has not reported it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Footprint {
    /// Where it was asked.
    pub endpoint: String,
    /// The size of its keys and their history.
    pub data_bytes: Option<u64>,
    /// The size of its database on disk, without the write-ahead log.
    pub file_bytes: Option<u64>,
    /// The resident memory of its process.
    pub memory_bytes: Option<u64>,
}

/// The repeated comparisons of a shadow.
pub(super) struct Audit {
    interval: Duration,
    rate: NonZeroU64,
    /// When the last comparison ended. `None` if the next one is due at once.
    ended_at: Option<Instant>,
    /// The comparison that is under way, and the number of keys that differ so far.
    running: Option<(Comparison, usize)>,
}

impl Audit {
    pub fn new(shadow: Shadow, has_compared: bool) -> Self {
        let ended_at = has_compared.then(Instant::now);
        Self { interval: shadow.compare_interval, rate: shadow.compare_rate, ended_at, running: None }
    }

    /// Works for a few seconds, so that the driver keeps observing both stores. The copy is at the revision `applied`.
    pub async fn advance(&mut self, ends: &Ends, applied: &watch::Receiver<i64>) -> Result<()> {
        let until = Instant::now() + REPORT_INTERVAL;
        let revision = check_not_ahead(&ends.old, &ends.new).await?;
        while Instant::now() < until {
            let is_due = match &self.running {
                Some((comparison, _)) => comparison.next_page_at() < until,
                None => self.ended_at.is_none_or(|at| at.elapsed() >= self.interval),
            };
            // A source that the copy has to catch up with gets no further load, and may have compacted its revision.
            let position = *applied.borrow();
            if is_due && position >= revision {
                self.compare_page(ends, position).await?;
            } else {
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Compares all keys once more, as soon as the copy has caught up.
    pub async fn conclude(&mut self, ends: &Ends, mut applied: watch::Receiver<i64>) -> Result<()> {
        let revision = check_not_ahead(&ends.old, &ends.new).await?;
        let _ = applied.wait_for(|applied| *applied >= revision).await;
        self.running = None;
        loop {
            let position = *applied.borrow();
            self.compare_page(ends, position).await?;
            if self.running.is_none() {
                return Ok(());
            }
        }
    }

    /// Each page is compared at the copy's current `revision`, so that a slow comparison outlasts compactions.
    async fn compare_page(&mut self, ends: &Ends, revision: i64) -> Result<()> {
        let rate = Some(self.rate);
        let (comparison, differences) = self.running.get_or_insert_with(|| (Comparison::new(KeyRange::All, rate), 0));
        let Page { differing, remaining } = comparison.next_page(&ends.old.store, &ends.new.store, revision).await?;
        for key in differing {
            *differences += 1;
            if *differences <= NAMED_KEYS_MAX {
                ends.progress.report(Event::KeyDiffers { key, revision });
            }
        }
        if remaining.is_none() {
            let keys = comparison.keys;
            ends.progress.report(match *differences {
                0 => Event::Compared { keys, revision },
                differences => Event::ComparedUnequal { keys, differences, revision },
            });
            self.running = None;
            self.ended_at = Some(Instant::now());
        }
        Ok(())
    }
}

/// Returns the revision of the source. The replay would notice a write to the copy only at the source's next one.
async fn check_not_ahead(old: &Site, new: &Site) -> Result<i64> {
    let copy = source::header(&new.store).await.context("the new cluster")?.revision;
    let original = revision(old).await?;
    require!(copy <= original, Diverged, "the new cluster is at revision {copy}, and the old one only at {original}");
    Ok(original)
}

/// The current revision of the source.
pub(super) async fn revision(old: &Site) -> Result<i64> {
    Ok(source::header(&old.store).await.context("the old cluster")?.revision)
}

/// Fails unless the copy is known to have reached the revision `original` of the source.
pub(super) async fn check_current(new: &Site, original: Result<i64>) -> Result<()> {
    let original = original?;
    let copy = source::header(&new.store).await.context("the new cluster")?.revision;
    require!(copy >= original, Unavailable, "the copy has only reached revision {copy} of {original}");
    Ok(())
}

/// Adds to a divergence the first change of the copy after the replayed revision `applied`, if there is one.
pub(super) async fn with_stray_change(error: Error, new: &Site, applied: i64) -> Error {
    let first_key = async {
        if error.kind() != ErrorKind::Diverged || source::header(&new.store).await.ok()?.revision <= applied {
            return None;
        }
        let options = WatchOptions { start_revision: applied + 1, ..WatchOptions::default() };
        let mut watcher = new.store.watch().start(KeyRange::All, options).await.ok()?;
        let Update::Events(events) = watcher.next().await.ok()?? else { return None };
        Some(events.into_iter().next()?.kv?.key)
    };
    let Ok(Some(key)) = timeout(RESPONSE_TIMEOUT, first_key).await else { return error };
    error.context(format!("the key {} has changed in the copy at revision {}", key.escape_ascii(), applied + 1))
}

/// Pauses the copy if it has leases. Returns whether it has any.
pub(super) async fn pause(old: &Site, new: &Site) -> Result<bool> {
    if new.store.lease().list().await.context("the new cluster")?.leases.is_empty() {
        return Ok(false);
    }
    let copy = new.observe().await.context("the new cluster")?;
    let source = old.observe().await.context("the old cluster")?;
    let Some((copy, source)) = copy.zip(source) else { fail!(NotFound, "the tenant was deleted or renamed") };
    // After another command's cutover, the copy is the store that serves.
    machine::check_not_stopped(&source)?;
    let tenants = new.root.tenants();
    let fence = source.pause_of_shadow();
    let frozen = tenants.fence(copy.request(FenceAction::Freeze, fence.clone())).await.context("the new cluster")?;
    let handover = copy.request(FenceAction::HandOver, Fence { revision: frozen.revision, ..fence });
    tenants.fence(handover).await.context("the new cluster")?;
    Ok(true)
}

/// Asks each endpoint of `site` what its member uses.
pub(super) async fn footprints(site: &Site) -> Vec<Footprint> {
    let connection = site.connection(RESPONSE_TIMEOUT);
    let reports = join_all(connection.endpoints().iter().map(|endpoint| probe::report(&connection, endpoint))).await;
    let footprints = reports.into_iter().map(|report| {
        let status = report.in_tenant.as_ref().or(report.status.as_ref());
        Footprint {
            endpoint: report.endpoint.clone(),
            data_bytes: status.map(|status| status.db_size_in_use.unsigned_abs()),
            file_bytes: report.facts.file_bytes,
            memory_bytes: report.facts.resident_bytes,
        }
    });
    footprints.collect()
}
