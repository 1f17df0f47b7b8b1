//! Which failures of other projects' Go tests may be tried again: those of a listed check of time, if the test has
//! complained of nothing else. The suites of etcd and Kubernetes each have such a list.

/// A test that gives the server a short, fixed time for something.
pub struct TimeCheck {
    /// The name of the test, without parts.
    pub test: &'static str,
    /// The messages with which it ends when that time is over.
    pub late: &'static [&'static str],
    /// The messages for wrong answers after which it goes on. Go prints them like any line of the test's log.
    pub wrong: &'static [&'static str],
}

/// The message with which `test` ran out of time, given its verbose output. `None` if the test is not in `checks`, or
/// if any of its parts may have failed for another reason.
pub fn only_late(checks: &[TimeCheck], test: &str, said: &str) -> Option<&'static str> {
    let check = checks.iter().find(|check| check.test == test)?;
    if check.wrong.iter().chain(&["panic: "]).any(|message| said.contains(message)) {
        return None;
    }
    // A failed assertion has a trace, and then its message.
    let is_late = |line: &str| check.late.iter().any(|message| line.contains(message));
    let message = |assertion: &str| assertion.lines().find(|line| line.contains("Error: ")).is_some_and(is_late);
    if !said.split("Error Trace:").skip(1).all(message) {
        return None;
    }
    let failed: Vec<_> =
        said.lines().filter_map(|line| line.trim_start().strip_prefix("--- FAIL: ")?.split(' ').next()).collect();
    // A test fails with each of its parts, so only those without a failed part count.
    let causes = failed.iter().filter(|name| !failed.iter().any(|part| part.starts_with(&format!("{name}/")))).count();
    let late: Vec<_> =
        said.lines().filter_map(|line| check.late.iter().copied().find(|message| line.contains(message))).collect();
    late.first().copied().filter(|_| late.len() == causes)
}
