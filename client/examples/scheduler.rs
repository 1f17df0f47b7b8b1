//! A scheduler with two levels. An agent offers its free CPUs in `offers/AGENT`. A framework takes some and writes
//! `tasks/AGENT/TASK` in one transaction. The agent runs the task, and gives the CPUs back. Both keep their caches
//! in `checkpoints/`, so that they restart without a list.
//! Usage: `scheduler agent ENDPOINTS NAME CPUS`, `scheduler framework ENDPOINTS NAME TASKS`

use std::time::Duration;

use daymark_client::{Client, Config, Controller, Error, Next, Stm, Store};

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let args: Vec<String> = std::env::args().collect();
    let [_, role, endpoints, name, count] = &args[..] else { anyhow::bail!("expected ROLE ENDPOINTS NAME COUNT") };
    let client = Client::new(Config::new(endpoints.split(',')))?;
    match role.as_str() {
        "agent" => Ok(agent(&client, name, count.parse()?).await?),
        "framework" => Ok(framework(&client, name, count.parse()?).await?),
        _ => anyhow::bail!("the role is `agent` or `framework`"),
    }
}

async fn open_store(client: &Client, prefix: &str, instance: &str) -> Result<Store<i64>, Error> {
    let store = client.store(prefix).json().checkpoint(instance, format!("checkpoints/{instance}")).await?;
    if let Some(reason) = store.list_reason() {
        eprintln!("listed {prefix}, because {reason}");
    }
    Ok(store)
}

/// Changes an offer, unless that would make it negative.
async fn adjust(tx: &Stm, offer: &str, cpus: i64) -> Result<bool, Error> {
    let free = tx.get_json::<i64>(offer).await?.unwrap_or(0) + cpus;
    if free >= 0 {
        tx.update_json(offer, &free)?;
    }
    Ok(free >= 0)
}

async fn agent(client: &Client, name: &str, cpus: i64) -> Result<(), Error> {
    let offer = format!("offers/{name}");
    // After a restart the offer exists, and tasks hold a part of the CPUs.
    client.stm(async |tx| Ok(tx.get(&offer).await?.is_some() || adjust(&tx, &offer, cpus).await?)).await?;
    let tasks = open_store(client, &format!("tasks/{name}/"), &format!("agent-{name}")).await?;
    let running = Controller::new(&tasks).workers(cpus as usize).run(async |task, client| {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let finish = client.stm(async |tx| {
            let Some(cpus) = tx.get_json(&task.key).await? else { return Ok(false) };
            tx.delete(&task.key);
            adjust(&tx, &offer, cpus).await
        });
        finish.await?;
        Ok(Next::OnChange)
    });
    running.await
}

async fn framework(client: &Client, name: &str, tasks: i64) -> Result<(), Error> {
    let offers = open_store(client, "offers/", &format!("framework-{name}")).await?;
    for task in 0..tasks {
        let (cpus, task) = (task % 3 + 1, format!("{name}-{task}"));
        loop {
            if let Some(offer) = offers.entries().into_iter().max_by_key(|offer| offer.value) {
                let accept = client.stm(async |tx| {
                    // The mark outlives the task, so a restarted framework does not submit it again.
                    let (agent, mark) = (offer.key.name(), format!("accepted/{task}"));
                    if tx.get(&mark).await?.is_none() && adjust(&tx, &offer.key.to_string(), -cpus).await? {
                        tx.put_json(format!("tasks/{agent}/{task}"), &cpus)?;
                        tx.put(&mark, agent);
                    }
                    tx.get(&mark).await
                });
                if accept.await?.is_some() {
                    break;
                }
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(())
}
