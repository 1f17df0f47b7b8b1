//! Measures what tenants cost, for `docs/benchmarks.md`. It starts its own members, on loopback. Build them first with
//! `./run.sh`; `tests/tools/install.sh etcd` installs the etcd that `memory` is compared with.
//!
//! Arguments: any of `memory`, `idle`, `updates`, `busy`, `many`, `flood`, `lists`, `large`, `catch-up` and `files`. Without
//! one, all run, in about a quarter of an hour.

use std::cell::{Cell, RefCell};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_tests::caller::Caller;
use daymark_tests::cluster::Cluster;
use daymark_tests::command::daymark;
use daymark_tests::process::{Program, Server};
use daymark_tests::wire::runtime;
use daymark_tests::{caller, etcd, process};
use futures_util::future::{LocalBoxFuture, join_all};
use futures_util::{StreamExt, stream};
use prost::Message;
use tokio::time::{sleep, sleep_until};

const MIB: f64 = (1 << 20) as f64;

fn main() {
    let asked: Vec<String> = std::env::args().skip(1).collect();
    let is_asked = |name: &str| asked.is_empty() || asked.iter().any(|asked| asked == name);
    runtime().block_on(async {
        if is_asked("memory") {
            memory().await;
        }
        if is_asked("idle") {
            idle().await;
        }
        if is_asked("updates") {
            updates().await;
        }
        if is_asked("busy") {
            busy().await;
        }
        if is_asked("many") {
            many().await;
        }
        if is_asked("lists") {
            lists().await;
        }
        if is_asked("catch-up") {
            catch_up().await;
        }
        if is_asked("files") {
            files().await;
        }
        if is_asked("flood") {
            flood().await;
        }
        if is_asked("large") {
            large().await;
        }
    });
}

/// Bytes that do not compress.
fn noise(bytes: usize) -> Bytes {
    let mut noise = vec![0; bytes];
    rand::fill(&mut noise[..]);
    noise.into()
}

fn put_op(key: String, bytes: usize) -> pb::RequestOp {
    let put = pb::PutRequest { key: key.into(), value: noise(bytes), ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
}

/// Writes `keys` keys below `prefix`, a hundred at a time.
async fn fill(caller: &Caller, prefix: &str, keys: usize, bytes: usize) {
    for first in (0..keys).step_by(100) {
        let success = (first..keys.min(first + 100)).map(|key| put_op(format!("{prefix}/pods/{key:07}"), bytes));
        caller.ok(pb::TxnRequest { success: success.collect(), ..Default::default() }).await;
    }
}

async fn create(root: &Caller, count: usize) {
    root.create_tenant("t0", Default::default()).await;
    let create = async |number| drop(root.create_tenant(&format!("t{number}"), Default::default()).await);
    stream::iter(1..count).for_each_concurrent(64, create).await;
}

/// A connection of its own to a tenant.
async fn connect(server: &Server, tenant: &str) -> Caller {
    Caller::connect(&server.endpoint()).await.tenant(tenant)
}

async fn memory() {
    let server = Server::start(&Program::daymark(), &[]);
    let root = Caller::connect(&server.endpoint()).await;
    create(&root, 1000).await;
    let load = async |number| {
        let caller = connect(&server, &format!("t{number}")).await;
        fill(&caller, "/registry", 1000, 256).await;
        assert_eq!(caller.all(0).await.len(), 1000);
        caller
    };
    let _connected: Vec<_> = stream::iter(0..1000).map(load).buffer_unordered(16).collect().await;
    sleep(Duration::from_secs(15)).await;
    let (ours, disk) = (server.resident_bytes() as f64, size_of_files(&server.data_dir().join("member/db")));
    println!("1,000 tenants of 1,000 keys: {:.0} MiB of memory, {:.0} MiB of files", ours / MIB, disk / MIB);
    let program = etcd::oracle_or_skip("memory").expect("run tests/tools/install.sh etcd");
    let (etcds, mut connected): (Vec<_>, _) = ((0..10).map(|_| Server::start(&program, &[])).collect(), Vec::new());
    for etcd in &etcds {
        let caller = Caller::connect(&etcd.endpoint()).await;
        fill(&caller, "/registry", 1000, 256).await;
        assert_eq!(caller.all(0).await.len(), 1000);
        connected.push(caller);
    }
    sleep(Duration::from_secs(15)).await;
    // The pages of the program are resident in each, but exist only once.
    let own = |etcd: &Server| {
        let status = std::fs::read_to_string(format!("/proc/{}/status", etcd.pid())).expect("it runs");
        let kib =
            status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next()?.parse().ok());
        kib.unwrap_or(0.0) * 1024.0
    };
    let resident = etcds.iter().map(|etcd| etcd.resident_bytes() as f64).sum::<f64>() / 10.0;
    for (what, each) in [("resident", resident), ("anonymous", etcds.iter().map(own).sum::<f64>() / 10.0)] {
        println!("one etcd, {what}: {:.1} MiB; Daymark takes 1/{:.0} of 1,000", each / MIB, 1000.0 * each / ours);
    }
}

