//! Follows the switch of a move or a split without its command, which may have died.
//!
//! After the hand-over, the command opens the copy and writes the directory. The proxy does not wait for either. It
//! carries the receipt of the hand-over to the copy, which then opens, and changes its own route. The cells still decide:
//! without a hand-over there is no receipt.

use std::rc::Rc;
use std::time::Duration;

use daymark_api::daymark::v1::fence::State;
use daymark_api::daymark::v1::fence_request::Action;
use daymark_api::daymark::v1::{Fence, FenceRequest, TenantResponse};
use daymark_core::rpc::Rpc;
use futures_util::future::join_all;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use crate::cell;
use crate::forward::Forwarder;
use crate::handler::Proxy;
use crate::link::frame_of;
use crate::records::Stage;
use crate::table::Entry;
use crate::targets::Target;

/// For each call. A member that is silent gets avoided, so the next attempt asks another one.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the cells are asked about each move or split that is under way.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Follows all switches. No call finds one if the old cell hangs, or the tenant is idle. One thread runs this task.
pub async fn follow_all(proxy: Rc<Proxy>) {
    loop {
        sleep(LOOK_INTERVAL).await;
        join_all(proxy.forwarder.table.changing().iter().map(|entry| follow(&proxy.forwarder, entry))).await;
    }
}

/// Replaces `entry` in the table if its move or split has switched. Calls that ask together share one attempt.
pub async fn follow(forwarder: &Forwarder, entry: &Entry) {
    let (Some((original, copy)), asked) = (ends_of(entry), Instant::now()) else { return };
    let mut looked = entry.usage.looked_for_switch.lock().await;
    if !forwarder.table.is_current(entry) || looked.is_some_and(|begun| begun > asked) {
        return;
    }
    let begun = Instant::now();
    if open(forwarder, original, copy).await.is_some() {
        let mut record = entry.record.clone();
        match record.parts.iter_mut().find(|part| part.stage == Stage::Splitting) {
            Some(part) => part.stage = Stage::Purging,
            None => {
                // The old cell stays the second choice, because the move can be taken back by hand.
                let place = record.place_mut(copy.name);
                place.next = Some(std::mem::replace(&mut place.cell, copy.cell.to_owned()));
            }
        }
        forwarder.table.set_switched(entry, record);
    }
    *looked = Some(begun);
}

/// The original and the copy, while it is unknown which of them serves.
fn ends_of(entry: &Entry) -> Option<(Target<'_>, Target<'_>)> {
    let (record, home) = ((!entry.has_switched).then_some(&entry.record)?, &entry.record.home);
    if let Some(part) = record.parts.iter().find(|part| part.stage == Stage::Splitting) {
        let original = Target { cell: &home.cell, name: &entry.name, store: home.store };
        return Some((original, Target { cell: &part.place.cell, name: &part.name, store: part.place.store }));
    }
    record.places(&entry.name).find_map(|(name, place)| {
        let original = Target { cell: &place.cell, name, store: place.store };
        Some((original, Target { cell: place.next.as_ref()?, ..original }))
    })
}

/// Succeeds if `copy` is open, or could be opened.
async fn open(forwarder: &Forwarder, original: Target<'_>, copy: Target<'_>) -> Option<()> {
    let read = async |target, asked| call(forwarder, target, Action::Read, asked).await?.tenant?.fence;
    match read(copy, Fence::default()).await?.state() {
        State::Serving | State::Frozen => Some(()),
        State::Moved => None,
        State::Arriving => {
            let asked = Fence { destination: copy.name.to_owned(), ..Fence::default() };
            let receipt = read(original, asked).await.filter(|it| it.destination_epoch != 0)?;
            call(forwarder, copy, Action::Open, receipt).await.map(drop)
        }
    }
}

async fn call(forwarder: &Forwarder, target: Target<'_>, action: Action, fence: Fence) -> Option<TenantResponse> {
    let (id, key) = (target.store, target.name.to_owned().into());
    let request = FenceRequest { id, key, action: action.into(), fence: Some(fence), ..Default::default() };
    let cell = forwarder.cell(target.cell).await?;
    let (member, link) = cell.members_for(None).next()?;
    let answer = timeout(CALL_TIMEOUT, cell::call_for_itself(&link, Rpc::TenantFence, frame_of(&request))).await;
    TenantResponse::decode(answer.inspect_err(|_| member.doubt()).ok()?.ok()?).ok()
}
