//! What has no revision is restored as of the same moment as the keys: users, alarms, and the settings of tenants.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use daymark_api::etcdserverpb::{AlarmMember, AlarmType};
use daymark_client::{Client, Config};
use daymark_tests::command::{Running, daymark};
use daymark_tests::process::{Dialect, Program, Server, http_get};
use daymark_tests::wait::eventually;
use daymark_tests::wire::runtime;
use daymark_tests::{etcd, ports, skip};
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use super::{Backups, change, damage, now_as_text};
use crate::restore::path;
use crate::restore::running::{client, revision, run};
use crate::tenant_host::enable_auth;

/// An age key pair for tests. The private key is 32 bytes of 0x42.
const PUBLIC_KEY: &str = "age1zvkyg2lqzraa2lnjvqej32nkuu0ues2s82hzrye869xeexvn73equnujwj";
const PRIVATE_KEY: &str = "AGE-SECRET-KEY-1GFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPQ4EGAEX";

fn start(program: &Program) -> (Backups, Server) {
    (Backups::in_directory(), Server::start(program, &["--bcrypt-cost=4"]))
}

async fn ask(server: &Server, line: &str) -> Result<String, String> {
    run(daymark(&Vec::from_iter(line.split(' '))).args(["--endpoints", &server.endpoint()])).await
}

async fn users(client: &Client) -> Vec<String> {
    client.auth().user_list().await.expect("listed")
}

async fn users_need_no_full_backup(program: &Program) {
    let (backups, server) = start(program);
    let auth = client(&server).auth();
    // More than one page of a snapshot.
    for number in 0..60 {
        auth.user_add(&format!("user{number}"), "old").await.expect("added");
    }
    backups.once(&server, &[]).await;
    auth.user_delete("user0").await.expect("deleted");
    auth.user_change_password("user1", "new").await.expect("changed");
    let last = change(&client(&server), 0).await;
    backups.once(&server, &[]).await;
    assert_eq!(backups.files("db").len(), 1);

    let restored = backups.restore(&[]).await.expect("restored");
    assert_eq!(users(&client(&restored)).await, users(&client(&server)).await);
    enable_auth(&client(&restored), "secret").await;
    for (password, logs_in) in [("old", false), ("new", true)] {
        let user = Client::new(Config::new([restored.endpoint()]).with_user("user1", password)).expect("a client");
        assert_eq!(user.auth().user_get("user1").await.is_ok(), logs_in, "{password}");
        assert!(user.raw().read("/daymark.v1.Backup/ExportAuth", Vec::new().into()).await.is_err(), "it is not root");
    }
    let refused = backups.restore(&["--revision", &(last - 1).to_string()]).await.err().expect("refused");
    assert!(refused.contains("users or roles have changed"), "{refused}");

    fs::remove_file(backups.files("users").last().expect("a file")).expect("removed");
    for said in [
        backups.restore(&[]).await.err(),
        run(&mut backups.command(&["verify"])).await.err(),
        run(&mut backups.command(&["list"])).await.ok(),
    ] {
        assert!(said.as_ref().is_some_and(|said| said.contains("roles of this state are missing")), "{said:?}");
    }
    let older = backups.restore(&["--allow-incomplete"]).await.expect("restored");
    assert_eq!(users(&client(&older)).await.len(), 60);
    backups.once(&server, &[]).await;
    run(&mut backups.command(&["verify"])).await.expect("the file is saved again");
    backups.once(&server, &["--full-every=1ms", "--keep=0s"]).await;
    assert_eq!(backups.files("users").len(), 1, "only the current users are kept");
}

#[test]
fn changed_users_need_no_full_backup() {
    runtime().block_on(users_need_no_full_backup(&Program::daymark()));
}

#[test]
fn changed_users_of_etcd_need_no_full_backup() {
    let Some(oracle) = etcd::oracle_or_skip("changed_users_of_etcd_need_no_full_backup") else { return };
    runtime().block_on(users_need_no_full_backup(&oracle));
}

