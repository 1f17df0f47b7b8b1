//! The harnesses and seeds of the fuzzers, see `docs/development/fuzzing.md`. Each [`Target`] passes an input to
//! a parser, and panics if the parser breaks a rule. `tests/replay.rs` runs them in the gate, and `tests/fuzz/fuzz.sh`
//! under libFuzzer.

pub mod backup;
pub mod bbolt;
pub mod commands;
pub mod config;
pub mod der;
pub mod grpc;
pub mod hpack;
pub mod http1;
pub mod http2;
pub mod input;
pub mod json;
pub mod kubernetes;
pub mod log;
mod memory;
pub mod peer;
mod samples;
mod server;
mod socket;

/// One parser under test.
pub struct Target {
    pub name: &'static str,
    /// Returns whether the parser has accepted the input.
    harness: fn(&[u8]) -> bool,
    /// Inputs that the parser accepts.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// The most memory that parser and harness together may hold for an input of at most [`INPUT_BYTES_MAX`].
    memory_mib_max: usize,
}

/// The size of the largest input.
pub const INPUT_BYTES_MAX: usize = 16 << 10;

pub const TARGETS: [&Target; 13] = [
    &http2::TARGET,
    &hpack::TARGET,
    &grpc::TARGET,
    &http1::TARGET,
    &json::TARGET,
    &der::TARGET,
    &bbolt::TARGET,
    &log::TARGET,
    &peer::TARGET,
    &commands::TARGET,
    &backup::TARGET,
    &config::TARGET,
    &kubernetes::TARGET,
];

impl Target {
    /// Runs the harness, and returns whether the parser has accepted `input`. Panics at a fault.
    pub fn run(&self, input: &[u8]) -> bool {
        let (is_accepted, bytes) = memory::peak_of(|| (self.harness)(input));
        assert!(bytes <= self.memory_mib_max << 20, "an input of {} bytes took {bytes} bytes of memory", input.len());
        is_accepted
    }
}

/// Writes the seeds of `target` into the folder that `DAYMARK_FUZZ_SEEDS` names, if set.
pub fn write_seeds(target: &Target) {
    let Some(folder) = std::env::var_os("DAYMARK_FUZZ_SEEDS").map(std::path::PathBuf::from) else { return };
    for (number, seed) in (target.seeds)().iter().enumerate() {
        std::fs::write(folder.join(format!("seed-{number}")), seed).expect("a folder for the seeds");
    }
}
