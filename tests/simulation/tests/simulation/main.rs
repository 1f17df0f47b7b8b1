//! Whole clusters in one thread, with everything drawn from a seed: real members on simulated disks, with a simulated
//! network and a clock that stands still while anybody has something to do. Power cuts, kills, pauses, slow and hanging
//! disks, cuts and lost connections, several at once; clients whose every answer is checked, on voters and on
//! replicas: with keys, watches, leases, locks and rights. The same seed gives the same run.
//!
//! Each seed has a process of its own, this binary once more: nothing is left over from others.

mod applying;
mod calls;
mod clients;
mod cluster;
mod consumers;
mod elections;
mod journal;
mod leaders;
mod lies;
mod lockers;
mod machine;
mod neighbours;
mod net;
mod node;
mod process;
mod proposals;
mod rows;
mod serving;
mod sessions;
mod setup;
mod sickness;
mod start;
mod tally;
mod trouble;
mod truth;
mod users;
mod watchers;

use std::env;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use daymark_test_support::{seed, setting, size};
use tokio::task::LocalSet;

use self::lies::{CONTROLS, Control, Lie, Workload};
use self::tally::Tally;

/// Set in the process that runs one seed.
const INSIDE: &str = "DAYMARK_SIM_INSIDE";

/// Set to see what happens in a run that does not fail.
const SHOW: &str = "DAYMARK_SIM_SHOW";

/// The hours of faults to simulate, with as many seeds as that takes.
const HOURS: &str = "DAYMARK_SIM_HOURS";

/// Begins the line with the counts of a run.
const COUNTS: &str = "counts: ";

/// A run of hours ends after so many failed seeds.
const FAILED_MAX: usize = 20;

/// A run takes about a second, or 15 unoptimised. One that has not ended by then goes round in circles.
const RUN_MAX: Duration = Duration::from_secs(size(900, 300));

/// The default number of seeds in the release profile.
const USUAL_SEEDS: u64 = 24;

/// One of so many runs has to show what is wrong.
const SEEDS_TO_NOTICE: usize = 20;

/// The usual seeds have to come to each of these, or a check has nothing to look at.
const USUAL_KINDS: [(&str, &str); 16] = [
    ("leases", "renewals"),
    ("leases", "renewals that came too late"),
    ("leases", "expired"),
    ("leases", "revoked"),
    ("locks", "locks acquired"),
    ("locks", "elections won"),
    ("locks", "waiters withdrawn"),
    ("locks", "writes of former holders refused"),
    ("rights", "logins refused"),
    ("rights", "calls allowed"),
    ("rights", "calls denied"),
    ("rights", "tokens refused"),
    ("rights", "tokens accepted in their own tenant"),
    ("rights", "tokens refused in another tenant"),
    ("runs", "with signed tokens"),
    ("runs", "with checkpoints of leases"),
];

/// This many seeds each run several elections on slow disks.
const ELECTION_SEEDS: u64 = size(1, 16);

/// What the process of a seed does.
#[derive(Copy, Clone)]
enum Scenario {
    /// All faults under all clients.
    Faults,
    /// The same with something that is wrong on purpose.
    Control(Lie),
    Elections,
}

impl Scenario {
    fn name(self) -> String {
        match self {
            Self::Faults => "faults".into(),
            Self::Control(lie) => format!("{lie:?}"),
            Self::Elections => "elections".into(),
        }
    }

    fn named(name: &str) -> Self {
        let found = [Self::Faults, Self::Elections].into_iter().find(|it| it.name() == name);
        found.unwrap_or_else(|| Self::Control(Lie::named(name)))
    }

    async fn run(self, seed: u64) -> String {
        match self {
            Self::Faults => cluster::run(seed, None).await,
            Self::Control(lie) => cluster::run(seed, Some(lie)).await,
            Self::Elections => elections::run(seed).await,
        }
    }
}

/// The results of the seeds so far.
#[derive(Default)]
struct Results {
    begun: u64,
    tally: Tally,
    failed: Vec<u64>,
}

