//! Scripts keep working: `script.txt` gives the same exit codes and JSON with the last release and with today's program.
//! JSON may gain fields. `DAYMARK_RELEASED_BIN` selects another earlier program, from which no difference is allowed.

use daymark_tests::{
    cluster::Cluster,
    command::{Outcome, Run},
    ports,
    process::{Program, clear_settings},
    released,
};
use serde_json::Value;

use super::CHEAP_HASHES;

/// The fields whose values differ between two runs. Only their types are compared.
const VOLATILE: &str = "time seconds created_unix_seconds series spans[0].bytes bookmarks[0].id json[0].hash \
                        usage.requests usage.requests_per_second usage.connections members[0].version \
                        disk_free_bytes size_bytes calls.slow calls.refused findings";

struct Line {
    command: &'static str,
    may_fail: bool,
    /// The differences that are allowed, as [`differences`] words them.
    allowed: Vec<&'static str>,
}

fn script() -> Vec<Line> {
    let mut lines = Vec::<Line>::new();
    for text in include_str!("script.txt").lines().filter(|text| !text.is_empty() && !text.starts_with('#')) {
        if let Some(allowance) = text.strip_prefix("    ") {
            let (difference, _) = allowance.split_once(" | corrects: ").expect("a difference names the wrong result");
            lines.last_mut().expect("a command").allowed.push(difference);
        } else {
            lines.push(Line {
                command: text.trim_start_matches("! "),
                may_fail: text.starts_with('!'),
                allowed: Vec::new(),
            });
        }
    }
    lines
}

/// `program` is both the command and the server. Equal ports give equal ids.
fn run(script: &[Line], program: &Program, ports: [(u16, u16); 3]) -> Vec<Outcome> {
    let clusters = ports.map(|ports| {
        Cluster::builder(1)
            .program(program)
            .ports(&[ports])
            .in_memory()
            .flags(&[CHEAP_HASHES, "--daymark-proxy-names=*"])
            .start()
    });
    let run_line = |line: &Line| {
        let (place, rest) = line.command.split_once(": ").expect("a place");
        let (words, input) = rest.split_once(" < ").unwrap_or((rest, ""));
        let mut command = program.command();
        clear_settings(&mut command);
        command.current_dir(clusters[0].home()).args(words.replace("{b}", &clusters[1].endpoint(0)).split(' '));
        if place != "-" {
            let cluster = &clusters["abc".find(place).expect("a cluster")];
            command.args(["--endpoints", &cluster.endpoint(0), "--command-timeout=1m"]);
        }
        command.run_with_input(input.replace("\\n", "\n").as_bytes())
    };
    script.iter().map(run_line).collect()
}

fn differences(command: &str, old: &Outcome, new: &Outcome) -> Vec<String> {
    let mut found = Vec::new();
    if old.code != new.code {
        found.push(format!("exit code: {} -> {}", old.code.unwrap_or(-1), new.code.unwrap_or(-1)));
    } else if command.contains("-w json") {
        let [old, new] = [old, new].map(|outcome| {
            let documents = serde_json::Deserializer::from_str(&outcome.stdout).into_iter::<Value>();
            documents.collect::<Result<Value, _>>().unwrap_or_else(|error| panic!("{command}: {error}: {outcome:?}"))
        });
        compare("json", &old, Some(&new), &mut found);
    }
    found
}

fn compare(path: &str, old: &Value, new: Option<&Value>, found: &mut Vec<String>) {
    let Some(new) = new else { return found.push(format!("{path}: {old} -> missing")) };
    let is_volatile = VOLATILE.split_whitespace().any(|name| path == name || path.ends_with(&format!(".{name}")));
    match (old, new) {
        _ if is_volatile && std::mem::discriminant(old) == std::mem::discriminant(new) => {}
        (Value::Object(old), Value::Object(new)) => {
            old.iter().for_each(|(name, old)| compare(&format!("{path}.{name}"), old, new.get(name), found))
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            old.iter().enumerate().for_each(|(at, old)| compare(&format!("{path}[{at}]"), old, new.get(at), found))
        }
        _ => found.extend((old != new).then(|| format!("{path}: {old} -> {new}"))),
    }
}

#[test]
fn commands_keep_their_exit_codes_and_json() {
    let mut script = script();
    let released = match std::env::var_os("DAYMARK_RELEASED_BIN") {
        Some(binary) => {
            script.iter_mut().for_each(|line| line.allowed.clear());
            Some(Program { binary: binary.into(), ..Program::daymark() })
        }
        None => released::program_or_skip("commands_keep_their_exit_codes_and_json"),
    };
    let Some(released) = released else { return };
    let ports = [(); 3].map(|()| (ports::free(), ports::free()));
    let [old, new] = [released, Program::daymark()].map(|program| run(&script, &program, ports));
    let mut report = String::new();
    for (Line { command, may_fail, allowed }, (old, new)) in script.iter().zip(old.iter().zip(&new)) {
        let mut found = differences(command, old, new);
        // A mistyped command would fail alike in both programs.
        if old.code == new.code && (new.code != Some(0)) != *may_fail {
            found.push(format!("both exit with {:?}", new.code));
        }
        if found != *allowed {
            report += &format!(
                "{command}\n    {}\n    allowed: {allowed:?}\n{}{}\n",
                found.join("\n    "),
                old.stderr,
                new.stderr
            );
        }
    }
    assert!(report.is_empty(), "\n{report}");
}
