//! The upgrade under `daymark bench kubernetes`.

use std::thread;

use daymark_tests::{
    cluster::Cluster,
    command::{Run, daymark},
    process::Program,
    released,
    wait::eventually,
};
use serde_json::Value;

use super::{VOTERS, ask, assert_equal, etcdctl};

/// Each member is replaced within one run, in which an API server also lists everything and the store is compacted.
const LOAD: &str = "bench kubernetes --nodes 2000 --stored-nodes 100 --duration 20";

/// The load repeats no call and stays with its members, so it uses the two that go on.
#[test]
fn a_control_plane_has_no_failed_call() {
    let test = "a_control_plane_has_no_failed_call";
    let (Some(released), Some(ctl)) = (released::program_or_skip(test), etcdctl(test)) else { return };
    let mut cluster = Cluster::builder(3).program(&released).start();
    cluster.set_program(&Program::daymark());
    let revision = |cluster: &Cluster| {
        let status: Value = serde_json::from_str(&cluster.ctl(&ctl, &[0], "get none -w json").stdout).expect("JSON");
        status["header"]["revision"].as_i64().expect("a revision")
    };
    ask(&cluster, 0, &LOAD.replace("--duration 20", "--total 1"));
    // The leader comes last, as with `daymark restart`.
    let leader = cluster.ctl_leader(&ctl, &VOTERS);
    for member in [1, 2, 0].map(|place| (leader + place) % VOTERS.len()) {
        let others = [1, 2].map(|place| (member + place) % VOTERS.len());
        let (line, before) = (format!("{LOAD} --endpoints {}", cluster.endpoints_of(&others)), revision(&cluster));
        let load = thread::spawn(move || daymark(&line.split(' ').collect::<Vec<_>>()).run());
        eventually("the load has begun", || revision(&cluster) > before + 500);
        cluster.terminate(member);
        cluster.start(member);
        assert!(!load.is_finished(), "the load has ended before member {member} was back");
        load.join().expect("no panic").expect(0, &["0 missing, 0 repeated"]);
    }
    assert_equal(&cluster, &ctl, &[]);
}
