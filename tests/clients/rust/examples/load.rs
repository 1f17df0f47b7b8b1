//! A load by etcd-client, for `harness/bench/compare.py`. Arguments: `put` or `get`, the endpoint, the number of connections,
//! of clients and of requests, and the number of keys. Ends with 1 at the first call that fails.

use std::{env, error::Error};

use etcd_client::Client;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [kind, endpoint, connections, clients, total, keys] = &arguments[..] else {
        return Err("usage: load put|get ENDPOINT CONNECTIONS CLIENTS REQUESTS KEYS".into());
    };
    let (clients, total, keys): (usize, u64, u64) = (clients.parse()?, total.parse()?, keys.parse()?);
    let mut opened = Vec::new();
    for _ in 0..connections.parse::<usize>()? {
        opened.push(Client::connect([endpoint], None).await?.kv_client());
    }
    let mut tasks = tokio::task::JoinSet::<Result<(), etcd_client::Error>>::new();
    for client in 0..clients {
        let (mut kv, puts) = (opened[client % opened.len()].clone(), kind == "put");
        tasks.spawn(async move {
            for number in (client as u64..total).step_by(clients) {
                // An odd factor scatters the numbers, and keeps them distinct.
                let key = (number % keys).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
                if puts {
                    kv.put(key, key.repeat(32), None).await?;
                } else {
                    assert_eq!(kv.get(key, None).await?.count(), 1, "a key is missing");
                }
            }
            Ok(())
        });
    }
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    Ok(())
}
