//! Chooses where the settings come from: flags and environment variables, or else a configuration file.

use std::ffi::OsString;
use std::path::Path;

use super::flags::RawSettings;
use super::{env, file, table};

/// The settings that count.
pub struct Sources {
    pub given: RawSettings,
    pub warnings: Vec<String>,
    /// The flags and variables that a configuration file replaces.
    ignored: Vec<String>,
}

impl Sources {
    /// Adds the `ETCD_*` environment variables in `variables` to the flags in `given`. If a flag or a variable names a
    /// configuration file, only the settings of that file count.
    pub fn read(mut given: RawSettings, variables: impl Iterator<Item = (OsString, OsString)>) -> Result<Self, String> {
        let variables: Vec<_> = variables.collect();
        let of_environment =
            variables.iter().find(|(name, _)| name == env::CONFIG_FILE).map(|(_, path)| Path::new(path));
        let path = match given.text("config-file") {
            "" => of_environment.unwrap_or(Path::new("")),
            path => Path::new(path),
        };
        if path.as_os_str().is_empty() {
            let warnings = env::merge(&mut given, variables.into_iter())?;
            return Ok(Self { given, warnings, ignored: Vec::new() });
        }
        let (mut read, warnings) = file::read(path)?;
        for flag in table::all().filter(|flag| flag.counts_beside_file()) {
            let variable = env::environment_name(flag.name);
            env::merge(&mut given, variables.iter().filter(|(name, _)| *name == *variable).cloned())?;
            if given.has(flag.name) {
                read.set(flag, given.text(flag.name).to_owned())?;
            }
        }
        let counts =
            |name: &str| name == "config-file" || table::find(name).is_some_and(table::Flag::counts_beside_file);
        let flags = given.names().filter(|name| !counts(name)).map(|name| format!("--{name}"));
        Ok(Self { given: read, warnings, ignored: flags.chain(env::replaced_by_file(&variables)).collect() })
    }
}

/// Returns the settings of [`Sources::read`], and all warnings to log.
pub fn gather(
    given: RawSettings,
    variables: impl Iterator<Item = (OsString, OsString)>,
) -> Result<(RawSettings, Vec<String>), String> {
    let variables: Vec<_> = variables.collect();
    // Bitnami's image of etcd refuses to start with this value and without a password.
    let demands_password = variables.iter().any(|(name, value)| {
        name == "ALLOW_NONE_AUTHENTICATION" && ["no", "false", "0"].iter().any(|no| value.eq_ignore_ascii_case(no))
    });
    let Sources { given, mut warnings, ignored } = Sources::read(given, variables.into_iter())?;
    if demands_password && !given.has("root-password") && !given.has("root-password-file") {
        let warning = "ALLOW_NONE_AUTHENTICATION is ignored, and ETCD_ROOT_PASSWORD is empty or unset: \
                       a new cluster is open to everyone";
        warnings.push(warning.to_owned());
    }
    if !ignored.is_empty() {
        warnings.push(format!("flags and environment are ignored beside --config-file: {}", ignored.join(", ")));
    }
    Ok((given, warnings))
}
