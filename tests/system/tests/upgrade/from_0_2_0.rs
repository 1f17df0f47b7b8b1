//! Upgrades from 0.2.0, whose members know neither the formats 3 and 4 nor the features that need them.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
};

use daymark_client::{Client, Config, bookmark::BookmarkOptions};
use daymark_tests::{
    cluster::Cluster,
    pki::Authority,
    process::Program,
    released::{FixedPorts, V0_2_0, bookmarks::assert_delivers_recorded},
    soak,
    wait::eventually,
    wire::runtime,
};

use super::{
    CHEAP_HASHES, Leader, Upgrade, VOTERS, assert_has_recorded, catch_up_by_snapshots, etcdctl, start_with_tls,
    use_a_bookmark,
};
use crate::long_use::metric;

#[test]
fn recorded_members_are_upgraded_under_load_leader_first() {
    let test = "recorded_members_are_upgraded_under_load_leader_first";
    let (Some(released), Some(ctl)) = (V0_2_0.program_or_skip(test), etcdctl(test)) else { return };
    let reserved = FixedPorts::reserve();
    let mut cluster = V0_2_0.cluster(&reserved, &released, &[CHEAP_HASHES]);
    cluster.start_all();
    let mut upgrade = Upgrade::begin(&mut cluster, &ctl, &[]);
    upgrade.replace_voters(Leader::First);
    upgrade.finish();
    assert_has_recorded(&cluster, &V0_2_0);
    VOTERS.iter().for_each(|member| assert_delivers_recorded(&cluster.endpoint(*member)));
}

#[test]
fn a_cluster_with_tls_is_upgraded_under_load_leader_last() {
    let test = "a_cluster_with_tls_is_upgraded_under_load_leader_last";
    let (Some(released), Some(ctl)) = (V0_2_0.program_or_skip(test), etcdctl(test)) else { return };
    let authority = Authority::new();
    let mut cluster = start_with_tls(&released, &authority);
    let mut upgrade = Upgrade::begin(&mut cluster, &ctl, &[]);
    upgrade.replace_voters(Leader::Last);
    upgrade.finish();
}

/// The large values of the released members are converted after the last upgrade, while the load rewrites them.
#[test]
fn a_cluster_in_long_use_is_upgraded_under_load() {
    let test = "a_cluster_in_long_use_is_upgraded_under_load";
    let (Some(released), Some(ctl)) = (V0_2_0.program_or_skip(test), etcdctl(test)) else { return };
    let mut cluster = Cluster::builder(3).program(&released).flags(&["--election-timeout=3000"]).start();
    let (endpoints, all) = ([0, 1, 2].map(|member| cluster.endpoint(member)), [0, 1, 2]);
    let (written, is_done) = (AtomicU64::new(0), AtomicBool::new(false));
    thread::scope(|scope| {
        let load = scope.spawn(|| {
            let is_done = |bytes| {
                written.store(bytes, Ordering::Relaxed);
                // The bound ends the load if the other thread has panicked.
                is_done.load(Ordering::Relaxed) || bytes > 4 << 30
            };
            runtime().block_on(soak::run(&endpoints, 32 << 20, &is_done))
        });
        let go_on = || {
            let before = written.load(Ordering::Relaxed);
            eventually("the load goes on", || {
                load.is_finished() || written.load(Ordering::Relaxed) > before + (16 << 20)
            });
        };
        cluster.set_program(&Program::daymark());
        for member in all {
            go_on();
            assert!((0..member).all(|upgraded| metric(cluster.client_port(upgraded), "daymark_format_version") == 1.0));
            cluster.retire(&ctl, member, (member + 1) % all.len());
            cluster.start(member);
        }
        eventually("the format is raised", || metric(cluster.client_port(0), "daymark_format_version") == 3.0);
        go_on();
        is_done.store(true, Ordering::Relaxed);
        load.join().expect("no answer is wrong").expect("no call fails");
    });
    eventually("all count and hash the same", || {
        let of = |member| {
            let hash = cluster.ctl(&ctl, &[member], "endpoint hashkv").stdout;
            let size = metric(cluster.client_port(member), "etcd_mvcc_db_total_size_in_bytes");
            (hash.split_once(", ").expect("a hash").1.to_owned(), size)
        };
        all.iter().all(|member| of(*member) == of(0))
    });
}

