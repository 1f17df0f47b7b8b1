//! What survives: acknowledged writes after kill -9 under load and after power cuts on a real file system; and a log
//! that was damaged on disk is refused instead of quietly shortened. Runs the real binary on real disks.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use daymark_client::{Client, Config};
use daymark_storage::disk::{Disk, OpenMode, RealDisk};
use daymark_tests::{
    history::History,
    powercut::LoopDisk,
    process::{Dialect, Ended, Program, Server, http_get},
    seed, setting,
    tree::Tree,
    wait::eventually,
    wire::runtime,
};
use rand::{RngExt, SeedableRng, rngs::StdRng};

const CLIENTS: usize = 16;
/// A restart after a crash, on average; issue benchmarks have a tighter bound on an idle machine.
const HEALTHY_MAX: Duration = Duration::from_secs(5);
const REFUSE_MAX: Duration = Duration::from_secs(30);
const DISK_BYTES: u64 = 2 << 30;

/// Counts over the cycles of one test.
#[derive(Default)]
struct Tally {
    cycles: u64,
    slowest: Duration,
    total: Duration,
}

impl Tally {
    fn restarted(&mut self, took: Duration) {
        self.cycles += 1;
        self.slowest = self.slowest.max(took);
        self.total += took;
    }

    fn report(&self, what: &str, acknowledged: u64) {
        let mean = self.total / u32::try_from(self.cycles.max(1)).expect("few cycles");
        let Self { cycles, slowest, .. } = self;
        println!(
            "{cycles} {what}, {acknowledged} writes acknowledged, 0 lost; healthy after {mean:?} (worst {slowest:?})"
        );
        assert!(mean <= HEALTHY_MAX, "healthy only after {mean:?}");
    }
}

/// Whether acknowledged writes were really made: a broken load would prove nothing.
fn assert_loaded(acknowledged: u64, cycles: u64) {
    assert!(acknowledged > cycles * 20, "only {acknowledged} writes were acknowledged in {cycles} cycles");
}

#[test]
fn acknowledged_writes_survive_kill_9_under_load() {
    let cycles = setting("DAYMARK_KILL_CYCLES", 20);
    let seed = seed();
    println!("seed {seed}, {cycles} cycles");
    let mut random = StdRng::seed_from_u64(seed);
    let mut server = Server::start(&Program::daymark(), &[]);
    let history = History::new(CLIENTS);
    let runtime = runtime();
    let mut tally = Tally::default();
    for cycle in 1..=cycles {
        let load = Duration::from_millis(random.random_range(30..350));
        let endpoint = server.endpoint();
        runtime.block_on(history.write_until(&endpoint, || async {
            tokio::time::sleep(load).await;
            server.kill();
        }));
        tally.restarted(server.restart());
        let wrong = runtime.block_on(history.violations(&endpoint, cycle == cycles));
        assert!(wrong.is_empty(), "seed {seed}, cycle {cycle}, killed after {load:?}:\n{}", wrong.join("\n"));
    }
    let acknowledged = runtime.block_on(history.acknowledged());
    assert_loaded(acknowledged, cycles);
    tally.report("kills", acknowledged);
}

#[test]
fn acknowledged_writes_survive_power_cuts() {
    let test = "acknowledged_writes_survive_power_cuts";
    let cuts = setting("DAYMARK_POWER_CUTS", 4);
    let seed = seed();
    println!("seed {seed}, {cuts} cuts");
    let mut random = StdRng::seed_from_u64(seed);
    let Some(mut disk) = LoopDisk::mount_or_skip(test, DISK_BYTES) else { return };
    let mut server = Server::start_on(&Program::daymark(), &disk.root().join("data"), &[]);
    let history = History::new(CLIENTS);
    let runtime = runtime();
    let mut tally = Tally::default();
    for cut in 1..=cuts {
        let load = Duration::from_millis(random.random_range(50..900));
        let endpoint = server.endpoint();
        runtime.block_on(history.write_until(&endpoint, || async {
            tokio::time::sleep(load).await;
            // On a machine that goes dark nobody hears an answer after the cut. Here one may, and what it acknowledged
            // may be gone: seen with etcd, see docs/development/fault-tests.md.
            history.freeze().await;
            disk.cut();
            server.kill();
        }));
        disk.restore();
        tally.restarted(server.restart());
        let wrong = runtime.block_on(history.violations(&endpoint, cut == cuts));
        assert!(wrong.is_empty(), "seed {seed}, cut {cut} after {load:?}:\n{}", wrong.join("\n"));
    }
    let acknowledged = runtime.block_on(history.acknowledged());
    assert_loaded(acknowledged, cuts);
    tally.report("power cuts", acknowledged);
}

