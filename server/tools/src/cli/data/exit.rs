//! etcdctl's exit codes. A command gives its error one of them, and `daymark etcdctl` exits with it. Daymark's own
//! commands exit with 1 after every such error.

use std::fmt::Display;

/// The exit codes of etcdctl after an error.
#[derive(Copy, Clone)]
pub enum Exit {
    Error = 1,
    BadConnection = 2,
    /// The lines of `txn` or `watch -i` are wrong.
    InvalidInput = 3,
    /// A flag has a value that the command does not support.
    BadFeature = 4,
    Interrupted = 5,
    BadArguments = 128,
}

/// An error with its exit code.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct Failure {
    pub code: u8,
    pub text: String,
}

impl Exit {
    /// An error with this exit code.
    pub fn because(self, reason: impl Display) -> anyhow::Error {
        Failure { code: self as u8, text: format!("{reason:#}") }.into()
    }
}
