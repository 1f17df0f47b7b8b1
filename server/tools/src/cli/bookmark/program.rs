//! Runs the program of `daymark bookmark watch NAME -- PROGRAM`.
//!
//! The program gets the events of a revision on its standard input, and the first of them also in the variables of
//! `etcdctl watch`. A script that was written for etcdctl reads only those. So if the program names them, or has not read
//! its input, it runs again for each further event.

use std::env;
use std::ffi::OsString;
use std::fs::{self, File, FileTimes};
use std::io::Seek;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use std::slice;
use std::time::UNIX_EPOCH;

use anyhow::{Context, bail, ensure};
use daymark_api::mvccpb::Event;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{Signal, set_parent_process_death_signal};
use tokio::signal::unix::{SignalKind, signal};

use super::events_text;
use crate::cli::data::go_strings::quote;
use crate::cli::output::Form;

/// Linux starts no program with a variable of 128 KiB. This leaves room for its name.
const VARIABLE_BYTES_MAX: usize = (128 << 10) - 32;
/// The variables that differ between the events of a revision.
const EVENT_VARIABLES: [&str; 3] = ["ETCD_WATCH_KEY", "ETCD_WATCH_VALUE", "ETCD_WATCH_EVENT_TYPE"];
/// A larger file is not taken for a script.
const SCRIPT_BYTES_MAX: u64 = 1 << 20;

/// A program that handles events.
pub(super) struct Program<'a> {
    /// Its name and its arguments. Not empty.
    pub words: &'a [OsString],
    pub form: Form,
    /// Whether it runs once for each event, even if it reads its input.
    pub per_event: bool,
}

impl Program<'_> {
    /// Fails unless the program has exited with 0 for all `events`. `are_listed` says that they stand for existing keys.
    pub(super) async fn handle(&self, events: &[Event], are_listed: bool) -> anyhow::Result<()> {
        let (first, rest) = events.split_at(events.len().min(1));
        let per_event = self.per_event || (!rest.is_empty() && EVENT_VARIABLES.iter().any(|it| self.mentions(it)));
        let has_read = self.run(if per_event { first } else { events }, are_listed).await?;
        if per_event || !has_read {
            for event in rest {
                self.run(slice::from_ref(event), are_listed).await?;
            }
        }
        Ok(())
    }

    /// Runs the program once, and returns whether it has read from its standard input.
    async fn run(&self, events: &[Event], are_listed: bool) -> anyhow::Result<bool> {
        let name = self.words[0].display();
        let mut exits = signal(SignalKind::child())?;
        // A pipe would end early if this process died, and the program would take a part of the revision for all of it.
        let mut input = File::from(memfd_create("events", MemfdFlags::CLOEXEC)?);
        input.write_all_at(&events_text(self.form, events)?, 0)?;
        input.set_times(FileTimes::new().set_accessed(UNIX_EPOCH))?;
        let mut command = Command::new(&self.words[0]);
        command.args(&self.words[1..]).stdin(input.try_clone()?).env("DAYMARK_WATCH_LISTED", are_listed.to_string());
        let omitted = set_variables(&mut command, events.first().context("there is no event")?);
        if let Some(variable) = omitted.filter(|variable| self.mentions(variable)) {
            bail!("an event is too large for {variable}, which {name} uses; read it from the standard input instead");
        }
        // SAFETY: the closure makes one system call, and neither allocates nor locks.
        unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::TERM))?)) };
        let mut child = KillOnDrop(command.spawn().with_context(|| format!("cannot run {name}"))?);
        let status = loop {
            if let Some(status) = child.0.try_wait()? {
                break status;
            }
            exits.recv().await;
        };
        ensure!(status.success(), "{name} failed ({status})");
        // A program that opens /dev/stdin has an offset of its own, and changes only the time.
        let has_read = input.stream_position()? > 0 || input.metadata()?.accessed()? != UNIX_EPOCH;
        if let Some(variable) = omitted.filter(|_| !has_read) {
            let problem = format!("an event is too large for {variable}, and {name} has not read its standard input");
            ensure!(!self.per_event, problem);
            errln!("Warning: {problem}");
        }
        Ok(has_read)
    }

    /// Whether an argument, or a script that one of the words names, also through `PATH`, contains the name of `variable`. A program that
    /// does not use it, such as one that only reloads a service, must not fail for a large value.
    fn mentions(&self, variable: &str) -> bool {
        let has_variable = |file: &Path| {
            fs::metadata(file).is_ok_and(|it| it.is_file() && it.len() <= SCRIPT_BYTES_MAX)
                && fs::read(file).is_ok_and(|text| String::from_utf8_lossy(&text).contains(variable))
        };
        let directories = env::var_os("PATH").unwrap_or_default();
        self.words.iter().any(|word| {
            let found =
                env::split_paths(&directories).map(|directory| directory.join(word)).find(|file| file.is_file());
            word.to_string_lossy().contains(variable)
                || has_variable(Path::new(word))
                || found.is_some_and(|file| has_variable(&file))
        })
    }
}

/// Sets the variables that `etcdctl watch` sets. Returns the name of one that is too large, and was left out.
fn set_variables(command: &mut Command, event: &Event) -> Option<&'static str> {
    let pair = event.kv.clone().unwrap_or_default();
    command.env("ETCD_WATCH_REVISION", pair.mod_revision.to_string());
    command.env("ETCD_WATCH_EVENT_TYPE", quote(event.r#type().as_str_name().as_bytes()));
    let mut omitted = None;
    for (variable, bytes) in [("ETCD_WATCH_KEY", pair.key), ("ETCD_WATCH_VALUE", pair.value)] {
        let text = quote(&bytes);
        if text.len() <= VARIABLE_BYTES_MAX {
            command.env(variable, text);
        } else {
            command.env_remove(variable);
            omitted = Some(variable);
        }
    }
    omitted
}

/// Ends the program when the command times out.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
    }
}
