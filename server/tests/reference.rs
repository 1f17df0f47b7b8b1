//! Generates the reference in `docs/reference/settings.md` from the table of settings, and checks that the page is current.
//! With `DAYMARK_GENERATED=write` it writes the page instead.

use std::collections::BTreeSet;
use std::fs;

use daymark_member::config::flags::{Kind, RawSettings};
use daymark_member::config::table::{self, Flag, GROUPS, Handling};
use daymark_member::config::{env, file, gates};
use daymark_tests::process::Program;

const PAGE: &str = "../docs/reference/settings.md";
/// The line after which the page is generated.
const MARKER: &str =
    "<!-- The rest is generated: DAYMARK_GENERATED=write ./test.sh -p daymark-server reference:: -->\n";
const COLUMNS: [&str; 4] = ["flag", "key in a file", "default", "meaning"];

/// Escapes what Markdown would take for markup. An underscore within a word is none, and stays easy to search for.
fn prose(text: &str) -> String {
    let mut escaped = String::new();
    for letter in text.chars() {
        if "|<*\\".contains(letter) || (letter == '_' && !escaped.ends_with(char::is_alphanumeric)) {
            escaped.push('\\');
        }
        escaped.push(letter);
    }
    escaped
}

fn code(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("`{}`", text.replace('|', "\\|")) }
}

fn line(cells: &[impl AsRef<str>]) -> String {
    let cell = |text: &str| if text.is_empty() { " |".to_owned() } else { format!(" {text} |") };
    format!("|{}\n", cells.iter().map(|text| cell(text.as_ref())).collect::<String>())
}

/// A heading, a paragraph if `intro` has one, and a table. Nothing if there are no rows.
fn section(title: &str, intro: &str, columns: &[&str], rows: impl Iterator<Item = String>) -> String {
    let rows: String = rows.collect();
    if rows.is_empty() {
        return rows;
    }
    let intro = if intro.is_empty() { String::new() } else { format!("{intro}\n\n") };
    format!("\n### {title}\n\n{intro}{}|{}\n{rows}", line(columns), "---|".repeat(columns.len()))
}

/// The variable of a setting, if a member reads one. It does not read `ETCD_VERSION`, for example.
fn variable(flag: &Flag) -> Option<String> {
    let name = env::environment_name(flag.name);
    let value = if flag.default.is_empty() { "1" } else { flag.default };
    let mut given = RawSettings::default();
    // A variable whose value is refused is read, too.
    let is_refused = env::merge(&mut given, [(name.clone().into(), value.into())].into_iter()).is_err();
    (is_refused || given.has(flag.name)).then_some(name)
}

fn row(flag: &Flag) -> String {
    let name = table::find(flag.name).map(|flag| format!("--{}", flag.name));
    let form = match flag.kind {
        _ if flag.key.is_empty() => "",
        Kind::Duration => " (nanoseconds)",
        Kind::List => " (list)",
        _ => "",
    };
    let meaning = match flag.handling {
        Handling::Used | Handling::Silent => flag.meaning.to_owned(),
        Handling::Gate(gate) => format!("sets the feature gate {gate}, unless --feature-gates names it"),
        Handling::Accepted(why) => format!("{}. No effect: {why}", flag.meaning),
        Handling::Refused(why) => format!("{}. Refused: {why}", flag.meaning),
    };
    let by_rule = format!("ETCD_{}", flag.name.to_uppercase().replace('-', "_"));
    let has_variable = name.is_some() && flag.name != "version";
    assert_eq!(variable(flag), has_variable.then_some(by_rule), "{PAGE} states this rule for variables");
    line(&[code(&name.unwrap_or_default()), code(flag.key) + form, code(flag.default), prose(&meaning)])
}

fn reference() -> String {
    let mut text = String::new();
    for group in GROUPS {
        let used = group.flags.iter().filter(|flag| matches!(flag.handling, Handling::Used | Handling::Gate(_)));
        text += &section(group.title, "", &COLUMNS, used.map(row));
    }
    let file_only = table::settings().filter(|flag| table::find(flag.name).is_none());
    text += &section("Only in a file", "", &COLUMNS, file_only.map(row));

    let intro = "`--feature-gates=Name=true,Other=false` sets them. `AllAlpha` and `AllBeta` stand for all gates of a \
                 stage.";
    let gates = gates::GATES.iter().map(|gate| {
        let meaning =
            format!("{}{}", gate.meaning, gate.no_effect.map_or(String::new(), |why| format!(". No effect: {why}")));
        line(&[code(gate.name), gate.stage.to_owned(), code(&gate.default.to_string()), prose(&meaning)])
    });
    text += &section("Feature gates", intro, &["gate", "stage", "default", "meaning"], gates);

    let rows = |wanted: fn(Handling) -> bool| table::all().filter(move |flag| wanted(flag.handling)).map(row);
    let intro = "With another value than the default, a warning at the start gives the reason.";
    text += &section("Accepted without effect", intro, &COLUMNS, rows(|it| matches!(it, Handling::Accepted(_))));
    let intro = "With another value than the default, the member does not start.";
    text += &section("Refused", intro, &COLUMNS, rows(|it| matches!(it, Handling::Refused(_))));
    let keys = file::WITHOUT_EFFECT.iter().map(|key| line(&["", &code(key), "", "has no effect here"]));
    text + &section("Ignored", "They cause no warning.", &COLUMNS, rows(|it| it == Handling::Silent).chain(keys))
}

/// The page as it has to be: its written part, and a fresh reference.
fn current_page() -> String {
    let page = fs::read_to_string(PAGE).expect("the page");
    let (written, _) = page.split_once(MARKER).unwrap_or_else(|| panic!("{PAGE} lacks the line {MARKER}"));
    format!("{written}{MARKER}{}", reference())
}

/// One test, so that nothing reads the page while it is written.
#[test]
fn the_page_is_current_complete_and_true() {
    let current = current_page();
    if std::env::var("DAYMARK_GENERATED").is_ok_and(|mode| mode == "write") {
        fs::write(PAGE, &current).expect("the page is written");
    }
    let page = fs::read_to_string(PAGE).expect("the page");
    let difference = page.lines().zip(current.lines()).find(|(committed, current)| committed != current);
    assert!(page == current, "{PAGE} is stale: run this test with DAYMARK_GENERATED=write\n{difference:#?}");

    check_every_flag_has_one_row(&page);
    let (_, example) = page.split_once("```yaml\n").expect("an example of a file");
    let (_, warnings) = file::parse(example.split("```").next().expect("its text")).expect("the example is taken");
    assert!(warnings.is_empty(), "{warnings:?}");
}

/// Takes the flags from the program's help and from the table, so that the generator cannot leave any out.
fn check_every_flag_has_one_row(page: &str) {
    let help = Program::daymark().command().arg("--help").output().expect("the program runs").stdout;
    let help = String::from_utf8(help).expect("text");
    let shown = help.lines().filter_map(|line| Some(line.strip_prefix("  --")?.split_once(" '")?.0));
    let mut names: BTreeSet<_> = shown.collect();
    assert!(names.len() > 100, "few flags were found in the help: {names:?}");
    names.extend(table::all().map(|flag| flag.name));
    names.retain(|name| page.matches(&format!("\n| `--{name}` |")).count() != 1);
    assert!(names.is_empty(), "flags without exactly one row in {PAGE}: {names:?}");
}
