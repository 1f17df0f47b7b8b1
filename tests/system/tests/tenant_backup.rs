//! Snapshots and continuous backups of a cluster with tenants: every tenant comes back, or the restore says what it
//! lacks.

use std::fs;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use daymark_api::daymark::v1::{CreateTenantRequest, Tenant, TenantSettings};
use daymark_client::bookmark::BookmarkOptions;
use daymark_client::kv::{GetOptions, PutOptions};
use daymark_client::{Client, Config, KeyRange};
use daymark_tests::command::{Running, daymark};
use daymark_tests::process::{Program, Server};
use daymark_tests::wait::WAIT_MAX;
use daymark_tests::wire::runtime;
use daymark_tests::{etcd, retry};
use serde_json::Value;
use tempfile::TempDir;

use crate::restore::running::{client, events, keys, revision, run};
use crate::restore::store_servers::{Minio, SECRET, tool};
use crate::tenant_host::{FLAGS, Host, enable_auth};

/// A host, and a place for its backups.
struct BackedUpHost {
    host: Host,
    dir: TempDir,
    place: String,
    variables: Vec<(&'static str, String)>,
}

/// A tenant's record, its revision, and the number and the digest of its keys.
type Contents = (Tenant, i64, (usize, Vec<u8>));

impl Deref for BackedUpHost {
    type Target = Host;

    fn deref(&self) -> &Host {
        &self.host
    }
}

impl DerefMut for BackedUpHost {
    fn deref_mut(&mut self) -> &mut Host {
        &mut self.host
    }
}

impl BackedUpHost {
    async fn start(tenants: &[&str]) -> Self {
        let host = Host::start(&Program::daymark(), "secret").await;
        let dir = tempfile::tempdir().expect("a directory");
        let place = text(&dir.path().join("backups"));
        let host = Self { host, dir, place, variables: Vec::new() };
        host.root.kv().put("outside", "the tenants").await.expect("put");
        for name in tenants {
            host.create_with_keys(name).await;
        }
        host
    }

    /// Creates a tenant with a few keys.
    async fn create_with_keys(&self, name: &str) -> Client {
        let settings = TenantSettings { client_names: vec![format!("{name}-client")], ..TenantSettings::default() };
        self.root.tenants().create(name, settings).await.expect("created");
        change(&self.tenant(name), name).await;
        self.tenant(name)
    }

    fn file(&self, name: &str) -> String {
        text(&self.dir.path().join(name))
    }

    fn backup(&self, args: &[&str]) -> Command {
        let mut command = daymark(&["backup", args[0], if args[0] == "run" { "--to" } else { "--from" }, &self.place]);
        command.args(&args[1..]).envs(self.variables.clone());
        if args[0] == "run" { self.connected(command) } else { command }
    }

    async fn once(&self, args: &[&str]) -> String {
        run(self.backup(&["run", "--once"]).args(args)).await.expect("backed up")
    }

    async fn save(&self) -> (String, String) {
        let file = self.file("whole.db");
        let said = run(&mut self.connected(daymark(&["snapshot", "save", &file]))).await.expect("saved");
        (file, said)
    }

    /// Runs a restore, and starts the member. Also returns what the restore has said.
    async fn restored(&self, mut restore: Command) -> Result<(Server, String), String> {
        let data_dir = tempfile::tempdir_in(self.dir.path()).expect("a directory").keep();
        let mut server = Server::prepare(&Program::daymark(), &data_dir, &FLAGS);
        let peer = format!("http://{}", server.peer_endpoint());
        restore.args(["--data-dir", &text(&data_dir), "--initial-advertise-peer-urls", &peer]);
        let said = run(restore.arg(format!("--initial-cluster=default={peer}"))).await?;
        server.restart();
        Ok((server, said))
    }

    async fn listed(&self) -> Value {
        serde_json::from_str(&run(&mut self.backup(&["list", "-w", "json"])).await.expect("listed")).expect("JSON")
    }

