//! The responses in etcdctl's formats `json` and `fields`.
//!
//! That JSON is what Go makes of its structs, not the JSON of the gateway: numbers are not quoted, most empty fields
//! are left out, and the responses for leases and watches have names of their own.

use std::fmt::Display;

use base64::prelude::{BASE64_STANDARD, Engine};
use daymark_api::etcdserverpb::{self as pb, response_op::Response};
use daymark_api::mvccpb::KeyValue;

use super::go_strings::quote;

/// A response that has only a header. All such messages have the same encoding.
pub type Done = pb::LeaseRevokeResponse;

/// A response that can be printed in each format.
pub trait Formats: prost::Message {
    fn json(&self) -> Json;
    fn fields(&self, fields: &mut Fields);
}

/// The members of a JSON object, in the order in which they were added.
#[derive(Default)]
pub struct Json(Vec<String>);

impl Display for Json {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{{{}}}", self.0.join(","))
    }
}

impl Json {
    pub fn always(mut self, name: &str, json: impl Display) -> Self {
        self.0.push(format!("\"{name}\":{json}"));
        self
    }

    pub fn optional(self, name: &str, json: Option<impl Display>) -> Self {
        match json {
            Some(json) => self.always(name, json),
            None => self,
        }
    }

    /// Adds a number or a boolean, unless it is 0 or false.
    pub fn scalar<T: Display + Default + PartialEq>(self, name: &str, value: T) -> Self {
        self.optional(name, (value != T::default()).then_some(value))
    }

    fn bytes(self, name: &str, bytes: &[u8]) -> Self {
        self.optional(name, (!bytes.is_empty()).then(|| base64(bytes)))
    }

    /// Adds a string, unless it is empty.
    pub fn text(self, name: &str, text: &str) -> Self {
        self.optional(name, (!text.is_empty()).then(|| string(text)))
    }

    pub fn list(self, name: &str, items: impl Iterator<Item = impl Display>) -> Self {
        self.optional(name, array(items))
    }

    fn of_header(header: Option<pb::ResponseHeader>) -> Self {
        let header = header.unwrap_or_default();
        let ids = Self::default().scalar("cluster_id", header.cluster_id).scalar("member_id", header.member_id);
        ids.scalar("revision", header.revision).scalar("raft_term", header.raft_term)
    }

    pub fn with_header(header: Option<pb::ResponseHeader>) -> Self {
        Self::default().optional("header", header.map(|_| Self::of_header(header)))
    }

    fn of_pair(pair: &KeyValue) -> Self {
        Self::default()
            .bytes("key", &pair.key)
            .scalar("create_revision", pair.create_revision)
            .scalar("mod_revision", pair.mod_revision)
            .scalar("version", pair.version)
            .bytes("value", &pair.value)
            .scalar("lease", pair.lease)
    }
}

/// Returns `None` if there are no items.
pub fn array(items: impl Iterator<Item = impl Display>) -> Option<String> {
    let items: Vec<_> = items.map(|item| item.to_string()).collect();
    (!items.is_empty()).then(|| format!("[{}]", items.join(",")))
}

fn base64(bytes: &[u8]) -> String {
    format!("\"{}\"", BASE64_STANDARD.encode(bytes))
}

/// A JSON string, with the escapes that Go adds for the sake of HTML.
pub fn string(text: &str) -> String {
    let json = serde_json::Value::from(text).to_string();
    let escape = |json: String, sign: char| json.replace(sign, &format!("\\u{:04x}", u32::from(sign)));
    ['<', '>', '&', '\u{2028}', '\u{2029}'].into_iter().fold(json, escape)
}

/// Lines of the form `"Name" : value`.
pub struct Fields {
    pub text: String,
    /// Whether ids are hexadecimal.
    pub is_hex: bool,
}

impl Fields {
    pub fn add(&mut self, name: &str, value: impl Display) -> &mut Self {
        self.text += &format!("\"{name}\" : {value}\n");
        self
    }

    /// Adds the id of a member or a cluster.
    pub fn id(&mut self, name: &str, id: u64) -> &mut Self {
        self.add(name, if self.is_hex { format!("{id:x}") } else { id.to_string() })
    }

    pub fn quoted(&mut self, name: &str, text: &str) -> &mut Self {
        self.add(name, quote(text.as_bytes()))
    }

