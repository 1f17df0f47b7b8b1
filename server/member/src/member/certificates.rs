//! Keeps track of when a member's or a proxy's own TLS certificates expire. A background task logs those that expire
//! soon, have expired or are refused by the other members. The metrics and the web console list all
//! certificates.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use daymark_api::daymark::v1::member_status::Certificate;
use daymark_core::metrics::exposition::Exposition;
use daymark_core::values::parse_url;
use daymark_diagnostics::health::certificates::NOTICE_SECS;
use daymark_diagnostics::health::remedies;
use daymark_net::listen::tls::own_certs::{DAY, OwnCertificate, UNLISTED};
use daymark_net::listen::tls::{ProxyCertificate, Tls};
use daymark_state::published::Published;

use crate::peers::tls::PeerTls;

/// How often the certificate files are checked for changes. Handshakes check them, too, but may be rare, because
/// connections live for months.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);
/// The interval while a renewal is due, so that `daymark status` and the alerts confirm it promptly. Members with
/// peer certificates always use it, because a mistake in those has to be known before the next restart.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// The TLS configurations that hold this member's certificates.
#[derive(Clone, Default)]
pub struct OwnCertificates {
    /// TLS towards clients; `None` if it is not used.
    pub(super) clients: Option<Arc<Tls>>,
    /// TLS between members; `None` if it is not used.
    pub(super) peers: Option<Arc<PeerTls>>,
    /// TLS from a proxy to its cells.
    cells: Option<Arc<ProxyCertificate>>,
    /// The source of the member list; `None` in a proxy.
    published: Option<Arc<Published>>,
    /// Whether a peer certificate has been [`UNLISTED`] since the start. That is only logged: either the member is down,
    /// or it has joined, because the others allow other names.
    was_always_unlisted: Arc<AtomicBool>,
}

impl OwnCertificates {
    pub(super) fn of_member(clients: Option<Arc<Tls>>, peers: Option<Arc<PeerTls>>, published: Arc<Published>) -> Self {
        let is_unlisted = peers.iter().flat_map(|tls| tls.own_certificates()).any(|own| own.is_unlisted());
        Self {
            clients,
            peers,
            cells: None,
            published: Some(published),
            was_always_unlisted: Arc::new(is_unlisted.into()),
        }
    }

    pub fn of_proxy(clients: Option<Arc<Tls>>, cells: Option<Arc<ProxyCertificate>>) -> Self {
        Self { clients, cells, ..Self::default() }
    }

    /// Writes the metric that the alerts about expiry use.
    pub fn expose(&self, out: &mut Exposition) {
        let mut expiry = out.gauges(
            "daymark_certificate_expiry_timestamp_seconds",
            "end of this member's certificates in seconds since 1970",
        );
        self.list().iter().for_each(|own| expiry.row(&[("use", &own.usage)], own.expires));
    }

    /// The certificates for the member's status.
    pub(super) fn status(&self) -> Vec<Certificate> {
        let refusals = self.refusals();
        let certificate = |own: OwnCertificate| Certificate {
            usage: own.usage.to_owned(),
            expires_unix_seconds: own.expires,
            refusal: refusals.iter().find(|it| it.0 == own.usage).map(|it| it.1.clone()).unwrap_or_default(),
        };
        self.list().into_iter().map(certificate).collect()
    }

    /// The usage of each certificate that the other members refuse, and the reason.
    fn refusals(&self) -> Vec<(&'static str, String)> {
        let (Some(tls), Some(published)) = (&self.peers, &self.published) else { return Vec::new() };
        let list = published.members.load();
        let own = list.members.iter().filter(|member| member.id == published.member_id && list.members.len() > 1);
        let urls: Vec<_> = own.flat_map(|member| &member.peer_ur_ls).filter_map(|url| parse_url(url).ok()).collect();
        let own = tls.own_certificates();
        let is_unlisted = own.iter().any(OwnCertificate::is_unlisted);
        let is_excused = self.was_always_unlisted.fetch_and(is_unlisted, Ordering::Relaxed);
        let refusals = own.iter().filter_map(|own| Some((own.usage, own.refusal(&urls)?)));
        refusals.filter(|(_, reason)| !is_excused || reason != UNLISTED).collect()
    }

    /// The certificates in use.
    pub fn list(&self) -> Vec<OwnCertificate> {
        let of_clients = self.clients.iter().map(|tls| tls.own_certificate());
        let of_cells = self.cells.iter().map(|tls| tls.own_certificate());
        of_clients.chain(of_cells).chain(self.peers.iter().flat_map(|tls| tls.own_certificates())).collect()
    }

    async fn reload(&self) {
        if let Some(tls) = &self.clients {
            tls.fresh().await;
        }
        if let Some(certificate) = &self.cells {
            certificate.reload().await;
        }
        if let Some(tls) = &self.peers {
            tls.fresh().await;
        }
    }

    /// Logs once a day which certificates expire soon, and logs at once when one has expired. Also reloads certificate
    /// files that have changed; a new certificate is logged if it expires soon or is refused. Never returns.
    pub async fn watch_expiry(self) {
        let mut refusals = Vec::new();
        loop {
            let left = self.list().into_iter().map(|own| own.left() + 1).filter(|left| *left > 0).min();
            let left = left.map_or(DAY, |left| Duration::from_secs(left.unsigned_abs())).min(DAY);
            let started = Instant::now();
            while started.elapsed() < left {
                let interval = match self.peers {
                    Some(_) => RENEWAL_INTERVAL,
                    None => reload_interval(self.list().iter().map(OwnCertificate::left)),
                };
                tokio::time::sleep(interval.min(left.saturating_sub(started.elapsed()))).await;
                self.reload().await;
                let known = std::mem::replace(&mut refusals, self.refusals());
                for (usage, error) in refusals.iter().filter(|refusal| !known.contains(refusal)) {
                    let remedy = remedies::CERTIFICATE_REFUSED;
                    tracing::error!(usage, error, remedy, "new connections with other members will fail");
                }
            }
            self.list().iter().for_each(OwnCertificate::report_expiry);
        }
    }
}

fn reload_interval(seconds_left: impl IntoIterator<Item = i64>) -> Duration {
    if seconds_left.into_iter().any(|left| left <= NOTICE_SECS) { RENEWAL_INTERVAL } else { RELOAD_INTERVAL }
}

#[cfg(test)]
mod tests {
    use daymark_diagnostics::health::certificates::judge;

    use super::*;

    #[test]
    fn files_are_checked_every_second_while_status_asks_for_a_renewal() {
        let year = 365 * 24 * 3600;
        assert_eq!(reload_interval([year]), RELOAD_INTERVAL);
        let is_reported = |left: &i64| judge("", daymark_tls::Time(year + left), year, "", "").is_some();
        let earliest = (0..year).step_by(3600).filter(is_reported).max().expect("a warning");
        for left in [earliest, 1, -1] {
            assert_eq!(reload_interval([year, left]), RENEWAL_INTERVAL, "{left}");
        }
    }
}
