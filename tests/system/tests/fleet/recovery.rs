//! Restored cells and directories, commands that meet, and the remedies of `daymark fleet status`. None of them may
//! cost data that a healthy cell has.

use std::path::Path;
use std::process::Command;

use daymark_api::etcdserverpb as pb;
use daymark_tests::caller::{Caller, get, put};
use daymark_tests::command::{Run, Running, daymark};
use daymark_tests::process::{Program, Server};
use rustix::process::Signal;

use super::{Fleet, revision_of};

const POD: &str = "/registry/pods/a";

/// Stops `server`, lets the directory `to` be a copy of `from`, and starts it again.
fn copy(server: &mut Server, from: &Path, to: &Path) {
    server.kill();
    std::fs::remove_dir_all(to).expect("removed");
    assert!(Command::new("cp").arg("-a").args([from, to]).status().expect("cp runs").success());
    server.restart();
}

/// Returns what takes `server` back to this moment.
fn remember(server: &mut Server) -> impl FnOnce(&mut Server) + use<> {
    let (kept, data) = (tempfile::tempdir().expect("a directory"), server.data_dir().to_owned());
    copy(server, &data, kept.path());
    move |server| copy(server, kept.path(), &data)
}

#[tokio::test]
async fn a_restored_directory_follows_the_cells() {
    let mut fleet = Fleet::start(2).await;
    fleet.run("tenant create blue old --fleet --cell c0").await;
    fleet.run("tenant update old --fleet --client-name client").await;
    let restore = remember(&mut fleet.directory);
    let proxy = fleet.proxy().await;
    let blue = proxy.tenant("blue").await;
    fleet.run("fleet move blue --to c1").await;
    blue.put("a", "moved").await;
    restore(&mut fleet.directory);
    // The proxy has the old routes once it knows this tenant.
    fleet.run("tenant create later --fleet").await;
    while !daymark_tests::process::http_get(proxy.port, "/metrics").expect("metrics").1.contains("proxy_tenants 3") {}
    assert_eq!(blue.value("a").await.as_deref(), Some("moved"));

    let status = fleet.json("fleet status").await.to_string();
    assert!(status.contains("add-cell c1") && !status.contains("delete") && !status.contains("restore"), "{status}");
    fleet.run("fleet add-cell c1").await;
    fleet.run("tenant rename old new --cell c0").await;
    fleet.run("fleet add-cell c0").await;
    fleet.run("fleet status").await;
    assert_eq!(fleet.proxy().await.tenant("blue").await.value("a").await.as_deref(), Some("moved"));
}

#[tokio::test]
async fn a_restored_cell_serves_nothing_that_has_left_it() {
    let mut fleet = Fleet::start(2).await;
    fleet.run("tenant create big gone --fleet --cell c0").await;
    fleet.run(&format!("put {POD} old --fleet --tenant big")).await;
    let restore = remember(&mut fleet.cells[0]);
    fleet.run("fleet split big pods --to c1").await;
    fleet.run("fleet move gone --to c1").await;
    fleet.refuses("undo /registry/ --prefix --since-revision 2 --fleet --tenant big", "use --tenant big.pods").await;
    restore(&mut fleet.cells[0]);
    fleet.run("tenant create stays --cell c0 --allow-unprotected").await;
    fleet.run("fleet add-cell c0").await;
    fleet.run("tenant show stays --fleet").await;
    fleet.refuses("fleet status", "from before the split of big.pods").await;
    fleet.refuses("fleet status", "tenant delete gone --cell c0").await;
    fleet.refuses("tenant delete gone --cell c0 --fleet", "leave out --fleet").await;
}

