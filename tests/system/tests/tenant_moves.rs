//! Both clusters record a move: what is repeated, stopped or taken back never leaves two writers.

use std::time::Duration;

use daymark_api::etcdserverpb as pb;
use daymark_client::tenant::{Fence, FenceAction, FenceRequest};
use daymark_tests::caller::{get, put};
use daymark_tests::command::Running;
use daymark_tests::etcd;
use daymark_tests::process::Program;
use daymark_tests::wire::runtime;
use serde_json::json;

use crate::restore::running::revision;
use crate::tenant_host::Host;

/// Two clusters. The first has the open tenant blue, with one key.
async fn hosts() -> (Host, Host) {
    let (old, new) = (Host::start(&Program::daymark(), "old").await, Host::start(&Program::daymark(), "new").await);
    old.run("tenant create blue --open --client-name blue-apiserver").await;
    old.run("put k first --tenant blue").await;
    (old, new)
}

fn moving(to: &Host, flags: &str) -> String {
    format!("tenant move blue {} {flags}", to.as_target()).trim_end().to_owned()
}

async fn takes_writes(host: &Host) -> bool {
    host.anybody.tenant("blue").call(put("probe", "")).await.is_ok()
}

#[test]
fn a_copy_serves_nobody_until_the_switch() {
    runtime().block_on(async {
        let (old, new) = hosts().await;
        let mut command = Running::start(&mut old.command(&moving(&new, "")));
        command.says("ready: type switch", 1).await;
        assert!(new.run("tenant list").await.contains("arriving"));
        new.anybody.tenant("blue").refused(get("k")).await;
        assert!(takes_writes(&old).await && !takes_writes(&new).await);

        old.run("tenant update blue --remove-client-name blue-apiserver --client-name next --max-leases 7").await;
        command.type_line("switch");
        assert!(command.end().await.success(), "{}", command.said());
        let settings = &new.json("tenant show blue").await["settings"];
        assert_eq!([&settings["client_names"], &settings["max_leases"]], [&json!(["next"]), &json!(7)]);
        assert!(takes_writes(&new).await && !takes_writes(&old).await);
    });
}

#[test]
fn no_client_lifts_the_fence_and_a_repetition_is_harmless() {
    runtime().block_on(async {
        let (old, new) = hosts().await;
        old.run(&moving(&new, "--switch")).await;
        let left = old.anybody.tenant("blue");
        for member_id in [0, u64::from_be_bytes(*b"migrated")] {
            let _ = left.call(pb::AlarmRequest { action: 2, member_id, alarm: pb::AlarmType::Corrupt as i32 }).await;
        }
        left.refused(FenceRequest { action: FenceAction::TakeBack.into(), ..Default::default() }).await;
        left.refused(get("k")).await;
        assert!(takes_writes(&new).await && !takes_writes(&old).await);

        let last = revision(&new.tenant("blue")).await;
        for flags in ["--switch", "--switch --resume"] {
            assert!(!old.run(&moving(&new, flags)).await.contains("delete blue --unfinished"));
        }
        old.refuses(&moving(&new, "--take-back"), "has taken writes").await;
        assert_eq!(revision(&new.tenant("blue")).await, last);
        assert!(takes_writes(&new).await && !takes_writes(&old).await);
    });
}

#[test]
fn root_takes_a_move_back_and_moves_a_tenant_home() {
    runtime().block_on(async {
        let (old, new) = hosts().await;
        old.run(&moving(&new, "--switch")).await;
        old.run(&moving(&new, "--take-back")).await;
        assert!(takes_writes(&old).await && !takes_writes(&new).await);

        old.run(&moving(&new, "--switch")).await;
        let written = new.anybody.tenant("blue").put("k", "second").await;
        new.run(&moving(&old, "--switch")).await;
        assert_eq!(old.anybody.tenant("blue").put("other", "").await, written + 1);
        assert_eq!(old.run("get k --tenant blue").await, "k\nsecond\n");
        assert!(!takes_writes(&new).await);
    });
}

#[test]
fn only_its_first_cluster_reports_the_term_of_a_tenant() {
    runtime().block_on(async {
        let (old, new) = hosts().await;
        let headers = async |host: &Host| {
            let blue = host.anybody.tenant("blue");
            let watched = blue.watch(1).await.message().await.header.expect("a header");
            [blue.header().await, watched].map(|header| (header.cluster_id, header.raft_term))
        };
        let [(id, term), _] = headers(&old).await;
        assert!(term > 0);
        old.run(&moving(&new, "--switch")).await;
        assert_eq!(headers(&new).await, [(id, 0); 2]);
        old.run(&moving(&new, "--take-back")).await;
        assert_eq!(headers(&old).await, [(id, term); 2]);
    });
}

