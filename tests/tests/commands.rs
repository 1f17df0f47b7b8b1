//! The commands for operators, as processes against real members. `cargo test -- --nocapture` shows what they print.

#[path = "commands/check.rs"]
mod check;
#[path = "commands/fleet.rs"]
mod fleet;
#[path = "commands/maintenance.rs"]
mod maintenance;
#[path = "commands/manual.rs"]
mod manual;
#[path = "commands/restart.rs"]
mod restart;
#[path = "commands/status.rs"]
mod status;
