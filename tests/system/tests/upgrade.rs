//! Clusters in which members of the last release are replaced by those of today, one by one, while applications write,
//! read, watch and hold leases. `tests/tools/install.sh` builds the released program from its sources.

mod fleet;
mod kubernetes;
mod load;
mod same_log;
mod scripts;

use std::{path::PathBuf, time::Duration};

use daymark_client::{
    Client, Config, KeyRange, Result,
    auth::Access,
    bookmark::BookmarkOptions,
    kv::{DeleteOptions, GetOptions, PutOptions},
    txn::{Compare, Op, Txn},
    watch::Update,
};
use daymark_tests::{
    cluster::Cluster,
    command::{Outcome, Run, daymark},
    ctl::Etcdctl,
    etcd,
    pki::Authority,
    process::{Program, Server},
    released::{self, FixedPorts, LAST_RELEASE, after_restore, held},
    wait::eventually,
    wire::runtime,
};

use self::load::{Load, Route};

/// A member hashes passwords at a low priority. On a busy machine a hash of the default cost outlasts the call's
/// timeout.
const CHEAP_HASHES: &str = "--bcrypt-cost=4";
/// All that a store holds, see `contents`.
const EVERYTHING: &str = "== now\n== leases\n== users\n== roles\n";
const VOTERS: [usize; 3] = [0, 1, 2];
const REPLICA: usize = 3;
/// Two tenants of the recorded cluster. An upgrade uses them after each step, and compares them at its end.
const TENANTS: [&str; 2] = ["blue", "toy"];

fn etcdctl(test: &str) -> Option<Etcdctl> {
    etcd::etcdctls(test).pop()
}

/// Runs a sub-command of today's program against one member. It has to succeed.
#[track_caller]
fn ask(cluster: &Cluster, member: usize, line: &str) -> Outcome {
    let connection = ["--endpoints", &cluster.endpoint(member), "--command-timeout=30s"];
    daymark(&line.split(' ').collect::<Vec<_>>()).args(connection).run().expect(0, &[])
}

fn create_tenants(cluster: &Cluster, tenants: &[&str]) {
    for name in tenants {
        ask(cluster, 0, &format!("tenant create {name} --allow-unprotected"));
    }
}

/// Adds the prepared member [`REPLICA`] to the three voters, and starts it.
fn add_replica(cluster: &mut Cluster) {
    ask(
        cluster,
        0,
        &format!("member add {} --peer-urls {} --replica", cluster.name(REPLICA), cluster.peer_url(REPLICA)),
    );
    // The replica asks any voter who takes part. A read through each waits until it knows.
    VOTERS.iter().for_each(|voter| _ = ask(cluster, *voter, "member list"));
    cluster.start(REPLICA);
}

/// Three voters and a replica. Peers need a certificate, and each client port serves TLS beside plain connections.
fn start_with_tls(program: &Program, authority: &Authority) -> Cluster {
    authority.issue("member", "a member");
    let [ca, certificate, key] = ["ca.pem", "member.pem", "member.key"].map(|file| authority.file(file));
    let mut cluster = Cluster::builder(VOTERS.len())
        .program(program)
        .flags(&["--cert-file", &certificate, "--key-file", &key])
        .flags(&["--peer-trusted-ca-file", &ca, "--peer-cert-file", &certificate, "--peer-key-file", &key])
        .flags(&["--peer-client-cert-auth", CHEAP_HASHES])
        .build();
    let listen_with_tls = |cluster: &mut Cluster, member: usize| {
        let endpoint = cluster.endpoint(member);
        cluster[member].flags.push(format!("--listen-client-urls=http://{endpoint},https://{endpoint}"));
    };
    VOTERS.into_iter().for_each(|voter| listen_with_tls(&mut cluster, voter));
    cluster.start_all();
    assert_eq!(cluster.prepare_joiner(&VOTERS), REPLICA);
    listen_with_tls(&mut cluster, REPLICA);
    add_replica(&mut cluster);
    cluster
}

