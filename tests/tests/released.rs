//! The data that each release has stored opens whole: data directories, snapshots, backups and the state of consumers.
//! `fixtures/released` holds it; `docs/development/compatibility-tests.md` says how it was recorded.

mod interfaces;
mod messages;
mod public_types;

use std::path::Path;

use daymark_client::{Client, Config, Error, config::Tls};
use daymark_tests::{
    cluster::Cluster,
    command::{Run, daymark},
    pki::Authority,
    ports,
    process::{Program, Server, http_get},
    proxy::Proxy,
    released::{
        FixedPorts, Release, V0_1_0, V0_2_0, V0_3_0, V0_4_0, V0_5_0, V0_6_0, V0_7_0, after_restore, bookmarks,
        client_config, contents, held,
    },
    wait::{CONDITION_MAX, Deadline, eventually},
    wire::runtime,
};

/// Timeouts of a command that only catch hangs.
const LONG_TIMEOUTS: [&str; 2] = ["--dial-timeout=60s", "--command-timeout=60s"];

fn assert_holds(access: &Config, expected: &str, what: &str) {
    let found = runtime().block_on(async {
        let client = Client::new(access.clone()).expect("a valid endpoint");
        contents(&client, expected).await
    });
    // Line by line: the whole is long.
    for (found, expected) in found.lines().zip(expected.lines()) {
        assert_eq!(found, expected, "{what}");
    }
    assert_eq!(found.lines().count(), expected.lines().count(), "{what}");
}

/// The revision of a new write. On a busy machine an election may leave its outcome unknown, so the write is idempotent.
fn put(access: &Config) -> i64 {
    runtime().block_on(async {
        let client = Client::new(access.clone()).expect("a valid endpoint");
        let deadline = Deadline::after(CONDITION_MAX);
        loop {
            match client.put("new", "value").if_absent().await {
                Ok(written) => return written.revision,
                Err(Error::Conflict(Some(entry))) => return entry.mod_revision,
                Err(Error::OutcomeUnknown(reason)) => deadline.tick_async(|| reason).await,
                Err(error) => panic!("put: {error}"),
            }
        }
    })
}

/// One that was stopped in order, and one that was killed. Both have users, of whom `root` comes with a certificate
/// here.
#[test]
fn data_directories_of_the_released_state_hold_the_same() {
    let authority = Authority::new();
    authority.issue("server", "a server");
    authority.issue("root", "root");
    let [ca, certificate, key] = ["ca.pem", "server.pem", "server.key"].map(|file| authority.file(file));
    let files = ["--trusted-ca-file", &ca, "--cert-file", &certificate, "--key-file", &key];
    let flags = [&files[..], &["--client-cert-auth"]].concat();
    let url = format!("https://127.0.0.1:{}", ports::free());
    let tls = Tls {
        cacert: Some(authority.path("ca.pem")),
        cert: Some(authority.path("root.pem")),
        key: Some(authority.path("root.key")),
        ..Tls::default()
    };
    let access = client_config(&url).with_tls(tls);
    for name in ["stopped", "killed"] {
        let (_directory, data_dir) = V0_1_0.unpack(name);
        let expected = V0_1_0.fixture(&format!("{name}.txt"));
        let mut server = Server::prepare(&Program::daymark(), &data_dir, &flags);
        server.listen_also(&url);
        server.restart();
        assert_holds(&access, &expected, name);
        // What the first start has written, a crash and an end in order.
        server.kill();
        server.restart();
        assert_holds(&access, &expected, &format!("{name}, after a crash"));
        server.terminate();
        server.restart();
        assert_holds(&access, &expected, &format!("{name}, at its third start"));
        assert_eq!(put(&access), 128, "{name}: it goes on behind the last revision");
    }
}

fn member_holds_the_same(release: &Release, name: &str, flags: &[&str], next_revision: i64) {
    let (_directory, data_dir) = release.unpack(name);
    let mut server = Server::start_on(&Program::daymark(), &data_dir, flags);
    let access = client_config(&server.endpoint());
    let expected = release.fixture(&format!("{name}.txt"));
    assert_holds(&access, &expected, "at its first start");
    server.kill();
    server.restart();
    assert_holds(&access, &expected, "after a crash");
    assert_eq!(put(&access), next_revision);
}