async fn tenant_has_access_of_one_moment() {
    let (backups, server) = start(&Program::daymark());
    let back_up = format!("backup run --once --to {}", backups.place);
    let restore = format!("backup restore --from {} --tenant blue", backups.place);
    for line in [
        "tenant create blue --allow-unprotected",
        "put a 1 --tenant blue",
        &back_up,
        "put a 2 --tenant blue",
        "user add later:secret --tenant blue",
        "tenant update blue --open",
        &back_up,
        &format!("{restore} --into-tenant early --revision 2"),
        &format!("{restore} --into-tenant late"),
    ] {
        ask(&server, line).await.expect(line);
    }
    // As if the second run had been killed before it wrote the cluster's files. The tenant's own have all three.
    backups.files("changes")[2..].iter().for_each(|file| fs::remove_file(file).expect("removed"));
    ask(&server, &format!("{restore} --into-tenant cut")).await.expect("restored");
    let root = client(&server);
    for (name, is_late) in [("early", false), ("late", true), ("cut", true)] {
        let tenant = root.tenants().get(name).await.expect("listed").and_then(|it| it.tenant).expect("it exists");
        let inside = root.in_tenant(name).expect("a name");
        let has_key = inside.kv().get("a").await.expect("read").kvs[0].value == "2";
        let found = [tenant.settings.expect("settings").open, users(&inside).await == ["later"], has_key];
        assert_eq!(found, [is_late; 3], "{name}");
    }
}

#[test]
fn a_tenant_has_keys_users_and_settings_of_one_moment() {
    runtime().block_on(tenant_has_access_of_one_moment());
}

#[test]
fn earlier_users_do_not_open_a_tenant() {
    let choice = "--revision 3 --allow-incomplete";
    let (backups, server) = start(&Program::daymark());
    let protect = ["put a 2 --tenant blue", "user add root:secret --tenant blue", "put a 3 --tenant blue"];
    runtime().block_on(async {
        enable_auth(&client(&server), "secret").await;
        let as_root = async |line: &str| ask(&server, &format!("{line} --user root:secret")).await.expect(line);
        let open = [&protect[..], &["auth enable --tenant blue", "tenant update blue --open"]].concat();
        for lines in [&["tenant create blue", "put a 1 --tenant blue"][..], &open] {
            for line in lines {
                as_root(line).await;
            }
            as_root(&format!("backup run --once --to {}", backups.place)).await;
        }
        as_root(&format!("backup restore --from {} --tenant blue --into-tenant copy {choice}", backups.place)).await;
        as_root("get a --tenant copy").await;
        assert!(ask(&server, "get a --tenant copy").await.is_err(), "{choice}: an anonymous client has read it");
    });
}

#[test]
fn a_series_of_etcd_3_4_ends_when_authentication_is_enabled() {
    let binary = etcd::tools_directory().join("etcd-3.4/etcd");
    if !binary.is_file() {
        let test = "a_series_of_etcd_3_4_ends_when_authentication_is_enabled";
        return skip::missing_tool(test, "etcd 3.4", "run ./test.sh --system");
    }
    let (backups, server) = start(&Program { binary, dialect: Dialect::Etcd35, mount: None });
    runtime().block_on(async {
        let as_root = async |line: &str| ask(&server, &format!("{line} --user root:secret")).await.expect(line);
        let back_up = format!("backup run --once --to {}", backups.place);
        as_root(&back_up).await;
        enable_auth(&client(&server), "secret").await;
        let in_full = format!("{back_up} --full-every=1ms");
        for line in [back_up.as_str(), &back_up, "auth disable", &in_full, "auth enable"] {
            as_root(line).await;
        }
        as_root("put a secret").await;
        as_root(&back_up).await;
        assert_eq!(backups.spans().await.len(), 3);
        let restored = backups.restore(&[]).await.expect("restored");
        ask(&restored, "get a").await.expect_err("it needs a login");
    });
}