#[test]
fn clusters_keep_their_promises_whatever_happens() {
    if let Some((seed, scenario)) = inside() {
        return simulate(seed, async move || Scenario::named(&scenario).run(seed).await);
    }
    let hours = env::var(HOURS).ok().map(|text| match text.parse::<f64>() {
        Ok(hours) if hours > 0.0 => hours,
        _ => panic!("{HOURS}={text} is not a positive number"),
    });
    let (first, count) = match (setting("DAYMARK_SIM_SEED", 0), setting("DAYMARK_SIM_SEEDS", 0)) {
        (0, 0) if hours.is_some() => (seed(), u64::MAX),
        (0, 0) => (seed(), size(1, USUAL_SEEDS)),
        (0, count) => (seed(), count),
        (seed, count) => (seed, count.max(1)),
    };
    let results = Mutex::new(Results::default());
    let results = || results.lock().expect("no holder panics");
    let next = || {
        let mut results = results();
        let is_enough = hours.is_some_and(|hours| results.tally.hours() >= hours || results.failed.len() >= FAILED_MAX);
        (results.begun < count && !is_enough).then(|| {
            results.begun += 1;
            first + results.begun - 1
        })
    };
    on_all_cores(next, |seed| match run(seed, Scenario::Faults) {
        Ok((told, counts)) => {
            let tally = &mut results().tally;
            let before = tally.hours();
            tally.add_line(&counts);
            if hours.is_none() {
                println!("{told}");
            } else if tally.hours().floor() > before.floor() {
                println!("{:.0} h after {} clusters", tally.hours().floor(), tally.of("runs", tally::CLUSTERS));
            }
        }
        Err(told) => {
            let repeat = "./test.sh -p daymark-simulation clusters --no-capture";
            println!("{told}\nseed {seed} has failed; to repeat it:\nDAYMARK_SIM_SEED={seed} {repeat}");
            results().failed.push(seed);
        }
    });
    let Results { begun, tally, failed } = &*results();
    let (hours, last) = (tally.hours(), first + begun - 1);
    println!(
        "\n{}\nseeds {first} to {last}: {hours:.2} hours under faults, {} violations",
        tally.table(),
        failed.len()
    );
    assert!(failed.is_empty(), "of {begun} seeds these have failed: {failed:?}");
    if (first, count) == (1, USUAL_SEEDS) {
        let missing: Vec<_> = USUAL_KINDS.iter().filter(|(group, kind)| tally.of(group, kind) == 0).collect();
        assert!(missing.is_empty(), "no run has come to {missing:?}");
    }
}

#[test]
fn slow_disks_do_not_keep_a_leader_from_being_elected() {
    expect_all_pass(ELECTION_SEEDS, |seed| run(seed, Scenario::Elections));
}

#[test]
fn a_seed_gives_the_same_run_each_time() {
    // Both have authentication, and the first one runs in a tenant.
    for seed in [3, 1].into_iter().take(size(1, 2)) {
        let [first, second] = [(); 2].map(|()| run(seed, Scenario::Faults).unwrap_or_else(|told| panic!("{told}")));
        assert_eq!(first, second);
    }
}

/// Control of what checks the answers: here they are wrong.
#[test]
fn each_check_notices_what_is_wrong_on_purpose() {
    // A control that needs faults may take many whole runs, so those are left to the release profile.
    let controls = Mutex::new(CONTROLS.iter().filter(|control| size(!control.needs_faults, true)));
    let next = || controls.lock().expect("no holder panics").next();
    on_all_cores(next, |Control { lie, workload, message, .. }| {
        // Odd seeds have authentication. Only visitors need a tenant; the lies about the lessor work outside one.
        let seeds = (1..).step_by(2).filter(|seed: &u64| seed.is_multiple_of(3) == (*workload == Workload::Visitors));
        let noticed =
            seeds.take(SEEDS_TO_NOTICE).find_map(|seed| Some((seed, run(seed, Scenario::Control(*lie)).err()?)));
        let (seed, told) = noticed.unwrap_or_else(|| panic!("{lie:?}: nobody has noticed"));
        let wrong = told.lines().find(|line| line.contains("WRONG")).unwrap_or(&told);
        assert!(wrong.contains(message), "{lie:?}: another check has failed with seed {seed}:\n{told}");
        println!("{lie:?}, seed {seed}: {wrong:.300}");
    });
}

