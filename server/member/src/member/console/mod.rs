//! Supplies the web console with the data that etcd's API does not offer: the health of all members, their
//! statistics of the last hour, scans of keys, and decoded Kubernetes objects. [`Console`] exists only with
//! `--listen-console-urls`. The HTTP handlers in `net/http/console` check permissions and then call `Console` through
//! the trait [`ConsoleSource`].

mod heads;
mod objects;
mod responses;
mod space;
mod survey;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use daymark_api::daymark::v1::bookmark::State;
use daymark_core::context::Payer;
use daymark_core::error::Error;
use daymark_core::machine::unix_secs;
use daymark_core::messages::member_name;
use daymark_core::status::Audience;
use daymark_diagnostics::kubernetes::View;
use daymark_net::{ConsoleOptions, ConsoleSource, Scan, UserView};
use daymark_storage::mvcc::ReadTxn;
use futures_util::future::{LocalBoxFuture, join_all};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::report::{Reporter, bookmark_totals, id_text, list_bookmarks};
use super::tenant_metrics;
use crate::config::Config;
use crate::peers::{PeerReply, PeerRequest, ask_member};
use crate::pool::Pool;
use daymark_diagnostics::health::finding::Finding;
use daymark_diagnostics::health::report::Failure;
use daymark_diagnostics::health::survey::Survey;
use daymark_diagnostics::health::{self, Evidence, consumers};
use responses::{Cluster, FindingRow, LastHour, Samples};
use survey::Answer;

/// How long the page waits for the report of another member.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// How old an earlier survey must be, and may be, to show that watchers stay slow.
const EARLIER_AGES: Range<Duration> = Duration::from_secs(1)..Duration::from_secs(10);
/// The page lists this many bookmarks: those that lag most.
const BOOKMARKS_MAX: usize = 200;

/// A survey, and when it was taken.
type TimedSurvey = (Instant, Arc<Survey>);

/// The source of data for this member's web console.
pub(super) struct Console {
    reporter: Reporter,
    /// Runs the scans of keys on other threads, and limits how many run at the same time.
    pool: Pool,
    is_ready: AtomicBool,
    /// The two latest surveys that lie a second or more apart, the older one first.
    surveys: Mutex<[Option<TimedSurvey>; 2]>,
}

impl Console {
    pub fn new(reporter: Reporter) -> Arc<Self> {
        Arc::new(Self { reporter, pool: Pool::default(), is_ready: false.into(), surveys: Mutex::default() })
    }

    /// Returns the settings for the console's HTTP routes, with `self` as their source of data.
    pub fn options(self: &Arc<Self>, config: &Config) -> ConsoleOptions {
        let advertised = config.advertise_client.iter().filter_map(|url| Some(url.host_and_port()?.0.to_owned()));
        let hosts = advertised.chain(config.host_whitelist.iter().cloned()).collect();
        ConsoleOptions { allows_writes: config.console_allows_writes, hosts, source: self.clone() }
    }

    /// Records that this member has begun to serve clients. Before this call, the console neither reads keys nor asks
    /// other members for their status.
    pub fn set_ready(&self) {
        self.is_ready.store(true, Ordering::Release);
    }

    /// The samples and the timeline of one member.
    async fn last_hour_of(&self, member_id: u64) -> Option<LastHour> {
        let shared = &self.reporter.shared;
        if member_id == shared.published.member_id {
            return serde_json::from_value(shared.last_hour()).ok();
        }
        let deadline = self.is_ready().then(|| Instant::now() + REPORT_TIMEOUT)?;
        let reply = ask_member(&shared.raft, member_id, &PeerRequest::LastHour, deadline).await;
        let Ok(PeerReply::Report(text)) = reply else { return None };
        serde_json::from_str(&text).ok()
    }

    async fn ask(&self, member_id: u64) -> Answer {
        let shared = &self.reporter.shared;
        if member_id == shared.published.member_id {
            return Ok(self.reporter.status(Audience::Consoles));
        }
        let down = || {
            let unreachable = shared.raft.unreachable().into_iter().find(|other| other.member_id == member_id);
            Some(Failure::NoPeerConnection(unreachable.filter(|it| !it.is_one_way)?.why))
        };
        // A member that joins does not know yet whether the cluster has users.
        if !self.is_ready() {
            return Err(down());
        }
        match ask_member(&shared.raft, member_id, &PeerRequest::Status, Instant::now() + REPORT_TIMEOUT).await {
            Ok(PeerReply::Status(status)) => Ok(*status),
            Err(Error::TimedOut) => Err(Some(Failure::Silent)),
            // It may also be busy, or run Daymark 0.7.0, which does not know the question.
            _ => Err(down()),
        }
    }

    /// Keeps `survey`, and returns one from a moment before if there is one.
    fn earlier_than(&self, survey: &Arc<Survey>) -> Option<Arc<Survey>> {
        let mut surveys = self.surveys.lock();
        if surveys[1].as_ref().is_none_or(|(time, _)| time.elapsed() >= EARLIER_AGES.start) {
            surveys[0] = surveys[1].replace((Instant::now(), survey.clone()));
        }
        surveys[0].clone().filter(|(time, _)| EARLIER_AGES.contains(&time.elapsed())).map(|(_, earlier)| earlier)
    }
}

