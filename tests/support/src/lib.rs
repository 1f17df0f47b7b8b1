//! Seeds, sizes and time limits for the tests of all crates. This crate has no dependencies, so any test can use it.
//!
//! By default, a test runs the same cases every time and tolerates a busy machine. `DAYMARK_SEED` selects other cases,
//! and `DAYMARK_TIME_LIMITS=1` enforces the limits on wall time.

use std::io::Write;
use std::ops::Range;
use std::time::Duration;

/// A test that waits this long for one thing is hanging, however busy the machine is.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(120);

/// A number from the environment, or its default. Panics on anything else: a mistyped setting must not weaken a test.
pub fn setting(name: &str, default: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")),
        Err(_) => default,
    }
}

/// The low 32 bits of `DAYMARK_SEED`, or 1. Tests derive further seeds from it by arithmetic, which must not overflow.
pub fn seed() -> u64 {
    u64::from(setting("DAYMARK_SEED", 1) as u32)
}

/// `count` consecutive seeds, starting at [`seed`]. Setting `DAYMARK_SEED` to a seed that failed runs that one first.
pub fn seeds(count: u64) -> Range<u64> {
    seed()..seed() + count
}

/// The configuration of a `proptest!` block: this many cases (by default 256) from [`seed`], and no regression files.
#[macro_export]
macro_rules! cases {
    () => {
        $crate::cases!(256)
    };
    ($count:expr) => {
        ::proptest::test_runner::Config {
            rng_seed: ::proptest::test_runner::RngSeed::Fixed($crate::seed()),
            failure_persistence: None,
            ..::proptest::test_runner::Config::with_cases($count)
        }
    };
}

/// The size of an expensive test: `quick` in the dev profile, and `full` in the release profile.
pub const fn size<T: Copy>(quick: T, full: T) -> T {
    if cfg!(debug_assertions) { quick } else { full }
}

fn enforces_time_limits() -> bool {
    setting("DAYMARK_TIME_LIMITS", 0) != 0
}

/// An upper limit on wall time: `limit` if time limits are enforced, and otherwise at least [`HANG_TIMEOUT`].
pub fn time_limit(limit: Duration) -> Duration {
    if enforces_time_limits() { limit } else { limit.max(HANG_TIMEOUT) }
}

/// Runs a check that returns whether it was fast enough, and panics on a wrong answer. It gets the number of the try,
/// from 0. If time limits are enforced, one of `tries` tries must be fast enough, and `late` describes the failure.
/// Otherwise the check runs once, for its assertions.
pub fn in_time(tries: u64, late: &str, mut check: impl FnMut(u64) -> bool) {
    for number in 0..tries {
        if number > 0 {
            report_retry(&this_test(), late);
        }
        if check(number) || !enforces_time_limits() {
            return;
        }
    }
    panic!("in each of {tries} tries: {late}");
}

/// Reports that a timing check is retried. The summary of `test.sh` lists these reports.
pub fn report_retry(test: &str, why: &str) {
    // One line, and one write to the descriptor itself: libtest captures only the print macros.
    let line = format!("\nretried: {test}: {}\n", why.replace('\n', " "));
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// The name of the running test, which libtest gives to its thread.
pub fn this_test() -> String {
    std::thread::current().name().unwrap_or("a test").to_owned()
}
