//! Finds what `daymark undo` has to write. It reads the changes of the range from the first chosen revision until now.
//! For each key that a chosen revision has changed, it then reads the state before the first such change, and the
//! present one. What is compacted comes from a backup.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_api::mvccpb::{Event, KeyValue, event::EventType};
use daymark_client::ClientError;
use daymark_client::history::Verdict;
use daymark_core::error::Error;
use daymark_storage::mvcc::KeyRange;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::choice::{Namespace, Revisions};
use crate::backup::past::{Past, PastFlags, Point};
use crate::cli::data::changes::{self, Changes, WireRange};
use crate::cli::data::session::Session;
use crate::client_flags::server_error;
use crate::source::{self, granted_ttls};
use crate::times::{Moment, Second};

/// So many keys are read in one transaction, which the rate of a tenant counts as one call. So many of these are under
/// way at once.
const KEYS_OF_READ: usize = 32;
const READS_MAX: usize = 2;
const TRUST: &str = "if you are sure that it is the right one, give --trust-backup";
const FROM_BACKUP: &str = "give --from with the place of a backup";

/// What is to become of one key.
pub struct Step {
    pub key: Bytes,
    /// The key before the first chosen change, and as it was last seen; `None` if it did not exist.
    pub before: Option<KeyValue>,
    pub now: Option<KeyValue>,
    pub fate: Fate,
}

#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Fate {
    /// It is to be written.
    Due,
    /// It was written in this revision. That is 0 if an answer was lost and the revision is not known.
    Written(i64),
    /// It is as it was before.
    Same,
    /// Somebody has changed it afterwards, in this revision; 0 if that is not known.
    ChangedLater(i64),
    /// It had a lease, which has ended.
    LeaseEnded,
    /// With its guard, it exceeds the largest request.
    TooLarge,
    /// Its lease has keys that the user may not write.
    Forbidden,
}

impl Step {
    /// Whether the key had a lease before.
    pub fn has_lease(&self) -> bool {
        self.before.as_ref().is_some_and(|pair| pair.lease != 0)
    }

    /// Whether the key has the value and the lease that it had before.
    pub fn is_back(&self) -> bool {
        let content = |pair: &Option<KeyValue>| pair.as_ref().map(|pair| (pair.value.clone(), pair.lease));
        content(&self.before) == content(&self.now)
    }
}

/// Where the past of a range can be read.
pub struct Sources<'a> {
    session: &'a Session,
    range: &'a WireRange,
    flags: &'a PastFlags,
    /// The revision when the command began.
    pub now: i64,
    /// Opened when it is first needed.
    backup: Option<Past>,
}

impl<'a> Sources<'a> {
    pub async fn new(session: &'a Session, range: &'a WireRange, flags: &'a PastFlags) -> anyhow::Result<Self> {
        Ok(Self { session, range, flags, now: changes::current_revision(session, range).await?, backup: None })
    }

    /// The revision at the end of `second`.
    pub async fn revision_at(&mut self, second: Second) -> anyhow::Result<i64> {
        match self.session.in_time(Moment::find(&self.session.client, second)).await? {
            Moment::At(revision) => Ok(revision),
            _ if self.flags.is_given() => {
                let revision = self.backup(Point::EndOf(second.0)).await?.revision();
                errln!("Warning: a backup knows times only to a few seconds. Check the keys, or give --revision.");
                Ok(revision)
            }
            moment => moment.revision(Second(second.0 + 1), &format!("name revisions, or {FROM_BACKUP}")),
        }
    }

    /// The backup, at `point`. Fails unless it is one of this store.
    async fn backup(&mut self, point: Point) -> anyhow::Result<&Past> {
        let (flags, tenant) = (self.flags.clone(), self.session.tenant().map(str::to_owned));
        let past = tokio::task::spawn_blocking(move || flags.open(tenant.as_deref(), point)).await??;
        let (client, place) = (&self.session.client, past.place());
        let header = changes::read(self.session, &self.range.0, 0).await?.header.unwrap_or_default();
        let is_foreign = past.cluster_id.is_some_and(|id| id != header.cluster_id);
        let verdict = match past.fingerprint.as_ref().filter(|_| !is_foreign) {
            Some(fingerprint) => Some(client.history(daymark_client::KeyRange::All).check(fingerprint).await),
            None => None,
        };
        // Stores may have the same id. So only a state that both still have shows that the backup is of this one.
        let doubt = match verdict {
            Some(Ok(Verdict::Same)) => None,
            None if !is_foreign => Some("it has no hash of the keys"),
            None | Some(Ok(Verdict::Replaced(_))) => {
                bail!("at that point, {place} has the history of another store, or of this one before a restore")
            }
            Some(Ok(Verdict::Compacted { .. })) => {
                Some("it ends before the history begins, unless its next file comes")
            }
            Some(Err(error)) if server_error(&error) == Some(Error::PermissionDenied) => {
                Some("that needs the right to read all keys")
            }
            Some(Err(error)) => return Err(error.into()),
        };
        if let Some(why) = doubt.filter(|_| !self.flags.trust_backup) {
            bail!("the backup in {place} cannot be compared with this store: {why}; {TRUST}");
        }
        Ok(self.backup.insert(past))
    }
}

