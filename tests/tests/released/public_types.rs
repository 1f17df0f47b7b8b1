//! New public enums, and new structs whose fields are all public, are `#[non_exhaustive]`, so that later releases can
//! extend them. The check reads the hand-written sources of the public crates, and relies on rustfmt's layout.

use std::{collections::BTreeSet, fs};

const SOURCES: [&str; 3] = ["api/src", "client/src", "testing/src"];

/// These were released without the attribute, and adding it would break programs. The list never grows.
const RELEASED_EXHAUSTIVE: [&str; 14] = [
    "client/src/low_level/auth.rs: Access",
    "client/src/low_level/bookmark.rs: BookmarkOptions",
    "client/src/low_level/config.rs: Config",
    "client/src/low_level/config.rs: Credentials",
    "client/src/low_level/config.rs: Tls",
    "client/src/low_level/dial/tcp.rs: Tcp",
    "client/src/low_level/error.rs: ClientError",
    "client/src/low_level/history.rs: Verdict",
    "client/src/low_level/key_range.rs: KeyRange",
    "client/src/low_level/kv.rs: DeleteOptions",
    "client/src/low_level/kv.rs: GetOptions",
    "client/src/low_level/kv.rs: PutOptions",
    "client/src/low_level/watch.rs: Update",
    "client/src/low_level/watch.rs: WatchOptions",
];

/// The names of the public types in `source` that another crate can construct or match exhaustively.
fn exhaustive_types(source: &str) -> Vec<&str> {
    let lines: Vec<_> = source.lines().map(|line| line.split("//").next().unwrap_or_default().trim()).collect();
    let mut names = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        let Some(rest) = line.strip_prefix("pub enum ").or_else(|| line.strip_prefix("pub struct ")) else { continue };
        let mut attributes = lines[..index].iter().rev().take_while(|line| !line.ends_with(['{', '}', ';']));
        let is_marked = attributes.any(|line| *line == "#[non_exhaustive]");
        if !is_marked && (line.starts_with("pub enum ") || !has_private_field(&lines[index..].join(" "))) {
            names.extend(rest.split([' ', '<', '(', ';']).next());
        }
    }
    names
}

/// Whether the struct at the start of `code` has a field that is not `pub`.
fn has_private_field(code: &str) -> bool {
    let mut depth = 0;
    // The content of the last outermost brackets, without nested brackets. At the end, these are the fields.
    let mut fields = String::new();
    for character in code.replace("->", "").chars() {
        match (character, depth) {
            (';', 0) | ('}', 1) => break,
            ('{' | '(' | '[' | '<', _) => {
                if depth == 0 {
                    fields.clear();
                } else if depth == 1 && character == '(' {
                    // This tells `pub(crate)` from `pub`.
                    fields.push(character);
                }
                depth += 1;
            }
            ('}' | ')' | ']' | '>', _) => depth -= 1,
            (_, 1) => fields.push(character),
            _ => {}
        }
    }
    let mut fields = fields.split(',').map(|field| field.trim_start_matches([' ', '#']));
    fields.any(|field| !field.is_empty() && !field.starts_with("pub "))
}

#[test]
fn new_public_types_are_non_exhaustive() {
    let package = daymark_tests::package();
    let root = package.parent().expect("the workspace");
    let mut paths = SOURCES.map(|folder| root.join(folder)).to_vec();
    let mut found = BTreeSet::new();
    while let Some(path) = paths.pop() {
        if path.is_dir() && !path.ends_with("api/src/generated") {
            paths.extend(fs::read_dir(&path).expect("a folder").map(|entry| entry.expect("an entry").path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = fs::read_to_string(&path).expect("UTF-8");
            let file = path.strip_prefix(root).expect("in the workspace").display();
            found.extend(exhaustive_types(&source).iter().map(|name| format!("{file}: {name}")));
        }
    }
    for released in RELEASED_EXHAUSTIVE {
        assert!(found.remove(released), "{released} has moved, or is no longer exhaustive, which breaks programs");
    }
    assert!(found.is_empty(), "add #[non_exhaustive] to {found:#?}");
}

#[test]
fn each_form_of_exhaustive_type_is_detected() {
    let source = "
        #[non_exhaustive]
        #[derive(Debug)]
        pub enum Marked {}
        pub enum Enum {}
        pub(crate) enum Internal {}
        pub struct Unit;
        pub struct Tuple(pub [u8; 2], pub (u8, u8));
        pub struct Newtype(u8);
        pub struct Named<F: Fn(u8) -> u8> {
            /// One, two.
            #[doc(hidden)]
            pub map: BTreeMap<u8, F>,
        }
        pub struct Restricted {
            pub first: u8,
            pub(crate) second: u8,
        }";
    assert_eq!(exhaustive_types(source), ["Enum", "Unit", "Tuple", "Named"]);
}
