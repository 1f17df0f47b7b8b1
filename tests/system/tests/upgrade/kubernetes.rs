//! The upgrade under `daymark bench kubernetes`. Its Pods and Nodes are values that 0.3.0 stores in another way.

use std::thread;

use daymark_tests::{changing::Cluster, changing::eventually, process::Program};
use serde_json::Value;

use super::{VOTERS, ask, assert_equal, etcdctl};
use crate::commands::fleet::daymark;
use crate::released::fixtures::V0_3_0;

/// Each member is replaced within one run, in which an API server also lists everything and the store is compacted.
const LOAD: &str = "bench kubernetes --nodes 2000 --stored-nodes 100 --duration 20";

/// The load repeats no call and stays with its members, so it uses the two that go on.
#[test]
fn a_control_plane_has_no_failed_call() {
    let test = "a_control_plane_has_no_failed_call";
    let (Some(released), Some(ctl)) = (V0_3_0.program_or_skip(test), etcdctl(test)) else { return };
    let mut cluster = Cluster::start(&released, 3, &[]);
    cluster.set_program(&Program::daymark());
    let revision = |cluster: &Cluster| {
        let status: Value = serde_json::from_str(&cluster.ctl(&ctl, &[0], "get none -w json").stdout).expect("JSON");
        status["header"]["revision"].as_i64().expect("a revision")
    };
    ask(&cluster, 0, &LOAD.replace("--duration 20", "--total 1"));
    // The leader comes last, as with `daymark restart`.
    let leader = cluster.wait_leader(&ctl, &VOTERS);
    for member in [1, 2, 0].map(|place| (leader + place) % VOTERS.len()) {
        let others = [1, 2].map(|place| (member + place) % VOTERS.len());
        let (line, before) = (format!("{LOAD} --endpoints {}", cluster.endpoints(&others)), revision(&cluster));
        let load = thread::spawn(move || daymark(&line.split(' ').collect::<Vec<_>>(), &[]));
        eventually("the load has begun", || revision(&cluster) > before + 500);
        cluster.retire(&ctl, member, others[0]);
        cluster.restart(member);
        assert!(!load.is_finished(), "the load has ended before member {member} was back");
        load.join().expect("no panic").expect(0, &["0 missing, 0 repeated"]);
    }
    assert_equal(&cluster, &ctl, &[]);
}