#[tokio::test]
async fn a_restore_takes_the_newest_state_of_what_is_lost() {
    let (mut fleet, place) = (Fleet::start(3).await, tempfile::tempdir().expect("a directory"));
    let place = place.path().display();
    fleet.run("tenant create big --fleet --cell c0").await;
    let proxy = fleet.proxy().await;
    let big = proxy.tenant("big").await;
    for (cell, value, next) in [("c0", "first", "c1"), ("c1", "second", "c0")] {
        big.put("a", value).await;
        fleet.run(&format!("backup run --cell {cell} --once --to {place}/{cell}")).await;
        // The directory counts in seconds.
        tokio::time::sleep(std::time::Duration::from_millis(1100)).await;
        fleet.run(&format!("fleet move big --to {next}")).await;
    }
    big.put(POD, "in no backup").await;
    fleet.run("fleet split big pods --to c2").await;
    fleet.cells[0].kill();
    fleet.run("fleet remove-cell c0 --lost").await;
    let status = fleet.json("fleet status").await.to_string();
    let remedy = status.split("`daymark ").find(|it| it.starts_with("backup")).and_then(|it| it.split('`').next());
    fleet.run(&remedy.expect("a remedy").replace("PLACE", &format!("{place}/{{cell}}"))).await;
    assert_eq!(big.value("a").await.as_deref(), Some("second"));
    assert_eq!(big.value(POD).await.as_deref(), Some("in no backup"));
}

#[tokio::test]
async fn a_lost_tenant_gives_later_client_names_no_earlier_rights() {
    let (mut fleet, place) = (Fleet::start(2).await, tempfile::tempdir().expect("a directory"));
    let place = place.path().display();
    for name in ["plain", "guarded", "file"] {
        fleet.run(&format!("tenant create {name} --fleet --cell c0 --client-name {name}-old")).await;
    }
    for user in ["root", "guarded-new"] {
        for line in [format!("user add {user}:secret"), format!("user grant-role {user} root")] {
            fleet.run(&format!("{line} --cell c0 --tenant guarded")).await;
        }
    }
    fleet.run("auth enable --cell c0 --tenant guarded").await;
    // Only root of the cell enters a tenant that has users.
    for line in ["user add root:host", "user grant-role root root", "auth enable"] {
        fleet.run(&format!("{line} --cell c0")).await;
    }
    let as_root = format!("--endpoints {} --user root:host", fleet.cells[0].endpoint());
    for line in [format!("backup run --once --to {place}/c0 {as_root}"), format!("auth disable {as_root}")] {
        daymark(&Vec::from_iter(line.split(' '))).run().expect(0, &[]);
    }
    fleet.run(&format!("tenant save file {place}/file.db --fleet")).await;
    for name in ["plain", "guarded"] {
        fleet.run(&format!("tenant update {name} --fleet --client-name {name}-new --client-name {name}-other")).await;
    }
    fleet.cells[0].kill();
    fleet.run("fleet remove-cell c0 --lost").await;
    for (name, kept) in [("plain", &["plain-old"][..]), ("guarded", &["guarded-old", "guarded-other"])] {
        let restore = format!("backup restore --fleet --from {place}/{{cell}} --tenant {name} --into-tenant {name}");
        let said = fleet.run(&restore).await;
        let shown = fleet.json(&format!("tenant show {name} --fleet")).await.to_string();
        for client in ["old", "new", "other"].map(|ending| format!("{name}-{ending}")) {
            assert_eq!(shown.contains(&client), kept.contains(&client.as_str()), "{client}: {shown}");
        }
        let remedy = said.split('`').find_map(|text| text.strip_prefix("daymark ")).expect("a remedy");
        fleet.run(remedy).await;
    }
    let said = fleet.run(&format!("tenant restore file {place}/file.db --fleet")).await;
    assert!(said.contains("keeps its current client names") && said.contains("file-old"), "{said}");
    fleet.run("fleet status").await;
}

#[tokio::test]
async fn a_move_that_was_taken_back_never_switches() {
    let fleet = Fleet::start(2).await;
    fleet.run("tenant create blue --fleet --cell c0").await;
    let (proxy, directory) = (fleet.proxy().await, Caller::connect(&fleet.directory.endpoint()).await);
    let blue = proxy.tenant("blue").await;
    // So the snapshot takes a while, and the copy does not exist yet.
    for key in 0..30 {
        blue.put(&key.to_string(), &"x".repeat(900_000)).await;
    }
    let mut mover = Running::start(&mut fleet.command("fleet move blue --to c1"));
    while !directory.value("/daymark/fleet/tenants/blue").await.expect("a record").contains("next") {}
    tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    mover.signal(Signal::STOP);
    let is_taken_back = fleet.run("fleet settle blue").await.contains("taken back");
    mover.signal(Signal::CONT);
    assert_eq!(mover.end().await.success(), !is_taken_back, "{}", mover.said());
    assert_eq!(fleet.tenants_in("c0").await.len(), usize::from(is_taken_back));
    assert_eq!(fleet.tenants_in("c1").await.len(), usize::from(!is_taken_back));
    fleet.run("fleet status").await;
}