#[test]
fn a_cleared_alarm_does_not_return() {
    let (backups, server) = start(&Program::daymark());
    runtime().block_on(async {
        let alarm = AlarmMember { member_id: 1, alarm: AlarmType::Nospace.into() };
        client(&server).maintenance().alarm_activate(alarm).await.expect("raised");
        backups.once(&server, &[]).await;
        client(&server).maintenance().alarm_disarm(alarm).await.expect("cleared");
        backups.once(&server, &[]).await;
        let restored = backups.restore(&[]).await.expect("restored");
        assert_eq!(client(&restored).maintenance().alarm_list().await.expect("listed").alarms, []);
    });
}

#[test]
fn an_older_series_is_restored_only_on_request() {
    let (backups, server) = start(&Program::daymark());
    runtime().block_on(async {
        for round in 0..2 {
            client(&server).kv().compact(change(&client(&server), round).await, true).await.expect("compacted");
            backups.once(&server, &[]).await;
        }
        let older = backups.spans().await[0]["series"].as_str().expect("a name").to_owned();
        for ending in ["db", "changes"] {
            fs::remove_file(backups.files(ending).last().expect("a file")).expect("removed");
            for said in [
                backups.restore(&[]).await.err(),
                run(&mut backups.command(&["verify"])).await.err(),
                ask(&server, &format!("status -wjson --backups {}", backups.place)).await.err(),
            ] {
                assert!(said.as_ref().is_some_and(|said| said.contains(&format!("--series {older}"))), "{said:?}");
            }
        }
        backups.restore(&["--series", &older]).await.expect("restored");
    });
}

#[test]
fn an_older_series_has_the_tenants_of_its_time() {
    let (backups, server) = start(&Program::daymark());
    runtime().block_on(async {
        ask(&server, "tenant create blue --allow-unprotected").await.expect("created");
        for round in 0..2 {
            client(&server).kv().compact(change(&client(&server), round).await, true).await.expect("compacted");
            ask(&server, &format!("user add user{round}:secret --tenant blue")).await.expect("added");
            backups.once(&server, &[]).await;
        }
        let older = backups.spans().await[0]["series"].as_str().expect("a name").to_owned();
        let restored = backups.restore(&["--series", &older]).await.expect("restored");
        assert_eq!(users(&client(&restored).in_tenant("blue").expect("a name")).await, ["user0"]);
    });
}

#[test]
fn no_backup_of_a_migrated_etcd_reports_success() {
    let Some(oracle) = etcd::oracle_or_skip("no_backup_of_a_migrated_etcd_reports_success") else { return };
    let (backups, server) = start(&oracle);
    runtime().block_on(async {
        ask(&server, "user add ann:secret").await.expect("added");
        backups.once(&server, &[]).await;
        let last = change(&client(&server), 0).await;
        let alarm = AlarmMember { member_id: u64::from_be_bytes(*b"migrated"), alarm: AlarmType::Corrupt.into() };
        client(&server).maintenance().alarm_activate(alarm).await.expect("raised");
        let file = Backups { place: path(&backups.dir.path().join("old.db")).to_owned(), ..Backups::in_directory() };
        let new = Server::start(&Program::daymark(), &[]);
        let fresh = Backups::in_directory();
        ask(&server, &format!("backup run --once --to {}", fresh.place)).await.expect_err("it was handed over");
        assert_eq!(fresh.files("series").len() + fresh.files("changes").len() + fresh.files("users").len(), 0);
        let into_tenant = format!("tenant restore blue {} --allow-unprotected", file.place);
        for said in [
            ask(&server, &format!("backup run --once --to {}", backups.place)).await.err(),
            run(&mut backups.command(&["verify"])).await.err(),
            run(&mut backups.command(&["list"])).await.ok(),
            backups.restore(&[]).await.err(),
            ask(&server, &format!("snapshot save {}", file.place)).await.err(),
            file.restore(&[]).await.err(),
            ask(&new, &into_tenant).await.err(),
        ] {
            assert!(said.as_ref().is_some_and(|said| said.contains("was handed over")), "{said:?}");
        }
        ask(&server, &format!("snapshot save {} --moved-copy", file.place)).await.expect("archived");
        ask(&new, &format!("{into_tenant} --allow-incomplete")).await.expect("restored");
        let series = backups.spans().await[0]["series"].as_str().expect("a name").to_owned();
        let restored = backups.restore(&["--keep-revision", "--series", &series]).await.expect("restored");
        assert_eq!(revision(&client(&restored)).await, last, "the changes before the cutover are saved");

        client(&server).maintenance().alarm_disarm(alarm).await.expect("rolled back");
        backups.once(&server, &[]).await;
        run(&mut backups.command(&["verify"])).await.expect("it is current again");
        backups.once(&server, &["--full-every=1ms", "--keep=0s"]).await;
        assert_eq!(backups.files("cutover").len(), 0);
    });
}

