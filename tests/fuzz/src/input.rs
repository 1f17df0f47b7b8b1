//! How an input is divided. Many harnesses take a list of parts, such as frames or pages, and add lengths and checksums
//! themselves. A marker separates the parts, so a mutation can insert bytes without breaking a length.

use std::os::unix::fs::FileExt;
use std::path::Path;

use tempfile::NamedTempFile;

const MARKER: &[u8] = b"\xfe--\xfe";

/// The parts of `input`. There is at least one.
pub fn parts(mut input: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    while let Some(end) = input.windows(MARKER.len()).position(|at| at[0] == MARKER[0] && at == MARKER) {
        parts.push(&input[..end]);
        input = &input[end + MARKER.len()..];
    }
    parts.push(input);
    parts
}

/// The inverse of [`parts`].
pub fn join<P: AsRef<[u8]>>(parts: impl IntoIterator<Item = P>) -> Vec<u8> {
    parts.into_iter().map(|part| part.as_ref().to_vec()).collect::<Vec<_>>().join(MARKER)
}

/// `bytes` behind `first`, which usually tells the harness what they are.
pub(crate) fn tagged(first: u8, bytes: &[u8]) -> Vec<u8> {
    [&[first], bytes].concat()
}

/// `bytes`, cut or filled with zeros to this length.
pub(crate) fn padded(bytes: &[u8], length: usize) -> Vec<u8> {
    let mut padded = vec![0; length];
    let kept = bytes.len().min(length);
    padded[..kept].copy_from_slice(&bytes[..kept]);
    padded
}

/// `bytes` without most of the zeros at their end, which [`padded`] restores.
pub(crate) fn trimmed(bytes: &[u8]) -> &[u8] {
    let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    &bytes[..bytes.len().min(end + 16)]
}

/// Calls `read` with the path of a temporary file that holds `bytes`.
pub(crate) fn with_file<T>(bytes: &[u8], read: impl FnOnce(&Path) -> T) -> T {
    let file = NamedTempFile::new().expect("a temporary file");
    file.as_file().write_all_at(bytes, 0).expect("space for the file");
    read(file.path())
}
