//! How the scripts call pip, which the quick tests cannot rely on.

use std::process::Command;

/// No package is needed: pip judges these settings before it looks for one.
#[test]
fn settings_for_the_systems_python_do_not_stop_pip() {
    let work = tempfile::tempdir().expect("a directory");
    let mut bash = Command::new("bash");
    bash.args(["-ec", r#". "$0"; touch nothing; run_pip install --no-index --target here -r nothing"#]);
    bash.arg(daymark_tests::package().join("../scripts/common.sh")).current_dir(work.path());
    let done = bash.envs([("PIP_REQUIRE_VIRTUALENV", "true"), ("PIP_USER", "true")]).output().expect("bash runs");
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
}
