//! [`KeyRange`] names the keys that a get, a delete, a watch or a permission refers to. It converts them into the `key`
//! and `range_end` fields of etcd's API.

use bytes::Bytes;

/// One key or a set of neighbouring keys.
///
/// ```
/// # use daymark_client::KeyRange;
/// assert_eq!(KeyRange::key("jobs/1"), "jobs/1".into());
/// assert_eq!(KeyRange::prefix("jobs/").into_wire(), KeyRange::between("jobs/", "jobs0").into_wire());
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyRange {
    /// Exactly this key.
    Key(Bytes),
    /// Every key with this prefix. The empty prefix means all keys.
    Prefix(Bytes),
    /// Every key from the first bound (inclusive) to the second (exclusive).
    Between(Bytes, Bytes),
    /// Every key from this one on.
    From(Bytes),
    /// Every key.
    All,
}

impl KeyRange {
    /// Exactly this key.
    pub fn key(key: impl Into<Bytes>) -> Self {
        Self::Key(key.into())
    }

    /// Every key with this prefix.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        Self::Prefix(prefix.into())
    }

    /// Every key from `start` (inclusive) to `end` (exclusive).
    pub fn between(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self::Between(start.into(), end.into())
    }

    /// Returns `(key, range_end)`, the form that requests of etcd's API use.
    pub fn into_wire(self) -> (Bytes, Bytes) {
        const ZERO: Bytes = Bytes::from_static(&[0]);
        const ONE: Bytes = Bytes::from_static(&[1]);
        match self {
            Self::Key(key) => (key, Bytes::new()),
            Self::Prefix(prefix) if prefix.is_empty() => (ZERO, ZERO),
            Self::Prefix(prefix) => {
                let end = prefix_end(&prefix).unwrap_or(ZERO);
                (prefix, end)
            }
            // There are no such keys; but on the wire an empty end means one key, and a zero byte means all that
            // follow.
            Self::Between(_, end) if end.is_empty() || end[..] == [0] => (ONE, ONE),
            Self::Between(start, end) if start.is_empty() => (ZERO, end),
            Self::Between(start, end) => (start, end),
            Self::From(start) if start.is_empty() => (ZERO, ZERO),
            Self::From(start) => (start, ZERO),
            Self::All => (ZERO, ZERO),
        }
    }
}

impl From<&'static str> for KeyRange {
    fn from(key: &'static str) -> Self {
        Self::key(key)
    }
}

impl From<String> for KeyRange {
    fn from(key: String) -> Self {
        Self::key(key)
    }
}

impl From<Bytes> for KeyRange {
    fn from(key: Bytes) -> Self {
        Self::key(key)
    }
}

/// The first key behind all keys with this prefix; none if the prefix is all 0xff.
fn prefix_end(prefix: &[u8]) -> Option<Bytes> {
    let last = prefix.iter().rposition(|&byte| byte != 0xff)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_in_etcds_notation() {
        let cases: [(KeyRange, &[u8], &[u8]); 13] = [
            (KeyRange::key("a"), b"a", b""),
            (KeyRange::prefix("a"), b"a", b"b"),
            (KeyRange::prefix("a\x7f"), b"a\x7f", b"a\x80"),
            (KeyRange::Prefix(Bytes::from_static(b"a\xff\xff")), b"a\xff\xff", b"b"),
            (KeyRange::Prefix(Bytes::from_static(b"\xff")), b"\xff", b"\0"),
            (KeyRange::prefix(""), b"\0", b"\0"),
            (KeyRange::between("a", "c"), b"a", b"c"),
            (KeyRange::between("", "c"), b"\0", b"c"),
            (KeyRange::between("a", ""), b"\x01", b"\x01"),
            (KeyRange::between("a", "\0"), b"\x01", b"\x01"),
            (KeyRange::between("", ""), b"\x01", b"\x01"),
            (KeyRange::From(Bytes::from_static(b"m")), b"m", b"\0"),
            (KeyRange::All, b"\0", b"\0"),
        ];
        for (range, key, end) in cases {
            let shown = format!("{range:?}");
            assert_eq!(range.into_wire(), (Bytes::from_static(key), Bytes::from_static(end)), "{shown}");
        }
    }
}