#[test]
fn a_take_back_yields_to_a_move_in_the_opposite_direction() {
    runtime().block_on(async {
        let (old, new) = hosts().await;
        old.run(&moving(&new, "--switch")).await;
        // The first step of that move.
        let claim = daymark_client::tenant::CreateTenantRequest {
            name: "blue".into(),
            fill: true,
            replace: true,
            ..Default::default()
        };
        old.root_caller.ok(claim).await;
        old.refuses(&moving(&new, "--take-back"), "has begun to replace").await;
        new.run(&moving(&old, "--switch")).await;
        assert!(takes_writes(&old).await && !takes_writes(&new).await);
        assert_eq!(old.json("tenant list").await["tenants"].as_array().map(Vec::len), Some(1));
    });
}

/// Each copy brings the whole history, but a watcher of the deleted tenant must not resume in it.
#[test]
fn a_repeated_move_shows_no_revision_of_an_earlier_tenant() {
    runtime().block_on(async {
        let (old, new) = hosts().await;
        new.run("tenant create blue --open").await;
        let seen = new.anybody.tenant("blue").put("k", "of another tenant").await;
        new.run("tenant delete blue").await;
        for _ in 0..10 {
            old.anybody.tenant("blue").put("other", "").await;
        }
        for flags in ["--switch", "--take-back", "--switch"] {
            old.run(&moving(&new, flags)).await;
        }
        assert_eq!(revision(&new.tenant("blue")).await, 12);
        new.anybody.tenant("blue").refused(pb::RangeRequest { revision: seen + 1, ..get("k") }).await;
        new.anybody.tenant("blue").ok(pb::RangeRequest { revision: seen + 2, ..get("k") }).await;
    });
}

#[test]
fn a_take_back_outlasts_the_freeze_of_a_killed_one() {
    runtime().block_on(async {
        let (old, new) = hosts().await;
        old.run(&moving(&new, "--switch")).await;
        let id = new.json("tenant show blue").await["id"].as_u64().expect("an id");
        let fence = Fence { attempt: 5, destination_epoch: 9, hold_millis: 2000, ..Default::default() };
        let freeze = FenceRequest { id, action: FenceAction::Freeze.into(), fence: Some(fence), ..Default::default() };
        new.root_caller.ok(freeze).await;
        old.run(&moving(&new, "--take-back")).await;
        assert!(takes_writes(&old).await && !takes_writes(&new).await);
    });
}

#[test]
fn a_store_that_is_taken_back_blindly_skips_revisions() {
    runtime().block_on(async {
        let (old, mut new) = hosts().await;
        old.run(&moving(&new, "--switch")).await;
        let seen = new.anybody.tenant("blue").put("k", "second").await;
        new.server.kill();
        old.run(&moving(&new, "--take-back --new-is-lost")).await;
        assert!(old.anybody.tenant("blue").put("k", "third").await > seen + 1_000_000);
    });
}

