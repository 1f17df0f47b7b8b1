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

use anyhow::{Context, anyhow, bail, ensure};
use daymark_admin::tenants::apply::{Described, DescribedTenant};
use daymark_member::config::file::json_as_yaml;
use saphyr_parser::{Event, Parser, ScalarStyle, StrInput};

use super::settings::{limit, limit_of_bytes};

struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    line: usize,
}

/// Reads a file in UTF-8 or UTF-16, as editors save it.
pub fn parse(bytes: &[u8]) -> anyhow::Result<Described> {
    let text = json_as_yaml(&daymark_backup::saved_text::decode(bytes)?);
    let mut reader = Reader { parser: Parser::new_from_str(&text), line: 1 };
    reader.document().map_err(|error| anyhow!("line {}: {error:#}", reader.line))
}

impl<'a> Reader<'a> {
    fn document(&mut self) -> anyhow::Result<Described> {
        let (mut described, mut has_tenants) = (Described::default(), false);
        self.map(|reader, key| match key {
            "defaults" => reader.tenant(String::new()).and_then(|DescribedTenant { settings, .. }| {
                let is_of_one =
                    !settings.client_names.is_empty() || settings.open || settings.suspended || settings.protected;
                ensure!(!is_of_one, "only limits and history have defaults");
                described.defaults = Some(settings);
                Ok(())
            }),
            "tenants" => {
                has_tenants = true;
                reader.map(|reader, name| {
                    ensure!(
                        daymark_core::tenant_settings::is_name(name),
                        "{name:?}: {}",
                        daymark_core::tenant_settings::NAME_RULE
                    );
                    reader.tenant(name.to_owned()).map(|tenant| described.tenants.push(tenant))
                })
            }
            _ => bail!("the key {key:?} is unknown; a file has defaults and tenants"),
        })?;
        // With --prune, an empty file would delete all tenants.
        ensure!(has_tenants, "the key tenants is missing");
        ensure!(matches!(self.next()?, Event::StreamEnd), "a file has one document");
        Ok(described)
    }

    fn tenant(&mut self, name: String) -> anyhow::Result<DescribedTenant> {
        let mut tenant = DescribedTenant { name, ..DescribedTenant::default() };
        let DescribedTenant { settings, says_suspended, .. } = &mut tenant;
        self.map(|reader, key| {
            let mut text = || reader.next().and_then(scalar).with_context(|| key.to_owned());
            let limit = if key == "quota_bytes" { limit_of_bytes } else { limit };
            let mut set =
                |setting: &mut i64| limit(&text()?).map(|it| *setting = it).map_err(|why| anyhow!("{key}: {why}"));
            match key {
                "quota_bytes" => set(&mut settings.quota_bytes),
                "requests_per_second" => set(&mut settings.requests_per_second),
                "max_watchers" => set(&mut settings.max_watchers),
                "max_leases" => set(&mut settings.max_leases),
                "max_connections" => set(&mut settings.max_connections),
                "weight" => set(&mut settings.weight),
                "keep_seconds" => set(&mut settings.keep_seconds),
                "keep_revisions" => set(&mut settings.keep_revisions),
                "open" => reader.boolean(key).map(|it| settings.open = it),
                "protected" => reader.boolean(key).map(|it| settings.protected = it),
                "suspended" => reader.boolean(key).map(|it| (settings.suspended, *says_suspended) = (it, true)),
                "client_names" => reader.list().map(|names| settings.client_names = names).context("client_names"),
                _ => bail!("the setting {key:?} is unknown"),
            }
        })?;
        daymark_core::tenant_settings::check(settings).map_err(|why| anyhow!("{}: {why}", tenant.name))?;
        Ok(tenant)
    }

    /// Calls `entry` with each key of a map, to read its value. An empty value is an empty map.
    fn map(&mut self, mut entry: impl FnMut(&mut Self, &str) -> anyhow::Result<()>) -> anyhow::Result<()> {
        match self.next()? {
            Event::MappingStart(..) => {}
            event if is_null(&event) => return Ok(()),
            _ => bail!("keys with values are expected"),
        }
        let mut keys = std::collections::BTreeSet::new();
        loop {
            let key = match self.next()? {
                Event::MappingEnd => return Ok(()),
                event => scalar(event)?,
            };
            ensure!(keys.insert(key.clone()), "the key {key:?} is repeated");
            entry(self, &key)?;
        }
    }

    fn list(&mut self) -> anyhow::Result<Vec<String>> {
        match self.next()? {
            Event::SequenceStart(..) => {}
            event if is_null(&event) => return Ok(Vec::new()),
            _ => bail!("a list is expected, such as [one, other]"),
        }
        let mut items = Vec::new();
        loop {
            match self.next()? {
                Event::SequenceEnd => return Ok(items),
                event => items.push(scalar(event)?),
            }
        }
    }

    fn boolean(&mut self, key: &str) -> anyhow::Result<bool> {
        let text = self.next().and_then(scalar).with_context(|| key.to_owned())?;
        text.to_lowercase().parse().map_err(|_| anyhow!("{key}: true or false is expected"))
    }

    fn next(&mut self) -> anyhow::Result<Event<'a>> {
        loop {
            let (event, span) = match self.parser.next() {
                None => return Ok(Event::StreamEnd),
                Some(Ok(next)) => next,
                Some(Err(error)) => {
                    self.line = error.marker().line();
                    bail!("{}", error.info());
                }
            };
            self.line = span.start.line();
            match event {
                Event::StreamStart | Event::DocumentStart(_) | Event::DocumentEnd | Event::Nothing => {}
                Event::Alias(_) => bail!("aliases are not read; give shared limits under defaults"),
                event => return Ok(event),
            }
        }
    }
}

fn is_null(event: &Event<'_>) -> bool {
    matches!(event, Event::Scalar(text, ScalarStyle::Plain, ..) if ["", "~", "null"].contains(&&**text))
}

fn scalar(event: Event<'_>) -> anyhow::Result<String> {
    match event {
        Event::Scalar(text, ..) => Ok(text.into_owned()),
        _ => bail!("one value is expected"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_as_editors_save_it() {
        let text = "defaults: {weight: 2}\r\ntenants:\r\n  blue:\r\n    client_names: [007]\r\n    quota_bytes: none\r\n  1e3:\r\n";
        let wide: Vec<u8> = "\u{feff}".encode_utf16().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect();
        let json = br#"{"defaults": {"weight": 2}, "tenants": {"blue": {"client_names": ["007"], "quota_bytes": "none"}, "1e3": {}}}"#;
        for bytes in [text.as_bytes(), format!("\u{feff}{text}").as_bytes(), &wide, json] {
            let Described { defaults, tenants } = parse(bytes).unwrap();
            assert_eq!((defaults.unwrap().weight, &*tenants[1].name), (2, "1e3"));
            assert_eq!(
                (&tenants[0].settings.client_names[..], tenants[0].settings.quota_bytes),
                (&["007".into()][..], -1)
            );
        }
    }

    #[test]
    fn mistakes_are_refused_with_their_line() {
        for (text, words) in [
            ("", "keys with values"),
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
            let error = parse(text.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(words), "{text:?}: {error}");
        }
    }
}