/// Every kind of command but compaction, which would take the load's history away. What is left of it is below `name`.
async fn use_everything(client: &Client, name: &str) -> Result<()> {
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

/// The same outside the tenants and in each of `tenants`, for a caller that does not wait asynchronously. No call may
/// fail.
fn assert_usable(endpoint: &str, tenants: &[&'static str], name: &str) {
    for tenant in tenants.iter().copied().map(Some).chain([None]) {
        let route = Route { tenant, endpoints: vec![endpoint.to_owned()], ..Route::default() };
        let used = runtime().block_on(async { use_everything(&route.connect(), name).await });
        used.unwrap_or_else(|error| panic!("{name}, {route:?}: {error}"));
    }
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

/// Every member says the same, asked for what it has itself.
fn assert_equal(cluster: &Cluster, ctl: &Etcdctl, tenants: &[&str]) {
    let members: Vec<_> = (0..cluster.size()).collect();
    eventually("all have the same", || {
        let hashes: Vec<_> =
            members.iter().map(|member| cluster.ctl(ctl, &[*member], "endpoint hashkv").stdout).collect();
        let tails: Vec<_> = hashes.iter().map(|hash| hash.split_once(", ").map(|(_, tail)| tail)).collect();
        tails.iter().all(|tail| tail.is_some() && *tail == tails[0])
    });
    let inside = tenants.iter().map(|name| format!("== in tenant {name}\n{EVERYTHING}"));
    let sections: String = [EVERYTHING.to_owned()].into_iter().chain(inside).collect();
    let held: Vec<_> = members.iter().map(|member| held(&cluster.endpoint(*member), &sections)).collect();
    for (member, other) in members.iter().zip(&held) {
        assert_eq!(*other, held[0], "member {member} holds something else than member {}", members[0]);
    }
}

/// When the leader is replaced. With `First`, so is each of its successors that is still old.
#[derive(Copy, Clone, PartialEq)]
enum Leader {
    First,
    Last,
}

/// An upgrade of a running cluster. Applications outside the tenants work with all voters from its begin to its end.
struct Upgrade<'a> {
    loads: Vec<Load>,
    cluster: &'a mut Cluster,
    ctl: &'a Etcdctl,
    /// See [`Route::cacert`].
    cacert: Option<PathBuf>,
}

impl<'a> Upgrade<'a> {
    fn begin(cluster: &'a mut Cluster, ctl: &'a Etcdctl, cacert: Option<PathBuf>) -> Self {
        cluster.set_program(&Program::daymark());
        let endpoints = VOTERS.map(|member| cluster.endpoint(member)).into();
        let load = Load::start(Route { endpoints, cacert: cacert.clone(), ..Route::default() });
        Self { loads: vec![load], cluster, ctl, cacert }
    }

    /// Adds applications in `tenant` that write to the voters and read from the replica.
    fn work_beside_replica(&mut self, tenant: &'static str) {
        let endpoints = VOTERS.map(|member| self.cluster.endpoint(member)).into();
        let replicas = vec![self.cluster.endpoint(REPLICA)];
        self.loads.push(Load::start(Route { tenant: Some(tenant), endpoints, replicas, cacert: self.cacert.clone() }));
    }

    /// Replaces the voters, while applications in `tenant` know only the replica.
    fn replace_voters_behind_replica(&mut self, tenant: &'static str, leader: Leader) {
        let endpoints = vec![self.cluster.endpoint(REPLICA)];
        let load =
            Load::start(Route { tenant: Some(tenant), endpoints, cacert: self.cacert.clone(), ..Route::default() });
        self.replace_voters(leader);
        load.finish();
    }

    fn replace_voters(&mut self, order: Leader) {
        let mut left = VOTERS.to_vec();
        while !left.is_empty() {
            let leader = self.cluster.ctl_leader(self.ctl, &VOTERS);
            let next = left.iter().position(|member| (*member == leader) == (order == Leader::First)).unwrap_or(0);
            println!("member {leader} leads");
            self.replace(left.remove(next));
        }
    }

    /// Stops `member` with SIGTERM, even if it leads, and starts today's program in its place.
    fn replace(&mut self, member: usize) {
        println!("member {member} is upgraded");
        self.cluster.terminate(member);
        self.cluster.start(member);
        // Through both kinds of members, as long as there are two.
        for asked in 0..self.cluster.size() {
            assert_usable(&self.cluster.endpoint(asked), &TENANTS, &format!("after-{member}-through-{asked}"));
        }
        self.loads.iter().for_each(Load::go_on);
    }

    fn finish(self) {
        self.loads.into_iter().for_each(Load::finish);
        assert_equal(self.cluster, self.ctl, &TENANTS);
    }
}

/// The replica comes first, as with `daymark restart`, and so follows leaders of both versions.
#[test]
fn recorded_members_are_upgraded_under_load_leader_first() {
    let test = "recorded_members_are_upgraded_under_load_leader_first";
    let (Some(released), Some(ctl)) = (released::program_or_skip(test), etcdctl(test)) else { return };
    let reserved = FixedPorts::reserve();
    let mut cluster = LAST_RELEASE.cluster(&reserved, &released, &[CHEAP_HASHES]);
    cluster.start_all();
    let mut upgrade = Upgrade::begin(&mut cluster, &ctl, None);
    upgrade.work_beside_replica("blue");
    upgrade.replace(REPLICA);
    upgrade.replace_voters_behind_replica("toy", Leader::First);
    upgrade.finish();
    LAST_RELEASE.assert_is_kept(&cluster);
}

/// The replica stays old until all voters are new.
#[test]
fn a_cluster_with_tls_is_upgraded_under_load_leader_last() {
    let test = "a_cluster_with_tls_is_upgraded_under_load_leader_last";
    let (Some(released), Some(ctl)) = (released::program_or_skip(test), etcdctl(test)) else { return };
    let authority = Authority::new();
    let mut cluster = start_with_tls(&released, &authority);
    create_tenants(&cluster, &TENANTS);
    let mut upgrade = Upgrade::begin(&mut cluster, &ctl, Some(authority.path("ca.pem")));
    upgrade.work_beside_replica("blue");
    upgrade.replace_voters_behind_replica("toy", Leader::Last);
    upgrade.replace(REPLICA);
    upgrade.finish();
}

/// The member that is asked is the only one of its version.
#[test]
fn each_feature_can_begin_in_the_middle_of_an_upgrade() {
    let test = "each_feature_can_begin_in_the_middle_of_an_upgrade";
    let (Some(released), Some(ctl)) = (released::program_or_skip(test), etcdctl(test)) else { return };
    let today = Program::daymark();
    for (asked, others) in [(&released, &today), (&today, &released)] {
        let mut cluster = Cluster::builder(3).program(asked).flags(&[CHEAP_HASHES]).build();
        cluster.spawn(0);
        cluster.set_program(others);
        cluster.start_all();
        cluster.wait_healthy(0);
        let endpoints = VOTERS.map(|member| cluster.endpoint(member));
        let used = runtime().block_on(async {
            let client = Client::new(Config::new([&endpoints[0]]))?;
            let written = client.kv().put("large", vec![7; 100_000]).await?.header.expect("a header").revision;
            client.bookmarks().create_from("past", "large", BookmarkOptions::default(), written).await?;
            use_a_bookmark(endpoints, "now").await
        });
        used.expect("large values and bookmarks");
        assert_eq!(cluster.prepare_joiner(&VOTERS), REPLICA);
        add_replica(&mut cluster);
        create_tenants(&cluster, &["blue"]);
        assert_usable(&cluster.endpoint(REPLICA), &["blue"], "first");
        ask(&cluster, 0, "tenant branch blue green");
        assert_equal(&cluster, &ctl, &["blue", "green"]);
        eventually("the load of all members is counted", || {
            let top = ask(&cluster, 0, "top -w json").json();
            top["members"].as_array().expect("members").iter().filter(|member| member["state"] == "counted").count()
                == 4
        });
        ask(&cluster, 0, "status")
            .expect(0, &[&format!("Daymark {}", LAST_RELEASE.version), concat!("Daymark ", env!("CARGO_PKG_VERSION"))]);
        released.command().args(cluster.arguments(0, "status --command-timeout=30s")).run().expect(0, &[]);
        let endpoints = format!("--endpoints={}", VOTERS.map(|member| cluster.endpoint(member)).join(","));
        // No version holds for all of them.
        daymark(&["bench", "put", "--total=1", &endpoints]).run().expect(0, &[": Daymark, revision"]);
    }
}

/// As where a lost member is replaced in the middle of an upgrade.
#[test]
fn each_version_catches_up_by_a_snapshot_of_the_other() {
    let test = "each_version_catches_up_by_a_snapshot_of_the_other";
    let (Some(released), Some(ctl)) = (released::program_or_skip(test), etcdctl(test)) else { return };
    let today = Program::daymark();
    let tenants = &["blue"];
    for (first, second) in [(&released, &today), (&today, &released)] {
        let mut cluster = Cluster::builder(1).program(first).flags(&[CHEAP_HASHES]).start();
        create_tenants(&cluster, tenants);
        assert_usable(&cluster.endpoint(0), tenants, "first");
        let done = cluster.ctl(&ctl, &[0], "compact 10");
        assert_eq!(done.code, Some(0), "{}", done.stderr);
        // A lone member releases its log before it stops, so the new member needs a snapshot. After a flush it would
        // do so only at its next periodic step, and keep the log if the new member was added before.
        cluster.terminate(0);
        cluster.start(0);
        cluster.set_program(second);
        let joiner = cluster.prepare_joiner(&[0]);
        let (name, url) = (cluster.name(joiner).to_owned(), cluster.peer_url(joiner));
        cluster.change(&ctl, &[0], &format!("member add {name} --peer-urls={url}"));
        cluster.start(joiner);
        // The log is written by a thread of its own.
        eventually("it has installed a snapshot", || cluster.log(joiner).contains("installed a snapshot"));
        assert_usable(&cluster.endpoint(joiner), tenants, "second");
        assert_equal(&cluster, &ctl, tenants);
    }
}

/// This is the way back from an upgrade.
#[test]
fn the_last_release_restores_a_snapshot_of_today() {
    let Some(released) = released::program_or_skip("the_last_release_restores_a_snapshot_of_today") else { return };
    let reserved = FixedPorts::reserve();
    let mut cluster = LAST_RELEASE.cluster(&reserved, &Program::daymark(), &[CHEAP_HASHES]);
    cluster.start_all();
    assert_usable(&cluster.endpoint(0), &TENANTS, "today");
    let expected = after_restore(&held(&cluster.endpoint(0), &LAST_RELEASE.fixture("cluster.txt")));
    let file = cluster.home().join("snapshot.db");
    cluster.command(0, "snapshot save").arg(&file).run().expect(0, &[]);

    let data_dir = cluster.home().join("restored");
    released.command().args(["snapshot", "restore"]).arg(&file).arg("--data-dir").arg(&data_dir).run().expect(0, &[]);
    let server = Server::start_on(&released, &data_dir, &[]);
    assert_eq!(held(&server.endpoint(), &expected), expected);
}