/// What the changes say about a key that a chosen revision has changed.
struct Trace {
    /// The first such revision.
    first: i64,
    /// The revision of its last change, or 0 if that was a delete.
    mod_revision: i64,
    /// The last revision since `first` that has changed it and is not chosen.
    foreign: Option<i64>,
}

#[derive(Default)]
struct Traces(BTreeMap<Bytes, Trace>);

impl Traces {
    fn note(&mut self, event: &Event, chosen: &Revisions) {
        let Some(KeyValue { key, mod_revision: revision, .. }) = &event.kv else { return };
        let is_chosen = chosen.meets(*revision..=*revision);
        if is_chosen && !self.0.contains_key(key) {
            self.0.insert(Bytes::copy_from_slice(key), Trace { first: *revision, mod_revision: 0, foreign: None });
        }
        if let Some(trace) = self.0.get_mut(key) {
            trace.mod_revision = if event.r#type() == EventType::Put { *revision } else { 0 };
            trace.foreign = if is_chosen { trace.foreign } else { Some(*revision) };
        }
    }
}

/// Returns a step for each key that `chosen` has changed, in the order of the keys.
pub async fn make(
    sources: &mut Sources<'_>,
    chosen: &Revisions,
    namespace: Option<&Namespace>,
    is_forced: bool,
) -> anyhow::Result<Vec<Step>> {
    let (Sources { session, range, now, .. }, Some(first)) = (&*sources, chosen.first()) else { return Ok(Vec::new()) };
    let (session, range, now, keys) = (*session, *range, *now, KeyRange::from_wire(&range.0, &range.1));
    let is_wanted = |key: &[u8]| keys.contains(key) && namespace.is_none_or(|namespace| namespace.has(key));
    let oldest = changes::oldest_from(session, range, first - 1).await?;
    let (mut traces, mut saved, mut next) = (Traces::default(), BTreeMap::new(), first);
    if oldest >= first {
        ensure!(sources.flags.is_given(), "the history before revision {oldest} is compacted; {FROM_BACKUP}");
        let past = sources.backup(Point::Revision(first - 1)).await?;
        let read = || read_backup(past, chosen, oldest, &is_wanted, &mut traces);
        let end;
        (saved, end) = std::thread::scope(|scope| scope.spawn(read).join()).ok().context("reading has panicked")??;
        if chosen.meets(end + 1..=oldest) {
            bail!(
                "the backup ends at revision {end}, and the history begins after {oldest}; wait for the backup's next \
                 file, or end with --until or --revision before that gap"
            );
        }
        if end < oldest {
            errln!(
                "Warning: a key that was created and deleted between the revisions {end} and {oldest} goes unnoticed."
            );
            let keys: Vec<_> = traces.0.keys().map(|key| (key.clone(), oldest)).collect();
            for (trace, pair) in traces.0.values_mut().zip(read_all(session, &keys).await?) {
                let mod_revision = pair.map_or(0, |pair| pair.mod_revision);
                if std::mem::replace(&mut trace.mod_revision, mod_revision) != mod_revision {
                    trace.foreign = Some(mod_revision);
                }
            }
        }
        next = oldest + 1;
    }
    let mut changes = Changes::open(session, range, next, now).await?;
    while let Some(event) = changes.next().await.map_err(explain_compaction)? {
        if event.kv.as_ref().is_some_and(|pair| is_wanted(&pair.key)) {
            traces.note(&event, chosen);
        }
    }
    // What is compacted needs no read.
    let reads = traces.0.iter().flat_map(|(key, trace)| {
        let before = (trace.first >= next).then_some(trace.first - 1);
        before.into_iter().chain([0]).map(|revision| (key.clone(), revision))
    });
    let mut pairs = read_all(session, &reads.collect::<Vec<_>>()).await?.into_iter();
    let look = |(key, trace): (Bytes, Trace)| {
        let before = if trace.first < next { saved.remove(&key) } else { pairs.next().flatten() };
        let now = pairs.next().flatten();
        let mod_revision = now.as_ref().map_or(0, |pair| pair.mod_revision);
        let later = if mod_revision == trace.mod_revision { trace.foreign } else { Some(mod_revision) };
        let fate = later.filter(|_| !is_forced).map_or(Fate::Due, Fate::ChangedLater);
        let step = Step { key, before, now, fate };
        if step.is_back() { Step { fate: Fate::Same, now: None, before: None, ..step } } else { step }
    };
    let mut steps: Vec<_> = traces.0.into_iter().map(look).collect();
    let lease_of = |step: &Step| step.before.as_ref().map(|pair| pair.lease).filter(|id| *id != 0);
    let ttls = granted_ttls(&session.client, steps.iter().filter_map(lease_of).collect()).await?;
    let ended: BTreeSet<_> = ttls.into_iter().filter(|(_, ttl)| *ttl == 0).map(|(id, _)| id).collect();
    for step in steps.iter_mut().filter(|step| lease_of(step).is_some_and(|id| ended.contains(&id))) {
        step.fate = Fate::LeaseEnded;
    }
    Ok(steps)
}

