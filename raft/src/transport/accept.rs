//! Handles a connection that another member has opened. The server accepts the socket and passes the stream to
//! `Handle::accept_peer`, which runs [`serve_connection`]. This file answers the handshake, refuses members that may
//! not connect, and passes each accepted connection to another module. The module `snapshot` serves a connection that
//! carries a snapshot, and `inbound` serves all others.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::io::{AsyncWriteExt, WriteHalf};

use super::context::Context;
use super::frame::{FRAME_BYTES_MAX, FrameError, FrameReader};
use super::hello::{Answer, HELLO_BYTES_MAX, Hello, Kind, PROTOCOL, Refusal};
use super::inbound;
use super::interface::PeerStream;
use super::peers::Peers;
use super::snapshot::{self, Receiver};
use super::stats::Transfer;
use crate::election::failover;
use crate::runtime;
use crate::state_machine::DaymarkRaft;

/// How long the handshake may take.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// Does the handshake and serves the connection until the connection ends or this member's Raft node stops. Errors are
/// logged.
pub(crate) async fn serve_connection(peers: Arc<Peers>, stream: PeerStream) {
    let mut closed = peers.context.shared.closed.subscribe();
    tokio::select! {
        () = accept(&peers, stream) => {}
        _ = closed.wait_for(|closed| *closed) => {}
    }
}

/// Does the handshake, and serves the connection until it ends. Errors are logged.
async fn accept(peers: &Arc<Peers>, stream: PeerStream) {
    let (raft, permit) = (peers.raft(), peers.incoming.try_acquire());
    let (read, write) = tokio::io::split(stream);
    let mut reader = FrameReader::new(read, HELLO_BYTES_MAX);
    let handshake = handshake(&peers.context, &mut reader, write, permit.is_err() || raft.is_none());
    let (sender, kind, writer) = match runtime::timeout(HELLO_TIMEOUT, handshake).await {
        Some(Ok(Some(accepted))) => accepted,
        Some(Ok(None)) => return,
        Some(Err(error)) => return tracing::warn!(%error, "closed a connection without a valid handshake"),
        None => return tracing::warn!("closed a connection whose handshake timed out"),
    };
    let Some(raft) = raft else { return };
    reader.set_payload_bytes_max(FRAME_BYTES_MAX);
    peers.note_incoming(sender);
    let served = match kind {
        Kind::Snapshot => receive_snapshot(peers, raft, sender, reader, writer).await,
        Kind::Fetch => give_snapshot(peers, raft, sender, reader, writer).await,
        _ => inbound::serve(peers, raft, sender, kind, reader, writer).await,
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

/// Reads the hello and answers it. Returns the id of the other member, the purpose of the connection and the writer, or
/// `None` if the connection was refused, which is logged here.
async fn handshake(
    context: &Context,
    reader: &mut FrameReader,
    mut writer: WriteHalf<PeerStream>,
    is_busy: bool,
) -> Result<Option<(u64, Kind, WriteHalf<PeerStream>)>, FrameError> {
    let frame = reader.next().await?.ok_or(FrameError::Cut)?;
    let hello = Hello::decode(&frame)?;
    let checked = if is_busy { Err(Refusal::Busy) } else { check(context, &hello) };
    let answer = Answer {
        refusal: checked.err(),
        protocol: PROTOCOL,
        cluster_id: context.identity.cluster_id,
        member_id: context.identity.member_id,
        version: context.options.version.clone(),
    };
    writer.write_all(&answer.encode()).await?;
    writer.flush().await?;
    match checked {
        Ok(kind) => Ok(Some((hello.sender, kind, writer))),
        Err(refusal) => {
            if context.is_new_refusal(hello.sender, refusal) {
                let (peer, cluster) = (context.shared.label(hello.sender), format!("{:x}", hello.cluster_id));
                let (version, remedy) = (hello.version, refusal.remedy());
                tracing::warn!(peer, cluster, version, ?refusal, remedy, "refused a connection of a member");
            }
            // Otherwise a TCP reset could discard the answer before the other member reads it.
            let _ = writer.shutdown().await;
            Ok(None)
        }
    }
}

fn check(context: &Context, hello: &Hello) -> Result<Kind, Refusal> {
    if hello.protocol != PROTOCOL {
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
        installed.map(|response| response.vote).map_err(|fatal| fatal.to_string())
    };
    // The sender may be unknown, because a member that joins does not know the others yet.
    let peer = peers.peer(from);
    let transfer = Transfer::begin(&peer.stats, |traffic| &mut traffic.received_snapshots);
    transfer.end(snapshot::receive(stream, snapshots, &shared.label(from), Receiver { position, install }).await);
    Ok(())
}
