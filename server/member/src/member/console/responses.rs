//! The responses of the console's `/api/` endpoints, which the scripts in `net/src/http/console/page` read. A field can
//! be null or missing only if it is an `Option` here. Keys are in base64. Numbers that may need all 64 bits are strings,
//! because JavaScript would round them.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// `/api/cluster`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Cluster {
    pub id: String,
    #[serde(rename = "self")]
    pub own_id: String,
    pub members: Vec<MemberRow>,
    pub findings: Vec<FindingRow>,
    /// `None` if they cannot be listed, as without a leader.
    pub bookmarks: Option<Vec<BookmarkRow>>,
    pub bookmark_count: Option<usize>,
    pub shows_tenants: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct MemberRow {
    pub id: String,
    pub name: String,
    pub role: &'static str,
    pub state: &'static str,
    pub lag_entries: Option<u64>,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
    /// `None` if it has not responded.
    pub report: Option<MemberReport>,
}

/// What the page shows of a member's status.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct MemberReport {
    pub version: String,
    pub time: u64,
    pub leader: Option<String>,
    pub term: String,
    pub applied_index: String,
    pub revision: String,
    pub compact_revision: String,
    pub keys: Option<u64>,
    pub data_bytes: u64,
    pub quota_bytes: i64,
    pub free_bytes: Option<u64>,
    pub certificates: Vec<CertificateRow>,
    pub watchers: u64,
    pub slow_watchers: u64,
}

#[derive(Serialize)]
pub(super) struct CertificateRow {
    #[serde(rename = "use")]
    pub usage: String,
    pub expires: i64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct FindingRow {
    pub member: Option<String>,
    /// As in `daymark status -w json`.
    #[serde(flatten)]
    pub finding: Value,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BookmarkRow {
    pub name: String,
    pub id: String,
    pub owner: String,
    pub key: String,
    #[serde(rename = "range_end")]
    pub range_end: String,
    pub state: &'static str,
    pub lost_reason: String,
    pub lag: Lag,
    pub lag_percent: i64,
    pub lags: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Lag {
    pub revisions: i64,
    pub bytes: i64,
    pub seconds: i64,
}

/// `/api/samples`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Samples {
    /// This member's own figures.
    #[serde(flatten)]
    pub own: Option<Table>,
    pub members: Vec<LastHour>,
}

/// What one member remembers.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LastHour {
    pub name: String,
    /// `None` if it has not responded.
    #[serde(flatten)]
    pub table: Option<Table>,
    pub happenings: Vec<Happening>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Table {
    pub columns: Vec<String>,
    pub rows: Vec<Vec<Option<f64>>>,
}

/// An entry of the timeline.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Happening {
    pub kind: String,
    pub time: u64,
    pub text: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// What only its kind has.
    #[serde(flatten)]
    pub details: Map<String, Value>,
}

/// `/api/keys` and `/api/locks`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Heads {
    pub heads: Vec<Head>,
    /// The `from` of the next call, unless all keys were read.
    pub next: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Head {
    pub key: String,
    pub create_revision: String,
    pub mod_revision: String,
    pub version: String,
    pub lease: Option<String>,
    pub value_bytes: usize,
}

/// `/api/space`: the keys that one call has read, and their size including values.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Space {
    pub keys: u64,
    pub bytes: u64,
    pub folders: Vec<FolderSize>,
    pub largest: Vec<KeySize>,
    /// The `from` of the next call, unless all keys were read.
    pub next: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct FolderSize {
    /// It ends with the first slash after the requested prefix.
    pub prefix: String,
    pub keys: u64,
    pub bytes: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct KeySize {
    pub key: String,
    pub bytes: u64,
}

/// `/api/object`. A side is `None` unless it is a value of Kubernetes.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Versions {
    pub before: Option<Described>,
    pub after: Option<Described>,
    /// Set if both are readable objects.
    #[serde(flatten)]
    pub difference: Option<Difference>,
}

#[derive(Serialize)]
#[serde(untagged, rename_all_fields = "camelCase")]
pub(super) enum Described {
    Encrypted {
        title: String,
        is_encrypted: bool,
    },
    Object {
        title: String,
        api_version: String,
        encoding: &'static str,
        damage: Option<&'static str>,
        is_secret: bool,
        has_managed_fields: bool,
        yaml: String,
        json: String,
    },
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Difference {
    pub changes: Vec<FieldChange>,
    pub has_more: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct FieldChange {
    pub path: String,
    pub before: Option<String>,
    pub after: Option<String>,
}

/// One entry of `/api/events`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Summary {
    pub title: String,
    pub changes: Vec<String>,
    /// How many changes are left out.
    pub more: usize,
}