/// Reads each key at its revision; 0 is the current one.
async fn read_all(session: &Session, wanted: &[(Bytes, i64)]) -> anyhow::Result<Vec<Option<KeyValue>>> {
    let pairs = stream::iter(wanted.chunks(KEYS_OF_READ)).map(|some| read_some(session, some)).buffered(READS_MAX);
    pairs.try_concat().await.map_err(|error| explain_compaction(error.into()))
}

async fn read_some(session: &Session, wanted: &[(Bytes, i64)]) -> Result<Vec<Option<KeyValue>>, ClientError> {
    let range = |(key, revision): &(Bytes, i64)| {
        let request = pb::RangeRequest { key: key.clone(), revision: *revision, ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(request)) }
    };
    let request = pb::TxnRequest { success: wanted.iter().map(range).collect(), ..Default::default() };
    let pair = |result: pb::ResponseOp| match result.response {
        Some(pb::response_op::Response::ResponseRange(mut found)) => found.kvs.pop(),
        _ => None,
    };
    match session.read::<pb::TxnResponse>("KV/Txn", request).await {
        Ok(answer) if answer.responses.len() == wanted.len() => Ok(answer.responses.into_iter().map(pair).collect()),
        // The transaction may exceed a limit of the member. Any other error comes again.
        _ => {
            let mut pairs = Vec::new();
            for (key, revision) in wanted {
                pairs.push(changes::read(session, key, *revision).await?.kvs.pop());
            }
            Ok(pairs)
        }
    }
}

/// Follows the changes up to `last` in a backup. Returns what the keys that they add to `traces` were before, and the
/// revision that it has reached. This blocks.
fn read_backup(
    past: &Past,
    chosen: &Revisions,
    last: i64,
    is_wanted: &(dyn Fn(&[u8]) -> bool + Sync),
    traces: &mut Traces,
) -> anyhow::Result<(BTreeMap<Bytes, KeyValue>, i64)> {
    // The state of a key is that of its last change before the chosen one, or else that at the backup's point.
    let mut earlier = BTreeMap::<Bytes, Option<KeyValue>>::new();
    let end = past.changes(last, &mut |event| {
        let Some(pair) = event.kv.as_ref().filter(|pair| is_wanted(&pair.key)) else { return };
        traces.note(&event, chosen);
        if !traces.0.contains_key(&pair.key) && pair.mod_revision < chosen.last() {
            let state = (event.r#type() == EventType::Put).then(|| source::owned(pair));
            earlier.insert(Bytes::copy_from_slice(&pair.key), state);
        }
    })?;
    let mut saved = past.state(&|key| traces.0.contains_key(key) && !earlier.contains_key(key))?;
    saved.extend(earlier.into_iter().filter_map(|(key, state)| Some((key, state?))));
    Ok((saved, end))
}

fn explain_compaction(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref().is_some_and(source::is_compacted) {
        true => anyhow::anyhow!("the history was compacted while it was read, and nothing was written; {FROM_BACKUP}"),
        false => error,
    }
}
