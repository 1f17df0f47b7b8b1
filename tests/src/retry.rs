//! Checks of time, the only ones that may be tried again: other work on the machine can hold up any single try. A wrong
//! answer or a failed call is never tried again. Each retry is reported, and the summary of `test.sh` names it.
//!
//! [`timing`] and [`timing_async`] always enforce their limits, so they are for system tests only.

pub use daymark_test_support::{in_time, report_retry as report, this_test};

/// The most tries of one check of time.
pub const TRIES: usize = 3;

/// Runs `check` until it returns `Ok`, at most [`TRIES`] times. `check` returns `Err` only to say what took too long.
/// It must panic on a wrong answer or a failed call, which ends the test at once.
///
/// # Panics
/// If the last try is too slow as well.
pub fn timing<T>(test: &str, mut check: impl FnMut() -> Result<T, String>) -> T {
    for _ in 1..TRIES {
        match check() {
            Ok(value) => return value,
            Err(why) => report(test, &why),
        }
    }
    check().unwrap_or_else(|why| panic!("{test}: in the last of {TRIES} tries: {why}"))
}

/// Like [`timing`], for an asynchronous check.
pub async fn timing_async<T>(test: &str, mut check: impl AsyncFnMut() -> Result<T, String>) -> T {
    for _ in 1..TRIES {
        match check().await {
            Ok(value) => return value,
            Err(why) => report(test, &why),
        }
    }
    check().await.unwrap_or_else(|why| panic!("{test}: in the last of {TRIES} tries: {why}"))
}
