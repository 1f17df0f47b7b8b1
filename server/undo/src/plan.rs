//! Finds what an undo has to write. It reads the changes of the range from the first chosen revision until now,
//! and from further back if a deletion of Kubernetes began earlier. `log` says which of them to take back. For each such
//! key, it then reads the state before the first one, and the present state.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use daymark_admin::source::granted_ttls;
use daymark_admin::{Context, Remedy, Result};
use daymark_api::mvccpb::KeyValue;
use daymark_core::text;

use crate::changes;
use crate::choice::{self, Choice, Revisions};
use crate::event::Event;
use crate::log::{Beginning, Deletion, Log, Trace};
use crate::objects::{self, Container, Phase, Relations};
use crate::stores::Store;
use crate::timeline::{Backups, Timeline};
use crate::times::{Moment, Second};

/// The undo in one store.
pub struct Plan<'a> {
    pub timeline: &'a Timeline<'a>,
    /// The revisions that select these steps again, whenever the command is repeated.
    pub chosen: Revisions,
    pub deletions: Vec<Deletion>,
    /// In the order of the keys.
    pub steps: Vec<Step>,
    /// The objects that stay deleted because they went just before their container, each with that revision.
    pub deleted_before: Vec<(Bytes, i64)>,
}

/// What is to become of one key.
pub struct Step {
    pub key: Bytes,
    /// The key before the first chosen change, and as it was last seen; `None` if it did not exist.
    pub before: Option<KeyValue>,
    pub now: Option<KeyValue>,
    pub fate: Fate,
}

/// Whether a key is written, or why not.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It is to be written.
    Due,
    /// It was written in this revision. That is 0 if an answer was lost and the revision is not known.
    Written(i64),
    /// It is as it was before.
    Same,
    /// Somebody has changed it afterwards, in this revision; 0 if that is not known.
    ChangedLater(i64),
    /// It had a lease, which has ended.
    LeaseEnded,
    /// With its guard, it exceeds the largest request.
    TooLarge,
    /// Its lease has keys that the user may not write.
    Forbidden,
    /// The chosen revisions have both created and deleted it, so it stays away.
    Transient,
    /// Its earliest known state has a `deletionTimestamp`.
    Terminating,
    /// It was written, and Kubernetes has deleted it again.
    DeletedAgain,
    /// The API server may be unable to read its earlier value.
    Unreadable,
}

impl Step {
    /// Whether the key holds an object of Kubernetes.
    pub fn is_object(&self) -> bool {
        self.before.iter().chain(&self.now).any(|pair| objects::is_object(&pair.value))
    }

    /// Whether it holds one of this built-in resource, such as `pods`.
    pub fn is_of(&self, resource: &str) -> bool {
        objects::is_of_resource(&self.key, resource) && self.is_object()
    }

    /// Whether the key existed before, and is now gone or being deleted.
    pub fn is_missing(&self) -> bool {
        self.before.is_some() && self.now.as_ref().is_none_or(is_terminating)
    }

    /// Whether another object has taken the name of the earlier one. `None` if encryption hides that.
    pub fn is_replaced(&self) -> Option<bool> {
        let (Some(before), Some(now)) = (&self.before, &self.now) else { return Some(false) };
        match [before, now].map(|pair| Relations::of(&self.key, &pair.value)) {
            [Some(before), Some(now)] => Some(before.uid != now.uid),
            _ if before.create_revision == now.create_revision => Some(false),
            // An undo would have created it with the earlier value.
            _ if now.version == 1 => Some(before.value != now.value),
            _ => (!self.is_object()).then_some(false),
        }
    }

    /// Whether the step brings a deleted object of Kubernetes back.
    pub fn revives(&self) -> bool {
        self.is_missing() && self.is_object()
    }

    /// Whether the key had a lease before.
    pub fn has_lease(&self) -> bool {
        self.before.as_ref().is_some_and(|pair| pair.lease != 0)
    }

