//! Handles a connection that another member has opened. The server accepts the socket and passes the stream to
//! `Handle::accept_peer`, which runs [`serve_connection`]. This file answers the handshake, refuses members that may
//! not connect, and passes each accepted connection to another module. The module `snapshot` serves a connection that
//! carries a snapshot, and `inbound` serves all others.
//!
//! For a member that cannot connect to this one, [`supply_reverse`] opens the connections, which are then served alike.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::io::{AsyncWriteExt, WriteHalf};
use tokio::sync::oneshot;

use super::context::Context;
use super::fences::Fenceable;
use super::frame::{FRAME_BYTES_MAX, FrameError, FrameReader};
use super::hello::{Accepted, Answer, HELLO_BYTES_MAX, Halves, Hello, Kind, PROTOCOL, Refusal, TooOld};
use super::inbound;
use super::interface::PeerStream;
use super::peers::Peers;
use super::reverse::SPARES;
use super::snapshot::{self, Receiver};
use super::stats::Transfer;
use crate::attempt::ConnectionId;
use crate::election::failover;
use crate::runtime;
use crate::state_machine::DaymarkRaft;

/// How long the handshake may take.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// Does the handshake and serves the connection until the connection ends or this member's Raft node stops. Errors are
/// logged.
pub(crate) async fn serve_connection(peers: Arc<Peers>, stream: PeerStream) {
    let (read, write) = tokio::io::split(stream);
    serve(peers, (FrameReader::new(read, HELLO_BYTES_MAX), write)).await;
}

async fn serve(peers: Arc<Peers>, halves: Halves) {
    let mut closed = peers.context.shared.closed.subscribe();
    tokio::select! {
        biased;
        _ = closed.wait_for(|closed| *closed) => {}
        () = accept(&peers, halves) => {}
    }
}

/// Keeps spare connections open to each member that asks for them. Never returns.
pub(crate) async fn supply_reverse(peers: Arc<Peers>) -> String {
    let mut asking = peers.context.reverse.asking.subscribe();
    // Dropping a sender ends the task of that member.
    let mut supplied = BTreeMap::<u64, oneshot::Sender<()>>::new();
    loop {
        let members = asking.borrow_and_update().clone();
        supplied.retain(|member, _| members.contains(member));
        for member in members {
            supplied.entry(member).or_insert_with(|| {
                let ((supplies, ended), peers) = (oneshot::channel(), peers.clone());
                runtime::spawn(async move {
                    tokio::select! {
                        biased;
                        _ = ended => {}
                        _ = join_all((0..SPARES).map(|_| keep_spare_open(&peers, member))) => {}
                    }
                });
                supplies
            });
        }
        // Cannot fail, because the sender is in `peers`.
        let _ = asking.changed().await;
    }
}

/// Opens a reverse connection to `member`, and the next one as soon as that member uses it.
async fn keep_spare_open(peers: &Arc<Peers>, member: u64) {
    let context = &peers.context;
    loop {
        if let Ok(Accepted { mut reader, writer, .. }) = context.try_open(member, Kind::Reverse).await
            && (!reader.buffered().is_empty() || matches!(reader.fill().await, Ok(true)))
        {
            reader.set_payload_bytes_max(HELLO_BYTES_MAX);
            runtime::spawn(serve(peers.clone(), (reader, writer)));
        } else {
            runtime::sleep(context.shared.election / 4).await;
        }
    }
}

/// Does the handshake, and serves the connection until it ends. Errors are logged.
async fn accept(peers: &Arc<Peers>, (mut reader, write): Halves) {
    let (raft, permit) = (peers.raft(), peers.incoming.try_acquire());
    let handshake = handshake(peers, &mut reader, write, permit.is_err() || raft.is_none());
    let Greeted { sender, kind, writer, fenceable } = match runtime::timeout(HELLO_TIMEOUT, handshake).await {
        Some(Ok(Some(accepted))) => accepted,
        Some(Ok(None)) => return,
        // An etcd that is not taken over yet sends dozens of HTTP requests a second.
        Some(Err(FrameError::TooLong { bytes, .. })) if matches!(&(bytes as u32).to_le_bytes(), b"GET " | b"POST") => {
            return tracing::debug!("closed a connection that speaks HTTP");
        }
        Some(Err(error)) => return tracing::warn!(%error, "closed a connection without a valid handshake"),
        None => return tracing::warn!("closed a connection whose handshake timed out"),
    };
    let Some(raft) = raft else { return };
    reader.set_payload_bytes_max(FRAME_BYTES_MAX);
    peers.note_incoming(sender);
    let served = match kind {
        Kind::Snapshot => receive_snapshot(peers, raft, sender, reader, writer).await,
        Kind::Fetch => give_snapshot(peers, raft, sender, reader, writer).await,
        Kind::Reverse => return peers.context.reverse.keep(sender, (reader, writer)).await,
        Kind::Control => {
            let serving = inbound::serve(peers, raft, sender, kind, reader, writer);
            peers.context.reverse.connected_during(sender, serving).await
        }
        _ => fenceable.serve(inbound::serve(peers, raft, sender, kind, reader, writer)).await.unwrap_or(Ok(())),
    };
    // The connection has ended. If it came from the leader, the leader's process may have ended, too.
    failover::suspect(peers, sender);
    if let Err(error) = served {
        if let Some(stats) = peers.member(sender).map(|peer| peer.stats.clone()) {
            stats.lock().received_failures += 1;
        }
        let (peer, connection) = (peers.context.shared.label(sender), kind.name());
        tracing::warn!(peer, connection, %error, "closed a connection of a member");
    }
}

