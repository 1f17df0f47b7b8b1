//! The header fields of an HTTP/2 request. The code that receives frames adds each decoded field to a [`Head`], which
//! validates the field by the rules of HTTP/2 (RFC 9113, 8.2 and 8.3). The service that answers the request then reads
//! the method, the path and the other fields from the `Head`. Only the pseudo-header fields and `content-length` are
//! interpreted here.

use std::ops::Range;

/// The largest size of all header fields of a request, after decoding. This leaves ample room for the largest field
/// that clients normally send, a JSON web token of up to 8 KiB.
pub(super) const HEADER_LIST_BYTES_MAX: usize = 64 * 1024;
/// What each field counts in addition to its name and value (RFC 9113, 6.5.2).
const FIELD_OVERHEAD: usize = 32;
/// Fields about one connection, which HTTP/2 does not allow.
const CONNECTION_FIELDS: [&[u8]; 5] =
    [b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"];

/// The header fields of a request, or its trailers. After [`Head::check_request`] has succeeded, all names are valid
/// and in lower case.
#[derive(Debug, Default)]
pub(crate) struct Head {
    /// All names and values.
    text: Vec<u8>,
    /// The positions in `text` of the names and values of ordinary fields.
    fields: Vec<(Range<u32>, Range<u32>)>,
    /// The positions in `text` of `:method`, `:scheme`, `:path` and `:authority`.
    pseudo: [Option<Range<u32>>; 4],
    content_length: Option<u64>,
    size: usize,
    error: Option<&'static str>,
}

const METHOD: usize = 0;
const SCHEME: usize = 1;
const PATH: usize = 2;
const AUTHORITY: usize = 3;

impl Head {
    /// An empty `Head` with enough capacity for the fields of a typical request.
    pub(super) fn with_room() -> Self {
        Self { text: Vec::with_capacity(256), fields: Vec::with_capacity(8), ..Self::default() }
    }

    /// Adds the next field. If the field is invalid, [`Self::check_request`] and [`Self::check_trailers`] report that
    /// later. Once the total size exceeds [`HEADER_LIST_BYTES_MAX`], fields add to that size but are not stored.
    pub fn add(&mut self, name: &[u8], value: &[u8]) {
        self.size = self.size.saturating_add(name.len() + value.len() + FIELD_OVERHEAD);
        if self.is_too_large() {
            return;
        }
        if let Err(error) = self.check(name, value) {
            self.error.get_or_insert(error);
        }
    }

    fn check(&mut self, name: &[u8], value: &[u8]) -> Result<(), &'static str> {
        if !value.iter().all(|byte| *byte == b'\t' || (*byte >= b' ' && *byte != 0x7f)) {
            return Err("a value with a control character");
        }
        if name.first() == Some(&b':') {
            let place = match name {
                b":method" => METHOD,
                b":scheme" => SCHEME,
                b":path" => PATH,
                b":authority" => AUTHORITY,
                _ => return Err("an unknown pseudo-field"),
            };
            if !self.fields.is_empty() {
                return Err("a pseudo-field after a field");
            }
            let value = self.store(value);
            return match self.pseudo[place].replace(value) {
                None => Ok(()),
                Some(_) => Err("a pseudo-field twice"),
            };
        }
        if name.is_empty() || !name.iter().all(|byte| IN_NAMES[usize::from(*byte)]) {
            return Err("an invalid name");
        }
        if CONNECTION_FIELDS.contains(&name) || (name == b"te" && value != b"trailers") {
            return Err("a field about the connection");
        }
        if name == b"content-length" {
            let digits = !value.is_empty() && value.len() < 20 && value.iter().all(u8::is_ascii_digit);
            let length =
                value.iter().fold(0_u64, |sum, digit| sum.wrapping_mul(10).wrapping_add(u64::from(digit & 15)));
            if !digits || self.content_length.is_some_and(|before| before != length) {
                return Err("an invalid content-length");
            }
            self.content_length = Some(length);
        }
        let field = (self.store(name), self.store(value));
        self.fields.push(field);
        Ok(())
    }

    fn store(&mut self, bytes: &[u8]) -> Range<u32> {
        let start = self.text.len() as u32;
        self.text.extend_from_slice(bytes);
        start..self.text.len() as u32
    }

    /// Whether it takes so little memory that an idle connection may keep it.
    pub fn is_small(&self) -> bool {
        self.size <= 2048
    }

    /// Whether the fields exceed [`HEADER_LIST_BYTES_MAX`].
    pub(super) fn is_too_large(&self) -> bool {
        self.size > HEADER_LIST_BYTES_MAX
    }

    /// Checks that all fields are valid and that the required pseudo-header fields are present. The error describes the
    /// first violation.
    pub(super) fn check_request(&self) -> Result<(), &'static str> {
        if let Some(error) = self.error {
            return Err(error);
        }
        let has = |place: usize| self.pseudo[place].is_some();
        let is_complete = match self.method() {
            b"" => false,
            // A CONNECT request has neither scheme nor path (RFC 9113, 8.5).
            b"CONNECT" => !has(SCHEME) && !has(PATH) && has(AUTHORITY),
            _ => has(SCHEME) && !self.path().is_empty(),
        };
        if is_complete { Ok(()) } else { Err("a request without method, scheme or path") }
    }

    /// Checks that the fields are valid as trailers, which must not have pseudo-header fields.
    pub(super) fn check_trailers(&self) -> Result<(), &'static str> {
        match self.error {
            Some(error) => Err(error),
            None if self.pseudo.iter().any(Option::is_some) => Err("a pseudo-field in trailers"),
            None => Ok(()),
        }
    }

    /// The length of the body, if the client has announced it.
    pub(super) fn content_length(&self) -> Option<u64> {
        self.content_length
    }

    fn at(&self, range: &Range<u32>) -> &[u8] {
        &self.text[range.start as usize..range.end as usize]
    }

    fn pseudo(&self, place: usize) -> &[u8] {
        self.pseudo[place].as_ref().map_or(&[], |range| self.at(range))
    }

    pub fn method(&self) -> &[u8] {
        self.pseudo(METHOD)
    }

    pub fn scheme(&self) -> &[u8] {
        self.pseudo(SCHEME)
    }

    /// The path with its query, as sent.
    pub fn path(&self) -> &[u8] {
        self.pseudo(PATH)
    }

    /// The value of `:authority`, or an empty slice if the client has sent none.
    pub fn authority(&self) -> &[u8] {
        self.pseudo(AUTHORITY)
    }

    /// The value of the last field `name`, if nothing else differs from `other`, and both values are equally long.
    pub fn value_if_otherwise_equal(&self, other: &Self, name: &[u8]) -> Option<&[u8]> {
        let (_, value) = self.fields.iter().rfind(|(known, _)| self.at(known) == name)?;
        let (start, end) = (value.start as usize, value.end as usize);
        let is_equal = (&self.fields, &self.pseudo) == (&other.fields, &other.pseudo)
            && (&self.text[..start], &self.text[end..]) == (&other.text[..start], &other.text[end..]);
        is_equal.then(|| self.at(value))
    }

    /// The names and values of all fields except the pseudo-header fields.
    pub fn fields(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.fields.iter().map(|(name, value)| (self.at(name), self.at(value)))
    }
}

