//! The programs in `client/examples` as processes, while they and the members are killed and frozen. The tests check the
//! history of the keys.

use std::{
    collections::{BTreeMap, HashSet},
    io::Read,
    process::{Command, Stdio},
};

use daymark_client::{Client, Event, tenant::CreateTenantRequest};
use daymark_tests::{
    cluster::Cluster,
    process::{Process, Program},
    wait::eventually_async,
};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{members, pairs, set};

against_both!(
    controllers_take_turns_and_finish_all_updates,
    the_scheduler_gives_nothing_twice,
    instances_disappear_with_their_processes,
);

/// Starts an example. `@` in its arguments stands for the endpoints. `DAYMARK_EXAMPLES_DIR` selects other builds.
fn start(cluster: &Cluster, command: &str) -> Process {
    let command = command.replace('@', &cluster.endpoints().join(","));
    let mut words = command.split(' ');
    let own = || daymark_tests::process::profile_directory().join("examples");
    let binary = std::env::var_os("DAYMARK_EXAMPLES_DIR").map_or_else(own, Into::into).join(words.next().unwrap());
    assert!(binary.is_file(), "{} is missing: run ./test.sh --system, which builds it", binary.display());
    Process(Command::new(binary).args(words).current_dir(cluster.home()).stdout(Stdio::piped()).spawn().unwrap())
}

/// Waits for a successful end, and returns the output.
async fn finish(mut process: Process) -> String {
    eventually_async("the program ends", async || process.0.try_wait().unwrap().is_some()).await;
    assert!(process.0.wait().unwrap().success());
    output(process)
}

fn output(mut process: Process) -> String {
    let (mut pipe, mut text) = (process.0.stdout.take().unwrap(), String::new());
    drop(process);
    pipe.read_to_string(&mut text).unwrap();
    text
}

async fn history(client: &Client) -> Vec<Event> {
    let (end, mut events, mut all) = (set(client, "end", "").await, client.events("", 0), Vec::new());
    while events.revision() < end {
        all.extend(events.next().await.unwrap());
    }
    all
}

async fn controllers_take_turns_and_finish_all_updates(program: Program) {
    let mut cluster = members(&program, 3).start();
    let client = cluster.client();
    let mut copies: Vec<_> = (0..3).map(|number| start(&cluster, &format!("controller @ {number}"))).collect();
    let leader = async || client.leader("controller").await.unwrap().map(|entry| entry.json::<usize>().unwrap().value);
    let apps = client.store("apps/").json::<Value>().await.unwrap();
    let roll_out = async |image: &str| {
        for app in 0..5 {
            let change = client.stm(async |tx| {
                let mut value = tx.get_json(format!("apps/{app}")).await?.unwrap_or(json!({ "replicas": 10 }));
                (value["image"], value["term"]) = (json!(image), json!(0));
                tx.put_json(format!("apps/{app}"), &value)
            });
            change.await.unwrap();
        }
    };
    let done = async |image: &str| {
        let is_done = |app: &Value| app["target"] == image && app["updated"] == 10 && app["ready"] == 10;
        eventually_async("all are updated", async || {
            apps.entries().iter().filter(|app| is_done(&app.value)).count() == 5
        })
        .await;
    };
    roll_out("v1").await;
    done("v1").await;

    roll_out("v2").await;
    let mut frozen = None;
    eventually_async("a copy leads", async || {
        frozen = leader().await;
        frozen.is_some()
    })
    .await;
    let frozen = frozen.unwrap();
    copies[frozen].signal(Signal::STOP);
    eventually_async("another copy leads", async || leader().await.is_some_and(|leader| leader != frozen)).await;
    roll_out("v3").await;
    copies[frozen].signal(Signal::CONT);
    cluster.restart_async(cluster.wait_leader().await).await;
    done("v3").await;

    roll_out("v4").await;
    // The copy that was frozen has to take over.
    let survivor = copies.swap_remove(frozen);
    drop(copies);
    roll_out("v5").await;
    done("v5").await;
    survivor.signal(Signal::INT);
    finish(survivor).await;

    let (mut candidates, mut terms) = (BTreeMap::new(), HashSet::new());
    for event in history(&client).await {
        match event.entry {
            None => drop(candidates.remove(&event.key)),
            Some(entry) if entry.key.starts_with(b"controller/") => drop(candidates.insert(entry.key, event.revision)),
            Some(entry) if entry.key.starts_with(b"apps/") => {
                let term = entry.json::<Value>().unwrap().value["term"].as_i64().unwrap();
                assert!(term == 0 || candidates.values().min() == Some(&term), "a former leader wrote {}", event.key);
                terms.insert(term);
            }
            Some(_) => {}
        }
    }
    assert!(terms.len() >= 3, "the user and several leaders have written: {terms:?}");
}

