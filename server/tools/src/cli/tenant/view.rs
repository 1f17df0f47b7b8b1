//! Formats tenants for `daymark tenant`: a table of many, all facts of one, and JSON.

use daymark_client::tenant::{
    FenceState, ListTenantsResponse, ListedTenant, SharedName, Tenant, TenantSettings, TenantUsage,
};
use indicatif::BinaryBytes;
use serde_json::{Value, json};

use crate::cli::output;

/// One line for each tenant, and one with the sums over all tenants of the cluster.
pub fn table(list: &ListTenantsResponse) -> String {
    let mut rows =
        vec![["NAME", "STATE", "KEYS", "SIZE", "QUOTA", "REVISION", "REQUESTS/S", "ACCESS"].map(String::from)];
    for listed in &list.tenants {
        let (tenant, settings) = parts(listed);
        let used = |text: fn(&TenantUsage) -> String| listed.usage.as_ref().map_or("-".to_owned(), text);
        rows.push([
            tenant.name.clone(),
            state_with_alarms(listed),
            used(keys),
            used(|usage| size(usage.bytes)),
            limit(settings.quota_bytes, size),
            used(|usage| usage.revision.to_string()),
            used(|usage| format!("{:.0}", usage.requests_per_second)),
            access(&settings),
        ]);
    }
    let (count, bytes, quotas) = (list.count, size(list.bytes), size(list.quota_bytes));
    let table = match count {
        0 => "no tenants; `daymark tenant create NAME` adds one\n".to_owned(),
        1 => output::table(&rows),
        _ => format!("{}{count} tenants use {bytes}; their quotas add up to {quotas}\n", output::table(&rows)),
    };
    table + &missing(&list.members_missing)
}

/// A line about the `members` whose figures are missing, if there are any.
pub fn missing(members: &[String]) -> String {
    let names: Vec<_> = members.iter().map(daymark_core::text::name).collect();
    if names.is_empty() {
        String::new()
    } else {
        format!("the requests at these members are not counted: {}\n", names.join(", "))
    }
}

/// Says where a certificate leads that does not reach the tenant `name` by itself.
pub fn shared_name(name: &str, SharedName { client_name, reaches }: &SharedName) -> String {
    let there = if reaches.is_empty() { "no tenant".to_owned() } else { format!("the tenant {reaches}") };
    format!("CN={client_name} reaches {there}, unless its client asks for {name} by name")
}

/// All facts of one tenant, one in each line.
pub fn details(listed: &ListedTenant) -> String {
    let (tenant, settings) = parts(listed);
    let number = |number: i64| number.to_string();
    let of = |used: fn(&TenantUsage) -> i64, max: i64, text: fn(i64) -> String| match (&listed.usage, max) {
        (Some(usage), 1..) => format!("{} of {}", text(used(usage)), text(max)),
        (Some(usage), _) => format!("{}, no limit", text(used(usage))),
        (None, _) => format!("limit: {}", limit(max, text)),
    };
    let of_each = |used: fn(&TenantUsage) -> i64, max: i64| {
        let used = listed.usage.as_ref().map_or("-".to_owned(), |usage| number(used(usage)));
        if max > 0 { format!("{used}; each member allows {max}") } else { format!("{used}, no limit") }
    };
    let compaction = match (settings.keep_seconds, settings.keep_revisions) {
        (0, 0) => "as the leader's flags say".to_owned(),
        (seconds @ 1.., _) => format!("keeps {seconds} seconds"),
        (0, revisions @ 1..) => format!("keeps {revisions} revisions"),
        _ => "off".to_owned(),
    };
    let mut rows = vec![
        ("name", tenant.name.clone()),
        ("id", tenant.id.to_string()),
        ("state", state_with_alarms(listed)),
        ("access", access(&settings)),
        ("size", of(|usage| usage.bytes, settings.quota_bytes, size)),
        ("leases", of(|usage| usage.leases, settings.max_leases, number)),
        ("automatic compaction", compaction),
        ("weight", number(settings.weight)),
        ("protected", if settings.protected { "yes" } else { "no" }.to_owned()),
    ];
    rows.extend(listed.shared_names.iter().map(|shared| ("shared client name", shared_name(&tenant.name, shared))));
    rows.extend(tenant.origin.iter().map(|origin| ("came from", daymark_core::text::name(&origin.source))));
    if let Some(layout) = &tenant.layout {
        let prefix = daymark_core::text::name;
        rows.extend(
            (!layout.whole.is_empty()).then(|| ("part of", format!("{}: {}", layout.whole, prefix(&layout.prefix)))),
        );
        rows.extend(layout.departures.iter().map(|it| ("split off", format!("{}: {}", it.name, prefix(&it.prefix)))));
    }
    let moved = tenant.fence.iter().filter(|fence| fence.state() == FenceState::Moved);
    rows.extend(
        moved.map(|it| {
            ("moved to", format!("{}, at revision {}", daymark_core::text::name(&it.destination), it.revision))
        }),
    );
    if let Some(usage) = &listed.usage {
        let compacted = if usage.compact_revision > 0 { number(usage.compact_revision) } else { "never".to_owned() };
        rows.extend([
            ("keys", keys(usage)),
            ("revision", number(usage.revision)),
            ("compacted", compacted),
            ("held by bookmarks", size(usage.held_bytes)),
            ("cluster id", format!("{:x}", usage.cluster_id)),
        ]);
    }
    rows.extend([
        ("on all members:", String::new()),
        ("  requests a second", of_each(|usage| usage.requests_per_second as i64, settings.requests_per_second)),
        ("  connections", of_each(|usage| usage.connections, settings.max_connections)),
        ("  watchers", of_each(|usage| usage.watchers, settings.max_watchers)),
    ]);
    if let Some(usage) = &listed.usage {
        rows.extend([
            ("  watchers behind", number(usage.watchers_behind)),
            ("  refused by a limit", format!("{} of {} requests", usage.refused, usage.requests)),
            ("  waited for the rate", format!("{:.1} s", usage.waited_seconds)),
        ]);
    }
    output::table(&rows.into_iter().map(|(label, value)| [label.to_owned(), value]).collect::<Vec<_>>())
}

