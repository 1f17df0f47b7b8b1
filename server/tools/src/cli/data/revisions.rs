//! `daymark history` for a range: a line for each revision, with its time and the keys that it has changed.

use std::collections::VecDeque;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use daymark_api::mvccpb::event::EventType;
use daymark_core::text;
use daymark_diagnostics::health::finding::count;
use daymark_undo::times::Second;
use daymark_undo::{Reader, Timeline};
use serde_json::json;

use super::printer::{self, Format};

const KINDS: [&str; 3] = ["deleted", "created", "changed"];
/// A line names this many keys of each kind.
const NAMED_MAX: usize = 3;

/// One revision, or a gap in the history.
struct Row {
    first: i64,
    /// The last revision of a gap.
    last: Option<i64>,
    /// By [`KINDS`].
    keys: [Vec<Bytes>; 3],
}

/// Prints the revisions of `reader`, or the last `limit` of them. With `names_all`, no key is left out. Returns whether
/// there were any.
pub async fn print(
    timeline: &Timeline<'_>,
    mut reader: Reader<'_>,
    limit: Option<u32>,
    names_all: bool,
    format: Format,
) -> anyhow::Result<bool> {
    let mut waiting = VecDeque::<Row>::new();
    let mut has_any = false;
    while let Some(batch) = reader.next().await? {
        for event in &batch.events {
            let Some(pair) = &event.kv else { continue };
            let first = batch.gap.as_ref().map_or(pair.mod_revision, |gap| *gap.start());
            if waiting.back().is_none_or(|row| row.first != first) {
                waiting.drain(..usize::from(Some(waiting.len()) == limit.map(|limit| limit as usize)));
                waiting.push_back(Row {
                    first,
                    last: batch.gap.as_ref().map(|gap| *gap.end()),
                    keys: Default::default(),
                });
            }
            let kind =
                if event.r#type() == EventType::Delete { 0 } else { 1 + usize::from(pair.create_revision < first) };
            // A copy, because the key shares its memory with the values of its response.
            waiting.back_mut().into_iter().for_each(|row| row.keys[kind].push(Bytes::copy_from_slice(&pair.key)));
            has_any = true;
        }
        if limit.is_none() {
            print_some(timeline, waiting.drain(..).collect(), names_all, format).await?;
        }
    }
    print_some(timeline, waiting.into(), names_all, format).await?;
    Ok(has_any)
}

async fn print_some(timeline: &Timeline<'_>, rows: Vec<Row>, names_all: bool, format: Format) -> anyhow::Result<()> {
    let times = timeline.times(&rows.iter().map(|row| row.first).collect::<Vec<_>>()).await?;
    let store = timeline.store;
    let mut page = String::new();
    for (Row { first, last, keys }, time) in rows.iter().zip(times) {
        if format == Format::Json {
            let mut json = json!({ "revision": first, "time": time.map(Second::utc) });
            last.iter().for_each(|last| json["last_revision"] = json!(last));
            store.part.iter().for_each(|part| json["part"] = json!(part.name));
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
        let revisions = last.map_or(format!("revision {first}"), |last| format!("revisions {first}-{last}"));
        page += &format!("{revisions}  {time}  {}\n", parts.collect::<Vec<_>>().join("; "));
    }
    printer::write(page.as_bytes())
}
