//! The rules of the house that a machine can check: headers, who may name whom, leftovers, sizes. Reads the
//! sources only; knows nothing of what they do.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Lines of a file after which somebody should ask whether it has two jobs. If so, split it; if not, name it in
/// [`LONG_FILES`]. Never pack its lines to fit.
const FILE_LINES_MAX: usize = 900;
/// Files that are longer, each with the reason.
const LONG_FILES: &[(&str, &str)] = &[];

/// Code that `api/tests/generated.rs` writes. The rules do not apply to it.
const GENERATED: &str = "api/src/generated";

/// Parts of the server, and what each may not use outside its tests: other parts, and crates of ours. What a
/// whole crate may not use is in `deny.toml`.
const FORBIDDEN: &[(&str, &[&str])] = &[
    ("member/services", &["daymark_net"]),
    ("member/admission", &["daymark_net", "member/services"]),
    ("member/background", &["daymark_net", "member/services"]),
    ("state/watch", &["state/apply", "daymark_raft"]),
    ("state/auth", &["daymark_raft", "daymark_storage"]),
];

/// Names of outside crates, and the only places that may use them.
const CONFINED: &[(&str, &[&str])] = &[
    ("openraft::", &["raft/"]),
    ("rocksdb::", &["storage/src/backend/rocks"]),
    ("tonic::", &["server/net/", "client/", "api/", "benches/", "tests/"]),
];

fn root() -> PathBuf {
    daymark_tests::package().parent().expect("the workspace").to_path_buf()
}

/// Every file with this ending, relative to the workspace, without what is generated or hidden.
fn files(ending: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let mut folders = vec![root()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("a readable folder") {
            let path = entry.expect("a readable entry").path();
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            if path.is_dir() && !name.starts_with('.') && name != "target" && !path.ends_with(GENERATED) {
                folders.push(path);
            } else if name.ends_with(ending) {
                let relative = path.strip_prefix(root()).expect("below the root").to_string_lossy().into_owned();
                found.push((relative, fs::read_to_string(&path).expect("sources are UTF-8")));
            }
        }
    }
    found.sort();
    assert!(!found.is_empty(), "no {ending} files: the rules would check nothing");
    found
}

/// What remains of a line without its comment. Good enough here: no rule looks for something that holds `//`.
fn code(line: &str) -> &str {
    line.split("//").next().unwrap_or_default()
}

fn assert_none(what: &str, found: &[String]) {
    assert!(found.is_empty(), "{what}:\n{}", found.join("\n"));
}

#[test]
fn every_source_file_begins_with_what_it_is() {
    let missing: Vec<_> = files(".rs").into_iter().filter(|(_, text)| !text.starts_with("//! ")).map(|f| f.0).collect();
    assert_none("files without a //! header", &missing);
    let empty: Vec<_> =
        files(".rs").into_iter().filter(|(_, text)| text.starts_with("//! Placeholder")).map(|f| f.0).collect();
    assert_none("placeholders", &empty);
}

/// Other programs embed these crates. Clippy keeps them from printing.
#[test]
fn the_libraries_leave_the_process_to_their_caller() {
    let unwanted =
        ["anyhow", "clap", "stdin()", "stdout()", "stderr()", "signal::", "Runtime::new", "new_current_thread"];
    let mut found = Vec::new();
    for (path, text) in files(".rs") {
        if ["admin", "backup", "undo"].iter().any(|name| path.starts_with(&format!("server/{name}/src/"))) {
            let lines = production(&path, &text).lines().map(code);
            let hits = lines.filter(|line| unwanted.iter().any(|name| line.contains(name)));
            found.extend(hits.map(|line| format!("{path}: {}", line.trim())));
        }
    }
    assert_none("untyped errors, flags, standard streams, signals or runtimes in a library", &found);
}

#[test]
fn one_place_asks_for_the_number_of_cores() {
    let mut found = Vec::new();
    for (path, text) in files(".rs") {
        let is_of_server = ["raft/", "server/", "storage/", "tls/"].iter().any(|folder| path.starts_with(folder));
        let asks = production(&path, &text).contains("available_parallelism");
        if is_of_server && asks && path != "storage/src/cores.rs" {
            found.push(path);
        }
    }
    assert_none("files that ignore --daymark-cores", &found);
}

/// The lines of a source file that are compiled into the product: none of a file of tests.
fn production<'a>(path: &str, text: &'a str) -> &'a str {
    if path.contains("/tests") { "" } else { text.split("\n#[cfg(test)]\nmod tests {").next().unwrap_or_default() }
}