    /// Whether the key has the value and the lease that it had before.
    pub fn is_back(&self) -> bool {
        let content = |pair: &Option<KeyValue>| pair.as_ref().map(|pair| (pair.value.clone(), pair.lease));
        content(&self.before) == content(&self.now)
    }
}

fn is_terminating(pair: &KeyValue) -> bool {
    Phase::of(&pair.value) == Phase::Terminating
}

/// What the user has asked for.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Options {
    pub choice: Choice,
    /// Only this Namespace and its objects. With an empty choice, its last deletion is undone.
    pub namespace: Option<Container>,
    /// Also revert keys that have been changed again.
    pub is_forced: bool,
    /// Write even while kube-controller-manager runs.
    pub ignores_controllers: bool,
    /// Write objects even if their encoding is no longer in use.
    pub allows_unreadable: bool,
}

/// What a search of one store's history has found.
struct Findings {
    log: Log,
    deletions: Vec<Deletion>,
    traces: Vec<Trace>,
    /// The state of each traced key before its first change that is taken back.
    before: BTreeMap<Bytes, KeyValue>,
}

impl Options {
    /// Opens the history of those `stores` that have keys of the range.
    pub async fn timelines<'a>(&self, stores: &'a [Store], backups: Option<&'a Backups>) -> Result<Vec<Timeline<'a>>> {
        let mut affected: Vec<_> = stores.iter().filter(|store| store.meets_range()).collect();
        affected.sort_by_key(|store| self.namespace.as_ref().is_some_and(|namespace| !store.owns(&namespace.key())));
        self.choice.check(&affected, stores.first().map_or("", Store::name))?;
        let mut timelines = Vec::new();
        for store in affected {
            timelines.push(Timeline::open(store, backups).await?);
        }
        Ok(timelines)
    }

