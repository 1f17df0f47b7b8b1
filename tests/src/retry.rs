//! Checks of time, the only ones that may be tried again: other work on the machine can hold up any single try. A wrong
//! answer or a failed call is never tried again. Each retry is reported, and the summary of `test.sh` names it.
//!
//! The tests of other crates include this file by its path, so it uses only the standard library.

use std::io::Write;

/// The most tries of one check of time.
pub const TRIES: usize = 3;

/// Reports that a check of time is tried again.
pub fn report(test: &str, why: &str) {
    // One line, and one write to the descriptor itself: libtest captures only the print macros.
    let line = format!("\nretried: {test}: {}\n", why.replace('\n', " "));
    let _ = std::io::stderr().write_all(line.as_bytes());
}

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

/// The name of the running test, which libtest gives to its thread.
pub fn this_test() -> String {
    std::thread::current().name().unwrap_or("a test").to_owned()
}

/// Like [`timing`], for a check that returns whether it was in time. It gets the number of the try, from 0. `late` says
/// what it means if it was not.
pub fn in_time(tries: u64, late: &str, mut check: impl FnMut(u64) -> bool) {
    for number in 0..tries {
        if number > 0 {
            report(&this_test(), late);
        }
        if check(number) {
            return;
        }
    }
    panic!("in each of {tries} tries: {late}");
}
