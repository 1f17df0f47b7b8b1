//! Runs `daymark_fuzz::backup` under libFuzzer.
#![no_main]

use daymark_fuzz::backup::TARGET;

libfuzzer_sys::fuzz_target!(init: daymark_fuzz::write_seeds(&TARGET), |input: &[u8]| {
    TARGET.run(input);
});
