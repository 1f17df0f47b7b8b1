//! `daymark backup restore --fleet`: restores a tenant of a fleet from the backups of the cells in which it was at that
//! time. Its home and its parts are all read at that time, before anything is changed.
//!
//! A split tenant that is restored in place keeps its parts, and without `--replace` only the missing ones are restored.
//! In all other cases the parts are joined.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, ensure};
use bytes::Bytes;
use daymark_admin::fleet::Fleet;
use daymark_admin::fleet::transfer::check_settled;
use daymark_admin::fleet::whole::{Image, RestoreOptions, Restored};
use daymark_admin::snapshot::{Joined, Numbering};
use daymark_admin::tenants::Profile;
use daymark_client::tenant::{Departure, FenceState};
use daymark_proxy::records::Tenant;
use daymark_state::published::tenancy::fence_state;

use super::RestoreArgs;
use crate::backup::catalog::Catalog;
use crate::backup::tenant_restore::State;
use crate::blocking::Background;
use crate::etcd_snapshot::output::Output;
use crate::etcd_snapshot::save::save_to;
use crate::tenant_fill;

/// In `--from`.
const CELL: &str = "{cell}";

/// The backups of one tenant, in all cells.
struct TenantBackups<'a> {
    args: &'a RestoreArgs,
    runtime: &'a Background,
    fleet: Fleet,
    whole: String,
    /// `None` if the tenant was deleted.
    record: Option<Tenant>,
}

pub(super) fn restore(args: &RestoreArgs, runtime: &Background) -> anyhow::Result<()> {
    let name = args.reach.tenant().context("--fleet restores one --tenant; a cell is restored as any cluster is")?;
    let restore = || {
        let fleet = runtime.wait(crate::fleet::connect(&args.reach))?;
        let (whole, record) = runtime.wait(fleet.directory.whole_of(name))?.unzip();
        let whole = whole.unwrap_or_else(|| name.to_owned());
        // Until then, the directory does not know which cell had the keys when.
        record.iter().try_for_each(|record| check_settled(&whole, record))?;
        let backups = TenantBackups { args, runtime, fleet, whole, record };
        match &args.into_tenant {
            Some(into) => backups.restore_online(name, into),
            None => backups.restore_offline(name),
        }
    };
    restore().map_err(|error| tenant_fill::explain(&args.reach.for_directory(), error))
}