/// A connection whose hello this member has accepted.
struct Greeted<'a> {
    sender: u64,
    kind: Kind,
    writer: WriteHalf<PeerStream>,
    fenceable: Fenceable<'a>,
}

/// Reads the hello and answers it. Returns `None` if the connection was refused, which is logged here.
async fn handshake<'a>(
    peers: &'a Peers,
    reader: &mut FrameReader,
    mut writer: WriteHalf<PeerStream>,
    is_busy: bool,
) -> Result<Option<Greeted<'a>>, FrameError> {
    let context = &peers.context;
    let frame = reader.next().await?.ok_or(FrameError::Cut)?;
    let hello = Hello::decode(&frame)?;
    let checked = if is_busy { Err(Refusal::Busy) } else { check(context, &hello) };
    // Random, so that an id from before a restart names no connection.
    let connection_id = ConnectionId(runtime::random_u64());
    let fenceable = peers.fences.register(hello.sender, connection_id);
    let answer = Answer {
        refusal: checked.err(),
        protocol: PROTOCOL,
        cluster_id: context.identity.cluster_id,
        member_id: context.identity.member_id,
        version: context.options.version.clone(),
        connection_id,
    };
    writer.write_all(&answer.encode()).await?;
    writer.flush().await?;
    match checked {
        Ok(kind) => Ok(Some(Greeted { sender: hello.sender, kind, writer, fenceable })),
        Err(refusal) => {
            if context.is_new_refusal(hello.sender, refusal) {
                let is_replaced = refusal == Refusal::OtherTarget && context.is_for_successor(&hello);
                let (peer, cluster) = (context.shared.label(hello.sender), format!("{:x}", hello.cluster_id));
                let remedy = TooOld::of(&hello.version).map_or_else(|| refusal.remedy().into(), |old| old.to_string());
                let version = hello.version;
                tracing::warn!(peer, cluster, version, ?refusal, remedy, "refused a connection of a member");
                if is_replaced {
                    let expected = format!("{:x}", hello.target);
                    tracing::warn!(peer, expected, "ignored streaming request; ID mismatch");
                }
            }
            // Otherwise a TCP reset could discard the answer before the other member reads it.
            let _ = writer.shutdown().await;
            Ok(None)
        }
    }
}

fn check(context: &Context, hello: &Hello) -> Result<Kind, Refusal> {
    if hello.protocol != PROTOCOL || TooOld::of(&hello.version).is_some() {
        return Err(Refusal::Protocol);
    }
    let kind = hello.kind.map_err(|_| Refusal::Kind)?;
    // A process that is not a member yet has no ids that could be checked.
    if kind == Kind::Ask {
        return Ok(kind);
    }
    if hello.cluster_id != context.identity.cluster_id {
        return Err(Refusal::OtherCluster);
    }
    // Before all checks of members, whose ids mean nothing in another history.
    if hello.take_over_id.zip(context.options.calls.take_over_id()).is_some_and(|(theirs, own)| theirs != own) {
        return Err(Refusal::OtherTakeOver);
    }
    if hello.target != context.identity.member_id || hello.sender == context.identity.member_id {
        return Err(Refusal::OtherTarget);
    }
    if context.options.calls.is_removed(hello.sender) {
        return Err(Refusal::Removed);
    }
    Ok(kind)
}

async fn give_snapshot(
    peers: &Peers,
    raft: DaymarkRaft,
    to: u64,
    reader: FrameReader,
    writer: WriteHalf<PeerStream>,
) -> Result<(), FrameError> {
    let (shared, metrics) = (&peers.context.shared, raft.metrics());
    let vote = move || metrics.borrow_watched().vote;
    snapshot::fetch::give(reader.into_stream(writer)?, shared, &shared.label(to), vote).await;
    Ok(())
}

async fn receive_snapshot(
    peers: &Peers,
    raft: DaymarkRaft,
    from: u64,
    reader: FrameReader,
    writer: WriteHalf<PeerStream>,
) -> Result<(), FrameError> {
    let (shared, stream) = (&peers.context.shared, reader.into_stream(writer)?);
    let Some(snapshots) = &shared.snapshots else {
        return Err(FrameError::Malformed("a snapshot, though this member takes none"));
    };
    let metrics = raft.metrics();
    let position = move || {
        let is_installing = shared.is_installing.load(Ordering::Relaxed);
        (!is_installing).then(|| (shared.committed_index(), metrics.borrow_watched().vote))
    };
    let install = |vote, snapshot| async move {
        let installed = raft.install_full_snapshot(vote, snapshot).await;
        // A member that has all of the snapshot in its log installs nothing, and its answer stands for those entries.
        shared.durability.wait_for_queued().await;
        installed.map(|response| response.vote).map_err(|fatal| fatal.to_string())
    };
    // The sender may be unknown, because a member that joins does not know the others yet.
    let peer = peers.peer(from);
    let transfer = Transfer::begin(&peer.stats, |traffic| &mut traffic.received_snapshots);
    transfer.end(snapshot::receive(stream, snapshots, &shared.label(from), Receiver { position, install }).await);
    Ok(())
}
