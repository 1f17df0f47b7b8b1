//! Errors that keep a member from starting or make it stop. Each has a cause and a remedy, which `main` logs for the
//! operator before the process exits. This file also chooses the remedies for errors of storage, Raft and the operating
//! system.

use std::fmt;

use daymark_net::listen::listener::BindError;
use daymark_net::listen::tls::files::TlsError;
use daymark_storage::StorageError;

/// Why a member did not start.
#[derive(Debug)]
pub struct StartError {
    /// What went wrong.
    pub cause: String,
    /// What the operator should do about it.
    pub remedy: String,
    /// Whether the member was removed from its cluster. The process then exits with 0, so that a supervisor does not
    /// restart it.
    pub is_removal: bool,
}

impl StartError {
    pub fn new(cause: impl fmt::Display, remedy: impl fmt::Display) -> Self {
        Self { cause: cause.to_string(), remedy: remedy.to_string(), is_removal: false }
    }
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.cause, self.remedy)
    }
}

impl std::error::Error for StartError {}

impl From<BindError> for StartError {
    fn from(error: BindError) -> Self {
        Self::new(&error, error.remedy())
    }
}

impl From<TlsError> for StartError {
    fn from(error: TlsError) -> Self {
        Self::new(error.cause, error.remedy)
    }
}

impl From<StorageError> for StartError {
    fn from(error: StorageError) -> Self {
        let remedy = match &error {
            StorageError::InUse { .. } => "stop the other process or choose another --data-dir",
            StorageError::Format { what, .. } if LOST_PARTS.iter().any(|lost| what.contains(lost)) => {
                return Self::new(error, format!("nothing is repaired by guessing: {REPLACE}"));
            }
            StorageError::Format { .. } => "choose another --data-dir or the version that wrote this one",
            _ => match (of_system(&error.to_string()), &error) {
                (Some(remedy), _) => remedy,
                (None, StorageError::Io { .. }) => "make the directory readable and writable for this user",
                _ => return Self::new(error, format!("nothing is repaired by guessing: {REPLACE}")),
            },
        };
        Self::new(error, remedy)
    }
}

/// Words of the errors for a database that has lost a part of itself.
pub(crate) const LOST_PARTS: [&str; 3] = ["No such file or directory", "CURRENT is missing", "it has no family"];

/// The remedy for an error of the operating system, which may be part of another error's text.
fn of_system(text: &str) -> Option<&'static str> {
    const REMEDIES: [(&str, &str); 7] = [
        ("no space left", "free space on that file system"),
        ("disk quota exceeded", "free space, or raise the disk quota of this user"),
        (
            "read-only file system",
            "make it writable (mount -o remount,rw); if the system has made it read-only, see why in its log (dmesg)",
        ),
        ("permission denied", "make the directory readable and writable for this user, as by chown -R"),
        ("too many open files", "raise the limit of open files (ulimit -n, LimitNOFILE= of a systemd unit)"),
        ("input/output error", "see in the system's log (dmesg) what is wrong with the disk, and replace it"),
        ("not a directory", "choose another --data-dir: a file has that name"),
    ];
    let text = text.to_lowercase();
    REMEDIES.iter().find(|(words, _)| text.contains(words)).map(|(_, remedy)| *remedy)
}

/// Returns the remedy for a running member that has stopped because of a fatal error. `facts` is the text of the error.
pub fn remedy_of_stop(facts: &str) -> String {
    const AGAIN: &str = "start the member again: it has everything that was acknowledged";
    match of_system(facts) {
        Some(remedy) => format!("{remedy}; then {AGAIN}"),
        None if facts.contains("corrupt data") => format!("nothing is repaired by guessing: {REPLACE}"),
        None => format!(
            "{AGAIN}; if it stops for the same reason, this is a fault of Daymark: report this line, and {REPLACE}"
        ),
    }
}

/// The remedy for a member whose data is lost or damaged: replace the member. The new member gets the data from the
/// rest of the cluster.
pub(crate) const REPLACE: &str = "replace this member: find its id with `daymark member list`, remove it with `daymark member \
                                  remove`, delete its data directory, add it with `daymark member add` and start it with the \
                                  flags that the answer shows; a member that was alone is restored from a snapshot";

impl From<daymark_raft::StartError> for StartError {
    fn from(error: daymark_raft::StartError) -> Self {
        use daymark_raft::StartError as Raft;
        match &error {
            Raft::StateBehindLog { .. } | Raft::LogBehindState { .. } | Raft::VoteBehindLog { .. } => {
                Self::new(&error, format!("restore the data directory as a whole, as it was last; else {REPLACE}"))
            }
            _ => Self::new(&error, "choose a data directory that belongs to this member"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Error, ErrorKind};
    use std::path::Path;

    use super::*;

    #[test]
    fn errors_of_the_system_have_remedies() {
        let io = |kind: ErrorKind| StorageError::io("creating", Path::new("/d"), kind.into());
        let of_system = |number| StorageError::io("creating", Path::new("/d"), Error::from_raw_os_error(number));
        for (error, remedy) in [
            (io(ErrorKind::StorageFull), "free space"),
            (of_system(30), "make it writable"),
            (of_system(13), "make the directory readable and writable"),
            (of_system(24), "raise the limit of open files"),
            (StorageError::Backend { what: "IO error: /d/db/LOCK: Permission denied".into() }, "make the directory"),
            (StorageError::Invariant { what: "x".into() }, "nothing is repaired by guessing"),
        ] {
            let error = StartError::from(error);
            assert!(error.remedy.starts_with(remedy), "{error}");
        }
    }

    #[test]
    fn a_stopped_member_has_a_remedy() {
        for (facts, remedy) in [
            (
                "log: no space left for /d/wal: free space on its file system",
                "free space on that file system; then start",
            ),
            ("upkeep: backend: IO error: No space left on device", "free space"),
            ("log: writing failed on /d: Read-only file system (os error 30)", "make it writable"),
            ("apply: corrupt data in /d/x at offset 7: y", "nothing is repaired by guessing: replace this member"),
            ("panicked at x.rs:1: y", "start the member again: it has everything that was acknowledged; if it stops"),
        ] {
            let told = remedy_of_stop(facts);
            assert!(told.starts_with(remedy), "{facts}: {told}");
        }
    }
}
