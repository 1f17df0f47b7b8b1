//! Compares a member's data with that of the other voters during a take-over. Each voter offers a sample of its
//! committed state, for which it converts its log if the database is behind. Each one judges the samples of the others,
//! and one that is about to become a candidate counts the verdicts.

use std::collections::{BTreeMap, BTreeSet};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use daymark_etcd_files::{EtcdData, History, Sample, Verdict};
use daymark_storage::mvcc::Event;
use futures_util::future::join_all;

use super::agreement::{Presence, Status};
use super::convert::is_database_behind;
use super::etcd_peer::EtcdPeer;
use super::survey::{Dialer, Survey};
use super::tables::TablesDigest;
use super::tally::{Account, Standing, Tally};
use crate::bootstrap::start_error::StartError;

/// How long a decision waits for voters that could change it, and may just be changing their program or reading their data.
const RESTART_GRACE: Duration = Duration::from_secs(10);
/// The same if a majority agrees, but lacks the latest changes. That is usual under load, so it must not pause writes for long.
const LATEST_CHANGES_GRACE: Duration = Duration::from_secs(3);
/// How often the voters that still run etcd are asked. Each question makes them read their whole database.
const ETCD_INTERVAL: Duration = Duration::from_secs(30);

/// One member's side of the comparison.
pub(super) struct Comparison {
    /// Reads the database beside the conversion. A lone member has nothing to compare.
    reading: Option<JoinHandle<daymark_etcd_files::Result<(History, Sample)>>>,
    history: Option<daymark_etcd_files::Result<History>>,
    own_sample: Option<Sample>,
    own_tables: Option<TablesDigest>,
    committed: u64,
    /// Whether the sample is held back until the log has been converted.
    awaits_log: bool,
    has_log: bool,
    /// The samples that `tally` has the verdicts for.
    judged: BTreeMap<u64, Sample>,
    accounts: BTreeMap<u64, Account>,
    tally: Tally,
    is_disputed: bool,
    begun: Option<Instant>,
    asked_etcd_at: BTreeMap<u64, Instant>,
}

/// The result of one round.
pub(super) enum Finding {
    Confirmed,
    /// What the member waits for.
    Pending(String),
}

impl Comparison {
    pub fn begin(data: &EtcdData) -> Self {
        let (file, index) = (data.database.file.clone(), data.database.applied.index);
        let read = move || {
            let history = History::read(&file, index)?;
            let sample = history.sample(index);
            Ok((history, sample))
        };
        let has_others = data.members.current.len() > 1;
        let is_voter = data.members.voters().contains_key(&data.log.identity.member_id);
        Self {
            reading: has_others.then(|| std::thread::spawn(read)),
            history: None,
            own_sample: None,
            own_tables: has_others.then(|| TablesDigest::of(data)).flatten(),
            committed: data.committed(),
            awaits_log: has_others && is_voter && is_database_behind(data),
            has_log: false,
            judged: BTreeMap::new(),
            accounts: BTreeMap::new(),
            tally: Tally::default(),
            is_disputed: false,
            begun: None,
            asked_etcd_at: BTreeMap::new(),
        }
    }

    /// Judges the samples in `survey`, and returns what the other members need to know of this one.
    pub fn presence(&mut self, data: &EtcdData, survey: &Survey) -> Presence {
        if self.reading.as_ref().is_some_and(JoinHandle::is_finished) {
            self.finish_reading();
        }
        if !self.awaits_log {
            self.judge_voters(data, survey);
        }
        let differing = self.tally.0.iter().filter(|(_, verdict)| matches!(verdict, Verdict::Differs(_)));
        Presence {
            sees: survey.others.iter().map(|other| other.id).collect(),
            sample: self.own_sample.clone().filter(|_| !self.awaits_log),
            tables: self.own_tables,
            differs_from: differing.map(|(id, _)| *id).collect(),
            is_disputed: self.is_disputed,
        }
    }

    /// Whether the others wait for this member to call [`Self::add_log`].
    pub fn awaits_log(&self) -> bool {
        self.awaits_log
    }

    /// Offers the sample of the database alone, unless the log has been added.
    pub fn do_without_log(&mut self) {
        self.awaits_log = false;
    }

    fn finish_reading(&mut self) {
        let Some(reading) = self.reading.take() else { return };
        let read = reading.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        self.own_sample = Some(match &read {
            Ok((_, sample)) => sample.clone(),
            Err(error) => {
                tracing::warn!(%error, "etcd's database is damaged, so this member can only take the data of others");
                Sample { index: None, revision: 0, hashes: Vec::new() }
            }
        });
        self.history = Some(read.map(|(history, _)| history));
    }

    /// Takes the `changes` that a conversion has applied from the log. Every conversion has the same ones.
    pub fn add_log(&mut self, changes: &[(u64, Vec<Event>)]) -> Result<(), StartError> {
        self.finish_reading();
        match &mut self.history {
            Some(Err(error)) => return Err(error.clone().into()),
            Some(Ok(history)) if !self.has_log => {
                changes.iter().try_for_each(|(index, events)| history.extend(*index, events))?;
                if changes.first().is_some_and(|(index, _)| *index <= self.committed) {
                    self.own_sample = Some(history.sample(self.committed));
                }
                self.judged.clear();
            }
            _ => {}
        }
        (self.has_log, self.awaits_log) = (true, false);
        Ok(())
    }

