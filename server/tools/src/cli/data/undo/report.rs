//! Tells what `daymark undo` would do or has done, and with which command to go on.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use daymark_core::text;
use daymark_diagnostics::health::finding::count;
use serde_json::json;

use super::UndoArgs;
use super::choice::Revisions;
use super::plan::{Fate, Step};
use crate::cli::data::printer::{self, Format};
use crate::cli::data::session::Session;
use crate::cli::data::values;
use crate::times;

/// Without `--full`, so many keys of each kind are shown, each with so many lines.
const KEYS_MAX: usize = 20;
const LINES_MAX: usize = 12;

/// The kinds of steps: the name in JSON, and the words before and after the write.
const KINDS: [[&str; 3]; 10] = [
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
];

pub struct Report<'a> {
    pub flags: &'a UndoArgs,
    pub session: &'a Session,
    pub chosen: &'a Revisions,
    pub steps: &'a [Step],
}

impl Report<'_> {
    /// The number of keys that the user has to decide about.
    pub fn left_for_user(&self) -> usize {
        let is_left = |step: &&Step| match step.fate {
            Fate::ChangedLater(_) | Fate::TooLarge | Fate::Forbidden => true,
            Fate::LeaseEnded => step.now.is_some(),
            Fate::Due | Fate::Written(_) | Fate::Same => false,
        };
        self.steps.iter().filter(is_left).count()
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
        }
    }

    fn written(&self) -> Revisions {
        let revision = |step: &Step| if let Fate::Written(at @ 1..) = step.fate { Some(at..=at) } else { None };
        Revisions::of(self.steps.iter().filter_map(revision).collect())
    }

    pub async fn print(&self) -> anyhow::Result<()> {
        let mut kinds: [Vec<&Step>; KINDS.len()] = Default::default();
        self.steps.iter().for_each(|step| kinds[self.kind(step)].push(step));
        if self.session.printer.format == Format::Json {
            let mut json = json!({
                "applied": self.flags.apply, "revisions": self.chosen.to_string(), "written": self.written().to_string(),
            });
            for ([name, ..], steps) in KINDS.iter().zip(&kinds) {
                json[name] = steps.iter().map(|step| BASE64_STANDARD.encode(&step.key)).collect();
            }
            return self.session.printer.print_json(json);
        }
        let mut page = self.heading().await;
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
        printer::write((page + &self.advice()).as_bytes())
    }

    async fn heading(&self) -> String {
        let Some(first) = self.chosen.first() else { return "Nothing has changed in that time.\n".into() };
        let ends = [first, self.chosen.last()];
        // The times are only for the reader.
        let when = match self.session.in_time(times::of(&self.session.client, &ends)).await.as_deref() {
            Ok([Some(first), Some(last)]) if first == last => format!(", of {first}"),
            Ok([Some(first), Some(last)]) => format!(", from {first} to {last}"),
            _ => String::new(),
        };
        let noun = if ends[0] == ends[1] { "revision" } else { "revisions" };
        let nothing = if self.steps.is_empty() { " No key of this range has changed there." } else { "" };
        format!("Undo of {noun} {}{when}.{nothing}\n", self.chosen)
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

    /// The next command. It names revisions, so it means the same whenever it is run.
    fn advice(&self) -> String {
        let UndoArgs { keys, namespace, force, apply, past, .. } = self.flags;
        let flag = |name: &str, value: Option<&str>| value.map(|it| format!(" --{name} {}", text::shell_word(it)));
        let tenant = flag("tenant", self.session.tenant()).unwrap_or_default();
        let command = |flags: String| format!("  daymark undo {}\n", keys.words(&format!("{flags}{tenant} --apply")));
        let mut advice = String::new();
        if !force && self.steps.iter().any(|step| matches!(step.fate, Fate::ChangedLater(_))) {
            advice += "\nWith --force, the keys that were changed afterwards lose those changes, too.\n";
        }
        if !apply && self.steps.iter().any(|step| step.fate == Fate::Due) {
            let more = [flag("namespace", namespace.as_deref()), Some(past.words()), force.then(|| " --force".into())];
            let more: String = more.into_iter().flatten().collect();
            let access = if past.is_given() { "the connection and the access to the backup" } else { "the connection" };
            advice += &format!("\nNothing was written. To do this, run with the same flags for {access}:\n");
            advice += &command(format!("--revision {}{more}", self.chosen));
        }
        if self.written().first().is_some() {
            advice += &format!("\nTo take this back:\n{}", command(format!("--revision {}", self.written())));
        }
        if self.steps.iter().any(|step| step.fate == Fate::Written(0)) {
            advice +=
                "An answer was lost, so revisions that have only deleted keys may be missing: see `daymark history`.\n";
        }
        advice
    }
}
