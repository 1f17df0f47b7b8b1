//! Keeps other web sites away from the console. Without users, whoever reaches the listener may read all keys, and the
//! browser of an operator reaches it on behalf of any page that it shows.

use std::net::IpAddr;

use ::http::header::{self, HeaderValue};
use ::http::{HeaderMap, Method, Request};

/// Only the console's own files may run, and no script may turn text into HTML.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types 'none'";

/// Whether a requested host is this member. By DNS rebinding, another site can give its own name this member's
/// address, and then counts as the same origin. It cannot do so with an address or with `localhost`.
pub(super) fn is_own_host(host: &str, names: &[String]) -> bool {
    let is_address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>().is_ok();
    is_address || names.iter().map(String::as_str).chain(["localhost"]).any(|name| name.eq_ignore_ascii_case(host))
}

/// Whether a request is a call of the console's page, or of a program that is no browser.
pub(super) fn is_from_own_page<B>(request: &Request<B>) -> bool {
    let field = |name: &str| request.headers().get(name).map(|value| value.to_str().unwrap_or(""));
    let host = field("host").or(request.uri().authority().map(|authority| authority.as_str()));
    // The first header is also right behind a proxy that changes the host. Browsers send it only over TLS and to
    // their own machine.
    let is_same_origin = match (field("sec-fetch-site"), field("origin")) {
        (Some(site), _) => site == "same-origin",
        (None, Some(origin)) => origin.split_once("://").is_some_and(|(_, authority)| Some(authority) == host),
        (None, None) => true,
    };
    // A browser sends this type to another origin only after a preflight request, which is refused here.
    let is_json = field("content-type").is_some_and(|kind| kind.split(';').next() == Some("application/json"));
    request.method() == Method::POST && is_same_origin && is_json
}

/// Adds the headers that every response has.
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
