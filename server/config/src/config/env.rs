//! Reads the settings of a member from `ETCD_*` environment variables: `ETCD_DATA_DIR` sets `--data-dir`.
//! `config::gather` calls [`merge`] after the flags are parsed, unless there is a configuration file.

use std::ffi::OsString;

use super::flags::RawSettings;
use super::table;

/// Variables that begin with `ETCD_` but are not settings. They cause no warning.
const TOLERATED: &[&str] = &["ETCD_VERSION", "ETCD_UNSUPPORTED_ARCH", "ETCD_VERIFY"];

/// The variable that names a configuration file.
pub const CONFIG_FILE: &str = "ETCD_CONFIG_FILE";

/// Adds the settings from the environment `variables` to `given`, which holds the flags. Returns a warning for each
/// unknown `ETCD_*` variable. Fails on an invalid value. As in etcd, it is also an error if both a variable and a flag
/// give the same setting.
pub fn merge(
    given: &mut RawSettings,
    variables: impl Iterator<Item = (OsString, OsString)>,
) -> Result<Vec<String>, String> {
    let mut warnings = Vec::new();
    let on_the_command_line: Vec<&str> = given.names().collect();
    for (variable, value) in variables.filter(|(name, _)| name.as_encoded_bytes().starts_with(b"ETCD_")) {
        let (Some(variable), Some(value)) = (variable.to_str(), value.to_str()) else {
            // The error does not contain the value, which may be a password.
            return Err(format!("environment variable {variable:?} is not UTF-8"));
        };
        match table::all().find(|flag| environment_name(flag.name) == variable) {
            _ if TOLERATED.contains(&variable) => {}
            // As in etcd, this is an error even if the variable is empty.
            Some(flag) if on_the_command_line.contains(&flag.name) => {
                return Err(format!(
                    "conflicting environment variable {variable:?} is shadowed by corresponding command-line flag \
                     (either unset environment variable or disable flag)"
                ));
            }
            // As in etcd, an empty variable counts as missing.
            Some(_) if value.is_empty() => {}
            Some(flag) => match given.set(flag, value.to_owned()) {
                Ok(()) => {}
                Err(why) if flag.is_retired() => warnings.push(format!("{variable} is ignored: {why}")),
                Err(why) => return Err(format!("invalid value {value:?} for {variable}: {why}")),
            },
            None => warnings.push(format!("unrecognized environment variable {variable}")),
        }
    }
    Ok(warnings)
}

/// Returns the names of the `variables` that give a setting. The member ignores them if it has a configuration file.
pub(super) fn replaced_by_file(variables: &[(OsString, OsString)]) -> impl Iterator<Item = String> {
    let is_set = move |name: &String| variables.iter().any(|(other, value)| *other == **name && !value.is_empty());
    let names = table::all().filter(|flag| !flag.counts_beside_file()).map(|flag| environment_name(flag.name));
    names.filter(|name| name != CONFIG_FILE && !TOLERATED.contains(&name.as_str())).filter(is_set)
}

/// Returns the name of the environment variable for a flag: `ETCD_DATA_DIR` for `data-dir`.
pub fn environment_name(flag: &str) -> String {
    format!("ETCD_{}", flag.to_ascii_uppercase().replace('-', "_"))
}

#[cfg(test)]
mod tests {
    use super::*;

    use super::super::flags;

    fn merged(arguments: &[&str], variables: &[(&str, &str)]) -> Result<(RawSettings, Vec<String>), String> {
        let flags::Parsed::Start(mut given) = flags::parse(arguments.iter().map(|a| (*a).to_owned())).expect("flags")
        else {
            panic!("not a start");
        };
        let variables = variables.iter().map(|(name, value)| (OsString::from(name), OsString::from(value)));
        merge(&mut given, variables).map(|warnings| (given, warnings))
    }

    #[test]
    fn a_variable_sets_its_flag() {
        let (given, warnings) = merged(&[], &[("ETCD_DATA_DIR", "x"), ("PATH", "y")]).expect("merged");
        assert_eq!(given.text("data-dir"), "x");
        assert!(warnings.is_empty());
    }

    #[test]
    fn flag_and_variable_together_are_an_error() {
        let error = merged(&["--data-dir=x"], &[("ETCD_DATA_DIR", "x")]).expect_err("shadowed");
        assert!(error.contains("\"ETCD_DATA_DIR\" is shadowed"), "{error}");
        assert!(merged(&["--data-dir=x"], &[("ETCD_DATA_DIR", "")]).is_err(), "an empty one as well, as in etcd");
    }

    #[test]
    fn an_unknown_variable_causes_a_warning() {
        let (_, warnings) =
            merged(&[], &[("ETCD_NONSENSE", "1"), ("ETCD_VERSION", "3"), ("ETCD_NAME", "")]).expect("ok");
        assert_eq!(warnings, ["unrecognized environment variable ETCD_NONSENSE"]);
    }

    #[test]
    fn a_demand_for_authentication_without_a_password_warns() {
        let warnings = |allowed: &str, password: &str| {
            let variables = [("ALLOW_NONE_AUTHENTICATION", allowed), ("ETCD_ROOT_PASSWORD", password)];
            let variables = variables.into_iter().map(|(name, value)| (name.into(), value.into()));
            crate::config::gather(RawSettings::default(), variables).expect("gathered").1.concat()
        };
        assert!(warnings("no", "").contains("open to everyone"));
        assert_eq!([warnings("no", "secret"), warnings("yes", "")], ["", ""]);
    }

    #[test]
    fn variables_beside_a_file_are_named_in_a_warning() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let warnings = |variables: &[(&str, &str)]| {
            let variables = variables.iter().map(|(name, value)| (OsString::from(name), OsString::from(value)));
            let variables = variables.chain([(OsString::from(CONFIG_FILE), file.path().as_os_str().to_owned())]);
            crate::config::gather(RawSettings::default(), variables).expect("gathered").1
        };
        assert!(warnings(&[("ETCD_NAME", ""), ("ETCD_VERSION", "3"), ("PATH", "y")]).is_empty());
        assert_eq!(
            warnings(&[("ETCD_DATA_DIR", "x"), ("ETCD_DISCOVERY_PASSWORD", "secret")]),
            ["flags and environment are ignored beside --config-file: ETCD_DATA_DIR, ETCD_DISCOVERY_PASSWORD"]
        );
    }

    /// Programs read files of variables by different rules, so quotes and spaces may remain.
    #[test]
    fn a_bad_value_names_its_variable_and_what_is_expected() {
        for (variable, value, words) in [
            (
                "ETCD_HEARTBEAT_INTERVAL",
                "x",
                "invalid value \"x\" for ETCD_HEARTBEAT_INTERVAL: parse error: expected a whole",
            ),
            ("ETCD_HEARTBEAT_INTERVAL", "100 ", "the space around it"),
            ("ETCD_QUOTA_BACKEND_BYTES", "8GiB", "expected a whole number without a unit"),
            ("ETCD_WARNING_APPLY_DURATION", "250", "expected a duration with its unit, as in 100ms"),
            ("ETCD_STRICT_RECONFIG_CHECK", "yes", "expected true or false"),
            ("ETCD_LISTEN_PEER_URLS", "\"http://127.0.0.1:1\"", "the quotes are part of the value"),
        ] {
            let error = merged(&[], &[(variable, value)]).expect_err(value);
            assert!(error.contains(words), "{variable}={value}: {error}");
        }
    }
}
