//! The names and types of the fields of Kubernetes' built-in kinds. `scripts/kubernetes_schema.py` writes them into
//! `schema.txt`, which has two kinds of lines:
//!
//! ```text
//! apps/v1/Deployment Deployment                               a kind, and its message
//! Secret 1:metadata:ObjectMeta 2:data:%bytes 3:type:?string   a message, and its fields as NUMBER:NAME:TYPE
//! ```
//!
//! A type is a message, or begins with a small letter. The sign before it gives the [`Shape`]. A field without a name
//! is a message whose fields JSON shows among those of its parent.

use std::collections::BTreeMap;
use std::sync::LazyLock;

/// The rest of each line, by its first word.
static LINES: LazyLock<BTreeMap<&str, &str>> = LazyLock::new(|| {
    let lines = include_str!("schema.txt").lines().filter(|line| !line.starts_with('#'));
    lines.map(|line| line.split_once(' ').unwrap_or((line, ""))).collect()
});

/// The fields of a kind that the table lacks. All stored kinds begin with their metadata.
const UNKNOWN_KIND: &str = "1:metadata:ObjectMeta";

/// The fields of a message. The default has none.
#[derive(Clone, Copy, Default)]
pub(super) struct Message(&'static str);

/// A field of a message.
pub(super) struct Field {
    pub name: &'static str,
    pub shape: Shape,
    pub type_name: &'static str,
}

/// How many values a field has.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Shape {
    Single,
    /// `?`: a single value, which JSON leaves out if it is zero, false or empty.
    NonZero,
    /// `*`
    List,
    /// `%`: values by name.
    Map,
}

impl Message {
    pub fn of_kind(api_version: &str, kind: &str) -> Self {
        let name = LINES.get(format!("{api_version}/{kind}").as_str());
        name.and_then(|name| Self::named(name)).unwrap_or(Self(UNKNOWN_KIND))
    }

    pub fn named(name: &str) -> Option<Self> {
        LINES.get(name).map(|fields| Self(fields))
    }

    pub fn field(self, number: u64) -> Option<Field> {
        let mut fields = self.0.split(' ').filter_map(|field| field.split_once(':'));
        let (name, type_name) = fields.find(|(it, _)| it.parse() == Ok(number))?.1.split_once(':')?;
        let shape = match type_name.as_bytes().first()? {
            b'?' => Shape::NonZero,
            b'*' => Shape::List,
            b'%' => Shape::Map,
            _ => Shape::Single,
        };
        Some(Field { name, shape, type_name: type_name.trim_start_matches(['?', '*', '%']) })
    }
}
