//! Checks after an incident that a member has every acknowledged write, and has applied none twice. Each write has a key
//! of its own, whose version says how often it was applied.

use std::collections::HashMap;

use bytes::Bytes;
use daymark_api::etcdserverpb::RangeRequest;
use daymark_client::KeyRange;

use crate::grpc::{CallError, Client};

/// What the keys of the load begin with.
pub const PREFIX: &str = "/registry/bench/incidents/";

/// A write that has ended.
pub struct Write {
    pub key: Bytes,
    /// The attempts that the server may have processed. The Go client repeats a write after some errors, and each attempt
    /// may then take effect.
    pub sent: u32,
    pub is_acknowledged: bool,
}

/// The version of each key of the load, by a linearizable read.
pub async fn versions(client: &mut Client) -> Result<HashMap<Bytes, i64>, CallError> {
    let (key, range_end) = KeyRange::prefix(PREFIX).into_wire();
    let response = client.call(&RangeRequest { key, range_end, ..Default::default() }).await?;
    Ok(response.kvs.into_iter().map(|kv| (kv.key, kv.version)).collect())
}

/// A sentence for each kind of violation.
pub fn violations(writes: &[Write], versions: &HashMap<Bytes, i64>) -> Vec<String> {
    let applied = |write: &Write| versions.get(&write.key).copied().unwrap_or(0);
    let missing: Vec<_> = writes.iter().filter(|write| write.is_acknowledged && applied(write) == 0).collect();
    let repeated: Vec<_> = writes.iter().filter(|write| applied(write) > write.sent.into()).collect();
    let describe = |(writes, what): (Vec<&Write>, &str)| {
        Some(format!("{} {what}, such as {}", writes.len(), String::from_utf8_lossy(&writes.first()?.key)))
    };
    let kinds = [(missing, "acknowledged writes are missing"), (repeated, "writes were applied more often than sent")];
    kinds.into_iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_and_repeated_writes_are_violations() {
        let check = |sent, is_acknowledged, version| {
            let versions = (version > 0).then(|| (Bytes::from("a"), version)).into_iter().collect();
            violations(&[Write { key: "a".into(), sent, is_acknowledged }], &versions).concat()
        };
        for (sent, is_acknowledged, version) in [(1, true, 1), (1, false, 0), (1, false, 1), (2, true, 2)] {
            assert_eq!(check(sent, is_acknowledged, version), "");
        }
        assert_eq!(check(1, true, 0), "1 acknowledged writes are missing, such as a");
        for (sent, is_acknowledged, version) in [(1, true, 2), (1, false, 2), (0, false, 1)] {
            assert_eq!(check(sent, is_acknowledged, version), "1 writes were applied more often than sent, such as a");
        }
    }
}