    /// Plans the undo in each store. The first one has the Namespaces, whose deletions extend to the others.
    pub(crate) async fn plan<'a>(&self, timelines: &'a [Timeline<'a>]) -> Result<Vec<Plan<'a>>> {
        let mut plans = Vec::new();
        for timeline in timelines {
            let plan = Box::pin(self.plan_store(timeline, plans.first())).await;
            plans.push(match timelines {
                [_] => plan?,
                _ => plan.with_context(|| format!("in {}", timeline.store.name()))?,
            });
        }
        Ok(plans)
    }

    async fn plan_store<'a>(&self, timeline: &'a Timeline<'a>, home: Option<&Plan<'a>>) -> Result<Plan<'a>> {
        let chosen = self.choice.revisions(timeline, home.map(|home| home.timeline), self.namespace.is_some()).await?;
        let mut inherited = Vec::new();
        for (home, deletion) in home.iter().flat_map(|home| home.deletions.iter().map(|it| (home.timeline, it))) {
            let found = translate(deletion, home, timeline).await?;
            if found.is_none() && chosen.as_ref().and_then(Revisions::first).is_none() {
                let error = timeline.beginning().await?.context("the revisions of the deletion are unknown here");
                let remedy = error.remedy().filter(|it| *it == Remedy::ReadBackup).unwrap_or(Remedy::NamePartRevisions);
                return Err(error.with_remedy(remedy));
            }
            inherited.extend(found);
        }
        let findings = self.search(timeline, chosen.as_ref(), &inherited).await?;
        let Findings { log, deletions, .. } = &findings;
        if chosen.is_none() && deletions.is_empty() {
            let key = self.namespace.as_ref().map(Container::key).unwrap_or_default();
            let error = timeline.beginning().await?.context(format!("no deletion of {} was found", text::name(key)));
            return Err(error.context("neither a time nor a revision is given"));
        }
        for Deletion { container, beginning, .. } in deletions {
            let name = text::name(container.key());
            if findings.before.get(&container.key()).is_some_and(is_terminating)
                || (*beginning == Beginning::Unknown && chosen.is_none())
            {
                let context = format!("{name} was already being deleted when the known history begins");
                return Err(timeline.beginning().await?.context(context));
            }
            if matches!(beginning, Beginning::Guessed | Beginning::Unknown) {
                timeline.report(Event::UncertainBeginning(container.key()));
            }
        }
        let of_deletions = Revisions::of(deletions.iter().map(|it| it.revisions.clone()).collect());
        let chosen = chosen.unwrap_or_else(|| of_deletions.clone());
        for gap in &log.gaps {
            let is_undone = of_deletions.has(*gap.start()) || chosen.covers(gap);
            if !is_undone && chosen.meets(gap.clone()) {
                return Err(choice::partial_gap(gap));
            }
            timeline.report(Event::Gap { revisions: gap.clone(), is_undone });
        }
        let kept = Vec::from_iter(findings.traces.iter().filter(|trace| log.keeps_update(trace, &chosen)));
        if let Some(example) = kept.first() {
            timeline.report(Event::UpdatesKept { objects: kept.len(), example: example.key.clone() });
        }
        let steps = self.steps(timeline, findings.traces, findings.before).await?;
        Ok(Plan { timeline, chosen, deletions: findings.deletions, steps, deleted_before: Vec::new() })
    }

    /// Reads more and more history, until it has the beginning of each deletion that is taken back. Without `chosen`,
    /// that is the last one of the Namespace.
    async fn search(
        &self,
        timeline: &Timeline<'_>,
        chosen: Option<&Revisions>,
        inherited: &[Deletion],
    ) -> Result<Findings> {
        let first = inherited.iter().map(|it| *it.revisions.start()).chain(chosen.and_then(Revisions::first)).min();
        let base = match first {
            Some(first) => timeline.known_until(first - 1)?,
            None if chosen.is_some() => Some(timeline.now),
            None => Some(timeline.oldest()),
        };
        let Some(mut base) = base else { return Err(timeline.beginning().await?) };
        let store = timeline.store;
        let is_wanted =
            |key: &[u8]| store.has(key) && self.namespace.as_ref().is_none_or(|namespace| namespace.has(key));
        loop {
            let mut log = Log::default();
            let mut reader = timeline.reader(base + 1..=timeline.now, &is_wanted);
            while let Some(batch) = reader.next().await? {
                log.add(batch);
            }
            let mut deletions = self.deletions(timeline, &log, chosen).await?;
            deletions.extend_from_slice(inherited);
            let traces = log.traces(chosen.unwrap_or(&Revisions::default()), &deletions);
            let reads: Vec<_> = traces.iter().map(|trace| (trace.key.clone(), trace.first - 1)).collect();
            let before = timeline.read(&reads).await?;
            let is_incomplete = (chosen.is_none() && deletions.is_empty())
                || deletions.iter().any(|it| it.beginning == Beginning::Unknown)
                || traces.iter().any(|it| it.may_begin_earlier && before.get(&it.key).is_some_and(is_terminating));
            match if is_incomplete { timeline.step_back(base)? } else { None } {
                Some(earlier) => base = earlier,
                None => return Ok(Findings { log, deletions, traces, before }),
            }
        }
    }

    /// The deletions in `log` that are taken back.
    async fn deletions(&self, timeline: &Timeline<'_>, log: &Log, chosen: Option<&Revisions>) -> Result<Vec<Deletion>> {
        let Some(namespace) = &self.namespace else {
            return Ok(chosen.map(|chosen| log.deletions_in(chosen, timeline.now)).unwrap_or_default());
        };
        // The log shows whether the Namespace is encrypted or terminating, except before its first change.
        let first = log.first_deleting_revision(&namespace.key()).map(|revision| (namespace.key(), revision - 1));
        let before = timeline.read(first.as_slice()).await?.pop_first().map(|(_, pair)| Phase::of(&pair.value));
        let mut all = log.deletions_of(namespace, before, timeline.now);
        match chosen {
            Some(chosen) => all.retain(|it| match it.beginning {
                Beginning::Unknown => chosen.meets(0..=*it.revisions.end()),
                _ => chosen.meets(it.revisions.clone()),
            }),
            None => {
                if let [.., earlier, _] = &all[..] {
                    timeline.report(Event::AlsoDeleted(*earlier.revisions.end()));
                }
                all = Vec::from_iter(all.pop());
            }
        }
        Ok(all)
    }

    async fn steps(
        &self,
        timeline: &Timeline<'_>,
        traces: Vec<Trace>,
        mut before: BTreeMap<Bytes, KeyValue>,
    ) -> Result<Vec<Step>> {
        let session = &timeline.store.session;
        let present =
            changes::read_all(session, &traces.iter().map(|it| (it.key.clone(), 0)).collect::<Vec<_>>()).await?;
        let step = |(trace, now): (Trace, Option<KeyValue>)| {
            let mod_revision = now.as_ref().map_or(0, |pair| pair.mod_revision);
            let later = if mod_revision == trace.mod_revision { trace.foreign } else { Some(mod_revision) };
            let step = Step { before: before.remove(&trace.key), key: trace.key, now, fate: Fate::Due };
            let fate = if step.is_back() {
                let fate = if step.before.is_none() && trace.was_deleted { Fate::Transient } else { Fate::Same };
                return Step { fate, now: None, before: None, ..step };
            } else if step.before.as_ref().is_some_and(is_terminating) {
                Fate::Terminating
            } else {
                later.filter(|_| !self.is_forced).map_or(Fate::Due, Fate::ChangedLater)
            };
            Step { fate, ..step }
        };
        let mut steps: Vec<_> = traces.into_iter().zip(present).map(step).collect();
        let lease_of = |step: &Step| step.before.as_ref().map(|pair| pair.lease).filter(|id| *id != 0);
        let ttls = granted_ttls(&session.client, steps.iter().filter_map(lease_of).collect()).await?;
        let ended: BTreeSet<_> = ttls.into_iter().filter(|(_, ttl)| *ttl == 0).map(|(id, _)| id).collect();
        for step in steps.iter_mut().filter(|step| lease_of(step).is_some_and(|id| ended.contains(&id))) {
            step.fate = Fate::LeaseEnded;
        }
        Ok(steps)
    }
}

