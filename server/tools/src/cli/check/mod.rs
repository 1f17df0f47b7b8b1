//! `daymark check`: a dry run of a member's start. It takes the flags of a member, prints the resulting settings, and
//! says whether the member would start.
//!
//! The module `settings` lists the effective value of each setting and where that value comes from. It also lists the
//! settings that are ignored. The module `machine` checks certificates, directories, ports and peers.

mod machine;
mod settings;

use std::process::ExitCode;

use clap::{Args, Parser};
use daymark_member::config::flags::{self, ParseError, Parsed};
use daymark_member::config::{self, Config};
use serde::Serialize;

use super::output::{self, Form, paragraph};
use machine::{Check, Inspection, Outcome};
use settings::{Ignored, Setting, without_passwords};

#[derive(Args)]
pub struct CheckArgs {
    #[command(flatten)]
    options: Options,
    /// The flags of the member, or --config-file FILE. ETCD_ variables count as they do for a member.
    #[arg(value_name = "FLAGS", trailing_var_arg = true, allow_hyphen_values = true)]
    flags: Vec<String>,
}

#[derive(Parser)]
#[command(args_override_self = true)]
struct Options {
    /// Output format.
    #[arg(short, long, value_enum)]
    write_out: Option<Form>,
    /// The member runs now: its ports and its data directory may be in use.
    #[arg(long)]
    for_restart: bool,
}

/// The result of the command. Its fields are those of the JSON output.
#[derive(Default, Serialize)]
struct DryRun {
    ok: bool,
    settings: Vec<Setting>,
    ignored: Vec<Ignored>,
    checks: Vec<Check>,
}

impl CheckArgs {
    /// Runs `daymark check` and prints the result. The exit code is 1 if any check has failed.
    pub fn run(&self) -> anyhow::Result<ExitCode> {
        // The options of this command may also stand between the flags of the member.
        let (mut own, mut flags, mut rest) = (vec!["daymark check"], Vec::new(), self.flags.iter());
        while let Some(argument) = rest.next() {
            match argument.as_str() {
                "-w" | "--write-out" => own.extend([argument].into_iter().chain(rest.next()).map(String::as_str)),
                text if text == "--for-restart" || text.starts_with("--write-out=") => own.push(text),
                _ => flags.push(argument.clone()),
            }
        }
        let late = Options::try_parse_from(own).unwrap_or_else(|error| error.exit());
        let mut dry_run = DryRun::default();
        if let Err(text) = dry_run.inspect(flags, self.options.for_restart || late.for_restart) {
            dry_run.checks.push(Check { outcome: Outcome::Failed, subject: "settings", text });
        }
        dry_run.checks.iter_mut().for_each(|check| check.text = without_passwords(&check.text));
        dry_run.settings.iter_mut().for_each(|setting| setting.value = without_passwords(&setting.value));
        dry_run.ok = dry_run.checks.iter().all(|check| check.outcome != Outcome::Failed);
        let form = late.write_out.or(self.options.write_out).unwrap_or(Form::Simple);
        form.print(&dry_run.text(), &serde_json::to_value(&dry_run)?)?;
        Ok(output::exit_code(dry_run.ok))
    }
}

impl DryRun {
    /// Goes through the steps of a member's start and records the results. Returns an error if the settings are
    /// invalid.
    fn inspect(&mut self, flags: Vec<String>, for_restart: bool) -> Result<(), String> {
        let given = match flags::parse(flags) {
            Ok(Parsed::Start(given)) => given,
            Ok(Parsed::Help | Parsed::Version) => return Err("with --help or --version, no member starts".into()),
            Err(ParseError::Flag(message)) => return Err(message),
            // The message does not quote the argument, which may be part of a password.
            Err(ParseError::Positional(_)) => {
                return Err("an argument is not a valid flag; flags have the form --name=value".into());
            }
        };
        let (flags, variables): (Vec<_>, Vec<_>) = (given.names().collect(), std::env::vars_os().collect());
        let (given, mut warnings) = config::gather(given, variables.iter().cloned()).map_err(hide_password_of_file)?;
        self.ignored = settings::ignored(&given, &flags, &variables);
        let (config, more) = Config::from_given(&given)?;
        self.settings = settings::effective(&given, &flags, &config);
        warnings.extend(more);
        // `self.ignored` already has what these warnings say.
        warnings.retain(|text| !text.starts_with("flags and environment are ignored") && !text.starts_with("flag --"));
        self.checks.extend(warnings.into_iter().map(|text| Check {
            outcome: Outcome::Warning,
            subject: "settings",
            text,
        }));
        let inspection = Inspection::run(&config, for_restart);
        for name in ["initial-cluster", "initial-cluster-state", "initial-cluster-token"] {
            if inspection.is_initialized && given.has(name) {
                let why = "it counts at the first start only, and the data directory holds a member".into();
                self.ignored.push(Ignored { name: format!("--{name}"), why });
            }
        }
        self.checks.extend(inspection.checks);
        Ok(())
    }

    fn text(&self) -> String {
        let mut text = String::new();
        if !self.settings.is_empty() {
            // The value comes last, because some are long.
            let row = |setting: &Setting| [setting.name.to_owned(), setting.source.to_owned(), setting.value.clone()];
            let mut rows: Vec<_> = self.settings.iter().map(row).collect();
            // The settings that the operator has given come last, next to the results of the checks.
            rows.sort_by_key(|[_, source, _]| source != "default");
            rows.insert(0, ["SETTING", "SOURCE", "VALUE"].map(String::from));
            text += &(output::table(&rows) + "\n");
        }
        for Ignored { name, why } in &self.ignored {
            text += &paragraph("ignored", &format!("{name}: {why}"));
        }
        for check in &self.checks {
            let label = match check.outcome {
                Outcome::Ok => "ok     ",
                Outcome::Warning => "warning",
                Outcome::Failed => "FAILED ",
            };
            text += &paragraph(label, &format!("{}: {}", check.subject, check.text));
        }
        text + if self.ok { "\nThe member would start.\n" } else { "\nThe member would not start, or not serve.\n" }
    }
}

/// Removes the value from an error about the user name or password in a configuration file. Such errors quote the
/// value.
fn hide_password_of_file(error: String) -> String {
    match error.find("auth: password").or(error.find("auth: username")) {
        Some(at) => format!("{}: write the value in quotes", &error[..at + "auth: password".len()]),
        None => error,
    }
}