/// The control: without it, a cut that loses nothing would look like a server that loses nothing.
#[test]
fn a_power_cut_loses_what_was_not_synced() {
    let Some(mut disk) = LoopDisk::mount_or_skip("a_power_cut_loses_what_was_not_synced", 64 << 20) else { return };
    let (synced, unsynced) = (disk.root().join("synced"), disk.root().join("unsynced"));
    fs::write(&synced, b"kept").expect("write");
    for path in [&synced, &disk.root()] {
        fs::File::open(path).and_then(|file| file.sync_all()).expect("sync");
    }
    fs::write(&unsynced, b"lost").expect("write");
    assert!(unsynced.exists(), "visible before the cut");
    disk.cut();
    disk.restore();
    assert_eq!(fs::read(&synced).expect("still there"), b"kept");
    assert!(!unsynced.exists(), "the cut has lost nothing: it proves nothing");
}

#[test]
fn a_flipped_bit_in_the_middle_of_the_log_is_refused() {
    refuses_damage("flipped bit", |place| {
        let mut bytes = fs::read(&place.file).expect("read the segment");
        bytes[place.offset] ^= 0x10;
        fs::write(&place.file, bytes).expect("write the segment");
    });
}

#[test]
fn a_truncated_log_segment_is_refused() {
    refuses_damage("truncated segment", |place| {
        let file = fs::File::options().write(true).open(&place.file).expect("open the segment");
        file.set_len(place.offset as u64).expect("truncate the segment");
    });
}

#[test]
fn a_deleted_log_segment_is_refused() {
    refuses_damage("deleted segment", |place| fs::remove_file(&place.file).expect("delete the segment"));
}

/// A place inside an acknowledged record, with many more behind it.
struct Place {
    file: PathBuf,
    offset: usize,
}

/// Values that can be found again in the log's bytes.
fn marker(n: u32) -> String {
    format!("<<marker {n:06}>>")
}

fn refuses_damage(what: &str, damage: impl FnOnce(&Place)) {
    let program = Program::daymark();
    let mut server = Server::start(&program, &[]);
    const RECORDS: u32 = 60;
    let client = || Client::new(Config::new([server.endpoint()])).expect("a valid endpoint");
    runtime().block_on(async {
        let client = client();
        for n in 0..RECORDS {
            let value = format!("{}{}", marker(n), "x".repeat(64 << 10));
            client.kv().put(format!("k{n}"), value).await.expect("put");
        }
    });
    server.kill();
    let log = server.data_dir().join("member/wal");
    let place = find(&log, marker(RECORDS / 2).as_bytes());
    let name = place.file.file_name().expect("a file").to_string_lossy().into_owned();
    damage(&place);

    let before = Tree::read(server.data_dir());
    let ended = server.refuse(REFUSE_MAX);
    let after = Tree::read(server.data_dir());
    assert!(!ended.status.success(), "{what}: must not look like success: {ended:?}");
    if program.dialect == Dialect::Daymark {
        assert!(ended.stderr.contains(&name), "{what}: names the file {name}:\n{}", ended.stderr);
        assert!(names_an_offset(&ended), "{what}: names the offset:\n{}", ended.stderr);
        assert_eq!(before.differences(&after), Vec::<PathBuf>::new(), "{what}: the directory was changed");
    }
}

fn names_an_offset(ended: &Ended) -> bool {
    let after = ended.stderr.split("offset ").skip(1);
    after.into_iter().any(|text| text.starts_with(|c: char| c.is_ascii_digit()))
}

