//! Finds the keys that clients have written through etcd's v2 API, which Daymark does not serve. They are not in etcd's
//! database, but only in its Raft snapshot and its log.
//!
//! Where the effect of a request is uncertain, the key counts as present. So no key is overlooked.

use std::collections::BTreeSet;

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
    #[prost(bool, tag = "12")]
    is_recursive: bool,
}

/// The names of the keys.
#[derive(Default)]
pub(super) struct V2Keys(pub BTreeSet<String>);

impl V2Keys {
    /// The keys in `store`, the tree of a Raft snapshot.
    pub fn of_store(store: &Value) -> Self {
        let mut keys = BTreeSet::new();
        let mut nodes = vec![&store["Root"]["Children"]["1"]];
        while let Some(node) = nodes.pop() {
            match node["Children"].as_object() {
                Some(children) => nodes.extend(children.values()),
                None => keys.extend(node["Path"].as_str().and_then(key_of).map(String::from)),
            }
        }
        Self(keys)
    }

    /// Applies an entry of the log. A request of the v3 API has no method, or cannot be decoded as one of the v2 API.
    pub fn apply(&mut self, entry: Bytes) {
        let Ok(request) = Request::decode(entry) else { return };
        let path = String::from_utf8_lossy(&request.path);
        let is_conditional = !request.previous_value.is_empty() || request.previous_index != 0;
        match (request.method.as_str(), key_of(&path)) {
            ("PUT", Some(key)) if !request.is_dir && !is_conditional => _ = self.0.insert(key.into()),
            // etcd chooses the name within this directory.
            ("POST", key) if !request.is_dir => _ = self.0.insert(format!("{}/", key.unwrap_or_default())),
            ("DELETE", Some(key)) if !is_conditional => {
                self.0.remove(key);
                if request.is_recursive {
                    let below = format!("{key}/")..format!("{key}0");
                    self.0.extract_if(below, |_| true).for_each(drop);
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
            assert_eq!(keys.0.iter().cloned().collect::<Vec<_>>().join(" "), expected);
        }
    }
}
