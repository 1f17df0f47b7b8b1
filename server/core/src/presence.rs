//! Tells a service whether the client of a call may have gone. A gRPC call is dropped when its client goes. But an HTTP/1
//! client that has closed its connection looks like one that has closed only its sending side and still waits. So its
//! call goes on, but its writes are dropped if they are lost, or still queued at a change of leader.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

thread_local! {
    static CURRENT: RefCell<Option<Presence>> = const { RefCell::new(None) };
}

/// What is known of the client of one HTTP/1 connection. Clones share it.
#[derive(Clone, Default)]
pub struct Presence {
    may_have_gone: Rc<Cell<bool>>,
}

impl Presence {
    /// That of the connection which this thread is polling, if it speaks HTTP/1.
    pub fn current() -> Option<Self> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Makes this the current one while `poll` runs.
    pub fn during<T>(&self, poll: impl FnOnce() -> T) -> T {
        let before = CURRENT.replace(Some(self.clone()));
        let polled = poll();
        CURRENT.set(before);
        polled
    }

    /// Records that the client has closed its side of the connection.
    pub fn note_closed(&self) {
        self.may_have_gone.set(true);
    }

    /// Whether the client has closed its side of the connection.
    pub fn may_have_gone(&self) -> bool {
        self.may_have_gone.get()
    }
}
