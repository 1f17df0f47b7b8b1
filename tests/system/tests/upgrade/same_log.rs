//! The last release and today's program apply one generated log, whose entries lie at the limits that decide what apply
//! does. `harness/models/same_log.py` does the work.

use daymark_tests::{
    harness,
    process::{Program, clear_settings},
    released, seed,
};

#[test]
fn the_last_release_applies_a_log_alike() {
    let Some(released) = released::program_or_skip("the_last_release_applies_a_log_alike") else { return };
    let mut script = harness("models.same_log");
    clear_settings(&mut script);
    script.arg("--released").arg(&released.binary).arg("--daymark").arg(Program::daymark().binary);
    let ended = script.arg("--seed").arg(seed().to_string()).output().expect("python3 runs");
    println!("{}", String::from_utf8_lossy(&ended.stdout));
    assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
}