async fn idle() {
    let mut server = Server::start(&Program::daymark(), &[]);
    let settle = async |server: &mut Server| {
        server.terminate();
        let start = server.restart();
        sleep(Duration::from_secs(15)).await;
        (start, server.resident_bytes() as f64)
    };
    let (_, before) = settle(&mut server).await;
    let begun = Instant::now();
    create(&Caller::connect(&server.endpoint()).await, 10_000).await;
    println!("10,000 tenants are made in {:.1?}", begun.elapsed());
    let (start, after) = settle(&mut server).await;
    let cpu = process::cpu_time(server.pid());
    sleep(Duration::from_secs(10)).await;
    let cpu = (process::cpu_time(server.pid()) - cpu) / 10;
    let listed = Caller::connect(&server.endpoint()).await.ok(v1::ListTenantsRequest::default()).await.tenants;
    assert_eq!(listed.iter().filter(|listed| listed.usage.is_some()).count(), 10_000, "all are open");
    println!(
        "10,000 idle tenants: {:.1} KB each, {cpu:.1?} of CPU a second, start in {start:.2?}",
        (after - before) / 1e7
    );
}

/// One control plane that rewrites a hundred objects, as kube-apiserver does.
struct Plane {
    caller: Caller,
    prefix: String,
    /// The revision of each object, and the next one to write.
    objects: RefCell<[i64; 100]>,
    next: Cell<usize>,
}

impl Plane {
    fn new(caller: Caller, prefix: String) -> Self {
        Self { caller, prefix, objects: RefCell::new([0; 100]), next: Cell::new(0) }
    }

    async fn update(&self) -> i64 {
        let object = self.next.replace((self.next.get() + 1) % 100);
        let key = format!("{}/leases/{object:03}", self.prefix);
        let compare = pb::Compare {
            key: key.clone().into(),
            target: pb::compare::CompareTarget::Mod as i32,
            target_union: Some(pb::compare::TargetUnion::ModRevision(self.objects.borrow()[object])),
            ..Default::default()
        };
        let txn = pb::TxnRequest { compare: vec![compare], success: vec![put_op(key, 1024)], ..Default::default() };
        let response = self.caller.ok(txn).await;
        assert!(response.succeeded, "nobody else writes the object");
        let revision = response.header.expect("a header").revision;
        self.objects.borrow_mut()[object] = revision;
        revision
    }

    /// Updates at `interval` from `first` until `end`, and returns how long each update took. With `compacts`, every so
    /// many updates are followed by a compaction at the previous such point.
    async fn run(&self, first: Instant, interval: Duration, end: Instant, compacts: Option<usize>) -> Vec<Duration> {
        let (mut due, mut times, mut earlier) = (first, Vec::new(), 0);
        let phase = rand::random_range(0..compacts.unwrap_or(1));
        while due < end {
            sleep_until(due.into()).await;
            let begun = Instant::now();
            let revision = self.update().await;
            times.push(begun.elapsed());
            if compacts.is_some_and(|every| times.len() % every == phase) {
                let revision = std::mem::replace(&mut earlier, revision);
                if revision > 0 {
                    self.caller.ok(pb::CompactionRequest { revision, physical: false }).await;
                }
            }
            due += interval;
        }
        times
    }
}

