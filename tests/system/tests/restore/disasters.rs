//! Generated disasters beside a backup, a mirror and a feed: each copy is right or refused, and no good copy is lost.
//!
//! An episode starts a source and its followers, and lets some disasters happen. A follower may be running, frozen or
//! stopped meanwhile. After a replaced history, clients write until the revision is below, at or above the old one.
//! Each disaster ends with a check of all copies.
//!
//! `DAYMARK_DISASTERS` sets their number, and `DAYMARK_SEED` repeats them. Episode `n` has the seed plus `n`.

mod followers;
mod source;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use daymark_tests::process::Program;
use daymark_tests::{etcd, seed, setting, wire::runtime};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use self::followers::{Backup, Consumer, Exposure, Mirror, Outcome};
use self::source::Source;

const DISASTERS_PER_EPISODE: u64 = 8;
/// Episodes mostly wait, so several run side by side.
const THREADS: usize = 3;

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Disaster {
    /// The source is killed, and its data directory is copied before it starts again.
    Crash,
    Compaction,
    /// The source goes back to the copy of its data directory.
    Rollback,
    /// The source is restored from the backup, with a raised revision or the same one.
    Restore,
    /// The source starts again with the same flags and no data.
    Rebuild,
    /// As `Rebuild`, and then all writes are repeated, one of them with another value.
    Replay,
    /// One run of the backup has a clock that is a year ahead or behind.
    WrongClock,
}

/// How often each thing has happened, and the faults.
#[derive(Default)]
struct Tally {
    counts: BTreeMap<String, u64>,
    faults: Vec<String>,
}

/// Runs one episode up to its first fault.
async fn episode(program: &Program, is_etcd: bool, seed: u64, disasters: u64, tally: &Mutex<Tally>) {
    use Disaster::{Compaction, Crash, Rebuild, Replay, Restore, Rollback, WrongClock};
    let rng = &mut StdRng::seed_from_u64(seed);
    let mut source = Source::start(program, is_etcd);
    source.write_some(rng, 20).await;
    let (mut backup, mut mirror) = (Backup::new(rng.random()), Mirror::new());
    // A consumer writes to the source, so that a replay would not reach the same revisions.
    let mut consumer = (!is_etcd && rng.random()).then(|| Consumer::new(&source));
    let mut story = Vec::new();
    // The first round has no disaster, and makes the first copies.
    for round in 0..=disasters {
        let kinds = [Crash, Compaction, Rollback, Rollback, Rebuild, Replay, WrongClock, Restore];
        let disaster = *kinds[..kinds.len() - usize::from(is_etcd)].choose(rng).expect("there are kinds");
        let mut exposure = || *[Exposure::Running, Exposure::Frozen, Exposure::Killed].choose(rng).expect("three");
        let (of_backup, of_mirror) = (exposure(), exposure());
        let (mut has_compacted, is_replaced) = (false, matches!(disaster, Rollback | Restore | Rebuild | Replay));
        if round > 0 {
            backup.expose(if disaster == WrongClock { Exposure::Killed } else { of_backup });
            mirror.expose(of_mirror);
            let before = source.revision().await;
            match disaster {
                Crash => source.crash(),
                Rollback => source.roll_back(),
                Restore => backup.restore_into(&mut source, rng.random()).await,
                Rebuild => source.rebuild(),
                Replay => source.replay(rng).await,
                Compaction | WrongClock => {}
            }
            source.note_state().await;
            let behind = (before - source.revision().await).max(0);
            let writes = match behind {
                1..200 => *[0, behind / 2, behind, behind, behind + 5].choose(rng).expect("five"),
                _ => rng.random_range(0..12),
            };
            source.write_some(rng, writes).await;
            has_compacted = disaster == Compaction || rng.random_ratio(1, 5);
            if has_compacted {
                source.compact().await;
            }
            story.push(format!(
                "{disaster:?} ({writes} writes, compacted: {has_compacted}, {of_backup:?}, {of_mirror:?})"
            ));
        }
        mirror.resume(&source);
        let years = if round > 0 && disaster == WrongClock { *[-1, 1].choose(rng).expect("two") } else { 0 };
        let mut outcomes = vec![("backup", backup.check(&source, years).await)];
        if rng.random_ratio(1, 3) {
            outcomes.push(("earlier backup", backup.check_earlier(rng).await));
        }
        if let Some(consumer) = &mut consumer {
            outcomes.push(("feed", consumer.check(&mut source).await));
        }
        // Last, because it notes the state that the next disaster must not destroy.
        outcomes.push(("mirror", mirror.check(&mut source, round > 0 && is_replaced, has_compacted).await));
        // A recent copy has the feed and the positions of the followers in its past.
        if round == 0 || rng.random_ratio(1, 4) {
            source.crash();
        }
        backup.resume(&source);
        let mut tally = tally.lock().expect("no panic");
        if round > 0 {
            *tally.counts.entry("disasters".to_owned()).or_default() += 1;
        }
        let faults = tally.faults.len();
        for (follower, outcome) in outcomes {
            *tally.counts.entry(format!("{follower}: {}", outcome.name())).or_default() += 1;
            if let Outcome::Wrong(what) | Outcome::Destroyed(what) | Outcome::Stuck(what) = outcome {
                tally.faults.push(format!("DAYMARK_SEED={seed}: {follower}: {what}\n    after {}", story.join(", ")));
            }
        }
        if tally.faults.len() > faults {
            return;
        }
    }
}

fn copies_are_right_or_refused(program: &Program, is_etcd: bool, disasters: u64) {
    let (seed, next, tally) = (seed(), AtomicU64::new(0), Mutex::new(Tally::default()));
    println!("seed {seed}, {disasters} disasters");
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    let left = disasters.saturating_sub(number * DISASTERS_PER_EPISODE).min(DISASTERS_PER_EPISODE);
                    if left == 0 {
                        break;
                    }
                    runtime().block_on(episode(program, is_etcd, seed.wrapping_add(number), left, &tally));
                }
            });
        }
    });
    let Tally { counts, faults } = tally.into_inner().expect("no panic");
    println!("{counts:#?}");
    assert!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults.join("\n"));
}

#[test]
fn copies_of_daymark_survive_disasters() {
    copies_are_right_or_refused(&Program::daymark(), false, setting("DAYMARK_DISASTERS", 24));
}

#[test]
fn copies_of_etcd_survive_disasters() {
    let Some(oracle) = etcd::oracle_or_skip("copies_of_etcd_survive_disasters") else { return };
    copies_are_right_or_refused(&oracle, true, setting("DAYMARK_DISASTERS", 24).div_ceil(4));
}