/// The first bookmark raises the format of the keyspace, so it needs the consent of every member. Members of both
/// versions give it; a stopped one does not.
#[test]
fn bookmarks_work_in_the_middle_of_an_upgrade() {
    let Some(released) = V0_2_0.program_or_skip("bookmarks_work_in_the_middle_of_an_upgrade") else { return };
    let mut cluster = Cluster::builder(3).program(&released).start();
    cluster.set_program(&Program::daymark());
    cluster.terminate(0);
    cluster.start(0);
    cluster.terminate(1);
    let refused = runtime().block_on(async {
        let bookmarks = Client::new(Config::new([cluster.endpoint(0)])).expect("an endpoint").bookmarks();
        bookmarks.create("one", "a", BookmarkOptions::default()).await.expect_err("one member is stopped")
    });
    assert!(refused.to_string().contains("the first bookmark needs all members to run"), "{refused}");
    cluster.start(1);
    // Member 2 is still the released one. Each member takes each part once.
    for first in 0..3 {
        let endpoints = [0, 1, 2].map(|step| cluster.endpoint((first + step) % 3));
        let used = runtime().block_on(use_a_bookmark(endpoints, &format!("through-{first}")));
        used.unwrap_or_else(|error| panic!("a bookmark through member {first}: {error}"));
    }
}

/// Members of 0.2.0 would ignore a start revision and an id, and would stop at the command that moves a bookmark back.
#[test]
fn a_bookmark_begins_in_the_past_only_after_the_upgrade() {
    let Some(released) = V0_2_0.program_or_skip("a_bookmark_begins_in_the_past_only_after_the_upgrade") else { return };
    let mut cluster = Cluster::builder(3).program(&released).start();
    cluster.set_program(&Program::daymark());
    cluster.terminate(0);
    cluster.start(0);
    let endpoints = [0, 1, 2].map(|place| cluster.endpoint(place));
    let connect = || endpoints.clone().map(|endpoint| Client::new(Config::new([endpoint])).expect("an endpoint"));
    let written = runtime().block_on(async {
        let clients = connect();
        let written = clients[0].kv().put("a", "").await.expect("put").header.expect("a header").revision;
        for (client, name, reason) in [(&clients[0], "new", "0.3.0 or later"), (&clients[1], "old", "Daymark 0.2.0")] {
            let refused = client.bookmarks().create_from(name, "a", BookmarkOptions::default(), written).await;
            assert!(refused.as_ref().is_err_and(|error| error.to_string().contains(reason)), "{refused:?}");
            let bookmark = client.bookmarks().create(name, "a", BookmarkOptions::default()).await.expect("created");
            let refused = client.bookmarks().advance(&bookmark, written - 1).await;
            assert!(refused.as_ref().is_err_and(|error| error.to_string().contains(reason)), "{refused:?}");
            for client in &clients {
                assert_eq!(client.bookmarks().get(name).await.expect("found"), bookmark);
            }
        }
        written
    });
    for place in [1, 2] {
        cluster.terminate(place);
        cluster.start(place);
    }
    runtime().block_on(async {
        let clients = connect();
        clients[1].bookmarks().create_from("old", "a", BookmarkOptions::default(), written).await.expect("moved back");
        for client in &clients {
            assert_eq!(client.bookmarks().get("old").await.expect("found").lag.map(|lag| lag.revisions), Some(1));
        }
    });
}

#[test]
fn each_version_catches_up_by_a_snapshot_of_the_other() {
    catch_up_by_snapshots("each_version_catches_up_by_a_snapshot_of_the_other", &V0_2_0, &[]);
}
