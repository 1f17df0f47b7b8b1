//! One idle cluster that loses its leader again and again while disks are slow. Votes split often then, because a
//! candidate asks for none until its own is durable. A run of all faults comes to this once, and is far more expensive.

use std::rc::Rc;
use std::time::Duration;

use daymark_test_support::size;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep, timeout};

use super::cluster::Cluster;
use super::journal::{self, fail};
use super::node::Node;
use super::setup::Setup;

const ROUNDS: usize = size(3, 10);
/// How much longer a sync of a slow disk takes.
const SLOWNESS_MILLIS: std::ops::Range<u64> = 500..2_000;
/// Enough for one split vote and the election after it. Each takes a sync of the candidates, one of the voters, and a timeout.
const ELECTION_MAX: Duration = Duration::from_secs(12);

/// Runs the rounds, and says in a line how long each election took.
pub async fn run(seed: u64) -> String {
    let mut random = StdRng::seed_from_u64(seed);
    let members = if seed.is_multiple_of(4) { 3 } else { 5 };
    let setup = Setup { tenant: None, has_auth: false, ..Setup::new(seed, None, &mut random) };
    let cluster = Cluster::start(members, Rc::new(setup), &mut random).await;
    let nodes = cluster.nodes();
    let mut times = Vec::new();
    for _ in 0..ROUNDS {
        cluster.wait_all_served().await;
        // Timers and ticks must not be in the same phase in each round.
        sleep(Duration::from_millis(random.random_range(0..500))).await;
        let leader = leader_of(&nodes).await;
        let mut draw = || Duration::from_millis(random.random_range(SLOWNESS_MILLIS));
        let (shared, own): (_, Vec<_>) = (draw(), nodes.iter().map(|_| draw()).collect());
        let are_equal = random.random();
        for (node, own) in nodes.iter().zip(own) {
            if random.random_ratio(3, 4) {
                node.slow_disk(if are_equal { shared } else { own });
            }
        }
        // Without power it refuses nothing, so candidates cannot tell it from a slow voter.
        if random.random() {
            leader.kill()
        } else {
            leader.cut_power()
        }
        let lost = Instant::now();
        let elected = timeout(ELECTION_MAX, leader_of(&nodes)).await;
        let elected = elected.unwrap_or_else(|_| fail(format_args!("no leader after {ELECTION_MAX:?}")));
        journal::tell(format_args!("{} leads after {:?}", elected.id, lost.elapsed()));
        times.push(lost.elapsed().as_millis());
        nodes.iter().for_each(|node| node.mend_disk());
        leader.start();
    }
    format!("{members} members, elections of {times:?} ms")
}

/// Waits until a member leads with the confirmation of a quorum.
async fn leader_of(nodes: &[Rc<Node>]) -> &Node {
    loop {
        if let Some(leader) = nodes.iter().find(|node| node.serving().is_some_and(|it| it.raft.status().is_leader)) {
            return leader;
        }
        sleep(Duration::from_millis(20)).await;
    }
}