    /// Waits until the running backup has all tenants as they are now, and returns a time at which they were so.
    async fn wait_until_saved(&self) -> String {
        let expected = contents(&self.root).await;
        let (begun, mut first_end) = (Instant::now(), None);
        loop {
            let listed = self.listed().await;
            let saved = listed["tenants"].as_array().into_iter().flatten().filter(|tenant| tenant["deleted"] == false);
            let newest = |tenant: &Value| tenant["spans"].as_array()?.last()?["to"]["revision"].as_i64();
            let saved = saved.map(|it| (it["name"].as_str(), newest(it)));
            let is_saved = saved.eq(expected.iter().map(|(it, revision, _)| (Some(&*it.name), Some(*revision))));
            // The list shows whole seconds, so only the next one is certainly after the changes.
            if let Some(end) = listed["spans"][0]["to"]["time"].as_str().filter(|_| is_saved)
                && first_end.get_or_insert_with(|| end.to_owned()) != end
            {
                return end.to_owned();
            }
            assert!(begun.elapsed() < WAIT_MAX, "{listed} lacks something of {expected:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// The directory with the backups of a tenant.
    async fn place_of(&self, name: &str) -> PathBuf {
        let tenant = self.root.tenants().get(name).await.expect("listed").and_then(|it| it.tenant).expect("it exists");
        Path::new(&self.place).join(format!("tenants/{}-{}", tenant.id, tenant.created_unix_seconds))
    }
}

/// Without optimisation each future of a test has its own place on the stack, and long tests have too many for it.
fn block_on(test: impl AsyncFnOnce() + Send) {
    let thread = std::thread::Builder::new().name(retry::this_test()).stack_size(32 << 20);
    std::thread::scope(|scope| drop(thread.spawn_scoped(scope, || runtime().block_on(test())).expect("a thread")));
}

fn text(path: &Path) -> String {
    path.to_str().expect("UTF-8").to_owned()
}

fn root(server: &Server) -> Client {
    Client::new(Config::new([server.endpoint()]).with_user("root", "secret")).expect("a client")
}

fn files(dir: &Path, ending: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path());
    let mut files: Vec<_> = files.filter(|file| text(file).ends_with(ending)).collect();
    files.sort();
    files
}

/// Puts and deletes keys, one with a new lease and one with a large value. Returns the last revision.
async fn change(client: &Client, value: &str) -> i64 {
    let lease = client.lease().grant(5_000, 0).await.expect("granted").id;
    let options = PutOptions { lease, ..PutOptions::default() };
    client.kv().put_with("leased", value.to_owned(), options).await.expect("put");
    client.kv().put("large", format!("{value:-<20000}")).await.expect("put");
    client.kv().put(format!("key/{value}"), "").await.expect("put");
    client.kv().put("gone", "").await.expect("put");
    client.kv().delete("gone").await.expect("deleted");
    revision(client).await
}

/// All tenants that serve, by name.
async fn contents(root: &Client) -> Vec<Contents> {
    let mut all = Vec::new();
    let tenants = root.tenants().list().await.expect("listed").into_iter().filter_map(|listed| listed.tenant);
    for tenant in tenants.filter(|tenant| !tenant.filling) {
        let inside = root.in_tenant(&tenant.name).expect("a name");
        all.push((tenant, revision(&inside).await, keys(&inside, 0).await));
    }
    all
}

/// Asserts that the tenants of `server` are `expected`, but far above its revisions, and compacted.
async fn assert_raised(server: &Server, expected: &[Contents]) {
    let found = contents(&root(server)).await;
    assert!(
        found.iter().map(|it| (&it.0, &it.2)).eq(expected.iter().map(|it| (&it.0, &it.2))),
        "{found:?} {expected:?}"
    );
    for ((tenant, raised, _), (_, revision, _)) in found.iter().zip(expected) {
        assert!(*raised >= revision + 1_000_000_000, "{raised}");
        let inside = root(server).in_tenant(&tenant.name).expect("a name");
        let options = GetOptions { revision: *revision, ..Default::default() };
        let refused = inside.kv().get_with(KeyRange::All, options).await.expect_err("compacted");
        assert!(refused.to_string().contains("compacted"), "{refused}");
        assert_eq!(change(&inside, "after the restore").await, raised + 5);
    }
}

#[test]
fn a_snapshot_of_the_cluster_restores_every_tenant() {
    block_on(async || {
        let host = BackedUpHost::start(&[]).await;
        let plain = fs::read(host.save().await.0).expect("a file");
        assert!(!plain.windows(15).any(|bytes| bytes == b"daymark.tenants"));
        let (blue, green) = (host.create_with_keys("blue").await, host.create_with_keys("green").await);
        host.create_with_keys("deleted").await;
        host.root.tenants().delete("deleted").await.expect("deleted");
        host.root.tenants().create("empty", TenantSettings::default()).await.expect("created");
        let filling = CreateTenantRequest { name: "filling".into(), fill: true, ..Default::default() };
        let last_id = host.root.tenants().create_with(filling).await.expect("created").id;
        let compact = change(&blue, "second").await;
        blue.kv().compact(compact, false).await.expect("compacted");
        blue.bookmarks().create("reader", KeyRange::All, BookmarkOptions::default()).await.expect("created");
        let last = change(&blue, "third").await;
        enable_auth(&green, "of green").await;
        host.root.tenants().update("green", |settings| settings.quota_bytes = 1 << 20).await.expect("updated");
        let (expected, (file, said)) = (contents(&host.root).await, host.save().await);
        assert!(said.contains("it has 3 tenants"), "{said}");
        let status = run(&mut daymark(&["snapshot", "status", &file, "-w", "json"])).await.expect("checked");
        let status: Value = serde_json::from_str(&status).expect("JSON");
        assert_eq!((&status["tenants"], &status["totalKey"]), (&3.into(), &1.into()));

        let (mut server, _) = host.restored(daymark(&["snapshot", "restore", &file])).await.expect("restored");
        let copy = root(&server).in_tenant("blue").expect("a name");
        assert_eq!(contents(&root(&server)).await, expected);
        assert_eq!(events(&copy, compact + 1, last).await, events(&blue, compact + 1, last).await);
        assert_eq!(copy.bookmarks().list().await.expect("listed"), [], "as outside the tenants");
        let lease = copy.kv().get("leased").await.expect("read").kvs[0].lease;
        copy.lease().revoke(lease).await.expect("revoked");
        assert_eq!(copy.kv().get("leased").await.expect("read").kvs, []);
        let config = Config::new([server.endpoint()]).with_user("root", "of green");
        assert_eq!(keys(&Client::builder(config).tenant("green").build().expect("a client"), 0).await, expected[2].2);
        let new = root(&server).tenants().create("filling", TenantSettings::default()).await.expect("created");
        assert!(new.id > last_id, "an id is used again");
        let before = contents(&root(&server)).await;
        server.kill();
        server.restart();
        assert_eq!(contents(&root(&server)).await, before);

        let bumped = daymark(&["snapshot", "restore", &file, "--bump-revision=1000000000", "--mark-compacted"]);
        assert_raised(&host.restored(bumped).await.expect("restored").0, &expected).await;

        let one = daymark(&["backup", "restore", "--from", &file, "--tenant", "blue", "--keep-revision"]);
        let (alone, _) = host.restored(one).await.expect("restored");
        assert_eq!(events(&client(&alone), compact + 1, last).await, events(&blue, compact + 1, last).await);
    });
}

#[test]
fn a_snapshot_keeps_defaults_and_deleted_tenants() {
    block_on(async || {
        let host = BackedUpHost::start(&["blue", "gone"]).await;
        let seen = revision(&host.tenant("gone")).await;
        host.run("tenant delete gone").await;
        host.run("tenant defaults --weight 2").await;
        let (file, _) = host.save().await;
        let (server, _) = host.restored(daymark(&["snapshot", "restore", &file])).await.expect("restored");
        let next = root(&server).tenants().create("gone", TenantSettings::default()).await.expect("created");
        assert_eq!(next.settings.expect("settings").weight, 2);
        assert!(revision(&root(&server).in_tenant("gone").expect("a name")).await > seen);
    });
}

#[test]
fn many_tenants_share_files_and_return_with_settings() {
    block_on(async || {
        let names: Vec<_> = (0..12).map(|number| format!("t{number}")).collect();
        let host = BackedUpHost::start(&names.iter().map(String::as_str).collect::<Vec<_>>()).await;
        host.run("tenant update t3 --max-leases 7").await;
        host.once(&[]).await;
        let (own, bundles) = (host.place_of("t3").await, Path::new(&host.place).join("bundles"));
        let before = files(&own, "");
        for name in &names {
            change(&host.tenant(name), "later").await;
        }
        host.once(&[]).await;
        assert_eq!((files(&own, ""), files(&bundles, "").is_empty()), (before, false));

        let expected = contents(&host.root).await;
        assert_raised(&host.restored(host.backup(&["restore"])).await.expect("restored").0, &expected).await;
        let saved = keys(&host.tenant("t3"), 0).await;
        host.run("tenant delete t3").await;
        let restore = host.backup(&["restore", "--tenant", "t3", "--into-tenant", "t3"]);
        run(&mut host.connected(restore)).await.expect("restored");
        let settings = &host.json("tenant show t3").await["settings"];
        assert_eq!(
            (settings["max_leases"].as_i64(), settings["client_names"][0].as_str()),
            (Some(7), Some("t3-client"))
        );
        assert_eq!(keys(&host.tenant("t3"), 0).await, saved);

        let status = async || run(&mut host.command(&format!("status --backups {}", host.place))).await;
        assert!(!status().await.unwrap_or_else(|said| said).contains("files are missing"));
        fs::remove_dir_all(bundles).expect("removed");
        assert!(status().await.expect_err("a problem").contains("files are missing"));
    });
}

#[test]
fn etcd_starts_on_a_snapshot_that_has_tenants() {
    let Some(oracle) = etcd::oracle_or_skip("etcd_starts_on_a_snapshot_that_has_tenants") else { return };
    block_on(async || {
        let host = BackedUpHost::start(&["blue"]).await;
        let ((file, said), data_dir) = (host.save().await, host.file("etcd"));
        assert!(said.contains("etcd would not serve them"), "{said}");
        let mut restore = Command::new(etcd::tool("etcdutl"));
        run(restore.args(["snapshot", "restore", &file, "--data-dir", &data_dir])).await.expect("restored");
        let server = Server::start_on(&oracle, Path::new(&data_dir), &[]);
        assert_eq!(keys(&root(&server), 0).await, keys(&host.root, 0).await);
    });
}

#[test]
fn a_backup_follows_creation_rename_and_deletion() {
    block_on(async || {
        let mut host = BackedUpHost::start(&["blue", "green", "idle", "red"]).await;
        let mut recorder = Running::start(&mut host.backup(&["run", "--every", "200ms"]));
        recorder.says("saved the full backup", 5).await;
        change(&host.tenant("blue"), "early").await;
        let red_revision = change(&host.tenant("red"), "early").await;
        let (red_keys, early) = (keys(&host.tenant("red"), 0).await, contents(&host.root).await);
        let early_time = host.wait_until_saved().await;
        let idle_files = files(&host.place_of("idle").await, "");

        // Two tenants exchange their names, and a new one takes that of a deleted one.
        for (name, new_name) in [("blue", "other"), ("green", "blue"), ("other", "green")] {
            host.root.tenants().rename(name, new_name).await.expect("renamed");
        }
        host.root.tenants().delete("red").await.expect("deleted");
        change(&host.create_with_keys("red").await, "the second of its name").await;
        change(&host.tenant("green"), "late").await;
        host.server.kill();
        host.server.restart();
        revision(&host.root).await;
        change(&host.tenant("blue"), "after a restart").await;
        host.wait_until_saved().await;
        assert_eq!(files(&host.place_of("idle").await, ""), idle_files, "an idle tenant gets no files");

        // What has happened since the last file is saved at the end.
        host.tenant("green").auth().user_add("last", "secret").await.expect("added");
        host.root.tenants().update("blue", |settings| settings.suspended = true).await.expect("suspended");
        host.create_with_keys("yellow").await;
        change(&host.tenant("green"), "last").await;
        recorder.terminate();
        assert!(recorder.end().await.success());

        let (server, said) = host.restored(host.backup(&["restore", "--keep-revision"])).await.expect("restored");
        assert!(said.contains("5 of 5 tenants complete"), "{said}");
        assert_eq!(contents(&root(&server)).await, contents(&host.root).await);
        let green = root(&server).in_tenant("green").expect("a name");
        assert_eq!(green.auth().user_list().await.expect("listed"), ["last"]);
        let new = root(&server).tenants().create("new", TenantSettings::default()).await.expect("created");
        assert!(contents(&host.root).await.iter().all(|(tenant, ..)| tenant.id < new.id));

        let (server, said) = host.restored(host.backup(&["restore", "--time", &early_time])).await.expect("restored");
        assert!(said.contains("4 of 4 tenants complete"), "{said}");
        assert_raised(&server, &early).await;
        let said = run(&mut host.backup(&["verify"])).await.expect("verified");
        assert_eq!(said.matches("have the hash that the cluster had").count(), 6, "{said}");
        let listed = run(&mut host.backup(&["list"])).await.expect("listed");
        assert!(listed.contains("  red (deleted)\n") && listed.contains("  red\n"), "{listed}");

        // The deleted tenant comes back beside the one that has its name now.
        let undelete = ["restore", "--tenant", "red", "--time", &early_time, "--into-tenant"];
        let online = |name| host.connected(host.backup(&[&undelete[..], &[name]].concat()));
        assert!(run(&mut online("red")).await.expect_err("it exists").contains("give --replace"));
        run(&mut online("old-red")).await.expect("restored");
        assert_eq!(keys(&host.tenant("old-red"), 0).await, red_keys);
        assert!(revision(&host.tenant("old-red")).await >= red_revision + 1_000_000_000);
        run(online("red").arg("--replace")).await.expect("replaced");
        assert_eq!(keys(&host.tenant("red"), 0).await, red_keys);
    });
}

#[test]
fn a_restore_names_each_tenant_that_lacks_something() {
    block_on(async || {
        let host = BackedUpHost::start(&["damaged", "lost", "short", "whole"]).await;
        host.once(&[]).await;
        let first = contents(&host.root).await;
        host.create_with_keys("new").await;
        for name in ["damaged", "lost", "short", "whole"] {
            change(&host.tenant(name), "second").await;
        }
        assert!(host.once(&[]).await.contains("and 5 tenants"));
        run(&mut host.backup(&["verify"])).await.expect("verified");

        fs::remove_file(files(&host.place_of("short").await, ".changes").pop().expect("a file")).expect("removed");
        let refused = run(&mut host.backup(&["verify"])).await.expect_err("a file is missing");
        assert!(refused.contains("tenant short: files are missing"), "{refused}");
        fs::remove_dir_all(host.place_of("lost").await).expect("removed");
        fs::remove_dir_all(host.place_of("new").await).expect("removed");
        let refused = run(&mut host.backup(&["verify", "--revision", "2"])).await.expect_err("a series is missing");
        assert!(refused.contains("tenant lost: "), "{refused}");
        fs::write(files(&host.place_of("damaged").await, ".changes").pop().expect("a file"), "?").expect("written");
        let refused = host.restored(host.backup(&["restore"])).await.err().expect("damaged");
        assert!(refused.contains("--without-tenant damaged restores all others"), "{refused}");

        let refused = host.restored(host.backup(&["restore", "--without-tenant", "damaged"])).await.err().expect("old");
        assert!(refused.contains("tenant lost: files are missing"), "{refused}");

        let restore = host.backup(&["restore", "--keep-revision", "--without-tenant", "damaged", "--allow-incomplete"]);
        let (server, said) = host.restored(restore).await.expect("restored");
        for warning in [
            "the tenant damaged is left out",
            "tenant lost: it has revision 6, of the cluster's full backup",
            "tenant new: it is NOT RESTORED",
            "tenant short: the CHANGES AFTER",
            "1 of 4 tenants complete",
        ] {
            assert!(said.contains(warning), "{warning}: {said}");
        }
        let whole = contents(&host.root).await.pop().expect("a tenant");
        assert_eq!(contents(&root(&server)).await, [first[1].clone(), first[2].clone(), whole]);
    });
}

#[test]
fn tenants_are_left_out_of_a_copy_only_on_request() {
    block_on(async || {
        let host = BackedUpHost::start(&["blue"]).await;
        host.root.auth().user_add("reader", "secret").await.expect("added");
        host.root.auth().role_add("reader").await.expect("added");
        let read = daymark_client::auth::Access::Read;
        host.root.auth().role_grant_permission("reader", read, KeyRange::All).await.expect("granted");
        host.root.auth().user_grant_role("reader", "reader").await.expect("granted");
        let expected = contents(&host.root).await;
        host.once(&["--without-tenants"]).await;
        change(&host.tenant("blue"), "not recorded").await;
        let refused =
            run(host.backup(&["run", "--once"]).args(["--user", "reader:secret"])).await.expect_err("no root");
        assert!(refused.contains("role root"), "{refused}");
        assert!(host.once(&["--without-tenants"]).await.contains("only the full backups have the tenants"));
        let (server, said) = host.restored(host.backup(&["restore"])).await.expect("restored");
        assert!(said.contains("tenant blue: it has revision 6") && said.contains("did not follow tenants"), "{said}");
        assert_raised(&server, &expected).await;
        let refused = run(&mut host.backup(&["restore", "--to-snapshot", &host.file("one.db")])).await;
        assert!(refused.expect_err("it has tenants").contains("choose one with --tenant"));

        let target = Server::start(&Program::daymark(), &[]);
        let mirror = daymark(&["mirror", "", "--to", &target.endpoint()]);
        Running::start(&mut host.connected(mirror)).says("the source has tenants", 1).await;
        let migrate =
            daymark(&["migrate", "--to", &target.endpoint(), "--snapshot", &host.file("move.db"), "--switch"]);
        let refused = run(&mut host.connected(migrate)).await.expect_err("it has tenants");
        assert!(refused.contains("daymark tenant move"), "{refused}");
    });
}

#[test]
fn one_tenant_is_backed_up_like_an_etcd() {
    block_on(async || {
        let host = BackedUpHost::start(&["blue", "green"]).await;
        let blue = host.tenant("blue");
        host.once(&["--tenant", "blue"]).await;
        let last = change(&blue, "second").await;
        host.once(&["--tenant", "blue"]).await;
        assert_eq!(host.listed().await["tenants"], Value::Null);
        let refused = run(&mut host.backup(&["verify", "--tenant", "green"])).await.expect_err("only blue");
        assert!(refused.contains("has no tenant \"green\""), "{refused}");
        let file = host.file("blue.db");
        run(&mut host.backup(&["restore", "--to-snapshot", &file])).await.expect("written");
        let (alone, _) = host.restored(daymark(&["snapshot", "restore", &file])).await.expect("restored");
        assert_eq!(events(&client(&alone), 2, last).await, events(&blue, 2, last).await);
        assert_eq!(client(&alone).tenants().list().await.expect("listed"), []);
    });
}

#[test]
fn files_of_a_deleted_tenant_stay_for_the_kept_time() {
    block_on(async || {
        let host = BackedUpHost::start(&["blue", "green"]).await;
        let (place, expected) = (host.place_of("blue").await, keys(&host.tenant("blue"), 0).await);
        host.once(&[]).await;
        host.root.tenants().delete("blue").await.expect("deleted");
        for _ in 0..2 {
            host.once(&["--full-every", "1ms"]).await;
        }
        let (alone, _) = host.restored(host.backup(&["restore", "--tenant", "blue"])).await.expect("restored");
        assert_eq!(keys(&client(&alone), 0).await, expected);
        host.once(&["--full-every", "1ms", "--keep", "1ms"]).await;
        assert!(!place.exists());
        assert!(files(&host.place_of("green").await, ".db").len() <= 2);
        run(&mut host.backup(&["verify"])).await.expect("verified");
    });
}

#[test]
fn many_tenants_go_encrypted_to_an_object_store() {
    let test = "many_tenants_go_encrypted_to_an_object_store";
    let (Some(age), Some(store)) = (tool(test, "age-1.3.1", "age"), Minio::start(test, None)) else { return };
    block_on(async || {
        // More than the steps that run at once.
        let names: Vec<_> = (0..40).map(|number| format!("tenant-{number:02}")).collect();
        let mut host = BackedUpHost::start(&names.iter().map(String::as_str).collect::<Vec<_>>()).await;
        let (keygen, identity) = (age.with_file_name("age-keygen"), host.file("key"));
        run(Command::new(&keygen).args(["-o", &identity])).await.expect("a key");
        let public = run(Command::new(&keygen).args(["-y", &identity])).await.expect("a key");
        host.place = "s3://backups/a cluster/".into();
        host.variables = vec![
            ("AWS_ENDPOINT_URL_S3", store.url.clone()),
            ("AWS_ACCESS_KEY_ID", "backup".into()),
            ("AWS_SECRET_ACCESS_KEY", SECRET.into()),
            ("DAYMARK_BACKUP_ENCRYPT_TO", public.trim().into()),
        ];
        assert_eq!(host.once(&[]).await.matches("saved the full backup").count(), 41);
        let last = change(&host.tenant("tenant-07"), "second").await;
        assert_eq!(host.once(&[]).await.matches("saved the full backup").count(), 0);
        let listed = &host.listed().await["tenants"][7];
        assert_eq!((&listed["name"], &listed["spans"][0]["to"]["revision"]), (&"tenant-07".into(), &last.into()));
        let restore = host.backup(&["restore", "--keep-revision", "--identity", &identity]);
        assert_eq!(
            contents(&root(&host.restored(restore).await.expect("restored").0)).await,
            contents(&host.root).await
        );
    });
}

/// Runs `command` while each read of `file` fails, and returns its refusal.
async fn refusal_without(file: &Path, command: &mut Command) -> String {
    let bytes = fs::read(file).expect("a file");
    fs::remove_file(file).and_then(|()| fs::create_dir(file)).expect("replaced");
    let said = run(command).await.expect_err("it cannot tell");
    fs::remove_dir(file).and_then(|()| fs::write(file, bytes)).expect("put back");
    said
}

#[test]
fn a_failed_read_does_not_restore_another_state() {
    block_on(async || {
        let host = BackedUpHost::start(&[]).await;
        let (cluster, mut place) = (Path::new(&host.place), PathBuf::new());
        // Two tenants have the name, one after the other.
        for _ in 0..2 {
            host.create_with_keys("blue").await;
            host.once(&[]).await;
            place = host.place_of("blue").await;
            let tenant = host.root.tenants().get("blue").await.expect("listed").and_then(|it| it.tenant);
            host.root.tenants().delete_exactly("blue", tenant.expect("it exists").id).await.expect("deleted");
        }
        let (before, with_blue) = (revision(&host.root).await, files(cluster, ".changes").pop().expect("a file"));
        host.root.kv().put("outside", "later").await.expect("put");
        host.once(&[]).await;

        let of_blue = files(&place, ".changes").pop().expect("a file");
        let mut one = host.backup(&["restore", "--tenant=blue", "--to-snapshot", &host.file("blue.db")]);
        assert!(refusal_without(&of_blue, &mut one).await.contains("could not read"));
        assert!(refusal_without(&with_blue, &mut one).await.contains("the last settings of the tenant are unknown"));
        run(&mut one).await.expect("restored");

        let mut all = host.backup(&["restore", "--data-dir", &host.file("restored")]);
        assert!(refusal_without(&of_blue, &mut all).await.contains("the revisions that tenants have used are unknown"));
        let beyond = files(cluster, &format!("-{before}-{}.changes", before + 1)).pop().expect("a file");
        let mut earlier =
            host.backup(&["restore", "--data-dir", &host.file("earlier"), &format!("--revision={before}")]);
        assert!(refusal_without(&beyond, &mut earlier).await.contains("the tenants of that time are unknown"));
    });
}