/// Runs so many seeds, unless the environment names others. Each has to pass.
fn expect_all_pass(count: u64, run: impl Fn(u64) -> Outcome + Sync) {
    let first = setting("DAYMARK_SIM_SEED", seed());
    let seeds = Mutex::new(first..first + setting("DAYMARK_SIM_SEEDS", count));
    let next = || seeds.lock().expect("no holder panics").next();
    on_all_cores(next, |seed| match run(seed) {
        Ok((told, _)) => println!("{told}"),
        Err(told) => panic!("{told}\nseed {seed} has failed; DAYMARK_SIM_SEED={seed} DAYMARK_SIM_SEEDS=1 repeats it"),
    });
}

/// Does `work` for each item that `next` returns.
fn on_all_cores<T>(next: impl Fn() -> Option<T> + Sync, work: impl Fn(T) + Sync) {
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| std::iter::from_fn(&next).for_each(&work));
        }
    });
}

/// What a run says in the end and its counts, or all it has said if it fails.
type Outcome = Result<(String, String), String>;

fn run(seed: u64, scenario: Scenario) -> Outcome {
    run_test("clusters_keep_their_promises_whatever_happens", seed, &scenario.name())
}

/// Runs a seed in a process of its own, in which `test` finds seed and scenario with [`inside`].
fn run_test(test: &str, seed: u64, scenario: &str) -> Outcome {
    let mut command = Command::new(env::current_exe().expect("it runs"));
    command.args(["--exact", test, "--nocapture", "--test-threads=1"]).env(INSIDE, format!("{seed} {scenario}"));
    let output = command.stdin(Stdio::null()).output().expect("this binary can be run");
    let (said, shown) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    if env::var_os(SHOW).is_some() {
        eprint!("{shown}");
    }
    let after = |begin| said.lines().find_map(|line| Some(line.split_once(begin)?.1));
    match after("seed ").zip(after(COUNTS)) {
        Some((told, counts)) if output.status.success() => Ok((format!("seed {told}"), counts.into())),
        _ => Err(format!("{shown}{said}")),
    }
}

/// The seed and the scenario, if this is the process of one seed.
fn inside() -> Option<(u64, String)> {
    let what = env::var(INSIDE).ok()?;
    let (seed, scenario) = what.split_once(' ').expect("a seed and a scenario");
    Some((seed.parse().expect("it was a number"), scenario.into()))
}

/// Runs a seed here, says what it was, and ends the process.
fn simulate(seed: u64, scenario: impl AsyncFnOnce() -> String + Send + 'static) {
    // A new thread has drawn nothing random yet.
    let simulating = thread::Builder::new().name("simulation".into()).stack_size(16 << 20).spawn(move || {
        machine::begin(seed);
        journal::begin(env::var(SHOW).ok().as_deref());
        // Passwords and long reads take a while, during which rights and leases may change.
        daymark_core::threads::simulate(|| {
            Box::pin(tokio::time::sleep(Duration::from_millis(rand::random_range(0..60))))
        });
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .enable_io()
            .on_thread_start(|| journal::fail("something runs on a real thread, for which the clock does not wait"))
            .build();
        let told = LocalSet::new().block_on(&runtime.expect("a runtime"), scenario());
        println!("seed {seed}: {told}, {:?} long, digest {:016x}", machine::elapsed(), journal::digest());
        println!("{COUNTS}{}", tally::line());
        // Nothing that is left has to end in order.
        std::process::exit(0);
    });
    simulating.expect("a thread");
    thread::sleep(RUN_MAX);
    panic!("seed {seed} has not ended after {RUN_MAX:?}");
}
