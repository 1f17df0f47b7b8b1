//! `daymark check`: a dry run of a member's start. It takes the flags of a member, prints the resulting settings, and
//! says whether the member would start.
//!
//! The module `settings` lists the effective value of each setting and where that value comes from. It also lists the
//! settings that are ignored. The module `machine` checks certificates, directories, ports and peers. The module
//! `env_file` reads a file of variables, and `etcd_settings` the settings of an etcd that is to be taken over.
//! `paths` finds that etcd's files.

mod env_file;
mod etcd_settings;
mod machine;
mod paths;
mod root_password;
mod scratch;
mod settings;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use clap::{Args, Parser};
use daymark_member::config::flags::{self, ParseError, Parsed};
use daymark_member::config::{self, Config, table};
use daymark_member::take_over::mounts::Mounts;
use serde::Serialize;

use super::output::{self, Form, paragraph};
use etcd_settings::EtcdSettings;
use machine::{Check, Inspection, Outcome};
use settings::{Ignored, Setting, without_passwords};

/// What `packaging/systemd/daymark.service` gives to the member.
const SERVICE_ENV_FILE: &str = "/etc/daymark/daymark.env";
const SERVICE_DIRECTORY: &str = "/var/lib/daymark";
const SERVICE_DATA_DIR: &str = "/var/lib/daymark/data";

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
    /// Check what daymark.service would start: with /etc/daymark/daymark.env, and without the variables of this shell.
    #[arg(long)]
    service: bool,
    /// Read variables from this file, as systemd reads an EnvironmentFile. They override those of this shell.
    #[arg(long, value_name = "FILE")]
    env_file: Option<PathBuf>,
    /// Check the take-over of an etcd, with the settings of its process or of its static Pod's manifest. Default: the
    /// only etcd that runs on this machine.
    #[arg(long, value_name = "PID|FILE", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    from_etcd: Option<String>,
}

/// What the member would be started with.
struct Invocation {
    flags: Vec<String>,
    variables: Vec<(OsString, OsString)>,
    /// `Some` if these are the settings of an etcd.
    mounts: Option<Arc<Mounts>>,
    /// Whether that etcd is known to run.
    is_running: bool,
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
                "-w" | "--write-out" | "--env-file" => {
                    own.extend([argument].into_iter().chain(rest.next()).map(String::as_str))
                }
                text @ ("--for-restart" | "--service" | "--from-etcd") => own.push(text),
                text if ["--write-out=", "--env-file=", "--from-etcd="].iter().any(|name| text.starts_with(name)) => {
                    own.push(text)
                }
                _ => flags.push(argument.clone()),
            }
        }
        let late = Options::try_parse_from(own).unwrap_or_else(|error| error.exit());
        let mut dry_run = DryRun::default();
        let (is_service, env_file) =
            (self.options.service || late.service, late.env_file.or(self.options.env_file.clone()));
        let from_etcd = late.from_etcd.or(self.options.from_etcd.clone());
        let has_own_variables = is_service || env_file.is_some();
        let misses_service =
            !has_own_variables && from_etcd.is_none() && flags.is_empty() && Path::new(SERVICE_ENV_FILE).exists();
        let for_restart = self.options.for_restart || late.for_restart || from_etcd.is_some();
        // Before the working directory changes.
        let scratch = scratch::parent();
        let invocation = match from_etcd {
            Some(_) if has_own_variables => Err("--from-etcd excludes --service and --env-file".into()),
            Some(source) => dry_run.invocation_of_etcd(&source, flags),
            None => dry_run.variables(is_service, env_file).map(|variables| Invocation {
                flags,
                variables,
                mounts: None,
                is_running: false,
            }),
        };
        let mounts = invocation.as_ref().ok().and_then(|invocation| invocation.mounts.clone()).unwrap_or_default();
        let inspected = invocation.and_then(|invocation| dry_run.inspect(invocation, for_restart, &scratch));
        if misses_service {
            dry_run
                .ignored
                .push(Ignored { name: SERVICE_ENV_FILE.into(), why: "it is read only with --service".into() });
        }
        if let Err(text) = inspected {
            dry_run.checks.push(Check { outcome: Outcome::Failed, subject: "settings", text });
        }
        dry_run.checks.iter_mut().for_each(|check| check.text = without_passwords(&mounts.without_root(&check.text)));
        dry_run.settings.iter_mut().for_each(|setting| setting.value = without_passwords(&setting.value));
        dry_run.ok = dry_run.checks.iter().all(|check| check.outcome != Outcome::Failed);
        let form = late.write_out.or(self.options.write_out).unwrap_or(Form::Simple);
        form.print(&dry_run.text(), &serde_json::to_value(&dry_run)?)?;
        Ok(output::exit_code(dry_run.ok))
    }
}

