//! Compares two objects field by field. Entries of a list are matched by their name where they have one, so a new
//! container or condition is one change, wherever it stands.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use daymark_core::text;
use serde_json::Value;

use super::{Object, View, cut, yaml};

/// The most changes that are listed. A person reads no more, and each has its own copy of its path.
const CHANGES_MAX: usize = 1000;
/// The length from which on a path is not extended. The values below it count as one.
const PATH_BYTES_MAX: usize = 1000;
/// The fields by which Kubernetes tells the entries of a list apart.
const ENTRY_KEYS: [&str; 8] = ["name", "type", "key", "mountPath", "ip", "containerPort", "port", "manager"];

/// The fields in which two objects differ, in the order of their names.
#[derive(Debug, Default)]
pub struct Differences {
    pub changes: Vec<Change>,
    /// Whether there are further changes, too many to list.
    pub has_more: bool,
}

/// A field that was added, removed or changed. A hidden value that has changed is hidden on both sides.
#[derive(Debug, PartialEq)]
pub struct Change {
    /// Such as `spec.containers[name=web].image`. It is safe for a terminal.
    pub path: String,
    pub before: Option<Value>,
    pub after: Option<Value>,
}

/// Returns what has changed from `before` to `after`.
pub fn differences(before: &Object, after: &Object, view: View) -> Differences {
    let [real, shown] = [View { shows_secrets: true, ..view }, view].map(|it| [before.fields(it), after.fields(it)]);
    let side = |index: usize| Some(Side { real: &real[index], shown: &shown[index] });
    let mut differences = Differences::default();
    differences.compare("", side(0), side(1));
    differences
}

/// A value of one of the objects. The real value decides whether it has changed, and only the shown one is reported.
#[derive(Clone, Copy)]
struct Side<'a> {
    real: &'a Value,
    shown: &'a Value,
}

impl Side<'_> {
    fn get(self, index: impl serde_json::value::Index) -> Option<Self> {
        Some(Self { real: self.real.get(&index)?, shown: self.shown.get(&index)? })
    }
}

impl Differences {
    fn compare(&mut self, path: &str, before: Option<Side>, after: Option<Side>) {
        if self.has_more || before.map(|it| it.real) == after.map(|it| it.real) {
            return;
        }
        if let Some((before, after)) = before.zip(after).filter(|_| path.len() < PATH_BYTES_MAX) {
            match (before.shown, after.shown) {
                (Value::Object(old), Value::Object(new)) => {
                    for name in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
                        self.compare(&field_path(path, name), before.get(name), after.get(name));
                    }
                    return;
                }
                (Value::Array(old), Value::Array(new)) => return self.compare_lists(path, [before, after], [old, new]),
                _ => {}
            }
        }
        self.push(path.to_owned(), before.map(|it| it.shown.clone()), after.map(|it| it.shown.clone()));
    }

    fn compare_lists(&mut self, path: &str, [before, after]: [Side; 2], [old, new]: [&[Value]; 2]) {
        let named = ENTRY_KEYS.iter().find_map(|key| Some((key, indexes_by(key, old)?, indexes_by(key, new)?)));
        if let Some((key, old_indexes, new_indexes)) = named {
            for name in old_indexes.keys().chain(new_indexes.keys()).collect::<BTreeSet<_>>() {
                let before = old_indexes.get(name).and_then(|index| before.get(index));
                let after = new_indexes.get(name).and_then(|index| after.get(index));
                self.compare(&format!("{path}[{key}={}]", text::name(cut(name))), before, after);
            }
            // The order matters for init containers and environment variables.
            let is_kept = |name: &String| old_indexes.contains_key(name) && new_indexes.contains_key(name);
            let order = |list: &[Value]| list.iter().filter_map(|it| name_of(it, key)).filter(is_kept).collect();
            let [old_order, new_order]: [Value; 2] = [order(old), order(new)];
            if old_order != new_order {
                self.push(format!("{path} (order)"), Some(old_order), Some(new_order));
            }
            return;
        }
        // An equal end is left out, so that an inserted entry does not change all that follow it.
        let tail = old.iter().rev().zip(new.iter().rev()).take_while(|(old, new)| old == new).count();
        for index in 0..old.len().max(new.len()) - tail {
            let before = before.get(index).filter(|_| index + tail < old.len());
            let after = after.get(index).filter(|_| index + tail < new.len());
            self.compare(&format!("{path}[{index}]"), before, after);
        }
    }

    fn push(&mut self, path: String, before: Option<Value>, after: Option<Value>) {
        self.has_more = self.changes.len() == CHANGES_MAX;
        if !self.has_more {
            self.changes.push(Change { path, before, after });
        }
    }
}

fn name_of(entry: &Value, key: &str) -> Option<String> {
    match entry.get(key)? {
        Value::String(name) => Some(name.clone()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

/// The index of each entry by its field `key`, if that field tells all entries apart.
fn indexes_by(key: &str, list: &[Value]) -> Option<BTreeMap<String, usize>> {
    let indexes = list.iter().enumerate().map(|(index, entry)| Some((name_of(entry, key)?, index)));
    indexes.collect::<Option<BTreeMap<_, _>>>().filter(|indexes| indexes.len() == list.len())
}

fn field_path(parent: &str, name: &str) -> String {
    let name = cut(name);
    if name.is_empty() || name.contains(|it: char| !it.is_ascii_alphanumeric() && !"_-#".contains(it)) {
        return format!("{parent}[{}]", text::json(&Value::from(name).to_string()));
    }
    if parent.is_empty() { name.to_owned() } else { format!("{parent}.{name}") }
}

impl Change {
    /// The old and the new value as YAML, each with a final line feed. They are safe for a terminal.
    pub fn yaml(&self) -> [Option<String>; 2] {
        [&self.before, &self.after].map(|value| value.as_ref().map(yaml::document))
    }
}

/// Writes one line that is safe for a terminal: `~ PATH: OLD -> NEW`, `+ PATH: NEW` or `- PATH: OLD`.
impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.before.as_ref().map(yaml::inline), self.after.as_ref().map(yaml::inline)) {
            (Some(before), Some(after)) => write!(f, "~ {}: {before} -> {after}", self.path),
            (Some(before), None) => write!(f, "- {}: {before}", self.path),
            (None, after) => write!(f, "+ {}: {}", self.path, after.unwrap_or_default()),
        }
    }
}
