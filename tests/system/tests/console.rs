//! The console in a real browser, and the alert rules and the dashboard in a real Prometheus. The checks themselves are
//! in `tests/operator`; they start their own members.

use std::process::Command;

use daymark_tests::{
    etcd,
    process::{Program, clear_settings},
    skip,
};

const REMEDY: &str = "run ./test.sh --long console";
const PLAYWRIGHT: &str = "browser/node_modules/playwright-core";

/// Runs one file of checks with Node's test runner. `tool` is what it needs below the directory of tools. Each file has
/// its own part of the ports.
fn passes(test: &str, script: &str, tool: &str, part: u8) {
    let tools = etcd::tools_directory();
    if !tools.join(tool).exists() {
        return skip::missing_tool(test, tool, REMEDY);
    }
    let mut node = Command::new("node");
    clear_settings(&mut node);
    node.arg("--test-reporter=tap").arg(daymark_tests::package().join(script));
    node.env("DAYMARK_BIN", Program::daymark().command().get_program()).env("DAYMARK_TOOLS_DIR", tools);
    node.env("DAYMARK_PORTS_PART", part.to_string());
    let done = node.output().expect("node runs");
    let (out, errors) = (String::from_utf8_lossy(&done.stdout), String::from_utf8_lossy(&done.stderr));
    assert!(done.status.success(), "{out}\n{errors}");
    out.lines().filter_map(|line| line.split_once("# SKIP ")).for_each(|(_, why)| skip::unable(test, why));
}

#[test]
fn all_pages_work_in_chromium() {
    passes("all_pages_work_in_chromium", "operator/console.mjs", PLAYWRIGHT, 0);
}

#[test]
fn the_console_names_the_cause_of_faults() {
    passes("the_console_names_the_cause_of_faults", "operator/console-faults.mjs", PLAYWRIGHT, 1);
}

#[test]
fn alerts_and_dashboard_work_in_prometheus() {
    passes("alerts_and_dashboard_work_in_prometheus", "operator/monitoring.mjs", "prometheus/promtool", 2);
}

#[test]
fn the_console_reads_the_objects_of_an_api_server() {
    passes("the_console_reads_the_objects_of_an_api_server", "operator/kubernetes.mjs", "kubernetes-samples", 3);
}
