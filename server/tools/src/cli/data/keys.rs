//! `daymark put`, `get`, `del` and `compaction`. The lines of `daymark txn` have the same arguments.

use std::ffi::OsString;
use std::io::{IsTerminal, Read};
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use clap::{Args, ValueEnum};
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use daymark_client::kv::GetOptions;
use daymark_undo::changes::key_range;
use daymark_undo::times::{Moment, Second};

use super::arguments::{RangeArgs, bytes, lease_id};
use super::exit::Exit;
use super::formats::Done;
use super::go_strings::quote;
use super::printer::{DecodeArgs, Format};
use super::session::Session;
use crate::times::parse_second;

/// The time to press Ctrl-C after `del a b`, which deletes a range and not two keys.
const RANGE_DELETE_DELAY: Duration = Duration::from_secs(2);

#[derive(Args)]
pub struct PutArgs {
    /// The key. Put -- before it if it or the value begins with a dash.
    #[arg(value_name = "KEY")]
    name: OsString,
    /// The value. Default: all of standard input.
    #[arg(conflicts_with = "ignore_value")]
    value: Option<OsString>,
    /// Delete the key when this lease ends. In hexadecimal.
    #[arg(long, value_name = "ID", value_parser = lease_id)]
    lease: Option<i64>,
    /// Also print the previous key and value.
    #[arg(long)]
    prev_kv: bool,
    /// Keep the value.
    #[arg(long)]
    ignore_value: bool,
    /// Keep the lease.
    #[arg(long)]
    ignore_lease: bool,
}

impl PutArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        let response = session.write("KV/Put", self.request(value_of_stdin)?).await?;
        session.printer.print(&response, |page| page.put(&response))
    }

    /// `missing_value` is asked if the request needs a value and the arguments have none.
    pub fn request(&self, missing_value: fn() -> anyhow::Result<Bytes>) -> anyhow::Result<pb::PutRequest> {
        let value = match &self.value {
            Some(value) => bytes(value),
            None if self.ignore_value => Bytes::new(),
            None => missing_value()?,
        };
        let Self { prev_kv, ignore_value, ignore_lease, .. } = *self;
        let (key, lease) = (bytes(&self.name), self.lease.unwrap_or(0));
        Ok(pb::PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease })
    }
}

fn value_of_stdin() -> anyhow::Result<Bytes> {
    if std::io::stdin().is_terminal() {
        errln!("Type the value, and end it with Ctrl-D.");
    }
    let mut value = Vec::new();
    std::io::stdin().read_to_end(&mut value).context("cannot read the value from standard input")?;
    // A program before the pipe may have failed.
    let reason = "no value is given, and standard input is empty; give '' for an empty value";
    ensure!(!value.is_empty(), Exit::BadArguments.because(reason));
    Ok(value.into())
}

#[derive(Args)]
pub struct GetCommand {
    #[command(flatten)]
    query: GetArgs,
    /// Read the state at this time: 10m (ago), 14:05, "2026-03-01 14:05" or 2026-03-01T14:05:00Z.
    #[arg(long, value_parser = parse_second, conflicts_with = "rev")]
    time: Option<Second>,
    /// Print no keys.
    #[arg(long)]
    print_value_only: bool,
    /// Receive the response in pieces, for a range that is too large for one message.
    #[arg(long)]
    stream: bool,
    #[command(flatten)]
    decode: DecodeArgs,
}

#[derive(Args)]
pub struct GetArgs {
    #[command(flatten)]
    range: RangeArgs,
    /// Read the state at this revision. Default: the current one.
    #[arg(long, value_name = "REVISION")]
    rev: Option<i64>,
    /// Read at most this many keys.
    #[arg(long, value_name = "NUMBER")]
    limit: Option<i64>,
    /// Read no values.
    #[arg(long, conflicts_with = "count_only")]
    keys_only: bool,
    /// Only count the keys.
    #[arg(long)]
    count_only: bool,
    /// What the keys are sorted by.
    #[arg(long, value_name = "FIELD", ignore_case = true, default_value = "KEY")]
    sort_by: SortBy,
    /// The direction of the sorting. Default: ASCEND.
    #[arg(long, ignore_case = true)]
    order: Option<Order>,
    /// l: linearizable. s: serializable, which needs no quorum but may be out of date.
    #[arg(long, value_parser = ["l", "s"], default_value = "l")]
    consistency: String,
    /// Leave out keys that were created before this revision.
    #[arg(long, value_name = "REVISION")]
    min_create_rev: Option<i64>,
    /// Leave out keys that were created after this revision.
    #[arg(long, value_name = "REVISION")]
    max_create_rev: Option<i64>,
    /// Leave out keys that were last changed before this revision.
    #[arg(long, value_name = "REVISION")]
    min_mod_rev: Option<i64>,
    /// Leave out keys that were last changed after this revision.
    #[arg(long, value_name = "REVISION")]
    max_mod_rev: Option<i64>,
}

#[derive(ValueEnum, Copy, Clone)]
#[value(rename_all = "UPPER")]
enum SortBy {
    Create,
    Key,
    Modify,
    Value,
    Version,
}

