//! A leader that is stopped while other members are in trouble.

use daymark_tests::{cluster::Cluster, etcd, wait::eventually};
use rustix::process::Signal;

#[test]
fn a_leader_hands_over_to_a_voter_that_is_there() {
    let Some(ctl) = etcd::etcdctls("a_leader_hands_over_to_a_voter_that_is_there").pop() else { return };
    for fault in [Signal::KILL, Signal::STOP] {
        let mut cluster = Cluster::builder(3).start();
        let leader = cluster.ctl_leader(&ctl, &[0, 1, 2]);
        let (ahead, behind) = ((leader + 1) % 3, (leader + 2) % 3);
        cluster.signal(behind, Signal::STOP);
        for _ in 0..3 {
            assert_eq!(cluster.ctl(&ctl, &[leader], "put k v").code, Some(0));
        }
        // The voter with the most entries goes.
        cluster.signal(ahead, fault);
        cluster.signal(leader, Signal::TERM);
        eventually("the stop begins", || cluster.log(leader).contains("closing etcd server"));
        cluster.signal(behind, Signal::CONT);
        eventually("the stop ends", || cluster.log(leader).contains("closed etcd server"));
        let log = cluster.log(leader);
        assert!(!log.contains("leadership was not taken over in time"), "{fault:?}: {log}");
        cluster.kill(ahead);
    }
}
