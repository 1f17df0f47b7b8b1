//! A host's daily work: tenants from a file, defaults, protection, what status tells, and generated lives of a host.

use daymark_api::etcdserverpb as pb;
use daymark_tests::caller::put;
use daymark_tests::process::Program;
use daymark_tests::wire::runtime;
use futures_util::future::join_all;
use serde_json::json;

use crate::restore::running::{revision, run};
use crate::tenant_host::Host;

#[test]
fn a_file_describes_the_tenants() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let apply = |text: &str, flags: &str| {
        std::fs::write(file.path(), text).expect("written");
        format!("tenant apply -f {} {flags}", file.path().display()).trim_end().to_owned()
    };
    runtime().block_on(async {
        let host = Host::start(&Program::daymark(), "pw").await;
        let first = "defaults: {max_leases: 9}\ntenants:\n  blue: {client_names: [api], protected: true}\n  red:\n";
        assert!(host.run(&apply(first, "--dry-run")).await.contains("create blue; access: CN=api; max_leases 9"));
        assert_eq!(host.names().await, [""; 0]);
        host.run(&apply(first, "")).await;
        assert!(host.run(&apply(first, "")).await.contains("nothing to change"));
        host.run("tenant create later").await;
        assert_eq!(host.json("tenant show later").await["settings"]["max_leases"], json!(9));

        host.refuses(&apply("tenants:\n  red: {quota: 1}\n", "--prune"), "line 2").await;
        host.refuses(&apply("tenants:\n", "--prune"), "would delete all").await;
        let mistaken = "tenants:\n  blue: {client_names: [next]}\n  new: {client_names: [root]}\n";
        for flags in ["--dry-run", "--prune"] {
            host.refuses(&apply(mistaken, flags), "nothing was changed").await;
        }
        assert_eq!(host.json("tenant show blue").await["settings"]["client_names"], json!(["api"]));
        let handed_over = "tenants:\n  red: {client_names: [api]}\n  blue: {protected: true}\n";
        assert!(!host.run(&apply(handed_over, "")).await.contains("warning"));
        host.root_caller.tenant("red").put("key", "value").await;
        assert!(host.run(&apply("tenants:\n  red: {quota_bytes: 1}\n", "--dry-run")).await.contains("refuses writes"));
        let twice = "tenants:\n  a: {client_names: [same]}\n  b: {client_names: [same]}\n";
        assert!(host.run(&apply(twice, "--dry-run")).await.contains("only one of them"));
        host.run(&apply("tenants:\n  red: {weight: 2}\n", "")).await;
        assert_eq!(host.names().await, ["blue", "later", "red"]);
        host.run(&apply("tenants:\n  red: {weight: 2}\n", "--prune")).await;
        assert_eq!(host.names().await, ["blue", "red"]);
        assert_eq!(host.json("tenant show red").await["settings"]["weight"], json!(2));

        host.run("tenant defaults --keep-seconds 300").await;
        host.run("tenant suspend red").await;
        assert_eq!(host.json("tenant show red").await["settings"]["keep_seconds"], json!(0));
        host.run("tenant update red --keep-seconds default").await;
        assert_eq!(host.json("tenant show red").await["settings"]["keep_seconds"], json!(300));

        host.refuses("tenant delete blue", "protected").await;
        host.run("tenant update blue --protected=false").await;
        host.run("tenant delete blue").await;
    });
}

#[test]
fn a_name_never_uses_a_revision_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("blue.db").display().to_string();
    runtime().block_on(async {
        let host = Host::start(&Program::daymark(), "pw").await;
        host.run("tenant create blue").await;
        host.run(&format!("tenant save blue {file}")).await;
        let mut last = 0;
        for lines in [
            vec![],
            vec![format!("tenant restore blue {file} --replace --bump-revision 1000")],
            vec![format!("tenant restore blue {file} --replace --bump-revision 1000")],
            vec![format!("tenant restore blue {file} --replace")],
            vec!["tenant delete blue".into(), "tenant create blue".into()],
            vec!["tenant delete blue".into(), format!("tenant restore blue {file}")],
            vec!["tenant rename blue red".into(), "tenant create young".into(), "tenant rename young blue".into()],
            vec!["tenant delete blue".into(), "tenant branch red blue".into()],
        ] {
            for line in &lines {
                host.run(line).await;
            }
            assert!(revision(&host.tenant("blue")).await > last, "{lines:?}");
            for _ in 0..3 {
                last = host.root_caller.tenant("blue").put("k", "").await;
            }
        }
    });
}

#[test]
fn calls_under_way_at_a_rename_stay_below_the_next_tenant() {
    runtime().block_on(async {
        let host = Host::start(&Program::daymark(), "pw").await;
        for round in 0..10 {
            let name = format!("old{round}");
            let inside = host.create(&name, Default::default()).await;
            let write = async |_| {
                let mut last = 0;
                while let Ok(answer) = inside.call(put("k", "")).await {
                    last = answer.header.expect("a header").revision;
                }
                last
            };
            let (tenants, new_name) = (host.root.tenants(), format!("new{round}"));
            let (seen, renamed) = tokio::join!(join_all((0..50).map(write)), tenants.rename(&name, &new_name));
            renamed.expect("renamed");
            let first = host.create(&name, Default::default()).await.header().await.revision;
            assert!(seen.iter().all(|seen| seen + 1 < first), "{seen:?}, and then {first}");
        }
    });
}

#[test]
fn status_tells_what_is_wrong_inside_a_tenant() {
    runtime().block_on(async {
        let host = Host::start(&Program::daymark(), "pw").await;
        host.run("tenant create blue --quota-bytes 10000000").await;
        host.run("bookmark create scheduler k --max-lag-revisions 1 --tenant blue").await;
        let blue = host.root_caller.tenant("blue");
        for _ in 0..3 {
            blue.put("k", "").await;
        }
        let member_id = blue.header().await.member_id;
        blue.ok(pb::AlarmRequest { action: 1, member_id, alarm: pb::AlarmType::Corrupt as i32 }).await;
        let said = run(&mut host.command("status -w json")).await.unwrap_or_else(|said| said);
        assert!(said.contains("tenant-corrupt") && said.contains("bookmark-lost"), "{said}");
    });
}