    /// Ends one item of a list with an empty line.
    pub fn end_item(&mut self) {
        self.text.push('\n');
    }

    fn lease(&mut self, name: &str, id: i64) -> &mut Self {
        if self.is_hex { self.add(name, lease_text(id)) } else { self.add(name, id) }
    }

    fn names(&mut self, name: &str, names: &[String]) {
        let quoted: String = names.iter().map(|name| format!(" {}", quote(name.as_bytes()))).collect();
        self.text += &format!("\"{name}\" :{quoted}\n");
    }

    pub fn header(&mut self, header: Option<pb::ResponseHeader>) -> &mut Self {
        let header = header.unwrap_or_default();
        self.id("ClusterID", header.cluster_id).id("MemberID", header.member_id);
        if header.revision > 0 {
            self.add("Revision", header.revision);
        }
        self.add("RaftTerm", header.raft_term)
    }

    fn pairs<'a>(&mut self, prefix: &str, pairs: impl IntoIterator<Item = &'a KeyValue>) -> &mut Self {
        for pair in pairs {
            self.add(&format!("{prefix}Key"), quote(&pair.key))
                .add(&format!("{prefix}CreateRevision"), pair.create_revision)
                .add(&format!("{prefix}ModRevision"), pair.mod_revision)
                .add(&format!("{prefix}Version"), pair.version)
                .add(&format!("{prefix}Value"), quote(&pair.value))
                .lease(&format!("{prefix}Lease"), pair.lease);
        }
        self
    }
}

/// The id of a lease in hexadecimal. A client may choose a negative one.
pub fn lease_text(id: i64) -> String {
    if id < 0 { format!("-{:015x}", id.unsigned_abs()) } else { format!("{id:016x}") }
}

impl Formats for Done {
    fn json(&self) -> Json {
        Json::with_header(self.header)
    }

    fn fields(&self, fields: &mut Fields) {
        fields.header(self.header);
    }
}

impl Formats for pb::PutResponse {
    fn json(&self) -> Json {
        Json::with_header(self.header).optional("prev_kv", self.prev_kv.as_ref().map(Json::of_pair))
    }

    fn fields(&self, fields: &mut Fields) {
        fields.header(self.header).pairs("Prev", &self.prev_kv);
    }
}

impl Formats for pb::RangeResponse {
    fn json(&self) -> Json {
        let pairs = self.kvs.iter().map(Json::of_pair);
        Json::with_header(self.header).list("kvs", pairs).scalar("more", self.more).scalar("count", self.count)
    }

    fn fields(&self, fields: &mut Fields) {
        fields.header(self.header).pairs("", &self.kvs).add("More", self.more).add("Count", self.count);
    }
}

impl Formats for pb::DeleteRangeResponse {
    fn json(&self) -> Json {
        let pairs = self.prev_kvs.iter().map(Json::of_pair);
        Json::with_header(self.header).scalar("deleted", self.deleted).list("prev_kvs", pairs)
    }

    fn fields(&self, fields: &mut Fields) {
        fields.header(self.header).add("Deleted", self.deleted).pairs("Prev", &self.prev_kvs);
    }
}

impl Formats for pb::TxnResponse {
    fn json(&self) -> Json {
        let responses = self.responses.iter().flat_map(|operation| &operation.response).map(|response| {
            let (name, json) = match response {
                Response::ResponseRange(range) => ("response_range", range.json()),
                Response::ResponsePut(put) => ("response_put", put.json()),
                Response::ResponseDeleteRange(delete) => ("response_delete_range", delete.json()),
                Response::ResponseTxn(txn) => ("response_txn", txn.json()),
            };
            Json::default().always("Response", Json::default().always(name, json))
        });
        Json::with_header(self.header).scalar("succeeded", self.succeeded).list("responses", responses)
    }

    fn fields(&self, fields: &mut Fields) {
        fields.header(self.header).add("Succeeded", self.succeeded);
        for response in self.responses.iter().flat_map(|operation| &operation.response) {
            match response {
                Response::ResponseRange(range) => range.fields(fields),
                Response::ResponsePut(put) => put.fields(fields),
                Response::ResponseDeleteRange(delete) => delete.fields(fields),
                Response::ResponseTxn(txn) => txn.fields(fields),
            }
        }
    }
}

