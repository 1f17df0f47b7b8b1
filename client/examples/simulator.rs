//! A job store, and a second copy that answers "what if" from a checkpoint. The store is in a tenant, and each
//! simulation runs the same placement code on a branch of that tenant. `machines/NAME` holds free CPUs, `pending/JOB`
//! wanted CPUs, and `placed/JOB` a machine. A branch needs root of the cluster: `ETCDCTL_USER=root:PASSWORD`.
//! Usage: `simulator place ENDPOINTS TENANT`, `simulator what-if ENDPOINTS TENANT REVISION CPUS_OF_A_NEW_MACHINE`

use std::time::{SystemTime, UNIX_EPOCH};

use daymark_client::{Client, Config, Error, Namespace};

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let args: Vec<String> = std::env::args().collect();
    let [_, role, endpoints, tenant, rest @ ..] = &args[..] else { anyhow::bail!("too few arguments") };
    let mut config = Config::new(endpoints.split(','));
    if let Some((user, password)) = std::env::var("ETCDCTL_USER").unwrap_or_default().split_once(':') {
        config = config.with_user(user, password);
    }
    let pending = match (role.as_str(), rest) {
        ("place", []) => place(&*Client::builder(config).tenant(tenant).build()?).await?,
        ("what-if", [revision, cpus]) => {
            let (root, cpus) = (Client::new(config)?, cpus.parse::<u32>()?);
            let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
            let name = format!("{tenant}-what-if-{now}-{}", std::process::id());
            // Every revision that is not compacted is a checkpoint. The cluster makes the copy, with all its revision
            // numbers, and nothing that the simulation does can reach the real jobs or another simulation.
            root.tenants().branch(tenant, &name, revision.parse()?, None).await?;
            let branch = root.in_tenant(&name)?;
            let simulation = async {
                branch.put_json("machines/new", &cpus).await?;
                place(&branch).await
            };
            let pending = simulation.await;
            root.tenants().delete(&name).await?;
            pending?
        }
        _ => anyhow::bail!("expected `place`, or `what-if` with a revision and a number of CPUs"),
    };
    println!("pending jobs: {pending}");
    Ok(())
}

/// Puts each pending job on the first machine that has room. Returns the number of jobs that fit nowhere.
async fn place(cell: &Namespace) -> Result<usize, Error> {
    let machines = cell.list("machines/").await?;
    let mut pending = 0;
    for job in cell.list("pending/").await? {
        let is_placed = cell.stm(async |tx| {
            let Some(cpus) = tx.get_json::<u32>(&job.key).await? else { return Ok(true) };
            for machine in machines.iter() {
                if let Some(free) = tx.get_json::<u32>(&machine.key).await?.and_then(|free| free.checked_sub(cpus)) {
                    tx.put_json(&machine.key, &free)?;
                    tx.put(format!("placed/{}", job.key.name()), machine.key.name());
                    tx.delete(&job.key);
                    return Ok(true);
                }
            }
            Ok(false)
        });
        pending += usize::from(!is_placed.await?);
    }
    Ok(pending)
}
