//! Runs `daymark_fuzz::grpc` under libFuzzer.
#![no_main]

use daymark_fuzz::grpc::TARGET;

libfuzzer_sys::fuzz_target!(init: daymark_fuzz::write_seeds(&TARGET), |input: &[u8]| {
    TARGET.run(input);
});
