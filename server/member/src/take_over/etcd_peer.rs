//! Asks a running etcd on its peer port, which needs no client's credentials: for its members, for the hash of its keys,
//! and whether an HTTP proxy is in the way.

use std::collections::BTreeSet;
use std::time::Duration;

use daymark_etcd_files::Sample;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::survey::Dialer;

/// The limit for a response. A member takes about 200 bytes in a list.
const RESPONSE_BYTES_MAX: u64 = 1 << 20;
const HASH_PATH: &str = "/members/hashkv";
/// etcd reads its whole database for a hash. On a cold, slow disk it may be this slow.
const HASHED_BYTES_PER_SEC_MIN: u64 = 20 << 20;
const HASH_TIMEOUT_MIN: Duration = Duration::from_secs(10);
const HASH_TIMEOUT_OF_UNKNOWN_SIZE: Duration = Duration::from_secs(60);
/// How Go's HTTP server answers bytes that are not a request.
const BAD_REQUEST_OF_GO: &str =
    "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close\r\n\r\n400 Bad Request";

/// The process at a peer URL, which may be etcd.
#[derive(Copy, Clone)]
pub(super) struct EtcdPeer<'a> {
    pub dialer: Dialer<'a>,
    pub url: &'a str,
}

/// What etcd says about its cluster.
pub(super) struct Listing {
    pub cluster_id: u64,
    pub voters: BTreeSet<u64>,
    /// The peer URLs of the members that have run.
    pub started_urls: Vec<String>,
}

struct Response {
    head: String,
    is_compacted: bool,
    /// Null if it is not JSON.
    json: Value,
}

impl Response {
    fn parse(text: &str) -> Self {
        let (head, body) = text.split_once("\r\n\r\n").unwrap_or_default();
        let is_compacted = body.contains("required revision has been compacted");
        Self { head: head.into(), is_compacted, json: serde_json::from_str(body).unwrap_or_default() }
    }

    /// Whether `text` is a whole response. etcd may keep the connection open for five seconds after it, and gives no
    /// length for a long one.
    fn is_whole(text: &str) -> bool {
        let response = Self::parse(text);
        match response.header("Content-Length").and_then(|length| length.parse::<usize>().ok()) {
            Some(length) => text.len() - response.head.len() - "\r\n\r\n".len() >= length,
            None => response.json.is_array() || response.json.is_object() || text == BAD_REQUEST_OF_GO,
        }
    }

    fn has_code(&self, code: &str) -> bool {
        self.head.split(' ').nth(1) == Some(code)
    }

    fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(':'));
        headers.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
    }
}

