//! `daymark restart`. Its command only leaves a file; the test then restarts the member, as a supervisor would.

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use daymark_client::{Client, Config};
use daymark_tests::{
    cluster::Cluster,
    command::{Outcome, Run, daymark},
    wire::runtime,
};
use rustix::process::Signal;

use super::lettered;

fn restart(cluster: &Cluster, command: &str, more: &[&str]) -> Outcome {
    daymark(&[&["restart", "--endpoints", &cluster[0].client, "--command", command], more].concat()).run()
}

#[test]
fn a_rolling_restart_loses_no_write() {
    let mut cluster = lettered(3).start();
    let (home, endpoint) = (cluster.home().to_owned(), cluster[0].client.clone());
    let command = format!("echo {{host}} > {0}/new && mv {0}/new {0}/{{name}}.restart", home.display());
    let runtime = runtime();
    let client = runtime.block_on(async { Client::new(Config::new(cluster.endpoints())).expect("valid endpoints") });
    let (is_over, mut order) = (AtomicBool::new(false), Vec::new());
    let (outcome, (acknowledged, longest)) = thread::scope(|scope| {
        let load = scope.spawn(|| {
            let (mut acknowledged, mut longest) = (0, Duration::ZERO);
            while !is_over.load(Ordering::Relaxed) {
                let (key, begun) = (format!("load/{acknowledged}"), Instant::now());
                // The connection to a stopping member may break after the put was sent.
                while runtime.block_on(async { client.put(key.clone(), "x").await }).is_err()
                    && !is_over.load(Ordering::Relaxed)
                {}
                (acknowledged, longest) = (acknowledged + 1, longest.max(begun.elapsed()));
            }
            (acknowledged, longest)
        });
        let restart = scope.spawn(|| {
            let outcome = daymark(&["restart", "--endpoints", &endpoint, "--command", &command]).run();
            is_over.store(true, Ordering::Relaxed);
            outcome
        });
        while !restart.is_finished() {
            for place in 0..3 {
                let file = home.join(format!("{}.restart", cluster[place].name));
                let Ok(host) = fs::read_to_string(&file) else { continue };
                fs::remove_file(file).expect("it is there");
                let status = cluster.ask(place, "status -w json").json();
                let all_serve =
                    status["members"].as_array().is_some_and(|all| all.iter().all(|one| one["state"] == "ok"));
                order.push((place, host, all_serve, status["members"][place]["role"] == "follower"));
                cluster.stop(place, Signal::TERM);
                cluster.spawn(place);
            }
            thread::sleep(Duration::from_millis(20));
        }
        (restart.join().expect("no panic"), load.join().expect("no panic"))
    });
    println!("{}{acknowledged} puts, the longest took {longest:?}", outcome.stdout);
    outcome.expect(0, &["moved the leadership", "Restarted"]);
    order.sort();
    assert_eq!(order, [0, 1, 2].map(|place| (place, "127.0.0.1\n".to_owned(), true, true)));
    let kept = runtime.block_on(async { client.list("load/").await }).expect("a list").entries.len();
    assert!(acknowledged > 3 && kept >= acknowledged, "{kept} of {acknowledged}");
}

#[test]
fn a_restart_stops_before_it_does_harm() {
    let mut cluster = lettered(3).start();
    let trace = cluster.home().join("trace");
    let command = format!("echo {{name}} >> {}", trace.display());
    let runs = || fs::read_to_string(&trace).unwrap_or_default().lines().count();

    let plan = restart(&cluster, &command, &["--dry-run", "-w", "json"]).expect(0, &[]).json();
    assert_eq!(plan["members"][2]["name"], *cluster[cluster.reported_leader()].name, "the leader is the last");
    restart(&cluster, "true", &[]).expect(1, &["must name the member"]);
    restart(&cluster, &command.replace("{name}", "{host}"), &[]).expect(1, &["several members have the command"]);
    assert_eq!(runs(), 0);

    restart(&cluster, &command, &["--member-timeout=2s"]).expect(1, &["stopped after 0 of 3", "has not restarted it"]);
    restart(&cluster, &format!("{command}; exit 7"), &[]).expect(1, &["has failed: exit status: 7"]);
    assert_eq!(runs(), 2, "each has stopped at the first member");

    cluster.stop(2, Signal::TERM);
    cluster.until(0, "status", |status| status.says("leader ok"));
    restart(&cluster, &command, &[]).expect(1, &["would lose the quorum", "bring back c first"]);

    cluster[2].flags.push("--name=c;d".into());
    cluster.spawn(2);
    cluster.wait_all_healthy();
    cluster.until(0, "member list", |list| list.says("c;d"));
    restart(&cluster, &command, &[]).expect(1, &["not safe in a shell command"]);
    assert_eq!(runs(), 2);
}

#[test]
fn no_change_is_made_if_the_endpoints_are_of_two_clusters() {
    let clusters = [lettered(1).start(), lettered(1).start()];
    let endpoints = format!("--endpoints={},{}", clusters[0][0].client, clusters[1][0].client);
    for change in [&["member", "remove", "a"][..], &["compact"]] {
        daymark(&[change, &[&endpoints]].concat()).run().expect(1, &["are of different clusters"]);
    }
}
