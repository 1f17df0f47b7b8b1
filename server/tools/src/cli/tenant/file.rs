//! Reads the file of `daymark tenant apply`, which describes the tenants of a cluster in YAML or JSON:
//!
//! ```yaml
//! defaults:
//!   requests_per_second: 500
//! tenants:
//!   blue: {client_names: [blue-apiserver], quota_bytes: 4GiB, protected: true}
//!   play: {open: true}
//! ```
//!
//! A mistake must not become a default in silence, so unknown and repeated keys are refused, each with its line.

use std::collections::BTreeSet;
use std::fmt::Display;

use daymark_admin::tenants::apply::{Described, DescribedTenant};
use daymark_core::tenant_settings::{self, NAME_RULE};
use daymark_member::saved::yaml::{self, Document, Entry, Node, Value};

use super::settings::{limit, limit_of_bytes};

/// Parses the text of a tenant file.
pub fn parse(text: &str) -> Result<Described, String> {
    yaml::read(text, |Document { root, second_line }| {
        if let Some(line) = second_line {
            return Err(at(line, "a file has one document"));
        }
        let mut described = Described::default();
        let entries = entries(&root)?;
        for entry in entries {
            match entry.key.as_str() {
                "defaults" => {
                    let settings = tenant(entry)?.settings;
                    if !settings.client_names.is_empty() || settings.open || settings.suspended || settings.protected {
                        return Err(at(entry.line, "only limits and history have defaults"));
                    }
                    described.defaults = Some(settings);
                }
                "tenants" => described.tenants = tenants(&entry.node)?,
                key => {
                    return Err(at(entry.line, format!("the key {key:?} is unknown; a file has defaults and tenants")));
                }
            }
        }
        // With --prune, an empty file would delete all tenants.
        match entries.iter().any(|entry| entry.key == "tenants") {
            true => Ok(described),
            false => Err(at(root.line, "the key tenants is missing")),
        }
    })
}

fn tenants(node: &Node) -> Result<Vec<DescribedTenant>, String> {
    let named = |entry: &Entry| match tenant_settings::is_name(&entry.key) {
        true => tenant(entry),
        false => Err(at(entry.line, format!("{:?}: {NAME_RULE}", entry.key))),
    };
    entries(node)?.iter().map(named).collect()
}

fn tenant(entry: &Entry) -> Result<DescribedTenant, String> {
    let mut tenant = DescribedTenant { name: entry.key.clone(), ..DescribedTenant::default() };
    let DescribedTenant { settings, says_suspended, .. } = &mut tenant;
    for Entry { key, line, node: Node { value, .. } } in entries(&entry.node)? {
        let limit = if key == "quota_bytes" { limit_of_bytes } else { limit };
        let set = |setting: &mut i64| number(value, limit).map(|it| *setting = it);
        let result = match key.as_str() {
            "quota_bytes" => set(&mut settings.quota_bytes),
            "requests_per_second" => set(&mut settings.requests_per_second),
            "max_watchers" => set(&mut settings.max_watchers),
            "max_leases" => set(&mut settings.max_leases),
            "max_connections" => set(&mut settings.max_connections),
            "weight" => set(&mut settings.weight),
            "keep_seconds" => set(&mut settings.keep_seconds),
            "keep_revisions" => set(&mut settings.keep_revisions),
            "open" => boolean(value).map(|it| settings.open = it),
            "protected" => boolean(value).map(|it| settings.protected = it),
            "suspended" => boolean(value).map(|it| (settings.suspended, *says_suspended) = (it, true)),
            "client_names" => names(value).map(|names| settings.client_names = names),
            _ => return Err(at(*line, format!("the setting {key:?} is unknown"))),
        };
        result.map_err(|why| at(*line, format!("{key}: {why}")))?;
    }
    tenant_settings::check(settings).map_err(|why| at(entry.line, format!("{}: {why}", entry.key)))?;
    Ok(tenant)
}