/// The log file that holds these bytes, and where.
fn find(log: &Path, needle: &[u8]) -> Place {
    for entry in fs::read_dir(log).expect("list the log") {
        let file = entry.expect("a readable entry").path();
        let bytes = fs::read(&file).expect("read a log file");
        if let Some(offset) = bytes.windows(needle.len()).position(|window| window == needle) {
            return Place { file, offset };
        }
    }
    panic!("no file in {} holds the acknowledged record", log.display());
}

/// Takes all free space of the disk, as another process could. Returns the file that holds it.
pub fn fill(disk: &LoopDisk) -> PathBuf {
    let ballast = disk.root().join("ballast");
    let filled = Command::new("dd").arg("if=/dev/zero").arg(format!("of={}", ballast.display())).arg("bs=1M").output();
    assert!(filled.is_ok(), "dd runs until the disk is full");
    ballast
}

/// Waits until the member reports that it refuses writes for lack of disk space.
fn wait_until_writes_are_refused(server: &Server) {
    eventually("the refusal of writes", || {
        http_get(server.client_port(), "/health").is_ok_and(|(_, body)| body.contains("ALARM NOSPACE"))
    });
}

/// A disk without room: writes are refused or the member stops; what was acknowledged is there once there is room
/// again.
#[test]
fn a_full_disk_loses_nothing() {
    let Some(disk) = LoopDisk::mount_or_skip("a_full_disk_loses_nothing", 512 << 20) else { return };
    let program = Program::daymark();
    let mut server = Server::start_on(&program, &disk.root().join("data"), &[]);
    let ballast = fill(&disk);
    let deadline = Instant::now() + Duration::from_secs(5);
    let mut acknowledged = 0_u32;
    runtime().block_on(async {
        let client = Client::new(Config::new([server.endpoint()])).expect("a valid endpoint");
        while Instant::now() < deadline && acknowledged < 4000 {
            let value = vec![b'x'; 64 << 10];
            if client.kv().put(format!("k{acknowledged:06}"), value).await.is_err() {
                break;
            }
            acknowledged += 1;
        }
    });
    server.kill();
    fs::remove_file(&ballast).expect("make room");
    server.restart();
    let answer = runtime().block_on(async {
        let client = Client::new(Config::new([server.endpoint()])).expect("a valid endpoint");
        client.kv().get(daymark_client::KeyRange::prefix("k")).await.expect("healthy again")
    });
    assert!(answer.kvs.len() >= acknowledged as usize, "{} of {acknowledged} are left", answer.kvs.len());
    println!("{acknowledged} writes acknowledged on a full disk, all there afterwards");
}

/// Dropping history needs a flush. One that finds no space would make RocksDB refuse all writes.
#[test]
fn a_compaction_on_a_full_disk_does_not_stop_the_member() {
    let test = "a_compaction_on_a_full_disk_does_not_stop_the_member";
    let Some(disk) = LoopDisk::mount_or_skip(test, 512 << 20) else { return };
    let server = Server::start_on(&Program::daymark(), &disk.root().join("data"), &[]);
    runtime().block_on(async {
        let client = Client::new(Config::new([server.endpoint()])).expect("a valid endpoint");
        // Revisions 2 to 41, which stay in the memtables.
        for number in 0..40 {
            client.kv().put(format!("k{number:06}"), vec![b'x'; 64 << 10]).await.expect("put");
        }
        let ballast = fill(&disk);
        wait_until_writes_are_refused(&server);
        client.kv().compact(20, false).await.expect("a compaction is accepted");
        let refusal = client.kv().compact(30, true).await.expect_err("the history cannot be removed yet");
        assert!(refusal.to_string().contains("not enough room to remove its history"), "{refusal}");
        assert_eq!(client.kv().get("k000000").await.expect("reads go on").kvs.len(), 1);

        fs::remove_file(&ballast).expect("make room");
        eventually("the recovery of the member", || server.is_healthy());
        client.kv().put("later", "value").await.expect("writes are served again");
        client.kv().compact(40, true).await.expect("the history is removed");
    });
    assert!(server.is_healthy(), "{}", server.log());
}

