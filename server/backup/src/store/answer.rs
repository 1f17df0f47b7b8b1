//! Judges the HTTP answers of object stores and of the services that issue their credentials.
//!
//! `object_store` trusts the status 200. But a store sends that status before it has the result, and a proxy sends it
//! with a page of its own. The library would take such an answer to a listing for an empty bucket, and a backup would
//! then be reported as missing. So [`judge`] looks at each whole answer first.
//!
//! The library also fails a whole listing for one name that it cannot parse, such as `a//b`. No backup has such a name,
//! so [`judge`] takes those entries out.

use std::fmt;
use std::iter::repeat_n;

use bytes::Bytes;
use daymark_admin::{Error, ErrorKind, Result};
use http::{Method, Response, StatusCode, Uri};
use object_store::path::Path;
use roxmltree::{Document, Node};

/// A longer text of a store is cut to this many characters in a message.
const MESSAGE_CHARS_MAX: usize = 300;

/// Why a request has failed. The text has the cause and a remedy, and never the URL, which may hold a credential.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The status of the answer, if there was one.
    pub status: Option<StatusCode>,
    /// Whether another attempt may succeed.
    pub is_transient: bool,
    /// Whether the server has refused the credentials.
    pub is_denied: bool,
    pub cause: String,
    pub remedy: &'static str,
}

impl Failure {
    /// A failure without a usable answer, which another attempt may not have.
    pub fn transient(cause: String, remedy: &'static str) -> Self {
        Self { status: None, is_transient: true, is_denied: false, cause, remedy }
    }

    /// A failure without an answer, which each attempt would have.
    pub fn lasting(cause: String, remedy: &'static str) -> Self {
        Self { is_transient: false, ..Self::transient(cause, remedy) }
    }

    /// The failure of `host`, whose answer was incomplete or not that of an object store.
    pub fn incomplete(host: &str, what: impl fmt::Display) -> Self {
        let cause = format!("the answer of {host} is incomplete: {what}");
        Self::transient(cause, "check the store, and the proxies on the way to it")
    }

    /// The failure that has caused `error`, if a request has failed.
    pub fn behind(error: &object_store::Error) -> Option<&Self> {
        std::iter::successors(Some(error as &dyn std::error::Error), |cause| cause.source())
            .find_map(|cause| cause.downcast_ref())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.cause, self.remedy)
    }
}

impl std::error::Error for Failure {}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        let kind = match failure {
            Failure { is_denied: true, .. } => ErrorKind::PermissionDenied,
            Failure { is_transient: true, .. } => ErrorKind::Unavailable,
            _ => ErrorKind::FailedPrecondition,
        };
        Self::new(kind, failure)
    }
}

/// Fails unless `answer` says that the request with this `method` and `uri` has succeeded. Removes the foreign
/// names from a listing.
pub fn judge(method: &Method, uri: &Uri, answer: &mut Response<Bytes>) -> Result<(), Failure> {
    let host = uri.authority().map_or("", |authority| authority.as_str());
    let has = |start: &str| uri.query().unwrap_or_default().split('&').any(|pair| pair.starts_with(start));
    let expected = match *method {
        // What is to be deleted is gone. Any other request on the way to a deletion that finds nothing has failed.
        Method::DELETE if answer.status() == StatusCode::NOT_FOUND => {
            *answer.status_mut() = StatusCode::NO_CONTENT;
            return Ok(());
        }
        _ if !answer.status().is_success() => return Err(refusal(host, answer)),
        Method::GET if has("list-type=") => "ListBucketResult",
        Method::GET if has("comp=list") => "EnumerationResults",
        Method::POST if has("uploads=") => "InitiateMultipartUploadResult",
        Method::POST if has("uploadId=") => "CompleteMultipartUploadResult",
        _ => return Ok(()),
    };
    let text = masked(answer.body());
    let document = Document::parse(text.trim_start()).ok();
    match document.as_ref().map(Document::root_element) {
        Some(root) if root.has_tag_name("Error") => Err(refusal(host, answer)),
        Some(root) if !root.has_tag_name(expected) => Err(Failure::incomplete(host, format!("it is no {expected}"))),
        Some(root) if field(root, "IsTruncated") == Some("true") && field(root, "NextContinuationToken").is_none() => {
            Err(Failure::incomplete(host, "the listing names no next page"))
        }
        Some(root) => {
            let (start, mut kept, mut at) = (text.len() - text.trim_start().len(), Vec::new(), 0);
            for foreign in root.descendants().filter(is_foreign).map(|entry| entry.range()) {
                kept.extend_from_slice(&answer.body()[at..at.max(start + foreign.start)]);
                at = at.max(start + foreign.end);
            }
            if at > 0 {
                kept.extend_from_slice(&answer.body()[at..]);
                *answer.body_mut() = kept.into();
            }
            Ok(())
        }
        None => Err(Failure::incomplete(host, format!("it has no whole {expected}"))),
    }
}

