//! A job store, and a second copy that answers "what if" from a checkpoint. Both run the same placement code, each in
//! its own namespace. `machines/NAME` holds free CPUs, `pending/JOB` wanted CPUs, and `placed/JOB` a machine.
//! Usage: `simulator place ENDPOINTS`, `simulator what-if ENDPOINTS REVISION CPUS_OF_A_NEW_MACHINE`

use std::time::Duration;

use daymark_client::{Client, Config, Error, Namespace};

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let args: Vec<String> = std::env::args().collect();
    let [_, role, endpoints, rest @ ..] = &args[..] else { anyhow::bail!("too few arguments") };
    let client = Client::new(Config::new(endpoints.split(',')))?;
    let cell = client.namespace("cell/");
    let pending = match (role.as_str(), rest) {
        ("place", []) => place(&cell).await?,
        ("what-if", [revision, cpus]) => {
            // Every revision that is not compacted is a checkpoint.
            let checkpoint = cell.list("").at(revision.parse()?).await?;
            // The lock gives each simulation the namespace for itself, and its fence stops one that was paused.
            let lock = client.session(Duration::from_secs(10)).await?.lock("simulator").await?;
            let copy = client.namespace("simulation/").fenced(&lock);
            copy.delete_prefix("").await?;
            for part in checkpoint.chunks(100) {
                let fill = copy.stm(async |tx| {
                    part.iter().for_each(|entry| tx.put(&entry.key, &entry.value));
                    Ok(())
                });
                fill.await?;
            }
            copy.put_json("machines/new", &cpus.parse::<u32>()?).await?;
            let pending = place(&copy).await?;
            lock.release().await;
            pending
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
