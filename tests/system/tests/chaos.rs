//! Clusters under random, overlapping faults, and under those that take their time: no acknowledged write is lost, no
//! read is stale, watchers see all of it, and all members are equal at the end.

use std::{
    fs::File,
    io::{BufRead, BufReader},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use daymark_api::etcdserverpb::HashKvRequest;
use daymark_client::{Client, Config};
use daymark_tests::{
    caller::Caller, cluster::Cluster, etcd, neighbours::Neighbours, nemesis::Nemesis, powercut::LoopDisk,
    process::Process, registers::Registers, seed, setting, skip, syscalls::Injection,
};
use rustix::fs::{FallocateFlags, fallocate, statvfs};

const REGISTERS: usize = 8;
const HEAL_MAX: Duration = Duration::from_secs(60);
/// Between the steps of those faults that take their time.
const STEP: Duration = Duration::from_secs(2);
/// A busy machine gets as much done in so many times the time.
const RUNS_MAX: usize = 3;

/// Compares what clients were told with what there is, once everything is healed.
async fn settle(cluster: &mut Cluster, registers: Registers, what: &str) {
    for place in 0..cluster.size() {
        cluster.wait_healthy_async(place, HEAL_MAX).await;
    }
    let verdict = registers.finish().await;
    let hashes: Vec<_> = (0..cluster.size()).map(|place| cluster.hash_kv(place, verdict.revision)).collect();
    println!(
        "{what}: {} calls checked, {} failed; revision {}; hashes {hashes:?}",
        verdict.checked, verdict.failed, verdict.revision
    );
    assert!(verdict.wrong.is_empty(), "{what}: {:#?}", verdict.wrong);
    let are_equal = hashes.iter().all(|hash| *hash == hashes[0]);
    assert!(are_equal, "{what}: members differ at revision {}: {hashes:?}", verdict.revision);
    // A run that did nothing shows nothing.
    assert!(verdict.checked >= 500, "{what}: only {} calls were checked", verdict.checked);
}

async fn random_faults(members: usize, replicas: usize, seconds: u64) {
    let seed = seed();
    println!("seed {seed}, {seconds} s, {members} members, {replicas} replicas");
    let mut cluster = Cluster::builder(members).relays().flags(&["--daymark-net-threads=3"]).start();
    for _ in 0..replicas {
        cluster.add_replica(&[]).await;
    }
    let registers = Registers::start(&cluster.endpoints(), REGISTERS).await;
    let mut nemesis = Nemesis::new(seed);
    let (faults_min, calls_min) = (seconds / 4, seconds * 300 / cluster.size() as u64);
    for _ in 0..RUNS_MAX {
        nemesis.run(&mut cluster, Duration::from_secs(seconds), || registers.is_wrong()).await;
        let is_enough = nemesis.seen.len() as u64 >= faults_min && registers.checked() >= calls_min;
        if is_enough || registers.is_wrong() {
            break;
        }
    }
    let what = format!("{} faults made, {} seen to happen", nemesis.made, nemesis.seen.len());
    if registers.is_wrong() {
        println!("after {:?}", nemesis.seen);
    }
    let checked = registers.checked();
    settle(&mut cluster, registers, &what).await;
    assert!(nemesis.seen.len() as u64 >= faults_min, "only {} faults were seen", nemesis.seen.len());
    assert!(checked >= calls_min, "only {checked} calls were checked");
}

/// `DAYMARK_CHAOS_SECONDS` (40) sets how long, `DAYMARK_CHAOS_MEMBERS` (3) how many, `DAYMARK_SEED` repeats the faults.
#[tokio::test]
async fn nothing_acknowledged_is_lost_and_nothing_read_is_stale() {
    random_faults(setting("DAYMARK_CHAOS_MEMBERS", 3) as usize, 0, setting("DAYMARK_CHAOS_SECONDS", 40)).await;
}

/// The same with five, for half as long: two of them may be gone at a time.
#[tokio::test]
async fn five_members_lose_nothing_either() {
    random_faults(5, 0, setting("DAYMARK_CHAOS_SECONDS", 40) / 2).await;
}

/// The same with two replicas, which have clients and faults as the voters do.
#[tokio::test]
async fn replicas_lose_nothing_either() {
    random_faults(3, 2, setting("DAYMARK_CHAOS_SECONDS", 40) / 2).await;
}

/// The same in a tenant, beside busy neighbours and clients outside the tenants.
#[tokio::test]
async fn a_tenant_loses_nothing_beside_busy_neighbours() {
    let (seed, seconds) = (seed(), setting("DAYMARK_CHAOS_SECONDS", 40) / 2);
    println!("seed {seed}, {seconds} s");
    let mut cluster = Cluster::builder(3).relays().flags(&["--daymark-net-threads=3"]).start();
    let neighbours = Neighbours::around("checked", &cluster.endpoints()).await;
    let inside = Registers::start_in(Some("checked"), &cluster.endpoints(), REGISTERS).await;
    let outside = Registers::start(&cluster.endpoints(), 2).await;
    let (mut nemesis, is_wrong) = (Nemesis::new(seed), || inside.is_wrong() || outside.is_wrong());
    let is_enough = |nemesis: &Nemesis| {
        nemesis.seen.len() as u64 >= seconds / 4 && outside.checked() >= 500 && neighbours.writes() >= 100
    };
    for _ in 0..RUNS_MAX {
        if !is_enough(&nemesis) {
            nemesis.run(&mut cluster, Duration::from_secs(seconds), is_wrong).await;
        }
    }
    let was_enough = is_enough(&nemesis);
    println!("the neighbours wrote {} times, during {:?}", neighbours.writes(), nemesis.seen);
    settle(&mut cluster, outside, "outside the tenants").await;
    let verdict = inside.finish().await;
    println!("in the tenant: {} calls checked, {} failed", verdict.checked, verdict.failed);
    assert!(verdict.wrong.is_empty(), "{:#?}", verdict.wrong);
    let mut hashes = Vec::new();
    for endpoint in cluster.endpoints() {
        let tenant = Caller::connect(&endpoint).await.tenant("checked");
        hashes.push(tenant.ok(HashKvRequest { revision: verdict.revision }).await.hash);
    }
    assert_eq!(hashes, [hashes[0]; 3], "the members differ at revision {}", verdict.revision);
    assert!(was_enough && verdict.checked >= 500, "too little has happened");
}

/// That client repeats a write after some errors. It overloads the cluster over links that stall, while slow disks and
/// random faults take turns. `DAYMARK_CHAOS_PUTS` (20,000) sets the least number of puts.
#[tokio::test]
async fn etcds_go_client_writes_nothing_twice() {
    const TEST: &str = "etcds_go_client_writes_nothing_twice";
    let seed = seed();
    println!("seed {seed}");
    let mut cluster = Cluster::builder(3).relays().start();
    let mut client = Command::new(etcd::tools_directory().join("client-go/checks"));
    client.arg("once").env("ENDPOINTS", cluster.endpoints().join(","));
    client.env("PUTS", setting("DAYMARK_CHAOS_PUTS", 20_000).to_string());
    client.env("SECONDS", (setting("DAYMARK_CHAOS_SECONDS", 40) / 5).to_string());
    let Ok(mut client) = client.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().map(Process) else {
        return skip::missing_tool(TEST, "etcd's Go client", "run ./test.sh --system, which installs it");
    };
    let mut lines = BufReader::new(client.0.stdout.take().expect("piped")).lines().map_while(Result::ok);
    let sending = std::thread::spawn(move || (lines.next(), lines));
    let (mut nemesis, mut delays) =
        (Nemesis::new(seed), [700, 40, 2500].map(Duration::from_millis).into_iter().cycle());
    while !sending.is_finished() {
        let (leader, delay) = (cluster.wait_leader().await, delays.next().expect("a cycle"));
        let slow = |place: usize| Injection::slow_syncs(TEST, cluster.pid(place % 3), delay);
        let Some(slow_disks) = slow(leader).zip(slow(leader + 1)) else { return };
        tokio::time::sleep(2 * STEP).await;
        drop(slow_disks);
        nemesis.run(&mut cluster, STEP, || sending.is_finished()).await;
        for place in 0..3 {
            cluster.wait_healthy_async(place, HEAL_MAX).await;
        }
    }
    let (first, lines) = sending.join().expect("no panic");
    drop(client.0.stdin.take());
    let said = Vec::from_iter(first.into_iter().chain(lines)).join("\n");
    println!("{said}\nafter {:?}", nemesis.seen);
    assert!(said.ends_with("ok once"), "{said}");
}

/// As in an upgrade: one after the other is stopped in order and started again.
#[tokio::test]
async fn a_rolling_restart_loses_nothing() {
    let mut cluster = Cluster::builder(3).relays().start();
    let registers = Registers::start(&cluster.endpoints(), REGISTERS).await;
    for place in [0, 1, 2, 0, 1, 2] {
        tokio::time::sleep(STEP / 2).await;
        cluster.terminate_async(place).await;
        cluster.spawn(place);
        let took = cluster.wait_healthy_async(place, HEAL_MAX).await;
        println!("member {place} was back after {took:?}");
    }
    settle(&mut cluster, registers, "rolling restart").await;
}

/// A member whose disk is lost, once of a follower and once of the leader: removed, wiped, added.
#[tokio::test]
async fn a_wiped_member_is_replaced_under_load() {
    let mut cluster = Cluster::builder(3).relays().start();
    let registers = Registers::start(&cluster.endpoints(), REGISTERS).await;
    for leads in [false, true] {
        tokio::time::sleep(STEP).await;
        let leader = cluster.wait_leader().await;
        let lost = if leads { leader } else { (leader + 1) % 3 };
        let before = cluster.wait_status(lost).await.id;
        cluster.kill(lost);
        cluster.wait_leader().await;
        cluster.replace(lost).await;
        cluster.wait_healthy_async(lost, HEAL_MAX).await;
        assert_ne!(cluster.wait_status(lost).await.id, before, "ids are not used again");
    }
    settle(&mut cluster, registers, "replaced members").await;
}

/// A disk without room: its member may refuse, the others go on, and with room again it takes part.
#[tokio::test]
async fn a_member_with_a_full_disk_harms_nobody() {
    let Some(disk) = LoopDisk::mount_or_skip("a_member_with_a_full_disk_harms_nobody", 768 << 20) else { return };
    let full = [(2, disk.root().join("data"))];
    let mut cluster = Cluster::builder(3).relays().data_dirs(&full).start();
    let registers = Registers::start(&cluster.endpoints(), REGISTERS).await;
    for _ in 0..2 {
        tokio::time::sleep(STEP).await;
        let ballast = disk.root().join("ballast");
        let mut dd = Command::new("dd");
        dd.arg("if=/dev/zero").arg(format!("of={}", ballast.display())).arg("bs=1M");
        // It ends with an error: the disk is full.
        let filled = tokio::task::spawn_blocking(move || dd.output()).await.expect("no panic").expect("dd runs");
        assert!(!filled.status.success(), "the disk has no end");
        let before = registers.checked();
        tokio::time::sleep(3 * STEP).await;
        let meanwhile = registers.checked() - before;
        assert!(meanwhile > 100, "only {meanwhile} calls were answered while one disk was full");
        std::fs::remove_file(ballast).expect("make room");
        cluster.assert_alive(2);
        cluster.wait_healthy_async(2, HEAL_MAX).await;
    }
    settle(&mut cluster, registers, "full disk").await;
}

/// It would refuse all writes, whoever is asked for them.
#[tokio::test]
async fn a_leader_whose_disk_is_full_lets_a_member_lead_that_has_room() {
    /// Less than what is kept for compactions, and enough for the little that happens here.
    const LEFT_BYTES: u64 = 96 << 20;
    let mount = |_| LoopDisk::mount_or_skip("a_leader_whose_disk_is_full_lets_a_member_lead", 768 << 20);
    let Some(disks) = (0..3).map(mount).collect::<Option<Vec<_>>>() else { return };
    let data: Vec<_> = disks.iter().map(|disk| disk.root().join("data")).enumerate().collect();
    let mut cluster = Cluster::builder(3).relays().data_dirs(&data).start();
    let full = cluster.wait_leader().await;
    let root = disks[full].root();
    let volume = statvfs(&root).expect("it is mounted");
    let ballast = File::create(root.join("ballast")).expect("there is room");
    let bytes = volume.f_bavail * volume.f_frsize - LEFT_BYTES;
    fallocate(&ballast, FallocateFlags::empty(), 0, bytes).expect("there is room");

    let begun = Instant::now();
    while cluster.wait_leader().await == full {
        assert!(begun.elapsed() < HEAL_MAX, "it still leads");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    println!("another one leads after {:?}", begun.elapsed());
    for place in (0..3).filter(|place| *place != full) {
        let client = Client::new(Config::new([cluster.endpoint(place)])).expect("a valid endpoint");
        let begun = Instant::now();
        // On a busy machine the full one may lead again for a moment, or there may be nobody.
        while let Err(error) = client.kv().put("key", "value").await {
            assert!(begun.elapsed() < HEAL_MAX, "it has room, and so has the leader: {error}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    assert!(cluster.is_running(full));
}
