//! Reads the past of some keys from a continuous backup, for `daymark undo`. Unlike a restore, this builds no database: it
//! goes through the files once, and keeps what is asked for. Everything here blocks.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{anyhow, ensure};
use bytes::Bytes;
use clap::Args;
use daymark_api::mvccpb::{Event, KeyValue};
use daymark_client::history::Fingerprint;
use daymark_core::text;

use super::catalog::{Catalog, Content, Time};
use super::changes::{Changes, Position};
use super::choice::{Choice, Wanted};
use super::place::Place;
use super::replay::{Checks, Later, replay};
use super::roster::TenantKey;
use super::scratch::Scratch;
use super::tenant_restore::State;
use super::{encryption, s3};
use crate::blocking::Background;
use crate::etcd_snapshot::import::LaterChanges;
use crate::etcd_snapshot::reader::{Change, EtcdFile};
use crate::source::owned;

/// The flags of a command that may read the past from a backup.
#[derive(Args, Clone, Debug)]
pub struct PastFlags {
    /// Read what is compacted from the backups here: a directory, or s3://BUCKET/PREFIX.
    #[arg(long, value_name = "PLACE")]
    from: Option<String>,
    /// Look only at this series, as daymark backup list names it.
    #[arg(long, value_name = "NAME", requires = "from", value_parser = super::choice::series_id)]
    series: Option<u32>,
    /// Use the backup also if it cannot be compared with this store, as when it ends before the history begins.
    #[arg(long, requires = "from")]
    pub trust_backup: bool,
    /// A full backup is fetched into this directory. Default: TMPDIR, or else /tmp.
    #[arg(long, value_name = "DIR", requires = "from")]
    scratch_dir: Option<PathBuf>,
    #[command(flatten)]
    store: s3::Flags,
    #[command(flatten)]
    keys: encryption::DecryptFlags,
}

/// A state of a store.
#[derive(Copy, Clone)]
pub enum Point {
    Revision(i64),
    /// The end of this second since 1970.
    EndOf(i64),
}

/// The backup of one store, at one revision.
pub struct Past {
    place: Place,
    catalog: Catalog,
    wanted: Wanted,
    scratch_parent: PathBuf,
    /// What identifies the history of the series, at its end.
    pub cluster_id: Option<u64>,
    pub fingerprint: Option<Fingerprint>,
}

impl PastFlags {
    /// The flags that choose the backup, each after a space, for an advised command.
    pub fn words(&self) -> String {
        let from = self.from.as_ref().map(|place| format!(" --from {}", text::shell_word(place)));
        let series = self.series.map(|series| format!(" --series {series:08x}"));
        [from, series, self.trust_backup.then(|| " --trust-backup".into())].into_iter().flatten().collect()
    }

    /// Whether there is a backup to read.
    pub fn is_given(&self) -> bool {
        self.from.is_some()
    }

    /// Finds `point` in the backups of `tenant`, or of the store outside the tenants.
    pub fn open(&self, tenant: Option<&str>, point: Point) -> anyhow::Result<Past> {
        let place = Place::open(self.from.as_deref().unwrap_or_default(), &self.store, &Background::start()?)?;
        let (place, mut choice) =
            (place.decrypting(&self.keys)?, Choice { time: None, revision: None, series: self.series });
        match point {
            Point::Revision(revision) => choice.revision = Some(revision),
            Point::EndOf(secs) => choice.time = Some(Time(secs.saturating_mul(1000) + 999)),
        }
        // What `backup run --tenant` has written looks like the backup of a cluster.
        let has_tenants = !TenantKey::all_in(&place)?.is_empty();
        let (place, catalog, wanted) = match tenant.filter(|_| has_tenants) {
            Some(name) => State::find(&place, name, &choice).map(|state| (state.place, state.catalog, state.wanted))?,
            None => {
                let catalog = Catalog::read(&place)?;
                let hint = if has_tenants { "; a client of a tenant has to give --tenant" } else { "" };
                let wanted = choice.find(&place, &catalog).map_err(|error| anyhow!("{error:#}{hint}"))?;
                (place, catalog, wanted)
            }
        };
        let end = catalog.last_changes(wanted.series).map(|last| Position::read(&place, last)).transpose()?;
        let (cluster_id, fingerprint) = (end.as_ref().map(|end| end.cluster_id), end.and_then(|end| end.fingerprint()));
        let scratch_parent = self.scratch_dir.clone().unwrap_or_else(std::env::temp_dir);
        Ok(Past { place, catalog, wanted: Wanted { time: None, ..wanted }, scratch_parent, cluster_id, fingerprint })
    }
}

impl Past {
    /// The revision that was found.
    pub fn revision(&self) -> i64 {
        self.wanted.revision
    }

    /// Where the backup is, for messages.
    pub fn place(&self) -> String {
        self.place.to_string()
    }

    /// The keys that `is_wanted` accepts, as they were at this revision.
    pub fn state(&self, is_wanted: &dyn Fn(&[u8]) -> bool) -> anyhow::Result<BTreeMap<Bytes, KeyValue>> {
        let (scratch, mut state) = (Scratch::create(&self.scratch_parent)?, BTreeMap::new());
        let mut build = |file: &EtcdFile, later: &Later<'_>| {
            state.clear();
            let mut apply = |Change { kv, is_delete, .. }| {
                if is_wanted(&kv.key) {
                    let kv = owned(&kv);
                    _ = if is_delete { state.remove(&kv.key) } else { state.insert(kv.key.clone(), kv) };
                }
                Ok(())
            };
            file.changes(&mut apply)?;
            later.visit(file.revision()?, &mut apply).map(drop)
        };
        replay(&self.place, &self.catalog, self.wanted, Checks::Nothing, scratch.path(), &mut build)?;
        Ok(state)
    }

    /// Calls `visit` for each change after this revision, up to `last` or the first gap. Returns the revision that it
    /// has reached.
    pub fn changes(&self, last: i64, visit: &mut dyn FnMut(Event)) -> anyhow::Result<i64> {
        let files = self.catalog.series(self.wanted.series).filter_map(|file| match file.content {
            Content::Changes { after, .. } => Some((after, file)),
            Content::Full { .. } => None,
        });
        let (mut files, mut reached) = (files.collect::<Vec<_>>(), self.wanted.revision);
        files.sort_by_key(|(after, file)| (*after, file.revision()));
        for (after, file) in files {
            if after > reached || reached >= last {
                break;
            }
            let (from, to) = (reached, file.revision().min(last));
            let events = if to > from { Changes::read(&self.place, file)?.events } else { Vec::new() };
            for event in events {
                let revision = event.kv.as_ref().map_or(0, |pair| pair.mod_revision);
                if (from + 1..=to).contains(&revision) {
                    ensure!(revision <= reached + 1, "{} lacks revision {}", file.name(), reached + 1);
                    reached = revision;
                    visit(event);
                }
            }
        }
        Ok(reached)
    }
}
