//! `daymark backup verify`: proves that a backup restores. It runs the code of `daymark backup restore` in a scratch
//! directory, reads the result back, and compares it with the hash that the cluster had. It needs no running cluster.

use daymark_admin::snapshot::{EtcdFile, Numbering};
use daymark_admin::{Error, ErrorKind, Result};

use super::Restore;
use super::choice::{Choice, Wanted};
use super::moment::Moment;
use super::replay::{Checks, Later, replay};
use super::scratch::Scratch;
use super::tenants::{Options, State, Tenants};
use crate::event::{Compared, Event};
use crate::files::catalog::Catalog;
use crate::files::users::INITIAL;
use crate::snapshot::directory::NewMember;

impl Restore {
    /// Restores the chosen state of a continuous backup into a scratch directory, with all checks, and removes it again.
    /// Reports [`Event::Verified`] for the cluster and for each tenant.
    pub fn verify(&self) -> Result<()> {
        let cluster = self.from.place()?;
        let progress = &self.from.progress;
        let (place, catalog, wanted, tenants) = match &self.tenant {
            Some(name) => {
                let state = State::find(&cluster, name, &Choice { ignores_settings: true, ..self.choice })?;
                self.check_current(&state)?;
                let State { place, wanted, .. } = state;
                let catalog = Catalog::read(&place)?;
                (place, catalog, wanted, None)
            }
            None => {
                let Moment { catalog, wanted, tenants } = Moment::find(&cluster, &self.choice)?;
                (cluster.clone(), catalog, wanted, Some(tenants))
            }
        };
        let (numbering, checks) = (Numbering::RaiseBy(1), Checks::Everything);
        let options = Options { numbering: Some(numbering), checks, left_out: &self.without_tenants };
        let report = |tenant, Wanted { series, revision, .. }: Wanted, compared: Compared| {
            progress.report(Event::Verified { tenant, series, revision, compared })
        };
        let report_tenant = |name, wanted, compared| report(Some(name), wanted, compared);
        let restore = |wanted: Wanted, tenants: Option<&Tenants<'_>>| {
            let scratch = Scratch::create(&self.from.scratch_dir, progress)?;
            let directory = NewMember::scratch(scratch.path(), progress)?;
            let mut build = |file: &EtcdFile, later: &Later<'_>| {
                directory.fill_with(file, Some(later), numbering, &|import| {
                    tenants.map_or(Ok(()), |tenants| tenants.restore(file, import, &options, &report_tenant))
                })
            };
            let compared = replay(&place, &catalog, wanted, checks, directory.path(), &mut build)?;
            report(None, wanted, compared);
            Ok::<_, Error>(compared)
        };
        let compared = restore(wanted, tenants.as_ref())?;
        // The backup has a hash for about one revision of each file, so a neighbour may have to serve. Only its keys
        // matter.
        let has = |revision: &i64| {
            let mut spans = catalog.spans().into_iter().filter(|span| span.series == wanted.series);
            spans.any(|span| (span.from_revision..=span.to_revision).contains(revision))
        };
        match compared.other_summary_revision.filter(|_| compared.summary.is_none()).filter(has) {
            Some(revision) => {
                match restore(Wanted { revision, is_exact: true, time: None, auth_version: INITIAL, ..wanted }, None) {
                    Err(error) if error.kind() != ErrorKind::BackupTooNew => Err(error),
                    _ => Ok(()),
                }
            }
            None => Ok(()),
        }
    }
}