/// The CPU for an update, at 3,000 a second over 1,000 control planes that each have a connection and a watcher.
async fn cpu_of_updates(has_tenants: bool) -> f64 {
    let server = Server::start(&Program::daymark(), &[]);
    if has_tenants {
        create(&Caller::connect(&server.endpoint()).await, 1000).await;
    }
    let mut planes = Vec::new();
    for number in 0..1000 {
        let (caller, prefix) = (Caller::connect(&server.endpoint()).await, format!("/t{number}"));
        let caller = if has_tenants { caller.tenant(&prefix[1..]) } else { caller };
        let (key, range_end) = (format!("{prefix}/").into(), format!("{prefix}0").into());
        let create = pb::WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
        let events = caller.stream(request).await.expect("a watch");
        planes.push((Plane::new(caller, prefix), events));
    }
    let (planes, watches): (Vec<_>, Vec<_>) = planes.into_iter().unzip();
    let reading = stream::iter(watches).for_each_concurrent(
        None,
        async |mut events| {
            while let Ok(Some(_)) = events.next_bytes().await {}
        },
    );
    let writing = async {
        // Beside the reading, because unread events would fill the window of each connection.
        for _ in 0..100 {
            join_all(planes.iter().map(Plane::update)).await;
        }
        sleep(Duration::from_secs(5)).await;
        let (begun, cpu, interval) = (Instant::now(), process::cpu_time(server.pid()), Duration::from_secs(1) / 3);
        let end = begun + Duration::from_secs(60);
        // Each history is compacted every 20 seconds. Without tenants there is only one.
        let runs = planes.iter().zip(0..).map(|(plane, number)| {
            plane.run(begun + interval * number / 1000, interval, end, (has_tenants || number == 0).then_some(60))
        });
        let updates: usize = join_all(runs).await.iter().map(Vec::len).sum();
        assert!(begun.elapsed() < Duration::from_secs(63), "the rate was kept");
        (process::cpu_time(server.pid()) - cpu).as_secs_f64() * 1e6 / updates as f64
    };
    tokio::select! {
        cpu = writing => cpu,
        () = reading => panic!("the watches have ended"),
    }
}

async fn updates() {
    let (without, with) = (cpu_of_updates(false).await, cpu_of_updates(true).await);
    println!(
        "3,000 updates a second: {with:.0} us of CPU each in 1,000 tenants, {without:.0} us without; {:.2}",
        with / without
    );
}

/// The CPU of the members `pids` for an update, while each of the `planes` sends one after the other.
async fn cpu_at_full_load(pids: &[u32], planes: &[Plane], rounds: usize) -> f64 {
    let cpu = || pids.iter().map(|pid| process::cpu_time(*pid)).sum::<Duration>();
    let before = cpu();
    let writers = planes.chunks(planes.len().div_ceil(1000)).map(async |own| {
        for plane in own.iter().cycle().take(rounds) {
            plane.update().await;
        }
    });
    let updates = join_all(writers).await.len() * rounds;
    (cpu() - before).as_secs_f64() * 1e6 / updates as f64
}

fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

/// 1,000 clients on one connection to three members: in one tenant with the default weight, and outside the tenants.
async fn busy() {
    let cluster = Cluster::builder(3).relays().start();
    let pids = [0, 1, 2].map(|place| cluster.pid(place));
    let root = Caller::connect(&cluster.endpoints()[0]).await;
    create(&root, 1).await;
    let planes = |caller: Caller| Vec::from_iter((0..1000).map(|it| Plane::new(caller.clone(), format!("/{it}"))));
    let (inside, outside) = (planes(root.tenant("t0")), planes(root.clone()));
    // Short rounds and their mean, because flushes and the machine's speed change the cost of each by a third.
    let (mut with, mut without) = (0.0, 0.0);
    for _ in 0..20 {
        with += cpu_at_full_load(&pids, &inside, 10).await / 20.0;
        without += cpu_at_full_load(&pids, &outside, 10).await / 20.0;
    }
    println!("one busy tenant: {with:.0} us of CPU for an update, {without:.0} us outside; {:.2}", with / without);
}

/// 1,000 clients whose updates go round 100 tenants, or 10,000. Both runs have the same keys and connections.
async fn many() {
    let mut figures = Vec::new();
    for count in [100, 10_000] {
        let server = Server::start(&Program::daymark(), &[]);
        create(&Caller::connect(&server.endpoint()).await, count).await;
        let mut planes = Vec::new();
        for connection in 0..100 {
            let caller = Caller::connect(&server.endpoint()).await;
            let plane = |number| Plane::new(caller.tenant(&format!("t{}", number % count)), format!("/{number}"));
            planes.extend((0..100).map(|own| plane(own * 100 + connection)));
        }
        let mut rounds = Vec::new();
        for _ in 0..5 {
            rounds.push(cpu_at_full_load(&[server.pid()], &planes, 60).await);
        }
        figures.push(median(rounds));
    }
    let (few, many) = (figures[0], figures[1]);
    println!("an update: {many:.0} us of CPU with 10,000 tenants in use, {few:.0} us with 100; {:.2}", many / few);
}

