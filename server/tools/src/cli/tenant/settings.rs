//! The flags that set the settings of a tenant. `create`, `update`, `branch`, `restore` and `move` share them. A flag
//! that is not given leaves its setting as it is.

use clap::Args;
use daymark_client::tenant::TenantSettings;

use crate::client_flags::boolean;

#[derive(Args, Clone, Debug, Default, PartialEq)]
#[command(next_help_heading = "Settings; a LIMIT is a number, default or none")]
pub struct SettingsFlags {
    /// Clients whose certificate has this common name reach the tenant. May be repeated.
    #[arg(long, value_name = "NAME")]
    client_name: Vec<String>,
    /// Anybody may select the tenant, by host name or by the header daymark-tenant. --open=false ends that.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    open: Option<bool>,
    /// The tenant cannot be deleted or replaced. --protected=false ends that.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    protected: Option<bool>,
    /// Bytes of keys, history, leases and the events of bookmarks. Default: 2GiB.
    #[arg(long, value_name = "LIMIT", value_parser = limit_of_bytes)]
    quota_bytes: Option<i64>,
    /// Requests a second on each member; large ones count as several. Default: none.
    #[arg(long, value_name = "LIMIT", value_parser = limit)]
    requests_per_second: Option<i64>,
    /// Watchers on each member. Default: 100000.
    #[arg(long, value_name = "LIMIT", value_parser = limit)]
    max_watchers: Option<i64>,
    /// Leases. Default: 100000.
    #[arg(long, value_name = "LIMIT", value_parser = limit)]
    max_leases: Option<i64>,
    /// Connections to each member. Default: 2048.
    #[arg(long, value_name = "LIMIT", value_parser = limit)]
    max_connections: Option<i64>,
    /// Its share of writes while the cluster is saturated, from 1 to 16. Default: 1.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(i64).range(1..=16))]
    weight: Option<i64>,
    /// Automatic compaction keeps the history of this many seconds; none turns it off. Default: the leader's flags.
    #[arg(long, value_name = "LIMIT", value_parser = limit, conflicts_with = "keep_revisions")]
    keep_seconds: Option<i64>,
    /// Automatic compaction keeps this many revisions.
    #[arg(long, value_name = "LIMIT", value_parser = limit)]
    keep_revisions: Option<i64>,
}

impl SettingsFlags {
    /// Whether no flag is given.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Replaces a history of `default` with the cluster's. A member cannot tell that value from an unchanged setting.
    pub fn with_history_of(&self, defaults: &TenantSettings) -> Self {
        if self.keep_seconds.or(self.keep_revisions) != Some(0) {
            return self.clone();
        }
        Self {
            keep_seconds: Some(defaults.keep_seconds),
            keep_revisions: Some(defaults.keep_revisions),
            ..self.clone()
        }
    }

    /// Returns `settings` with the changes that the flags ask for. Client names are added to the existing ones.
    pub fn applied_to(&self, mut settings: TenantSettings) -> TenantSettings {
        for name in &self.client_name {
            if !settings.client_names.contains(name) {
                settings.client_names.push(name.clone());
            }
        }
        settings.open = self.open.unwrap_or(settings.open);
        settings.protected = self.protected.unwrap_or(settings.protected);
        // The two kinds of automatic compaction exclude each other.
        if self.keep_seconds.or(self.keep_revisions).is_some() {
            (settings.keep_seconds, settings.keep_revisions) = (0, 0);
        }
        for (given, setting) in [
            (self.quota_bytes, &mut settings.quota_bytes),
            (self.requests_per_second, &mut settings.requests_per_second),
            (self.max_watchers, &mut settings.max_watchers),
            (self.max_leases, &mut settings.max_leases),
            (self.max_connections, &mut settings.max_connections),
            (self.weight, &mut settings.weight),
            (self.keep_seconds, &mut settings.keep_seconds),
            (self.keep_revisions, &mut settings.keep_revisions),
        ] {
            *setting = given.unwrap_or(*setting);
        }
        settings
    }
}

/// Parses a limit into its form in the API. The number 0 is refused: an operator may mean "nothing" or "unlimited" by
/// it, and the API means the default.
pub fn limit(text: &str) -> Result<i64, String> {
    match (text, text.parse()) {
        ("default", _) => Ok(0),
        ("none", _) => Ok(-1),
        (_, Ok(number @ 1..)) => Ok(number),
        _ => Err("a number above 0, default or none is expected".to_owned()),
    }
}

/// Like [`limit`], but the number may have a unit.
pub fn limit_of_bytes(text: &str) -> Result<i64, String> {
    let bytes = daymark_core::values::parse_size(text).map(|bytes| bytes.to_string());
    limit(bytes.as_deref().unwrap_or(text)).map_err(|why| format!("{why}; it may have a unit, as in 8GiB or 500MB"))
}
