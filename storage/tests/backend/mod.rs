//! One suite for both backends, and cases that only files have.

#[cfg(feature = "rocksdb")]
mod damage;

use std::sync::Arc;

use daymark_storage::backend::{Backend, Direction, Family, MemBackend, Span, WriteBatch};

#[test]
fn the_backend_in_memory_passes_the_suite() {
    suite(MemBackend::new());
}

#[cfg(feature = "rocksdb")]
#[test]
fn the_backend_on_rocksdb_passes_the_suite() {
    use daymark_storage::backend::{RocksBackend, RocksOptions};
    let dir = tempfile::tempdir().unwrap();
    suite(RocksBackend::open(RocksOptions::new(dir.path())).unwrap());
}

/// A wrong answer here would make members differ.
#[cfg(feature = "rocksdb")]
#[test]
fn a_read_at_once_is_right_or_gives_no_answer() {
    use daymark_storage::backend::{RocksBackend, RocksOptions};
    let dir = tempfile::tempdir().unwrap();
    let open = || RocksBackend::open(RocksOptions::new(dir.path())).unwrap();
    let at_once = |backend: &dyn Backend, key: &[u8]| backend.get_at_once(Family::Lease, key).unwrap();
    let (backend, mut batch, found) = (open(), WriteBatch::default(), Some(Some(b"value".to_vec())));
    batch.put(Family::Lease, b"key", b"value");
    assert!(backend.write_at_once(&mut batch).unwrap() && batch.is_empty());
    assert_eq!([at_once(&*backend, b"key"), at_once(&*backend, b"none")], [found.clone(), Some(None)]);
    backend.flush().unwrap();
    assert_eq!(at_once(&*backend, b"key"), None, "its block is not cached");
    drop(backend);
    let backend = open();
    assert_eq!(at_once(&*backend, b"key"), None, "its file was not read yet");
    get(&*backend, Family::Lease, b"key");
    assert_eq!(at_once(&*backend, b"key"), found);
}

/// A cursor that ended early, or skipped a file, would make a list miss keys.
#[cfg(feature = "rocksdb")]
#[test]
fn lists_at_once_are_whole_or_give_no_answer() {
    use daymark_storage::backend::{RocksBackend, RocksOptions, at_once, for_each};
    let dir = tempfile::tempdir().unwrap();
    let open = || RocksBackend::open(RocksOptions::new(dir.path())).unwrap();
    let keys: Vec<_> = (0..3000_u128).map(|number| number.to_be_bytes()[4..].to_vec()).collect();
    let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
    let (backend, mut batch) = (open(), WriteBatch::default());
    for file in 0..3 {
        for family in [Family::Current, Family::Large] {
            keys.iter().skip(file).step_by(3).for_each(|key| _ = batch.put(family, key, &key.repeat(400)));
        }
        backend.write(&mut batch).unwrap();
        backend.flush().unwrap();
    }
    drop(backend);
    let backend = open();
    for family in [Family::Current, Family::Large] {
        let scan = |end: usize| {
            let (mut rows, span) = (0, Span { start: b"", end: keys.get(end).copied() });
            let visit = &mut |key: &[u8], value: &[u8]| {
                rows += usize::from(key == keys[rows] && value == key.repeat(400));
                std::ops::ControlFlow::Continue(())
            };
            for_each(&*backend, family, span, visit).map(|()| rows).ok()
        };
        let look_up = |end: usize| {
            let mut rows = 0;
            let visit = &mut |place: usize, value: Option<&[u8]>| {
                rows += usize::from(value == Some(&keys[place].repeat(400)));
            };
            backend.get_many(family, &keys[..end], visit).map(|()| rows).ok()
        };
        for end in [10, 1500, 3000] {
            assert_eq!([at_once(|| scan(end)), at_once(|| look_up(end))], [None; 2], "{family:?} up to {end}");
            assert_eq!([scan(end), look_up(end)], [Some(end); 2]);
            assert_eq!([at_once(|| scan(end)), at_once(|| look_up(end))], [Some(Some(end)); 2]);
        }
    }
}

fn suite(backend: Arc<dyn Backend>) {
    batches_are_ordered_and_span_families(&*backend);
    cursors_respect_spans_and_direction(&*backend);
    a_cursor_keeps_its_view(&*backend);
    durable_reads_see_the_last_flush(&*backend);
    files_are_dropped_only_below(&*backend);
}