#[test]
fn no_backup_of_a_fenced_store_reports_success() {
    let (cluster, server) = start(&Program::daymark());
    let (tenant, new) = start(&Program::daymark());
    runtime().block_on(async {
        let file = Backups { place: path(&cluster.dir.path().join("old.db")).to_owned(), ..Backups::in_directory() };
        let to = format!("--to {} --switch --allow-unprotected", new.endpoint());
        let fails = async |backups: &Backups, flags: &str| {
            ask(&server, &format!("backup run --once --to {}{flags}", backups.place)).await.expect_err("it has moved");
            let said = run(&mut backups.command(&["verify"])).await.expect_err("it is outdated");
            assert!(said.contains("was handed over"), "{said}");
        };
        ask(&server, "tenant create blue --allow-unprotected").await.expect("created");
        tenant.once(&server, &["--tenant", "blue"]).await;
        ask(&server, &format!("tenant move blue {to}")).await.expect("moved");
        fails(&tenant, " --tenant blue").await;

        ask(&server, &format!("snapshot save {}", file.place)).await.expect("saved");
        let said = file.restore(&["--tenant", "blue"]).await.err().expect("it is outdated");
        assert!(said.contains("was handed over"), "{said}");

        ask(&server, "tenant delete blue").await.expect("deleted");
        cluster.once(&server, &[]).await;
        ask(&server, &format!("tenant move red --from-cluster {to}")).await.expect("moved");
        fails(&cluster, "").await;
    });
}

async fn rebuilt_cluster_has_its_own_passwords(program: &Program) {
    for flags in [&[][..], &["--encrypt-to", PUBLIC_KEY]] {
        let (mut backups, mut server) = start(program);
        backups.variables.push(("DAYMARK_BACKUP_IDENTITY", PRIVATE_KEY.to_owned()));
        for (password, series) in [("old", 1), ("new", 2)] {
            server.kill();
            fs::remove_dir_all(server.data_dir().join("member")).expect("removed");
            server.restart();
            enable_auth(&client(&server), password).await;
            for _ in 0..2 {
                backups.once(&server, &[flags, &["--user", &format!("root:{password}")]].concat()).await;
            }
            assert_eq!(backups.spans().await.len(), series);
        }
        let restored = backups.restore(&[]).await.expect("restored");
        ask(&restored, "user list --user root:new").await.expect("the new password");
    }
}

#[test]
fn a_rebuilt_cluster_is_restored_with_its_own_passwords() {
    runtime().block_on(rebuilt_cluster_has_its_own_passwords(&Program::daymark()));
}

#[test]
fn a_rebuilt_etcd_is_restored_with_its_own_passwords() {
    let Some(oracle) = etcd::oracle_or_skip("a_rebuilt_etcd_is_restored_with_its_own_passwords") else { return };
    runtime().block_on(rebuilt_cluster_has_its_own_passwords(&oracle));
}

#[test]
fn a_running_backup_notices_a_rebuild_with_other_users() {
    let (backups, mut server) = start(&Program::daymark());
    runtime().block_on(async {
        ask(&server, "user add ann:old").await.expect("added");
        let mut recorder =
            Running::start(&mut backups.command(&["run", "--every=300ms", "--endpoints", &server.endpoint()]));
        recorder.says("saved the full backup", 1).await;
        // It must not see the lower auth version of the empty cluster.
        recorder.signal(Signal::STOP);
        server.kill();
        fs::remove_dir_all(server.data_dir().join("member")).expect("removed");
        server.restart();
        ask(&server, "user add bob:new").await.expect("added");
        recorder.signal(Signal::CONT);
        recorder.says("saved the full backup", 2).await;
        assert!(recorder.said().contains("its users differ"), "{}", recorder.said());
    });
}

