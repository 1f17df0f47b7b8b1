//! Tells what `daymark undo` would do or has done, and with which command to go on.

use anyhow::ensure;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use daymark_core::text;
use daymark_diagnostics::health::finding::count;
use daymark_undo::{Beginning, Fate, Phase, Plan, Revisions, Step, Undo};
use serde_json::json;

use super::UndoArgs;
use crate::cli::data::past::STOP;
use crate::cli::data::printer::{self, Format};
use crate::cli::data::session::Session;
use crate::cli::data::values;

/// Without `--full`, so many keys of each kind are shown, each with so many lines.
const KEYS_MAX: usize = 20;
const LINES_MAX: usize = 12;

/// The kinds of steps: the name in JSON, and the words before and after the write.
const KINDS: [[&str; 3]; 14] = [
    ["restore", "would come back", "came back"],
    ["revert", "would get the earlier value", "got the earlier value"],
    ["delete", "would be deleted", "got deleted"],
    ["not_written", "", "not written yet"],
    ["changed_later", "changed afterwards, would be left", "changed afterwards, left"],
    ["lease_ended", "with a lease that has ended, would be left", "with a lease that has ended, left"],
    ["too_large", "", "too large for a guarded write, left"],
    ["forbidden", "", "not permitted: the lease has keys of others, left"],
    [
        "lost_lease",
        "overwritten after a lease that has ended, would be left",
        "overwritten after a lease that has ended, left",
    ],
    ["same", "already as before", "already as before"],
    [
        "created_and_deleted",
        "both created and deleted in that time, would stay deleted",
        "both created and deleted in that time, left deleted",
    ],
    ["terminating", "already being deleted before, would be left", "already being deleted before, left"],
    ["deleted_again", "", "restored, but DELETED AGAIN by Kubernetes"],
    [
        "unreadable",
        "that the API server may be unable to read, would be left",
        "that the API server may be unable to read, left",
    ],
];

pub struct Report<'a> {
    pub flags: &'a UndoArgs,
    pub session: &'a Session,
    pub undo: &'a Undo<'a>,
}

