//! Answers `Snapshot` for a split tenant. The proxy downloads the snapshots of the home and of all parts at the same
//! time, with its client's rights, and sends them on as one file.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_core::error::Error;
use daymark_core::request::{Awareness, Context, Request, Sink};
use daymark_core::rpc::Rpc;
use daymark_core::version::CLUSTER_VERSION;
use futures_util::future::try_join_all;
use http::HeaderValue;
use prost::Message;
use tokio::sync::mpsc;

use crate::forward::{Attempt, Call, Forwarder, error_of};
use crate::link::frame_of;
use crate::records::Stage;
use crate::table::Entry;
use crate::targets::Reach;
use crate::{session, streams};

/// Until the file begins, the client gets a message without data at this interval, as from a member.
const PREPARING_INTERVAL: Duration = Duration::from_secs(2);
/// Messages of 32 KiB that may wait for the disk, or for the client.
const QUEUE_MESSAGES: usize = 16;
/// No part has this key.
const KEY_OF_HOME: &[u8] = &[0];

/// Joins snapshots, and may block. It gets the prefixes of the parts, and the bytes of the files with their numbers: 0
/// for the home, then the parts in order. It passes each piece of the result on with the number of bytes that remain.
pub type JoinSnapshots = fn(
    Vec<Bytes>,
    &mut dyn Iterator<Item = (usize, Bytes)>,
    &mut dyn FnMut(&[u8], u64) -> io::Result<()>,
) -> io::Result<()>;

/// The prefixes that are known to have left the home.
fn prefixes(entry: &Entry) -> Vec<Bytes> {
    let parts = entry.record.parts.iter().filter(|part| part.stage != Stage::Splitting);
    parts.map(|part| part.prefix.clone().into()).collect()
}

pub async fn serve(forwarder: &Forwarder, join: JoinSnapshots, context: &Context, sink: &Sink) -> Result<(), Error> {
    let _admitted = forwarder.admit_stream(context).await?;
    // The cell decides who may enter. Nobody else gets a turn or a message.
    probe(forwarder, context, (KEY_OF_HOME.to_vec(), Vec::new())).await?;
    let entry = &forwarder.select(context).await?;
    session::count(context, entry)?;
    sink.join_backlog(&entry.usage.backlog);
    let push = |blob, remaining_bytes| {
        let response = pb::SnapshotResponse { header: None, remaining_bytes, blob, version: CLUSTER_VERSION.into() };
        streams::push(entry, response.encode_to_vec(), sink);
    };
    let (written, mut pieces) = mpsc::channel(QUEUE_MESSAGES);
    let producing = produce(forwarder, join, context, entry, written);
    let sending = async {
        let mut remaining_bytes = 1;
        while streams::has_reader(sink, entry, || 0).await? {
            match tokio::time::timeout(PREPARING_INTERVAL, pieces.recv()).await {
                Ok(Some((blob, remaining))) => {
                    remaining_bytes = remaining;
                    push(blob, remaining);
                }
                Ok(None) => return Ok(()),
                Err(_) => push(Bytes::new(), remaining_bytes),
            }
        }
        Err(Error::AnswerUnread)
    };
    tokio::try_join!(producing, sending).map(drop)
}

/// Downloads and joins the snapshots, and sends the pieces of the result to `written`.
async fn produce(
    forwarder: &Forwarder,
    join: JoinSnapshots,
    context: &Context,
    entry: &Entry,
    written: mpsc::Sender<(Bytes, u64)>,
) -> Result<(), Error> {
    let turn = entry.usage.snapshot_turn.clone().lock_owned().await;
    let prefixes = prefixes(entry);
    let (received, mut unwritten) = mpsc::channel(QUEUE_MESSAGES);
    let of_files = prefixes.clone();
    let joining = tokio::task::spawn_blocking(move || {
        // This thread may outlive a canceled call, and has the temporary files until it ends.
        let _turn = turn;
        let mut write = |piece: &[u8], remaining| {
            written.blocking_send((Bytes::copy_from_slice(piece), remaining)).map_err(io::Error::other)
        };
        join(of_files, &mut std::iter::from_fn(|| unwritten.blocking_recv()), &mut write)
    });
    let keys = [KEY_OF_HOME].into_iter().chain(prefixes.iter().map(|prefix| &prefix[..]));
    try_join_all(keys.enumerate().map(|(number, key)| download(forwarder, context, key, number, &received))).await?;
    // The route may be outdated. If another part has left the home, the home refuses one of these ranges.
    for range in gaps(&prefixes) {
        let probed = probe(forwarder, context, range).await;
        probed.map_err(|error| if error == Error::AcrossParts { Error::TenantChanged } else { error })?;
    }
    // After a restore, some files may be from before it and others from after it.
    let stores = |entry: &Entry| Vec::from_iter(entry.record.places("").map(|(_, place)| place.store));
    if stores(&*forwarder.select(context).await?) != stores(entry) {
        return Err(Error::TenantChanged);
    }
    drop(received);
    let joined = joining.await.map_err(|_| Error::Stopped)?;
    joined
        .map_err(|error| Error::File(format!("daymark: the proxy could not join the snapshots of the parts: {error}")))
}

