//! Runs each harness on its seeds, on mutations of them, and on the inputs of `faults.txt`.

use std::panic::catch_unwind;

use daymark_fuzz::{INPUT_BYTES_MAX, TARGETS, Target};
use daymark_test_support::{seed, setting};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

fn hex(input: &[u8]) -> String {
    input.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn run(target: &Target, input: &[u8]) -> bool {
    catch_unwind(|| target.run(input)).unwrap_or_else(|_| panic!("{} fails at {}", target.name, hex(input)))
}

/// A refused seed would leave the fuzzer before a checksum or a length that it cannot guess.
#[test]
fn every_seed_is_accepted() {
    let mut refused = Vec::new();
    for target in TARGETS {
        let seeds = (target.seeds)();
        assert!(!seeds.is_empty() && seeds.iter().all(|seed| seed.len() <= INPUT_BYTES_MAX), "{}", target.name);
        let numbers = (0..seeds.len()).filter(|number| !run(target, &seeds[*number]));
        refused.extend(numbers.map(|number| format!("{} {number}", target.name)));
    }
    assert_eq!(refused, [""; 0]);
}

#[test]
fn mutated_seeds_break_no_rule() {
    let mutations = setting("DAYMARK_FUZZ_MUTATIONS", 300);
    let first = seed();
    println!("DAYMARK_SEED={first}");
    let fuzz = |target: &Target| {
        let (seeds, mut random, mut refused) = ((target.seeds)(), StdRng::seed_from_u64(first), 0);
        for seed in seeds.iter().cycle().take(mutations as usize) {
            let mut input = seed.clone();
            for _ in 0..random.random_range(1..4) {
                let at = random.random_range(0..input.len());
                match random.random_range(0..8) {
                    0 => input.truncate(at + 1),
                    1 => input.insert(at, random.random()),
                    2 => input[at..].iter_mut().take(8).for_each(|byte| *byte = 0xff),
                    _ => input[at] ^= 1_u8 << random.random_range(0..8_u32),
                }
            }
            refused += usize::from(!run(target, &input));
        }
        println!("{}: {refused} of {mutations} refused", target.name);
        assert!(refused > 0, "{} accepts everything", target.name);
    };
    let failed = TARGETS.into_iter().filter(|target| catch_unwind(|| fuzz(target)).is_err());
    assert_eq!(failed.map(|target| target.name).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn inputs_that_have_shown_a_fault_are_handled() {
    let faults = std::fs::read_to_string("faults.txt").expect("the list");
    for line in faults.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let [name, result, digits] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("malformed: {line}") };
        let target = TARGETS.iter().find(|target| target.name == name).expect("a target");
        let byte = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).expect("hexadecimal digits");
        let input: Vec<u8> = (0..digits.len()).step_by(2).map(byte).collect();
        assert_eq!(if run(target, &input) { "accepted" } else { "refused" }, result, "{line}");
    }
}

/// The gate does not build the package for libFuzzer.
#[test]
fn every_target_has_its_program() {
    let manifest = std::fs::read_to_string("libfuzzer/Cargo.toml").expect("the manifest");
    for Target { name, .. } in TARGETS {
        let path = format!("fuzz_targets/{name}.rs");
        let program = std::fs::read_to_string(format!("libfuzzer/{path}")).expect("a program");
        assert!(manifest.contains(&path) && program.contains(&format!("{name}::TARGET")), "{name}");
    }
}
