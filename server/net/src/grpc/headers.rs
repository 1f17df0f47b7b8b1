//! Parses the HTTP/2 request headers of a gRPC call. [`CallHead::read`] is the first step of every call. It returns the
//! method, the caller's metadata and the timeout, or a [`Refusal`] with the error that grpc-go would send.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use ::http::StatusCode;
use ::http::header::HeaderValue;
use bytes::Bytes;
use daymark_core::error::{Code, Error};
use daymark_core::request::{Awareness, Caller};
use daymark_core::rpc::{Rpc, is_service};

use super::compression;
use super::status::{REPEATED_TEXT_BYTES_MAX, Status, truncate_for_error};
use crate::http2::Head;
use crate::listen::client::ClientConnection;
use crate::listen::forwarding::FORWARDED_HEADER;
use crate::listen::routes::HOST_HEADER;

/// What the request headers say about a call.
#[derive(Clone)]
pub(crate) struct CallHead {
    /// The method that is called.
    pub rpc: Rpc,
    /// The caller's address, credentials and metadata.
    pub caller: Rc<Caller>,
    /// The value of the `grpc-timeout` header, if there is one.
    pub timeout: Option<Duration>,
    /// Whether the client's messages may be compressed with gzip. If so, the responses are compressed too, as in
    /// grpc-go.
    pub is_gzip: bool,
}

/// The headers of a connection's last call, and what they say.
#[derive(Default)]
pub(crate) struct LastHead(RefCell<Option<(Rc<Head>, CallHead)>>);

impl LastHead {
    /// As [`CallHead::read`], but parses nothing that `head` has in common with the last call, if only their timeouts
    /// differ. `client` must always be the same.
    pub fn read(&self, head: &Rc<Head>, client: &ClientConnection) -> Result<CallHead, Refusal> {
        let mut last = self.0.borrow_mut();
        if let Some((known, read)) = &*last {
            if Rc::ptr_eq(known, head) {
                return Ok(read.clone());
            }
            if let timeout @ Some(_) = head.value_if_otherwise_equal(known, b"grpc-timeout").and_then(parse_timeout) {
                return Ok(CallHead { timeout, ..read.clone() });
            }
        }
        let read = CallHead::read(head, client)?;
        *last = head.is_small().then(|| (head.clone(), read.clone()));
        Ok(read)
    }
}

/// The error for a request whose headers are not those of a valid call.
pub(crate) struct Refusal {
    /// The HTTP status: 200, unless the request is not gRPC.
    http: StatusCode,
    status: Status,
}

impl From<Status> for Refusal {
    fn from(status: Status) -> Self {
        Self { http: StatusCode::OK, status }
    }
}

impl Refusal {
    /// Returns the HPACK-encoded headers that make up the whole response.
    pub fn head(&self) -> Vec<u8> {
        self.status.head_with(self.http)
    }
}

impl CallHead {
    /// Parses the headers of a request from `client`. Fails if the request is not a gRPC POST, if the gRPC method or
    /// the compression is unknown, or if the timeout is malformed.
    pub fn read(head: &Head, client: &ClientConnection) -> Result<Self, Refusal> {
        let (method, path) = (String::from_utf8_lossy(head.method()), String::from_utf8_lossy(head.path()));
        Self::parse(&method, &path, head.authority(), head.fields(), client)
    }

    fn parse<'a>(
        method: &str,
        path: &str,
        authority: &[u8],
        fields: impl Iterator<Item = (&'a [u8], &'a [u8])>,
        client: &ClientConnection,
    ) -> Result<Self, Refusal> {
        let certificate_name = client.certificate_name.clone();
        let mut caller = Caller { certificate_name, ..client.caller() };
        let (mut timeout, mut is_gzip, mut content_type) = (None, false, &b""[..]);
        let (mut token, mut authorization, mut encoding, mut tenant) = (None, None, None, None);
        let (mut claims_host, mut forwarded) = (false, None);
        for (name, value) in fields {
            match name {
                b"content-type" => content_type = value,
                b"grpc-timeout" => {
                    let malformed = || Status::new(Code::Internal, "malformed grpc-timeout");
                    timeout = Some(parse_timeout(value).ok_or_else(malformed)?);
                }
                b"grpc-encoding" if value == compression::GZIP.as_bytes() => is_gzip = true,
                b"grpc-encoding" if value != b"identity" && !value.is_empty() => encoding = Some(value),
                b"token" => token = token.or(Some(value)),
                b"authorization" => authorization = authorization.or(Some(value)),
                // A gateway calls for others, so its own certificate identifies nobody.
                b"grpcgateway-accept" => caller.certificate_name = None,
                b"daymark-tenant" => tenant = tenant.or(Some(value)),
                name if name == HOST_HEADER.as_bytes() => claims_host = true,
                name if name == FORWARDED_HEADER.as_bytes() => forwarded = forwarded.or(Some(value)),
                name if name == Awareness::HEADER.as_bytes() => caller.aware = Awareness::parse(value),
                b"hasleader" => caller.requires_leader |= value == b"true",
                b"client-api-version" => {
                    let version = std::str::from_utf8(value).map(str::to_owned);
                    let version = version.map_err(|_| Bytes::copy_from_slice(value));
                    caller.client_api_version.get_or_insert(version);
                }
                _ => {}
            }
        }
        if method != "POST" {
            let method = truncate_for_error(method);
            let text = format!("Received a HEADERS frame with :method {method:?} which should be POST");
            return Err(Refusal { http: StatusCode::METHOD_NOT_ALLOWED, status: Status::new(Code::Internal, text) });
        }
        if !is_grpc(content_type) {
            let shown = content_type.get(..REPEATED_TEXT_BYTES_MAX).unwrap_or(content_type);
            let shown = HeaderValue::from_bytes(shown).unwrap_or(HeaderValue::from_static(""));
            let status = Status::new(Code::InvalidArgument, format!("invalid gRPC request content-type {shown:?}"));
            return Err(Refusal { http: StatusCode::UNSUPPORTED_MEDIA_TYPE, status });
        }
        // As in grpc-go, an unknown method is reported before an unknown encoding.
        let rpc = Rpc::from_path(path).ok_or_else(|| unknown_method(path))?;
        if let Some(encoding) = encoding {
            let name = truncate_for_error(&String::from_utf8_lossy(encoding)).to_owned();
            return Err(Status::from(Error::Compression(name)).into());
        }
        let token = token.or(authorization);
        caller.token = token.map(|token| Bytes::copy_from_slice(token.strip_prefix(b"Bearer ").unwrap_or(token)));
        match (forwarded, &client.routes.forwarded) {
            (Some(value), Some(callers)) => callers.identify(value, &mut caller).map_err(Status::from)?,
            (Some(_), None) => return Err(Status::from(Error::NotAProxy).into()),
            (None, _) => {
                caller.route = client.routes.of(tenant, authority, client.certificate_name.as_ref(), claims_host);
            }
        }
        Ok(Self { rpc, caller: Rc::new(caller), timeout, is_gzip })
    }
}

