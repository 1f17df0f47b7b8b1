//! The library `daymark-admin`, as another program uses it.

#[path = "../admin/examples/move_tenant.rs"]
mod example;

use std::time::Duration;

use daymark_admin::fleet::Fleet;
use daymark_admin::fleet::cells::NewCell;
use daymark_admin::fleet::rebalance::Pace;
use daymark_admin::fleet::tenants::Wish;
use daymark_admin::transfer::Outcome;
use daymark_admin::{Access, ErrorKind, Progress, Result};
use daymark_client::Config;
use daymark_tests::cluster::Cluster;

fn start() -> Cluster {
    let flags = ["--election-timeout=10000", "--heartbeat-interval=500", "--daymark-proxy-names=*"];
    Cluster::builder(1).in_memory().flags(&flags).command_flags(&["--command-timeout=4m"]).start()
}

#[tokio::test]
async fn the_example_cancels_and_resumes_a_move() -> Result<()> {
    let [old, new] = [start(), start()];
    for (cluster, name) in [(&old, "blue"), (&old, "red"), (&new, "red")] {
        cluster.ask(0, &format!("tenant create {name} --allow-unprotected")).expect(0, &[]);
    }
    old.ask(0, "put a kept --tenant blue").expect(0, &[]);
    assert_eq!(example::move_tenant("red", &old.endpoint(0), &new.endpoint(0)).await?, None);
    assert_eq!(example::move_tenant("blue", &old.endpoint(0), &new.endpoint(0)).await?, Some(2));
    new.ask(0, "get a --tenant blue").expect(0, &["kept"]);
    let copy = Access::new(Config::new([new.endpoint(0)])).client()?.tenants().get("blue").await?;
    assert_eq!(copy.and_then(|listed| listed.tenant).map(|tenant| tenant.id), Some(2), "it was copied only once");
    Ok(())
}

#[tokio::test]
async fn a_spawned_task_operates_a_fleet() -> Result<()> {
    let clusters = [start(), start(), start()];
    let [directory, first, second] = clusters.each_ref().map(|cluster| cluster.endpoint(0));
    let operator = tokio::spawn(async move {
        let fleet = Fleet::new(&Access::new(Config::new([directory])), Duration::from_secs(60), Progress::default())?;
        for (name, endpoint) in [("c0", first), ("c1", second)] {
            fleet.add_cell(name, NewCell { endpoints: vec![endpoint], pool: None, allow_unprotected: true }).await?;
        }
        fleet.create(&["big".into()], &Default::default(), Wish { pool: None, cell: Some("c0") }).await?.remove(0)?;
        fleet.split("big", ("big.pods", "/registry/pods"), "/registry/", "c1", true).await?;
        fleet.update("big", &|settings| settings.open = true).await?;
        assert_eq!(fleet.drain("c0", Pace { parallel: 1, force: false }).await?, 1);
        assert_eq!(fleet.settle("big").await?, Outcome::Unneeded);
        fleet.remove_cell("c0", false).await?;
        assert!(fleet.findings(&fleet.survey().await?).await?.is_empty());
        assert_eq!(fleet.move_to("big", "c0", false).await.map_err(|error| error.kind()), Err(ErrorKind::NotFound));
        fleet.delete("big").await.map(drop)
    });
    operator.await?
}