impl Report<'_> {
    fn steps(&self) -> impl Iterator<Item = &Step> {
        self.undo.steps()
    }

    /// After `--apply`: fails unless the whole job is done.
    pub fn outcome(&self) -> anyhow::Result<()> {
        let lost = self.steps().filter(|step| step.fate == Fate::DeletedAgain).count();
        ensure!(lost == 0, "{lost} of the objects were deleted again. {}. {STOP}", self.force_advice());
        let left = self.undo.left().count();
        ensure!(left == 0, "not all keys are back: {left} are left as they are, see above");
        ensure!(self.undo.has_any_key_back(), "nothing was restored");
        Ok(())
    }

    /// For `--check`: prints the keys that are missing, replaced or not undone, and fails if there are any.
    pub fn check(&self) -> anyhow::Result<()> {
        let expected = self.undo.expected().count();
        ensure!(expected > 0, "there is nothing to check. {}", self.nothing_found());
        let missing: Vec<_> = self.undo.missing().collect();
        for step in self.undo.expected().filter(|step| step.is_replaced().is_none()) {
            errln!("Warning: {} is encrypted and has changed, so it may be a new object.", text::name(&step.key));
        }
        let printed = if self.session.printer.format == Format::Json {
            self.print_json(json!({ "checked": expected, "missing": encoded(missing.iter().copied()) }))
        } else {
            let mut page = format!("{} checked, {} missing.\n", count(expected as u64, "key"), missing.len());
            page.extend(missing.iter().map(|step| format!("  {}\n", text::name(&step.key))));
            printer::write((page + &self.earlier_advice()).as_bytes())
        };
        ensure!(missing.is_empty(), "not all keys are back. {}", self.force_advice());
        printed
    }

    fn force_advice(&self) -> String {
        format!(
            "To restore one, undo that key alone with --revision {} --force. On a range, --force also discards the \
             later changes of all other keys, so review it without --apply first",
            self.chosen().join(" --revision ")
        )
    }

    /// The place of `step` in [`KINDS`].
    fn kind(&self, step: &Step) -> usize {
        match step.fate {
            Fate::Due if self.flags.apply => 3,
            Fate::Due | Fate::Written(_) if step.before.is_none() => 2,
            Fate::Due | Fate::Written(_) => usize::from(step.now.is_some()),
            Fate::ChangedLater(_) => 4,
            Fate::LeaseEnded if step.now.is_none() => 5,
            Fate::TooLarge => 6,
            Fate::Forbidden => 7,
            Fate::LeaseEnded => 8,
            Fate::Same => 9,
            Fate::Transient => 10,
            Fate::Terminating => 11,
            Fate::DeletedAgain => 12,
            Fate::Unreadable => 13,
        }
    }

    /// The values of `--revision` for some revisions of each store.
    fn revisions(&self, of: impl Fn(&Plan<'_>) -> Revisions) -> Vec<String> {
        let value = |plan: &Plan<'_>| {
            let revisions = Some(of(plan)).filter(|revisions| revisions.first().is_some())?;
            let name = self.part_name(plan).map(|name| format!("{name}="));
            Some(format!("{}{revisions}", name.unwrap_or_default()))
        };
        self.undo.plans().iter().filter_map(value).collect()
    }

    /// The name of the plan's store, unless that is simply the one that the user has named.
    fn part_name<'a>(&self, plan: &Plan<'a>) -> Option<&'a str> {
        plan.timeline
            .store
            .session
            .tenant()
            .filter(|name| self.undo.plans().len() > 1 || Some(*name) != self.session.tenant())
    }

    fn chosen(&self) -> Vec<String> {
        self.revisions(|plan| plan.chosen.clone())
    }

    fn written(&self) -> Vec<String> {
        let revision = |step: &Step| if let Fate::Written(at @ 1..) = step.fate { Some(at..=at) } else { None };
        self.revisions(|plan| Revisions::of(plan.steps.iter().filter_map(revision).collect()))
    }

    pub async fn print(&self) -> anyhow::Result<()> {
        let mut kinds: [Vec<&Step>; KINDS.len()] = Default::default();
        self.steps().for_each(|step| kinds[self.kind(step)].push(step));
        if self.session.printer.format == Format::Json {
            let mut json = json!({
                "applied": self.flags.apply, "revisions": self.chosen().join(" "), "written": self.written().join(" "),
            });
            for ([name, ..], steps) in KINDS.iter().zip(&kinds) {
                json[name] = encoded(steps.iter().copied());
            }
            json["same"] = encoded(self.steps().filter(|step| matches!(step.fate, Fate::Same | Fate::Transient)));
            if self.steps().any(|step| step.fate == Fate::Due && step.revives()) {
                errln!("{STOP}.");
            }
            return self.print_json(json);
        }
        let mut page = String::new();
        for plan in self.undo.plans() {
            page += &self.heading(plan).await;
        }
        if self.steps().next().is_none() {
            page += &format!("{}.\n", self.nothing_found());
        }
        for ([name, future, past], steps) in KINDS.iter().zip(&kinds).filter(|(_, steps)| !steps.is_empty()) {
            let words = if self.flags.apply { past } else { future };
            let shown = if *name == "same" {
                0
            } else if self.flags.full {
                usize::MAX
            } else {
                KEYS_MAX
            };
            page += &format!("\n{} {words}{}\n", count(steps.len() as u64, "key"), if shown > 0 { ":" } else { "." });
            page.extend(steps.iter().take(shown).map(|step| self.lines(step)));
            if (1..steps.len()).contains(&shown) {
                page += &format!("  and {} more; --full shows them\n", steps.len() - shown);
            }
        }
        printer::write((page + &self.advice() + &self.earlier_advice()).as_bytes())
    }

    fn nothing_found(&self) -> &'static str {
        if self.flags.namespace.is_some() {
            "No object of this Namespace has changed there, provided that KEY is the API server's whole --etcd-prefix, \
             such as /registry/"
        } else if self.flags.keys.is_range() {
            "No key of this range has changed there"
        } else {
            "This key has not changed there. For all keys that begin with it, give --prefix"
        }
    }

    async fn heading(&self, plan: &Plan<'_>) -> String {
        let part = self.part_name(plan).map(|name| format!(" in {name}")).unwrap_or_default();
        let Some(first) = plan.chosen.first() else { return format!("Nothing has changed{part} in that time.\n") };
        let ends = [first, plan.chosen.last()];
        // The times are only for the reader.
        let when = match plan.timeline.times(&ends).await.as_deref() {
            Ok([Some(first), Some(last)]) if first == last => format!(", of {first}"),
            Ok([Some(first), Some(last)]) => format!(", from {first} to {last}"),
            _ => String::new(),
        };
        let noun = if ends[0] == ends[1] { "revision" } else { "revisions" };
        let mut heading = format!("Undo of {noun} {}{part}{when}.\n", plan.chosen);
        for deletion in plan.deletions.iter().filter(|it| it.beginning != Beginning::ByTime) {
            heading += &format!(
                "{} and its objects return to revision {}, the last known state before its deletion.\n",
                text::name(deletion.container.key()),
                deletion.revisions.start() - 1
            );
        }
        heading
    }

    /// The key, and before a write also how its value would change.
    fn lines(&self, step: &Step) -> String {
        let (mut line, secrets) = (format!("  {}", text::name(&step.key)), self.flags.show_secrets);
        if let Fate::ChangedLater(at @ 1..) = step.fate {
            line += &format!(", in revision {at}");
        }
        let signed = |sign, value| values::lines(value, secrets).iter().map(|line| format!("{sign} {line}")).collect();
        let mut lines: Vec<String> = match (&step.now, &step.before) {
            _ if self.flags.apply || step.fate == Fate::LeaseEnded => Vec::new(),
            (Some(now), Some(before)) => values::difference(&now.value, &before.value, secrets),
            (None, Some(before)) => signed('+', &before.value),
            (Some(now), None) => signed('-', &now.value),
            (None, None) => Vec::new(),
        };
        if !self.flags.full && lines.len() > LINES_MAX {
            lines.splice(LINES_MAX.., ["  ...".to_owned()]);
        }
        line + "\n" + &values::styled(lines).lines().map(|line| format!("  {line}\n")).collect::<String>()
    }

    fn deleted_before(&self) -> impl Iterator<Item = &(bytes::Bytes, i64)> {
        self.undo.plans().iter().flat_map(|plan| &plan.deleted_before)
    }

    fn print_json(&self, mut json: serde_json::Value) -> anyhow::Result<()> {
        json["deleted_before"] = self.deleted_before().map(|(key, _)| BASE64_STANDARD.encode(key)).collect();
        if self.deleted_before().next().is_some() {
            errln!("{}", self.earlier_advice().trim());
        }
        self.session.printer.print_json(json)
    }

    /// Names the objects that were deleted just before their container, and the command that includes them.
    fn earlier_advice(&self) -> String {
        let number = self.deleted_before().count();
        if number == 0 {
            return String::new();
        }
        let shown = if self.flags.full { number } else { number.min(KEYS_MAX) };
        let objects = count(number as u64, "object");
        let mut advice = format!("\nNOT INCLUDED: {objects} deleted just before the Namespace or definition:\n");
        advice.extend(
            self.deleted_before().take(shown).map(|(key, at)| format!("  {}, in revision {at}\n", text::name(key))),
        );
        if shown < number {
            advice += &format!("  and {} more; --full shows them\n", number - shown);
        }
        // Once the rest is back, controllers change it, and another undo of it would fail.
        let is_pending = self.steps().any(|step| step.fate == Fate::Due && step.is_missing());
        let revisions = self.revisions(|plan| {
            let earlier = Revisions::of(plan.deleted_before.iter().map(|(_, at)| *at..=*at).collect());
            if is_pending { earlier.with(&plan.chosen) } else { earlier }
        });
        advice + "`kubectl delete -f` deletes in that order. To include them, run:\n" + &self.applying(&revisions)
    }

    /// A command that names its cluster and revisions, so it means the same wherever and whenever it runs.
    fn command(&self, revisions: &[String], selection: &str, switches: &str) -> String {
        let connection = self.session.flags().words();
        let flags = format!("--revision {}{selection}{connection}{switches} --apply", revisions.join(" --revision "));
        format!("  daymark undo {}\n", self.flags.keys.words(&flags))
    }

    /// The command that undoes `revisions` with the other flags of this one.
    fn applying(&self, revisions: &[String]) -> String {
        let UndoArgs { namespace, force, past, ignore_controllers, allow_unreadable, .. } = self.flags;
        let namespace = namespace.as_ref().map(|name| format!(" --namespace {}", text::shell_word(name)));
        let switches = [
            force.then_some(" --force"),
            ignore_controllers.then_some(" --ignore-controllers"),
            allow_unreadable.then_some(" --allow-unreadable"),
        ];
        let selection = namespace.unwrap_or_default() + &past.words();
        self.command(revisions, &selection, &String::from_iter(switches.into_iter().flatten()))
    }

    /// What to do next.
    fn advice(&self) -> String {
        let UndoArgs { force, apply, past, .. } = self.flags;
        let mut advice = String::new();
        if !force && self.steps().any(|step| matches!(step.fate, Fate::ChangedLater(_))) {
            advice += "\nWith --force, the keys that were changed afterwards lose those changes, too.\n";
        }
        let is_encrypted =
            |step: &Step| step.before.as_ref().is_some_and(|it| Phase::of(&it.value) == Phase::Encrypted);
        let revived =
            || self.steps().filter(|step| matches!(step.fate, Fate::Due | Fate::Written(_)) && step.revives());
        if revived().any(is_encrypted) {
            advice += "\nEncrypted objects need their key in the API server's configuration. Their owners and \
                       deletionTimestamp cannot be checked.\n";
        }
        if !apply && self.steps().any(|step| step.fate == Fate::Due) {
            advice.extend(revived().next().map(|_| format!("\n{STOP}.\n")));
            let access = if past.is_given() { " with the same flags for access to the backup" } else { "" };
            advice += &format!("\nNothing was written. To do this, run{access}:\n");
            advice += &self.applying(&self.chosen());
        }
        if *apply && revived().next().is_some() {
            advice += "\nStart kube-controller-manager, or restart it if it was running. A minute later, repeat this \
                       command with --check in place of --apply.\n";
        }
        if !self.written().is_empty() {
            advice += &format!("\nTo take this back:\n{}", self.command(&self.written(), "", ""));
        }
        if self.steps().any(|step| step.fate == Fate::Written(0)) {
            advice +=
                "An answer was lost, so revisions that have only deleted keys may be missing: see `daymark history`.\n";
        }
        advice
    }
}

fn encoded<'a>(steps: impl Iterator<Item = &'a Step>) -> serde_json::Value {
    steps.map(|step| BASE64_STANDARD.encode(&step.key)).collect()
}
