//! [`Undo`]: the order of the checks and the writes, and what counts as success.

use daymark_admin::{Context, Progress, Result};

use crate::controllers::{self, Revived};
use crate::event::Event;
use crate::plan::{Fate, Options, Plan, Step};
use crate::stores::Store;
use crate::timeline::Timeline;
use crate::{apply, earlier, readable};

/// A planned undo in all stores of a range.
pub struct Undo<'a> {
    stores: &'a [Store],
    options: &'a Options,
    plans: Vec<Plan<'a>>,
    progress: Progress<Event>,
}

/// An undo that has passed its checks.
#[must_use]
pub struct Prepared<'u, 'a>(&'u mut Undo<'a>);

impl<'a> Undo<'a> {
    /// Finds what has to be written. The `timelines` come from [`Options::timelines`].
    pub async fn plan(stores: &'a [Store], timelines: &'a [Timeline<'a>], options: &'a Options) -> Result<Self> {
        let progress = stores.first().map(|store| store.session.progress.clone()).unwrap_or_default();
        let mut plans = options.plan(timelines).await?;
        Box::pin(earlier::find(&mut plans)).await?;
        Ok(Self { stores, options, plans, progress })
    }

    /// The dry run: marks the objects that would be refused, and reports all warnings.
    pub async fn preview(&mut self) -> Result<()> {
        Box::pin(self.review(true)).await
    }

    /// Checks all stores before the first one is written.
    pub async fn prepare(&mut self) -> Result<Prepared<'_, 'a>> {
        Box::pin(self.review(false)).await?;
        if !self.options.ignores_controllers {
            controllers::wait_for_stop(self.stores, &self.plans, &self.progress).await?;
        }
        Ok(Prepared(self))
    }

    async fn review(&mut self, is_dry_run: bool) -> Result<()> {
        if !self.options.allows_unreadable {
            readable::refuse_retired(self.stores, &mut self.plans, &self.progress).await?;
        }
        for plan in &self.plans {
            match apply::check_room(&plan.timeline.store.session, &plan.steps).await {
                Err(error) if is_dry_run => self.progress.report(Event::NoRoom(error)),
                room => room?,
            }
        }
        Revived::of(&self.plans).warn_of_orphans(self.stores, &self.plans, &self.progress).await
    }

    /// One plan for each store.
    pub fn plans(&self) -> &[Plan<'a>] {
        &self.plans
    }

    /// The steps in all stores.
    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        self.plans.iter().flat_map(|plan| &plan.steps)
    }

    /// After the write: the keys that should be back, and are not.
    pub fn left(&self) -> impl Iterator<Item = &Step> {
        let is_left = |step: &&Step| match step.fate {
            // A kubelet that repeats an Event creates it again, under the same name.
            Fate::ChangedLater(_) | Fate::LeaseEnded if step.is_of("events") => false,
            Fate::ChangedLater(_)
            | Fate::TooLarge
            | Fate::Forbidden
            | Fate::Terminating
            | Fate::DeletedAgain
            | Fate::Unreadable => true,
            Fate::LeaseEnded => step.now.is_some(),
            Fate::Due | Fate::Written(_) | Fate::Same | Fate::Transient => false,
        };
        self.steps().filter(is_left)
    }

    /// Whether any selected key is as it was before, which includes one that did not exist then.
    pub fn has_any_key_back(&self) -> bool {
        self.steps().any(|step| matches!(step.fate, Fate::Written(_) | Fate::Same | Fate::Transient))
    }

    /// The keys that an earlier undo with the same options should have brought back.
    pub fn expected(&self) -> impl Iterator<Item = &Step> {
        self.steps().filter(|step| !matches!(step.fate, Fate::LeaseEnded | Fate::Terminating | Fate::Transient))
    }

    /// Those of them that are missing, replaced or not undone.
    pub fn missing(&self) -> impl Iterator<Item = &Step> {
        let is_lost = |step: &&Step| {
            // A selection without an end also has what controllers have written since the undo.
            let is_not_undone = step.fate == Fate::Due && (!step.is_object() || self.options.choice.has_end());
            step.is_missing() || is_not_undone || (step.is_replaced() == Some(true) && !step.is_of("events"))
        };
        self.expected().filter(is_lost)
    }
}

impl Prepared<'_, '_> {
    /// Writes the keys. Afterwards, and also after a failure, each step has its [`Fate`]; see [`Undo::left`].
    pub async fn write(self) -> Result<()> {
        let Undo { plans, options, progress, .. } = self.0;
        for plan in &mut *plans {
            Box::pin(apply::run(&plan.timeline.store.session, &mut plan.steps, options.is_forced)).await?;
        }
        controllers::observe(plans, progress).await.context("it is unknown whether the objects have stayed")
    }
}
