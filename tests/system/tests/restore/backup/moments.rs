//! What has no revision is restored as of the same moment as the keys: users, alarms, and the settings of tenants.

use std::fs;

use daymark_api::etcdserverpb::{AlarmMember, AlarmType};
use daymark_client::{Client, Config};
use daymark_tests::command::daymark;
use daymark_tests::etcd;
use daymark_tests::process::{Program, Server};
use daymark_tests::released::V0_5_0;
use daymark_tests::wire::runtime;

use super::{Backups, change};
use crate::restore::path;
use crate::restore::running::{client, revision, run};
use crate::tenant_host::enable_auth;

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

async fn tenant_has_access_of_one_moment(program: &Program) {
    let (backups, server) = start(program);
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
    // As if the second run had been killed before it wrote the cluster's files.
    backups.files("changes")[2..].iter().for_each(|file| fs::remove_file(file).expect("removed"));
    ask(&server, &format!("{restore} --into-tenant cut")).await.expect("restored");
    let root = client(&server);
    for (name, is_late) in [("early", false), ("late", true), ("cut", false)] {
        let tenant = root.tenants().get(name).await.expect("listed").and_then(|it| it.tenant).expect("it exists");
        let inside = root.in_tenant(name).expect("a name");
        let has_key = inside.kv().get("a").await.expect("read").kvs[0].value == "2";
        let found = [tenant.settings.expect("settings").open, users(&inside).await == ["later"], has_key];
        assert_eq!(found, [is_late; 3], "{name}");
    }
}

#[test]
fn a_tenant_has_keys_users_and_settings_of_one_moment() {
    runtime().block_on(tenant_has_access_of_one_moment(&Program::daymark()));
}

#[test]
fn a_tenant_of_0_5_0_is_restored_as_of_one_moment() {
    let Some(released) = V0_5_0.program_or_skip("a_tenant_of_0_5_0_is_restored_as_of_one_moment") else { return };
    runtime().block_on(tenant_has_access_of_one_moment(&released));
}

#[test]
fn earlier_users_do_not_open_a_tenant() {
    let Some(released) = V0_5_0.program_or_skip("earlier_users_do_not_open_a_tenant") else { return };
    for (recorder, choice) in [(Program::daymark(), "--revision 3 --allow-incomplete"), (released, "--revision 2")] {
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
                let line = format!(
                    "backup run --once --user root:secret --to {} --endpoints {}",
                    backups.place,
                    server.endpoint()
                );
                run(recorder.command().args(line.split(' '))).await.expect("saved");
            }
            as_root(&format!("backup restore --from {} --tenant blue --into-tenant copy {choice}", backups.place))
                .await;
            as_root("get a --tenant copy").await;
            assert!(ask(&server, "get a --tenant copy").await.is_err(), "{choice}: an anonymous client has read it");
        });
    }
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
        backups.once(&server, &[]).await;
        let last = change(&client(&server), 0).await;
        let alarm = AlarmMember { member_id: u64::from_be_bytes(*b"migrated"), alarm: AlarmType::Corrupt.into() };
        client(&server).maintenance().alarm_activate(alarm).await.expect("raised");
        let file = Backups { place: path(&backups.dir.path().join("old.db")).to_owned(), ..Backups::in_directory() };
        for said in [
            ask(&server, &format!("backup run --once --to {}", backups.place)).await.err(),
            ask(&server, &format!("snapshot save {}", file.place)).await.err(),
            file.restore(&[]).await.err(),
        ] {
            assert!(said.as_ref().is_some_and(|said| said.contains("was handed over")), "{said:?}");
        }
        let restored = backups.restore(&["--keep-revision"]).await.expect("restored");
        assert_eq!(revision(&client(&restored)).await, last, "the changes before the cutover are saved");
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
