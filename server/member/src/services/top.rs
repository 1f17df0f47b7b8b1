//! Daymark's Load service, whose method `Top` tells who and what loads the cluster. The member that is called asks
//! every member for its [`Report`], removes what the caller may not see, and adds up the rest. See
//! [`daymark_diagnostics::load`].

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use daymark_api::daymark::v1;
use daymark_api::daymark::v1::top_member::State;
use daymark_core::command::Identity;
use daymark_core::error::Error;
use daymark_core::messages::member_name;
use daymark_core::metrics::admission::Admission;
use daymark_core::subject::KEY_BYTES_MAX;
use daymark_core::subject::TENANT_PREFIX;
use daymark_diagnostics::load::report::{self, Report, ThreadLoad};
use daymark_diagnostics::load::summary;
use daymark_diagnostics::load::troubles::Troubles;
use daymark_raft::Handle;
use daymark_state::auth::authorize;
use daymark_state::auth::table::AuthTable;
use daymark_state::published::Published;
use futures_util::future::join_all;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::peers::{PeerReply, PeerRequest, ask_member};
use crate::pool::long_work::LongWork;
use crate::read::Reader;

/// How long another member may take for its report.
const REPORT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Calls that a member works on at a time. Further ones wait, so that the reports in memory are bounded.
const CALLS_MAX: usize = 8;

/// Asks a net thread for its load of this much time.
pub type ThreadQuestion = (Duration, oneshot::Sender<ThreadLoad>);

/// What the net threads share for this service.
pub struct SharedTop {
    /// A queue to each net thread.
    threads: Mutex<Vec<mpsc::Sender<ThreadQuestion>>>,
    calls: Semaphore,
    /// Sorts and adds up. The pool is of no use here, because long reads fill it during an overload.
    work: LongWork,
    /// The calls that went wrong, on any net thread.
    pub troubles: Troubles,
    /// The clients that were turned away before a call.
    pub admission: Arc<Admission>,
}

impl Default for SharedTop {
    fn default() -> Self {
        let (threads, work, troubles, admission) = Default::default();
        Self { threads, calls: Semaphore::new(CALLS_MAX), work, troubles, admission }
    }
}

impl SharedTop {
    /// Adds a net thread, which has to answer the questions in the returned queue.
    pub fn add_thread(&self) -> mpsc::Receiver<ThreadQuestion> {
        let (questions, asked) = mpsc::channel(1);
        self.threads.lock().push(questions);
        asked
    }
}

/// The Load service of one net thread.
pub struct Top {
    pub reader: Rc<Reader>,
    pub published: Arc<Published>,
    pub raft: Handle,
    pub shared: Arc<SharedTop>,
}

impl Top {
    /// Answers `Top`. `caller` is `None` while authentication is disabled.
    pub async fn answer(
        &self,
        caller: Option<Identity>,
        mut request: v1::TopRequest,
    ) -> Result<v1::TopResponse, Error> {
        // Samples have no longer names, and the filters go to every member.
        request.prefix.truncate(KEY_BYTES_MAX);
        for name in [&mut request.client, &mut request.user, &mut request.tenant] {
            name.truncate(name.floor_char_boundary(KEY_BYTES_MAX));
        }
        let _turn = self.shared.calls.acquire().await.map_err(|_| Error::Stopped)?;
        let mut asked = self.published.known_members();
        asked.retain(|member| !request.local || member.id == self.published.member_id);
        asked.sort_by_key(member_name);
        let filters = if request.tenant.is_empty() { request.clone() } else { report::in_tenant(&request) };
        let reports = join_all(asked.iter().map(|member| self.report_of(member.id, &filters))).await;
        let (mut all, mut listed) = (Report::default(), Vec::new());
        for (member, report) in asked.iter().zip(reports) {
            let state = report.as_ref().err().copied().unwrap_or(State::Counted).into();
            listed.push(v1::TopMember { id: member.id, name: member_name(member), state, usage: None });
            let Report { records, slow_requests, slow_watchers, troubles } = report.unwrap_or_default();
            all.records.extend(records);
            all.slow_requests.extend(slow_requests);
            all.slow_watchers.extend(slow_watchers);
            all.troubles.extend(troubles);
        }
        // The rights are read after the reports, so they are at least as new.
        let table = self.published.auth.load_full();
        let restricted = !authorize::is_root(&table, caller.as_ref());
        let summarize = move || {
            if restricted {
                // The filters apply again, because they would otherwise reveal the names that were removed.
                all.retain(|origin| restrict(origin, &table, caller.as_ref()) && report::selects(&filters, origin));
            } else if !request.tenant.is_empty() {
                all.retain(|origin| {
                    report::show_as_in_tenant(origin);
                    true
                });
            }
            Ok(summary::summarize(all, listed, &request))
        };
        let response = self.shared.work.run(summarize).await?;
        Ok(v1::TopResponse { header: self.reader.current_header(), restricted, ..response })
    }

    /// The load of this member, with what `request` selects.
    pub async fn report(&self, request: v1::TopRequest) -> Result<Report, Error> {
        let (queues, mut threads) = (self.shared.threads.lock().clone(), Vec::new());
        for queue in queues {
            let (answer, answered) = oneshot::channel();
            queue.send((report::window(&request), answer)).await.map_err(|_| Error::Stopped)?;
            threads.push(answered.await.map_err(|_| Error::Stopped)?);
        }
        let member_id = self.published.member_id;
        let now = tokio::time::Instant::now();
        let mut troubles = self.shared.troubles.list(member_id, now);
        troubles.extend(self.shared.admission.troubles(member_id, now.into_std()));
        troubles.retain(|trouble| trouble.origin.as_ref().is_some_and(|origin| report::selects(&request, origin)));
        self.shared.work.run(move || Ok(Report { troubles, ..Report::of(threads, member_id, &request) })).await
    }

    async fn report_of(&self, member_id: u64, request: &v1::TopRequest) -> Result<Report, State> {
        if member_id == self.published.member_id {
            return self.report(request.clone()).await.map_err(|_| State::Unreachable);
        }
        let deadline = tokio::time::Instant::now() + REPORT_TIMEOUT;
        let reply = ask_member(&self.raft, member_id, &PeerRequest::Load(request.clone()), deadline).await;
        let Ok(PeerReply::Load(report)) = reply else { return Err(State::Unreachable) };
        Report::decode(report).map_err(|_| State::Unreachable)
    }
}

/// Whether a caller other than root may see what has this origin. Removes the names of other users from it.
fn restrict(origin: &mut v1::Origin, table: &AuthTable, caller: Option<&Identity>) -> bool {
    let Some((name, user)) = caller.and_then(|caller| Some((&caller.user, table.user(&caller.user)?))) else {
        return false;
    };
    // No permission outside the tenants is one for their keys.
    if origin.user.starts_with(TENANT_PREFIX) && origin.key.starts_with(TENANT_PREFIX.as_bytes()) {
        return false;
    }
    // A name that was cut may be that of another user.
    let is_own = origin.user.as_bytes() == &name[..] && name.len() < KEY_BYTES_MAX;
    if !is_own {
        (origin.client, origin.user) = Default::default();
    }
    match origin.key.len().max(origin.range_end.len()) {
        0 => is_own,
        // The rights to a range that was cut are unknown.
        KEY_BYTES_MAX.. => user.may_read_everything(),
        _ => user.may_read(&origin.key, &origin.range_end),
    }
}
