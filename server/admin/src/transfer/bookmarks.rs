//! Copies the bookmarks of the old cluster into the new one, each with its id, its owner, its state and the events that
//! it holds. Both clusters have the same revisions, so a consumer resumes in the new one as after a restart.
//!
//! A copy is created at the current revision, and is then moved back to the revision of the original. The new cluster
//! takes the events from its own history. Those that are compacted there come from the original.
//!
//! That may take long, so [`prepare`] does it before the switch. [`finish`] runs while the old cluster refuses writes
//! and acknowledgements, and has only the latest changes left to copy.

use std::collections::BTreeMap;

use daymark_api::mvccpb::Event;
use daymark_client::bookmark::{Bookmark, BookmarkOptions, Bookmarks, Lag, Origin, State, must_list_again};
use daymark_client::position::{has_skipped, range_of};
use daymark_client::watch::Update;
use daymark_client::{Client, ClientError, Refusal};
use futures_util::{StreamExt, TryStreamExt, stream};
use prost::Message;
use tokio::sync::Mutex;

use super::copier::Ends;
use super::replay::is_too_large;
use super::{Event as Report, POLL_INTERVAL, is_transient};
use crate::{Context, Error, Progress, Remedy, Result, positions, source};

/// The maximum number of bookmarks that are copied at a time.
const COPIES_MAX: usize = 32;
/// A request has at most this many bytes of events, unless one revision has more.
const REQUEST_BYTES: usize = 256 << 10;
/// The maximum lag of a copy before the switch. Its consumer cannot advance it yet, so it must not be lost.
const UNBOUNDED: Lag = Lag { revisions: 0, bytes: i64::MAX, seconds: 0 };

/// Copies the bookmarks while their consumers go on. Returns their number.
pub async fn prepare(ends: &Ends) -> Result<usize> {
    Copier::new(ends, false).copy_all().await
}

/// Makes the bookmarks of the new cluster equal to those of the old one. The old cluster must be stopped, and the new
/// one must have its last revision and its leases. Retries while a cluster does not answer.
pub async fn finish(ends: &Ends) -> Result<()> {
    loop {
        match Copier::new(ends, true).copy_all().await {
            Err(error) if is_transient(&error) => tokio::time::sleep(POLL_INTERVAL).await,
            outcome => return outcome.map(drop),
        }
    }
}

struct Copier {
    old: Bookmarks,
    new: Bookmarks,
    old_cluster: Client,
    new_cluster: Client,
    progress: Progress<Report>,
    /// Whether the old cluster is stopped.
    is_final: bool,
    /// Held while the compacted events of a bookmark are in memory.
    importing: Mutex<()>,
}

impl Copier {
    fn new(ends: &Ends, is_final: bool) -> Self {
        Self {
            old: ends.old.store.bookmarks(),
            new: ends.new.store.bookmarks(),
            old_cluster: ends.old.store.clone(),
            new_cluster: ends.new.store.clone(),
            progress: ends.progress.clone(),
            is_final,
            importing: Mutex::new(()),
        }
    }

    async fn copy_all(&self) -> Result<usize> {
        let mut originals = match self.old.list().await {
            Err(error) if is_unknown_call(&error) => return Ok(0),
            listed => listed?,
        };
        // The consumer of a lost bookmark lists again, as it does if there is none.
        originals.retain(|original| original.state() != State::Lost);
        let present = match self.new.list().await {
            Err(error) if is_unknown_call(&error) => {
                if !originals.is_empty() && !self.is_final {
                    self.progress.report(Report::BookmarksLeft(originals.len()));
                }
                return Ok(0);
            }
            listed => listed?,
        };
        if self.is_final {
            let checks: Vec<_> = originals.iter().map(|original| self.has_skipped(original)).collect();
            let mut verdicts = stream::iter(checks).buffered(COPIES_MAX).try_collect::<Vec<_>>().await?.into_iter();
            originals.retain(|_| verdicts.next() == Some(false));
        }
        let by_name: BTreeMap<_, _> = originals.iter().map(|original| (&original.name, original)).collect();
        let mut copies = BTreeMap::new();
        // Outdated copies go first, because their ranges count against the limits.
        for copy in present {
            if by_name.get(&copy.name).is_some_and(|original| is_copy_of(&copy, original)) {
                copies.insert(copy.name.clone(), copy);
            } else {
                self.new.delete(&copy.name).await?;
            }
        }
        let (copies, revision) = (&copies, source::header(&self.new_cluster).await?.revision);
        let copying: Vec<_> = originals.iter().map(|original| self.copy(original, copies, revision)).collect();
        stream::iter(copying).buffer_unordered(COPIES_MAX).try_collect::<()>().await?;
        if self.is_final && !originals.is_empty() {
            self.compare(&originals).await.map_err(|error| error.with_remedy(Remedy::Rerun))?;
            self.progress.report(Report::BookmarksCopied(originals.len()));
        }
        Ok(originals.len())
    }

    /// Whether `original` was advanced past events that its consumer has not handled. A copy would not know that, so the
    /// bookmark is left behind like a lost one. The new cluster must have the last revision.
    async fn has_skipped(&self, original: &Bookmark) -> Result<bool, ClientError> {
        match positions::find(&self.new_cluster, original).await? {
            Some(position) => has_skipped(&self.old_cluster, original, &position.pair).await,
            None => Ok(false),
        }
    }