    /// Judges what the voters in `survey` have. Those that run etcd are asked only if the others do not decide.
    pub async fn compare(&mut self, data: &EtcdData, survey: &Survey, dialer: Dialer<'_>) -> Finding {
        let voters = data.members.voters();
        let begun = *self.begun.get_or_insert_with(Instant::now);
        self.judge_voters(data, survey);
        let is_reading = |other: &&Status| other.presence.sample.is_none();
        let mut readers = survey.others.iter().filter(|other| voters.contains_key(&other.id)).filter(is_reading);
        let is_anybody_reading = readers.any(|other| other.sees(data.log.identity.member_id));
        if !self.is_database_confirmed(data) && !is_anybody_reading {
            let due = voters.iter().filter_map(|(id, urls)| {
                let url = urls.iter().find(|url| survey.other_programs.contains(url))?;
                self.asked_etcd_at.get(id).is_none_or(|at| at.elapsed() >= ETCD_INTERVAL).then_some((*id, url))
            });
            let ask =
                async |(id, url): (u64, &String)| Some((id, self.ask_etcd(data, EtcdPeer { dialer, url }).await?));
            for (id, answer) in join_all(due.map(ask)).await.into_iter().flatten() {
                self.asked_etcd_at.insert(id, Instant::now());
                answer.iter().for_each(|(sample, differs_from)| self.judge(id, sample, None, differs_from));
            }
        }
        let standing = self.tally.without_witnesses_of_both(&self.accounts).standing(voters.len());
        self.is_disputed = standing == Standing::Disputed;
        let has_heard_all = self.tally.0.len() + 1 == voters.len();
        // Those that agree may lack the changes that another voter would dispute.
        let is_open = !has_heard_all && !self.is_database_confirmed(data);
        let grace = if is_anybody_reading { RESTART_GRACE } else { LATEST_CHANGES_GRACE };
        let comparing = || Finding::Pending("comparing the data with the other members".into());
        match (standing, self.tally.differences(data)) {
            (Standing::Confirmed, _) if is_open && begun.elapsed() < grace => comparing(),
            (Standing::Confirmed, differences) => {
                if is_open {
                    tracing::warn!(
                        "the latest changes could not be compared, because the voters that may have them have not answered"
                    );
                }
                differences
                    .iter()
                    .for_each(|it| tracing::warn!("the majority's data will replace the differing data of {it}"));
                Finding::Confirmed
            }
            (Standing::Disputed, differences) => Finding::Pending(format!(
                "waiting for a majority with the same data: this member's data differs from that of {}",
                differences.unwrap_or_default()
            )),
            _ if is_anybody_reading || !has_heard_all && begun.elapsed() < RESTART_GRACE => comparing(),
            _ => {
                tracing::warn!("the data could not be compared with a majority, whose members are down or far behind");
                Finding::Confirmed
            }
        }
    }

    /// Returns `None` unless `etcd` belongs to this cluster, and `Some(None)` if it gives no sample. etcd judges no samples,
    /// so if it disputes this member's data, it is also compared at the revisions of the voters that agree.
    async fn ask_etcd(&self, data: &EtcdData, etcd: EtcdPeer<'_>) -> Option<Option<(Sample, BTreeSet<u64>)>> {
        etcd.listing().await.ok().filter(|listing| listing.cluster_id == data.log.identity.cluster_id)?;
        let (history, bytes) = (self.history.as_ref()?.as_ref().ok()?, data.database.file.reader.byte_len());
        let Ok(sample) = etcd.sample(None, bytes).await else { return Some(None) };
        let differs = |sample: &Sample| matches!(history.judge(sample), Verdict::Differs(_));
        let mut differs_from = BTreeSet::new();
        if differs(&sample) {
            for (id, _) in self.tally.0.iter().filter(|(_, verdict)| **verdict == Verdict::Agrees) {
                if etcd.sample(Some(self.accounts[id].revision), bytes).await.is_ok_and(|earlier| differs(&earlier)) {
                    differs_from.insert(*id);
                }
            }
        }
        Some(Some((sample, differs_from)))
    }

    /// Whether a majority has confirmed all of the database. What the log adds to it has checksums.
    fn is_database_confirmed(&self, data: &EtcdData) -> bool {
        let has_all = |id| {
            // A database that has skipped entries has a revision that is too low.
            let is_behind =
                self.judged.get(&id).and_then(|it| it.index).is_some_and(|it| it < data.database.applied.index);
            !is_behind && self.accounts[&id].revision >= data.database.revision.cast_signed()
        };
        self.tally.counting(has_all).standing(data.members.voters().len()) == Standing::Confirmed
    }

    fn judge_voters(&mut self, data: &EtcdData, survey: &Survey) {
        let voters = data.members.voters();
        for other in survey.others.iter().filter(|other| voters.contains_key(&other.id)) {
            if let Presence { sample: Some(sample), tables, differs_from, .. } = &other.presence {
                self.judge(other.id, sample, *tables, differs_from);
            }
        }
    }

    fn judge(&mut self, id: u64, sample: &Sample, tables: Option<TablesDigest>, differs_from: &BTreeSet<u64>) {
        let has_same_tables = self.own_tables.zip(tables).and_then(|(own, theirs)| own.equals(theirs));
        let account = Account { revision: sample.revision, has_same_tables, differs_from: differs_from.clone() };
        self.accounts.insert(id, account);
        if let Some(Ok(history)) = &self.history
            && self.judged.insert(id, sample.clone()).as_ref() != Some(sample)
        {
            self.tally.0.insert(id, history.judge(sample));
        }
        if has_same_tables == Some(false) {
            self.tally.0.insert(id, Verdict::Differs("its users, roles or leases differ".into()));
        }
    }
}