/// The p99 of the puts and reads of ten clients, and their failures, while another one lists 20 MB with 200 calls at once.
async fn beside_lists(program: &Program) -> (Duration, usize) {
    let server = Server::start(program, &[]);
    fill(&Caller::connect(&server.endpoint()).await, "/registry", 20_000, 1000).await;
    let (endpoint, end) = (server.endpoint(), Instant::now() + Duration::from_secs(17));
    let flooding = std::thread::spawn(move || {
        runtime().block_on(async {
            let lister = Caller::connect(&endpoint).await;
            let list = async |_| {
                while Instant::now() < end {
                    let all = pb::RangeRequest { range_end: "/registry0".into(), ..caller::get("/registry/") };
                    if let Ok(mut answer) =
                        lister.send::<pb::RangeResponse>("/etcdserverpb.KV/Range", &all.encode_to_vec(), true).await
                    {
                        let _ = answer.next_bytes().await;
                    }
                }
            };
            let _ = tokio::time::timeout_at(end.into(), join_all((0..200).map(list))).await;
        });
    });
    sleep(Duration::from_secs(2)).await;
    let client = async |number| {
        let (caller, key, mut calls) = (Caller::connect(&server.endpoint()).await, format!("/other/{number}"), vec![]);
        while Instant::now() < end {
            let begun = Instant::now();
            let is_ok = match calls.len() % 2 {
                0 => caller.call(caller::put(&key, "renewed")).await.is_ok(),
                _ => caller.call(caller::get(&key)).await.is_ok(),
            };
            calls.push((begun.elapsed(), is_ok));
            sleep(Duration::from_millis(20)).await;
        }
        calls
    };
    let mut calls = join_all((0..10).map(client)).await.concat();
    flooding.join().expect("the flood ends");
    calls.sort_unstable();
    (calls[calls.len() * 99 / 100].0, calls.iter().filter(|(_, is_ok)| !is_ok).count())
}

async fn lists() {
    let (ours, failed) = beside_lists(&Program::daymark()).await;
    let (theirs, failed_there) =
        beside_lists(&etcd::oracle_or_skip("lists").expect("run tests/tools/install.sh etcd")).await;
    println!(
        "beside a flood of lists: p99 {ours:.1?} and {failed} failed calls, etcd {theirs:.1?} and {failed_there}; {:.3}",
        ours.div_duration_f64(theirs)
    );
}

/// The program, with the words of `line`.
fn command(line: &str) -> Command {
    let mut command = daymark(&[]);
    command.args(line.split(' '));
    command
}

/// Runs a command that has to succeed, and returns its time.
fn timed(line: &str) -> Duration {
    let (begun, done) = (Instant::now(), command(line).output().expect("it runs"));
    assert!(done.status.success(), "{line}: {}", String::from_utf8_lossy(&done.stderr));
    begun.elapsed()
}

/// A move into three members is 40,000 revisions of 512 B behind. Its time until the end of the switch is compared with
/// that of a restore of the same revisions.
async fn catch_up() {
    let (old, new) = (Server::start(&Program::daymark(), &[]), Cluster::builder(3).relays().start());
    let (from, to) = (old.endpoint(), new.endpoints().join(","));
    let root = Caller::connect(&from).await;
    create(&root, 1).await;
    let mut moving = command(&format!("tenant move t0 --endpoints {from} --to {to} --allow-unprotected"));
    let mut moving =
        moving.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("it runs");
    let mut said = BufReader::new(moving.stderr.take().expect("a pipe")).lines().map_while(Result::ok);
    assert!(said.any(|line| line.contains("ready")), "the move has failed");
    let pid = rustix::process::Pid::from_child(&moving);
    rustix::process::kill_process(pid, rustix::process::Signal::STOP).expect("it runs");
    let inside = root.tenant("t0");
    let write = async |number: usize| {
        inside.ok(pb::PutRequest { value: noise(512), ..caller::put(&format!("k{}", number % 1000), "") }).await;
    };
    stream::iter(0..40_000).for_each_concurrent(200, write).await;
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("t0.db").display().to_string();
    timed(&format!("tenant save t0 {file} --endpoints {from}"));

    let begun = Instant::now();
    writeln!(moving.stdin.as_mut().expect("a pipe"), "switch").expect("it reads");
    rustix::process::kill_process(pid, rustix::process::Signal::CONT).expect("it runs");
    let said = Vec::from_iter(said);
    assert!(moving.wait().expect("a child").success(), "{said:#?}");
    let (moved, restored) = (begun.elapsed(), timed(&format!("tenant restore copy {file} --endpoints {to}")));
    println!(
        "40,000 revisions: {moved:.2?} in a move, {restored:.2?} in a restore; {:.2}",
        moved.div_duration_f64(restored)
    );
}

