//! Finds the objects that were deleted just before their Namespace or their definition.
//!
//! `kubectl delete -f DIR` deletes `deployment.yaml` before `namespace.yaml`. The history does not say whether one
//! command has made both deletes, or whether the first was intended. So an undo names these objects, and leaves them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use daymark_admin::Result;

use crate::event::Event;
use crate::log::{Deletion, Log};
use crate::objects::{self, Phase, Relations};
use crate::plan::Plan;
use crate::timeline::Timeline;
use crate::times::{Moment, Second};
use crate::{changes, choice};

/// How far the search goes back. This also covers a `helm uninstall --wait`, whose default timeout it is.
const WINDOW_SECS: i64 = 300;
/// The same for revisions without a time, such as those of etcd.
const WINDOW_REVISIONS: i64 = 10_000;

/// Sets [`Plan::deleted_before`].
pub async fn find(plans: &mut [Plan<'_>]) -> Result<()> {
    let mut found = Vec::new();
    for (index, plan) in plans.iter().enumerate().filter(|(_, plan)| !plan.deletions.is_empty()) {
        let objects = match search(plan, &plans[0], true).await {
            // The undo itself may not need the backup.
            Err(error) if !error.is_retryable() => {
                plan.timeline.report(Event::EarlierUnknown(error));
                search(plan, &plans[0], false).await?
            }
            objects => objects?,
        };
        found.extend(objects.into_iter().map(|object| (index, object)));
    }
    let uids: BTreeSet<_> = found.iter().filter_map(|(_, it)| Some(it.relations.as_ref()?.uid.clone())).collect();
    for (index, Deleted { key, revision, relations }) in found {
        // A controller replaces its Pods all the time.
        let has_left_owner = |it: Relations| it.owners.iter().any(|owner| !uids.contains(&owner.uid));
        if !(objects::is_of_resource(&key, "pods") && relations.is_some_and(has_left_owner)) {
            plans[index].deleted_before.push((key, revision));
        }
    }
    Ok(())
}

struct Deleted {
    key: Bytes,
    revision: i64,
    relations: Option<Relations>,
}

async fn search(plan: &Plan<'_>, home: &Plan<'_>, reads_backups: bool) -> Result<Vec<Deleted>> {
    let timeline = plan.timeline;
    let mut windows = Vec::new();
    for deletion in &plan.deletions {
        let base = window_base(deletion, timeline, home, reads_backups).await?;
        windows.push((&deletion.container, base, timeline.now.min(deletion.revisions.start() - 1)));
    }
    let wanted = windows.iter().map(|(_, base, _)| *base).fold(timeline.now, i64::min);
    let last = windows.iter().map(|(.., last)| *last).fold(0, i64::max);
    let base = if reads_backups { timeline.known_from(wanted)? } else { wanted.max(timeline.oldest()) };
    if reads_backups && wanted < base && base == timeline.known_from(1)? {
        timeline.report(Event::EarlierUnknown(timeline.beginning().await?));
    }
    let store = timeline.store;
    let is_wanted = |key: &[u8]| store.has(key) && windows.iter().any(|(container, ..)| container.has(key));
    let mut log = Log::default();
    let mut reader = timeline.reader(base + 1..=last, &is_wanted);
    while let Some(batch) = reader.next().await? {
        log.add(batch);
    }
    let mut deleted = BTreeMap::new();
    for (container, base, last) in &windows {
        // What went with an earlier Namespace of this name does not belong to this one.
        let own = container.key();
        let base = log
            .deletions_of(container, None, *last)
            .iter()
            .map(|it| *it.revisions.end())
            .filter(|end| end <= last)
            .fold(*base, i64::max);
        deleted.extend(log.deleted_until(*last).filter(|(key, at)| *at > base && container.has(key) && **key != own));
    }
    deleted.retain(|key, _| plan.steps.binary_search_by(|step| step.key.cmp(key)).is_err());
    let before = timeline.read(&Vec::from_iter(deleted.iter().map(|(key, at)| (Bytes::clone(key), at - 1)))).await?;
    let now = changes::read_all(&store.session, &Vec::from_iter(before.keys().map(|key| (key.clone(), 0)))).await?;
    let mut objects = Vec::new();
    for ((key, before), now) in before.into_iter().zip(now) {
        // Events end with their leases.
        if before.lease == 0 && now.is_none_or(|now| Phase::of(&now.value) == Phase::Terminating) {
            objects.push(Deleted { revision: deleted[&key], relations: Relations::of(&key, &before.value), key });
        }
    }
    Ok(objects)
}

/// The last revision of `timeline` before the window that ends with `deletion`.
async fn window_base(
    deletion: &Deletion,
    timeline: &Timeline<'_>,
    home: &Plan<'_>,
    reads_backups: bool,
) -> Result<i64> {
    let by_count = (deletion.revisions.start() - WINDOW_REVISIONS).max(1);
    // A part knows a deletion only from its home.
    let in_home = home.deletions.iter().find(|it| it.container == deletion.container);
    let (clock, first) = in_home.map_or((timeline, deletion), |it| (home.timeline, it));
    let [Some(begun)] = clock.times(&[*first.revisions.start()]).await?[..] else { return Ok(by_count) };
    let second = Second(begun.0 - WINDOW_SECS);
    let moment = choice::moment(timeline, Some(home.timeline), second).await?;
    if let Moment::At(revision) = moment {
        return Ok(revision);
    }
    if reads_backups && let Some(revisions) = choice::recorded_at(timeline, Some(home.timeline), second, &moment)? {
        return Ok(*revisions.start());
    }
    Ok(if matches!(moment, Moment::Compacted(_)) { 1 } else { by_count })
}
