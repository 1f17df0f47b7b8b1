//! Where the consumers of a bookmark store their positions: in the key `.feed/NAME` of their namespace. See
//! `docs/formats/checkpoint.md`. Members need this to tell these keys from events, and commands to find a position.

use daymark_api::daymark::v1::Bookmark;

/// The prefix of all positions in a namespace.
pub const PREFIX: &str = ".feed/";

/// The namespaces in which a consumer of `bookmark` may run, each with the consumer's name in it. The first is the
/// empty one. Both the range and the name of a bookmark begin with its namespace, the name in escaped form.
pub fn namespaces(bookmark: &Bookmark) -> impl Iterator<Item = (&[u8], &str)> {
    (0..=bookmark.key.len()).map_while(|length| {
        let namespace = &bookmark.key[..length];
        Some((namespace, bookmark.name.strip_prefix(&namespace.escape_ascii().to_string())?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_begins_both_the_name_and_the_range() {
        let bookmark = Bookmark { name: r"\xff/count".into(), key: b"\xff/jobs/"[..].into(), ..Default::default() };
        let expected: [(&[u8], &str); 3] = [(b"", r"\xff/count"), (b"\xff", "/count"), (b"\xff/", "count")];
        assert_eq!(namespaces(&bookmark).collect::<Vec<_>>(), expected);
    }
}
