//! Resolves the host names in peer URLs. Two URLs may be spelled differently and still mean the same member. So a new
//! member compares IP addresses when it checks the URLs in its flags, as etcd does. The code that connects to other
//! members resolves names without this file.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::thread;
use std::time::{Duration, Instant};

use daymark_core::values::{Url, parse_url};

/// How long failed lookups are retried before the start fails, as in etcd.
const RESOLVE_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Resolves `host:port`.
type LookUp<'a> = Box<dyn FnMut(&str) -> io::Result<SocketAddr> + 'a>;

/// Resolves host names and retries for a while: the names of members that start at the same time may not exist yet.
pub struct HostNames<'a> {
    look_up: LookUp<'a>,
    pause: Duration,
    /// How long to retry, for all names together. It counts from `begun`, the time of the first lookup.
    timeout: Duration,
    begun: Option<Instant>,
}

impl HostNames<'static> {
    /// Creates a resolver that asks the operating system and retries for up to 30 seconds.
    pub fn of_system() -> Self {
        let look_up = |host: &str| host.to_socket_addrs()?.next().ok_or(io::ErrorKind::NotFound.into());
        Self::new(look_up, RETRY_PAUSE, RESOLVE_MAX)
    }
}

impl<'a> HostNames<'a> {
    fn new(look_up: impl FnMut(&str) -> io::Result<SocketAddr> + 'a, pause: Duration, timeout: Duration) -> Self {
        Self { look_up: Box::new(look_up), pause, timeout, begun: None }
    }

    /// Returns `urls` with IP addresses in place of host names, sorted. `localhost` and Unix sockets stay as they are.
    /// The call blocks while it retries failed lookups. The error says which name has no address, and why.
    pub fn resolve(&mut self, urls: &[String]) -> Result<Vec<String>, String> {
        let mut resolved = urls.iter().map(|url| self.resolve_one(url)).collect::<Result<Vec<_>, _>>()?;
        resolved.sort();
        Ok(resolved)
    }

    fn resolve_one(&mut self, text: &str) -> Result<String, String> {
        let url = parse_url(text)?;
        match url.host_and_port() {
            // As in etcd, `localhost` is not resolved.
            None | Some(("localhost", _)) => Ok(url.to_string()),
            Some(_) => Ok(Url { address: self.address(&url.address)?.to_string(), ..url }.to_string()),
        }
    }

    fn address(&mut self, host: &str) -> Result<SocketAddr, String> {
        let begun = *self.begun.get_or_insert_with(Instant::now);
        loop {
            match (self.look_up)(host) {
                Ok(address) => {
                    tracing::info!(host, %address, "resolved URL Host");
                    return Ok(address);
                }
                Err(error) if begun.elapsed() >= self.timeout => {
                    return Err(format!("failed to resolve {host}: {error}"));
                }
                Err(error) => tracing::warn!(host, %error, "failed to resolve URL Host, to be tried again"),
            }
            thread::sleep(self.pause);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(3600);

    fn urls(texts: &[&str]) -> Vec<String> {
        texts.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn names_become_addresses_and_the_rest_stays() {
        let look_up = |host: &str| match host {
            "a.b:2380" => Ok(SocketAddr::from(([10, 0, 0, 9], 2380))),
            host => host.parse().map_err(|_| io::ErrorKind::NotFound.into()),
        };
        let mut names = HostNames::new(look_up, Duration::ZERO, Duration::ZERO);
        let given = ["unix://m0:1", "https://a.b:2380", "http://localhost:1", "http://[0:0::1]:1", "http://10.0.0.1:1"];
        let resolved =
            ["http://10.0.0.1:1", "http://[::1]:1", "http://localhost:1", "https://10.0.0.9:2380", "unix://m0:1"];
        assert_eq!(names.resolve(&urls(&given)), Ok(urls(&resolved)));
        let error = names.resolve(&urls(&["http://c.d:1"])).expect_err("nobody knows it");
        assert!(error.starts_with("failed to resolve c.d:1: "), "{error}");
    }

    #[test]
    fn a_name_that_is_not_known_yet_is_looked_up_again() {
        let mut tries = 0;
        let look_up = |_: &str| {
            tries += 1;
            if tries < 4 { Err(io::ErrorKind::NotFound.into()) } else { Ok(SocketAddr::from(([10, 0, 0, 9], 1))) }
        };
        let resolved = HostNames::new(look_up, Duration::ZERO, LONG).resolve(&urls(&["http://late:1"]));
        assert_eq!((resolved, tries), (Ok(urls(&["http://10.0.0.9:1"])), 4));
    }
}
