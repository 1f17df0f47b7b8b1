//! What happens in a simulation, in order: as a number that two runs of one seed have in common, and as text for who
//! looks into a run that has failed, with what the members log. Ends the process when something is wrong: nothing that
//! could catch a panic is in between.

use std::cell::Cell;
use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{io, panic};

use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt;
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use super::machine;

/// Lines that are shown of a run that has failed.
const LINES_MAX: usize = 400;

/// Of all threads: it is another one that finds out that a run does not end.
static LINES: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());
static SHOWS_ALL: AtomicBool = AtomicBool::new(false);

thread_local! {
    static DIGEST: Cell<u64> = const { Cell::new(0xcbf2_9ce4_8422_2325) };
    static SHOWS_COUNTED: Cell<bool> = const { Cell::new(false) };
    /// Who is at work.
    static MEMBER: Cell<u64> = const { Cell::new(0) };
}

/// Begins it. What members log is always there, as a run in which they did not would be another one. `shown` has every
/// line shown at once; if it is `all`, also what is only counted, which tells where two runs of one seed part.
pub fn begin(shown: Option<&str>) {
    SHOWS_ALL.store(shown.is_some(), Ordering::Relaxed);
    SHOWS_COUNTED.set(shown == Some("all"));
    panic::set_hook(Box::new(|panic| fail(panic)));
    let lines = fmt::layer().with_writer(|| Line).with_ansi(false).without_time().with_target(false);
    // openraft tells of each heartbeat that has failed.
    let told = Targets::new().with_default(LevelFilter::INFO).with_target("openraft", LevelFilter::ERROR);
    tracing_subscriber::registry().with(lines.with_filter(told)).init();
}

/// Something that a member has logged.
struct Line;

impl io::Write for Line {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        keep(format_args!("  [{}] {}", MEMBER.get(), String::from_utf8_lossy(bytes).trim_end()));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Does a member's work.
pub fn as_member<T>(id: u64, work: impl FnOnce() -> T) -> T {
    MEMBER.set(id);
    let done = work();
    MEMBER.set(0);
    done
}

/// Counts something that happens too often to be told.
pub fn count(numbers: &[u64]) {
    let now = machine::elapsed().as_nanos() as u64;
    let digest = numbers
        .iter()
        .chain([&now])
        .fold(DIGEST.get(), |digest, number| (digest ^ number).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(23));
    DIGEST.set(digest);
    if SHOWS_COUNTED.get() {
        eprintln!("{now} [{}] {numbers:?}", MEMBER.get());
    }
}

/// Tells something.
pub fn tell(what: impl Display) {
    let text = what.to_string();
    let numbers: Vec<u64> = text.bytes().map(u64::from).collect();
    count(&numbers);
    keep(text);
}

fn keep(text: impl Display) {
    let line = format!("{:>10.4} {text}", machine::elapsed().as_secs_f64());
    if SHOWS_ALL.load(Ordering::Relaxed) {
        eprintln!("{line}");
    }
    let mut lines = LINES.lock().expect("no holder panics");
    if lines.len() == LINES_MAX {
        lines.pop_front();
    }
    lines.push_back(line);
}

/// Everything so far as one number.
pub fn digest() -> u64 {
    DIGEST.get()
}

/// Something must not be: shows how it came to that and ends the process.
pub fn fail(why: impl Display) -> ! {
    if !SHOWS_ALL.load(Ordering::Relaxed) {
        LINES.lock().expect("no holder panics").iter().for_each(|line| eprintln!("{line}"));
    }
    eprintln!("{:>10.4} WRONG: {why}", machine::elapsed().as_secs_f64());
    std::process::exit(1);
}
