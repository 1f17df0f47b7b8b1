//! Reads the gRPC metadata of a call from the HTTP headers of a request to the JSON gateway. As in etcd's gateway, the
//! headers are `Authorization`, `Grpc-Timeout` and those that begin with `Grpc-Metadata-`. The gateway and the web
//! console call [`Metadata::read`] before they start a call.

use std::time::Duration;

use ::http::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use bytes::Bytes;
use daymark_core::error::Code;
use daymark_core::request::{Awareness, Caller};

use crate::grpc::headers::duration;
use crate::grpc::status::{Status, truncate_for_error};

/// The prefix of headers that are metadata of the call.
const PREFIX: &str = "grpc-metadata-";

/// The metadata of one call.
pub(crate) struct Metadata {
    /// The caller's address, auth token and other metadata.
    pub caller: Caller,
    /// How long the call may take; `None` if there is no limit.
    pub timeout: Option<Duration>,
}

impl Metadata {
    /// Adds the metadata in `headers` to `caller`, which describes the connection. Removes the common name of the
    /// client's certificate from `caller`, because the gateway does not identify users by certificates. Fails if
    /// `Grpc-Timeout` is malformed.
    pub fn read(headers: &HeaderMap, caller: Caller) -> Result<Self, Status> {
        // Only printable ASCII is metadata.
        let metadata = |key: &str| {
            let value = headers.get(format!("{PREFIX}{key}"))?.as_bytes();
            value.iter().all(|byte| matches!(byte, 0x20..=0x7e)).then_some(value)
        };
        let authorization = headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
        let token = metadata("token").or(authorization).or_else(|| metadata("authorization"));
        let version = metadata("client-api-version").map(|version| Ok(String::from_utf8_lossy(version).into_owned()));
        let caller = Caller {
            certificate_name: None,
            token: token.map(|token| Bytes::copy_from_slice(token.strip_prefix(b"Bearer ").unwrap_or(token))),
            requires_leader: metadata("hasleader") == Some(b"true"),
            client_api_version: version,
            aware: metadata(Awareness::HEADER).map(Awareness::parse).unwrap_or_default(),
            ..caller
        };
        let timeout = headers.get("grpc-timeout").map(|value| parse_timeout(value.as_bytes())).transpose()?;
        Ok(Self { caller, timeout: timeout.flatten() })
    }
}

/// A number and a unit. An empty value or zero means no timeout. A negative timeout has already expired.
fn parse_timeout(value: &[u8]) -> Result<Option<Duration>, Status> {
    let Some((unit, count)) = value.split_last() else { return Ok(None) };
    let count = std::str::from_utf8(count).ok().and_then(|count| count.parse::<i64>().ok());
    let limit = count.and_then(|count| duration(u64::try_from(count).unwrap_or(0), *unit));
    let refusal = || {
        let shown = String::from_utf8_lossy(value);
        Status::new(Code::InvalidArgument, format!("invalid grpc-timeout: {}", truncate_for_error(&shown)))
    };
    let limit = limit.ok_or_else(refusal)?;
    Ok((count != Some(0)).then_some(limit))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ::http::HeaderName;

    use super::*;

    fn read(headers: &[(&'static str, &'static str)]) -> Result<Metadata, Status> {
        let headers = headers.iter().map(|(name, value)| {
            (HeaderName::from_static(name), HeaderValue::from_bytes(value.as_bytes()).expect("a value"))
        });
        let caller = Caller { certificate_name: Some(Arc::from("cn")), ..Caller::default() };
        Metadata::read(&headers.collect(), caller)
    }

    #[test]
    fn tokens_and_metadata_reach_the_call() {
        for (headers, token) in [
            (&[("authorization", "abc")][..], "abc"),
            (&[("authorization", "Bearer abc")], "abc"),
            (&[("grpc-metadata-authorization", "abc")], "abc"),
            (&[("authorization", "abc"), ("grpc-metadata-token", "first")], "first"),
        ] {
            let metadata = read(headers).expect("metadata");
            assert_eq!(metadata.caller.token.as_deref(), Some(token.as_bytes()), "{headers:?}");
            assert_eq!(metadata.caller.certificate_name, None, "a gateway has no certificate to show");
        }
        let metadata = read(&[
            ("token", "not passed on"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-metadata-client-api-version", "3.7"),
        ]);
        let caller = metadata.expect("metadata").caller;
        assert_eq!((caller.token, caller.requires_leader), (None, true));
        assert_eq!(caller.client_api_version, Some(Ok("3.7".into())));
        let caller = read(&[("grpc-metadata-token", "tök")]).expect("metadata").caller;
        assert_eq!(caller.token, None, "only printable ASCII is metadata");
    }

    #[test]
    fn timeouts_have_a_number_and_a_unit() {
        for (value, wanted) in [
            ("", None),
            ("0S", None),
            ("2H", Some(7_200_000)),
            ("3M", Some(180_000)),
            ("5S", Some(5000)),
            ("7m", Some(7)),
            ("-1S", Some(0)),
        ] {
            let metadata = read(&[("grpc-timeout", value)]).expect("a timeout");
            assert_eq!(metadata.timeout, wanted.map(Duration::from_millis), "{value}");
        }
        for value in ["5", "S", "5x", "S5", "1.5S", "ü"] {
            let status = read(&[("grpc-timeout", value)]).err().expect("refused");
            assert_eq!((status.code, &*status.text), (3, &*format!("invalid grpc-timeout: {value}")));
        }
    }
}
