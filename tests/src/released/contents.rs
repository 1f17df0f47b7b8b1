//! All that a store holds as text, in the form of the files in `fixtures/released`: keys now and in the past, leases,
//! users, roles, bookmarks, times of revisions, and tenants.

use std::fmt::Write;

use base64::{Engine, engine::general_purpose::STANDARD};
use daymark_client::{
    Client, Config, KeyRange,
    api::{
        authpb::permission::Type,
        daymark::v1::{TimesRequest, TimesResponse},
        mvccpb::KeyValue,
    },
    bookmark::State,
    kv::GetOptions,
    tenant::ListTenantsRequest,
};
use prost::Message;
use sha2::{Digest, Sha256};
use tokio::time::timeout;

use crate::{wait::WAIT_MAX, wire::runtime};

/// The settings of a client whose timeouts only catch hangs, and whose reads outlast an election.
pub fn client_config(endpoint: &str) -> Config {
    Config { connect_timeout: WAIT_MAX, request_timeout: Some(WAIT_MAX), read_retries: 20, ..Config::new([endpoint]) }
}

/// What the store behind `root` holds, in the sections that `expected` has. Those after `== in tenant NAME` describe
/// that tenant.
pub async fn contents(root: &Client, expected: &str) -> String {
    let (mut text, mut selected) = (String::new(), root.clone());
    for line in expected.lines().filter(|line| line.starts_with("== ")) {
        writeln!(text, "{line}").expect("memory");
        if let Some(name) = line.strip_prefix("== in tenant ") {
            selected = root.in_tenant(name).expect("a name");
            continue;
        }
        let client = &selected;
        let number = |word: &str| word.parse::<i64>().unwrap_or_else(|_| panic!("no revision in {line:?}"));
        let rows = match line.split(' ').skip(1).collect::<Vec<_>>()[..] {
            ["tenants"] => tenants(client).await,
            ["protected", "tenants"] => protected_tenants(client).await,
            ["tenant", "defaults"] => tenant_defaults(client).await,
            ["now"] => keys(client, 0).await,
            ["at", revision] => keys(client, number(revision)).await,
            ["below", prefix, "at", revision] => keys_below(client, prefix, number(revision)).await,
            ["times", "from", first, "to", last] => times(client, number(first), number(last)).await,
            ["leases"] => leases(client).await,
            ["users"] => users(client).await,
            ["roles"] => roles(client).await,
            ["bookmarks"] => bookmarks(client).await,
            ["bookmark", "events"] => bookmark_events(client).await,
            _ => panic!("unknown section {line:?}"),
        };
        text.extend(rows.iter().map(|row| format!("{row}\n")));
    }
    text
}

/// The [`contents`] of the store at `endpoint`, for a caller without a runtime.
pub fn held(endpoint: &str, sections: &str) -> String {
    runtime().block_on(async {
        let client = Client::new(client_config(endpoint)).expect("a valid endpoint");
        contents(&client, sections).await
    })
}

/// What a restore makes of `recorded`. Backups and snapshots have neither bookmarks nor times of revisions.
pub fn after_restore(recorded: &str) -> String {
    let section = |section: &str| match section.split_once('\n') {
        Some(("bookmarks", _)) => "== bookmarks\n".to_owned(),
        Some(("bookmark events", _)) | None => String::new(),
        Some((title, _)) if title.starts_with("times ") => String::new(),
        Some(_) => format!("== {section}"),
    };
    recorded.split("== ").map(section).collect()
}

fn short_hash(bytes: impl AsRef<[u8]>) -> String {
    Sha256::digest(bytes).iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}

async fn tenants(client: &Client) -> Vec<String> {
    let mut rows = Vec::new();
    for listed in client.tenants().list().await.expect("listed") {
        let tenant = listed.tenant.expect("a tenant");
        let settings = tenant.settings.expect("its settings");
        rows.push(format!(
            "{}: client names [{}] open {} quota {} rate {} weight {}",
            tenant.name,
            settings.client_names.join(" "),
            settings.open,
            settings.quota_bytes,
            settings.requests_per_second,
            settings.weight
        ));
    }
    rows.sort();
    rows
}

async fn protected_tenants(client: &Client) -> Vec<String> {
    let tenants = client.tenants().list().await.expect("listed").into_iter().filter_map(|listed| listed.tenant);
    let protected = tenants.filter(|tenant| tenant.settings.as_ref().is_some_and(|settings| settings.protected));
    protected.map(|tenant| tenant.name).collect()
}

