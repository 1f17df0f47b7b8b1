//! `daymark backup restore --fleet`: restores a tenant of a fleet from the backups of the cells in which it was at that
//! time. Its home and its parts are all read at that time, before anything is changed.
//!
//! A split tenant that is restored in place keeps its parts, and without `--replace` only the missing ones are restored.
//! In all other cases the parts are joined.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use daymark_admin::fleet::Fleet;
use daymark_admin::fleet::transfer::check_settled;
use daymark_admin::fleet::whole::{Image, RestoreOptions, Restored};
use daymark_admin::snapshot::{Joined, Numbering, PieceWriter};
use daymark_admin::tenants::Profile;
use daymark_admin::{ErrorKind, Result, require};
use daymark_client::tenant::{Departure, FenceState};
use daymark_proxy::records::{Place, Tenant};
use daymark_state::published::tenancy::fence_state;

use super::tenants::State;
use super::{Restore, Target, TenantOptions};
use crate::error::OrFail;
use crate::event::Event;
use crate::files::catalog::Catalog;
use crate::location::{CELL, Location};
use crate::snapshot::directory::NewMember;

/// The restore of one tenant of a fleet. `{cell}` in its location stands for the name of each cell.
pub struct FleetRestore<'a> {
    request: Restore,
    fleet: &'a Fleet,
    /// The tenant or the part that is restored.
    name: String,
    whole: String,
    /// `None` if the tenant was deleted.
    record: Option<Tenant>,
}

impl<'a> FleetRestore<'a> {
    /// Looks up the tenant of `request` in the fleet's directory.
    pub fn new(mut request: Restore, fleet: &'a Fleet) -> Result<Self> {
        request.settle_choice()?;
        let name = request.tenant.clone().or_fail(ErrorKind::InvalidArgument, "a restore in a fleet needs a tenant")?;
        let (whole, record) = request.from.runtime.block_on(fleet.directory.whole_of(&name))?.unzip();
        let whole = whole.unwrap_or_else(|| name.clone());
        // Until then, the directory does not know which cell had the keys when.
        record.iter().try_for_each(|record| check_settled(&whole, record))?;
        Ok(Self { request, fleet, name, whole, record })
    }

    /// Makes the chosen state the tenant `into` of the fleet. A tenant or part that has no cell goes to `cell`, if given.
    pub fn into_tenant(mut self, into: &str, cell: Option<&str>, given: &TenantOptions) -> Result<Vec<Restored>> {
        self.request.target = Target::Tenant(into.to_owned());
        let Self { request, fleet, .. } = &self;
        let Location { runtime, progress, .. } = &request.from;
        let name = self.name.as_str();
        let mut options = RestoreOptions::default();
        options.replace = given.replace;
        options.allow_unprotected = given.allow_unprotected;
        options.without_client_names = given.without_client_names;
        options.wish.cell = cell;
        options.progress = given.progress.clone();

        match self.record.as_ref().filter(|it| !it.parts.is_empty() && name == self.whole && name == into) {
            Some(record) => {
                require!(
                    request.choice.revision.is_none(),
                    InvalidArgument,
                    "the revisions of the parts of {name} differ: give --time"
                );
                let wanted = runtime.block_on(fleet.pieces_to_restore(name, record, given.replace))?;
                for (own, place) in record.places(name).filter(|(own, _)| !wanted.iter().any(|it| it == own)) {
                    progress.report(Event::PieceKept { name: own.to_string(), cell: place.cell.clone() });
                }
                let images = wanted.iter().map(|own| self.read_joined(own, false)).collect::<Result<_>>()?;
                runtime.block_on(fleet.restore_pieces(images, &options))
            }
            None => {
                let mut image = self.read_joined(name, name == self.whole)?;
                image.name = into.to_owned();
                if name != into {
                    image.profile = image.profile.for_copy();
                }
                runtime.block_on(fleet.restore(image, &options))
            }
        }
    }

    /// Creates the data directory of `member`, with all parts joined.
    pub fn into_directory(self, member: &NewMember) -> Result<()> {
        let directory = member.directory(&self.request.from.progress)?;
        let image = self.read_joined(&self.name, self.name == self.whole)?;
        directory.fill(&image.file, image.numbering)
    }

    /// Like [`Restore::into_snapshot`]. Returns whether parts were joined, which raises the revision.
    pub fn into_snapshot(mut self, write: &mut PieceWriter<'_>) -> Result<bool> {
        self.request.target = Target::Snapshot;
        match self.read_with_parts(&self.name, self.name == self.whole)?.1 {
            Some(joined) => joined.write(write).map(|()| true),
            None => self.source(&self.name)?.into_snapshot(write).map(|()| false),
        }
    }

    /// Like [`Self::read_with_parts`], as one image.
    fn read_joined(&self, name: &str, with_all_parts: bool) -> Result<Image> {
        let (mut image, joined) = self.read_with_parts(name, with_all_parts)?;
        if let Some(joined) = joined {
            image.file = Arc::new(joined.into_file(&self.request.from.scratch_dir)?);
        }
        Ok(image)
    }