/// One tenant as JSON. Settings and usage have the names of the API.
pub fn json(listed: &ListedTenant) -> Value {
    let (tenant, settings) = parts(listed);
    let usage = listed.usage.as_ref().map(|usage| {
        json!({
            "revision": usage.revision, "compact_revision": usage.compact_revision, "bytes": usage.bytes,
            "keys": usage.keys, "leases": usage.leases, "held_bytes": usage.held_bytes, "alarms": alarms(usage),
            "cluster_id": format!("{:x}", usage.cluster_id), "requests": usage.requests,
            "requests_per_second": usage.requests_per_second,
            "refused": usage.refused, "waited_seconds": usage.waited_seconds, "connections": usage.connections,
            "watchers": usage.watchers, "watchers_behind": usage.watchers_behind, "lost_bookmarks": usage.lost_bookmarks,
        })
    });
    let state = state(&tenant, &settings);
    let fence = tenant.fence.as_ref().filter(|fence| fence.state() == FenceState::Moved);
    let moved_to = fence.map(|fence| json!({ "destination": fence.destination, "revision": fence.revision }));
    let shared = listed.shared_names.iter().map(|it| json!({ "client_name": it.client_name, "reaches": it.reaches }));
    json!({
        "name": tenant.name, "id": tenant.id, "state": state, "version": tenant.version, "replaces": tenant.replaces,
        "created_unix_seconds": tenant.created_unix_seconds, "kamaji": tenant.kamaji,
        "settings": settings_json(&settings), "usage": usage, "shared_names": Vec::from_iter(shared),
        "came_from": tenant.origin.map(|origin| origin.source), "moved_to": moved_to,
    })
}

/// Settings as JSON, with the names of the API.
pub fn settings_json(settings: &TenantSettings) -> Value {
    json!({
        "client_names": settings.client_names, "open": settings.open, "suspended": settings.suspended,
        "quota_bytes": settings.quota_bytes, "requests_per_second": settings.requests_per_second,
        "max_watchers": settings.max_watchers, "max_leases": settings.max_leases,
        "max_connections": settings.max_connections, "weight": settings.weight,
        "keep_seconds": settings.keep_seconds, "keep_revisions": settings.keep_revisions,
        "protected": settings.protected,
    })
}

/// Who reaches a tenant, beside its own users and root of the cluster.
pub fn access(settings: &TenantSettings) -> String {
    let open = settings.open.then(|| "open".to_owned());
    let ways: Vec<_> = open.into_iter().chain(settings.client_names.iter().map(|name| format!("CN={name}"))).collect();
    if ways.is_empty() { "login only".to_owned() } else { ways.join(", ") }
}

fn parts(listed: &ListedTenant) -> (Tenant, TenantSettings) {
    let mut tenant = listed.tenant.clone().unwrap_or_default();
    let settings = tenant.settings.take().unwrap_or_default();
    (tenant, settings)
}

fn state(tenant: &Tenant, settings: &TenantSettings) -> &'static str {
    match tenant.fence.as_ref().map_or(FenceState::Serving, |fence| fence.state()) {
        _ if tenant.filling => "filling",
        FenceState::Arriving => "arriving",
        FenceState::Moved => "moved",
        FenceState::Frozen => "frozen",
        FenceState::Serving if settings.suspended => "suspended",
        FenceState::Serving => "serving",
    }
}

fn state_with_alarms(listed: &ListedTenant) -> String {
    let (tenant, settings) = parts(listed);
    [vec![state(&tenant, &settings)], listed.usage.as_ref().map(alarms).unwrap_or_default()].concat().join(", ")
}

fn alarms(usage: &TenantUsage) -> Vec<&'static str> {
    usage.alarms.iter().map(|alarm| alarm.alarm().as_str_name()).collect()
}

fn keys(usage: &TenantUsage) -> String {
    if usage.keys < 0 { "counting".to_owned() } else { usage.keys.to_string() }
}

fn limit(max: i64, text: fn(i64) -> String) -> String {
    if max > 0 { text(max) } else { "none".to_owned() }
}

/// A number of bytes for people.
pub fn size(bytes: i64) -> String {
    BinaryBytes(bytes.max(0).unsigned_abs()).to_string()
}