fn count_files(dir: &Path) -> usize {
    let entries = std::fs::read_dir(dir).expect("a directory").flatten();
    entries.map(|entry| if entry.path().is_dir() { count_files(&entry.path()) } else { 1 }).sum()
}

/// The files that a running backup adds in each interval, while 1,000 tenants write.
async fn files() {
    const INTERVAL: Duration = Duration::from_secs(5);
    let (server, place) = (Server::start(&Program::daymark(), &[]), tempfile::tempdir().expect("a directory"));
    let root = Caller::connect(&server.endpoint()).await;
    create(&root, 1000).await;
    let planes = Vec::from_iter((0..1000).map(|it| Plane::new(root.tenant(&format!("t{it}")), "/registry".into())));
    let line = format!("backup run --to {} --endpoints {}", place.path().display(), server.endpoint());
    let first = timed(&format!("{line} --once"));
    let mut backup = command(&format!("{line} --every {}s", INTERVAL.as_secs()));
    let mut backup = backup.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it runs");
    let write = async |time: Duration| {
        let (begun, second) = (Instant::now(), Duration::from_secs(1));
        join_all(planes.iter().map(|plane| plane.run(begun, second, begun + time, None))).await;
        sleep_until((begun + time).into()).await;
        count_files(place.path())
    };
    let (before, after) = (write(3 * INTERVAL).await, write(6 * INTERVAL).await);
    assert!(backup.try_wait().expect("a child").is_none() && after > before, "the backup has failed");
    backup.kill().and_then(|()| backup.wait()).expect("it ends");
    println!(
        "1,000 tenants that write: {:.1} files in an interval; the first pass takes {first:.1?}",
        (after - before) as f64 / 6.0
    );
}

/// Floods three tenants with writes, lists and watches of their history, until `stop` is set.
async fn flood_until(endpoint: String, stop: Arc<AtomicBool>) {
    let caller = async |name| Caller::connect(&endpoint).await.tenant(name);
    let (writer, lister, watcher) = (caller("writer").await, caller("lister").await, caller("watcher").await);
    let flood = async |clients: usize, call: &dyn Fn(usize) -> LocalBoxFuture<'static, ()>| {
        let client = async |number| {
            while !stop.load(Ordering::Relaxed) {
                call(number).await;
            }
        };
        join_all((0..clients).map(client)).await;
    };
    let write = |number| -> LocalBoxFuture<'static, ()> {
        let (caller, value) = (writer.clone(), noise(1024));
        Box::pin(
            async move { drop(caller.ok(pb::PutRequest { value, ..caller::put(&format!("k{number}"), "") }).await) },
        )
    };
    let list = |_| -> LocalBoxFuture<'static, ()> {
        let caller = lister.clone();
        Box::pin(async move { drop(caller.ok(pb::RangeRequest { range_end: "\0".into(), ..caller::get("\0") }).await) })
    };
    let watch = |_| -> LocalBoxFuture<'static, ()> {
        let caller = watcher.clone();
        Box::pin(async move { drop(caller.watch(1).await.events(1000).await) })
    };
    tokio::join!(flood(256, &write), flood(16, &list), flood(16, &watch));
}