/// Passes on the snapshot of the store that has `key`, as the file `number`.
async fn download(
    forwarder: &Forwarder,
    context: &Context,
    key: &[u8],
    number: usize,
    received: &mpsc::Sender<(usize, Bytes)>,
) -> Result<(), Error> {
    let attempt = async |Attempt { link, mut headers }| {
        headers.insert(Awareness::HEADER, HeaderValue::from_static("parts"));
        // A snapshot has no read barrier, and one piece must not be older than the others.
        let read = pb::RangeRequest { key: Bytes::copy_from_slice(key), count_only: true, ..Default::default() };
        link.clone().call(Rpc::Range, headers.clone(), Some(frame_of(&read))).await?.1.next(&forwarder.answers).await?;
        let (_upload, mut download) =
            link.call(Rpc::Snapshot, headers, Some(frame_of(&pb::SnapshotRequest {}))).await?;
        Ok((download.next(&forwarder.answers).await?, download))
    };
    let call = Call { context, reach: Reach::Range((key, &[])), is_repeatable: true };
    let ((mut next, mut download), _) = forwarder.deliver(call, attempt).await?;
    while let Some(message) = next {
        let response = pb::SnapshotResponse::decode(message).map_err(|error| Error::Protocol(error.to_string()))?;
        // The other thread reports why it has ended.
        if received.send((number, response.blob)).await.is_err() {
            break;
        }
        next = download.next(&forwarder.answers).await.map_err(error_of)?;
    }
    Ok(())
}

/// Fails unless one store serves the whole range to this caller.
async fn probe(forwarder: &Forwarder, context: &Context, (key, end): (Vec<u8>, Vec<u8>)) -> Result<(), Error> {
    let range = pb::RangeRequest { key: key.into(), range_end: end.into(), count_only: true, ..Default::default() };
    let request = Request::Range(range);
    forwarder.unary(context, &request, Reach::Request(&request)).await.map(drop)
}

/// The ranges that have all keys outside the parts with these `prefixes`.
fn gaps(prefixes: &[Bytes]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let ends: [&[u8]; 4] = [b"", b"\0", b"/", b"0"];
    let mut borders = vec![KEY_OF_HOME.to_vec()];
    borders.extend(prefixes.iter().flat_map(|prefix| ends.map(|end| [&prefix[..], end].concat())));
    borders.sort();
    // As the end of a range, this means that it has none.
    borders.push(vec![0]);
    borders.chunks(2).filter(|pair| pair[0] != pair[1]).map(|pair| (pair[0].clone(), pair[1].clone())).collect()
}

#[cfg(test)]
mod tests {
    use daymark_core::parts::{Overlap, overlap};

    use super::*;

    #[test]
    fn the_gaps_touch_every_part_but_the_known_ones() {
        let known = ["/r/pods", "/r/pods.x/y", "/r/pods0", "/r/events"];
        let gaps = gaps(&known.map(Bytes::from));
        let is_touched =
            |prefix: &str| gaps.iter().any(|(key, end)| overlap(prefix.as_bytes(), (key, end)) != Overlap::Outside);
        assert_eq!(known.map(is_touched), [false; 4]);
        assert_eq!(["/a", "/r/leases", "/r/pods.x/z", "/r/podsx", "z"].map(is_touched), [true; 5]);
    }
}
