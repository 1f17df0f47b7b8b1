//! Runs `daymark_fuzz::der` under libFuzzer.
#![no_main]

use daymark_fuzz::der::TARGET;

libfuzzer_sys::fuzz_target!(init: daymark_fuzz::write_seeds(&TARGET), |input: &[u8]| {
    TARGET.run(input);
});
