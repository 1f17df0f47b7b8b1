//! Protects the web console from other web sites. While authentication is disabled, anybody who can reach the console's
//! port can read all keys. Any web site that an operator visits can make the operator's browser send requests to that
//! port.
//!
//! The console therefore checks requests with [`is_own_host`] (against DNS rebinding) and [`is_from_own_page`] (against
//! cross-site requests), and passes every response through [`restrict`].

use std::net::IpAddr;

use ::http::header::{self, HeaderValue};
use ::http::{HeaderMap, Method, Request};

/// The Content Security Policy: only the console's own files may run, and no script may turn text into HTML.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types 'none'";

/// Whether `host`, the host name in a request, is an IP address, `localhost` or one of the configured `names`. Any
/// other name could belong to a hostile site that makes the name resolve to this member's address (DNS rebinding). The
/// browser would then treat that site and the console as the same origin.
pub(super) fn is_own_host(host: &str, names: &[String]) -> bool {
    let is_address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>().is_ok();
    is_address || names.iter().map(String::as_str).chain(["localhost"]).any(|name| name.eq_ignore_ascii_case(host))
}

/// Whether a request is a POST with a JSON body and has an allowed sender. The allowed senders are the console's own
/// page and any program other than a browser.
pub(super) fn is_from_own_page<B>(request: &Request<B>) -> bool {
    let field = |name: &str| request.headers().get(name).map(|value| value.to_str().unwrap_or(""));
    let host = field("host").or(request.uri().authority().map(|authority| authority.as_str()));
    // `Sec-Fetch-Site` is preferred, because it stays correct behind a proxy that changes the host. But browsers send
    // it only over TLS and to their own machine.
    let is_same_origin = match (field("sec-fetch-site"), field("origin")) {
        (Some(site), _) => site == "same-origin",
        (None, Some(origin)) => origin.split_once("://").is_some_and(|(_, authority)| Some(authority) == host),
        (None, None) => true,
    };
    // A browser sends this type to another origin only after a preflight request, which is refused here.
    let is_json = field("content-type").is_some_and(|kind| kind.split(';').next() == Some("application/json"));
    request.method() == Method::POST && is_same_origin && is_json
}

/// Adds the security headers that every response of the console carries, such as the Content Security Policy.
pub(super) fn restrict(headers: &mut HeaderMap) {
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("same-origin"));
    headers.insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_and_known_names_are_own_hosts() {
        let names = ["a.example".to_owned()];
        for host in ["127.0.0.1", "::1", "[::1]", "localhost", "A.example"] {
            assert!(is_own_host(host, &names), "{host}");
        }
        for host in ["", "b.example", "localhost.b.example", "127.0.0.1.b.example", "a.example.b.example"] {
            assert!(!is_own_host(host, &names), "{host}");
        }
    }

    #[test]
    fn calls_of_other_origins_are_refused() {
        let passes = |fields: &[(&str, &str)]| {
            let request =
                fields.iter().fold(Request::post("/"), |request, (name, value)| request.header(*name, *value));
            is_from_own_page(&request.header("host", "a.example:1").body(()).expect("a request"))
        };
        let json = ("content-type", "application/json");
        assert!(passes(&[json]) && passes(&[json, ("origin", "http://a.example:1")]));
        assert!(passes(&[json, ("origin", "https://proxy.example"), ("sec-fetch-site", "same-origin")]));
        assert!(!passes(&[]) && !passes(&[("content-type", "text/plain; application/json")]));
        assert!(!passes(&[json, ("origin", "http://a.example:2")]) && !passes(&[json, ("origin", "null")]));
        assert!(!passes(&[json, ("sec-fetch-site", "same-site")]));
    }
}