#[test]
fn free_space_is_measured_behind_symbolic_links() {
    for linked in ["member", "member/wal"] {
        let Some(disk) = LoopDisk::mount_or_skip("free_space_is_measured_behind_symbolic_links", 768 << 20) else {
            return;
        };
        let data = tempfile::tempdir().expect("a data directory");
        let (link, target) = (data.path().join(linked), disk.root().join("target"));
        for dir in [link.parent().expect("a parent"), &target] {
            fs::create_dir_all(dir).expect("make a directory");
        }
        std::os::unix::fs::symlink(&target, &link).expect("make the link");
        let server = Server::start_on(&Program::daymark(), data.path(), &[]);
        // This leaves less than the reserve of a third of the volume, but enough for the next files of the log.
        let real = RealDisk::new();
        let ballast_bytes = real.free_bytes(&target).expect("the free space") - (180 << 20);
        let ballast = real.open(&disk.root().join("ballast"), OpenMode::CreateNew).expect("make the ballast");
        ballast.allocate(ballast_bytes).expect("take the space");
        wait_until_writes_are_refused(&server);
    }
}

/// A container may mount one volume twice. The advice to remove the "second" log would then destroy the only one.
#[test]
fn a_log_that_is_mounted_twice_is_one_log() {
    let Some(disk) = LoopDisk::mount_or_skip("a_log_that_is_mounted_twice_is_one_log", 512 << 20) else { return };
    let [data, inner, wal] = ["data", "data/member/wal", "wal"].map(|name| disk.root().join(name));
    for dir in [&inner, &wal] {
        fs::create_dir_all(dir).expect("make a directory");
    }
    // This mount ends with that of the disk.
    assert!(Command::new("mount").arg("--bind").args([&inner, &wal]).status().expect("mount runs").success());
    let mut server = Server::start_on(&Program::daymark(), &data, &["--wal-dir", wal.to_str().expect("UTF-8")]);
    server.terminate();
    server.restart();
    server.terminate();
    assert!(!server.log().contains("there are two logs"), "{}", server.log());
}

/// As small as a claim for tests may be: it takes keys. Once the disk is nearly full the member says so wherever
/// somebody looks, and goes on when there is room again.
#[test]
fn a_small_volume_takes_keys_and_says_when_it_is_full() {
    let Some(disk) = LoopDisk::mount_or_skip("a_small_volume_takes_keys_and_says_when_it_is_full", 256 << 20) else {
        return;
    };
    let mut server = Server::start_on(&Program::daymark(), &disk.root().join("data"), &[]);
    let endpoint = server.endpoint();
    let port = endpoint.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).expect("it has a port");
    runtime().block_on(async {
        let client = Client::new(Config::new([endpoint.clone()])).expect("a valid endpoint");
        let put = async |number: u32| {
            // Values that do not compress.
            let mut value = vec![0; 64 << 10];
            StdRng::seed_from_u64(number.into()).fill(&mut value[..]);
            client.kv().put(format!("k{number:06}"), value).await
        };
        let (mut stored, mut refusal) = (0, None);
        while refusal.is_none() {
            match put(stored).await {
                Ok(_) => stored += 1,
                Err(error) => refusal = Some(error.to_string()),
            }
            assert!(stored < 4096, "the disk has no end");
        }
        println!("{stored} values of 64 KiB, then {refusal:?}");
        assert!(stored > 300, "only {stored}");
        assert!(refusal.is_some_and(|refusal| refusal.contains("database space exceeded")));
        let status = client.maintenance().status(&endpoint).await.expect("the member runs");
        assert!(status.errors.iter().any(|error| error.contains("disk is")), "{:?}", status.errors);
        let health = http_get(port, "/health").expect("an answer");
        assert!(health.0 == 503 && health.1.contains("ALARM NOSPACE"), "{health:?}");
        assert_eq!(http_get(port, "/health?exclude=NOSPACE").expect("an answer").0, 200);
        let metrics = http_get(port, "/metrics").expect("an answer").1;
        assert!(
            metrics.contains("\ndaymark_disk_writes_refused 1\n") && metrics.contains("\ndaymark_disk_free_bytes ")
        );
        assert!(server.log().contains("free space on its volume"), "the log has a remedy");
        assert_eq!(client.kv().get("k000000").await.expect("reads go on").kvs.len(), 1);
    });
    assert!(server.terminate().success() || !server.log().contains("\"fatal\""), "{}", server.log());
}
