//! The commands for operators, as processes against real members. `cargo test -- --nocapture` shows what they print.

mod check;
mod connecting;
mod data;
mod demo;
mod etcdctl;
pub mod fleet;
mod maintenance;
mod manual;
mod restart;
mod status;
mod text;
