//! Builds the JSON page that a member serves at `/debug/vars` on its client ports. As in etcd, the page has the format
//! of Go's `expvar` package. The page shows the command line (with passwords hidden), the limit on open files, the
//! memory in use and the Raft status. Daymark omits Go's other memory statistics, which mostly describe the garbage
//! collector.

use std::fmt::Write;

use serde_json::json;

use daymark_core::metrics::process::Process;

use crate::handler::Condition;

/// Returns the body of the response. The Raft status comes from `condition`, everything else from the process.
pub(super) fn page(condition: &Condition) -> String {
    let process = Process::read();
    let arguments: Vec<String> = std::env::args_os().map(|text| text.to_string_lossy().into_owned()).collect();
    let arguments = without_secrets(&arguments);
    let raft = &condition.raft;
    let status = json!({
        "id": format!("{:x}", raft.member_id),
        "term": raft.term,
        "commit": raft.committed_index,
        "lead": format!("{:x}", raft.leader),
        "raftState": if raft.is_leader { "StateLeader" } else { "StateFollower" },
        "applied": raft.applied_index,
    });
    let mut page = String::from("{\n");
    for (name, value, end) in [
        ("cmdline", json!(arguments), ",\n"),
        ("file_descriptor_limit", json!(process.files_max), ",\n"),
        ("memstats", json!({ "Sys": process.resident_bytes }), ",\n"),
        ("raft.status", status, "\n}\n"),
    ] {
        // Writing to a string does not fail.
        let _ = write!(page, "\"{name}\": {value}{end}");
    }
    page
}

/// Shown instead of a secret.
const BLANK: &str = "***";

/// The command line without passwords.
fn without_secrets(arguments: &[String]) -> Vec<String> {
    let mut shown = Vec::with_capacity(arguments.len());
    let mut before = "";
    for argument in arguments {
        let inline = || {
            let (flag, value) = argument.split_once('=')?;
            Some(format!("{flag}={}", blanked(flag, value)?))
        };
        shown.push(blanked(before, argument).or_else(inline).unwrap_or_else(|| argument.clone()));
        before = argument;
    }
    shown
}

/// The value of a flag without its secret, or `None` if it has no secret.
fn blanked(flag: &str, value: &str) -> Option<String> {
    match flag.trim_start_matches('-') {
        "discovery-password" | "root-password" => Some(BLANK.to_owned()),
        "discovery-user" => value.split_once(':').map(|(name, _)| format!("{name}:{BLANK}")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::handler::RaftCondition;

    #[test]
    fn passwords_on_the_command_line_are_not_shown() {
        for (given, expected) in [
            ("daymark --name a=b --data-dir d", "daymark --name a=b --data-dir d"),
            ("--discovery-password=s --name=a", "--discovery-password=*** --name=a"),
            ("--discovery-password s=t --name a", "--discovery-password *** --name a"),
            ("-discovery-password s", "-discovery-password ***"),
            ("--discovery-user=u:s:t=w", "--discovery-user=u:***"),
            ("--discovery-user u:s --discovery-token t", "--discovery-user u:*** --discovery-token t"),
            ("--discovery-user u", "--discovery-user u"),
        ] {
            let given: Vec<String> = given.split(' ').map(str::to_owned).collect();
            assert_eq!(without_secrets(&given).join(" "), expected);
        }
    }

    #[test]
    fn the_page_is_json_with_the_usual_names() {
        let raft = RaftCondition {
            member_id: 0xab,
            term: 3,
            committed_index: 9,
            applied_index: 8,
            leader: 0,
            is_leader: false,
        };
        let page = page(&Condition { raft, ..Condition::default() });
        let page: serde_json::Value = serde_json::from_str(&page).expect("JSON");
        let names: Vec<&String> = page.as_object().expect("an object").keys().collect();
        assert_eq!(names, ["cmdline", "file_descriptor_limit", "memstats", "raft.status"]);
        let status = r#"{"id":"ab","term":3,"commit":9,"lead":"0","raftState":"StateFollower","applied":8}"#;
        assert_eq!(page["raft.status"], serde_json::from_str::<serde_json::Value>(status).expect("JSON"));
        assert!(page["memstats"]["Sys"].as_u64() > Some(1 << 20) && page["file_descriptor_limit"].as_u64() > Some(0));
    }
}
