//! Gets an intact snapshot for a repair or a take-over from whichever other member can give one.
//!
//! The best source is asked first. Making a snapshot takes minutes for a large state, and for ever on a disk that
//! hangs, and nobody can tell these apart. So a source is never given up for being slow. The next one is asked beside
//! it, and the first offer wins.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use daymark_raft::{FetchError, Offered, ask_for_state};
use daymark_state::apply::state::members::MEMBERSHIP;
use daymark_storage::backend::rocks::{RocksBackend, RocksOptions};
use daymark_storage::backend::{Backend, CopyMode};
use daymark_storage::snapshot::{Received, Replacement};
use daymark_storage::wal::{Identity, Vote};
use daymark_storage::{LogId, StorageError};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::notes::Peer;
use crate::peers::connect::dial_urls;
use crate::peers::tls::PeerTls;

/// The first source works alone for so many election timeouts. The time doubles with each further one, because each
/// reads its whole state.
const HEAD_START_ELECTIONS: u32 = 2;
/// How long a source may make its snapshot. It reads 32 GiB twice in this time at 40 MB a second.
const MAKING_MAX: Duration = Duration::from_secs(30 * 60);

/// Why there is no intact snapshot.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NoSnapshot {
    #[error("this member was removed from the cluster")]
    Removed,
    /// This member's disk is full, or has failed.
    #[error("{0}")]
    Disk(StorageError),
    /// What each source has failed with.
    #[error("{0}")]
    Sources(String),
}

/// Another member, as a source of a snapshot.
struct Source {
    id: u64,
    urls: Vec<String>,
    /// How often it has failed. Its URLs and addresses take turns by this number.
    failures: usize,
    why: String,
    /// The most bytes that one of its transfers has reached.
    furthest: u64,
    /// Its snapshot was damaged or too large, and it would send the same one again.
    is_bad: bool,
}

impl Source {
    fn fail(&mut self, why: &dyn std::fmt::Display) {
        let why = format!("{}: {why}", self.urls.join(","));
        if why != self.why {
            tracing::warn!(error = why, "a member has sent no intact snapshot");
        }
        (self.why, self.failures) = (why, self.failures + 1);
    }
}

/// A member that needs a state, as it asks the others.
pub(crate) struct Asking<'a> {
    pub(crate) identity: Identity,
    /// The state must have this entry.
    pub(crate) least: LogId,
    pub(crate) tls: Option<&'a PeerTls>,
    pub(crate) election: Duration,
    /// The other members are asked until none has made progress for so long.
    pub(crate) timeout: Duration,
}

