//! Holds a tenant to its `max_connections` on this proxy. A cell cannot do that, because it does not see a client's
//! connection end.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use daymark_core::error::{Error, Limited};
use daymark_core::request::Route;

use crate::table::{Entry, Usage};

/// One connection of a tenant. It is kept in the connection's [`Route`], and dropped with it.
struct Session(Arc<Usage>);

impl Drop for Session {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Counts the connection of `route` for the tenant of `entry`, once. One too many is closed after the refusal.
pub fn admit(route: &Route, entry: &Entry) -> Result<(), Error> {
    let mut seat = route.seat.lock().map_err(|_| Error::Stopped)?;
    let known = seat.as_ref().and_then(|seat| seat.downcast_ref::<Session>());
    if known.is_some_and(|session| Arc::ptr_eq(&session.0, &entry.usage)) {
        return Ok(());
    }
    let (others, session) = (entry.usage.connections.fetch_add(1, Ordering::Relaxed), Session(entry.usage.clone()));
    if (1..=others).contains(&entry.record.max_connections) {
        route.hang_up.order(Duration::ZERO);
        let whose = format!("tenant={} limit=max_connections", entry.name);
        return Err(Error::Limited(Box::new(Limited { error: Error::TooManyConnections, whose })));
    }
    *seat = Some(Box::new(session));
    Ok(())
}
