//! The metrics of a member's memory: its limit, its use, and the calls that wait for it.
//!
//! Under ordinary load, a call often waits for a moment. One look cannot tell that from a shortage, so [`time_waits`]
//! measures for how long calls have been waiting without a break. Like the limit, this concerns the whole process.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::exposition::Exposition;
use crate::memory::{self, Need, WaitingCall};

pub const LIMIT_BYTES: &str = "daymark_memory_limit_bytes";
pub const USED_BYTES: &str = "daymark_memory_used_bytes";
pub const WAITING_CALLS: &str = "daymark_memory_waiting_calls";
pub const WAITING_SECS: &str = "daymark_memory_waiting_seconds";

const NEEDS: [(Need, &str); 3] = [(Need::Request, "request"), (Need::Response, "response"), (Need::Delete, "delete")];
/// The time between samples while calls wait. It is short, so that brief waits are not mistaken for a long one.
const WAITING_INTERVAL: Duration = Duration::from_millis(50);

static WAITING_MILLIS: AtomicU64 = AtomicU64::new(0);

fn is_any_waiting() -> bool {
    NEEDS.iter().any(|(need, _)| WaitingCall::count(*need) > 0)
}

/// Keeps [`WAITING_SECS`] current. Never returns.
pub async fn time_waits() {
    loop {
        // Counting samples leaves out the time for which the whole process was stalled.
        let mut waited = Duration::ZERO;
        while is_any_waiting() {
            WAITING_MILLIS.store(waited.as_millis() as u64, Ordering::Relaxed);
            tokio::time::sleep(WAITING_INTERVAL).await;
            waited += WAITING_INTERVAL;
        }
        WAITING_MILLIS.store(0, Ordering::Relaxed);
        tokio::time::sleep(WAITING_INTERVAL).await;
        WaitingCall::any().await;
    }
}

/// Writes the metrics. The use is omitted if this process does not measure it.
pub fn expose(out: &mut Exposition) {
    out.gauge(LIMIT_BYTES, "memory of the container, service or machine", memory::limit_bytes());
    if let Some(bytes) = memory::used_bytes() {
        out.gauge(USED_BYTES, "anonymous resident memory", bytes);
    }
    let mut calls = out.gauges(WAITING_CALLS, "calls that wait for memory, by what they need it for");
    for (need, label) in NEEDS {
        calls.row(&[("need", &label)], WaitingCall::count(need));
    }
    let waited = Duration::from_millis(WAITING_MILLIS.load(Ordering::Relaxed));
    out.gauge(WAITING_SECS, "how long calls have been waiting for memory without a break", waited.as_secs_f64());
}