#[test]
fn users_that_a_killed_run_has_saved_do_not_enter_another_history() {
    let (backups, mut server) = start(&Program::daymark());
    runtime().block_on(async {
        backups.once(&server, &[]).await;
        let marked = backups.files("changes");
        ask(&server, "user add mallory:secret").await.expect("added");
        backups.once(&server, &[]).await;
        // The run was killed between the file of users and the file of changes.
        let unmarked = backups.files("changes").into_iter().filter(|file| !marked.contains(file));
        unmarked.for_each(|file| fs::remove_file(file).expect("removed"));
        server.kill();
        fs::remove_dir_all(server.data_dir().join("member")).expect("removed");
        server.restart();
        let mut recorder =
            Running::start(&mut backups.command(&["run", "--every=300ms", "--endpoints", &server.endpoint()]));
        recorder.says("its users are older", 1).await;
        ask(&server, "user add alice:secret").await.expect("added");
        drop(recorder);
        backups.once(&server, &[]).await;
        assert_eq!(users(&client(&backups.restore(&[]).await.expect("restored"))).await, ["alice"]);
    });
}

/// The files of all tenants whose names have this ending, the oldest first.
fn files_of_tenants(backups: &Backups, ending: &str) -> Vec<PathBuf> {
    let list = |dir: &Path| fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path());
    let all = list(&Path::new(&backups.place).join("tenants")).flat_map(|tenant| list(&tenant));
    let mut files = Vec::from_iter(all.filter(|file| path(file).ends_with(ending)));
    files.sort();
    files
}

#[test]
fn lost_files_do_not_open_a_deleted_tenant() {
    for lost in ["-3.changes", ".users"] {
        let (backups, server) = start(&Program::daymark());
        runtime().block_on(async {
            enable_auth(&client(&server), "secret").await;
            let as_root = async |line: &str| ask(&server, &format!("{line} --user root:secret")).await;
            let back_up = format!("backup run --once --to {}", backups.place);
            for line in [
                "tenant create blue",
                "put a 1 --tenant blue",
                &back_up,
                "user add root:secret --tenant blue",
                "auth enable --tenant blue",
                "tenant update blue --open --client-name guest",
                "put a 2 --tenant blue",
                &back_up,
                "tenant delete blue",
                &back_up,
            ] {
                as_root(line).await.expect(line);
            }
            files_of_tenants(&backups, lost).iter().for_each(|file| fs::remove_file(file).expect("removed"));
            let restore = format!("backup restore --from {} --tenant blue --into-tenant blue", backups.place);
            let refused = as_root(&restore).await.expect_err(lost);
            assert!(refused.contains("are missing"), "{refused}");
            as_root(&format!("{restore} --allow-incomplete")).await.expect("restored");
            assert!(ask(&server, "get a --tenant blue").await.is_err(), "{lost}: an anonymous client has read it");
            // Only the later users keep this name from doing anything.
            let settings = as_root("tenant list -wjson").await.expect("listed");
            assert_eq!(settings.contains("guest"), lost != ".users", "{settings}");
        });
    }
}

#[test]
fn the_damaged_last_file_of_an_idle_tenant_is_replaced() {
    let (backups, server) = start(&Program::daymark());
    runtime().block_on(async {
        ask(&server, "tenant create blue --allow-unprotected").await.expect("created");
        let mut recorder =
            Running::start(&mut backups.command(&["run", "--every=300ms", "--endpoints", &server.endpoint()]));
        let until_verified = async || {
            while run(&mut backups.command(&["verify", "--tenant", "blue"])).await.is_err() {
                sleep(Duration::from_millis(100)).await;
            }
        };
        recorder.says("tenant blue: saved the full backup", 1).await;
        // The file that follows the full backup is the tenant's last one.
        let full = files_of_tenants(&backups, ".db").pop();
        while files_of_tenants(&backups, ".changes").pop() < full {
            sleep(Duration::from_millis(50)).await;
        }
        fs::write(files_of_tenants(&backups, ".changes").pop().expect("a file"), b"").expect("emptied");
        recorder.says("tenant blue: saved the full backup", 2).await;
        timeout(Duration::from_secs(60), until_verified()).await.expect("it can be restored");
    });
}

