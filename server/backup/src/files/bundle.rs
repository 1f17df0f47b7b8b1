//! The bytes of a bundle: one file that holds the files of changes of many tenants, each as it would be stored alone.
//!
//! ```text
//! bundle = "DMBUNDL1", length of the index (u32 BE), its CRC-32 (u32 BE), index, the files in the order of the index
//! index  = for each file, as varints: tenant id, time of its creation; time, series, AFTER, LAST - AFTER, length
//! ```

use daymark_admin::{ErrorKind, Result, require};
use prost::encoding::{decode_varint, encode_varint};

use super::catalog::{Content, Entry};
use super::roster::TenantKey;
use crate::error::OrFail;
use crate::time::Time;

const MAGIC: &[u8] = b"DMBUNDL1";
const HEAD_BYTES: usize = MAGIC.len() + 8;

/// Appends the numbers of a file of changes to `out`. Its time is counted from `since`.
pub fn put_entry(entry: &Entry, since: Time, out: &mut Vec<u8>) {
    let Content::Changes { after, last } = entry.content else { unreachable!("full backups are not bundled") };
    let age = since.0.wrapping_sub(entry.time.0) as u64;
    for number in [age, entry.series.into(), after as u64, last.wrapping_sub(after) as u64, entry.bytes] {
        encode_varint(number, out);
    }
}

/// Takes what [`put_entry`] has written from the front of `bytes`.
pub fn take_entry(bytes: &mut &[u8], since: Time) -> Option<Entry> {
    let mut next = || decode_varint(bytes).ok();
    let (time, series, after) = (Time(since.0.wrapping_sub(next()? as i64)), next()?.try_into().ok()?, next()? as i64);
    let content = Content::Changes { after, last: after.wrapping_add(next()? as i64) };
    Some(Entry { time, series, content, bytes: next()? })
}

/// What comes before the `files` in a bundle whose name has the time `written`.
pub fn head(files: impl Iterator<Item = (TenantKey, Entry)>, written: Time) -> Vec<u8> {
    let mut index = Vec::new();
    for (key, entry) in files {
        encode_varint(key.id, &mut index);
        encode_varint(key.created_unix_secs as u64, &mut index);
        put_entry(&entry, written, &mut index);
    }
    [MAGIC, &(index.len() as u32).to_be_bytes(), &checksum(&index), &index].concat()
}

/// The length of what [`head`] has returned, from the `beginning` of a bundle.
pub fn head_len(beginning: &[u8]) -> Result<usize> {
    let length = beginning
        .strip_prefix(MAGIC)
        .and_then(|rest| rest.first_chunk())
        .or_fail(ErrorKind::Corrupt, "it is no bundle")?;
    Ok(HEAD_BYTES + u32::from_be_bytes(*length) as usize)
}

/// The files of a bundle that has `bytes` and begins with `beginning`, each with its offset. Files beyond the end of a
/// bundle that was cut are left out.
pub fn files(beginning: &[u8], written: Time, bytes: u64) -> Result<Vec<(TenantKey, Entry, u64)>> {
    let length = head_len(beginning)?;
    let mut index = beginning.get(HEAD_BYTES..length).or_fail(ErrorKind::Corrupt, "its index is cut")?;
    require!(beginning[HEAD_BYTES - 4..HEAD_BYTES] == checksum(index), Corrupt, "its index is damaged");
    let (mut files, mut offset) = (Vec::new(), length as u64);
    while !index.is_empty() {
        let (id, created_unix_secs) = (decode_varint(&mut index)?, decode_varint(&mut index)? as i64);
        let entry = take_entry(&mut index, written).or_fail(ErrorKind::Corrupt, "its index is damaged")?;
        let start = offset;
        offset = offset.saturating_add(entry.bytes);
        files.extend((offset <= bytes).then_some((TenantKey { id, created_unix_secs }, entry, start)));
    }
    Ok(files)
}

fn checksum(index: &[u8]) -> [u8; 4] {
    let mut crc = flate2::Crc::new();
    crc.update(index);
    crc.sum().to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_is_read_back_or_found_damaged() {
        let file = |id, time| {
            let content = Content::Changes { after: 2_000_000_000, last: 2_000_000_007 };
            (
                TenantKey { id, created_unix_secs: 1_800_000_000 },
                Entry { time: Time(time), series: !0, content, bytes: 10 },
            )
        };
        // The clock has gone back before the bundle was written.
        let (all, written) = ([file(1, 5_000), file(2, 9_000)], Time(6_000));
        let head = head(all.into_iter(), written);
        let length = head.len() as u64;
        let expected = vec![(all[0].0, all[0].1, length), (all[1].0, all[1].1, length + 10)];
        assert_eq!(files(&head, written, length + 20).unwrap(), expected);
        assert_eq!(files(&head, written, length + 19).unwrap(), expected[..1]);
        for place in 0..head.len() {
            let mut damaged = head.clone();
            damaged[place] ^= 1;
            assert!(files(&damaged, written, length + 20).is_err() && files(&head[..place], written, length).is_err());
        }
    }
}