/// The revisions of `part` during a deletion that was found in `home`. Only times relate the two.
async fn translate(deletion: &Deletion, home: &Timeline<'_>, part: &Timeline<'_>) -> Result<Option<Deletion>> {
    let (first, last) = deletion.revisions.clone().into_inner();
    let bounds = home.time_bounds(first).await?;
    let begun = bounds.map(|(earliest, _)| Second(earliest.0 - 1));
    let is_in_gap = home.known_until(first)? != Some(first);
    let base = match begun {
        // The nightly backups of two cells do not run at the same moment.
        _ if is_in_gap => part.recorded_near(begun)?,
        None => None,
        Some(second) => match choice::moment(part, Some(home), second).await? {
            Moment::At(revision) => Some(revision),
            moment => match (choice::recorded_at(part, Some(home), second, &moment)?, bounds) {
                (Some(revisions), _) => Some(*revisions.start()),
                // The deletion began between two runs of the home's backup, and so did the backup of the part.
                (None, Some((earliest, Some(latest)))) if earliest < latest && part.recorded_at(latest)?.is_some() => {
                    part.report(Event::LateBackup(part.store.name().to_owned()));
                    Some(part.known_from(1)?)
                }
                (None, _) => None,
            },
        },
    };
    let end = match home.time_bounds(last).await?.and_then(|(_, latest)| latest).filter(|_| last < home.now) {
        None => part.now,
        // The clocks of the cells may differ a little.
        Some(Second(secs)) => match choice::moment(part, Some(home), Second(secs + 1)).await? {
            Moment::At(revision) => revision,
            moment => choice::recorded_at(part, Some(home), Second(secs + 1), &moment)?
                .map_or(part.now, |revisions| *revisions.end()),
        },
    };
    let container = deletion.container.clone();
    Ok(base.map(|base| Deletion { container, revisions: base + 1..=end.min(part.now), beginning: Beginning::ByTime }))
}
