//! Signs the requests of the S3 client (`s3.rs`) with AWS Signature Version 4. Daymark implements the algorithm itself,
//! because the existing libraries would add some forty crates.

use std::collections::BTreeMap;

use aws_lc_rs::{digest, hmac};
use jiff::Timestamp;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::etcd_snapshot::reader::hex;

/// All characters except the unreserved ones of RFC 3986.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Signs requests with an AWS access key, for one region.
#[derive(Clone)]
pub struct Signer {
    /// The access key id.
    pub key_id: String,
    /// The secret access key.
    pub secret: String,
    /// The session token, which only temporary credentials have.
    pub session_token: Option<String>,
    pub region: String,
}

/// A request before it is signed.
pub struct Request<'a> {
    pub method: &'a str,
    /// The path, without percent-encoding.
    pub path: &'a str,
    /// The names and values of the query parameters, without percent-encoding.
    pub query: &'a [(&'a str, &'a str)],
    /// The headers to sign, by their lower-case names. `host` is required.
    pub headers: BTreeMap<&'static str, String>,
    pub body: &'a [u8],
}

impl Signer {
    /// Signs `request` for the time `now`. Returns the percent-encoded path with its query, and all headers to send,
    /// including `authorization`.
    pub fn sign(&self, request: Request<'_>, now: Timestamp) -> (String, BTreeMap<&'static str, String>) {
        let Request { method, path, query, mut headers, body } = request;
        let encode = |text: &str| utf8_percent_encode(text, RESERVED).to_string();
        let path = path.split('/').map(encode).collect::<Vec<_>>().join("/");
        let mut query: Vec<_> = query.iter().map(|(name, value)| (encode(name), encode(value))).collect();
        query.sort_unstable();
        let query = query.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join("&");

        let (time, body_hash) = (now.strftime("%Y%m%dT%H%M%SZ").to_string(), sha256(body));
        headers.insert("x-amz-date", time.clone());
        headers.insert("x-amz-content-sha256", body_hash.clone());
        headers.extend(self.session_token.clone().map(|token| ("x-amz-security-token", token)));
        let lines: String = headers.iter().map(|(name, value)| format!("{name}:{}\n", value.trim())).collect();
        let names = headers.keys().copied().collect::<Vec<_>>().join(";");
        let canonical = format!("{method}\n{path}\n{query}\n{lines}\n{names}\n{body_hash}");

        let scope = [&time[..8], &self.region, "s3", "aws4_request"];
        let key = scope.iter().fold(format!("AWS4{}", self.secret).into_bytes(), |key, part| mac(&key, part));
        let scope = scope.join("/");
        let signature =
            hex(&mac(&key, &format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", sha256(canonical.as_bytes()))));
        let credential = format!("Credential={}/{scope}", self.key_id);
        headers.insert(
            "authorization",
            format!("AWS4-HMAC-SHA256 {credential},SignedHeaders={names},Signature={signature}"),
        );
        (if query.is_empty() { path } else { format!("{path}?{query}") }, headers)
    }
}

fn mac(key: &[u8], text: &str) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes()).as_ref().to_vec()
}

fn sha256(bytes: &[u8]) -> String {
    hex(digest::digest(&digest::SHA256, bytes).as_ref())
}
