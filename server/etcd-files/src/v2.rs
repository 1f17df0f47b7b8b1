//! Finds the keys that clients have written through etcd's v2 API, which Daymark does not serve. They are not in etcd's
//! database, but only in its Raft snapshot and its log.
//!
//! Where the effect of a request is uncertain, the key counts as present. So no key is overlooked.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use serde_json::Value;

/// The directory of the v2 store that has the clients' keys. The others hold the membership and v2 users.
const KEYS_DIR: &str = "/1";

#[derive(Message)]
struct Request {
    #[prost(string, tag = "2")]
    method: String,
    #[prost(bytes = "bytes", tag = "3")]
    path: Bytes,
    #[prost(bool, tag = "5")]
    is_dir: bool,
    #[prost(bytes = "bytes", tag = "6")]
    previous_value: Bytes,
    #[prost(uint64, tag = "7")]
    previous_index: u64,
    /// In nanoseconds since 1970, or 0 for a key without a TTL.
    #[prost(int64, tag = "9")]
    expires_at: i64,
    #[prost(bool, tag = "12")]
    is_recursive: bool,
    /// The leader's time in a `SYNC`, which removes the expired keys.
    #[prost(int64, tag = "15")]
    time: i64,
}

/// The names of the keys, each with the latest time at which it may expire.
#[derive(Default)]
pub(crate) struct V2Keys(pub BTreeMap<String, i64>);

impl V2Keys {
    /// The keys in `store`, the tree of a Raft snapshot.
    pub fn of_store(store: &Value) -> Self {
        let expiry = |node: &Value| {
            let time: jiff::Timestamp = node["ExpireTime"].as_str()?.parse().ok()?;
            i64::try_from(time.as_nanosecond()).ok().filter(|nanos| *nanos > 0)
        };
        let mut keys = BTreeMap::new();
        let mut nodes = vec![&store["Root"]["Children"]["1"]];
        while let Some(node) = nodes.pop() {
            if let Some(children) = node["Children"].as_object() {
                nodes.extend(children.values());
            } else if let Some(key) = node["Path"].as_str().and_then(key_of) {
                keys.insert(key.into(), expiry(node).unwrap_or(i64::MAX));
            }
        }
        Self(keys)
    }

    /// Applies an entry of the log. A request of the v3 API has no method, or cannot be decoded as one of the v2 API.
    pub fn apply(&mut self, entry: Bytes) {
        let Ok(request) = Request::decode(entry) else { return };
        let path = String::from_utf8_lossy(&request.path);
        let is_conditional = !request.previous_value.is_empty() || request.previous_index != 0;
        let expires_at = if request.expires_at == 0 { i64::MAX } else { request.expires_at };
        let prolong = |known: &mut i64| *known = expires_at.max(*known);
        match (request.method.as_str(), key_of(&path)) {
            ("PUT", Some(key)) if is_conditional => _ = self.0.entry(key.into()).and_modify(prolong),
            ("PUT", Some(key)) if !request.is_dir => prolong(self.0.entry(key.into()).or_default()),
            // etcd chooses the name within this directory.
            ("POST", key) if !request.is_dir => {
                prolong(self.0.entry(format!("{}/", key.unwrap_or_default())).or_default())
            }
            ("SYNC", _) => self.0.retain(|_, expires_at| *expires_at > request.time),
            ("DELETE", Some(key)) if !is_conditional => {
                self.0.remove(key);
                if request.is_recursive {
                    let below = format!("{key}/")..format!("{key}0");
                    self.0.extract_if(below, |_, _| true).for_each(drop);
                }
            }
            _ => {}
        }
    }
}

fn key_of(path: &str) -> Option<&str> {
    path.strip_prefix(KEYS_DIR).filter(|key| key.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_key_counts_until_it_is_certainly_deleted() {
        let dir = json!({"Path": "/1/a", "Children": {"b": {"Path": "/1/a/b", "Children": null}}});
        let mut keys = V2Keys::of_store(&json!({"Root": {"Children": {"1": {"Path": "/1", "Children": {"a": dir}}}}}));
        for (method, path, previous_index, is_recursive, expected) in [
            ("PUT", "/0/version", 0, false, "/a/b"),
            ("PUT", "/1/ab", 0, false, "/a/b /ab"),
            ("DELETE", "/1/a", 0, false, "/a/b /ab"),
            ("POST", "/1/a", 0, false, "/a/ /a/b /ab"),
            ("DELETE", "/1/a", 0, true, "/ab"),
            ("DELETE", "/1/ab", 7, false, "/ab"),
            ("DELETE", "/1/ab", 0, false, ""),
        ] {
            let request = Request {
                method: method.into(),
                path: path.into(),
                previous_index,
                is_recursive,
                ..Request::default()
            };
            keys.apply(request.encode_to_vec().into());
            assert_eq!(keys.0.keys().cloned().collect::<Vec<_>>().join(" "), expected);
        }
    }

    #[test]
    fn a_key_counts_until_etcd_has_seen_it_expire() {
        let node = |path: &str, expires: &str| json!({"Path": path, "ExpireTime": expires});
        let nodes =
            json!({"a": node("/1/a", "1970-01-01T01:00:00.00000001+01:00"), "b": node("/1/b", "0001-01-01T00:00:00Z")});
        let mut keys = V2Keys::of_store(&json!({"Root": {"Children": {"1": {"Children": nodes}}}}));
        let put = |expires_at, previous_index| Request {
            method: "PUT".into(),
            path: "/1/c".into(),
            expires_at,
            previous_index,
            ..Request::default()
        };
        let sync = |time| Request { method: "SYNC".into(), time, ..Request::default() };
        for (request, expected) in [
            (put(20, 0), "/a /b /c"),
            (sync(9), "/a /b /c"),
            (put(40, 7), "/a /b /c"),
            (sync(30), "/b /c"),
            (sync(40), "/b"),
        ] {
            keys.apply(request.encode_to_vec().into());
            assert_eq!(keys.0.keys().cloned().collect::<Vec<_>>().join(" "), expected);
        }
    }
}