impl Asking<'_> {
    /// Returns an intact snapshot and the vote of its sender. `peers` has the best source first.
    pub(crate) async fn fetch(&self, peers: Vec<Peer>, into: &mut Replacement) -> Result<(Received, Vote), NoSnapshot> {
        let source = |same: &[Peer]| {
            let urls = same.iter().map(|(_, url)| url.clone()).collect();
            Source { id: same[0].0, urls, failures: 0, why: String::new(), furthest: 0, is_bad: false }
        };
        let mut sources: Vec<_> = peers.chunk_by(|one, other| one.0 == other.0).map(source).collect();
        let (mut progress_at, mut full) = (Instant::now(), None);
        loop {
            let until = progress_at + self.timeout;
            let Some((place, offered)) = self.first_offer(&mut sources, until).await? else { break };
            let mut source = sources.remove(place);
            let before = into.received_bytes();
            match offered.receive(into).await.map(|vote| (into.verify(MEMBERSHIP, open), vote)) {
                Ok((Ok(received), vote)) => return Ok((received, vote)),
                // The files of another member may be smaller.
                Err(FetchError::Storage(error @ StorageError::Full { .. })) => {
                    (source.is_bad, full) = (true, Some(error))
                }
                Ok((Err(error), _)) | Err(FetchError::Storage(error)) if error.errno().is_some() => {
                    return Err(NoSnapshot::Disk(error));
                }
                Ok((Err(error), _)) => {
                    source.fail(&error);
                    (source.is_bad, progress_at) = (true, Instant::now());
                }
                Err(error) => source.fail(&error),
            }
            let received = into.received_bytes();
            // Only a new record counts, or transfers that always break at the same place would go on for ever.
            if received > source.furthest {
                (progress_at, source.furthest) = (Instant::now(), received);
            }
            // A transfer that has made progress continues. Otherwise the others go first.
            sources.insert(if received > before { 0 } else { sources.len() }, source);
            if Instant::now() >= progress_at + self.timeout {
                break;
            }
            sleep(self.election / 10).await;
        }
        let whys: Vec<_> = sources.into_iter().map(|source| source.why).collect();
        Err(full.map_or_else(|| NoSnapshot::Sources(whys.join("; ")), NoSnapshot::Disk))
    }

    /// Asks `sources` in their order, each after a head start of those before or as soon as one fails. A source that
    /// fails is asked again after an election timeout, after `until` only while an earlier question is open. Returns
    /// the first offer, and the index of its source.
    async fn first_offer(
        &self,
        sources: &mut [Source],
        until: Instant,
    ) -> Result<Option<(usize, Offered)>, NoSnapshot> {
        let ask = |place: usize, source: &Source, pause| {
            let (id, urls, turn) = (source.id, source.urls.clone(), source.failures);
            async move {
                sleep(pause).await;
                (place, self.ask(id, &urls, turn).await)
            }
        };
        let places: Vec<_> = (0..sources.len()).filter(|place| !sources[*place].is_bad).collect();
        let (mut unasked, mut asked) = (places.into_iter(), FuturesUnordered::new());
        let (mut next_at, mut head_start) = (Instant::now(), HEAD_START_ELECTIONS * self.election);
        // The sources that were asked before `until`, or for the first time, and have not answered.
        let mut open = BTreeSet::new();
        while unasked.len() > 0 || !asked.is_empty() {
            tokio::select! {
                biased;
                Some((place, answer)) = asked.next() => match answer {
                    Ok(offered) => return Ok(Some((place, offered))),
                    Err(FetchError::Removed) => return Err(NoSnapshot::Removed),
                    Err(error) => {
                        if sources[place].failures == 0 {
                            next_at = Instant::now();
                        }
                        sources[place].fail(&error);
                        if Instant::now() >= until {
                            open.remove(&place);
                        }
                        if !open.is_empty() {
                            asked.push(ask(place, &sources[place], self.election));
                        }
                    }
                },
                () = sleep_until(next_at), if unasked.len() > 0 => {
                    let place = unasked.next().expect("one is left");
                    tracing::info!("peer-urls" = ?sources[place].urls, "asking a member for a snapshot");
                    open.insert(place);
                    asked.push(ask(place, &sources[place], Duration::ZERO));
                    (next_at, head_start) = (Instant::now() + head_start, (2 * head_start).min(self.timeout));
                }
            }
        }
        Ok(None)
    }

    async fn ask(&self, id: u64, urls: &[String], turn: usize) -> Result<Offered, FetchError> {
        let dialed = dial_urls(urls, self.tls, 2 * self.election, turn).await;
        let stream = dialed.map_err(|error| FetchError::Source(error.to_string()))?;
        let too_long = |_| FetchError::Source(format!("it has made no snapshot within {MAKING_MAX:?}"));
        timeout(MAKING_MAX, ask_for_state(stream, self.identity, id, self.least)).await.map_err(too_long)?
    }
}

/// Opens a received state to read a few rows.
pub(crate) fn open(dir: &Path) -> daymark_storage::Result<Arc<dyn Backend>> {
    let options = RocksOptions { memory_budget_bytes: 8 << 20, ..RocksOptions::new(dir) };
    Ok(RocksBackend::open_as(options, CopyMode::ReadOnly)?)
}
