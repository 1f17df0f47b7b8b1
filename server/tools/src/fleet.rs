//! Connects the commands to a [`Fleet`], and shows its progress.

use std::collections::BTreeMap;

use anyhow::Context;
use daymark_admin::fleet::{Event, Fleet};
use daymark_admin::{Access, Progress};
use parking_lot::Mutex;

use crate::client_flags::ClientFlags;
use crate::migrate::TransferDisplay;

/// `flags` lead to the directory.
pub async fn connect(flags: &ClientFlags) -> anyhow::Result<Fleet> {
    let flags = flags.for_directory();
    let (config, caller) = flags.settings()?;
    let displays = Mutex::new(BTreeMap::<String, TransferDisplay>::new());
    let progress = Progress::new(move |event| match event {
        Event::Transfer { tenant, event } => displays.lock().entry(tenant).or_default().show(event),
        Event::NotMoved(..) => {
            displays.lock().clear();
            errln!("{event}");
        }
        _ => errln!("{event}"),
    });
    let fleet = Fleet::new(&Access::of(config, caller), flags.answer_timeout(), progress)?;
    flags.check_answer(&fleet.directory.client).await.context("the fleet directory")?;
    Ok(fleet)
}
