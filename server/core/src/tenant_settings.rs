//! The rules and the defaults for the name and the settings of a tenant. Members enforce them, and `daymark tenant apply`
//! has to foresee the result.

use daymark_api::daymark::v1::TenantSettings;

const NAME_BYTES_MAX: usize = 128;
const CLIENT_NAMES_MAX: usize = 64;
const CLIENT_NAME_BYTES_MAX: usize = 256;
const WEIGHT_MAX: i64 = 16;
const KEEP_SECONDS_MAX: i64 = 100 * 365 * 24 * 3600;

/// What [`is_name`] demands.
pub const NAME_RULE: &str =
    "a name has 1 to 128 lower-case letters, digits, '-', '_' and '.', and begins with a letter or a digit";

/// Whether a tenant may have this name. It must be fit for a host name, a header and a label of a metric.
pub fn is_name(name: &str) -> bool {
    let is_plain = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    name.len() <= NAME_BYTES_MAX
        && name.as_bytes().first().is_some_and(is_plain)
        && name.bytes().all(|byte| is_plain(&byte) || b"-_.".contains(&byte))
}

/// Validates `settings`, and removes client names that repeat. The error says which rule is broken.
pub fn check(settings: &mut TenantSettings) -> Result<(), &'static str> {
    let require = |holds: bool, rule| if holds { Ok(()) } else { Err(rule) };
    let names = &mut settings.client_names;
    require(names.len() <= CLIENT_NAMES_MAX, "there are at most 64 client names")?;
    let is_valid =
        |name: &String| (1..=CLIENT_NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control);
    require(names.iter().all(is_valid), "a client name has 1 to 256 bytes and no control characters")?;
    let mut seen = std::collections::BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    require((0..=WEIGHT_MAX).contains(&settings.weight), "the weight is between 1 and 16")?;
    require(
        settings.keep_seconds <= 0 || settings.keep_revisions <= 0,
        "history is kept by time or by revisions, not by both",
    )?;
    require(settings.keep_seconds <= KEEP_SECONDS_MAX, "history is kept for at most 100 years")
}

/// Returns `own` with the access and the protection of `home`. These are the same in all parts of a split tenant, while
/// each has its own limits.
pub fn with_access_of(own: &TenantSettings, home: &TenantSettings) -> TenantSettings {
    let TenantSettings {
        client_names,
        open,
        suspended,
        protected,
        quota_bytes: _,
        requests_per_second: _,
        max_watchers: _,
        max_leases: _,
        max_connections: _,
        weight: _,
        keep_seconds: _,
        keep_revisions: _,
    } = home.clone();
    TenantSettings { client_names, open, suspended, protected, ..own.clone() }
}

/// Returns `settings` with each 0 replaced by the default `of_cluster`, or else by that of the program. All negative
/// limits become -1.
pub fn with_defaults(settings: &TenantSettings, of_cluster: &TenantSettings) -> TenantSettings {
    let limit = |which: fn(&TenantSettings) -> i64, of_program: i64| {
        [which(settings), which(of_cluster)].into_iter().find(|limit| *limit != 0).unwrap_or(of_program).max(-1)
    };
    let history = if (settings.keep_seconds, settings.keep_revisions) == (0, 0) { of_cluster } else { settings };
    TenantSettings {
        quota_bytes: limit(|it| it.quota_bytes, 2 << 30),
        requests_per_second: limit(|it| it.requests_per_second, -1),
        max_watchers: limit(|it| it.max_watchers, 100_000),
        max_leases: limit(|it| it.max_leases, 100_000),
        max_connections: limit(|it| it.max_connections, 2_048),
        weight: limit(|it| it.weight, 1),
        keep_seconds: history.keep_seconds,
        keep_revisions: history.keep_revisions,
        ..settings.clone()
    }
}
