//! Operations on the tenants of one cluster, as its root.

pub mod apply;
mod checks;
mod fill;
mod profile;
mod replacement;
pub mod sieve;

pub use checks::{check_client_names, check_not_moved, shared_names};
pub use daymark_core::tenant_settings::with_access_of;
pub use fill::{Destination, Event, Staged, fill, stage};
pub(crate) use profile::no_users;
pub use profile::{Aspect, Profile};
pub use replacement::gives_access;
