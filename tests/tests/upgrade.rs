//! Clusters in which members of the released state are replaced by those of today, one by one, while applications
//! write, read, watch and hold leases. `scripts/install-test-tools.sh` builds the released program from its sources.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use crate::long_use::metric;
use crate::released::{
    bookmarks::assert_delivers_recorded,
    contents::contents,
    fixtures::{FixedPorts, V0_2_0},
};
use daymark_client::{
    Client, Config, KeyRange, Result,
    auth::Access,
    bookmark::BookmarkOptions,
    kv::{DeleteOptions, GetOptions, PutOptions},
    lease::Keeper,
    txn::{Compare, Op, Txn},
    watch::Update,
};
use daymark_tests::{
    changing::{Cluster, eventually},
    ctl::Etcdctl,
    etcd,
    pki::Authority,
    process::{Dialect, Program},
    registers::{Registers, Verdict},
    skip, soak,
    wire::runtime,
};
use tokio::sync::oneshot;

/// The released state, as `scripts/install-test-tools.sh` names it.
const RELEASED: &str = "daymark-b8c4fd5";
const REGISTERS: usize = 4;
/// A member hashes passwords at a low priority. On a busy machine a hash of the default cost outlasts the call's
/// timeout.
const CHEAP_HASHES: &str = "--bcrypt-cost=4";
/// Calls of the load between two steps of an upgrade.
const CALLS_PER_STEP: u64 = 300;
const LEASE_TTL_SECS: i64 = 10;
/// All that a store holds, see `contents`.
const EVERYTHING: &str = "== now\n== leases\n== users\n== roles\n";

pub(crate) fn released_or_skip(test: &str) -> Option<Program> {
    let binary = etcd::tools_directory().join(RELEASED).join("daymark");
    if !binary.is_file() {
        let remedy = "run ./test.sh in a clone that has that commit; `git fetch --unshallow` gets it";
        skip::missing_tool(test, &binary.display().to_string(), remedy);
        return None;
    }
    Some(Program { binary, dialect: Dialect::Daymark, resolv_conf: None })
}

fn etcdctl(test: &str) -> Option<Etcdctl> {
    etcd::etcdctls(test).pop()
}

/// Applications at work, in a thread of their own.
struct Load {
    calls: Arc<AtomicU64>,
    stop: oneshot::Sender<()>,
    worker: JoinHandle<Verdict>,
}

impl Load {
    fn start(endpoints: Vec<String>) -> Self {
        let calls = Arc::<AtomicU64>::default();
        let (stop, stopped) = oneshot::channel();
        let worker = thread::spawn({
            let calls = calls.clone();
            move || runtime().block_on(work(endpoints, calls, stopped))
        });
        Self { calls, stop, worker }
    }

    /// Waits until so much more has been done.
    fn go_on(&self) {
        let before = self.calls.load(Ordering::Relaxed);
        eventually("the load goes on", || {
            self.worker.is_finished() || self.calls.load(Ordering::Relaxed) >= before + CALLS_PER_STEP
        });
    }

    fn finish(self) -> Verdict {
        let _ = self.stop.send(());
        self.worker.join().expect("the load does not panic")
    }
}

async fn work(endpoints: Vec<String>, calls: Arc<AtomicU64>, mut stopped: oneshot::Receiver<()>) -> Verdict {
    let client = Client::new(Config::new(&endpoints)).expect("valid endpoints");
    let registers = Registers::start_as_applications(&endpoints, REGISTERS).await;
    let mut keeper = hold_a_lease(&client).await.expect("a healthy cluster");
    tokio::select! {
        () = count(&registers, &calls) => {}
        _ = &mut stopped => {}
        error = keeper.lost() => panic!("the lease is lost: {error}"),
    }
    let held = client.kv().get("held").await.expect("a healthy cluster");
    assert_eq!(held.kvs.first().map(|kv| kv.lease), Some(keeper.id()), "the key has gone with its lease");
    // Otherwise it would expire while the members are compared.
    client.lease().revoke(keeper.id()).await.expect("a healthy cluster");
    registers.finish().await
}

