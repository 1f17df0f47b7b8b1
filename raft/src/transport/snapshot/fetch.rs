//! A snapshot that its receiver asks for. A member whose state is damaged calls [`ask_for_state`] before its Raft node
//! starts, and any other member answers with [`give`]. A state holds only committed entries, so the sender need not
//! lead, and no quorum is needed.
//!
//! ```text
//!  receiver                                  sender
//!    Want: last released entry         ->      makes a snapshot, and sends Busy meanwhile
//!                                      <-    Offer: vote, manifest       or Refused: why
//!    Have: file, offset                ->      continues there
//!                                      <-    Data, and finally End
//! ```

use bytes::{Buf, BytesMut};

use daymark_storage::snapshot::{Manifest, Replacement};
use daymark_storage::wal::{Identity, Vote, Wal};
use daymark_storage::{LogId, StorageError};

use super::{DATA, END, Failure, HAVE, OFFER, REFUSED};
use super::{busy_while, in_time, put_position, read_frame, read_past_busy, send_files};
use super::{take_position, take_vote, unexpected, write_frame};
use crate::log_store::durably;
use crate::runtime;
use crate::shared::Shared;
use crate::transport::hello::{self, Hello, Kind, PROTOCOL, Refusal};
use crate::transport::interface::PeerStream;
use crate::transport::message::{VOTE_BYTES, Wire};
use crate::transport::snapshot_rate::Pace;
use crate::types::{RaftVote, wal_vote};

/// The kind of the first frame. The number is part of the wire format.
const WANT: u8 = 8;

/// Why a member has not sent its state.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// It knows that the asking member was removed from the cluster.
    #[error("this member was removed from the cluster")]
    Removed,
    /// The disk of the asking member has failed, or is too small.
    #[error("{0}")]
    Storage(StorageError),
    /// The connection has failed, or the other member cannot help.
    #[error("{0}")]
    Source(String),
}

impl From<Failure> for FetchError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Storage(error) => Self::Storage(error),
            other => Self::Source(other.to_string()),
        }
    }
}

/// A snapshot that another member has made, and is ready to send for some seconds.
pub struct Offered {
    stream: PeerStream,
    vote: Vote,
    manifest: Manifest,
}

/// Asks the member `from`, to which `stream` leads, for a state that has all entries up to `least`.
/// Waits as long as that member says that it works on it, which it also does if its disk hangs.
pub async fn ask_for_state(
    stream: PeerStream,
    identity: Identity,
    from: u64,
    least: LogId,
) -> Result<Offered, FetchError> {
    let Identity { cluster_id, member_id: sender } = identity;
    let hello = Hello {
        protocol: PROTOCOL,
        kind: Ok(Kind::Fetch),
        cluster_id,
        sender,
        target: from,
        version: String::new(),
        take_over_id: None,
    };
    let failed = |error: &dyn std::error::Error| FetchError::Source(error.to_string());
    let greeted =
        in_time(async { Ok(hello::handshake(stream, &hello).await) }).await.map_err(|error| failed(&error))?;
    let hello::Accepted { reader, writer, .. } = greeted.map_err(|error| match error.refusal_of(&hello) {
        Some(Refusal::Removed) => FetchError::Removed,
        _ => failed(&error),
    })?;
    let stream = reader.into_stream(writer).map_err(|error| failed(&error))?;
    Ok(want(stream, cluster_id, least).await?)
}

async fn want(mut stream: PeerStream, cluster_id: u64, least: LogId) -> Result<Offered, Failure> {
    write_frame(&mut stream, WANT, &[least.term.to_le_bytes(), least.index.to_le_bytes()].concat()).await?;
    let mut offer = match read_past_busy(&mut stream).await? {
        (OFFER, offer) if offer.len() >= VOTE_BYTES => offer,
        (kind, payload) => return Err(unexpected(kind, &payload)),
    };
    let vote = wal_vote(&take_vote(offer.split_to(VOTE_BYTES))?);
    let manifest = Manifest::decode(&offer).map_err(|_| Failure::Protocol("a manifest that cannot be read"))?;
    if manifest.cluster_id != cluster_id || manifest.applied < least || vote.term < manifest.applied.term {
        return Err(Failure::Protocol("a snapshot that does not fit this member's log"));
    }
    Ok(Offered { stream, vote, manifest })
}

impl Offered {
    /// Receives the snapshot into `replacement`, or the rest if that has its beginning. Returns the sender's vote, for
    /// [`fit_log`]. Blocks on the disk, so the runtime must have nothing else to do.
    pub async fn receive(mut self, replacement: &mut Replacement) -> Result<Vote, FetchError> {
        self.receive_files(replacement).await?;
        Ok(self.vote)
    }

