//! When etcd's Go client (`clientv3` 3.7, with no users and default settings) repeats a unary call, and
//! when it connects again. These are pure functions, which `client` follows.
//!
//! The rules have two layers. gRPC repeats an attempt once, and at once, if the server says that it has not processed
//! it. Above that, `retry_interceptor.go` and `retry.go` decide by the status code.

use std::time::Duration;

use h2::Reason;

use crate::grpc::CallError;

const ATTEMPTS_MAX: u32 = 100;
const BACKOFF: Duration = Duration::from_millis(25);
const BACKOFF_JITTER: f64 = 0.1;

/// The connection backoff of gRPC.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(120);
const RECONNECT_FACTOR: f64 = 1.6;
const RECONNECT_JITTER: f64 = 0.2;

const CANCELED: u32 = 1;
const DEADLINE_EXCEEDED: u32 = 4;
const INTERNAL: u32 = 13;
const UNAVAILABLE: u32 = 14;

/// The only messages after which an unavailable write is repeated.
const NOT_SENT: [&str; 2] = ["there is no address available", "there is no connection available"];

/// Whether a call may change the store. Every transaction counts as mutable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutability {
    Immutable,
    Mutable,
}

/// The attempts of one call.
#[derive(Debug)]
pub struct Attempts {
    mutability: Mutability,
    /// A majority of the endpoints. The client pauses only after so many attempts.
    quorum: u32,
    /// Those that the interceptor has seen fail.
    failed: u32,
    /// Whether gRPC has already repeated the current one.
    was_repeated: bool,
}

impl Attempts {
    pub fn new(mutability: Mutability, endpoints: usize) -> Self {
        Self { mutability, quorum: endpoints as u32 / 2 + 1, failed: 0, was_repeated: false }
    }

    /// The pause before the next attempt, or `None` if the call fails with `error`. The caller ends the call at its
    /// deadline. `random` is between 0 and 1.
    pub fn after(&mut self, error: &CallError, random: f64) -> Option<Duration> {
        if matches!(error, CallError::Unprocessed { .. }) && !self.was_repeated {
            self.was_repeated = true;
            return Some(Duration::ZERO);
        }
        self.was_repeated = false;
        self.failed += 1;
        let is_retryable = match (status(error), self.mutability) {
            // The client takes these for the end of one attempt, so it also repeats a write.
            ((CANCELED | DEADLINE_EXCEEDED, _), _) | ((UNAVAILABLE, _), Mutability::Immutable) => true,
            ((UNAVAILABLE, message), Mutability::Mutable) => NOT_SENT.contains(&message),
            _ => false,
        };
        let pause = if self.failed.is_multiple_of(self.quorum) { BACKOFF } else { Duration::ZERO };
        (is_retryable && self.failed < ATTEMPTS_MAX).then(|| jitter(pause, BACKOFF_JITTER, random))
    }
}

/// The code and the server's message with which gRPC reports `error`.
fn status(error: &CallError) -> (u32, &str) {
    match error {
        CallError::Status { code, message } => (*code, message),
        CallError::Broken(_) | CallError::Unprocessed { .. } => (UNAVAILABLE, ""),
        CallError::Reset(Reason::CANCEL) => (CANCELED, ""),
        CallError::Reset(_) | CallError::Protocol(_) => (INTERNAL, ""),
        CallError::Late | CallError::TimedOut => (DEADLINE_EXCEEDED, ""),
    }
}

/// The pause after so many attempts to connect have failed in a row. A broken connection is replaced at once.
pub fn reconnect_delay(failures: u32, random: f64) -> Duration {
    match failures {
        0 => Duration::ZERO,
        1 => RECONNECT_DELAY,
        _ => {
            let seconds = RECONNECT_DELAY.as_secs_f64() * RECONNECT_FACTOR.powf(f64::from(failures - 1));
            jitter(Duration::from_secs_f64(seconds.min(RECONNECT_DELAY_MAX.as_secs_f64())), RECONNECT_JITTER, random)
        }
    }
}

fn jitter(duration: Duration, share: f64, random: f64) -> Duration {
    duration.mul_f64(1.0 + share * (2.0 * random - 1.0))
}

#[cfg(test)]
mod tests {
    use super::{Mutability::*, *};

    fn answer(code: u32, message: &str) -> CallError {
        CallError::Status { code, message: message.to_owned() }
    }

    #[test]
    fn a_write_is_repeated_in_fewer_cases_than_a_read() {
        for (error, expected) in [
            (answer(14, "etcdserver: leader changed"), [true, false]),
            (answer(14, "etcdserver: request timed out"), [true, false]),
            (answer(14, "there is no connection available"), [true, true]),
            (answer(14, "there is no address available"), [true, true]),
            (CallError::Broken("reset".to_owned()), [true, false]),
            (answer(1, "etcdserver: request canceled"), [true, true]),
            (answer(4, "context deadline exceeded"), [true, true]),
            (CallError::Reset(Reason::CANCEL), [true, true]),
            (CallError::Reset(Reason::INTERNAL_ERROR), [false, false]),
            (answer(2, "raft proposal dropped"), [false, false]),
            (answer(8, "etcdserver: too many requests"), [false, false]),
            (answer(2, "there is no connection available"), [false, false]),
        ] {
            let is_repeated = [Immutable, Mutable].map(|kind| Attempts::new(kind, 1).after(&error, 0.5).is_some());
            assert_eq!(is_repeated, expected, "{error}");
        }
    }

    #[test]
    fn a_read_has_100_attempts_25_ms_apart() {
        let mut attempts = Attempts::new(Immutable, 1);
        let error = answer(14, "etcdserver: no leader");
        let pauses: Vec<_> = (0..200).map_while(|at| attempts.after(&error, f64::from(at % 3) / 2.0)).collect();
        assert_eq!(pauses.len(), 99);
        assert_eq!(pauses[..3], [22_500, 25_000, 27_500].map(Duration::from_micros));
    }

    #[test]
    fn a_client_with_three_endpoints_pauses_after_every_second_attempt() {
        let mut attempts = Attempts::new(Mutable, 3);
        let error = answer(4, "context deadline exceeded");
        let pauses = [(); 4].map(|()| attempts.after(&error, 0.5).map(|pause| pause.as_millis()));
        assert_eq!(pauses, [0, 25, 0, 25].map(Some));
    }

    #[test]
    fn an_unprocessed_attempt_is_repeated_once_without_a_pause() {
        let refused = CallError::Unprocessed { leaves: false };
        let pauses = |kind| {
            let mut attempts = Attempts::new(kind, 1);
            (0..4).map_while(|_| attempts.after(&refused, 0.5)).map(|pause| pause.as_millis()).collect::<Vec<_>>()
        };
        assert_eq!(pauses(Mutable), [0]);
        assert_eq!(pauses(Immutable), [0, 25, 0, 25]);
    }

    #[test]
    fn connecting_backs_off_from_one_second_to_two_minutes() {
        let millis = |failures, random| (reconnect_delay(failures, random).as_secs_f64() * 1e3).round();
        assert_eq!([0, 1, 2, 3, 9999].map(|failures| millis(failures, 0.5)), [0.0, 1e3, 1600.0, 2560.0, 120e3]);
        assert_eq!([millis(1, 0.0), millis(2, 0.0), millis(2, 1.0)], [1e3, 1280.0, 1920.0]);
    }
}
