//! A controller that updates apps in place, one replica at a time, and reports that in their status. Of several copies
//! one works. Usage: `controller ENDPOINTS IDENTITY`

use std::time::Duration;

use daymark_client::{Client, Config, Controller, Next};

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
struct App {
    // What the user wants.
    replicas: u32,
    image: String,
    // The status: how many replicas run, how many of them run `target`, and which leader has written that.
    ready: u32,
    updated: u32,
    target: String,
    by: String,
    term: i64,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let args: Vec<String> = std::env::args().collect();
    let [_, endpoints, identity] = &args[..] else { anyhow::bail!("usage: controller ENDPOINTS IDENTITY") };
    let apps = Client::new(Config::new(endpoints.split(',')))?.store("apps/").json::<App>().await?;
    let controller = Controller::new(&apps).elect("controller", identity, Duration::from_secs(3)).workers(4);
    let running = controller.until(tokio::signal::ctrl_c()).run(async |entry, client| {
        let mut app = entry.value.clone();
        if app.target != app.image {
            (app.target, app.updated) = (app.image.clone(), 0);
        } else if app.ready != app.replicas {
            // New replicas start with the new image, and old ones are stopped first.
            app.updated = (app.updated + app.replicas.saturating_sub(app.ready)).min(app.replicas);
            app.ready = app.replicas;
        } else if app.updated < app.ready {
            app.updated += 1;
        } else {
            return Ok(Next::OnChange);
        }
        (app.by, app.term) = (identity.clone(), client.token().unwrap_or(0));
        // The write is a change, too, so it causes the next step.
        client.update_json(&entry, &app).await?;
        Ok(Next::OnChange)
    });
    Ok(running.await?)
}
