//! Whole clusters in one thread, with everything drawn from a seed: real members on simulated disks, with a simulated
//! network and a clock that stands still while anybody has something to do. Power cuts, kills, pauses, slow and hanging
//! disks, cuts and lost connections, several at once; clients whose every answer is checked, on voters and on
//! replicas. The same seed gives the
//! same run.
//!
//! Each seed has a process of its own, this binary once more: nothing is left over from others.

mod clients;
mod cluster;
mod consumers;
mod journal;
mod machine;
mod neighbours;
mod net;
mod node;
mod rows;
mod trouble;
mod truth;
mod watchers;

use std::env;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use self::cluster::Lie;
use daymark_tests::{seed, setting};
use tokio::task::LocalSet;

/// Set in the process that runs one seed.
const INSIDE: &str = "DAYMARK_SIM_INSIDE";

/// Set to see what happens in a run that does not fail.
const SHOW: &str = "DAYMARK_SIM_SHOW";

/// A run takes about a second. One that has not ended by then goes round in circles.
const RUN_MAX: Duration = Duration::from_secs(300);

/// Unless told otherwise, the seeds up to this one.
const USUAL_SEEDS: u64 = 24;

/// One of so many runs has to show what is wrong.
const SEEDS_TO_NOTICE: u64 = 20;

#[test]
fn clusters_keep_their_promises_whatever_happens() {
    if let Ok(seed) = env::var(INSIDE) {
        return simulate(&seed);
    }
    let seeds: Vec<u64> = match (setting("DAYMARK_SIM_SEED", 0), setting("DAYMARK_SIM_SEEDS", 0)) {
        // The same each time: what a new seed finds is seldom the fault of the change that is tested.
        (0, 0) => (1..=USUAL_SEEDS).collect(),
        // Others each time. Small numbers are easier to talk about.
        (0, count) => (0..count).map(|number| u64::from(seed() as u32) + number + 1).collect(),
        (seed, _) => vec![seed],
    };
    let (next, wrong) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    let work = || {
        while let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
            match run(*seed, "") {
                Ok(told) => println!("{told}"),
                Err(told) => {
                    let repeat = "./test.sh -p daymark-simulation clusters --no-capture";
                    println!("{told}\nseed {seed} has failed; to repeat it:\nDAYMARK_SIM_SEED={seed} {repeat}");
                    wrong.lock().expect("no holder panics").push(*seed);
                }
            }
        }
    };
    thread::scope(|scope| {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        (0..cores).for_each(|_| drop(scope.spawn(work)));
    });
    let wrong = wrong.into_inner().expect("no holder panics");
    assert!(wrong.is_empty(), "of {} seeds these have failed: {wrong:?}", seeds.len());
}

#[test]
fn a_seed_gives_the_same_run_each_time() {
    // The second one runs in a tenant.
    for seed in [1, 3] {
        let [first, second] = [(); 2].map(|()| run(seed, "").unwrap_or_else(|told| panic!("{told}")));
        assert_eq!(first, second);
    }
}

/// Control of what checks the answers: here they are wrong.
#[test]
fn it_is_noticed_if_reads_are_stale_or_members_forget_what_they_have_promised() {
    for lie in ["stale", "amnesia"] {
        let noticed = (1..=SEEDS_TO_NOTICE).find_map(|seed| run(seed, lie).err());
        let told = noticed.unwrap_or_else(|| panic!("{lie}: nobody has noticed"));
        println!("{lie}: {}", told.lines().find(|line| line.contains("WRONG")).unwrap_or(&told));
    }
}

/// Runs a seed in a process of its own, perhaps with something that is wrong on purpose. What it says in the end, or
/// all it has said if it fails.
fn run(seed: u64, lie: &str) -> Result<String, String> {
    let mut command = Command::new(env::current_exe().expect("it runs"));
    let test = "clusters_keep_their_promises_whatever_happens";
    command.args(["--exact", test, "--nocapture", "--test-threads=1"]).env(INSIDE, format!("{seed} {lie}"));
    let output = command.stdin(Stdio::null()).output().expect("this binary can be run");
    let (said, shown) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    if env::var_os(SHOW).is_some() {
        eprint!("{shown}");
    }
    let last = said.lines().find_map(|line| line.split_once("seed ").map(|(_, told)| format!("seed {told}")));
    match last {
        Some(last) if output.status.success() => Ok(last),
        _ => Err(format!("{shown}{said}")),
    }
}

/// Runs a seed here, says what it was, and ends the process.
fn simulate(what: &str) {
    let (seed, lie) = what.split_once(' ').expect("a seed and a lie");
    let seed: u64 = seed.parse().expect("it was a number");
    let lie = (!lie.is_empty()).then(|| Lie::named(lie));
    // A new thread has drawn nothing random yet.
    let simulating = thread::Builder::new().name("simulation".into()).stack_size(16 << 20).spawn(move || {
        machine::begin(seed);
        journal::begin(env::var(SHOW).ok().as_deref());
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .enable_io()
            .on_thread_start(|| journal::fail("something runs on a real thread, for which the clock does not wait"))
            .build();
        let told = LocalSet::new().block_on(&runtime.expect("a runtime"), cluster::run(seed, lie));
        println!("seed {seed}: {told}, {:?} long, digest {:016x}", machine::elapsed(), journal::digest());
        // Nothing that is left has to end in order.
        std::process::exit(0);
    });
    simulating.expect("a thread");
    thread::sleep(RUN_MAX);
    panic!("seed {seed} has not ended after {RUN_MAX:?}");
}