#[derive(ValueEnum, Copy, Clone)]
#[value(rename_all = "UPPER")]
enum Order {
    Ascend,
    Descend,
}

impl GetCommand {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        let (mut request, printer) = (self.query.request()?, session.printer.decoding(&self.decode)?);
        if let Some(time) = self.time {
            request.revision = session
                .in_time(Moment::find(&session.client, time))
                .await?
                .revision(time)
                .map_err(|why| anyhow::anyhow!("{why}; give --rev"))?;
        }
        ensure!(
            !self.print_value_only || printer.format == Format::Simple,
            Exit::BadArguments.because("--print-value-only is only for `--write-out=simple`")
        );
        let response =
            if self.stream { stream(&session, request).await? } else { session.read("KV/Range", request).await? };
        printer.print(&response, |page| {
            if self.query.count_only {
                page.line(&response.count.to_string());
            } else if self.print_value_only {
                response.kvs.iter().for_each(|pair| page.value(pair));
            } else {
                page.pairs(&response.kvs);
            }
        })
    }
}

async fn stream(session: &Session, request: pb::RangeRequest) -> anyhow::Result<pb::RangeResponse> {
    let options = GetOptions {
        limit: request.limit,
        revision: request.revision,
        sort: Some((request.sort_target(), request.sort_order())),
        serializable: request.serializable,
        keys_only: request.keys_only,
        count_only: request.count_only,
        min_mod_revision: request.min_mod_revision,
        max_mod_revision: request.max_mod_revision,
        min_create_revision: request.min_create_revision,
        max_create_revision: request.max_create_revision,
    };
    let (kv, range) = (session.client.kv(), key_range(request.key, request.range_end));
    Ok(session.in_time(async { kv.range_stream(range, options).await?.collect().await }).await?)
}

impl GetArgs {
    pub fn request(&self) -> anyhow::Result<pb::RangeRequest> {
        let revision = |given: Option<i64>| given.unwrap_or(0).max(0);
        let bounds = |kind: &str, min, max| {
            let (min, max) = (revision(min), revision(max));
            ensure!(
                max == 0 || min <= max,
                Exit::BadFeature.because(format!("--min-{kind}-rev is above --max-{kind}-rev"))
            );
            Ok((min, max))
        };
        let (min_create_revision, max_create_revision) = bounds("create", self.min_create_rev, self.max_create_rev)?;
        let (min_mod_revision, max_mod_revision) = bounds("mod", self.min_mod_rev, self.max_mod_rev)?;
        let sort_target = match self.sort_by {
            SortBy::Create => SortTarget::Create,
            SortBy::Key => SortTarget::Key,
            SortBy::Modify => SortTarget::Mod,
            SortBy::Value => SortTarget::Value,
            SortBy::Version => SortTarget::Version,
        };
        let sort_order = match self.order {
            Some(Order::Descend) => SortOrder::Descend,
            // Keys come in this order anyway, and etcd would read all of them to sort them.
            Some(Order::Ascend) if sort_target != SortTarget::Key => SortOrder::Ascend,
            _ => SortOrder::None,
        };
        let (key, range_end) = self.range.wire();
        Ok(pb::RangeRequest {
            key,
            range_end,
            limit: self.limit.unwrap_or(0),
            revision: revision(self.rev),
            sort_order: sort_order.into(),
            sort_target: sort_target.into(),
            serializable: self.consistency == "s",
            keys_only: self.keys_only,
            count_only: self.count_only,
            min_mod_revision,
            max_mod_revision,
            min_create_revision,
            max_create_revision,
        })
    }
}

#[derive(Args)]
pub struct DelArgs {
    #[command(flatten)]
    keys: RangeArgs,
    /// Also print the deleted keys and values.
    #[arg(long)]
    prev_kv: bool,
    /// Delete from KEY to RANGE_END without a warning and a delay of 2 s.
    #[arg(long)]
    range: bool,
}

impl DelArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        let response = session.write("KV/DeleteRange", self.request()).await?;
        session.printer.print(&response, |page| page.delete(&response))
    }

    /// Warns and waits before it returns the request for a range that may have been meant as two keys.
    pub fn request(&self) -> pb::DeleteRangeRequest {
        let (key, range_end) = self.keys.wire();
        if self.keys.range_end.is_some() && !self.range {
            errln!(
                "Warning: all keys from {} to before {} will be deleted. Press Ctrl-C within {RANGE_DELETE_DELAY:?} to \
                 cancel. With --range there is no delay.",
                quote(&key),
                quote(&range_end)
            );
            std::thread::sleep(RANGE_DELETE_DELAY);
        }
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.prev_kv }
    }
}

#[derive(Args)]
pub struct CompactionArgs {
    /// The oldest revision that stays readable.
    revision: i64,
    /// Wait until the history is removed.
    #[arg(long)]
    physical: bool,
}

impl CompactionArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        let Self { revision, physical } = *self;
        session.write::<Done>("KV/Compact", pb::CompactionRequest { revision, physical }).await?;
        session.printer.print_text(|page| page.line(&format!("compacted revision {revision}")))
    }
}
