//! Decides when an outgoing connection sends a ping, and when it is dead. The module `connection` makes a check
//! [`CHECKS`] times per election timeout.
//!
//! A connection is alive only while bytes arrive: a write succeeds as long as the system's buffer has room. Pings are
//! most of what an idle cluster does, so there are as few as these bounds allow:
//!
//! - All connections of a member ping together, once per *round*, so that each side wakes up once.
//! - A connection that has sent something pings as soon as nothing arrives.
//! - While the other member is new or late, each check counts as such a reason, and the control connection measures the
//!   round trip each time.

/// The checks in one election timeout. A ping always gets so many of them to be answered.
pub(super) const CHECKS: u32 = 4;

/// The checks from one round to the next. With [`CHECKS`] for the answer, that ends a dead connection within three
/// election timeouts.
pub(super) const ROUND_CHECKS: u32 = 7;

/// Connections other than the control connection end only after so many silent checks, even if they have pinged earlier.
/// An end would repeat the requests on them, or begin a transfer again, where TCP only had to repeat some packets.
const SILENT_CHECKS_MAX: u32 = ROUND_CHECKS + CHECKS - 1;

/// For so many checks a connection is new.
const NEW_CHECKS: u32 = 2 * CHECKS;

/// What a check finds.
#[derive(Clone, Copy, Default)]
pub(super) struct Check {
    /// Whether bytes have arrived since the last check.
    pub has_received: bool,
    /// Whether anything was queued since the last check.
    pub has_sent: bool,
    /// Whether a ping is unanswered.
    pub is_pinging: bool,
    pub is_round: bool,
    /// Whether the other member has lately been late.
    pub is_late: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Wait,
    Ping,
    /// Nothing has arrived for an election timeout after a ping, but the connection may still recover.
    Overdue,
    Dead,
}

/// What one connection remembers from check to check. It counts checks instead of time, so that a member which has stood
/// still does not blame the others.
#[derive(Default)]
pub(super) struct Liveness {
    is_control: bool,
    checks: u32,
    has_ever_received: bool,
    /// Whether something was sent since the last ping.
    has_sent: bool,
    /// The checks since a byte has arrived, and those among them that found a ping unanswered.
    silent: u32,
    unanswered: u32,
}

impl Liveness {
    pub(super) fn new(is_control: bool) -> Self {
        Self { is_control, ..Self::default() }
    }

    pub(super) fn silent_checks(&self) -> u32 {
        self.silent
    }

    pub(super) fn unanswered_checks(&self) -> u32 {
        self.unanswered
    }

    pub(super) fn check(&mut self, check: Check) -> Verdict {
        self.checks = self.checks.saturating_add(1);
        self.has_ever_received |= check.has_received;
        self.has_sent |= check.has_sent;
        (self.silent, self.unanswered) = match check.has_received {
            true => (0, 0),
            false => (self.silent + 1, self.unanswered + u32::from(check.is_pinging)),
        };
        if self.unanswered >= CHECKS {
            // The first answer may take as long as that of the handshake. So a round trip that is too long gets measured.
            let is_dead = match self.is_control {
                true => self.has_ever_received || self.silent >= NEW_CHECKS,
                false => self.silent >= SILENT_CHECKS_MAX,
            };
            return if is_dead { Verdict::Dead } else { Verdict::Overdue };
        }
        let is_watched = check.is_late || self.checks <= NEW_CHECKS;
        if check.is_round || is_watched && self.is_control || (is_watched || self.has_sent) && self.silent > 0 {
            self.has_sent = false;
            return Verdict::Ping;
        }
        Verdict::Wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays a connection that sends at every `sends_every`th check, and whose pings are answered until the check `cut`.
    /// Returns its pings in the 70 checks before that, the check of its last ping, and that of its end.
    fn play(is_control: bool, sends_every: u32, cut: u32) -> (u32, u32, u32) {
        let mut liveness = Liveness::new(is_control);
        let (mut pings, mut pinged_at, mut is_pinging) = (0, 0, false);
        for now in 1.. {
            let has_received = is_pinging && pinged_at < cut;
            is_pinging &= !has_received;
            let (has_sent, is_round) = (now % sends_every == 0, now % ROUND_CHECKS == 0);
            match liveness.check(Check { has_received, has_sent, is_pinging, is_round, is_late: false }) {
                Verdict::Ping if !is_pinging => {
                    (pinged_at, is_pinging) = (now, true);
                    pings += u32::from((cut - 70..cut).contains(&now));
                }
                Verdict::Dead => return (pings, pinged_at, now),
                _ => {}
            }
        }
        unreachable!("a connection that is cut ends")
    }

    #[test]
    fn an_idle_connection_pings_once_per_round() {
        assert_eq!([true, false].map(|is_control| play(is_control, u32::MAX, 100).0), [70 / ROUND_CHECKS; 2]);
    }

    #[test]
    fn a_dead_connection_ends_within_three_election_timeouts_but_not_before_its_ping_had_one() {
        for is_control in [true, false] {
            for sends_every in [1, 2, 3, 5, 11, u32::MAX] {
                for cut in 100..180 {
                    let (_, pinged_at, ended_at) = play(is_control, sends_every, cut);
                    assert!(ended_at < cut + 3 * CHECKS - 1, "{is_control} {sends_every} {cut}: {ended_at}");
                    assert!(ended_at >= pinged_at + CHECKS, "{is_control} {sends_every} {cut}: {ended_at}");
                }
            }
        }
    }
}