/// The entries of a map. An empty value is an empty map.
fn entries(node: &Node) -> Result<&[Entry], String> {
    let entries = match &node.value {
        Value::Map(entries) => entries.as_slice(),
        Value::Null => &[],
        _ => return Err(at(node.line, "keys with values are expected")),
    };
    let mut keys = BTreeSet::new();
    match entries.iter().find(|entry| !keys.insert(&entry.key)) {
        Some(Entry { key, line, .. }) => Err(at(*line, format!("the key {key:?} is repeated"))),
        None => Ok(entries),
    }
}

fn names(value: &Value) -> Result<Vec<String>, String> {
    let name = |item: &Node| match item.value.written() {
        Some(name) => Ok(name.to_owned()),
        None => Err(format!("the item in line {} must be a name, not {}", item.line, item.value.kind())),
    };
    match value {
        Value::List(items) => items.iter().map(name).collect(),
        Value::Null => Ok(Vec::new()),
        _ => Err("a list is expected, such as [one, other]".into()),
    }
}

/// Digits are decimal even after a zero, as in the flags. Other notations are YAML's, such as the `1e+06` of Helm.
fn number(value: &Value, limit: fn(&str) -> Result<i64, String>) -> Result<i64, String> {
    match value {
        Value::Number { digits, written } => limit(written).or_else(|_| limit(digits)),
        other => limit(other.written().unwrap_or_default()),
    }
}

fn boolean(value: &Value) -> Result<bool, String> {
    match value {
        Value::Bool { value, .. } => Ok(*value),
        other => {
            other.written().unwrap_or_default().to_lowercase().parse().map_err(|_| "true or false is expected".into())
        }
    }
}

fn at(line: usize, why: impl Display) -> String {
    format!("line {line}: {why}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_as_they_are_written() {
        let text = "defaults: {weight: 2}\ntenants:\n  blue:\n    client_names: [007, no, 'null']\n    \
                    quota_bytes: none\n  1e3:\n";
        let json = r#"{"defaults": {"weight": 2},
            "tenants": {"blue": {"client_names": ["007", "no", "null"], "quota_bytes": "none"}, "1e3": {}}}"#;
        for text in [text, json] {
            let Described { defaults, tenants } = parse(text).unwrap();
            assert_eq!((defaults.unwrap().weight, &*tenants[1].name), (2, "1e3"));
            assert_eq!(tenants[0].settings.client_names, ["007", "no", "null"]);
            assert_eq!(tenants[0].settings.quota_bytes, -1);
        }
    }

    #[test]
    fn the_output_of_a_template_is_read() {
        let text =
            "---\n# empty\n---\ntenants:\n  a: {protected: yes, open: 'True', max_leases: 1e+06, weight: 010}\n---\n";
        let settings = parse(text).unwrap().tenants.remove(0).settings;
        assert_eq!(
            (settings.protected, settings.open, settings.max_leases, settings.weight),
            (true, true, 1_000_000, 10)
        );
    }

    #[test]
    fn mistakes_are_refused_with_their_line() {
        for (text, words) in [
            ("", "tenants is missing"),
            ("[]", "keys with values"),
            ("tenants:\n  a:\n    client_names:\n    - null\n", "the item in line 4 must be a name"),
            ("tenants:\n  a:\n    protected:\n", "line 3: protected: true or false"),
            ("tenants:\n  a:\u{a0}{}\n", "line 2 has a no-break space"),
            ("defaults:\n", "tenants is missing"),
            ("tenants:\n  a:\n  a:\n", "line 3: the key \"a\" is repeated"),
            ("tenants:\n  a:\n    quota: 1\n", "line 3: the setting \"quota\" is unknown"),
            ("tenants:\n  a: {quota_bytes: 0}\n", "line 2: quota_bytes: a number above 0"),
            ("tenants:\n  a: {weight: 17}\n", "between 1 and 16"),
            ("tenants:\n  a: {client_names: x}\n", "a list is expected"),
            ("tenants:\n  Blue:\n", "lower-case"),
            ("defaults: {open: true}\ntenants:\n", "only limits and history"),
            ("tenants:\n---\ntenants:\n", "one document"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(words), "{text:?}: {error}");
        }
    }
}
