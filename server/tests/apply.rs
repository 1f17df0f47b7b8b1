//! `tenant apply` while somebody else changes the tenants.

use daymark_admin::tenants::apply::{self, Described, DescribedTenant, Options};
use daymark_admin::{ErrorKind, Progress, Result};
use daymark_client::tenant::TenantSettings;
use daymark_tests::cluster::Cluster;

#[tokio::test]
async fn a_step_fails_if_what_it_was_planned_from_has_changed() -> Result<()> {
    let cluster = Cluster::builder(1).in_memory().command_flags(&["--command-timeout=4m"]).start();
    let root = cluster.client();
    let tenant = |line: &str| cluster.ask(0, &format!("tenant {line}")).expect(0, &[]);
    tenant("create blue --allow-unprotected");
    tenant("create red");
    let progress = Progress::default();
    let mut options = Options::default();
    options.prune = true;
    let changes: [&[&str]; 4] =
        [&["delete blue", "create blue"], &["suspend blue"], &["update red --open"], &["defaults --max-leases 77"]];
    for (max_leases, lines) in (1..).zip(changes) {
        let settings = TenantSettings { max_leases, ..Default::default() };
        let blue = DescribedTenant { name: "blue".into(), settings: settings.clone(), says_suspended: false };
        let described = Described { defaults: Some(settings), tenants: vec![blue] };
        let plan = apply::plan(&root, &described, options, &progress).await?;
        lines.iter().for_each(|line| _ = tenant(line));
        let result = plan.execute(&root, &progress).await;
        assert_eq!(result.map_err(|error| error.kind()), Err(ErrorKind::Conflict), "{lines:?}");
    }
    assert_eq!(tenant("show blue -w json").json()["settings"]["suspended"], true);
    assert_eq!(tenant("defaults -w json").json()["max_leases"], 77);
    tenant("show red");
    Ok(())
}
