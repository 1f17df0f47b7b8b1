//! What `daymark undo` is to take back: a set of revisions, and perhaps only the keys of one Namespace of Kubernetes.

use std::ffi::OsStr;
use std::fmt;
use std::ops::RangeInclusive;

use anyhow::ensure;
use clap::{ArgGroup, Args, value_parser};

use super::plan::Sources;
use crate::times::Second;

#[derive(Args)]
#[command(group(ArgGroup::new("what").required(true).args(["revision", "since", "since_revision"])))]
pub struct ChoiceFlags {
    /// Take back this revision. Several are written as in 7,10-20.
    #[arg(long, value_name = "REVISIONS", value_parser = Revisions::parse)]
    revision: Option<Revisions>,
    /// Take back all changes from this time on: 10m (ago), 14:05, "2026-03-01 14:05" or 2026-03-01T14:05:00Z.
    #[arg(long, value_name = "TIME", value_parser = Second::parse)]
    since: Option<Second>,
    /// Take back all changes from this revision on.
    #[arg(long, value_name = "REVISION", value_parser = value_parser!(i64).range(2..))]
    since_revision: Option<i64>,
    /// Keep the changes after this time.
    #[arg(long, value_name = "TIME", value_parser = Second::parse, conflicts_with = "revision")]
    until: Option<Second>,
}

impl ChoiceFlags {
    /// The revisions that the flags name. They end no later than the present one.
    pub async fn revisions(&self, sources: &mut Sources<'_>) -> anyhow::Result<Revisions> {
        let now = sources.now;
        let first = match (&self.revision, self.since, self.since_revision) {
            (Some(given), ..) => {
                ensure!(given.last() <= now, "revision {} is in the future; the current one is {now}", given.last());
                return Ok(given.clone());
            }
            (_, Some(since), _) => sources.revision_at(Second(since.0 - 1)).await? + 1,
            (.., first) => first.unwrap_or(now + 1),
        };
        ensure!(first <= now || self.since.is_some(), "revision {first} is in the future; the current one is {now}");
        ensure!(self.until.is_none() || self.since <= self.until, "--until is before --since");
        let last = match self.until {
            Some(until) => sources.revision_at(until).await?.min(now),
            None => now,
        };
        Ok(Revisions(Vec::from_iter(Some(first..=last).filter(|span| !span.is_empty()))))
    }
}

/// A set of revisions: ascending spans that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Revisions(Vec<RangeInclusive<i64>>);

impl Revisions {
    fn parse(text: &str) -> Result<Self, &'static str> {
        let span = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let (first, last) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
            (2..=last).contains(&first).then_some(first..=last)
        };
        let spans: Option<Vec<_>> = text.split(',').map(span).collect();
        spans.map(Self::of).ok_or("revisions from 2 on are expected, as in 48211 or 7,10-20")
    }

    /// The union of `spans`.
    pub fn of(mut spans: Vec<RangeInclusive<i64>>) -> Self {
        spans.sort_by_key(|span| *span.start());
        spans.dedup_by(|next, joined| {
            let touches = *next.start() <= joined.end().saturating_add(1);
            if touches {
                *joined = *joined.start()..=*joined.end().max(next.end());
            }
            touches
        });
        Self(spans)
    }

    /// The first one, unless there is none.
    pub fn first(&self) -> Option<i64> {
        self.0.first().map(|span| *span.start())
    }

    /// The last one; 0 if there is none.
    pub fn last(&self) -> i64 {
        self.0.last().map_or(0, |span| *span.end())
    }

    /// Whether any of them is among `revisions`.
    pub fn meets(&self, revisions: RangeInclusive<i64>) -> bool {
        let next = self.0.get(self.0.partition_point(|span| span.end() < revisions.start()));
        !revisions.is_empty() && next.is_some_and(|span| span.start() <= revisions.end())
    }
}

impl fmt::Display for Revisions {
    /// As the flag takes them.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |span: &RangeInclusive<i64>| match span.start() == span.end() {
            true => span.start().to_string(),
            false => format!("{}-{}", span.start(), span.end()),
        };
        f.write_str(&self.0.iter().map(text).collect::<Vec<_>>().join(","))
    }
}

/// The keys of one Namespace of Kubernetes.
pub struct Namespace {
    /// The length of the API server's prefix, without its last slash.
    root_bytes: usize,
    name: Vec<u8>,
}

impl Namespace {
    /// The Namespace `name` of the API server with the prefix `root`.
    pub fn new(root: &OsStr, name: &str) -> Self {
        let root = root.as_encoded_bytes();
        Self { root_bytes: root.strip_suffix(b"/").unwrap_or(root).len(), name: name.into() }
    }

    /// Whether `key`, which has the API server's prefix, is the Namespace or an object in it. Names have no slash, and
    /// the group of a resource is in a key only if it has a dot.
    pub fn has(&self, key: &[u8]) -> bool {
        let parts: Vec<_> = key[self.root_bytes.min(key.len())..].split(|byte| *byte == b'/').collect();
        let is_group = |part: &[u8]| part.contains(&b'.') || part == b"services";
        match parts[..] {
            [b"", b"namespaces", name] => name == self.name,
            [b"", resource, name, _] => name == self.name && !is_group(resource),
            [b"", group, _, name, _] => name == self.name && is_group(group),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_are_joined_and_printed_as_they_are_read() {
        let revisions = Revisions::parse("20, 7,10-12,13,11-15,7").unwrap();
        assert_eq!(revisions.to_string(), "7,10-15,20");
        assert_eq!(
            [6..=6, 7..=7, 8..=9, 8..=10, 21..=30].map(|span| revisions.meets(span)),
            [false, true, false, true, false]
        );
        for text in ["", "1", "0", "-5", "5-", "9-3", "5,,6", "x"] {
            assert!(Revisions::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_namespace_has_its_objects_and_no_others() {
        for root in ["/registry", "/registry/"] {
            let has = |key: &str| Namespace::new(root.as_ref(), "shop").has(format!("/registry{key}").as_bytes());
            for key in ["/namespaces/shop", "/secrets/shop/a", "/services/specs/shop/a", "/example.org/carts/shop/a"] {
                assert!(has(key), "{key}");
            }
            for key in
                ["/namespaces/shop2", "/secrets/other/shop", "/example.org/shop/a", "/minions/shop", "2/pods/shop/a"]
            {
                assert!(!has(key), "{key}");
            }
        }
    }
}
