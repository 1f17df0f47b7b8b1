//! The metrics of a member's memory: its limit, its use, and the calls that wait for it.
//!
//! Under ordinary load, a call often waits for a moment. One look cannot tell that from a shortage, so [`time_waits`]
//! measures for how long calls have been waiting without a break. Like the limit, this concerns the whole process.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use daymark_api::daymark::v1::member_status::Memory;

use super::exposition::Exposition;
use crate::memory::{self, Need, WaitingCall};

pub const LIMIT_BYTES: &str = "daymark_memory_limit_bytes";
pub const USED_BYTES: &str = "daymark_memory_used_bytes";
pub const WAITING_CALLS: &str = "daymark_memory_waiting_calls";
pub const WAITING_SECS: &str = "daymark_memory_waiting_seconds";

/// The time between samples while calls wait. It is short, so that brief waits are not mistaken for a long one.
const WAITING_INTERVAL: Duration = Duration::from_millis(50);

static WAITING_MILLIS: AtomicU64 = AtomicU64::new(0);

fn is_any_waiting() -> bool {
    [Need::Request, Need::Response, Need::Delete].into_iter().any(|need| WaitingCall::count(need) > 0)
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

/// The figures for the member's status. The use is missing if this process does not measure it.
pub fn status() -> Memory {
    Memory {
        limit_bytes: memory::limit_bytes(),
        used_bytes: memory::used_bytes().map(|bytes| bytes as u64),
        waiting_seconds: Duration::from_millis(WAITING_MILLIS.load(Ordering::Relaxed)).as_secs_f64(),
        waiting_requests: WaitingCall::count(Need::Request) as u64,
        waiting_responses: WaitingCall::count(Need::Response) as u64,
        waiting_deletes: WaitingCall::count(Need::Delete) as u64,
    }
}

/// The numbers of waiting calls, each with what they need the memory for.
pub fn waiting_calls(memory: &Memory) -> [(&'static str, u64); 3] {
    [("request", memory.waiting_requests), ("response", memory.waiting_responses), ("delete", memory.waiting_deletes)]
}

/// Writes the metrics.
pub fn expose(memory: &Memory, out: &mut Exposition) {
    out.gauge(LIMIT_BYTES, "memory of the container, service or machine", memory.limit_bytes);
    if let Some(bytes) = memory.used_bytes {
        out.gauge(USED_BYTES, "anonymous resident memory", bytes);
    }
    let mut calls = out.gauges(WAITING_CALLS, "calls that wait for memory, by what they need it for");
    for (need, count) in waiting_calls(memory) {
        calls.row(&[("need", &need)], count);
    }
    out.gauge(WAITING_SECS, "how long calls have been waiting for memory without a break", memory.waiting_seconds);
}
