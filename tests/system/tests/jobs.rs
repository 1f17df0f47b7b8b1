//! `docs/guides/operations.md` is followed from top to bottom on one cluster, and each job has the result that the page
//! promises. The scripts in `harness/jobs` do the work.

use std::process::Stdio;

use daymark_tests::{
    harness,
    process::{Program, clear_settings},
    released, skip,
};

/// The exit code of the script on a machine that does not let it make namespaces and mounts.
const UNABLE: i32 = 77;

#[test]
fn each_job_of_the_manual_works_as_written() {
    let test = "each_job_of_the_manual_works_as_written";
    let mut script = harness("jobs.run_jobs");
    clear_settings(&mut script);
    script.arg("--daymark").arg(Program::daymark().binary);
    // Without the released program, the job "Upgrade" replaces today's by itself.
    let released = released::binary();
    if released.is_file() {
        script.arg("--released").arg(released);
    } else {
        skip::unable(&format!("{test} (the job Upgrade)"), "the released program is missing");
    }
    let ended = script.stdin(Stdio::null()).output().expect("python3 runs");
    let (printed, errors) = (String::from_utf8_lossy(&ended.stdout), String::from_utf8_lossy(&ended.stderr));
    if ended.status.code() == Some(UNABLE) {
        return skip::unable(test, errors.trim());
    }
    println!("{printed}");
    assert!(ended.status.success(), "{errors}");
}
