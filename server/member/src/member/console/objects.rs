//! Describes Kubernetes objects for the page of a key and for the page Watch. `daymark_diagnostics::kubernetes`
//! decodes them.

use daymark_core::text;
use daymark_diagnostics::kubernetes::{Change, Differences, Stored, View, decode, differences};
use serde_json::{Value, json};

/// How many changed fields the page Watch names for an event, and how much of each.
const SUMMARY_CHANGES_MAX: usize = 3;
const SUMMARY_CHANGE_BYTES_MAX: usize = 160;

fn compare(before: &Option<Stored>, after: &Option<Stored>, view: View) -> Option<Differences> {
    match (before, after) {
        (Some(Stored::Object(before)), Some(Stored::Object(after))) => Some(differences(before, after, view)),
        _ => None,
    }
}

/// Returns `before` and `after`, each null unless it is a value of Kubernetes, and `changes` if both are objects.
pub(super) fn in_full(before: &[u8], after: &[u8], view: View) -> Value {
    let (before, after) = (decode(before), decode(after));
    let describe = |stored: &Stored| match stored {
        Stored::Encrypted(_) => json!({ "title": stored.to_string(), "isEncrypted": true }),
        Stored::Object(object) => json!({
            "title": stored.to_string(),
            "apiVersion": object.api_version(),
            "encoding": object.encoding,
            "damage": object.damage,
            "isSecret": object.is_secret(),
            "hasManagedFields": object.has_managed_fields(),
            "yaml": object.yaml(view),
            // As a text, because JavaScript would round large numbers. The page indents it.
            "json": text::json(&object.fields(view).to_string()),
        }),
    };
    let mut answer = json!({ "before": before.as_ref().map(describe), "after": after.as_ref().map(describe) });
    if let Some(Differences { changes, has_more }) = compare(&before, &after, view) {
        let describe = |change: &Change| {
            let [before, after] = change.yaml();
            json!({ "path": change.path, "before": before, "after": after })
        };
        answer["changes"] = changes.iter().map(describe).collect();
        answer["hasMore"] = has_more.into();
    }
    answer
}

/// Returns the `title` of `after`, its first `changes`, and how many `more` there are. Null if it is no value of
/// Kubernetes.
pub(super) fn summary(before: &[u8], after: &[u8]) -> Value {
    let (before, after) = (decode(before), decode(after));
    let Some(stored) = &after else { return Value::Null };
    let changes = compare(&before, &after, View::default()).unwrap_or_default().changes;
    let line = |change: &Change| {
        let line = change.to_string();
        let kept = &line[..line.floor_char_boundary(SUMMARY_CHANGE_BYTES_MAX)];
        format!("{kept}{}", if kept.len() < line.len() { "…" } else { "" })
    };
    json!({
        "title": stored.to_string(),
        "changes": changes.iter().take(SUMMARY_CHANGES_MAX).map(line).collect::<Vec<_>>(),
        "more": changes.len().saturating_sub(SUMMARY_CHANGES_MAX),
    })
}