#[tokio::test]
async fn a_move_keeps_revisions_where_its_name_was_before() {
    let fleet = Fleet::start(2).await;
    fleet.run("tenant create blue --cell c1 --allow-unprotected").await;
    fleet.run("put a 1 --cell c1 --tenant blue").await;
    fleet.run("tenant delete blue --cell c1").await;
    fleet.run("tenant create blue --fleet --cell c0").await;
    let proxy = fleet.proxy().await;
    let blue = proxy.tenant("blue").await;
    let revision = blue.put("a", "2").await;
    fleet.run("fleet move blue --to c1").await;
    assert_eq!(revision_of(blue.ok(pb::RangeRequest { revision, ..get("a") }).await.header), revision);
}

#[tokio::test]
async fn steps_that_would_cut_clients_off_are_refused() {
    let (fleet, plain) = (Fleet::start(2).await, Server::start(&Program::daymark(), &[]));
    let add = format!("fleet add-cell plain --at {} --allow-unprotected", plain.endpoint());
    fleet.refuses(&add, "start it with --daymark-proxy-names").await;
    fleet.run("tenant create big --fleet --cell c0").await;
    let proxy = fleet.proxy().await;
    let big = proxy.tenant("big").await;
    big.ok(pb::LeaseGrantRequest { id: 1, ttl: 600 }).await;
    for key in [POD, "service"] {
        big.ok(pb::PutRequest { lease: 1, ..put(key, "") }).await;
    }
    fleet.refuses("fleet split big pods --to c1", "\"service\" has a lease").await;
}

#[tokio::test]
async fn no_revision_of_a_lost_cell_is_used_again() {
    let mut fleet = Fleet::start(4).await;
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("blue.db").display().to_string();
    fleet.run("tenant create blue --fleet --cell c0").await;
    fleet.run(&format!("tenant save blue {file} --fleet")).await;
    for lost in 0..3 {
        let seen = Caller::connect(&fleet.cells[lost].endpoint()).await.tenant("blue").put("a", "").await;
        fleet.cells[lost].kill();
        fleet.run(&format!("fleet remove-cell c{lost} --lost")).await;
        if lost < 2 {
            fleet.run(&format!("tenant restore blue {file} --fleet --cell c{}", lost + 1)).await;
        } else {
            fleet.run("tenant delete blue --fleet").await;
            fleet.run("tenant create blue --fleet").await;
        }
        assert!(Caller::connect(&fleet.cells[lost + 1].endpoint()).await.tenant("blue").header().await.revision > seen);
    }
}

#[tokio::test]
async fn a_split_tenant_stays_whole_and_reports_a_full_part() {
    let fleet = Fleet::start(3).await;
    fleet.run("tenant create big --fleet --cell c0").await;
    fleet.run("fleet split big pods --to c1 --force").await;
    let target = format!("--to {} --switch", fleet.cells[2].endpoint());
    for source in ["migrate --tenant big --cell c0", "tenant move big --cell c0", "tenant move big.pods --cell c1"] {
        fleet.refuses(&format!("{source} {target}"), "exports the whole tenant").await;
    }
    fleet.run("fleet status").await;
    let alarm = pb::AlarmRequest { action: 1, member_id: 1, alarm: pb::AlarmType::Nospace as i32 };
    Caller::connect(&fleet.cells[1].endpoint()).await.tenant("big.pods").ok(alarm).await;
    fleet.refuses("fleet status", "big.pods has reached its quota").await;
}