    /// Creates or updates the copy of `original`. The new cluster has reached `revision`.
    async fn copy(&self, original: &Bookmark, copies: &BTreeMap<String, Bookmark>, revision: i64) -> Result<()> {
        let steps = async {
            let mut copy = match copies.get(&original.name) {
                Some(copy) => copy.clone(),
                None => self.create(original, 0, UNBOUNDED).await?,
            };
            if copy.revision > original.revision {
                copy = self.new.rewind(&copy, original.revision).await?;
            }
            if copy.revision > original.revision {
                copy = self.import(original, copy).await?;
            }
            let is_behind = copy.state() == State::New || copy.revision < original.revision;
            if original.state() == State::Active && is_behind && original.revision <= revision {
                // A consumer may resume from its last event. The copy learns by advancing that no other one follows.
                if copy.state() == State::New {
                    self.new.rewind_with(&copy, self.last_dropped(original).await?, Vec::new()).await?;
                }
                self.new.advance(&copy, original.revision).await?;
            }
            // Until the switch, a lease may be granted again in the new cluster, which would delete the copy.
            if self.is_final {
                self.create(original, original.lease, original.max_lag.unwrap_or_default()).await?;
            }
            Ok::<_, Error>(())
        };
        match steps.await {
            // The consumer has gone on meanwhile. The last pass copies what it has left.
            Err(error) if !self.is_final && error.client_error().is_some_and(must_list_again) => Ok(()),
            outcome => outcome.with_context(|| {
                format!(
                    "the bookmark {:?} was not copied; to go on without it, delete it in the old cluster",
                    original.name
                )
            }),
        }
    }

    async fn create(&self, original: &Bookmark, lease: i64, max_lag: Lag) -> Result<Bookmark, ClientError> {
        let (options, mut origin) = (BookmarkOptions { prev_kv: original.prev_kv, lease, max_lag }, Origin::default());
        (origin.id, origin.owner) = (original.id, original.owner.clone());
        self.new.create_with(&original.name, range_of(original), options, origin).await
    }

    /// The lowest revision after which `original` holds all events. Only the refusal of a watch reveals it.
    async fn last_dropped(&self, original: &Bookmark) -> Result<i64> {
        let mut refused = 0;
        let mut accepted = original.revision;
        // It is usually near, so the steps begin small.
        let mut step = 1_i64;
        while accepted - refused > 1 {
            let after = (accepted - step).max(refused.midpoint(accepted));
            match self.old.watch_from(original, after + 1).next().await {
                Ok(_) => accepted = after,
                Err(error) if error.refusal() == Some(Refusal::BookmarkAhead) => refused = after,
                Err(error) => return Err(error.into()),
            }
            step = step.saturating_mul(16);
        }
        Ok(accepted)
    }

    /// Moves `copy` back to the revision of `original`, with the events that `original` holds.
    async fn import(&self, original: &Bookmark, mut copy: Bookmark) -> Result<Bookmark> {
        let _turn = self.importing.lock().await;
        let (mut watcher, mut events) = (self.old.watch_from(original, original.revision + 1), Vec::new());
        while watcher.revision() < copy.revision {
            if let Update::Events(more) = watcher.next().await? {
                events.extend(more.into_iter().filter(|event| revision_of(event) <= copy.revision));
            }
        }
        while copy.revision > original.revision {
            let last = events.split_off(start_of_last_request(&events));
            let revision = events.last().map_or(original.revision, revision_of);
            copy = match self.new.rewind_with(&copy, revision, last).await {
                Err(error) if is_too_large(&error) => {
                    return Err(error)
                        .context("one of its revisions needs a higher --max-request-bytes in the new cluster");
                }
                moved => moved?,
            };
            // An earlier attempt may have arrived late.
            events.truncate(events.partition_point(|event| revision_of(event) <= copy.revision));
        }
        Ok(copy)
    }

    /// Checks that the new cluster has each of `originals`, and holds as many events for it.
    async fn compare(&self, originals: &[Bookmark]) -> Result<()> {
        let timeless = |bookmark: &Bookmark| Bookmark {
            lag: bookmark.lag.map(|lag| Lag { seconds: 0, ..lag }),
            ..bookmark.clone()
        };
        let copies: BTreeMap<_, _> =
            self.new.list().await?.iter().map(|copy| (copy.name.clone(), timeless(copy))).collect();
        for original in originals {
            let (name, copy) = (&original.name, copies.get(&original.name));
            require!(
                copy == Some(&timeless(original)),
                FailedPrecondition,
                "the bookmark {name:?} differs in the new cluster, whose quota may be too low for it: raise that, or \
                 delete the bookmark in the old cluster"
            );
        }
        Ok(())
    }
}

/// Whether `copy` can be made equal to `original`. An active bookmark cannot move back, and a new one cannot advance.
fn is_copy_of(copy: &Bookmark, original: &Bookmark) -> bool {
    let identity = |of: &Bookmark| (of.id, of.key.clone(), of.range_end.clone(), of.prev_kv);
    let can_follow = match (copy.state(), original.state()) {
        (State::New, State::New) => copy.revision >= original.revision,
        (State::New, State::Active) => true,
        (State::Active, State::Active) => copy.revision <= original.revision,
        _ => false,
    };
    identity(copy) == identity(original) && can_follow
}

/// Where the last revisions of `events` begin that fit into one request together. That is at least one revision.
fn start_of_last_request(events: &[Event]) -> usize {
    let (mut start, mut bytes) = (events.len(), 0);
    for revision in events.chunk_by(|one, next| revision_of(one) == revision_of(next)).rev() {
        bytes += revision.iter().map(Message::encoded_len).sum::<usize>();
        if bytes > REQUEST_BYTES && start < events.len() {
            break;
        }
        start -= revision.len();
    }
    start
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |pair| pair.mod_revision)
}

/// Whether the server is etcd, which has no bookmarks.
fn is_unknown_call(error: &ClientError) -> bool {
    error.refusal() == Some(Refusal::Unimplemented)
}