async fn flood() {
    let server = Server::start(&Program::daymark(), &[]);
    let root = Caller::connect(&server.endpoint()).await;
    create(&root, 20).await;
    for name in ["writer", "lister", "watcher"] {
        root.create_tenant(name, v1::TenantSettings { requests_per_second: 500, ..Default::default() }).await;
        fill(&root.tenant(name), "/registry", 1000, 256).await;
    }
    let mut planes = Vec::new();
    for number in 0..20 {
        planes.push(Plane::new(connect(&server, &format!("t{number}")).await, "/registry".into()));
    }
    let p99 = async || {
        let (begun, interval) = (Instant::now(), Duration::from_millis(40));
        let end = begun + Duration::from_secs(8);
        let runs = planes
            .iter()
            .zip(0..)
            .map(|(plane, number)| plane.run(begun + interval * number / 20, interval, end, None));
        let mut times = join_all(runs).await.concat();
        times.sort_unstable();
        times[times.len() * 99 / 100]
    };
    let (mut quiet, mut flooded) = (Vec::new(), Vec::new());
    for _ in 0..5 {
        quiet.push(p99().await);
        // On a thread of its own with the lowest priority, so that the others do not wait for the clients of the floods.
        let (stop, endpoint) = (Arc::new(AtomicBool::new(false)), server.endpoint());
        let stopping = stop.clone();
        let flooding = std::thread::spawn(move || {
            rustix::process::setpriority_process(Some(rustix::thread::gettid()), 19).expect("a lower priority");
            runtime().block_on(flood_until(endpoint, stopping));
        });
        sleep(Duration::from_secs(2)).await;
        flooded.push(p99().await);
        stop.store(true, Ordering::Relaxed);
        flooding.join().expect("the flood ends");
    }
    let listed = root.ok(v1::ListTenantsRequest::default()).await.tenants;
    let waited = listed.iter().filter_map(|listed| listed.usage.as_ref()).filter(|usage| usage.waited_seconds > 0.0);
    assert_eq!(waited.count(), 3, "the three were held back, and nobody else");
    println!("the rounds: {quiet:.2?} alone, {flooded:.2?} beside three floods");
    quiet.sort_unstable();
    flooded.sort_unstable();
    println!("p99 of 500 updates a second: {:.2?} alone, {:.2?} beside three floods", quiet[2], flooded[2]);
}

fn size_of_files(dir: &Path) -> f64 {
    let files = std::fs::read_dir(dir).expect("the directory of the state").flatten();
    files.filter_map(|file| file.metadata().ok()).map(|file| file.len() as f64).sum()
}

async fn large() {
    let server = Server::start(&Program::daymark(), &[]);
    let (root, state) = (Caller::connect(&server.endpoint()).await, server.data_dir().join("member/db"));
    for (name, keys) in [("small", 10_000), ("large", 1_000_000)] {
        root.create_tenant(name, Default::default()).await;
        fill(&root.tenant(name), "/registry", keys, 1000).await;
    }
    for (name, keys) in [("small", 10_000), ("large", 1_000_000)] {
        let (begun, copy) = (Instant::now(), format!("{name}-copy"));
        // The call outlasts the time for which a caller waits, and goes on without it.
        let _ = root
            .call(v1::BranchTenantRequest { name: name.into(), new_name: copy.clone(), ..Default::default() })
            .await;
        let count = pb::RangeRequest { range_end: "\0".into(), count_only: true, ..caller::get("\0") };
        while root.tenant(&copy).call(caller::get("a")).await.is_err() {
            assert!(begun.elapsed() < Duration::from_secs(600), "the branch has failed:\n{}", server.log());
            sleep(Duration::from_millis(50)).await;
        }
        println!("a branch of {} MB serves after {:.2?}", keys / 1000, begun.elapsed());
        assert_eq!(root.tenant(&copy).ok(count).await.count, keys);
    }
    sleep(Duration::from_secs(20)).await;
    let (before, begun) = (size_of_files(&state), Instant::now());
    root.ok(v1::DeleteTenantRequest { name: "large".into(), id: 0 }).await;
    println!("the delete of 1 GB is answered in {:.1?}", begun.elapsed());
    // The tenant had half of the files, and its copy has the rest.
    while size_of_files(&state) > before * 0.55 && begun.elapsed() < Duration::from_secs(300) {
        sleep(Duration::from_millis(200)).await;
    }
    println!(
        "files of {:.0} MiB are {:.0} MiB after {:.1?}",
        before / MIB,
        size_of_files(&state) / MIB,
        begun.elapsed()
    );
}
