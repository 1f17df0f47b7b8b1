//! The preset `incidents`: what the clients of one follower notice of maintenance, slow disks, bad links and failed
//! members.
//!
//! `plan` lists the incidents, and `stage` carries one out. Meanwhile `load` sends requests through `client`, which
//! follows the rules of `retry`, and `leases` renews leases. `audit` checks the writes afterwards, and `results` counts
//! the late requests.

mod audit;
mod client;
mod leases;
mod load;
mod plan;
mod results;
mod retry;
mod stage;

pub use plan::{Incident, IncidentSettings};
pub use results::{Incidents, Run, SLOT, Skipped};
pub use stage::perform;
