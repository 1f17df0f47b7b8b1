//! Compares a member's entry in the member list with its flags. The entry keeps the peer URLs of the first start or of
//! a restore. While the member is alone, nothing uses them, so an outdated one would first show when a join fails.

use std::net::{IpAddr, UdpSocket};

use daymark_core::values::{Url, parse_url};
use daymark_storage::disk::RealDisk;

use crate::bootstrap::etcd_files::was_taken_over;
use crate::config::Config;

/// This member's name and peer URLs according to its flags.
#[derive(Clone)]
pub(super) struct OwnAddress {
    pub name: String,
    /// Whether it has inherited its entry from a member of etcd.
    pub has_taken_over: bool,
    listening: Vec<Url>,
    advertised: Vec<Url>,
}

impl OwnAddress {
    pub fn of(config: &Config) -> Self {
        Self {
            name: config.name.clone(),
            has_taken_over: was_taken_over(&RealDisk::new(), &config.data_dir).unwrap_or(false),
            listening: config.listen_peer.clone(),
            advertised: config.advertise_peer.clone(),
        }
    }

    /// Whether connections to `url` may arrive at this member. This sends nothing and resolves no names, so it is true
    /// in case of doubt.
    pub fn may_serve(&self, url: &str) -> bool {
        let Ok(url) = parse_url(url) else { return true };
        let Some((host, port)) = url.host_and_port() else { return self.listening.contains(&url) };
        let ip = ip_of(host);
        // The operator still advertises this address, so it may be that of a NAT or a Service.
        if self.advertised.contains(&url) && !ip.is_some_and(|ip| ip.is_loopback()) {
            return true;
        }
        self.listening.iter().any(|listener| {
            let Some((own_host, own_port)) = listener.host_and_port() else { return false };
            let has_host = match ip.zip(ip_of(own_host)) {
                Some((ip, own)) if own.is_unspecified() => is_local(ip),
                Some((ip, own)) => ip == own || (host == "localhost" && own.is_loopback()),
                None => true,
            };
            // A member that lets the system choose its port expects no peers.
            own_port == 0 || (has_host && port == own_port && listener.scheme == url.scheme)
        })
    }
}

fn ip_of(host: &str) -> Option<IpAddr> {
    if host == "localhost" { Some([127, 0, 0, 1].into()) } else { host.parse().ok() }
}

/// Whether an interface of this machine has the address.
fn is_local(ip: IpAddr) -> bool {
    !UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrNotAvailable)
}
