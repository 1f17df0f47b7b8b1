//! Daymark's Consumers service. `Check` decides whether the consumer of a bookmark has missed events, and `List` tells
//! who is watching. The front end has waited for the read index before it calls either.

use std::collections::BTreeSet;
use std::time::Duration;

use daymark_api::daymark::v1 as pb;
use daymark_core::command::Identity;
use daymark_core::error::Error;
use daymark_core::messages::member_name;
use daymark_core::request::Context;
use daymark_state::apply::state::bookmarks::{live, rows::EventId};
use daymark_state::auth::authorize;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::bookmark::Bookmarks;
use crate::peers::{PeerReply, PeerRequest, ask_member};

/// How long another member may take to name its consumers.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

impl Bookmarks {
    /// Answers `Consumers.Check`.
    pub async fn check_position(
        &self,
        context: &Context,
        caller: Option<&Identity>,
        request: &pb::CheckPositionRequest,
    ) -> Result<pb::CheckPositionResponse, Error> {
        let record = self.record(context, &request.name).await?.ok_or(Error::BookmarkNotFound)?;
        authorize::bookmark(&self.published.auth.load(), caller, &record.bookmark)?;
        let handled = EventId { revision: request.revision, number: request.number };
        let verdict = live(Some(&record), request.id)?.verdict(handled).into();
        Ok(pb::CheckPositionResponse { header: self.reader.current_header(), verdict })
    }

    /// Answers `Consumers.List`.
    pub async fn list_consumers(
        &self,
        context: &Context,
        caller: Option<&Identity>,
        request: pb::ListConsumersRequest,
    ) -> Result<pb::ListConsumersResponse, Error> {
        let visible = self.list(context, caller, &pb::ListRequest { name: request.name }).await?;
        let ids: BTreeSet<_> = visible.bookmarks.iter().map(|bookmark| bookmark.id).collect();
        let mut response = pb::ListConsumersResponse { header: visible.header, ..Default::default() };
        if ids.is_empty() {
            return Ok(response);
        }
        let mut members = self.published.known_members();
        members.sort_by_key(member_name);
        let answers = join_all(members.iter().map(|member| self.consumers_of(member.id))).await;
        for (member, answer) in members.iter().map(member_name).zip(answers) {
            let Some(mut consumers) = answer else {
                response.members_missing.push(member);
                continue;
            };
            consumers.retain(|consumer| ids.contains(&consumer.bookmark_id));
            consumers.iter_mut().for_each(|consumer| consumer.member.clone_from(&member));
            response.consumers.append(&mut consumers);
        }
        Ok(response)
    }

    /// Returns `None` if the member does not answer.
    async fn consumers_of(&self, member_id: u64) -> Option<Vec<pb::Consumer>> {
        if member_id == self.published.member_id {
            return Some(self.published.consumers.list());
        }
        let question = PeerRequest::Consumers.about(self.published.tenant_id());
        match ask_member(&self.raft, member_id, &question, Instant::now() + LIST_TIMEOUT).await {
            Ok(PeerReply::Consumers(consumers)) => Some(consumers),
            _ => None,
        }
    }
}
