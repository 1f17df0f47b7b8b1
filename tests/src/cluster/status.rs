//! What the members of a [`Cluster`] report about themselves: their ids, their leader, and the hash of their keys.

use std::{thread, time::Duration};

use daymark_client::{Client, Config};

use super::Cluster;
use crate::{
    process::http_post,
    wait::{Deadline, WAIT_MAX},
    wire::runtime,
};

const STATUS_TIMEOUT: Duration = Duration::from_millis(700);

/// What a member says of itself.
#[derive(Copy, Clone, Debug)]
pub struct Status {
    /// Its id.
    pub id: u64,
    /// The leader it knows of; 0: none.
    pub leader: u64,
    /// Its term.
    pub term: u64,
}

impl Cluster {
    /// What a member says of itself; nothing if it does not answer.
    pub async fn status(&self, place: usize) -> Option<Status> {
        let endpoint = self.endpoint(place);
        let config = Config { request_timeout: Some(STATUS_TIMEOUT), read_retries: 0, ..Config::new([&endpoint]) };
        let config = Config { connect_timeout: STATUS_TIMEOUT, ..config };
        let answer = Client::new(config).expect("a valid endpoint").maintenance().status(&endpoint).await.ok()?;
        let id = answer.header.map_or(0, |header| header.member_id);
        Some(Status { id, leader: answer.leader, term: answer.raft_term })
    }

    /// The same of a member that is there and may take its time to answer.
    ///
    /// # Panics
    /// When it does not answer for too long.
    pub async fn wait_status(&self, place: usize) -> Status {
        let deadline = Deadline::after(WAIT_MAX);
        loop {
            if let Some(status) = self.status(place).await {
                return status;
            }
            deadline.tick_async(|| format!("the status of member {place}")).await;
        }
    }

    /// The place of the member that leads in the newest term that is known.
    pub async fn leader(&self) -> Option<usize> {
        let mut best = None;
        for place in (0..self.size()).filter(|place| self.is_awake(*place)) {
            let Some(status) = self.status(place).await else { continue };
            if status.id == status.leader && best.is_none_or(|(term, _)| term < status.term) {
                best = Some((status.term, place));
            }
        }
        best.map(|(_, place)| place)
    }

    /// Waits for a leader.
    ///
    /// # Panics
    /// When there is none for too long.
    pub async fn wait_leader(&self) -> usize {
        let deadline = Deadline::after(WAIT_MAX);
        loop {
            if let Some(leader) = self.leader().await {
                return leader;
            }
            deadline.tick_async(|| "a leader").await;
        }
    }

    /// Waits for a leader, and returns the place of another member.
    pub async fn follower(&self) -> usize {
        (self.wait_leader().await + 1) % self.size()
    }

    /// Hash of the keyspace at `revision`, and the revision it was compacted at.
    pub fn hash_kv(&self, place: usize, revision: i64) -> String {
        let body = format!("{{\"revision\":{revision}}}");
        let answer = http_post(self.client_port(place), "/v3/maintenance/hashkv", &body);
        let answer: serde_json::Value = serde_json::from_str(&answer).expect("JSON");
        format!("{} compacted {}", answer["hash"], answer["compact_revision"])
    }

    /// Tells the relays, if there are any, the id by which they recognise the connections of a member.
    pub(super) fn register_with_links(&self, place: usize) {
        let Some(links) = &self.links else { return };
        // The caller may be inside a runtime, whose thread cannot enter a second one.
        thread::scope(|scope| {
            scope.spawn(|| links.know(runtime().block_on(self.wait_status(place)).id, place));
        });
    }
}
