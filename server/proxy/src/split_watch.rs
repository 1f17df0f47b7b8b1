//! Serves a watch stream of a split tenant: one stream, a *branch*, to each part that it watches.
//!
//! The revisions of different parts are unrelated. So the answer to a progress request never reaches the client as one
//! for the whole stream, but once for each watcher of that part. The client's watch ids are mapped, because a member
//! would choose another id for 0.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::Poll;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::watch_request::RequestUnion;
use daymark_core::error::Error;
use daymark_core::request::{Context, RequestStream, Sink};
use daymark_core::rpc::Rpc;
use futures_util::StreamExt;
use prost::Message;

use crate::forward::Forwarder;
use crate::link::{Download, Failure, Upload};
use crate::session;
use crate::streams::{self, has_reader, push};
use crate::table::Entry;
use crate::targets::Reach;

/// The watch id in refusals, and in progress responses for a whole stream.
const NO_ID: i64 = -1;

/// The stream to one part.
struct Branch {
    /// Empty for the home.
    part: String,
    upload: Upload,
    download: Download,
    /// For the member's id of each watcher that gets events: the client's id.
    watchers: BTreeMap<i64, i64>,
}

struct SplitWatch<'a> {
    forwarder: &'a Forwarder,
    context: &'a Context,
    /// The record when the stream began. A later split ends the home's branch, or refuses its watcher.
    entry: &'a Entry,
    sink: &'a Sink,
    branches: Vec<Branch>,
    /// For each id that the client has in use: the branch, and the id there.
    ids: BTreeMap<i64, (usize, i64)>,
    /// For the id at a member: the client's id. It has the watchers that a compaction has ended, too.
    client_ids: BTreeMap<i64, i64>,
    next_id: i64,
    last_member_id: i64,
    /// The client's id of the watcher that is being created. Clients match the answers by their order, so no further
    /// request is read meanwhile.
    creating: Option<i64>,
    /// Likewise for a cancel: the client may use the id again at once, for a watcher in another part.
    canceling: bool,
    /// The branch that is read first.
    turn: usize,
    /// Whether that branch is in the middle of a fragmented response. Clients need its fragments in a row.
    is_in_fragments: bool,
}

enum Step {
    Request(Option<Result<pb::WatchRequest, Error>>),
    Response(usize, Result<Option<Bytes>, Failure>),
}

/// Serves the stream until the client leaves or a branch ends.
pub async fn serve(
    forwarder: &Forwarder,
    context: &Context,
    entry: &Entry,
    requests: RequestStream<pb::WatchRequest>,
    sink: &Sink,
) -> Result<(), Error> {
    let _admitted = forwarder.admit_stream(context).await?;
    sink.join_backlog(&entry.usage.backlog);
    let (branches, ids, client_ids, next_id, last_member_id, creating, canceling, turn, is_in_fragments) =
        Default::default();
    let mut watch = SplitWatch {
        forwarder,
        context,
        entry,
        sink,
        branches,
        ids,
        client_ids,
        next_id,
        last_member_id,
        creating,
        canceling,
        turn,
        is_in_fragments,
    };
    let mut requests = Some(requests);
    while has_reader(sink, entry, || watch.branches.iter_mut().map(|it| it.download.unread_bytes()).sum()).await? {
        let failure = match poll_fn(|cx| watch.poll_step(cx, requests.as_mut())).await {
            // As in etcd, the watchers go on after the last request.
            Step::Request(None) => {
                requests = None;
                continue;
            }
            Step::Request(Some(request)) => {
                watch.handle_request(request?).await?;
                continue;
            }
            Step::Response(branch, Ok(Some(message))) => match pb::WatchResponse::decode(message) {
                Ok(response) => {
                    if response.created {
                        session::count(context, entry)?;
                    }
                    watch.handle_response(branch, response);
                    continue;
                }
                Err(_) => Failure::Broken,
            },
            Step::Response(_, Ok(None)) => Failure::Broken,
            Step::Response(_, Err(failure)) => failure,
        };
        return Err(streams::end_with(forwarder, entry, failure).await);
    }
    Ok(())
}

