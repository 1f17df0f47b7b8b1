//! Tests that cannot run on this machine. libtest knows no "skipped", so each one says so past its capture of output,
//! and `test.sh` counts these lines and takes them off the tests that passed. On the gate a skip is a failure, unless
//! `tests/allowed-skips.txt` lists it.

use std::io::Write;

/// Says that a test cannot run here, for a reason that nobody can install away: rights, devices, kernel.
pub fn unable(test: &str, why: &str) {
    // One write to the descriptor itself: libtest captures only the print macros.
    let line = format!("\nskipped: {test}: {why}\n");
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Whether a suite of another project is left out of this run (`DAYMARK_SUITES=none`), which is then said.
pub fn leaves_out_suites(test: &str) -> bool {
    let left_out = std::env::var("DAYMARK_SUITES").as_deref() == Ok("none");
    if left_out {
        unable(test, "the suites of other projects are left out of this run");
    }
    left_out
}

/// Says that a test needs a tool that is not there. On the gate (`CI=true`) that is a failure: `test.sh` installs it.
pub fn missing_tool(test: &str, tool: &str, remedy: &str) {
    let why = format!("{tool} is missing: {remedy}");
    assert!(std::env::var("CI").as_deref() != Ok("true"), "{test}: {why}");
    unable(test, &why);
}