async fn the_scheduler_gives_nothing_twice(program: Program) {
    const TASKS: usize = 60;
    let mut cluster = members(&program, 3).start();
    let client = cluster.client();
    let accepted = client.store("accepted/").await.unwrap();
    let agent = |cluster: &Cluster, name| start(cluster, &format!("scheduler agent @ {name} 6"));
    let framework = |cluster: &Cluster, name| start(cluster, &format!("scheduler framework @ {name} {TASKS}"));
    let (_steady, killed) = (agent(&cluster, "a"), agent(&cluster, "b"));
    let (red, blue) = (framework(&cluster, "red"), framework(&cluster, "blue"));
    eventually_async("tasks run", async || accepted.entries().len() > 10).await;
    drop((killed, red));
    let (_restarted, red) = (agent(&cluster, "b"), framework(&cluster, "red"));
    eventually_async("more tasks run", async || accepted.entries().len() > 40).await;
    cluster.restart_async(cluster.wait_leader().await).await;
    tokio::join!(finish(red), finish(blue));
    eventually_async("all CPUs are free", async || pairs(&client, "offers/").await == ["offers/a=6", "offers/b=6"])
        .await;

    let (mut cpus, mut started) = (BTreeMap::new(), HashSet::new());
    for revision in history(&client).await.chunk_by(|one, next| one.revision == next.revision) {
        for event in
            revision.iter().filter(|event| event.key.starts_with(b"offers/") || event.key.starts_with(b"tasks/"))
        {
            cpus.remove(&event.key);
            let Some(entry) = event.entry.clone() else { continue };
            assert!(event.key.starts_with(b"offers/") || started.insert(event.key.name()), "{} ran twice", event.key);
            cpus.insert(event.key.clone(), entry.json::<u32>().unwrap().value);
        }
        let mut totals = BTreeMap::<_, u32>::new();
        for (key, cpus) in &cpus {
            *totals.entry(key.split(|byte| *byte == b'/').nth(1)).or_default() += cpus;
        }
        assert!(totals.values().all(|total| *total == 6), "at revision {}: {cpus:?}", revision[0].revision);
    }
    assert_eq!(started.len(), 2 * TASKS);
}

async fn instances_disappear_with_their_processes(program: Program) {
    let mut cluster = members(&program, 3).start();
    let service = cluster.client().namespace("services/").service("web").await.unwrap();
    let listed = async |names: &[&str]| {
        eventually_async(&format!("{names:?} are listed"), async || service.addresses() == names).await
    };
    let mut watcher = start(&cluster, "registry watch @ web");
    let [steady, killed, frozen] =
        ["a:1 300", "b:1 2", "c:1 2"].map(|instance| start(&cluster, &format!("registry serve @ web {instance}")));
    listed(&["a:1", "b:1", "c:1"]).await;
    drop(killed);
    frozen.signal(Signal::STOP);
    listed(&["a:1"]).await;
    cluster.restart_async(cluster.wait_leader().await).await;
    frozen.signal(Signal::CONT);
    listed(&["a:1", "c:1"]).await;
    steady.signal(Signal::INT);
    finish(steady).await;
    listed(&["c:1"]).await;

    let lines = std::io::BufRead::lines(std::io::BufReader::new(watcher.0.stdout.take().unwrap()));
    let read = move || lines.map_while(Result::ok).filter(|line| line.ends_with("a:1")).take(2).collect::<Vec<_>>();
    assert_eq!(tokio::task::spawn_blocking(read).await.unwrap(), ["+ a:1", "- a:1"]);
}

/// Only Daymark has branches.
#[tokio::test]
async fn a_simulation_leaves_the_cell_unchanged() {
    crate::client::run(Program::daymark(), simulate).await;
}

async fn simulate(program: Program) {
    let mut cluster = members(&program, 1).start();
    let request = CreateTenantRequest { name: "cell".into(), allow_unprotected: true, ..Default::default() };
    cluster.client().tenants().create_with(request).await.unwrap();
    let cell = cluster.client().in_tenant("cell").unwrap();
    let mut checkpoint = set(&cell, "machines/a", "20").await;
    for job in 0..30 {
        checkpoint = set(&cell, &format!("pending/{job}"), "2").await;
    }
    let placer = start(&cluster, "simulator place @ cell");
    cluster.restart_async(0).await;
    assert_eq!(finish(placer).await, "pending jobs: 20\n");
    // The checkpoint does not have this machine.
    set(&cell, "machines/later", "100").await;
    let before = pairs(&cell, "").await;
    let [small, large] = [10, 30].map(|cpus| start(&cluster, &format!("simulator what-if @ cell {checkpoint} {cpus}")));
    assert_eq!([finish(small).await, finish(large).await], ["pending jobs: 15\n", "pending jobs: 5\n"]);
    assert_eq!(pairs(&cell, "").await, before);
    assert_eq!(cluster.client().tenants().list().await.unwrap().len(), 1, "the branches are deleted");
}