async fn tenant_defaults(client: &Client) -> Vec<String> {
    let listed = client.tenants().list_with(ListTenantsRequest::default()).await.expect("listed");
    listed.defaults.iter().map(|defaults| format!("{defaults:?}")).collect()
}

async fn keys(client: &Client, revision: i64) -> Vec<String> {
    let options = GetOptions { revision, ..GetOptions::default() };
    let answer = client.kv().get_with(KeyRange::All, options).await.expect("read");
    let revision = answer.header.expect("a header").revision;
    let head = format!("revision {revision} count {}", answer.count);
    std::iter::once(head).chain(answer.kvs.iter().map(key_row)).collect()
}

/// For a split tenant, which refuses a range over several parts.
async fn keys_below(client: &Client, prefix: &str, revision: i64) -> Vec<String> {
    let options = GetOptions { revision, ..GetOptions::default() };
    let response = client.kv().get_with(KeyRange::prefix(prefix.to_owned()), options).await.expect("read");
    response.kvs.iter().map(key_row).collect()
}

fn key_row(kv: &KeyValue) -> String {
    let KeyValue { key, create_revision, mod_revision, version, lease, value } = kv;
    format!(
        "{} create {create_revision} mod {mod_revision} version {version} lease {lease:x} value {} {}",
        key.escape_ascii(),
        short_hash(value),
        value.len()
    )
}

async fn times(client: &Client, first: i64, last: i64) -> Vec<String> {
    let request = TimesRequest { revisions: (first..=last).collect(), ..TimesRequest::default() };
    let response = client.raw().read("/daymark.v1.History/Times", request.encode_to_vec().into()).await.expect("read");
    let times = TimesResponse::decode(response).expect("a response").unix_seconds;
    (first..).zip(times).map(|(revision, seconds)| format!("{revision} at {seconds}")).collect()
}

async fn leases(client: &Client) -> Vec<String> {
    let mut rows = Vec::new();
    for lease in client.lease().list().await.expect("listed").leases {
        let told = client.lease().time_to_live(lease.id, true).await.expect("it is there");
        let keys: Vec<_> = told.keys.iter().map(|key| key.escape_ascii().to_string()).collect();
        rows.push(format!("{:x} ttl {} keys {}", lease.id, told.granted_ttl, keys.join(" ")));
    }
    // Their own order is that in which they end, which each member has measured itself.
    rows.sort();
    rows
}

async fn users(client: &Client) -> Vec<String> {
    let mut rows = Vec::new();
    for name in client.auth().user_list().await.expect("listed") {
        rows.push(format!("{name}: {}", client.auth().user_get(&name).await.expect("it is there").join(" ")));
    }
    rows
}

async fn roles(client: &Client) -> Vec<String> {
    let mut rows = Vec::new();
    for name in client.auth().role_list().await.expect("listed") {
        for permission in client.auth().role_get(&name).await.expect("it is there") {
            let (key, end) = (permission.key.escape_ascii(), permission.range_end.escape_ascii());
            let access = Type::try_from(permission.perm_type).expect("a known one").as_str_name();
            rows.push(format!("{name}: {access} [{key}, {end})"));
        }
    }
    rows
}

async fn bookmarks(client: &Client) -> Vec<String> {
    let mut rows = Vec::new();
    for bookmark in client.bookmarks().list().await.expect("listed") {
        let lag = match bookmark.state() {
            State::Lost => "lost".to_owned(),
            _ => format!("behind {}", bookmark.lag.expect("its lag").revisions),
        };
        let (key, end) = (bookmark.key.escape_ascii(), bookmark.range_end.escape_ascii());
        rows.push(format!("{}: [{key}, {end}) revision {} {lag}", bookmark.name, bookmark.revision));
    }
    rows
}

/// The events that the bookmark `behind` delivers. Values were recorded as the JSON gateway sends them, so the hash is
/// that of their base64.
async fn bookmark_events(client: &Client) -> Vec<String> {
    let mut peek = client.bookmarks().peek(&client.bookmarks().get("behind").await.expect("it is there"));
    let mut rows = Vec::new();
    while let Some(events) = timeout(WAIT_MAX, peek.next()).await.expect("in time").expect("events") {
        for event in events {
            let kv = event.kv.as_ref().expect("each event has a key");
            let (key, hash) = (kv.key.escape_ascii(), short_hash(STANDARD.encode(&kv.value)));
            rows.push(format!("{} {key} mod {} value {hash}", event.r#type().as_str_name(), kv.mod_revision));
        }
    }
    rows
}