fn put(backend: &dyn Backend, family: Family, key: &[u8], value: &[u8]) {
    let mut batch = WriteBatch::default();
    batch.put(family, key, value);
    backend.write(&mut batch).unwrap();
}

fn get(backend: &dyn Backend, family: Family, key: &[u8]) -> Option<Vec<u8>> {
    let mut value = b"rest of another value".to_vec();
    let found = backend.get(family, key, &mut value).unwrap();
    assert!(found || value.is_empty());
    found.then_some(value)
}

fn keys(backend: &dyn Backend, family: Family, span: Span<'_>, direction: Direction) -> Vec<Vec<u8>> {
    let mut cursor = backend.iterate(family, span, direction).unwrap();
    let mut keys = Vec::new();
    while let Some((key, _)) = cursor.item() {
        keys.push(key.to_vec());
        cursor.advance().unwrap();
    }
    keys
}

fn batches_are_ordered_and_span_families(backend: &dyn Backend) {
    let mut batch = WriteBatch::default();
    batch.put(Family::Current, b"a", b"1");
    batch.put(Family::Undo, b"a", b"2");
    batch.delete(Family::Current, b"a");
    let mark = batch.mark();
    batch.put(Family::Meta, b"cut", b"off");
    batch.rollback_to(mark);
    let at = batch.put(Family::Current, b"a", b"");
    assert_eq!((batch.value(at), batch.len()), (&b""[..], 4));
    backend.write(&mut batch).unwrap();
    assert_eq!(get(backend, Family::Current, b"a"), Some(vec![]));
    assert_eq!(get(backend, Family::Undo, b"a"), Some(b"2".to_vec()));
    assert_eq!(get(backend, Family::Meta, b"cut"), None);
}

fn cursors_respect_spans_and_direction(backend: &dyn Backend) {
    for key in [&b"k"[..], b"k\0", b"k\xff", b"l", b"m"] {
        put(backend, Family::Lease, key, b"v");
    }
    let span = |start, end| Span { start, end };
    let forward = |start, end| keys(backend, Family::Lease, span(start, end), Direction::Forward);
    assert_eq!(forward(b"k\0", Some(b"m")), [&b"k\0"[..], b"k\xff", b"l"]);
    assert_eq!(forward(b"", None).len(), 5);
    assert_eq!(forward(b"m\0", None).len(), 0);
    for (start, end) in [(&b"l"[..], &b"k"[..]), (b"l", b"l")] {
        assert!(forward(start, Some(end)).is_empty());
        assert!(keys(backend, Family::Lease, span(start, Some(end)), Direction::Backward).is_empty());
    }
    let backward = keys(backend, Family::Lease, span(b"k", Some(b"l")), Direction::Backward);
    assert_eq!(backward, [&b"k\xff"[..], b"k\0", b"k"]);
    assert_eq!(keys(backend, Family::Lease, span(b"l", None), Direction::Backward), [b"m", b"l"]);
}

fn a_cursor_keeps_its_view(backend: &dyn Backend) {
    put(backend, Family::Meta, b"x1", b"old");
    let mut cursor = backend.iterate(Family::Meta, Span { start: b"x", end: None }, Direction::Forward).unwrap();
    put(backend, Family::Meta, b"x1", b"new");
    put(backend, Family::Meta, b"x2", b"new");
    assert_eq!(cursor.item(), Some((&b"x1"[..], &b"old"[..])));
    cursor.advance().unwrap();
    assert_eq!(cursor.item(), None);
}

fn durable_reads_see_the_last_flush(backend: &dyn Backend) {
    let durable = |key: &[u8]| {
        let mut value = Vec::new();
        backend.get_durable(Family::Meta, key, &mut value).unwrap().then_some(value)
    };
    put(backend, Family::Meta, b"d", b"1");
    assert_eq!(durable(b"d"), None);
    backend.flush().unwrap();
    put(backend, Family::Meta, b"d", b"2");
    assert_eq!(durable(b"d"), Some(b"1".to_vec()));
    assert_eq!(get(backend, Family::Meta, b"d"), Some(b"2".to_vec()));
}

fn files_are_dropped_only_below(backend: &dyn Backend) {
    for number in 0..50u8 {
        put(backend, Family::Undo, &[1, number], b"v");
        backend.flush().unwrap();
    }
    backend.drop_files_below(Family::Undo, &[1, 30]).unwrap();
    let kept = keys(backend, Family::Undo, Span { start: &[1, 30], end: Some(&[2]) }, Direction::Forward);
    assert_eq!(kept.len(), 20);
}
