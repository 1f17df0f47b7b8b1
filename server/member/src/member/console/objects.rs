//! Describes Kubernetes objects for the page of a key and for the page Watch. `daymark_diagnostics::kubernetes`
//! decodes them.

use daymark_core::text;
use daymark_diagnostics::kubernetes::{Change, Differences, Stored, View, decode, differences};

use super::responses::{Described, Difference, FieldChange, Summary, Versions};

/// How many changed fields the page Watch names for an event, and how much of each.
const SUMMARY_CHANGES_MAX: usize = 3;
const SUMMARY_CHANGE_BYTES_MAX: usize = 160;

fn compare(before: &Option<Stored>, after: &Option<Stored>, view: View) -> Option<Differences> {
    match (before, after) {
        (Some(Stored::Object(before)), Some(Stored::Object(after))) => Some(differences(before, after, view)),
        _ => None,
    }
}

/// Describes both values, and their difference.
pub(super) fn in_full(before: &[u8], after: &[u8], view: View) -> Versions {
    let (before, after) = (decode(before), decode(after));
    let describe = |stored: &Stored| match stored {
        Stored::Encrypted(_) => Described::Encrypted { title: stored.to_string(), is_encrypted: true },
        Stored::Object(object) => Described::Object {
            title: stored.to_string(),
            api_version: object.api_version().to_owned(),
            encoding: object.encoding,
            damage: object.damage,
            is_secret: object.is_secret(),
            has_managed_fields: object.has_managed_fields(),
            yaml: object.yaml(view),
            // As a text, because JavaScript would round large numbers. The page indents it.
            json: text::json(&object.fields(view).to_string()),
        },
    };
    let field = |change: &Change| {
        let [before, after] = change.yaml();
        FieldChange { path: change.path.clone(), before, after }
    };
    let difference = compare(&before, &after, view)
        .map(|it| Difference { changes: it.changes.iter().map(field).collect(), has_more: it.has_more });
    Versions { before: before.as_ref().map(describe), after: after.as_ref().map(describe), difference }
}

/// Describes `after` and its first changes, if it is a value of Kubernetes.
pub(super) fn summary(before: &[u8], after: &[u8]) -> Option<Summary> {
    let (before, after) = (decode(before), decode(after));
    let stored = after.as_ref()?;
    let changes = compare(&before, &after, View::default()).unwrap_or_default().changes;
    let line = |change: &Change| {
        let line = change.to_string();
        let kept = &line[..line.floor_char_boundary(SUMMARY_CHANGE_BYTES_MAX)];
        format!("{kept}{}", if kept.len() < line.len() { "…" } else { "" })
    };
    Some(Summary {
        title: stored.to_string(),
        changes: changes.iter().take(SUMMARY_CHANGES_MAX).map(line).collect(),
        more: changes.len().saturating_sub(SUMMARY_CHANGES_MAX),
    })
}
