//! Finds the state that a restore would give now, for `daymark status --backups`. This reads the names of all files,
//! the indexes of the bundles, and the last file of changes.

use clap::Args;
use daymark_client::history::Fingerprint;

use super::catalog::{Catalog, Entry, Time};
use super::changes::{Changes, Position};
use super::place::Place;
use super::roster::in_parallel;
use super::s3;
use crate::blocking::Background;

/// The flags of a command that may look at backups.
#[derive(Args, Clone, Debug)]
pub struct BackupsFlags {
    /// Also check that this cluster can be restored from these backups: a directory, or s3://BUCKET/PREFIX.
    #[arg(long, value_name = "PLACE")]
    pub backups: Option<String>,
    #[command(flatten)]
    store: s3::Flags,
}

/// The newest state that can be restored.
pub struct NewestBackup {
    /// The name of its series.
    pub series: String,
    pub revision: i64,
    /// When it was recorded, as text.
    pub time: String,
    /// How long ago that was; `None` if the time is in the future.
    pub age: Option<std::time::Duration>,
    /// `None` if version 0.2.0 has recorded it, or if it is encrypted and has no hash.
    pub fingerprint: Option<Fingerprint>,
}

impl BackupsFlags {
    /// Returns `None` without `--backups`, and an error if a restore of the newest state would be refused. This blocks.
    pub fn newest(&self) -> Option<anyhow::Result<NewestBackup>> {
        let read = |text: &String| {
            let place = Place::open(text, &self.store, &Background::start()?)?;
            let catalog = Catalog::read(&place)?;
            let Some(span) = catalog.newest(None)? else { anyhow::bail!("{place} has no backups") };
            let last = catalog.last_changes(span.series).map(|last| Position::read(&place, last)).transpose()?;
            // A restore is as old as the tenant that is furthest behind.
            let tenants = last.as_ref().and_then(|last| last.tenants_saved_secs);
            if let Some(last) = catalog.last_changes(span.series).filter(|_| tenants.is_some()) {
                check_tenants(&place, last)?;
            }
            let time = tenants.map_or(span.to_time, |secs| span.to_time.min(Time(secs.saturating_mul(1000))));
            Ok(NewestBackup {
                series: format!("{:08x}", span.series),
                revision: span.to_revision,
                time: time.to_string(),
                age: (!catalog.is_future(span.to_time)).then(|| Time::now().since(time)),
                fingerprint: last.and_then(|last| last.fingerprint()),
            })
        };
        self.backups.as_ref().map(read)
    }
}

/// Fails if a tenant lacks files that the cluster's file `last` counts on. If that file is encrypted, they are unknown.
fn check_tenants(cluster: &Place, last: &Entry) -> anyhow::Result<()> {
    let Ok(Some(roster)) = Changes::read(cluster, last).and_then(|changes| changes.roster()) else { return Ok(()) };
    in_parallel(&Vec::from_iter(roster.at(None)), |record| {
        let spans = Catalog::read(&record.key().place(cluster))?.spans();
        let own = spans.iter().filter(|span| Some(span.series) == record.series);
        let (name, saved) = (&record.tenant.name, record.saved_revision);
        let has = own.map(|span| span.to_revision).max().unwrap_or(0);
        anyhow::ensure!(has >= saved, "tenant {name}: files are missing; it was saved up to revision {saved}");
        Ok(())
    })
    .map(drop)
}
