//! Decides whether a moment can be restored. Restores, `verify`, `list`, `daymark status` and the metric all ask
//! [`Moment::find`], and then [`Tenants::plan`] for each tenant. They differ only in whether they go on to read the data.

use daymark_admin::{Error, ErrorKind, Result};

use super::choice::{Choice, Wanted};
use super::tenants::Tenants;
use crate::files::catalog::Catalog;
use crate::files::place::Place;

/// The keys, the users and the tenants that a cluster had at one time.
pub struct Moment<'a> {
    pub catalog: Catalog,
    pub wanted: Wanted,
    pub tenants: Tenants<'a>,
}

impl<'a> Moment<'a> {
    /// Finds the moment that `choice` asks for in the backups of a cluster. An error says what is missing.
    pub fn find(place: &'a Place, choice: &Choice) -> Result<Self> {
        let catalog = Catalog::read(place)?;
        let wanted = choice.find(place, &catalog)?;
        if !choice.is_given() && catalog.is_handed_over(wanted.series) {
            let lack = format!(
                "the source was handed over to another cluster, so these backups lack all later writes: use those of \
                 that cluster. --series {:08x} selects the last saved state before the cutover",
                wanted.series
            );
            wanted.accept(place, Error::new(ErrorKind::TenantMoved, lack))?;
        }
        let tenants = Tenants::find(place, &catalog, wanted, choice.lacks_key)?;
        Ok(Self { catalog, wanted, tenants })
    }
}
