//! Decides which part of a tenant a call is for, and which cells may have that part.

use daymark_core::error::Error;
use daymark_core::parts::{self, Overlap, WireRange};
use daymark_core::request::Request;
use daymark_core::rpc::Rpc;
use smallvec::SmallVec;

use crate::records::{Part, Place, Stage, Tenant};
use crate::table::Entry;

/// A store that may serve a call.
#[derive(Copy, Clone)]
pub struct Target<'a> {
    pub cell: &'a str,
    /// The name of the tenant there, and its cluster id.
    pub name: &'a str,
    pub store: u64,
}

/// What a call needs of a tenant.
#[derive(Copy, Clone)]
pub enum Reach<'a> {
    /// The keys of this request, or the home if it names none.
    Request(&'a Request),
    Range(WireRange<'a>),
    /// A stream of this method that names no keys.
    Stream(Rpc),
}

impl Reach<'_> {
    /// The part that has what the call needs; `None` for the home. Until a split is certain, what would be refused after
    /// it still goes to the home.
    pub fn part<'t>(&self, tenant: &'t Tenant) -> Result<Option<&'t Part>, Error> {
        let mut found = None;
        for part in &tenant.parts {
            let (mut is_inside, mut is_outside) = (false, false);
            let mut note = |range: WireRange<'_>| {
                let overlap = parts::overlap(part.prefix.as_bytes(), range);
                is_inside |= overlap != Overlap::Outside;
                is_outside |= overlap != Overlap::Inside;
            };
            let rpc = match *self {
                Self::Request(request) => {
                    parts::visit_ranges(request, &mut note);
                    request.rpc()
                }
                Self::Range(range) => {
                    note(range);
                    Rpc::Range
                }
                Self::Stream(rpc) => rpc,
            };
            match (is_inside, is_outside, part.stage) {
                (true, false, _) => found = Some(part),
                (.., Stage::Splitting) => {}
                (true, true, _) => return Err(Error::AcrossParts),
                _ if parts::needs_whole_tenant(rpc) => return Err(Error::NeedsWholeTenant),
                _ => {}
            }
        }
        Ok(found)
    }

    /// The stores to ask, in this order. At most one of them serves the keys at any moment.
    pub fn targets<'e>(&self, entry: &'e Entry) -> Result<SmallVec<Target<'e>, 2>, Error> {
        let mut targets = SmallVec::new();
        let mut add = |name: &'e str, place: &'e Place| {
            let cells = [&place.cell].into_iter().chain(&place.next);
            targets.extend(cells.map(|cell| Target { cell, name, store: place.store }));
        };
        let part = self.part(&entry.record)?;
        if part.is_none_or(|part| part.stage == Stage::Splitting) {
            add(&entry.name, &entry.record.home);
        }
        part.into_iter().for_each(|part| add(&part.name, &part.place));
        Ok(targets)
    }
}

#[cfg(test)]
mod tests {
    use daymark_api::etcdserverpb as pb;

    use super::*;

    fn big(stage: Stage) -> Tenant {
        let part = |name: &str| Part { name: name.into(), prefix: format!("/r/{name}"), stage, ..Part::default() };
        Tenant { parts: vec![part("pods"), part("events")], ..Tenant::default() }
    }

    fn txn(keys: &[&'static str]) -> Request {
        let compare = keys.iter().map(|key| pb::Compare { key: (*key).into(), ..Default::default() }).collect();
        Request::Txn(pb::TxnRequest { compare, ..Default::default() })
    }

    #[test]
    fn a_call_goes_to_the_one_part_that_has_its_keys() {
        let part = |reach: Reach<'_>, stage| reach.part(&big(stage)).map(|part| part.map(|part| part.name.clone()));
        assert_eq!(part(Reach::Request(&txn(&["/r/events/a", "/r/events"])), Stage::Done), Ok(Some("events".into())));
        assert_eq!(part(Reach::Request(&txn(&["/r/podsx", "compact_rev_key"])), Stage::Done), Ok(None));
        assert_eq!(part(Reach::Request(&txn(&[])), Stage::Done), Ok(None));
        for (reach, refusal) in [
            (Reach::Request(&txn(&["/r/events/a", "/r/pods/a"])), Error::AcrossParts),
            (Reach::Request(&txn(&["/r/events/a", "a"])), Error::AcrossParts),
            (Reach::Range((b"/r/", b"/r0")), Error::AcrossParts),
            (Reach::Stream(Rpc::LeaseKeepAlive), Error::NeedsWholeTenant),
        ] {
            assert_eq!((part(reach, Stage::Purging), part(reach, Stage::Splitting)), (Err(refusal), Ok(None)));
        }
    }
}
