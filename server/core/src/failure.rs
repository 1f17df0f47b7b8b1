//! [`Failure`], the reason for which a member cannot go on. Its facts are for people. What happens next, such as a
//! repair or the choice of a remedy, depends only on its [`Cause`], because texts change and contain users' keys.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use rustix::io::Errno;

/// A callback that stops the member, or has it repaired. Any thread may call it, and several failures may lead to
/// several calls.
pub type OnFatal = Arc<dyn Fn(Failure) + Send + Sync>;

/// Why a member cannot go on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub facts: String,
    pub cause: Cause,
}

/// What kind of thing has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The stored data in this file or directory is corrupt, unreadable or missing.
    Damage(PathBuf),
    /// The state lacks entries that the log has released.
    StateBehindLog,
    /// The operating system has refused something.
    System(Errno),
    /// The member was removed from its cluster. The process exits with 0, so that a supervisor does not restart it.
    Removed,
    Other,
}

impl Failure {
    /// Puts the name of the part that has failed in front of the facts.
    pub fn in_part(self, part: &str) -> Self {
        Self { facts: format!("{part}: {}", self.facts), ..self }
    }
}

impl From<String> for Failure {
    fn from(facts: String) -> Self {
        Self { facts, cause: Cause::Other }
    }
}

impl From<&str> for Failure {
    fn from(facts: &str) -> Self {
        facts.to_owned().into()
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.facts)
    }
}