/// A member in format 3, with large values and bookmarks.
#[test]
fn a_lone_member_of_0_3_0_holds_the_same() {
    member_holds_the_same(&V0_3_0, "lone", &[], 62);
}

#[test]
fn a_lone_member_of_0_4_0_holds_the_same() {
    member_holds_the_same(&V0_4_0, "lone", &[], 63);
}

#[test]
fn a_lone_member_of_0_7_0_holds_the_same() {
    member_holds_the_same(&V0_7_0, "lone", &[], 63);
}

/// The directory still has etcd's files. Converting them again would lose the writes that followed the take-over.
#[test]
fn a_member_that_0_5_0_took_over_holds_the_same() {
    for flags in [&[][..], &["--daymark-take-over"]] {
        member_holds_the_same(&V0_5_0, "taken-over", flags, 64);
    }
}

#[test]
fn a_member_that_0_7_0_took_over_holds_the_same() {
    member_holds_the_same(&V0_7_0, "taken-over", &["--daymark-take-over"], 64);
}

/// Runs a sub-command that has to succeed, and returns what it prints.
fn run(arguments: &[&str]) -> String {
    daymark(arguments).run().expect(0, &[]).stdout
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// Runs a restore into `data_dir`, and starts a member there, which has to hold `expected`.
fn assert_restores(restore: &[&str], data_dir: &Path, expected: &str) -> Server {
    run(&[restore, &["--data-dir", text(data_dir)]].concat());
    let server = Server::start_on(&Program::daymark(), data_dir, &[]);
    assert_holds(&client_config(&server.endpoint()), expected, &restore.join(" "));
    server
}

#[test]
fn a_snapshot_of_the_released_state_is_restored() {
    let (directory, file) = V0_1_0.unpack("cluster.db");
    let restore = ["snapshot", "restore", text(&file)];
    assert_restores(&restore, &directory.path().join("data"), &V0_1_0.fixture("cluster.txt"));
}

#[test]
fn backups_of_0_2_0_are_restored() {
    let (directory, place) = V0_2_0.unpack("backup");
    let restore = ["backup", "restore", "--keep-revision", "--from", text(&place)];
    let server = assert_restores(&restore, &directory.path().join("data"), &V0_2_0.fixture("cluster.txt"));

    let backup = |args: &[&str]| run(&[&["backup"], args, &[text(&place)]].concat());
    assert!(backup(&["verify", "--from"]).contains("of series 555728b9 restores; the backup has no hash"));
    backup(
        &[&["run", "--once", "--keep=1000000h"], &LONG_TIMEOUTS[..], &["--endpoints", &server.endpoint(), "--to"]]
            .concat(),
    );
    assert!(backup(&["verify", "--from"]).contains("the hash that the cluster had"));
    assert!(backup(&["list", "--from"]).contains("555728b9"), "the old series stays");
}

/// Otherwise members that different versions have restored would refuse each other. The id depends on stored rows, so
/// a change of their layout has to leave `digest` of `daymark-backup` as it is.
#[test]
fn a_restore_derives_the_same_cluster_id_as_0_5_0() {
    for (release, name, id) in
        [(&V0_1_0, "cluster.db", "cdf8181947498983"), (&V0_4_0, "backups/snapshot.db", "cdf81819ef3881d9")]
    {
        let (directory, file) = release.unpack(name);
        daymark(&["snapshot", "restore", text(&file), "--data-dir"])
            .arg(directory.path().join("data"))
            .run()
            .expect(0, &[id]);
    }
}

fn snapshot_is_restored_with_tenants(release: &Release) {
    let (directory, file) = release.unpack("backups/snapshot.db");
    let expected = after_restore(&release.fixture("cluster.txt"));
    assert_restores(&["snapshot", "restore", text(&file)], &directory.path().join("data"), &expected);
}

#[test]
fn a_snapshot_of_0_3_0_is_restored_with_its_tenants() {
    snapshot_is_restored_with_tenants(&V0_3_0);
}

#[test]
fn a_snapshot_of_0_4_0_is_restored_with_its_tenants() {
    snapshot_is_restored_with_tenants(&V0_4_0);
}

#[test]
fn a_snapshot_of_0_7_0_is_restored_with_its_tenants() {
    snapshot_is_restored_with_tenants(&V0_7_0);
}

/// Between the two series of each backup, one tenant was branched, one renamed and one deleted.
fn backups_are_restored_with_tenants(release: &Release) {
    let (directory, backups) = release.unpack("backups");
    let expected = after_restore(&release.fixture("cluster.txt"));
    let identity = backups.join("identity.txt");
    for (name, key) in [("plain", &[][..]), ("encrypted", &["--identity", text(&identity)])] {
        let place = backups.join(name);
        let from = [&["--from", text(&place)], key].concat();
        let restore = [&["backup", "restore", "--keep-revision"], &from[..]].concat();
        assert_restores(&restore, &directory.path().join(name), &expected);
        let verified = daymark(&["backup", "verify"]).args(&from).run();
        let verified = verified.expect(0, &["the users and roles are those of the full backup of 20"]).stdout;
        // If the backup has bundles, the hashes of the tenants are only in those.
        let stores = 1 + expected.matches("== in tenant ").count();
        assert_eq!(verified.matches("the hash that the cluster had").count(), stores, "{verified}");
    }
}

#[test]
fn backups_of_0_3_0_are_restored_with_their_tenants() {
    backups_are_restored_with_tenants(&V0_3_0);
}

#[test]
fn backups_of_0_4_0_are_restored_with_their_bundles() {
    backups_are_restored_with_tenants(&V0_4_0);
}

/// The users and the tenant's settings have changed since the full backup, so only the incremental backup has them.
#[test]
fn a_backup_of_0_6_0_is_restored_with_its_latest_users() {
    let (directory, place) = V0_6_0.unpack("backup");
    let restore = ["backup", "restore", "--keep-revision", "--from", text(&place)];
    let server = assert_restores(&restore, &directory.path().join("data"), &V0_6_0.fixture("backup.txt"));
    assert_eq!(restored_weight(&server, &place, "--revision=2"), 1, "only the cluster's roster has these settings");
    let ask =
        |line: &str| daymark(&["--endpoints", &server.endpoint()]).args(LONG_TIMEOUTS).args(line.split(' ')).run();
    ask("auth enable").expect(0, &[]);
    ask("get jobs/1 --user reader:second").expect(0, &["jobs/1"]);
    ask("get jobs/1 --user reader:first").expect(1, &["authentication failed"]);
}

/// The file has a list of three jobs, and a later commit that changes the first and deletes the second.
#[test]
fn a_store_resumes_from_a_checkpoint_of_0_6_0() {
    let (_directory, recorded) = V0_6_0.unpack("consumer");
    let server = Server::start_on(&Program::daymark(), &recorded.join("member"), &[]);
    runtime().block_on(async {
        let client = Client::new(client_config(&server.endpoint())).expect("a valid endpoint");
        client.put("jobs/4", "missed").await.expect("put");
        let jobs = client.store("jobs/").checkpoint("cache", recorded.join("checkpoint")).await.expect("opened");
        assert_eq!(jobs.list_reason(), None);
        let values = ["jobs/1", "jobs/2", "jobs/3", "jobs/4"].map(|key| jobs.get(key).map(|job| job.value.clone()));
        assert_eq!(values, [Some("changed".into()), None, Some("listed".into()), Some("missed".into())]);
    });
}

/// The consumer has stored its position, and the events that follow it are compacted.
#[test]
fn a_stopped_consumer_of_0_7_0_resumes() {
    let (_directory, data_dir) = V0_7_0.unpack("consumer");
    let server = Server::start_on(&Program::daymark(), &data_dir, &[]);
    let endpoint = server.endpoint();
    let consume = "bookmark watch billing --store-position --existing --until-caught-up -- cat".split(' ');
    let arguments = Vec::from_iter(["--endpoints", &endpoint].into_iter().chain(LONG_TIMEOUTS).chain(consume));
    assert_eq!(run(&arguments), V0_7_0.fixture("consumer.txt"));
    assert_eq!(run(&arguments), "", "it has stored its new position");
}

/// Starts the recorded cluster of a release, again after an end in order, and again after a crash. Each time, every
/// member has the recorded content and passes `check`, which gets its endpoint.
fn cluster_goes_on(reserved: &FixedPorts, release: &Release, next_revision: i64, check: fn(&str)) -> Cluster {
    let mut cluster = release.cluster(reserved, &Program::daymark(), &[]);
    let expected = release.fixture("cluster.txt");
    for start in ["first", "second", "third"] {
        cluster.start_all();
        for number in 0..cluster.size() {
            let access = client_config(&cluster.endpoint(number));
            assert_holds(&access, &expected, &format!("member {number} at its {start} start"));
            check(&cluster.endpoint(number));
        }
        match start {
            "first" => (0..cluster.size()).for_each(|number| _ = cluster.terminate(number)),
            "second" => (0..cluster.size()).for_each(|number| cluster.kill(number)),
            _ => assert_eq!(put(&client_config(&cluster.endpoint(0))), next_revision),
        }
    }
    cluster
}

fn assert_has_replica(endpoint: &str) {
    let listed = daymark(&["member", "list", "-w", "json", "--endpoints", endpoint]).args(LONG_TIMEOUTS).run();
    let listed = listed.expect(0, &[]).json();
    let members = listed["members"].as_array().expect("members");
    let mut roles: Vec<_> = members.iter().map(|member| member["role"].as_str().expect("a role")).collect();
    roles.sort_unstable();
    assert_eq!(roles, ["replica", "voter", "voter", "voter"]);
}

/// Uses the features of each later format in a recorded cluster that runs. What it held has to survive the conversion.
fn assert_format_is_raised(mut cluster: Cluster, release: &Release) {
    let large = format!("put large {}", "x".repeat(20_000));
    for line in [
        "bookmark create raised raised/ --prefix",
        &large,
        "tenant create raised --allow-unprotected",
        "tenant update raised --protected",
    ] {
        cluster.command(0, line).args(LONG_TIMEOUTS).run().expect(0, &[]);
    }
    (0..cluster.size()).for_each(|number| cluster.kill(number));
    cluster.start_all();
    for number in 0..cluster.size() {
        eventually("the member has the newest format", || {
            let (_, metrics) = http_get(cluster.client_port(number), "/metrics").expect("answered");
            metrics.contains("\ndaymark_format_version 5\n")
        });
    }
    release.assert_is_kept(&cluster);
    let hash = |number| cluster.ask(number, "etcdctl endpoint hashkv -w json").json()[0]["HashKV"]["hash"].as_u64();
    let first = hash(0).expect("a hash");
    (1..cluster.size()).for_each(|number| assert_eq!(hash(number), Some(first), "member {number}"));
}

/// Restores the backups that a release has made of its cluster. Today's program then continues them, as after an
/// upgrade, and the states of both programs have to be restorable.
fn assert_backups_continue(cluster: &Cluster, release: &Release) {
    let (directory, place) = release.unpack("backups/plain");
    let from = ["--from", text(&place)];
    let restore = [&["backup", "restore", "--keep-revision"], &from[..]].concat();
    let recorded = after_restore(&release.fixture("cluster.txt"));
    assert_restores(&restore, &directory.path().join("recorded"), &recorded);

    let ask = |line: &str| cluster.command(0, line).args(LONG_TIMEOUTS).run().expect(0, &[]);
    let back_up = format!("backup run --once --full-every=1000000h --keep=1000000h --to {}", text(&place));
    for line in ["tenant update blue --weight 9", "put later value --tenant blue", &back_up] {
        ask(line);
    }
    let current = held(&cluster.endpoint(0), &recorded);
    let restored = assert_restores(&restore, &directory.path().join("current"), &after_restore(&current));
    for (revision, weight) in [(62, 3), (63, 9)] {
        let revision = format!("--revision={revision}");
        run(&[&["backup", "verify", "--tenant=blue", &revision], &from[..]].concat());
        assert_eq!(restored_weight(&restored, &place, &revision), weight, "{revision}");
    }
}

/// Restores a state of the tenant `blue` into a new tenant of `server`, and returns the weight in its settings.
fn restored_weight(server: &Server, place: &Path, choice: &str) -> u64 {
    let endpoint = server.endpoint();
    let ask = |words: &[&str]| daymark(words).args(["--endpoints", &endpoint]).run().expect(0, &[]);
    let name = choice.replace(|letter: char| !letter.is_alphanumeric(), "");
    ask(&["backup", "restore", "--from", text(place), "--tenant=blue", choice, "--into-tenant", &name]);
    let shown = ask(&["tenant", "show", &name, "-w", "json", "--command-timeout=60s"]).json();
    shown["settings"]["weight"].as_u64().expect("a weight")
}

#[test]
fn a_cluster_of_0_1_0_goes_on_to_the_newest_format() {
    let reserved = FixedPorts::reserve();
    assert_format_is_raised(cluster_goes_on(&reserved, &V0_1_0, 84, |_| ()), &V0_1_0);
}

#[test]
fn a_cluster_of_0_2_0_keeps_its_bookmarks() {
    let reserved = FixedPorts::reserve();
    let cluster = cluster_goes_on(&reserved, &V0_2_0, 60, |endpoint| {
        bookmarks::assert_lists_recorded(endpoint);
        bookmarks::assert_delivers_recorded(endpoint);
    });
    assert_format_is_raised(cluster, &V0_2_0);
}

#[test]
fn a_cluster_of_0_3_0_keeps_its_tenants_and_replica() {
    let reserved = FixedPorts::reserve();
    assert_format_is_raised(cluster_goes_on(&reserved, &V0_3_0, 62, assert_has_replica), &V0_3_0);
}

fn cluster_and_backups_go_on(release: &Release) {
    let reserved = FixedPorts::reserve();
    assert_backups_continue(&cluster_goes_on(&reserved, release, 63, assert_has_replica), release);
}

#[test]
fn a_cluster_of_0_4_0_and_its_backups_go_on() {
    cluster_and_backups_go_on(&V0_4_0);
}

#[test]
fn a_cluster_of_0_5_0_and_its_backups_go_on() {
    cluster_and_backups_go_on(&V0_5_0);
}

#[test]
fn a_cluster_of_0_6_0_and_its_backups_go_on() {
    cluster_and_backups_go_on(&V0_6_0);
}

#[test]
fn a_cluster_of_0_7_0_and_its_backups_go_on() {
    cluster_and_backups_go_on(&V0_7_0);
}

/// One tenant has moved to another cell, and one is split. Revision 5 is from before both.
fn fleet_serves_through_a_proxy(release: &Release) {
    let reserved = FixedPorts::reserve();
    let mut members = release.fleet(&reserved, &Program::daymark(), &[]);
    let directory = members.endpoint(0);
    let start = |members: &mut Cluster, when: &str| {
        members.start_all();
        let proxy = Proxy::start(&Program::daymark(), &directory);
        assert_holds(&client_config(&proxy.endpoint()), &release.fixture("fleet.txt"), when);
        proxy
    };
    start(&mut members, "at its first start");
    (0..members.size()).for_each(|number| members.kill(number));
    let proxy = start(&mut members, "after a crash");

    runtime().block_on(async {
        let client = Client::new(client_config(&proxy.endpoint())).expect("a valid endpoint");
        // The home and the part of the split tenant count their revisions separately.
        for (tenant, resource, next_revision) in [("moved", "pods", 10), ("split", "pods", 9), ("split", "leases", 8)] {
            let kv = client.in_tenant(tenant).expect("a name").kv();
            let written = kv.put(format!("/registry/{resource}/new"), "value").await.expect("put");
            assert_eq!(written.header.expect("a header").revision, next_revision, "{resource} of {tenant}");
        }
    });
    // It exits with 1 if the directory and the cells disagree.
    daymark(&["fleet", "status", "--endpoints", &directory]).args(LONG_TIMEOUTS).run().expect(0, &["c1", "c2"]);
}

#[test]
fn a_fleet_of_0_4_0_serves_through_a_proxy() {
    fleet_serves_through_a_proxy(&V0_4_0);
}

#[test]
fn a_fleet_of_0_5_0_serves_through_a_proxy() {
    fleet_serves_through_a_proxy(&V0_5_0);
}

#[test]
fn a_fleet_of_0_6_0_serves_through_a_proxy() {
    fleet_serves_through_a_proxy(&V0_6_0);
}

#[test]
fn a_fleet_of_0_7_0_serves_through_a_proxy() {
    fleet_serves_through_a_proxy(&V0_7_0);
}