    /// Reads the home or the part `name`. If the backup is that of a home, also joins it with the parts of that time
    /// that the directory no longer lists, or `with_all_parts`.
    fn read_with_parts(&self, name: &str, with_all_parts: bool) -> Result<(Image, Option<Joined>)> {
        let (mut image, departures) = self.read(name, &self.source(name)?)?;
        let time = unix_secs(&self.request);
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
        require!(
            self.request.choice.revision.is_none(),
            InvalidArgument,
            "the revisions of the parts of {name} differ: give --time"
        );
        require!(
            self.request.numbering != Some(Numbering::Keep),
            InvalidArgument,
            "the parts of {name} are joined at a raised revision: leave out --keep-revision"
        );
        let mut parts = Vec::new();
        for (prefix, source) in sources {
            let (part, _) = self.read(name, &source)?;
            if let (Numbering::RaiseTo(own), Numbering::RaiseTo(of_part)) = (&mut image.numbering, part.numbering) {
                *own = of_part.max(*own);
            }
            image.profile = image.profile.with_part(&part.profile);
            parts.push((prefix, part.file));
        }
        let joined = Joined::new(&image.file, &parts, &self.request.from.scratch_dir)?;
        Ok((image, Some(joined)))
    }

    fn read(&self, name: &str, source: &Restore) -> Result<(Image, Vec<Departure>)> {
        source.from.progress.report(Event::ReadingTenant {
            name: source.tenant.clone().unwrap_or_default(),
            location: source.from.to_string(),
        });
        let (file, numbering, saved) = source.exported()?;
        let profile = saved.as_ref().map(Profile::of).unwrap_or_default();
        let mut image = Image::new(name, Arc::new(file), numbering, profile);
        image.has_saved_names = saved.is_some();
        Ok((image, source.departures(saved.as_ref())))
    }

    fn source(&self, name: &str) -> Result<Restore> {
        match &self.record {
            Some(record) => self.listed_source(record, name),
            None if self.request.from.has_cells() => self.search(name, 0),
            None => Ok(in_cell(&self.request, "", name)),
        }
    }

    /// The request that reads the home or the part `name` of `record`.
    fn listed_source(&self, record: &Tenant, name: &str) -> Result<Restore> {
        let Restore { from, choice, .. } = &self.request;
        let part = record.part(name).filter(|part| part.since <= unix_secs(&self.request));
        let name = part.map_or(&self.whole, |part| &part.name);
        let since = part.map_or(0, |part| part.since);
        let place = record.place(name);
        if from.has_cells() && place.cell.is_empty() && place.stays.is_empty() {
            return self.search(name, since);
        }
        let source = source(&self.request, place, name)?;
        if part.is_some() && !choice.is_given() && !from.is_snapshot() {
            // They may have a part of an earlier split, or of an earlier tenant, under this name.
            require!(
                reaches(&source, since)?,
                NotBackedUp,
                "nothing was restored, because {} has no backup of {name} since it was split off",
                source.from
            );
        }
        // At that time, an earlier tenant in another cell may have had the name.
        let may_be_elsewhere = part.is_none() && from.has_cells() && choice.time.is_some();
        if may_be_elsewhere && State::find_if_present(&source.from.place()?, name, choice)?.is_none() {
            return self.search(name, 0);
        }
        Ok(source)
    }

    /// Finds the cell that last had `name`, which the directory has forgotten. Backups that end before `since_unix_secs`
    /// are of an earlier tenant with that name.
    fn search(&self, name: &str, since_unix_secs: i64) -> Result<Restore> {
        if self.request.from.is_snapshot() {
            return Ok(in_cell(&self.request, "", name));
        }
        let cells = self.request.from.runtime.block_on(self.fleet.directory.cells())?;
        let mut sources = Vec::from_iter(cells.keys().map(|cell| in_cell(&self.request, cell, name)));
        sources.dedup_by_key(|source| source.from.to_string());
        let mut found = Vec::new();
        for source in sources {
            let Some(state) = State::find_if_present(&source.from.place()?, name, &source.choice)? else {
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
        last.map(|(_, source)| source).or_fail_with(ErrorKind::NotBackedUp, || {
            format!(
                "nothing was restored, because {} has no backup of {name} from its last cell; {CELL} in --from stands \
                 for each cell that the fleet has now",
                self.request.from
            )
        })
    }
}

/// The request that reads the tenant `name` from the backups of `cell`.
fn in_cell(request: &Restore, cell: &str, name: &str) -> Restore {
    Restore { from: request.from.in_cell(cell), tenant: Some(name.to_owned()), ..request.clone() }
}

/// The time that is wanted.
fn unix_secs(request: &Restore) -> i64 {
    request.choice.time.map_or(i64::MAX, |time| time.0.div_euclid(1000))
}

/// Whether the backups of the cell that `source` reads go on until `unix_secs`.
fn reaches(source: &Restore, unix_secs: i64) -> Result<bool> {
    Ok(Catalog::read(&source.from.place()?)?.spans().last().is_some_and(|span| span.to_time.0 >= unix_secs * 1000))
}

/// The request that reads the home or the part `name`, which is at `place`, from the backups of one cell.
fn source(request: &Restore, place: &Place, name: &str) -> Result<Restore> {
    let in_cell = |cell: &str| in_cell(request, cell, name);
    let mut cell = place.cell_at(unix_secs(request));
    let mut accepts_moved = false;
    for earlier in place.stays.iter().rev() {
        // One whose cell is lost was last in that cell. Backups that end before it came lack it, or have an older stay.
        if !cell.is_empty() {
            if request.choice.is_given() || !request.from.has_cells() {
                break;
            }
            if reaches(&in_cell(cell), earlier.until)? {
                break;
            }
            request.from.progress.report(Event::CellSkipped { cell: cell.into(), tenant: name.into() });
            accepts_moved = true;
        }
        cell = &earlier.cell;
    }
    Ok(Restore { accepts_moved, ..in_cell(cell) })
}
