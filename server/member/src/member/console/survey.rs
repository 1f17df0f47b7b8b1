//! Turns the statuses of the members into a survey for the health rules, and that into the rows of the page.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use daymark_api::daymark::v1::{Bookmark, MemberStatus};
use daymark_api::etcdserverpb as pb;
use daymark_diagnostics::health::consumers::{self, LAG_TIME};
use daymark_diagnostics::health::report::{Failure, Report};
use daymark_diagnostics::health::survey::{Member, Survey};

use super::responses::{BookmarkRow, CertificateRow, Lag, MemberReport, MemberRow};
use crate::member::report::id_text;

/// What asking a member has yielded: its status, or why there is none. `Err(None)`: it was not asked.
pub(super) type Answer = Result<MemberStatus, Option<Failure>>;

/// The member `listed` as the health rules see it.
pub(super) fn member(listed: pb::Member, answer: Answer) -> Member {
    let has_served = !listed.client_ur_ls.is_empty();
    let empty = Report { endpoint: listed.peer_ur_ls.join(","), ..Report::default() };
    let report = match answer {
        Ok(facts) => Some(Report { failure: facts.is_waiting.then_some(Failure::Waiting), facts, ..empty }),
        // As for `daymark status`, which has no address for such a member.
        Err(_) if !has_served => None,
        Err(failure) => failure.map(|failure| Report { failure: Some(failure), ..empty }),
    };
    Member { listed, has_served, report, peer_certificate_expiry: None }
}

/// A member for the page.
pub(super) fn member_row(survey: &Survey, member: &Member) -> MemberRow {
    MemberRow {
        id: id_text(member.listed.id),
        name: member.label(),
        role: survey.role(member),
        state: survey.state(member),
        lag_entries: member.answer().and_then(|report| survey.lag(report)),
        peer_urls: member.listed.peer_ur_ls.clone(),
        client_urls: member.listed.client_ur_ls.clone(),
        report: member.answer().map(|report| member_report(&report.facts)),
    }
}

fn member_report(status: &MemberStatus) -> MemberReport {
    let certificates = status.certificates.iter();
    let certificates =
        certificates.map(|it| CertificateRow { usage: it.usage.clone(), expires: it.expires_unix_seconds });
    MemberReport {
        version: status.version.clone(),
        time: status.now_unix_seconds,
        leader: status.has_leader.then(|| id_text(status.leader_id)),
        term: status.term.to_string(),
        applied_index: status.applied_index().to_string(),
        revision: status.revision().to_string(),
        compact_revision: status.compact_revision.to_string(),
        keys: status.keys,
        data_bytes: status.data_bytes(),
        quota_bytes: status.quota_bytes(),
        free_bytes: status.disk_free_bytes,
        certificates: certificates.collect(),
        watchers: status.watchers,
        slow_watchers: status.slow_watchers,
    }
}

/// A bookmark for the page.
pub(super) fn bookmark_row(bookmark: &Bookmark) -> BookmarkRow {
    let lag = bookmark.lag.unwrap_or_default();
    BookmarkRow {
        name: bookmark.name.clone(),
        id: bookmark.id.to_string(),
        owner: bookmark.owner.clone(),
        key: BASE64_STANDARD.encode(&bookmark.key),
        range_end: BASE64_STANDARD.encode(&bookmark.range_end),
        state: bookmark.state().as_str_name(),
        lost_reason: bookmark.lost_reason.clone(),
        lag: Lag { revisions: lag.revisions, bytes: lag.bytes, seconds: lag.seconds },
        lag_percent: consumers::lag_percent(bookmark),
        lags: consumers::lags(bookmark, LAG_TIME),
    }
}
