//! Lists against a model, with ample and with tight memory.

use daymark_api::mvccpb;
use daymark_storage::LogId;
use daymark_storage::backend::MemBackend;
use daymark_storage::mvcc::{KeyRange, RangeOptions, Writer, layout};
use prost::Message;

use super::*;

const KEYS: usize = 400;

fn commit(writer: &mut Writer) {
    writer.commit(LogId { term: 1, index: 1 }).expect("committed");
    writer.publish();
}

/// Several pieces of empty, inline and separate values.
fn filled(backend: Arc<MemBackend>) -> (Arc<Keyspace>, Writer) {
    let (keyspace, mut writer) = Keyspace::open(backend).expect("an empty keyspace");
    writer.raise_format(layout::FORMAT_LARGE_VALUES);
    for number in 0..KEYS {
        let (mut txn, value) = (writer.begin(), vec![number as u8; [0, 2000, 1900, 4000][number % 4]]);
        txn.put(format!("k{:03}", number * 7 % KEYS).into(), value.into(), -(number as i64 % 3)).expect("put");
        txn.finish();
    }
    commit(&mut writer);
    (keyspace, writer)
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

fn read(keyspace: &Keyspace, request: &pb::RangeRequest, memory: &Arc<ResponseMemory>) -> Result<Reply, Error> {
    let mut list = ListRead::new(keyspace.read(0)?, request, usize::MAX);
    if list.advance(&mut Bounds::new(memory, None)).is_err() {
        list.advance(&mut Bounds::new(memory, Some(&CancelCheck::waits())))?;
    }
    Ok(list.take_reply(None))
}

fn encoded(reply: Reply) -> Vec<u8> {
    match reply {
        Reply::Long(long) => long.into_message().read_blocking().expect("read").into(),
        Reply::Range(range) => range.encode_to_vec(),
        other => panic!("{other:?}"),
    }
}

fn model(stored: &[mvccpb::KeyValue], request: &pb::RangeRequest) -> pb::RangeResponse {
    let mut kvs: Vec<_> = stored.iter().filter(|kv| kv.mod_revision >= request.min_mod_revision).cloned().collect();
    let limit = if request.limit == 0 { KEYS } else { request.limit as usize };
    if request.sort_order == 0 && request.min_mod_revision == 0 {
        kvs.truncate(limit + 1);
    }
    kvs.sort_by(|a, b| {
        let order = match request.sort_target {
            0 => a.key.cmp(&b.key),
            4 => a.value.cmp(&b.value),
            _ => a.mod_revision.cmp(&b.mod_revision),
        };
        if request.sort_order == 2 { order.reverse() } else { order }
    });
    let more = kvs.len() > limit;
    kvs.truncate(limit);
    for kv in kvs.iter_mut().filter(|_| request.keys_only) {
        kv.value.clear();
    }
    pb::RangeResponse { header: None, kvs, more, count: KEYS as i64 }
}

#[test]
fn lists_equal_the_model_even_after_a_compaction() {
    let (keyspace, mut writer) = filled(MemBackend::new());
    let stored = keyspace.read(0).and_then(|view| view.range(&KeyRange::all(), &RangeOptions::default()));
    let stored: Vec<_> = stored.expect("read").kvs.into_iter().map(query::pair).collect();
    let (memories, mut replies) = ([(); 2].map(|()| Arc::new(ResponseMemory::new(1 << 30))), Vec::new());
    let tight = memories[1].count(600 << 20);
    for limit in [0, 1, 17, 150, 399, 400, i64::MAX] {
        for (sort_order, sort_target) in [(0, 0), (2, 0), (0, 3), (2, 2), (2, 4)] {
            for (min_mod_revision, keys_only) in [(0, false), (0, true), (252, false), (999, false)] {
                let request = pb::RangeRequest { limit, sort_order, sort_target, min_mod_revision, keys_only, ..all() };
                replies.extend(memories.iter().map(|memory| (read(&keyspace, &request, memory), request.clone())));
            }
        }
    }
    let mut txn = writer.begin();
    txn.delete_range(&KeyRange::all()).expect("deleted");
    txn.finish();
    writer.compact(writer.latest_revision()).expect("compacted");
    commit(&mut writer);
    keyspace.reclaim().expect("reclaimed");
    for (reply, request) in replies {
        let (reply, expected) = (reply.expect("a reply"), model(&stored, &request).encode_to_vec());
        assert!(encoded(reply.clone()) == expected, "{request:?}");
        // A slow client gets parts of pieces.
        let (Reply::Long(long), 150) = (&reply, request.limit) else { continue };
        let mut parts = Vec::new();
        for piece in &long.body.pieces {
            for from in (0..piece.byte_len()).step_by(33_333) {
                parts.extend(piece.read(from..piece.byte_len().min(from + 33_333)).expect("a part"));
            }
        }
        assert!(parts == expected, "{request:?}");
    }
    drop(tight);
    assert!(keyspace.has_history_to_drop() && memories.iter().all(|memory| memory.used() == 0));
}

#[test]
fn a_list_visits_each_key_once_and_reads_only_its_values() {
    let backend = MemBackend::new();
    let (keyspace, _writer) = filled(backend.clone());
    let newest = pb::RangeRequest { sort_order: 2, sort_target: 3, limit: 40, ..all() };
    for (request, values) in [(all(), 100), (newest, 10), (pb::RangeRequest { min_mod_revision: 362, ..all() }, 10)] {
        let (rows, lookups) = (backend.rows_visited(), backend.looked_up());
        let reply = read(&keyspace, &request, &Arc::default()).expect("a reply");
        assert_eq!(backend.looked_up(), lookups, "no value is read before it is sent");
        encoded(reply);
        assert_eq!(backend.looked_up() - lookups, values);
        assert!(backend.rows_visited() - rows < KEYS as u64 + 10);
    }
}

#[test]
fn only_a_sorted_list_needs_memory() {
    let ((keyspace, _writer), memory) = (filled(MemBackend::new()), Arc::new(ResponseMemory::new(4000)));
    let reply = read(&keyspace, &all(), &memory).expect("a reply");
    assert!(memory.used() <= 1000 && reply.encoded_len() > 700_000);
    let sorted = pb::RangeRequest { sort_target: 4, ..all() };
    assert_eq!(read(&keyspace, &sorted, &memory).err(), Some(Error::AnswerTooLarge(3000)));
}

#[test]
fn a_list_ends_when_it_is_too_large_or_unwanted() {
    let ((keyspace, _writer), memory) = (filled(MemBackend::new()), Arc::default());
    let advance = |request: &pb::RangeRequest, bytes_max, caller| {
        let mut list = ListRead::new(keyspace.read(0)?, request, bytes_max);
        list.advance(&mut Bounds::new(&memory, Some(&caller)))
    };
    // The rest is the count.
    let bytes = encoded(read(&keyspace, &all(), &memory).expect("a reply")).len() - 3;
    assert_eq!(advance(&all(), bytes, CancelCheck::waits()), Ok(()));
    assert_eq!(advance(&all(), bytes - 1, CancelCheck::waits()), Err(Error::ResponseTooLarge(bytes, bytes - 1)));
    assert_eq!(advance(&all(), bytes, CancelCheck::gone()), Err(Error::Canceled));
    let oldest = pb::RangeRequest { limit: 2, sort_order: 1, sort_target: 3, ..all() };
    assert_eq!(advance(&oldest, 13_000, CancelCheck::waits()), Ok(()), "only its pairs and one more count");
}