/// Users of `daymark-testing` must not have to compile RocksDB, nor must the fuzzers and the tests of the crates below
/// the member. The build of the workspace cannot show that, because other crates turn the feature on.
#[test]
fn some_crates_build_and_test_without_rocksdb() {
    for package in ["daymark-testing", "daymark-fuzz", "daymark-state", "daymark-diagnostics", "daymark-net"] {
        let mut tree = Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()));
        let tree = tree.args(["tree", "--locked", "--offline", "--package", package]).current_dir(root());
        let output = tree.output().expect("cargo starts");
        let crates = String::from_utf8_lossy(&output.stdout);
        assert!(crates.contains("daymark-core"), "{}", String::from_utf8_lossy(&output.stderr));
        let found = crates.lines().filter(|line| line.contains("rocksdb") || line.contains("jemalloc"));
        assert_none(&format!("crates that {package} does not need"), &found.map(str::to_owned).collect::<Vec<_>>());
    }
}

/// The parts of the server, which are the folders and files right below the `src` of its crates, as `member/services`,
/// and what each uses outside its tests: other parts of its crate, and crates of ours as `daymark_raft`.
fn parts_of_the_server() -> BTreeMap<String, BTreeSet<String>> {
    let mut parts: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (path, text) in files(".rs") {
        let Some((owner, within)) = path.strip_prefix("server/").and_then(|path| path.split_once("/src/")) else {
            continue;
        };
        let part = format!("{owner}/{}", within.split('/').next().unwrap_or_default().trim_end_matches(".rs"));
        let uses = parts.entry(part.clone()).or_default();
        for line in production(&path, &text).lines().map(code) {
            let is_name = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == '_';
            let name = |rest: &str| rest.split(|letter| !is_name(letter)).next().unwrap_or_default().to_owned();
            uses.extend(line.split("crate::").skip(1).map(|rest| format!("{owner}/{}", name(rest))));
            uses.extend(line.split("daymark_").skip(1).map(|rest| format!("daymark_{}", name(rest))));
        }
        uses.remove(&part);
    }
    parts.retain(|part, _| !part.ends_with("/lib"));
    assert!(parts.len() > 10, "few parts were found: the rules would check nothing");
    parts
}

#[test]
fn parts_of_the_server_use_only_what_they_may() {
    let parts = parts_of_the_server();
    let mut wrong = Vec::new();
    for (part, forbidden) in FORBIDDEN {
        let uses = parts.get(*part).unwrap_or_else(|| panic!("the server has no {part}"));
        wrong.extend(
            forbidden.iter().filter(|other| uses.contains(**other)).map(|other| format!("{part} uses {other}")),
        );
    }
    assert_none("forbidden uses", &wrong);
}

#[test]
fn parts_of_the_server_do_not_use_each_other_in_circles() {
    let mut parts = parts_of_the_server();
    let names: BTreeSet<_> = parts.keys().cloned().collect();
    parts.values_mut().for_each(|uses| uses.retain(|other| names.contains(other)));
    // Whoever uses nobody any more is below the others, and is taken away.
    while let Some(lowest) = parts.iter().find(|(_, uses)| uses.is_empty()).map(|(part, _)| part.clone()) {
        parts.remove(&lowest);
        parts.values_mut().for_each(|uses| uses.retain(|other| *other != lowest));
    }
    let circles: Vec<_> = parts.into_iter().map(|(part, uses)| format!("{part} uses {uses:?}")).collect();
    assert_none("parts that use each other in a circle, or stand above one", &circles);
}

#[test]
fn openraft_rocksdb_and_tonic_stay_where_they_belong() {
    let mut wrong = Vec::new();
    for (path, text) in files(".rs") {
        for (name, places) in CONFINED {
            if path == "tests/tests/tidy.rs" || places.iter().any(|place| path.starts_with(place)) {
                continue;
            }
            let uses = |line: &str| code(line).contains(name) || code(line).trim() == format!("use {}{{", name);
            wrong.extend(
                text.lines().enumerate().filter(|(_, l)| uses(l)).map(|(n, _)| format!("{path}:{}: {name}", n + 1)),
            );
        }
    }
    assert_none("crates named outside their place", &wrong);
}

/// Checkouts share a target directory: what one has compiled, the next one takes for its own.
#[test]
fn no_build_knows_where_its_sources_were() {
    let directory = ["CARGO", "MANIFEST", "DIR"].join("_");
    let names = |line: &str| line.contains("env!(") && line.contains(&directory);
    let found = files(".rs").into_iter().filter(|(path, _)| !path.ends_with("build.rs"));
    let found: Vec<_> = found.filter(|(_, text)| text.lines().any(names)).map(|(path, _)| path).collect();
    assert_none("paths of a checkout in what is compiled; tests run in their package's directory", &found);
}