/// A server with so many tenants that their files are bundled.
async fn start_with_bundles() -> (Backups, Server) {
    let (backups, server) = start(&Program::daymark());
    for number in 0..9 {
        ask(&server, &format!("tenant create t{number} --allow-unprotected")).await.expect("created");
    }
    backups.once(&server, &[]).await;
    (backups, server)
}

/// Runs the command `line`, and returns the next bundle.
async fn bundle_after(backups: &Backups, server: &Server, line: &str) -> PathBuf {
    let list = || {
        let files = fs::read_dir(Path::new(&backups.place).join("bundles")).expect("a directory");
        Vec::from_iter(files.map(|file| file.expect("an entry").path()).filter(|file| path(file).ends_with(".bundle")))
    };
    let before = list();
    ask(server, line).await.expect(line);
    let next = async {
        loop {
            match list().into_iter().find(|file| !before.contains(file)) {
                Some(file) => return file,
                None => sleep(Duration::from_millis(50)).await,
            }
        }
    };
    timeout(Duration::from_secs(60), next).await.expect(line)
}

#[test]
fn a_running_backup_notices_an_emptied_bundle() {
    runtime().block_on(async {
        let (backups, server) = start_with_bundles().await;
        let mut recorder =
            Running::start(&mut backups.command(&["run", "--every=500ms", "--endpoints", &server.endpoint()]));
        let bundle = bundle_after(&backups, &server, "put a 1 --tenant t1").await;
        bundle_after(&backups, &server, "put a 2 --tenant t1").await;
        // Whichever of the bundles has the first put.
        let all = fs::read_dir(bundle.parent().expect("a directory")).expect("a directory").flatten();
        all.for_each(|file| fs::write(file.path(), b"").expect("emptied"));
        recorder.says("tenant t1: saved the full backup", 1).await;
    });
}

#[test]
fn changed_settings_do_not_wait_for_the_next_bundle() {
    runtime().block_on(async {
        let (backups, server) = start_with_bundles().await;
        let _recorder = Running::start(&mut backups.command(&["run", "--every=1h", "--endpoints", &server.endpoint()]));
        for limit in 1001..1004 {
            bundle_after(&backups, &server, &format!("tenant update t1 --max-leases {limit}")).await;
        }
        // Nor do the users of the cluster wait for its next file.
        let files = backups.files("changes").len();
        ask(&server, "user add ann:secret").await.expect("added");
        eventually("another file", || backups.files("changes").len() > files);
    });
}

/// Restores the tenant `z` as a copy, and returns whether that is open and has the key `secret`.
async fn exposes_secret(backups: &Backups, server: &Server, choice: &str) -> Result<bool, String> {
    ask(server, &format!("backup restore --from {} --tenant z --into-tenant copy{choice}", backups.place)).await?;
    let tenant = client(server).tenants().get("copy").await.expect("listed").and_then(|it| it.tenant);
    let has_secret = ask(server, "get secret --tenant copy").await.expect("read").contains("secret");
    Ok(has_secret && tenant.and_then(|it| it.settings).expect("settings").open)
}

#[test]
fn a_revision_between_two_runs_does_not_get_later_access() {
    let (backups, server) = start(&Program::daymark());
    runtime().block_on(async {
        let back_up = format!("backup run --once --to {}", backups.place);
        let changes = ["put secret 1 --tenant z", "del secret --tenant z", "tenant update z --open"];
        for line in [&["tenant create z --allow-unprotected", &back_up], &changes[..], &[&back_up]].concat() {
            ask(&server, line).await.expect(line);
        }
        let refused = exposes_secret(&backups, &server, " --revision 2").await.expect_err("refused");
        assert!(refused.contains("do not show its settings"), "{refused}");
        assert_eq!(exposes_secret(&backups, &server, " --revision 2 --allow-incomplete").await, Ok(false));
    });
}

