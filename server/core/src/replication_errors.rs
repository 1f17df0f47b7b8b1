//! What a client is told when Raft or storage fails. The conversions have to stand in the crate of [`Error`].

use daymark_base::raft_error::{ChangeError, ProposeError, TransferError};
use daymark_base::storage_error::{ReadError, StorageError};

use crate::error::Error;
use crate::failure::{Cause, Failure};

impl From<TransferError> for Error {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::NotLeader => Self::NotLeader,
            TransferError::NotVoter { .. } | TransferError::NoTarget => Self::BadLeaderTransferee,
            TransferError::TimedOut => Self::TransferTimedOut,
            TransferError::Stopped => Self::Stopped,
        }
    }
}

impl From<ChangeError> for Error {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::NotLeader => Self::NotLeader,
            ChangeError::Unfit => Self::MemberNotFound,
            ChangeError::LeaderLost => Self::TimedOutByLeaderLoss,
            ChangeError::Stale | ChangeError::Busy | ChangeError::TimedOut => Self::TimedOut,
            ChangeError::Stopped => Self::Stopped,
        }
    }
}

impl From<StorageError> for Error {
    fn from(error: StorageError) -> Self {
        Self::internal(error)
    }
}

impl From<StorageError> for Failure {
    fn from(error: StorageError) -> Self {
        let damage = error.damaged_path().map(|path| Cause::Damage(path.into()));
        Self { cause: damage.or(error.errno().map(Cause::System)).unwrap_or(Cause::Other), facts: error.to_string() }
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Compacted => Self::Compacted,
            ReadError::Future => Self::FutureRevision,
            // Clients get this error only for reads in a transaction that writes. Other reads continue on the pool, or
            // have lost their caller.
            ReadError::TooLong => Self::ReadTooLong,
            ReadError::Storage(error) => error.into(),
        }
    }
}

impl From<ProposeError> for Error {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NoLeader => Self::NoLeader,
            ProposeError::LeaderChanged => Self::LeaderChanged,
            ProposeError::LeaderLost => Self::TimedOutByLeaderLoss,
            ProposeError::TimedOut => Self::TimedOut,
            ProposeError::TooManyRequests => Self::TooManyRequests,
            ProposeError::DiskFull => Self::NoSpace,
            ProposeError::Stopped => Self::Stopped,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_with_an_unknown_result_time_out() {
        let writes = [ProposeError::LeaderLost, ProposeError::TimedOut].map(Error::from);
        let changes = [ChangeError::LeaderLost, ChangeError::TimedOut].map(Error::from);
        for error in writes.iter().chain(&changes) {
            assert!(error.text().starts_with("etcdserver: request timed out"), "{error}");
        }
    }
}