#[test]
fn nothing_is_left_over() {
    // Put together here, so that this file does not find itself.
    let leftovers = ["FIX", "TO"].map(|start| format!("{start}{}", if start == "FIX" { "ME" } else { "DO" }));
    let mut found = Vec::new();
    for ending in [".rs", ".toml", ".sh", ".md", ".proto"] {
        for (path, text) in files(ending) {
            let hits = text.lines().enumerate().filter(|(_, line)| leftovers.iter().any(|word| line.contains(word)));
            found.extend(hits.map(|(n, line)| format!("{path}:{}: {}", n + 1, line.trim())));
        }
    }
    assert_none("leftovers", &found);
}

#[test]
fn files_are_of_a_size_that_can_be_read() {
    let long = files(".rs").into_iter().map(|(path, text)| (path, text.lines().count()));
    let long =
        long.filter(|(path, lines)| *lines > FILE_LINES_MAX && !LONG_FILES.iter().any(|(known, _)| known == path));
    let long: Vec<_> = long.map(|(path, lines)| format!("{path}: {lines} lines")).collect();
    assert_none("files over the limit without a reason in LONG_FILES", &long);
    for (path, _) in LONG_FILES {
        let lines = fs::read_to_string(root().join(path)).map_or(0, |text| text.lines().count());
        assert!(lines > FILE_LINES_MAX, "{path} is not long any more: take it off LONG_FILES");
    }
}

/// The type whose own methods begin on this line; nothing for an implementation of a trait.
fn implemented_type(line: &str) -> Option<&str> {
    let mut rest = line.strip_prefix("impl")?;
    if rest.starts_with('<') {
        let mut depth = 0;
        let end = rest.char_indices().find(|&(at, letter)| {
            match letter {
                '<' => depth += 1,
                '>' if !rest[..at].ends_with('-') => depth -= 1,
                _ => {}
            }
            depth == 0
        });
        rest = &rest[end?.0 + 1..];
    }
    let name = rest.trim_start().split(|letter: char| !letter.is_alphanumeric()).next()?;
    (!rest.contains(" for ")).then_some(name)
}

/// The public items of a source file that no example shows. An item is shown if its documentation has an example or
/// points to one. A method is also shown if the example of its type calls it.
fn items_without_example(text: &str) -> Vec<String> {
    let mut examples = BTreeMap::new();
    let (mut missing, mut above, mut within) = (Vec::new(), String::new(), None);
    for line in text.lines() {
        let trimmed = line.trim_start();
        if trimmed.starts_with("///") || trimmed.starts_with("#[") {
            above.push_str(trimmed.trim_start_matches('/'));
            continue;
        }
        let above = std::mem::take(&mut above);
        within = implemented_type(line).or(within).filter(|_| line != "}");
        let Some(rest) = trimmed.strip_prefix("pub ") else { continue };
        let mut words = rest.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
        let kinds = ["fn", "struct", "enum", "trait", "type"];
        let Some(name) = words.find(|word| kinds.contains(word)).and_then(|_| words.next()) else { continue };
        let example = above.split("```").nth(1);
        let calls = |example: &String| {
            [format!(".{name}("), format!(".{name}::<"), format!("::{name}(")].iter().any(|call| example.contains(call))
        };
        let is_called = within.and_then(|owner| examples.get(owner)).is_some_and(calls);
        if example.is_none() && !is_called && !above.contains("for an example") {
            missing.push(within.map_or(name.to_owned(), |owner| format!("{owner}::{name}")));
        }
        examples.insert(name, example.unwrap_or_default().to_owned());
    }
    missing
}

#[test]
fn public_items_of_the_client_have_examples() {
    let sample =
        "/// ```\n/// a.shown();\n/// ```\npub struct A;\nimpl A {\n    pub fn shown() {}\n    pub fn not() {}\n}";
    assert_eq!(items_without_example(&format!("{sample}\npub enum B {{}}")), ["A::not", "B"]);
    let mut missing = Vec::new();
    for (path, text) in files(".rs").into_iter().filter(|(path, _)| path.starts_with("client/src/")) {
        missing.extend(items_without_example(&text).into_iter().map(|item| format!("{path}: {item}")));
    }
    assert_none("public items without an example", &missing);
}

/// Such a path says that the file lies deeper than what it belongs to.
#[test]
fn no_file_names_what_is_three_modules_above() {
    let climbs = ["super"; 3].join("::");
    let found = files(".rs").into_iter().filter(|(_, text)| text.contains(&climbs)).map(|(path, _)| path);
    assert_none("files that climb three modules", &found.collect::<Vec<_>>());
}