impl SplitWatch<'_> {
    fn poll_step(
        &mut self,
        cx: &mut std::task::Context<'_>,
        requests: Option<&mut RequestStream<pb::WatchRequest>>,
    ) -> Poll<Step> {
        if let Some(requests) = requests.filter(|_| self.creating.is_none() && !self.canceling && !self.is_in_fragments)
            && self.branches.iter_mut().all(|branch| branch.upload.poll_room(cx).is_ready())
            && let Poll::Ready(request) = requests.poll_next_unpin(cx)
        {
            return Poll::Ready(Step::Request(request));
        }
        let count = self.branches.len();
        for at in (self.turn..count).chain(0..self.turn).take(if self.is_in_fragments { 1 } else { count }) {
            if let Poll::Ready(response) = self.branches[at].download.poll_next(cx, &self.forwarder.answers) {
                return Poll::Ready(Step::Response(at, response));
            }
        }
        Poll::Pending
    }

    async fn handle_request(&mut self, request: pb::WatchRequest) -> Result<(), Error> {
        let send =
            |branch: &mut Branch, request| branch.upload.send(&pb::WatchRequest { request_union: Some(request) });
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                if let Some((branch, watch_id)) = self.begin_create(&create).await? {
                    let create = pb::WatchCreateRequest { watch_id, ..create };
                    send(&mut self.branches[branch], RequestUnion::CreateRequest(create));
                }
            }
            Some(RequestUnion::CancelRequest(cancel)) => {
                if let Some((branch, watch_id)) = self.ids.remove(&cancel.watch_id) {
                    self.canceling = true;
                    send(&mut self.branches[branch], RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
                }
            }
            Some(RequestUnion::ProgressRequest(progress)) => {
                let watched = self.branches.iter_mut().filter(|branch| !branch.watchers.is_empty());
                watched.for_each(|branch| send(branch, RequestUnion::ProgressRequest(progress)));
            }
            None => {}
        }
        Ok(())
    }

    /// Returns the branch of a new watcher and its id there, or refuses it.
    async fn begin_create(&mut self, create: &pb::WatchCreateRequest) -> Result<Option<(usize, i64)>, Error> {
        let part = match Reach::Range((&create.key, &create.range_end)).part(&self.entry.record) {
            Ok(_) if create.watch_id != 0 && self.ids.contains_key(&create.watch_id) => {
                return Ok(self.refuse("mvcc: duplicate watch ID provided on the WatchStream".to_owned()));
            }
            Ok(part) => part,
            Err(error) => return Ok(self.refuse(format!("rpc error: code = {:?} desc = {error}", error.code()))),
        };
        let name = part.map_or("", |part| &part.name);
        let known = self.branches.iter().position(|branch| branch.part == name);
        if known.is_none() {
            let reach = part.map_or(Reach::Stream(Rpc::Watch), |part| Reach::Range((part.prefix.as_bytes(), &[])));
            let ((upload, download), _) = streams::open(self.forwarder, self.context, Rpc::Watch, reach).await?;
            self.branches.push(Branch { part: name.to_owned(), upload, download, watchers: BTreeMap::new() });
        }
        let id = if create.watch_id != 0 { create.watch_id } else { self.free_id() };
        self.last_member_id += 1;
        let place = (known.unwrap_or(self.branches.len() - 1), self.last_member_id);
        self.ids.insert(id, place);
        self.creating = Some(id);
        Ok(Some(place))
    }

    /// The id that a member would choose.
    fn free_id(&mut self) -> i64 {
        while self.ids.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Refuses a watcher as a member does. The stream goes on.
    fn refuse<T>(&self, cancel_reason: String) -> Option<T> {
        let header = Some(pb::ResponseHeader { cluster_id: self.entry.record.home.store, ..Default::default() });
        let refusal = pb::WatchResponse { header, cancel_reason, created: true, canceled: true, ..Default::default() };
        self.respond(NO_ID, refusal);
        None
    }

    fn handle_response(&mut self, at: usize, response: pb::WatchResponse) {
        self.is_in_fragments = response.fragment;
        self.turn = if response.fragment { at } else { (at + 1) % self.branches.len() };
        let member_id = response.watch_id;
        if response.created {
            let Some(id) = self.creating.take() else { return };
            if response.canceled {
                self.ids.remove(&id);
                return self.respond(NO_ID, response);
            }
            self.branches[at].watchers.insert(member_id, id);
            self.client_ids.insert(member_id, id);
        } else if member_id == NO_ID {
            return self.branches[at].watchers.values().for_each(|id| self.respond(*id, response.clone()));
        }
        let Some(id) = self.client_ids.get(&member_id).copied() else { return };
        if response.canceled {
            self.branches[at].watchers.remove(&member_id);
            // As in etcd, the id of a compacted watcher stays taken until the client cancels it.
            if response.compact_revision == 0 {
                self.client_ids.remove(&member_id);
                self.canceling = false;
            }
        }
        self.respond(id, response);
    }

    fn respond(&self, watch_id: i64, response: pb::WatchResponse) {
        push(self.entry, pb::WatchResponse { watch_id, ..response }.encode_to_vec(), self.sink);
    }
}
