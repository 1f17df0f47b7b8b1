//! `daymark backup restore --fleet`: restores a tenant of a fleet from the backups of the cells in which it was at that
//! time. A split tenant is restored part by part, each to the same time. A part that did not exist yet comes from the
//! backup of its home. Without `--replace`, only what is missing is restored.

use anyhow::{Context, ensure};
use daymark_admin::fleet::tenants::Wish;
use daymark_admin::fleet::transfer::check_settled;
use daymark_client::tenant::TenantSettings;
use daymark_proxy::records::Tenant;

use super::RestoreArgs;
use crate::backup::catalog::Catalog;
use crate::blocking::Background;
use crate::tenant_fill::{self, Destination};

/// In `--from`.
const CELL: &str = "{cell}";

pub(super) fn restore(args: &RestoreArgs, runtime: &Background) -> anyhow::Result<()> {
    let name = args.reach.tenant().context("--fleet restores one --tenant; a cell is restored as any cluster is")?;
    let explain = |error| tenant_fill::explain(&args.reach.for_directory(), error);
    let fleet = runtime.wait(crate::fleet::connect(&args.reach)).map_err(explain)?;
    let known = runtime.wait(fleet.directory.whole_of(name)).map_err(|error| explain(error.into()))?;
    ensure!(
        known.is_some() || !args.from.contains(CELL),
        "the fleet has no tenant {name:?} now, so its cells are unknown: write the name of its last cell for {CELL}"
    );
    let (whole, record) = known.unwrap_or_else(|| (name.to_owned(), Tenant::default()));
    // Until then, the directory does not know which cell had the keys when.
    check_settled(&whole, &record)?;
    let is_split_whole = name == whole && !record.parts.is_empty();
    ensure!(
        !is_split_whole || args.choice.revision.is_none(),
        "the revisions of the parts of {name} differ: give --time"
    );
    if args.into_tenant.as_deref() != Some(name) {
        let was_split = |part: &daymark_proxy::records::Part| part.since <= unix_secs(args);
        for part in record.parts.iter().filter(|part| name == whole && was_split(part)) {
            errln!("warning: this leaves out {}, which is the tenant {}", part.prefix, part.name);
        }
        if record.part(name).is_some_and(|part| !was_split(part)) {
            errln!("note: {name} was not split off at that time, so this has all keys of {whole}");
        }
    }
    let source = |name: &str| source(args, runtime, (&whole, &record), name);
    let Some(into) = &args.into_tenant else { return super::restore(&source(name)?, runtime) };
    let parts = record
        .parts
        .iter()
        .filter(|_| is_split_whole && into == name)
        .map(|part| (part.name.as_str(), part.name.as_str()));
    let mut wanted: Vec<_> = [(name, into.as_str())].into_iter().chain(parts).collect();
    if is_split_whole && into == name && !args.replace {
        wanted.retain(|(own, _)| {
            let cell = &record.place(own).cell;
            let is_missing = cell.is_empty()
                || matches!(runtime.wait(async { fleet.cell(cell).await?.serves(own).await }), Ok(false));
            if !is_missing {
                errln!("{own} stays as it is, in {cell}");
            }
            is_missing
        });
        ensure!(!wanted.is_empty(), "the tenant {into} exists with all its parts: give --replace, or another name");
    }
    // All are read before the first one is replaced.
    let read = |(from, into)| {
        let source = source(from)?;
        errln!("reading {} from {}", source.reach.tenant().unwrap_or_default(), source.from);
        source.exported(runtime).map(|exported| (from, into, exported))
    };
    let exported: Vec<_> = wanted.into_iter().map(read).collect::<anyhow::Result<_>>()?;
    for (from, into, (file, numbering, saved)) in exported {
        let mut settings = saved.and_then(|tenant| tenant.settings).unwrap_or_default();
        if from != into {
            settings = TenantSettings { client_names: Vec::new(), suspended: false, protected: false, ..settings };
        } else if args.without_client_names {
            settings.client_names.clear();
        }
        let wish = Wish { pool: None, cell: args.reach.cell().filter(|_| from == name) };
        let restore =
            runtime.wait(fleet.begin_restore(into, &settings, wish)).map_err(|error| explain(error.into()))?;
        let allow_unprotected = args.allow_unprotected || restore.destination.allow_unprotected;
        let destination = Destination { replace: restore.exists, allow_unprotected, ..restore.destination.clone() };
        let filled = match restore.exists && !args.replace {
            true => Err(anyhow::anyhow!("the tenant {into} exists: give --replace, or another name")),
            false => runtime
                .wait(tenant_fill::fill(&restore.cell.root, &destination, file.into(), restore.numbering(numbering)))
                .map_err(Into::into),
        };
        let (_, revision) = runtime.wait(fleet.end_restore(&restore, filled)).map_err(explain)?;
        errln!("restored revision {revision} into the tenant {into}, in the cell {}", restore.cell.name);
    }
    Ok(())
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
    let in_cell = |cell: &str| RestoreArgs {
        from: args.from.replace(CELL, cell),
        reach: args.reach.for_directory().with_tenant(Some(name)),
        ..args.clone()
    };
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