#[test]
fn a_deleted_tenant_does_not_get_later_keys_with_earlier_access() {
    let (backups, server) = start(&Program::daymark());
    runtime().block_on(async {
        ask(&server, "tenant create z --open --allow-unprotected").await.expect("created");
        backups.once(&server, &[]).await;
        let first = backups.files("changes");
        for line in ["tenant update z --open=false", "put secret 1 --tenant z"] {
            ask(&server, line).await.expect(line);
        }
        backups.once(&server, &[]).await;
        let second = backups.files("changes").into_iter().filter(|file| !first.contains(file));
        second.for_each(|file| fs::remove_file(file).expect("removed"));
        ask(&server, "tenant delete z").await.expect("deleted");
        backups.once(&server, &[]).await;
        assert_eq!(exposes_secret(&backups, &server, "").await, Ok(false));
    });
}

#[test]
fn a_killed_run_does_not_make_its_tenants_look_newer() {
    let (backups, server) = start(&Program::daymark());
    runtime().block_on(async {
        ask(&server, "tenant create z --allow-unprotected").await.expect("created");
        backups.once(&server, &[]).await;
        sleep(Duration::from_secs(2)).await;
        let between = now_as_text();
        sleep(Duration::from_secs(1)).await;
        backups.once(&server, &[]).await;
        // As if it had been killed before it turned to the tenants.
        fs::remove_file(backups.files("changes").last().expect("a file")).expect("removed");
        let status = ask(&server, &format!("status -wjson --backups {}", backups.place)).await.expect("a status");
        let status = serde_json::Deserializer::from_str(&status).into_iter::<serde_json::Value>().next();
        let status = status.expect("a document").expect("JSON");
        assert!(status["backup"]["time"].as_str().is_some_and(|time| *time < *between), "{status}");
    });
}

#[test]
fn a_single_run_does_not_save_later_keys_with_earlier_settings() {
    let (backups, server) = start(&Program::daymark());
    runtime().block_on(async {
        for name in (0..30).map(|number| format!("t{number}")).chain(["z --open".into()]) {
            ask(&server, &format!("tenant create {name} --allow-unprotected")).await.expect("created");
        }
        let mut recorder = Running::start(&mut backups.command(&["run", "--once", "--endpoints", &server.endpoint()]));
        recorder.says("tenant t0: saved the full backup", 1).await;
        recorder.signal(Signal::STOP);
        for line in ["tenant update z --open=false", "put secret 1 --tenant z"] {
            ask(&server, line).await.expect(line);
        }
        recorder.signal(Signal::CONT);
        while !recorder.has_ended() {
            sleep(Duration::from_millis(50)).await;
        }
        assert!(recorder.said().contains("backed up to revision"), "{}", recorder.said());
        assert_eq!(exposes_secret(&backups, &server, "").await, Ok(false));
    });
}

#[test]
fn damaged_files_are_reported_and_replaced() {
    let empty: fn(&Path) = |file| fs::write(file, b"").expect("emptied");
    let encrypted = &["--encrypt-to", PUBLIC_KEY][..];
    for (flags, ending, place, harm) in [
        (&[][..], "users", 1, empty),
        (&[], "users", 1, damage),
        (encrypted, "users", 1, damage),
        (&[], "db", 0, empty),
        (&[], "changes", 1, empty),
    ] {
        let (mut backups, server) = start(&Program::daymark());
        backups.variables.push(("DAYMARK_BACKUP_IDENTITY", PRIVATE_KEY.to_owned()));
        runtime().block_on(async {
            for line in ["user add ann:secret", "put a 1", "user add bob:secret"] {
                ask(&server, line).await.expect(line);
                backups.once(&server, flags).await;
            }
            harm(&backups.files(ending)[place]);
            let list = || daymark(&["backup", "list", "--from", &backups.place]);
            let said = run(&mut list()).await.expect("listed");
            assert!(said.contains("is damaged"), "{ending}: {said}");
            backups.once(&server, flags).await;
            let said = run(&mut list()).await.expect("listed");
            assert!(!said.contains("is damaged"), "{ending}: {said}");
            assert_eq!(users(&client(&backups.restore(&[]).await.expect("restored"))).await, ["ann", "bob"]);
        });
    }
}

