//! `daymark history` for a range: a line for each revision, with its time and the keys that it has changed.

use std::collections::VecDeque;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use daymark_api::mvccpb::event::EventType;
use daymark_core::text;
use daymark_diagnostics::health::finding::count;
use serde_json::json;

use super::changes::Changes;
use super::printer::{self, Format};
use super::session::Session;
use crate::times::{self, Second};

const KINDS: [&str; 3] = ["deleted", "created", "changed"];
/// A line names this many keys of each kind.
const NAMED_MAX: usize = 3;

/// One revision, and its keys by [`KINDS`].
struct Revision(i64, [Vec<Bytes>; 3]);

/// Prints the revisions of `changes`, or the last `limit` of them. With `names_all`, no key is left out.
pub async fn print(
    session: &Session,
    mut changes: Changes<'_>,
    limit: Option<u32>,
    names_all: bool,
) -> anyhow::Result<()> {
    session.printer.refuse(&[Format::Fields, Format::Protobuf])?;
    let (mut waiting, mut is_empty) = (VecDeque::<Revision>::new(), true);
    while let Some(event) = changes.next().await? {
        let Some(pair) = &event.kv else { continue };
        if waiting.back().is_none_or(|last| last.0 != pair.mod_revision) {
            waiting.drain(..usize::from(Some(waiting.len()) == limit.map(|limit| limit as usize)));
            waiting.push_back(Revision(pair.mod_revision, Default::default()));
        }
        let kind = if event.r#type() == EventType::Delete { 0 } else { 1 + usize::from(pair.version > 1) };
        // A copy, because the key shares its memory with the values of its response.
        waiting.back_mut().into_iter().for_each(|last| last.1[kind].push(Bytes::copy_from_slice(&pair.key)));
        if limit.is_none() && !changes.has_waiting() {
            print_some(session, waiting.drain(..).collect(), names_all).await?;
        }
        is_empty = false;
    }
    if is_empty {
        errln!("No key of this range has changed in that time.");
    }
    print_some(session, waiting.into(), names_all).await
}

async fn print_some(session: &Session, revisions: Vec<Revision>, names_all: bool) -> anyhow::Result<()> {
    let numbers: Vec<_> = revisions.iter().map(|revision| revision.0).collect();
    let times = session.in_time(times::of(&session.client, &numbers)).await?;
    let mut page = String::new();
    for (Revision(number, keys), time) in revisions.iter().zip(times) {
        if session.printer.format == Format::Json {
            let mut json = json!({ "revision": number, "time": time.map(Second::utc) });
            for (kind, keys) in KINDS.into_iter().zip(keys) {
                json[kind] = keys.iter().map(|key| BASE64_STANDARD.encode(key)).collect();
            }
            page += &format!("{json}\n");
            continue;
        }
        let parts = KINDS.into_iter().zip(keys).filter(|(_, keys)| !keys.is_empty()).map(|(kind, keys)| {
            let named = keys.iter().take(if names_all { usize::MAX } else { NAMED_MAX }).map(text::name);
            let more = if keys.len() > named.len() { ", ..." } else { "" };
            let number = if keys.len() > 1 { format!(" {}:", count(keys.len() as u64, "key")) } else { String::new() };
            format!("{kind}{number} {}{more}", named.collect::<Vec<_>>().join(", "))
        });
        let time = time.map_or("time not known".to_owned(), |time| time.to_string());
        page += &format!("revision {number}  {time}  {}\n", parts.collect::<Vec<_>>().join("; "));
    }
    printer::write(page.as_bytes())
}
