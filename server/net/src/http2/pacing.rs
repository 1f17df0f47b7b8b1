//! Slows down a client that sends more requests at once than there is memory for.
//!
//! Closing the window of the connection would not work. A client such as grpc-go sends one frame of each request in turn,
//! so none of a thousand requests would be complete by then, and its lease renewals would stop, too. Instead, a *paced*
//! connection announces an initial stream window that only small requests fit into. Every other request then sends its
//! beginning, and the rest when it has a grant. Streaming calls are exempt as soon as they read.
//!
//! What a client has sent before it learns of the pace has to be received. Many connections together could send too
//! much, so in a crowd their data stays in the sockets, which are read one after the other.

use std::cell::Cell;
use std::rc::Rc;
use std::task::Context;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;

use super::stream::ConnectionHandle;
use super::streams::{Owner, Pace, Streams, exempt_from_pace};
use crate::partial_requests::{ALLOWANCE_BYTES_MIN, PartialRequests};

/// Before the next connection is read in a crowd, the requests of the last one have this long to complete.
const CROWD_PAUSE: Duration = Duration::from_millis(20);
/// In a crowd, a connection gives up its turn after this time if its client has not acknowledged the pace.
const TURN_TIME_MAX: Duration = Duration::from_millis(250);

/// Decides when one connection is paced, and when it is read.
#[derive(Default)]
pub(super) struct Pacer {
    /// Waits for a turn to read, sets the flag, and ends with the turn.
    turn: Option<(LocalBoxFuture<'static, ()>, Rc<Cell<bool>>)>,
    /// What the connection had received when its last turn ended. A silent client takes no further turns.
    received_bytes: u64,
}

impl Pacer {
    /// Begins or ends the pace, and returns whether the connection may read. If not, its task is woken later.
    #[inline]
    pub fn may_read(&mut self, handle: &ConnectionHandle, all: &Rc<PartialRequests>, cx: &mut Context<'_>) -> bool {
        let is_usual = handle.requests.bytes() <= ALLOWANCE_BYTES_MIN && !handle.streams.borrow().advance.is_paced();
        is_usual || self.follow_pressure(handle, all, cx)
    }

    #[cold]
    fn follow_pressure(&mut self, handle: &ConnectionHandle, all: &Rc<PartialRequests>, cx: &mut Context<'_>) -> bool {
        let mut streams = handle.streams.borrow_mut();
        let holds_much = handle.requests.bytes() > ALLOWANCE_BYTES_MIN;
        if holds_much && all.is_short() {
            set_paced(&mut streams, true);
        } else if handle.requests.bytes() <= ALLOWANCE_BYTES_MIN / 4 && !all.is_short() {
            set_paced(&mut streams, false);
        }
        if !holds_much || !streams.advance.is_paced() || streams.advance.is_acknowledged() || !all.is_crowded() {
            self.turn = None;
            return true;
        }
        if self.received_bytes != handle.received_bytes.get() {
            let (turn, has_begun) = self.turn.get_or_insert_with(|| {
                let has_begun = Rc::<Cell<bool>>::default();
                (take_turn(all.clone(), has_begun.clone()).boxed_local(), has_begun)
            });
            if turn.poll_unpin(cx).is_pending() {
                return has_begun.get();
            }
            (self.turn, self.received_bytes) = (None, handle.received_bytes.get());
        }
        true
    }
}

async fn take_turn(all: Rc<PartialRequests>, has_begun: Rc<Cell<bool>>) {
    let _turn = all.reading.lock().await;
    tokio::time::sleep(CROWD_PAUSE).await;
    all.catch_up().await;
    has_begun.set(true);
    tokio::time::sleep(TURN_TIME_MAX).await;
}

/// Begins or ends the pace.
pub(super) fn set_paced(streams: &mut Streams<impl Owner>, is_paced: bool) {
    if streams.advance.is_paced() != is_paced {
        streams.advance.set_paced(is_paced, &mut streams.out.bytes);
        let found = streams.open.iter().filter(|(_, stream)| stream.pace == Pace::Exempt);
        let mut ids: Vec<u32> = found.map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids.into_iter().for_each(|stream| exempt_from_pace(streams, stream));
    }
}