/// Whether a content type is `application/grpc`, with or without a subtype or parameters.
fn is_grpc(content_type: &[u8]) -> bool {
    match content_type.strip_prefix(b"application/grpc") {
        Some(rest) => matches!(rest.first(), None | Some(b'+' | b';')),
        None => false,
    }
}

/// Parses the value of `grpc-timeout`: at most eight digits, followed by a unit.
fn parse_timeout(value: &[u8]) -> Option<Duration> {
    let (unit, digits) = value.split_last()?;
    if digits.is_empty() || digits.len() > 8 || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let count = digits.iter().fold(0, |sum, digit| sum * 10 + u64::from(digit - b'0'));
    duration(count, *unit)
}

/// Converts a number and a unit of `grpc-timeout` to a duration. Returns `None` for an unknown unit.
pub(crate) fn duration(count: u64, unit: u8) -> Option<Duration> {
    match unit {
        b'H' => Some(Duration::from_secs(count.saturating_mul(3600))),
        b'M' => Some(Duration::from_secs(count.saturating_mul(60))),
        b'S' => Some(Duration::from_secs(count)),
        b'm' => Some(Duration::from_millis(count)),
        b'u' => Some(Duration::from_micros(count)),
        b'n' => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

/// The error for an unknown path, in the words of grpc-go.
fn unknown_method(path: &str) -> Status {
    match path.strip_prefix('/').unwrap_or(path).rsplit_once('/') {
        None => Status::new(Code::Unimplemented, format!("malformed method name: {:?}", truncate_for_error(path))),
        Some((service, _)) if !is_service(service) => {
            Status::new(Code::Unimplemented, format!("unknown service {}", truncate_for_error(service)))
        }
        Some(_) => Error::UnknownMethod(truncate_for_error(path).to_owned()).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::listen::listener::Role;

    fn caller() -> ClientConnection {
        ClientConnection {
            peer: None,
            role: Role::Client,
            is_secure: false,
            certificate_name: None,
            routes: Default::default(),
            responses: Default::default(),
        }
    }

    #[test]
    fn a_call_takes_nothing_over_from_the_last_one_that_differs() {
        let (client, last) = (caller(), LastHead::default());
        let read = |method: &str, before: &str, timeout: &str, after: &str| {
            let (mut head, path) = (Head::default(), format!("/etcdserverpb.KV/{method}"));
            let fields = [(":method", "POST"), (":path", &path), ("content-type", "application/grpc")];
            let others = [("token", before), ("grpc-timeout", timeout), ("hasleader", after)];
            fields.iter().chain(&others).for_each(|(name, value)| head.add(name.as_bytes(), value.as_bytes()));
            last.read(&Rc::new(head), &client).ok()
        };
        let [first, second] = ["11m", "22m"].map(|timeout| read("Put", "a", timeout, "true").expect("a call"));
        assert!(Rc::ptr_eq(&first.caller, &second.caller));
        assert_eq!(second.timeout, Some(Duration::from_millis(22)));
        assert!(read("Put", "a", "22x", "true").is_none());
        assert_eq!(read("Put", "b", "33m", "true").expect("a call").caller.token, Some("b".into()));
        assert!(!read("Put", "b", "44m", "none").expect("a call").caller.requires_leader);
        assert_eq!(read("Txn", "b", "55m", "none").expect("a call").rpc, Rpc::Txn);
    }

    #[test]
    fn a_refusal_repeats_only_the_beginning_of_its_cause() {
        let client = caller();
        let long = &[0xff; 3700][..];
        let text = String::from_utf8_lossy(long);
        let (content_type, encoding) = (&b"content-type"[..], &b"grpc-encoding"[..]);
        let (kind, put) = ((content_type, &b"application/grpc"[..]), "/etcdserverpb.KV/Put");
        for (method, path, fields) in [
            ("POST", format!("/{text}/m"), vec![kind]),
            ("POST", text.to_string(), vec![kind]),
            ("POST", format!("/etcdserverpb.KV/{text}"), vec![kind]),
            (&*text, put.to_owned(), vec![kind]),
            ("POST", put.to_owned(), vec![(content_type, long)]),
            ("POST", put.to_owned(), vec![kind, (encoding, long)]),
        ] {
            let refusal = CallHead::parse(method, &path, b"", fields.into_iter(), &client).err().expect("refused");
            let bytes = refusal.head().len();
            assert!((200..2048).contains(&bytes), "{bytes} bytes: {}", refusal.status.text);
        }
    }
}