#[test]
fn the_metric_is_0_while_a_tenants_users_are_damaged() {
    let (backups, server) = start(&Program::daymark());
    runtime().block_on(async {
        for line in ["tenant create blue --allow-unprotected", "user add ann:secret --tenant blue"] {
            ask(&server, line).await.expect(line);
        }
        let port = ports::free();
        let mut command = backups.command(&["run", "--every=300ms", "--endpoints", &server.endpoint()]);
        let mut recorder = Running::start(command.arg(format!("--listen-metrics=127.0.0.1:{port}")));
        let until_green = async || {
            while !http_get(port, "/metrics").is_ok_and(|(_, text)| !text.trim_end().ends_with(" 0")) {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(Duration::from_secs(60), until_green()).await.expect("a first backup");
        files_of_tenants(&backups, ".users").iter().for_each(|file| damage(file));
        recorder.says("the newest state cannot be restored: tenant blue", 1).await;
        timeout(Duration::from_secs(60), until_green()).await.expect("the users are saved again");
    });
}

#[test]
fn one_loss_does_not_hide_that_of_another_tenant() {
    let (backups, server) = start(&Program::daymark());
    runtime().block_on(async {
        for name in ["blue", "red"] {
            ask(&server, &format!("tenant create {name} --allow-unprotected")).await.expect("created");
        }
        backups.once(&server, &[]).await;
        let places = fs::read_dir(Path::new(&backups.place).join("tenants")).expect("a directory");
        let mut places = Vec::from_iter(places.map(|entry| entry.expect("an entry").path()));
        places.sort();
        // Nothing can be saved for blue, so every check fails.
        fs::remove_dir_all(&places[0]).expect("removed");
        fs::write(&places[0], b"").expect("written");
        let mut recorder =
            Running::start(&mut backups.command(&["run", "--every=2s", "--endpoints", &server.endpoint()]));
        client(&server).in_tenant("red").expect("a name").kv().put("a", "1").await.expect("put");
        let is_saved = || {
            fs::read_dir(&places[1])
                .expect("a directory")
                .flatten()
                .any(|file| file.file_name().to_string_lossy().ends_with("-2.changes"))
        };
        while !is_saved() {
            assert!(!recorder.has_ended(), "{}", recorder.said());
            sleep(Duration::from_millis(50)).await;
        }
        fs::remove_dir_all(&places[1]).expect("removed");
        // Unprompted, a tenant lists its files after 60 intervals.
        let replaced = recorder.says("tenant red: saved the full backup", 1);
        timeout(Duration::from_secs(90), replaced).await.expect("its loss is noticed");
    });
}

#[test]
fn routine_full_backups_do_not_hold_up_a_first_one() {
    let (backups, server) = start(&Program::daymark());
    runtime().block_on(async {
        for number in 0..30 {
            ask(&server, &format!("tenant create t{number} --allow-unprotected")).await.expect("created");
        }
        let flags = ["run", "--every=20ms", "--full-every=1ms", "--endpoints", &server.endpoint()];
        Running::start(&mut backups.command(&flags)).says("tenant t29: saved the full backup", 1).await;
    });
}

#[test]
fn endpoints_without_a_target_create_no_directory() {
    let (backups, server) = start(&Program::daymark());
    runtime().block_on(async {
        backups.once(&server, &[]).await;
        let mut restore = backups.command(&["restore", "--endpoints", &server.endpoint()]);
        let refused = run(restore.current_dir(backups.dir.path())).await.expect_err("refused");
        assert!(refused.contains("give --into-tenant"), "{refused}");
        let mut restore = backups.command(&["restore"]);
        restore.env("ETCDCTL_ENDPOINTS", server.endpoint());
        run(restore.current_dir(backups.dir.path())).await.expect("a variable asks for nothing");
    });
}
