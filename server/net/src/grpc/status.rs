//! The status with which a gRPC call ends, and the response headers and trailers that carry it. The gRPC server
//! converts each [`Error`] to a [`Status`]. The functions in this file encode the headers and trailers with HPACK,
//! ready for the HTTP/2 server to send. The JSON gateway uses the same [`Status`], but prints it as JSON.

use std::borrow::Cow;
use std::sync::LazyLock;

use ::http::StatusCode;
use daymark_api::daymark::v1::trouble::Outcome;
use daymark_core::error::{Code, Error};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::http2::put_field;

/// The maximum number of bytes that an error message quotes from a client's path, header or JSON document. Escaping may
/// make the quotation four times as long.
pub(crate) const REPEATED_TEXT_BYTES_MAX: usize = 256;
/// The trailer that names the limit of a tenant.
pub(crate) const LIMIT_HEADER: &str = "daymark-limit";
/// In `grpc-message`, the percent sign and everything except printable ASCII is percent-encoded.
const MESSAGE_ENCODED: &AsciiSet = &CONTROLS.add(b'%');

/// A gRPC status. It can express every [`Error`], and also errors in the gRPC or HTTP protocol, such as a malformed
/// header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Status {
    /// The number of the gRPC code; 0 means OK.
    pub code: u8,
    /// The message for the client, which is sent as `grpc-message`.
    pub text: Cow<'static, str>,
    /// Which limit of which tenant has refused the call. It is sent as `daymark-limit`.
    pub limit: Option<Box<str>>,
    /// See [`Error::outcome`].
    pub outcome: Option<Outcome>,
}

impl Status {
    pub const OK: Self = Self { code: 0, text: Cow::Borrowed(""), limit: None, outcome: None };

    pub fn new(code: Code, text: impl Into<Cow<'static, str>>) -> Self {
        Self { code: code as u8, text: text.into(), limit: None, outcome: None }
    }

    /// Returns the headers of a response that consists only of this status (gRPC's Trailers-Only).
    pub fn head(&self) -> Vec<u8> {
        // An overloaded member sends this one more often than all other answers together.
        static OVERLOADED: LazyLock<(Status, Vec<u8>)> = LazyLock::new(|| {
            let status = Status::from(Error::TooManyRequests);
            (status.clone(), status.head_with(StatusCode::OK))
        });
        if *self == OVERLOADED.0 { OVERLOADED.1.clone() } else { self.head_with(StatusCode::OK) }
    }

    /// Like [`Self::head`], but with the HTTP status `http` instead of 200.
    pub fn head_with(&self, http: StatusCode) -> Vec<u8> {
        let mut fields = head(http, None);
        fields.append(&mut self.trailers());
        fields
    }

    /// The trailers of a response that ends with this status.
    pub fn trailers(&self) -> Vec<u8> {
        let mut fields = Vec::new();
        put_field(&mut fields, "grpc-status", self.code.to_string().as_bytes());
        let message = utf8_percent_encode(&self.text, MESSAGE_ENCODED).to_string();
        put_field(&mut fields, "grpc-message", message.as_bytes());
        if let Some(limit) = &self.limit {
            put_field(&mut fields, LIMIT_HEADER, limit.as_bytes());
        }
        fields
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let limit = if let Error::Limited(limited) = &error { Some(limited.whose.as_str().into()) } else { None };
        Self { limit, outcome: error.outcome(), ..Self::new(error.code(), error.text()) }
    }
}

/// Returns the headers that precede the messages of a response. With `is_gzip`, they announce gzip compression.
pub(super) fn message_head(is_gzip: bool) -> &'static [u8] {
    static PLAIN: LazyLock<Vec<u8>> = LazyLock::new(|| head(StatusCode::OK, None));
    static GZIP: LazyLock<Vec<u8>> = LazyLock::new(|| head(StatusCode::OK, Some(super::compression::GZIP)));
    if is_gzip { &GZIP } else { &PLAIN }
}

/// The trailers of a successful response.
pub(super) fn ok_trailers() -> &'static [u8] {
    static OK: LazyLock<Vec<u8>> = LazyLock::new(|| Status::OK.trailers());
    &OK
}

fn head(status: StatusCode, encoding: Option<&str>) -> Vec<u8> {
    let mut fields = Vec::new();
    put_field(&mut fields, ":status", status.as_str().as_bytes());
    put_field(&mut fields, "content-type", b"application/grpc");
    if let Some(encoding) = encoding {
        put_field(&mut fields, "grpc-encoding", encoding.as_bytes());
    }
    fields
}

/// Shortens a client's text to at most [`REPEATED_TEXT_BYTES_MAX`] bytes, so that an error message that quotes the text
/// stays small.
pub(crate) fn truncate_for_error(text: &str) -> &str {
    &text[..text.floor_char_boundary(REPEATED_TEXT_BYTES_MAX)]
}