/// The bytes that names may contain: those of tokens (RFC 9110, 5.6.2) without capitals.
static IN_NAMES: [bool; 256] = {
    let mut known = [false; 256];
    let bytes = b"!#$%&'*+-.^_`|~0123456789abcdefghijklmnopqrstuvwxyz";
    let mut at = 0;
    while at < bytes.len() {
        known[bytes[at] as usize] = true;
        at += 1;
    }
    known
};

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST: [(&str, &str); 3] = [(":method", "POST"), (":scheme", "http"), (":path", "/a/b")];

    fn head(fields: &[(&str, &str)]) -> Head {
        let mut head = Head::default();
        fields.iter().for_each(|(name, value)| head.add(name.as_bytes(), value.as_bytes()));
        head
    }

    fn request_with(fields: &[(&str, &str)]) -> Result<(), &'static str> {
        head(&[&REQUEST[..], fields].concat()).check_request()
    }

    #[test]
    fn valid_fields_are_stored() {
        let more = [(":authority", "http://old:2379"), ("te", "trailers"), ("x", "\t\u{e9}"), ("content-length", "7")];
        let head = head(&[&REQUEST[..], &more].concat());
        assert_eq!(head.check_request(), Ok(()));
        assert_eq!((head.method(), head.path(), head.scheme()), (&b"POST"[..], &b"/a/b"[..], &b"http"[..]));
        assert_eq!((head.authority(), head.content_length()), (&b"http://old:2379"[..], Some(7)));
        let fields: Vec<_> = head.fields().collect();
        assert_eq!(fields[1], (&b"x"[..], "\t\u{e9}".as_bytes()));
        assert_eq!(request_with(&[("content-length", "7"), ("content-length", "7")]), Ok(()));
    }

    #[test]
    fn invalid_fields_are_refused() {
        for bad in [
            ("X-Capital", "a"),
            ("", "a"),
            ("a b", "a"),
            ("a:b", "a"),
            ("connection", "close"),
            ("keep-alive", "a"),
            ("proxy-connection", "a"),
            ("transfer-encoding", "chunked"),
            ("upgrade", "a"),
            ("te", "gzip"),
            ("a", "b\r\nc"),
            ("a", "\0"),
            ("content-length", "-1"),
            ("content-length", ""),
            ("content-length", "100000000000000000000"),
            ("content-length", "18446744073709551616"),
            (":status", "200"),
            (":protocol", "websocket"),
            (":path", "/again"),
        ] {
            assert!(request_with(&[bad]).is_err(), "{bad:?}");
        }
        assert!(request_with(&[("content-length", "7"), ("content-length", "8")]).is_err());
        assert!(request_with(&[("a", "b"), (":authority", "late")]).is_err());
        for missing in 0..3 {
            let mut fields = REQUEST.to_vec();
            fields.remove(missing);
            assert!(head(&fields).check_request().is_err());
        }
        assert!(head(&[(":method", "GET"), (":scheme", "http"), (":path", "")]).check_request().is_err());
        assert_eq!(head(&[(":method", "CONNECT"), (":authority", "a")]).check_request(), Ok(()));
        assert!(head(&[(":method", "CONNECT"), (":authority", "a"), (":path", "/")]).check_request().is_err());
        assert!(head(&REQUEST).check_trailers().is_err());
        assert_eq!(head(&[("grpc-status", "0")]).check_trailers(), Ok(()));
    }

    #[test]
    fn large_heads_are_not_stored() {
        let mut head = Head::default();
        for _ in 0..100_000 {
            head.add(b"name", &[b'v'; 4000]);
        }
        assert!(head.is_too_large());
        assert!(head.text.capacity() <= 2 * HEADER_LIST_BYTES_MAX);
    }
}