impl Formats for pb::WatchResponse {
    fn json(&self) -> Json {
        let events = self.events.iter().map(|event| {
            let [pair, previous] = [&event.kv, &event.prev_kv].map(|pair| pair.as_ref().map(Json::of_pair));
            Json::default().scalar("type", event.r#type).optional("kv", pair).optional("prev_kv", previous)
        });
        Json::default()
            .always("Header", Json::of_header(self.header))
            .always("Events", array(events).unwrap_or("null".into()))
            .always("CompactRevision", self.compact_revision)
            .always("Canceled", self.canceled)
            .always("Created", self.created)
            .always("CancelReason", string(&self.cancel_reason))
    }

    fn fields(&self, fields: &mut Fields) {
        fields.header(self.header);
        for event in &self.events {
            fields.add("Type", event.r#type().as_str_name()).pairs("Prev", &event.prev_kv).pairs("", &event.kv);
        }
    }
}

impl Formats for pb::LeaseGrantResponse {
    fn json(&self) -> Json {
        Json::of_header(self.header).always("ID", self.id).always("TTL", self.ttl).always("Error", string(&self.error))
    }

    fn fields(&self, fields: &mut Fields) {
        fields.header(self.header).lease("ID", self.id).add("TTL", self.ttl);
    }
}

impl Formats for pb::LeaseKeepAliveResponse {
    fn json(&self) -> Json {
        Json::of_header(self.header).always("ID", self.id).always("TTL", self.ttl)
    }

    fn fields(&self, fields: &mut Fields) {
        fields.header(self.header).lease("ID", self.id).add("TTL", self.ttl);
    }
}

impl Formats for pb::LeaseTimeToLiveResponse {
    fn json(&self) -> Json {
        let keys = array(self.keys.iter().map(|key| base64(key))).unwrap_or("null".into());
        let lease = Json::of_header(self.header).always("id", self.id).always("ttl", self.ttl);
        lease.always("granted-ttl", self.granted_ttl).always("keys", keys)
    }

    fn fields(&self, fields: &mut Fields) {
        fields.header(self.header).lease("ID", self.id).add("TTL", self.ttl).add("GrantedTTL", self.granted_ttl);
        for key in &self.keys {
            fields.add("Key", quote(key));
        }
    }
}

impl Formats for pb::LeaseLeasesResponse {
    fn json(&self) -> Json {
        let leases = array(self.leases.iter().map(|lease| Json::default().always("id", lease.id)));
        Json::of_header(self.header).always("leases", leases.unwrap_or("[]".into()))
    }

    fn fields(&self, fields: &mut Fields) {
        fields.header(self.header);
        for lease in &self.leases {
            fields.lease("ID", lease.id);
        }
    }
}

impl Formats for pb::AuthStatusResponse {
    fn json(&self) -> Json {
        Json::with_header(self.header).scalar("enabled", self.enabled).scalar("authRevision", self.auth_revision)
    }

    fn fields(&self, fields: &mut Fields) {
        fields.header(self.header).add("Enabled", self.enabled).add("AuthRevision", self.auth_revision);
    }
}

impl Formats for pb::AuthUserListResponse {
    fn json(&self) -> Json {
        Json::with_header(self.header).list("users", self.users.iter().map(|user| string(user)))
    }

    fn fields(&self, fields: &mut Fields) {
        fields.header(self.header).names("Users", &self.users);
    }
}

/// Also the response with the roles of one user, which has the same encoding.
impl Formats for pb::AuthRoleListResponse {
    fn json(&self) -> Json {
        Json::with_header(self.header).list("roles", self.roles.iter().map(|role| string(role)))
    }

    fn fields(&self, fields: &mut Fields) {
        fields.header(self.header).names("Roles", &self.roles);
    }
}

impl Formats for pb::AuthRoleGetResponse {
    fn json(&self) -> Json {
        let permissions = self.perm.iter().map(|permission| {
            let json = Json::default().scalar("permType", permission.perm_type);
            json.bytes("key", &permission.key).bytes("range_end", &permission.range_end)
        });
        Json::with_header(self.header).list("perm", permissions)
    }

    fn fields(&self, fields: &mut Fields) {
        fields.header(self.header);
        for permission in &self.perm {
            // etcdctl has a second space here.
            fields.add("PermType", format!(" {}", permission.perm_type().as_str_name()));
            fields.add("Key", quote(&permission.key)).add("RangeEnd", quote(&permission.range_end));
        }
    }
}