async fn count(registers: &Registers, calls: &AtomicU64) {
    loop {
        calls.store(registers.checked(), Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn hold_a_lease(client: &Client) -> Result<Keeper> {
    let lease = client.lease().grant(LEASE_TTL_SECS, 0).await?.id;
    client.kv().put_with("held", "value", PutOptions { lease, ..PutOptions::default() }).await?;
    client.lease().keep_alive(lease).await
}

/// Every kind of command but compaction, which would take the load's history away. What is left of it is below `name`.
async fn use_everything(endpoint: &str, name: &str) -> Result<()> {
    let client = Client::new(Config::new([endpoint]))?;
    let (kv, leases, auth) = (client.kv(), client.lease(), client.auth());
    let key = |rest: &str| format!("{name}/{rest}");
    for n in 0..10_u8 {
        kv.put(key(&n.to_string()), vec![n; 1000 * usize::from(n)]).await?;
    }
    kv.delete(KeyRange::between(key("3"), key("5"))).await?;
    let nested = Txn::new().then([Op::delete(key("6"), DeleteOptions { prev_kv: true })]);
    let steps =
        [Op::put(key("txn"), "a", PutOptions::default()), Op::txn(nested), Op::get(key("7"), GetOptions::default())];
    kv.txn(Txn::new().when([Compare::missing(key("txn"))]).then(steps)).await?;
    let [kept, revoked] = [leases.grant(100_000, 0).await?.id, leases.grant(100_000, 0).await?.id];
    for lease in [kept, revoked] {
        kv.put_with(key(&format!("leased/{lease:x}")), "", PutOptions { lease, ..PutOptions::default() }).await?;
    }
    leases.revoke(revoked).await?;
    auth.user_add(name, "password").await?;
    auth.user_change_password(name, "other").await?;
    auth.role_add(name).await?;
    auth.role_grant_permission(name, Access::ReadWrite, KeyRange::prefix(name.to_owned())).await?;
    auth.user_grant_role(name, name).await
}

/// The same for a caller that does not wait asynchronously. No call may fail.
fn assert_usable(endpoint: &str, name: &str) {
    runtime().block_on(use_everything(endpoint, name)).unwrap_or_else(|error| panic!("{name}: {error}"));
}

/// Every member says the same, asked for what it has itself.
fn assert_equal(cluster: &Cluster, ctl: &Etcdctl, members: &[usize]) {
    eventually("all have the same", || {
        let hashes: Vec<_> =
            members.iter().map(|member| cluster.ctl(ctl, &[*member], "endpoint hashkv").stdout).collect();
        let tails: Vec<_> = hashes.iter().map(|hash| hash.split_once(", ").map(|(_, tail)| tail)).collect();
        tails.iter().all(|tail| tail.is_some() && *tail == tails[0])
    });
    let held: Vec<_> = members.iter().map(|member| held(&cluster.endpoint(*member), EVERYTHING)).collect();
    for (member, other) in members.iter().zip(&held) {
        assert_eq!(*other, held[0], "member {member} holds something else than member {}", members[0]);
    }
}

fn held(endpoint: &str, sections: &str) -> String {
    runtime().block_on(async {
        let client = Client::new(Config::new([endpoint])).expect("a valid endpoint");
        contents(&client, sections).await
    })
}

/// Each member still has the recorded keys, their history and the lease, beside what the load has added.
fn assert_has_recorded(cluster: &Cluster) {
    let recorded = V0_2_0.fixture("cluster.txt");
    for member in 0..3 {
        let held = held(&cluster.endpoint(member), &recorded);
        let mut found = held.lines();
        // In their order, so that each line is looked for in its own section.
        for line in recorded.lines().filter(|line| !line.starts_with("revision ")) {
            assert!(found.any(|found| found == line), "member {member} has lost {line}");
        }
        assert_delivers_recorded(&cluster.endpoint(member));
    }
}

/// Upgrades the three members that `prepare` makes under load: the leader always as the next one, or as the last one.
/// `check` gets each upgraded cluster.
fn upgrade(test: &str, leader_next: bool, prepare: impl Fn(&Program) -> Cluster, check: fn(&Cluster)) {
    let (Some(released), Some(ctl)) = (released_or_skip(test), etcdctl(test)) else { return };
    let mut cluster = prepare(&released);
    cluster.start_all();
    let failures = fails_in_an_upgrade(&mut cluster, &ctl, leader_next);
    check(&cluster);
    assert!(failures.is_empty(), "applications have seen the upgrade: {failures:#?}");
}

/// What calls failed with. Nothing that was acknowledged may be lost in any case.
fn fails_in_an_upgrade(cluster: &mut Cluster, ctl: &Etcdctl, leader_next: bool) -> Vec<String> {
    let all = [0, 1, 2];
    let load = Load::start(all.iter().map(|member| cluster.endpoint(*member)).collect());
    cluster.set_program(&Program::daymark());
    let mut left = all.to_vec();
    while !left.is_empty() {
        load.go_on();
        let leader = cluster.wait_leader(ctl, &all);
        let next = left.iter().position(|member| (*member == leader) == leader_next).unwrap_or(0);
        let next = left.remove(next);
        println!("member {next} is upgraded, member {leader} leads");
        cluster.terminate(next);
        cluster.restart(next);
        // Through both kinds of members, as long as there are two.
        for asked in all {
            assert_usable(&cluster.endpoint(asked), &format!("{}-left-through-{asked}", left.len()));
        }
    }
    load.go_on();
    let verdict = load.finish();
    let Verdict { checked, failed, failures, write_max, .. } = &verdict;
    println!("{checked} calls checked, the longest write took {write_max:.2?}, {failed} failed: {failures:#?}");
    assert!(verdict.wrong.is_empty(), "{:#?}", verdict.wrong);
    assert_equal(cluster, ctl, &all);
    verdict.failures
}

#[test]
fn recorded_members_are_upgraded_under_load_leader_first() {
    let reserved = FixedPorts::reserve();
    let prepare = |released: &Program| V0_2_0.cluster(&reserved, released, &[CHEAP_HASHES]);
    upgrade("recorded_members_are_upgraded_under_load_leader_first", true, prepare, assert_has_recorded);
}

#[test]
fn a_cluster_with_tls_is_upgraded_under_load_leader_last() {
    let authority = Authority::new();
    authority.issue("peer", "a member");
    let [ca, certificate, key] = ["ca.pem", "peer.pem", "peer.key"].map(|file| authority.file(file));
    let flags = ["--peer-trusted-ca-file", &ca, "--peer-cert-file", &certificate, "--peer-key-file", &key];
    let extra = [&flags[..], &["--peer-client-cert-auth", CHEAP_HASHES]].concat();
    upgrade(
        "a_cluster_with_tls_is_upgraded_under_load_leader_last",
        false,
        |released| Cluster::prepare(released, 3, &extra),
        |_| (),
    );
}

/// The large values of the released members are converted after the last upgrade, while the load rewrites them.
#[test]
fn a_cluster_in_long_use_is_upgraded_under_load() {
    let test = "a_cluster_in_long_use_is_upgraded_under_load";
    let (Some(released), Some(ctl)) = (released_or_skip(test), etcdctl(test)) else { return };
    let mut cluster = Cluster::start(&released, 3, &["--election-timeout=3000"]);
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
            cluster.terminate(member);
            cluster.restart(member);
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

/// Creates a bookmark through one member and writes an event for it. Every member must deliver that event. The next
/// member then advances the bookmark, and the third deletes it.
async fn use_a_bookmark(endpoints: [String; 3], name: &str) -> Result<()> {
    let clients = endpoints.map(|endpoint| Client::new(Config::new([endpoint])).expect("an endpoint"));
    let bookmark = clients[0].bookmarks().create(name, name.to_owned(), BookmarkOptions::default()).await?;
    let revision = clients[0].kv().put(name.to_owned(), "value").await?.header.expect("a header").revision;
    for client in &clients {
        let mut watcher = client.bookmarks().watch(&client.bookmarks().get(name).await?);
        let update = tokio::time::timeout(Duration::from_secs(60), watcher.next()).await.expect("in time")?;
        let Update::Events(events) = update else { panic!("{name}: {update:?} instead of the event") };
        assert_eq!(events.iter().flat_map(|event| &event.kv).map(|kv| kv.mod_revision).collect::<Vec<_>>(), [revision]);
    }
    assert_eq!(clients[1].bookmarks().advance(&bookmark, revision).await?.revision, revision);
    clients[2].bookmarks().delete(name).await
}

/// The first bookmark raises the format of the keyspace, so it needs the consent of every member. Members of both
/// versions give it; a stopped one does not.
#[test]
fn bookmarks_work_in_the_middle_of_an_upgrade() {
    let Some(released) = released_or_skip("bookmarks_work_in_the_middle_of_an_upgrade") else { return };
    let mut cluster = Cluster::start(&released, 3, &[]);
    cluster.set_program(&Program::daymark());
    cluster.terminate(0);
    cluster.restart(0);
    cluster.terminate(1);
    let refused = runtime().block_on(async {
        let bookmarks = Client::new(Config::new([cluster.endpoint(0)])).expect("an endpoint").bookmarks();
        bookmarks.create("one", "a", BookmarkOptions::default()).await.expect_err("one member is stopped")
    });
    assert!(refused.to_string().contains("the first bookmark needs all members to run"), "{refused}");
    cluster.restart(1);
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
    let Some(released) = released_or_skip("a_bookmark_begins_in_the_past_only_after_the_upgrade") else { return };
    let mut cluster = Cluster::start(&released, 3, &[]);
    cluster.set_program(&Program::daymark());
    cluster.terminate(0);
    cluster.restart(0);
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
        cluster.restart(place);
    }
    runtime().block_on(async {
        let clients = connect();
        clients[1].bookmarks().create_from("old", "a", BookmarkOptions::default(), written).await.expect("moved back");
        for client in &clients {
            assert_eq!(client.bookmarks().get("old").await.expect("found").lag.map(|lag| lag.revisions), Some(1));
        }
    });
}

/// As where a lost member is replaced in the middle of an upgrade.
#[test]
fn each_version_catches_up_by_a_snapshot_of_the_other() {
    let test = "each_version_catches_up_by_a_snapshot_of_the_other";
    let (Some(released), Some(ctl)) = (released_or_skip(test), etcdctl(test)) else { return };
    let today = Program::daymark();
    for (first, second) in [(&released, &today), (&today, &released)] {
        let mut cluster = Cluster::start(first, 1, &[CHEAP_HASHES]);
        assert_usable(&cluster.endpoint(0), "first");
        let done = cluster.ctl(&ctl, &[0], "compact 10");
        assert_eq!(done.code, Some(0), "{}", done.stderr);
        // A lone member releases its log before it stops, so the new member needs a snapshot. After a flush it would
        // do so only at its next periodic step, and keep the log if the new member was added before.
        cluster.terminate(0);
        cluster.restart(0);
        cluster.set_program(second);
        let joiner = cluster.prepare_joiner(&[0]);
        let (name, url) = (cluster.name(joiner).to_owned(), cluster.peer_url(joiner));
        cluster.change(&ctl, &[0], &format!("member add {name} --peer-urls={url}"));
        cluster.restart(joiner);
        // The log is written by a thread of its own.
        eventually("it has installed a snapshot", || cluster.log(joiner).contains("installed a snapshot"));
        assert_usable(&cluster.endpoint(joiner), "second");
        assert_equal(&cluster, &ctl, &[0, joiner]);
    }
}