impl TenantBackups<'_> {
    fn restore_online(&self, name: &str, into: &str) -> anyhow::Result<()> {
        let Self { args, runtime, fleet, .. } = self;
        let mut options = RestoreOptions::default();
        options.replace = args.replace;
        options.allow_unprotected = args.allow_unprotected;
        options.wish.cell = args.reach.cell();
        options.progress = tenant_fill::progress();
        let restored =
            match self.record.as_ref().filter(|it| !it.parts.is_empty() && name == self.whole && name == into) {
                Some(record) => {
                    ensure!(args.choice.revision.is_none(), "the revisions of the parts of {name} differ: give --time");
                    let wanted = runtime.wait(fleet.pieces_to_restore(name, record, args.replace))?;
                    for (own, place) in record.places(name).filter(|(own, _)| !wanted.iter().any(|it| it == own)) {
                        errln!("{own} stays as it is, in {}", place.cell);
                    }
                    let images =
                        wanted.iter().map(|own| self.read_joined(own, false)).collect::<anyhow::Result<_>>()?;
                    runtime.wait(fleet.restore_pieces(images, &options))?
                }
                None => {
                    let mut image = self.read_joined(name, name == self.whole)?;
                    image.name = into.to_owned();
                    if name != into {
                        image.profile = image.profile.for_copy();
                    } else if args.without_client_names {
                        image.profile.settings.client_names.clear();
                    }
                    runtime.wait(fleet.restore(image, &options))?
                }
            };
        drop(options);
        for Restored { tenant, revision, cell, .. } in restored {
            errln!("restored revision {revision} into the tenant {}, in the cell {}", tenant.name, cell.name);
        }
        Ok(())
    }

    fn restore_offline(&self, name: &str) -> anyhow::Result<()> {
        let Some(path) = &self.args.to_snapshot else {
            let directory = self.args.member.directory()?;
            let image = self.read_joined(name, name == self.whole)?;
            directory.fill(&image.file, None, image.numbering)?;
            return Ok(());
        };
        let (_, Some(joined)) = self.read_with_parts(name, name == self.whole)? else {
            return super::restore(&self.source(name)?, self.runtime);
        };
        save_to(Output::open(path)?, |write| anyhow::Ok(joined.write(write)?))?;
        errln!("wrote the snapshot {}; it has all parts, at a raised revision", path.display());
        Ok(())
    }

    /// Like [`Self::read_with_parts`], as one image.
    fn read_joined(&self, name: &str, with_all_parts: bool) -> anyhow::Result<Image> {
        let (mut image, joined) = self.read_with_parts(name, with_all_parts)?;
        if let Some(joined) = joined {
            image.file = Arc::new(joined.into_file(&self.args.scratch_parent())?);
        }
        Ok(image)
    }

    /// Reads the home or the part `name`. If the backup is that of a home, also joins it with the parts of that time
    /// that the directory no longer lists, or `with_all_parts`.
    fn read_with_parts(&self, name: &str, with_all_parts: bool) -> anyhow::Result<(Image, Option<Joined>)> {
        let (mut image, departures) = self.read(name, &self.source(name)?)?;
        let time = unix_secs(self.args);
        let listed = Vec::from_iter(self.record.iter().flat_map(|it| &it.parts).filter(|part| part.since <= time));
        let mut sources = BTreeMap::<Bytes, _>::new();
        for departure in departures.iter().filter(|it| listed.iter().all(|part| part.name != it.name)) {
            sources.insert(departure.prefix.clone(), self.search(&departure.name, departure.unix_seconds)?);
        }
        for part in listed.iter().filter(|_| with_all_parts) {
            sources.insert(part.prefix.clone().into(), self.source(&part.name)?);
        }
        if sources.is_empty() {
            return Ok((image, None));
        }
        ensure!(self.args.choice.revision.is_none(), "the revisions of the parts of {name} differ: give --time");
        ensure!(
            !self.args.keep_revision,
            "the parts of {name} are joined at a raised revision: leave out --keep-revision"
        );
        let mut parts = Vec::new();
        for (prefix, source) in sources {
            let (part, _) = self.read(name, &source)?;
            if let (Numbering::RaiseTo(own), Numbering::RaiseTo(of_part)) = (&mut image.numbering, part.numbering) {
                *own = of_part.max(*own);
            }
            // The joined tenant needs the room that all its pieces had.
            let quotas = [image.profile.settings.quota_bytes, part.profile.settings.quota_bytes];
            image.profile.settings.quota_bytes =
                if quotas.contains(&-1) { -1 } else { quotas[0].saturating_add(quotas[1]) };
            parts.push((prefix, part.file));
        }
        let joined = Joined::new(&image.file, &parts, &self.args.scratch_parent())?;
        Ok((image, Some(joined)))
    }

    fn read(&self, name: &str, source: &RestoreArgs) -> anyhow::Result<(Image, Vec<Departure>)> {
        errln!("reading {} from {}", source.reach.tenant().unwrap_or_default(), source.from);
        let (file, numbering, saved) = source.exported(self.runtime)?;
        let profile = saved.as_ref().map(Profile::of).unwrap_or_default();
        Ok((Image::new(name, Arc::new(file), numbering, profile), source.departures(saved.as_ref())))
    }

    fn source(&self, name: &str) -> anyhow::Result<RestoreArgs> {
        match &self.record {
            Some(record) => source(self.args, self.runtime, (&self.whole, record), name),
            None if self.args.from.contains(CELL) => self.search(name, 0),
            None => Ok(in_cell(self.args, "", name)),
        }
    }

    /// Finds the cell that last had `name`, which the directory has forgotten. Backups that end before `since_unix_secs`
    /// are of an earlier tenant with that name.
    fn search(&self, name: &str, since_unix_secs: i64) -> anyhow::Result<RestoreArgs> {
        if self.args.is_snapshot() {
            return Ok(in_cell(self.args, "", name));
        }
        let cells = self.runtime.wait(self.fleet.directory.cells())?;
        let mut sources = Vec::from_iter(cells.keys().map(|cell| in_cell(self.args, cell, name)));
        sources.dedup_by_key(|source| source.from.clone());
        let mut found = Vec::new();
        for source in sources {
            let Some(state) = State::find_if_present(&source.place(self.runtime)?, name, &source.choice)? else {
                continue;
            };
            let until_millis = state.catalog.spans().last().map_or(0, |span| span.to_time.0);
            let tenant = state.tenant.unwrap_or_default();
            if until_millis >= since_unix_secs * 1000 && fence_state(&tenant) != FenceState::Arriving {
                found.push((
                    (tenant.created_unix_seconds, fence_state(&tenant) != FenceState::Moved, until_millis),
                    source,
                ));
            }
        }
        let last = found.into_iter().max_by_key(|(order, _)| *order).filter(|((_, has_stayed, _), _)| *has_stayed);
        last.map(|(_, source)| source).with_context(|| {
            format!(
                "nothing was restored, because {} has no backup of {name} from its last cell; {CELL} in --from stands \
                 for each cell that the fleet has now",
                self.args.from
            )
        })
    }
}

/// The arguments that read the tenant `name` from the backups of `cell`.
fn in_cell(args: &RestoreArgs, cell: &str, name: &str) -> RestoreArgs {
    RestoreArgs {
        from: args.from.replace(CELL, cell),
        reach: args.reach.for_directory().with_tenant(Some(name)),
        ..args.clone()
    }
}

/// The time that is wanted.
fn unix_secs(args: &RestoreArgs) -> i64 {
    args.choice.time.map_or(i64::MAX, |time| time.0.div_euclid(1000))
}

/// The arguments that read the home or the part `name` from the backups of one cell.
fn source(
    args: &RestoreArgs,
    runtime: &Background,
    (whole, record): (&str, &Tenant),
    name: &str,
) -> anyhow::Result<RestoreArgs> {
    let time = unix_secs(args);
    let name = if record.part(name).is_some_and(|part| time < part.since) { whole } else { name };
    let in_cell = |cell: &str| in_cell(args, cell, name);
    let place = record.place(name);
    let mut cell = place.cell_at(time);
    for earlier in place.stays.iter().rev() {
        // One whose cell is lost was last in that cell. Backups that end before it came lack it, or have an older stay.
        if !cell.is_empty() {
            if args.choice.is_given() || !args.from.contains(CELL) {
                break;
            }
            let until = Catalog::read(&in_cell(cell).place(runtime)?)?.spans().last().map(|span| span.to_time);
            if until.is_some_and(|until| until.0 >= earlier.until * 1000) {
                break;
            }
            errln!("warning: the backups of {cell} end before {name} came there, so its changes there are missing");
        }
        cell = &earlier.cell;
    }
    Ok(in_cell(cell))
}
