//! Holds a tenant to its `max_connections` on this proxy. A cell cannot do that, because it does not see a client's
//! connection end. A connection counts from a cell's first response on, so strangers cannot use up the limit.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use daymark_core::error::{Error, Limited};
use daymark_core::request::{Context, Route};

use crate::table::{Entry, Usage};

/// One connection of a tenant. It is kept in the connection's [`Route`], and dropped with it.
struct Session(Arc<Usage>);

impl Drop for Session {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Refuses a connection that is not counted yet if the tenant of `entry` has no room for it.
pub fn check(route: &Route, entry: &Entry) -> Result<(), Error> {
    let is_counted = || route.seat.lock().is_ok_and(|seat| is_of(seat.as_deref(), entry));
    let is_full = (1..=entry.usage.connections.load(Ordering::Relaxed)).contains(&entry.record.max_connections);
    if is_full && !is_counted() { Err(refuse(route, entry)) } else { Ok(()) }
}

/// Counts the connection of a caller whom a cell has let in, once. It fails if others have taken the room meanwhile.
pub fn count(context: &Context, entry: &Entry) -> Result<(), Error> {
    let route = context.caller.route.as_ref().ok_or(Error::NoSuchTenant)?;
    let mut seat = route.seat.lock().map_err(|_| Error::Stopped)?;
    if is_of(seat.as_deref(), entry) {
        return Ok(());
    }
    let (others, session) = (entry.usage.connections.fetch_add(1, Ordering::Relaxed), Session(entry.usage.clone()));
    if (1..=others).contains(&entry.record.max_connections) {
        return Err(refuse(route, entry));
    }
    *seat = Some(Box::new(session));
    Ok(())
}

fn is_of(seat: Option<&(dyn Any + Send)>, entry: &Entry) -> bool {
    seat.and_then(|seat| seat.downcast_ref::<Session>()).is_some_and(|session| Arc::ptr_eq(&session.0, &entry.usage))
}

/// The connection is closed after the responses that are under way.
fn refuse(route: &Route, entry: &Entry) -> Error {
    route.hang_up.order(Duration::ZERO);
    limited(Error::TooManyConnections, entry, "max_connections")
}

/// A refusal by the `limit` of the tenant of `entry`.
pub fn limited(error: Error, entry: &Entry, limit: &str) -> Error {
    Error::Limited(Box::new(Limited { error, whose: format!("tenant={} limit={limit}", entry.name) }))
}