#[tokio::test]
async fn a_restored_cell_revives_no_joined_part_and_no_access() {
    let mut fleet = Fleet::start(2).await;
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("saved").display().to_string();
    for name in ["joined", "closed"] {
        fleet.run(&format!("tenant create {name} --fleet --cell c0 --quota-bytes 3000000")).await;
        fleet.run(&format!("fleet split {name} pods --to c1 --force")).await;
    }
    let restore = remember(&mut fleet.cells[1]);
    fleet.run("tenant update joined.pods --fleet --quota-bytes 5000000").await;
    fleet.run(&format!("tenant save joined {file} --fleet")).await;
    fleet.run(&format!("tenant restore joined {file} --fleet --replace")).await;
    assert_eq!(fleet.json("tenant show joined --cell c0").await["settings"]["quota_bytes"], 8_000_000);
    fleet.run(&format!("put {POD} new --fleet --tenant joined")).await;
    fleet.run("tenant suspend closed --fleet").await;

    restore(&mut fleet.cells[1]);
    fleet.run("fleet add-cell c1").await;
    let proxy = fleet.proxy().await;
    assert_eq!(proxy.tenant("joined").await.value(POD).await.as_deref(), Some("new"));
    assert_eq!(fleet.json("tenant show closed.pods --cell c1").await["settings"]["suspended"], true);
    fleet.refuses("fleet status", "tenant delete joined.pods --cell c1").await;
    fleet.run("tenant delete joined.pods --cell c1").await;
    fleet.run("fleet status").await;
}

#[tokio::test]
async fn a_restored_directory_follows_joins_and_splits() {
    let mut fleet = Fleet::start(2).await;
    let directory = tempfile::tempdir().expect("a directory");
    let files = directory.path().display();
    fleet.run("tenant create joined split --fleet --cell c0").await;
    fleet.run("fleet split joined pods --to c1 --force").await;
    let restore = remember(&mut fleet.directory);
    fleet.run(&format!("tenant save joined {files}/saved --fleet")).await;
    fleet.run(&format!("tenant restore joined {files}/saved --fleet --replace")).await;
    fleet.run("fleet split split pods --to c1 --force").await;
    restore(&mut fleet.directory);
    assert!(!fleet.json("fleet status").await.to_string().contains("delete"));
    for verb in ["delete", "suspend"] {
        fleet.refuses(&format!("tenant {verb} split --fleet"), "did not list").await;
    }
    fleet.run("fleet add-cell c0").await;
    fleet.run("fleet add-cell c1").await;
    fleet.run("fleet status").await;

    // Neither cell's unchanged file touches a tenant that was moved and then restored.
    fleet.run("fleet move joined --to c1").await;
    fleet.run(&format!("tenant restore joined {files}/saved --fleet --replace")).await;
    for (cell, tenants) in [("c0", "joined: , split: "), ("c1", "other: ")] {
        std::fs::write(format!("{files}/file"), format!("tenants: {{{tenants}}}")).expect("written");
        let said = fleet.run(&format!("tenant apply -f {files}/file --prune --cell {cell}")).await;
        assert!(said.contains("leave joined"), "{said}");
    }
}

#[tokio::test]
async fn parts_keep_to_their_keys_and_to_the_access_of_their_home() {
    let mut fleet = Fleet::start(2).await;
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("saved").display().to_string();
    fleet.run("tenant create big --fleet --cell c0").await;
    fleet.run(&format!("put {POD} saved --fleet --tenant big")).await;
    fleet.run("user add alice --no-password --fleet --tenant big").await;
    fleet.run(&format!("tenant save big {file} --fleet")).await;
    fleet.run("user delete alice --fleet --tenant big").await;
    fleet.run("fleet split big secrets --to c1 --force").await;
    fleet.run("fleet split big pods --to c0").await;
    fleet.run(&format!("tenant restore big.pods {file} --fleet --replace")).await;
    assert!(!fleet.run("user list --fleet --tenant big.pods").await.contains("alice"));
    fleet.refuses("put /registry/nodes/a lost --fleet --tenant big.pods", "is split").await;

    let proxy = fleet.proxy().await;
    let big = proxy.tenant("big").await;
    big.ok(pb::LeaseGrantRequest { id: 1, ttl: 600 }).await;
    big.ok(pb::PutRequest { lease: 1, ..put(POD, "leased") }).await;
    assert_eq!(big.ok(pb::LeaseTimeToLiveRequest { id: 1, keys: true }).await.keys, [POD.as_bytes()]);

    fleet.cells[1].kill();
    fleet.refuses("tenant suspend big --fleet", "big.secrets has its old settings").await;
    assert_eq!(fleet.json("tenant show big.pods --cell c0").await["settings"]["suspended"], true);
}