    async fn receive_files(&mut self, replacement: &mut Replacement) -> Result<(), Failure> {
        let mut have = BytesMut::new();
        put_position(&mut have, replacement.resume(&self.manifest)?);
        write_frame(&mut self.stream, HAVE, &have).await?;
        loop {
            match read_frame(&mut self.stream).await? {
                (DATA, mut payload) => {
                    let at = take_position(&mut payload).ok_or(Failure::Protocol("data without a place"))?;
                    replacement.write(at, &payload)?;
                }
                (END, _) => return Ok(()),
                (kind, payload) => return Err(unexpected(kind, &payload)),
            }
        }
    }
}

/// Prepares `log` for a fetched state that ends with `applied`, and whose sender had the vote `theirs`. Its worker
/// must run. The next start resets a log that ends before the state.
///
/// Neither change breaks a promise. The member has not voted in a term later than its own. And an entry that differs
/// from a committed one is never committed, nor is any entry behind it.
pub async fn fit_log(log: &Wal, applied: LogId, theirs: Vote) -> Result<(), StorageError> {
    if log.vote().is_none_or(|own| own.term < applied.term) {
        durably(|done| log.save_vote(Vote { committed: false, ..theirs }, done)).await?;
    }
    if log.log_id(applied.index).is_some_and(|own| own != applied) {
        let last_kept = applied.index.checked_sub(1).and_then(|index| log.log_id(index));
        durably(|done| log.truncate_after(last_kept, done)).await?;
    }
    Ok(())
}

/// Answers [`ask_for_state`] of the member `peer`. `vote` returns this member's vote. Errors are logged.
pub(crate) async fn give(mut stream: PeerStream, shared: &Shared, peer: &str, vote: impl FnOnce() -> RaftVote) {
    if let Err(failure) = send(&mut stream, shared, peer, vote).await {
        tracing::warn!(peer, error = %failure, "a member that asked for the state got no snapshot");
        if !matches!(failure, Failure::Connection(_)) {
            // The connection may be lost already.
            let _ = write_frame(&mut stream, REFUSED, failure.to_string().as_bytes()).await;
        }
    }
}

async fn send(
    stream: &mut PeerStream,
    shared: &Shared,
    peer: &str,
    vote: impl FnOnce() -> RaftVote,
) -> Result<(), Failure> {
    let least = match read_frame(stream).await? {
        (WANT, mut want) if want.len() == 16 => LogId { term: want.get_u64_le(), index: want.get_u64_le() },
        (kind, payload) => return Err(unexpected(kind, &payload)),
    };
    let Some(snapshots) = shared.snapshots.as_ref().filter(|_| shared.applied.next_index() > least.index) else {
        return Err(StorageError::Backend { what: format!("the state does not have entry {least} yet") }.into());
    };
    let random = runtime::random_u64();
    let made =
        busy_while(stream, snapshots.run_in_background(move |store| store.snapshot(Some(least), random))).await?;
    write_frame(stream, OFFER, &[&vote().encode()[..], &made.manifest.encode()].concat()).await?;
    let at = match read_frame(stream).await? {
        (HAVE, mut payload) => take_position(&mut payload).ok_or(Failure::Protocol("a place that cannot be read"))?,
        (kind, payload) => return Err(unexpected(kind, &payload)),
    };
    made.note_taken();
    let (applied, bytes) = (made.manifest.applied, made.manifest.total_bytes());
    tracing::info!(peer, %applied, bytes, "sending a snapshot to a member that asked for the state");
    let pace = Pace::new(bytes, peer, shared.log.as_ref());
    send_files(stream, snapshots, &made, at, pace).await?;
    Ok(write_frame(stream, END, b"").await?)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use daymark_storage::sim_disk::SimDisk;
    use daymark_storage::wal::{self, EntryKind, LogEntry, WalOptions};

    use super::*;

    #[tokio::test]
    async fn a_log_loses_only_what_contradicts_the_state() {
        let id = |term, index| LogId { term, index };
        let vote = |term, member| Vote { term, voted_for: Some(member), committed: false };
        for (applied, last, voted) in [
            (id(1, 1), id(3, 3), vote(3, 1)),
            (id(2, 2), id(1, 1), vote(3, 1)),
            (id(4, 3), id(3, 2), vote(5, 2)),
            (id(4, 9), id(3, 3), vote(5, 2)),
        ] {
            let options = WalOptions { segment_bytes: 4096, ..WalOptions::new("/wal", Identity::default()) };
            let (log, worker, _) = Wal::open(Arc::new(SimDisk::new(1)), options).expect("opened");
            wal::run(worker, |error| panic!("{error}"));
            let entry = |id| LogEntry { id, kind: EntryKind::Blank, payload: Default::default() };
            let entries = [id(1, 0), id(1, 1), id(3, 2), id(3, 3)].map(entry);
            durably(|done| log.save_vote(vote(3, 1), done)).await.expect("voted");
            durably(|done| log.append(entries.into(), done)).await.expect("appended");
            fit_log(&log, applied, vote(5, 2)).await.expect("fitted");
            assert_eq!((log.last(), log.vote()), (Some(last), Some(voted)), "{applied}");
        }
    }
}