/// Whether `node` is an entry of a listing whose name the library would refuse, or would take for another name.
fn is_foreign(node: &Node<'_, '_>) -> bool {
    let tag = match node.tag_name().name() {
        "Contents" => "Key",
        "CommonPrefixes" => "Prefix",
        "Blob" | "BlobPrefix" => "Name",
        _ => return false,
    };
    let Some(element) = node.children().find(|child| child.has_tag_name(tag)) else { return false };
    let name = element.text().unwrap_or_default();
    // Azure encodes a name that XML cannot hold.
    element.attribute("Encoded") == Some("true")
        || name != name.trim_end()
        || [name, name.trim_start()].iter().any(|name| Path::parse(name).is_err())
}

/// The store's error, with a remedy for the usual ones.
fn refusal(host: &str, answer: &Response<Bytes>) -> Failure {
    let (status, text) = (answer.status(), masked(answer.body()));
    let document = Document::parse(text.trim_start()).ok();
    let text_of = |name| field(document.as_ref()?.root(), name);
    let code = text_of("Code").map_or_else(|| status.to_string(), str::to_owned);
    let is_transient = status.is_success()
        || status.is_server_error()
        || matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT)
        || code == "RequestTimeout";
    let (remedy, is_denied) = match code.as_str() {
        "NoSuchBucket" => ("create the bucket first", false),
        "ContainerNotFound" => ("create the container first", false),
        "PermanentRedirect" | "AuthorizationHeaderMalformed" => ("give the bucket's region with --s3-region", false),
        "RequestTimeTooSkewed" => ("set the clock of this machine", false),
        "SecondLevelDomainForbidden" | "PathStyleDomainForbidden" => ("give --s3-addressing-style virtual", false),
        "NoSuchKey" | "BlobNotFound" => ("the file was deleted meanwhile, so try again", false),
        "InvalidObjectState" | "BlobArchived" | "BlobBeingRehydrated" => (
            "the file is archived: bring it back with the store's own tools, and let no rule of the bucket archive backups",
            false,
        ),
        _ if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) || code == "ExpiredToken" => {
            ("check the credentials and their rights", true)
        }
        _ if is_transient => ("check the store, or try again later", false),
        _ => ("check the endpoint, the region and the bucket", false),
    };
    // The services of tokens answer in JSON, as RFC 6749 has it.
    let json = serde_json::from_slice::<serde_json::Value>(answer.body()).unwrap_or_default();
    let message = text_of("Message").or(json["error_description"].as_str()).unwrap_or_default();
    let message: String = message.lines().next().unwrap_or_default().chars().take(MESSAGE_CHARS_MAX).collect();
    let cause = match message.trim_end_matches('.') {
        "" => format!("{host} answers {code}"),
        message => format!("{host} answers {code}: {message}"),
    };
    Failure { status: Some(status), is_transient, is_denied, cause, remedy }
}

/// Whether XML 1.0 allows this character.
pub fn is_xml(character: char) -> bool {
    matches!(character, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..)
}

/// Returns `body` as text in which each byte keeps its offset. Stores list names with characters that XML forbids, as
/// they are or as references. Those become DEL, which XML allows and no name of a backup has. Azure's byte order mark
/// becomes blanks, such as Amazon sends while it works.
fn masked(body: &[u8]) -> String {
    let is_forbidden = |code: u32| !char::from_u32(code).is_some_and(is_xml);
    let forbidden_reference = |text: &str| {
        let rest = text.strip_prefix("&#")?;
        let number = &rest[..rest.bytes().take(12).position(|byte| byte == b';')?];
        let code = number.strip_prefix('x').map_or_else(|| number.parse(), |hex| u32::from_str_radix(hex, 16));
        code.is_ok_and(is_forbidden).then_some("&#;".len() + number.len())
    };
    let mut text = String::with_capacity(body.len());
    for chunk in body.utf8_chunks() {
        let mut rest = chunk.valid();
        while let Some((at, found)) = rest.char_indices().find(|(_, c)| matches!(c, '&' | '\u{feff}') || !is_xml(*c)) {
            text.push_str(&rest[..at]);
            let (with, bytes) = match (found, forbidden_reference(&rest[at..])) {
                (_, Some(bytes)) => ('\x7f', bytes),
                ('&', None) => ('&', 1),
                ('\u{feff}', None) => (if text.is_empty() { ' ' } else { '_' }, found.len_utf8()),
                (_, None) => ('\x7f', found.len_utf8()),
            };
            text.extend(repeat_n(with, bytes));
            rest = &rest[at + bytes..];
        }
        text.push_str(rest);
        text.extend(repeat_n('\x7f', chunk.invalid().len()));
    }
    text
}

/// The text of the first element with this name.
fn field<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    node.descendants().find(|node| node.has_tag_name(name))?.text()
}