impl ConsoleSource for Console {
    fn is_ready(&self) -> bool {
        self.is_ready.load(Ordering::Acquire)
    }

    fn cluster<'a>(&'a self, UserView { bookmarks, top, is_root }: UserView<'a>) -> LocalBoxFuture<'a, Value> {
        Box::pin(async move {
            let published = &self.reporter.shared.published;
            let mut listed = published.known_members();
            listed.sort_by(|one, other| one.name.cmp(&other.name));
            let bookmarks = async { if self.is_ready() { bookmarks.await } else { None } };
            let (mut answers, bookmarks) = tokio::join!(join_all(listed.iter().map(|it| self.ask(it.id))), bookmarks);
            // Like `daymark status`, fall back on the totals. They would name the bookmarks of other users.
            if bookmarks.is_none()
                && self.is_ready()
                && !published.auth.load().is_enabled()
                && let Some(own) = listed.iter().position(|it| it.id == published.member_id)
                && let Ok(status) = &mut answers[own]
            {
                status.bookmarks = list_bookmarks(published).as_ref().map(bookmark_totals);
            }
            let members = listed.into_iter().zip(answers).map(|(it, answer)| survey::member(it, answer));
            let survey =
                Arc::new(Survey { cluster_id: Some(published.cluster_id), members: members.collect(), strays: vec![] });
            let (count, mut bookmarks) = (bookmarks.as_ref().map(Vec::len), bookmarks.unwrap_or_default());
            survey.answers().for_each(|(_, report)| consumers::add_from_facts(&mut bookmarks, report));
            consumers::sort(&mut bookmarks);
            let earlier = self.earlier_than(&survey);
            let tenants = is_root.then(|| tenant_metrics::list(&self.reporter.tenants));
            let top = if self.is_ready() && health::needs_top(&survey) { top.await } else { None };
            let evidence = Evidence {
                top: top.as_ref(),
                tenant: None,
                bookmarks_of_tenants: &[],
                survey: &survey,
                earlier: earlier.as_deref(),
                bookmarks: &bookmarks,
                tenants: tenants.as_deref(),
                lag_time: consumers::LAG_TIME,
                now_secs: unix_secs() as i64,
            };
            let finding_row = |it: &Finding| FindingRow { member: it.member_id.map(id_text), finding: it.to_json() };
            let findings = health::findings(&evidence, Vec::new()).iter().map(finding_row).collect();
            let members = survey.members.iter().map(|member| survey::member_row(&survey, member)).collect();
            bookmarks.sort_by_key(|it| it.state() != State::Lost && !consumers::lags(it, consumers::LAG_TIME));
            let bookmarks = count.map(|_| bookmarks.iter().take(BOOKMARKS_MAX).map(survey::bookmark_row).collect());
            json!(Cluster {
                id: id_text(published.cluster_id),
                own_id: id_text(published.member_id),
                members,
                findings,
                bookmarks,
                bookmark_count: count,
                shows_tenants: tenants.is_some_and(|tenants| !tenants.is_empty()),
            })
        })
    }

    fn samples(&self, is_root: bool) -> LocalBoxFuture<'_, Value> {
        Box::pin(async move {
            let published = &self.reporter.shared.published;
            let listed = published.known_members();
            let answers = join_all(listed.iter().map(|member| self.last_hour_of(member.id))).await;
            let member = |(member, answer): (_, Option<LastHour>)| {
                let mut hour = LastHour { name: member_name(member), ..answer.unwrap_or_default() };
                hour.happenings.retain(|it| is_root || (it.kind != "delete" && it.tenant.is_none()));
                hour
            };
            let own = self.last_hour_of(published.member_id).await.and_then(|hour| hour.table);
            json!(Samples { own, members: listed.iter().zip(answers).map(member).collect() })
        })
    }

    fn scan(
        &self,
        scan: Scan,
        tenant: Option<&str>,
        [prefix, from]: [Bytes; 2],
    ) -> LocalBoxFuture<'_, Result<Value, Error>> {
        // The call that has checked the user's rights has opened the tenant.
        let published = match tenant {
            Some(name) => self.reporter.tenants.registry.index().by_name.get(name).and_then(|it| it.opened().cloned()),
            None => Some(self.reporter.shared.published.clone()),
        };
        let Some(published) = published else { return Box::pin(async { Err(Error::TenantChanged) }) };
        let keyspace = published.keyspace.clone();
        let read = move |keys: &ReadTxn| match scan {
            Scan::Keys => heads::page(keys, &prefix, &from).map(|heads| json!(heads)),
            Scan::Locks => heads::candidates(keys, &prefix, &from).map(|heads| json!(heads)),
            Scan::Space => space::measure(keys, &prefix, &from).map(|space| json!(space)),
        };
        Box::pin(self.pool.run(Payer::default(), move |_| Ok(keyspace.read_current(read)?)))
    }

    fn describe(&self, [before, after]: [Bytes; 2], view: Option<View>) -> LocalBoxFuture<'_, Result<Value, Error>> {
        Box::pin(self.pool.run(Payer::default(), move |_| {
            Ok(match view {
                Some(view) => json!(objects::in_full(&before, &after, view)),
                None => json!(objects::summary(&before, &after)),
            })
        }))
    }
}
