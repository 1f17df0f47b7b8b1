//! Errors that keep a member from starting or make it stop. Each has a cause and a remedy, which `main` logs for the
//! operator before the process exits. This file also chooses the remedies for errors of storage, Raft and the operating
//! system.

use std::fmt;

pub use daymark_core::failure::{Cause, Failure};
use daymark_net::listen::listener::BindError;
use daymark_net::listen::tls::files::TlsError;
use daymark_storage::StorageError;
use rustix::io::Errno;

/// Why a member did not start.
#[derive(Debug)]
pub struct StartError {
    /// What went wrong.
    pub cause: String,
    /// What the operator should do about it.
    pub remedy: String,
    /// What kind of thing has failed.
    pub kind: Cause,
}

impl StartError {
    pub fn new(cause: impl fmt::Display, remedy: impl fmt::Display) -> Self {
        Self { cause: cause.to_string(), remedy: remedy.to_string(), kind: Cause::Other }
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
        Self { kind: error.errno().map_or(Cause::Other, Cause::System), ..Self::new(&error, error.remedy()) }
    }
}

impl From<TlsError> for StartError {
    fn from(error: TlsError) -> Self {
        Self::new(error.cause, error.remedy)
    }
}

impl From<StorageError> for StartError {
    fn from(error: StorageError) -> Self {
        let remedy = match (&error, error.errno().and_then(of_system)) {
            (_, Some(remedy)) => remedy.to_owned(),
            (StorageError::InUse { .. }, _) => "stop the other process or choose another --data-dir".into(),
            (StorageError::Format { .. }, _) => "choose another --data-dir or the version that wrote this one".into(),
            (StorageError::Io { .. }, _) => "make the directory readable and writable for this user".into(),
            _ => format!("nothing is repaired by guessing: {REPLACE}"),
        };
        let Failure { facts, cause } = error.into();
        Self { cause: facts, remedy, kind: cause }
    }
}

/// The remedy for an error of the operating system.
fn of_system(errno: Errno) -> Option<&'static str> {
    Some(match errno {
        Errno::NOSPC => "free space on that file system",
        Errno::ROFS => {
            "make it writable (mount -o remount,rw); if the system has made it read-only, see why in its log (dmesg)"
        }
        Errno::ACCESS => "make the directory readable and writable for this user, as by chown -R",
        Errno::MFILE | Errno::NFILE => "raise the limit of open files (ulimit -n, LimitNOFILE= of a systemd unit)",
        Errno::IO => "see in the system's log (dmesg) what is wrong with the disk, and replace it",
        Errno::NOTDIR => "choose another --data-dir: a file has that name",
        _ => return None,
    })
}

/// Returns the remedy for a running member that has stopped because of a fatal error.
pub fn remedy_of_stop(cause: &Cause) -> String {
    const AGAIN: &str = "start the member again: it has everything that was acknowledged";
    match cause {
        Cause::System(errno) if let Some(remedy) = of_system(*errno) => format!("{remedy}; then {AGAIN}"),
        Cause::Damage(_) => format!("nothing is repaired by guessing: {REPLACE}"),
        _ => format!(
            "{AGAIN}; if it stops for the same reason, this is a fault of Daymark: report this line, and {REPLACE}"
        ),
    }
}

/// The remedy for a member whose data is lost or damaged: replace the member. The new member gets the data from the
/// rest of the cluster.
pub(crate) const REPLACE: &str = "replace this member: find its id with `daymark member list`, remove it with `daymark member \
                                  remove`, delete its data directory, add it with `daymark member add` and start it with the \
                                  flags that the answer shows; a member that was alone is restored from a snapshot, which \
                                  `daymark snapshot salvage` can make from a copied or damaged directory before you delete it";

impl From<daymark_raft::StartError> for StartError {
    fn from(error: daymark_raft::StartError) -> Self {
        use daymark_raft::StartError as Raft;
        let restore = format!("restore the data directory as a whole, as it was last; else {REPLACE}");
        match error {
            Raft::StateBehindLog { .. } => Self { kind: Cause::StateBehindLog, ..Self::new(error, restore) },
            Raft::LogBehindState { .. } | Raft::VoteBehindLog { .. } => Self::new(error, restore),
            Raft::Storage(error) => error.into(),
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
            (
                StorageError::System { path: "/d".into(), errno: Errno::ACCESS, what: "LOCK".into() },
                "make the directory",
            ),
            (StorageError::Invariant { what: "x".into() }, "nothing is repaired by guessing"),
        ] {
            let error = StartError::from(error);
            assert!(error.remedy.starts_with(remedy), "{error}");
        }
    }

    #[test]
    fn a_stopped_member_has_a_remedy() {
        for (error, remedy) in [
            (StorageError::Full { path: "/d/wal".into() }, "free space on that file system; then start"),
            (StorageError::io("writing", Path::new("/d"), Errno::ROFS.into()), "make it writable"),
            (StorageError::corrupt(Path::new("/d/x"), 7, "y"), "nothing is repaired by guessing: replace this member"),
            (
                StorageError::Invariant { what: "the key `no space left, corrupt data`".into() },
                "start the member again",
            ),
        ] {
            let told = remedy_of_stop(&Failure::from(error.clone()).cause);
            assert!(told.starts_with(remedy), "{error}: {told}");
        }
    }
}
