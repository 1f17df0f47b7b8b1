//! The commands for operators, as processes against real members.
//! `./test.sh --system --no-capture commands::` shows what they print.

mod check;
mod connecting;
mod data;
mod demo;
mod etcdctl;
mod maintenance;
mod restart;
mod status;
mod text;

use daymark_tests::cluster::{Builder, Cluster, Probe};

/// The members `a`, `b` and so on, whose health is checked as an operator would check it.
pub fn lettered(size: usize) -> Builder {
    Cluster::builder(size).names('a'..).flags(&["--bcrypt-cost=4"]).probe(Probe::Command)
}
