//! A net thread has an [`Engine`] for each tenant that uses it. These functions bound the memory of all of them together.

use daymark_core::budget::Budget;

use super::Engine;

/// Makes `engine` that of a tenant, whose unread responses may be a quarter of those of `whole`. Call this before its
/// first stream.
pub fn join_backlog(engine: &mut Engine, whole: &Engine) {
    engine.backlog = whole.backlog.quarter();
}

/// Whether `engine` needs no ticks: all of its watchers have all events.
pub fn is_settled(engine: &Engine) -> bool {
    let stats = engine.stats();
    stats.behind == 0 && stats.pending == 0 && !super::kept_history::is_kept(engine)
}

/// Empties the ring of recent events, unless a watcher is behind and the `budget` of all tenants has room. A thread cannot
/// afford a full ring for each tenant.
pub fn forget_recent(engine: &mut Engine, budget: &Budget) {
    if engine.stats().behind == 0 || budget.used() > budget.bytes_max() / 2 {
        engine.ring.clear();
    }
}