#[test]
fn metrics_of_our_own_are_documented() {
    let page = fs::read_to_string(root().join("docs/guides/monitoring.md")).expect("a document");
    let has_metrics = |path: &str| path.contains("metrics") || path.ends_with("/exposition.rs");
    let sources = files(".rs").into_iter().filter(|(path, _)| path.starts_with("server/") && has_metrics(path));
    let metrics: String = sources.map(|(path, text)| production(&path, &text).to_owned()).collect();
    let names: Vec<_> = metrics.split('"').filter(|text| text.starts_with("daymark_")).collect();
    assert!(!names.is_empty(), "no names found: the rule would check nothing");
    let missing = names.into_iter().filter(|name| !page.contains(&format!("`{name}`"))).map(str::to_owned);
    assert_none("metrics that docs/guides/monitoring.md does not name", &missing.collect::<Vec<_>>());
}

#[test]
fn every_source_file_is_part_of_its_crate() {
    let sources = files(".rs");
    let mut dead = Vec::new();
    for (path, _) in &sources {
        let path = Path::new(path);
        let stem = path.file_stem().expect("a name").to_string_lossy();
        let folder = path.parent().expect("a folder").to_string_lossy().into_owned();
        let is_root = ["lib", "main", "build"].contains(&&*stem)
            || ["/tests", "/benches", "/examples", "/fuzz_targets"].iter().any(|roots| folder.ends_with(roots));
        if is_root && !folder.contains("src/") {
            continue;
        }
        let (module, owner) = if stem == "mod" {
            let parent = path.parent().expect("a folder");
            (parent.file_name().expect("a name").to_string_lossy(), parent.parent().expect("nested"))
        } else {
            (stem, path.parent().expect("a folder"))
        };
        let declares = |text: &str| text.lines().any(|l| code(l).trim_end().ends_with(&format!("mod {module};")));
        // The declaring file is in the same folder, or is the folder's own file beside it.
        let named = sources.iter().any(|(other, text)| {
            let other = Path::new(other);
            let beside = other.parent() == Some(owner) || other.with_extension("") == owner;
            beside && other != path && declares(text)
        });
        if !named {
            dead.push(path.display().to_string());
        }
    }
    assert_none("files that no module declares", &dead);
}

/// Where texts are the protocol, and are therefore decoded. Each entry has a file and a part of the line.
const DECODERS: &[(&str, &str)] = &[
    // etcd's API identifies errors, alarms and health by their texts.
    ("client/src/low_level/refusal.rs", ""),
    ("client/src/low_level/error.rs", "tenant="),
    ("server/admin/src/error.rs", "tenant="),
    ("server/core/src/messages.rs", "DISK_LOW"),
    ("server/diagnostics/src/health/status_errors.rs", ""),
    ("server/member/src/take_over/etcd_peer.rs", "has been compacted"),
    ("server/tools/src/cli/data/session.rs", "\"etcdserver: \""),
    // These texts are those of RocksDB, prost, serde and the standard library.
    ("storage/src/backend/rocks/", ""),
    ("server/net/src/", "recursion limit"),
    ("server/admin/src/cluster/probe.rs", "(os error"),
];

/// Whether `line` searches a value that is named like a message, or searches or compares anything with several words.
fn decides_by_text(line: &str) -> bool {
    const SEARCHES: &str = "contains starts_with ends_with strip_prefix strip_suffix find split split_once rsplit_once";
    const MESSAGES: &str = "error message message() reason why cause warning refusal said to_string() text()";
    let is_prose = |argument: &str| {
        let literal = argument.trim_start_matches("&format!(").strip_prefix('"').and_then(|it| it.split('"').next());
        literal.is_some_and(|it| it.split(' ').filter(|word| word.contains(char::is_lowercase)).count() > 1)
    };
    let searches = |method| {
        line.match_indices(&format!(".{method}(")).any(|(at, call)| {
            let argument = &line[at + call.len()..];
            MESSAGES.split(' ').any(|name| line[..at].ends_with(name))
                || is_prose(argument)
                || argument.starts_with("words")
        })
    };
    SEARCHES.split(' ').any(searches) || ["== ", "!= "].iter().any(|sign| line.split(sign).skip(1).any(is_prose))
}

#[test]
fn no_decision_depends_on_the_words_of_a_message() {
    for line in ["error.contains(known)", "it.starts_with(\"flags are ignored\")", "text == \"no leader\""] {
        assert!(decides_by_text(line), "{line}");
    }
    let mut found = Vec::new();
    for (path, text) in files(".rs").iter().filter(|(path, _)| !path.starts_with("tests/")) {
        let is_decoder = |line: &str| DECODERS.iter().any(|(file, part)| path.starts_with(file) && line.contains(part));
        let lines = production(path, text).lines().filter(|line| decides_by_text(code(line)) && !is_decoder(line));
        found.extend(lines.map(|line| format!("{path}: {}", line.trim())));
    }
    assert_none("decisions by the text of a message, which need a type instead", &found);
}