impl EtcdPeer<'_> {
    /// Gets the page at `path`. Returns null if it is not JSON.
    pub async fn json(self, path: &str) -> Result<Value, String> {
        Ok(self.get(path, "", "", self.dialer.answer_timeout).await?.json)
    }

    pub async fn listing(self) -> Result<Listing, String> {
        let response = self.get("/members", "", "", self.dialer.answer_timeout).await?;
        let cluster_id = response.header("X-Etcd-Cluster-ID").and_then(|id| u64::from_str_radix(id, 16).ok());
        let Some((cluster_id, members)) = cluster_id.zip(response.json.as_array()) else {
            return Err(format!("{}: it does not answer as etcd does", self.url));
        };
        let voters = members.iter().filter(|member| member["isLearner"] != true).filter_map(|it| it["id"].as_u64());
        let started = members.iter().filter(|member| member["clientURLs"][0].is_string());
        let urls = started.filter_map(|member| member["peerURLs"].as_array()).flatten().filter_map(Value::as_str);
        Ok(Listing { cluster_id, voters: voters.collect(), started_urls: urls.map(String::from).collect() })
    }

    /// etcd's hash at `revision`, or at its latest one if that is `None`. `database_bytes` sets the timeout.
    pub async fn sample(self, revision: Option<i64>, database_bytes: u64) -> Result<Sample, String> {
        let limit = HASH_TIMEOUT_MIN + Duration::from_secs(database_bytes / HASHED_BYTES_PER_SEC_MIN);
        let request = json!({"revision": revision.unwrap_or(0)}).to_string();
        let Response { json, .. } = self.get(HASH_PATH, "", &request, limit).await?;
        let latest = json["header"]["revision"].as_i64().ok_or_else(|| format!("{}: it gives no hash", self.url))?;
        // Fields that are 0 are left out.
        let hash = (json["compact_revision"].as_i64().unwrap_or(0).max(0), json["hash"].as_u64().unwrap_or(0) as u32);
        Ok(Sample { index: None, revision: revision.unwrap_or(latest), hashes: vec![hash] })
    }

    /// Whether [`Self::sample`] can work, which it does from etcd 3.4.4 on. etcd rejects this revision before it computes a hash.
    pub async fn has_hash(self) -> Result<bool, String> {
        let request = json!({"revision": i64::MAX}).to_string();
        Ok(!self.get(HASH_PATH, "", &request, self.dialer.answer_timeout).await?.has_code("404"))
    }

    /// Whether etcd has reached `revision`. It denies that at once, but confirms it only with a hash of all its keys.
    pub async fn has_reached(self, revision: i64) -> bool {
        let request = json!({"revision": revision}).to_string();
        let response = self.get(HASH_PATH, "", &request, HASH_TIMEOUT_OF_UNKNOWN_SIZE).await;
        response.is_ok_and(|it| it.is_compacted || it.json["header"]["revision"].as_i64() >= Some(revision))
    }

    /// Whether something between here and etcd reads HTTP, and so would not pass Daymark's protocol.
    pub async fn is_behind_http_proxy(self) -> Result<bool, String> {
        let limit = self.dialer.answer_timeout;
        let answer = self.exchange("\0\0\0\0 is not a request line\r\n\r\n", limit).await;
        if !answer.is_ok_and(|answer| answer.starts_with(BAD_REQUEST_OF_GO)) {
            // A proxy may also just close the connection, unless the process has gone meanwhile.
            return self.listing().await.map(|_| true);
        }
        // A proxy that is written in Go gives the same answer. But it drops a header that `Connection` names, and most
        // versions of etcd reject this one. The others reject the revision before they compute a hash.
        let (foreign, request) = ("X-Etcd-Cluster-ID: 0\r\n", json!({"revision": i64::MAX}).to_string());
        let hop_by_hop =
            self.get(HASH_PATH, &format!("Connection: X-Etcd-Cluster-ID\r\n{foreign}"), &request, limit).await?;
        if hop_by_hop.has_code("412") {
            return Ok(false);
        }
        let has_trace = ["Via", "Server"].iter().any(|name| hop_by_hop.header(name).is_some());
        Ok(has_trace || self.get(HASH_PATH, foreign, &request, limit).await?.has_code("412"))
    }

    async fn get(self, path: &str, headers: &str, body: &str, limit: Duration) -> Result<Response, String> {
        let host = self.url.split_once("://").map_or(self.url, |(_, host)| host);
        let length = body.len();
        // A response in this version of HTTP has no chunks.
        let request = format!("GET {path} HTTP/1.0\r\nHost: {host}\r\n{headers}Content-Length: {length}\r\n\r\n{body}");
        Ok(Response::parse(&self.exchange(&request, limit).await?))
    }

    async fn exchange(self, request: &str, limit: Duration) -> Result<String, String> {
        let mut stream = self.dialer.dial(self.url).await?;
        let mut response = Vec::new();
        let exchange = async {
            stream.write_all(request.as_bytes()).await?;
            stream.flush().await?;
            let mut stream = stream.take(RESPONSE_BYTES_MAX);
            while stream.read_buf(&mut response).await? > 0 && !Response::is_whole(&String::from_utf8_lossy(&response))
            {
            }
            std::io::Result::Ok(())
        };
        match timeout(limit, exchange).await {
            Err(_) => Err(format!("{}: it does not answer", self.url)),
            // Some servers reset the connection after their response.
            Ok(Err(error)) if response.is_empty() => Err(format!("{}: {error}", self.url)),
            Ok(_) => Ok(String::from_utf8_lossy(&response).into_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_whole_at_its_last_byte() {
        for text in [
            "HTTP/1.0 200 OK\r\ncontent-length: 3\r\n\r\n{}\n",
            "HTTP/1.0 412 Precondition Failed\r\nContent-Length: 0\r\n\r\n",
            "HTTP/1.0 200 OK\r\n\r\n[{\"id\":1},{\"id\":2}]",
            BAD_REQUEST_OF_GO,
        ] {
            assert_eq!((0..=text.len()).find(|length| Response::is_whole(&text[..*length])), Some(text.len()));
        }
    }
}