#[test]
fn a_freeze_ends_by_itself_and_is_then_not_handed_over() {
    runtime().block_on(async {
        let host = Host::start(&Program::daymark(), "pw").await;
        let id = host.root_caller.create_tenant("blue", Default::default()).await.id;
        let fence = Fence { attempt: 5, destination_epoch: 9, hold_millis: 100, revision: 1, ..Default::default() };
        let step = |action: FenceAction| FenceRequest {
            id,
            action: action.into(),
            fence: Some(fence.clone()),
            ..Default::default()
        };
        host.root_caller.ok(step(FenceAction::Freeze)).await;
        let thawed = async {
            while host.root_caller.ok(step(FenceAction::Read)).await.tenant.is_some_and(|it| it.fence.is_some()) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(daymark_tests::wait::WAIT_MAX, thawed).await.expect("the leader ends it");
        host.root_caller.refused(step(FenceAction::HandOver)).await;
        assert_eq!(host.root_caller.tenant("blue").put("k", "").await, 2);
    });
}

#[test]
fn a_quiet_watcher_learns_the_revision_of_the_switch() {
    runtime().block_on(async {
        let (old, new) = hosts().await;
        let create = pb::WatchCreateRequest { key: "quiet".into(), progress_notify: true, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
        let mut watcher = old.anybody.tenant("blue").stream(request).await.expect("a stream");
        let mut told = watcher.message().await.header.expect("a header").revision;
        let last = old.anybody.tenant("blue").put("busy", "").await;
        old.run(&moving(&new, "--switch")).await;
        while told < last {
            told = watcher.message().await.header.expect("a header").revision;
        }
        assert_eq!(watcher.end().await.code, tonic::Code::Unavailable as u16);
    });
}

#[test]
fn a_move_refuses_a_client_name_that_leads_elsewhere() {
    runtime().block_on(async {
        let (old, new) = hosts().await;
        new.run("tenant create red --client-name blue-apiserver").await;
        old.refuses(&moving(&new, "--switch"), "red").await;
        assert_eq!(new.names().await, ["red"]);
        assert!(takes_writes(&old).await);
        assert!(new.run("tenant create green --client-name blue-apiserver").await.contains("red"));
    });
}

#[test]
fn the_switch_leaves_a_stranger_with_its_name_alone() {
    runtime().block_on(async {
        let (old, new) = hosts().await;
        let mut command = Running::start(&mut old.command(&moving(&new, "")));
        command.says("ready: type switch", 1).await;
        new.run("tenant delete blue --unfinished").await;
        new.run("tenant create blue --client-name stranger").await;
        if !command.has_ended() {
            command.type_line("switch");
        }
        assert!(!command.end().await.success(), "{}", command.said());
        assert_eq!(new.json("tenant show blue").await["settings"]["client_names"], json!(["stranger"]));
        assert!(takes_writes(&old).await && !takes_writes(&new).await);
    });
}

#[test]
fn no_switch_leads_into_a_quota_that_is_too_small() {
    runtime().block_on(async {
        let (old, new) = hosts().await;
        old.anybody.tenant("blue").put("large", &"v".repeat(200_000)).await;
        old.refuses(&moving(&new, "--switch --quota-bytes 100000"), "a higher --quota-bytes").await;
        assert!(takes_writes(&old).await);
        old.run(&moving(&new, "--switch --quota-bytes 1000000")).await;
        assert!(takes_writes(&new).await);
    });
}

#[test]
fn a_move_from_etcd_is_rehearsed_and_made_again() {
    let Some(oracle) = etcd::oracle_or_skip("a_move_from_etcd_is_rehearsed_and_made_again") else { return };
    runtime().block_on(async {
        let (old, (other, new)) = (Host::start(&oracle, "old").await, hosts().await);
        other.run(&moving(&new, "--switch --to-tenant red")).await;
        old.root_caller.put("k", "first").await;
        old.run(&moving(&new, "--from-cluster --switch --open")).await;
        old.refuses(&moving(&new, "--from-cluster --take-back --to-tenant red"), "is not the copy").await;
        old.run(&moving(&new, "--from-cluster --take-back")).await;
        let last = old.root_caller.put("k", "second").await;
        old.run(&moving(&new, "--from-cluster --switch --open")).await;
        assert_eq!(new.root_caller.tenant("blue").put("k", "third").await, last + 1);
    });
}

#[test]
fn a_copy_that_the_operator_has_restored_is_known_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("blue.db").display().to_string();
    runtime().block_on(async {
        let (old, new) = hosts().await;
        let migrate = format!("migrate --tenant blue --to-tenant blue {}", new.as_target());
        let mut command = Running::start(&mut old.command(&format!("{migrate} --snapshot {file} --switch")));
        command.says("Waiting for the new cluster", 1).await;
        new.run(&format!("tenant restore blue {file} --open")).await;
        assert!(command.end().await.success(), "{}", command.said());
        assert!(old.run(&format!("{migrate} --switch")).await.contains("the move is complete"));
        old.run(&format!("{migrate} --take-back")).await;
        assert!(takes_writes(&old).await && !takes_writes(&new).await);
    });
}

#[test]
fn a_take_back_reverts_no_change_of_access_or_settings() {
    runtime().block_on(async {
        let (old, new) = hosts().await;
        old.run("user add alice:leaked --tenant blue").await;
        let line = |flag: &str| moving(&new, &format!("--max-leases 7 {flag}"));
        old.run(&line("--switch")).await;
        for (change, revert, aspect) in [
            ("--remove-client-name blue-apiserver", "--client-name blue-apiserver", "other client names"),
            ("--max-leases 8", "--max-leases 7", "other settings"),
        ] {
            new.run(&format!("tenant update blue {change}")).await;
            old.refuses(&line("--take-back"), aspect).await;
            new.run(&format!("tenant update blue {revert}")).await;
        }
        new.root_caller.tenant("blue").ok(pb::LeaseGrantRequest { id: 9, ttl: 600 }).await;
        new.run("bookmark create reader k --tenant blue").await;
        old.refuses(&line("--take-back"), "other leases, bookmarks").await;
        new.run("lease revoke 9 --tenant blue").await;
        new.run("bookmark delete reader --tenant blue").await;
        old.refuses(&line("--take-back --then true"), "nothing was changed").await;
        assert!(!takes_writes(&old).await);
        old.run(&line("--take-back")).await;

        old.run(&line("--switch")).await;
        new.tenant("blue").auth().user_change_password("alice", "secret").await.expect("changed");
        old.refuses(&line("--take-back"), "other users").await;
        assert!(takes_writes(&new).await && !takes_writes(&old).await);
    });
}

#[test]
fn a_whole_cluster_is_taken_back_unless_users_have_changed() {
    let oracle = etcd::oracle_or_skip("a_whole_cluster_is_taken_back_unless_users_have_changed");
    for program in oracle.into_iter().chain([Program::daymark()]) {
        runtime().block_on(async {
            let old = Host::start(&program, "old").await;
            let new = Host::start(&Program::daymark(), "new").await;
            old.run(&moving(&new, "--from-cluster --switch")).await;
            new.run("role add later --tenant blue").await;
            old.refuses(&moving(&new, "--from-cluster --take-back"), "other users").await;
            new.run("role delete later --tenant blue").await;
            old.run(&moving(&new, "--from-cluster --take-back")).await;
            old.run("put k again").await;
        });
    }
}