impl DryRun {
    /// Returns the variables that the member would get. For the service, this also enters its working directory, so
    /// that relative paths name the same files.
    fn variables(&mut self, is_service: bool, env_file: Option<PathBuf>) -> Result<Vec<(OsString, OsString)>, String> {
        let mut variables: BTreeMap<OsString, OsString> = match is_service {
            true => [("ETCD_DATA_DIR".into(), SERVICE_DATA_DIR.into())].into(),
            false => std::env::vars_os().collect(),
        };
        if let Some(path) = env_file.or(is_service.then(|| SERVICE_ENV_FILE.into())) {
            let bytes = std::fs::read(&path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
            let file = env_file::parse(&bytes).map_err(|why| format!("systemd refuses {}: {why}", path.display()))?;
            variables.extend(file.variables.into_iter().map(|(name, value)| (name.into(), value.into())));
            self.checks.extend(file.warnings.into_iter().map(|warning| Check {
                outcome: Outcome::Warning,
                subject: "settings",
                text: format!("{}, {warning}", path.display()),
            }));
        }
        // Before the first start, systemd has not created the directory yet.
        if is_service && Path::new(SERVICE_DIRECTORY).exists() {
            std::env::set_current_dir(SERVICE_DIRECTORY).map_err(|error| {
                format!("cannot enter {SERVICE_DIRECTORY}: {error}; run this check as the user daymark")
            })?;
        }
        Ok(variables.into_iter().collect())
    }

    /// The settings of the etcd that `source` names, followed by `more_flags`.
    fn invocation_of_etcd(&mut self, source: &str, more_flags: Vec<String>) -> Result<Invocation, String> {
        if let Some(word) = more_flags.first().filter(|word| !word.starts_with('-')) {
            return Err(format!("write --from-etcd={word}, with an equals sign"));
        }
        let EtcdSettings { origin, flags, variables, mounts, is_running } = EtcdSettings::find(source)?;
        self.checks.push(Check {
            outcome: Outcome::Ok,
            subject: "settings",
            text: format!("they are those of {origin}"),
        });
        Ok(Invocation { flags: [flags, more_flags].concat(), variables, mounts: Some(mounts.into()), is_running })
    }

    /// Goes through the steps of a member's start and records the results. Returns an error if the settings are
    /// invalid.
    fn inspect(&mut self, invocation: Invocation, for_restart: bool, scratch: &Path) -> Result<(), String> {
        let Invocation { flags, mut variables, mounts, is_running } = invocation;
        let mut given = match flags::parse(flags) {
            Ok(Parsed::Start(given)) => given,
            Ok(Parsed::Help | Parsed::Version) => return Err("with --help or --version, no member starts".into()),
            Err(ParseError::Flag(message)) => return Err(message),
            // The message does not quote the argument, which may be part of a password.
            Err(ParseError::Positional(_)) => {
                return Err("an argument is not a valid flag; flags have the form --name=value".into());
            }
        };
        let mut flags: Vec<_> = given.names().collect();
        if let Some(mounts) = &mounts {
            flags.push("daymark-take-over");
            paths::translate(&mut given, mounts, |name| name == "config-file")?;
            for (_, path) in
                variables.iter_mut().filter(|(name, path)| name == config::env::CONFIG_FILE && !path.is_empty())
            {
                *path = mounts.translate(path.as_ref()).into();
            }
        }
        let config::Sources { mut given, mut warnings, .. } = config::Sources::read(given, variables.iter().cloned())?;
        let is_of_etcd = mounts.is_some();
        let mounts = mounts.unwrap_or_default();
        let has_data_dir = given.has("data-dir");
        let mut absolute = paths::absolute(&given, &mounts);
        if is_of_etcd {
            paths::translate(&mut given, &mounts, |name| name != "config-file")?;
            table::find("daymark-take-over").map(|flag| given.set(flag, "true".into())).transpose()?;
        }
        self.ignored = settings::ignored(&given, &flags, &variables);
        let (config, more) = Config::parse(&given)?;
        self.settings = settings::effective(&given, &flags, &config);
        for setting in self.settings.iter_mut().filter(|_| config.takes_over) {
            if let Some(value) = absolute.remove(setting.name) {
                setting.value = value;
            }
            if setting.name == "data-dir" && !has_data_dir {
                setting.source = "default";
            }
        }
        warnings.extend(more);
        self.checks.extend(warnings.into_iter().map(|text| Check {
            outcome: Outcome::Warning,
            subject: "settings",
            text,
        }));
        let inspection = Inspection::run(&config, mounts, for_restart, scratch);
        for name in ["initial-cluster", "initial-cluster-state", "initial-cluster-token"] {
            if inspection.is_initialized && given.has(name) {
                let why = "it counts at the first start only, and the data directory holds a member".into();
                self.ignored.push(Ignored { name: format!("--{name}"), why });
            }
        }
        let is_copy = is_running && inspection.has_stopped_etcd();
        self.checks.extend(inspection.checks);
        self.checks.extend(root_password::check(&config));
        if is_copy {
            let dir = config.data_dir.display();
            let text =
                format!("etcd runs, but not on {dir}, which may be an outdated copy; correct the data directory");
            self.checks.push(Check { outcome: Outcome::Failed, subject: "data directory", text });
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_service_is_that_of_the_package() {
        let unit = std::fs::read_to_string("../../packaging/systemd/daymark.service").unwrap();
        let is_setting =
            |line: &&str| ["Environment", "WorkingDirectory", "ExecStart"].iter().any(|key| line.starts_with(key));
        let expected = [
            format!("WorkingDirectory={SERVICE_DIRECTORY}"),
            format!("Environment=ETCD_DATA_DIR={SERVICE_DATA_DIR}"),
            format!("EnvironmentFile={SERVICE_ENV_FILE}"),
            "ExecStart=/usr/bin/daymark".to_owned(),
        ];
        assert_eq!(unit.lines().filter(is_setting).collect::<Vec<_>>(), expected);
    }
}
