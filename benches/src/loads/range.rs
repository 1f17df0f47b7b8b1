//! `daymark bench range` measures reads. Without a key on the command line, each operation reads one of the keys that
//! an earlier `bench put` wrote. Otherwise each operation reads the given key or range, in one call or page by page.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use bytes::Bytes;
use clap::{Args, ValueEnum};
use daymark_api::etcdserverpb::RangeRequest;
use daymark_client::KeyRange;
use serde::Serialize;

use crate::{
    cli::{CommonArgs, DEFAULT_TOTAL, KeyArgs},
    driver::{self, Load, OpResult},
    grpc::{CallError, Client},
    interrupt,
    keys::Keys,
    report::Report,
    store, target,
};

const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Flags of `bench range`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct RangeArgs {
    /// The key to read every time, or the first one of the range. Without it random keys of the key space are read,
    /// those that `bench put` wrote with the same --key-space-size (or that many as --total), --key-size and --seed.
    #[arg(id = "first_key", value_name = "KEY")]
    key: Option<String>,
    /// Read the range from the key up to this one.
    range_end: Option<String>,
    #[command(flatten)]
    #[serde(skip)]
    pub common: CommonArgs,
    #[command(flatten)]
    #[serde(flatten)]
    keys: KeyArgs,
    /// Read all keys that begin with the key; with an empty key (''): all keys there are.
    #[arg(long, requires = "first_key", conflicts_with = "range_end")]
    prefix: bool,
    /// Read the range in pages of this many keys, at the revision of the first one, as lists of Kubernetes are read. An
    /// operation is a whole list then. 0: the range is read at once.
    #[arg(long, default_value_t = 0, requires = "first_key", conflicts_with_all = ["limit", "count_only"],
          value_parser = clap::value_parser!(i64).range(0..))]
    page_size: i64,
    /// Linearizable (l): the newest state of the cluster; serializable (s): the state of the member that answers.
    #[arg(long, value_enum, default_value_t = Consistency::Linearizable)]
    #[serde(rename = "serializable")]
    consistency: Consistency,
    /// Maximum number of keys in an answer; 0: all.
    #[arg(long, default_value_t = 0)]
    limit: i64,
    /// Read this revision; 0: the current one.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(i64).range(0..))]
    revision: i64,
    /// Ask for the number of keys only.
    #[arg(long)]
    count_only: bool,
    /// Ask for keys without values.
    #[arg(long)]
    keys_only: bool,
    /// An answer without any key counts as an error.
    #[arg(long)]
    must_exist: bool,
}

/// The consistency of a read.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(into = "bool")]
pub enum Consistency {
    #[value(name = "l", alias = "linearizable")]
    Linearizable,
    #[value(name = "s", alias = "serializable")]
    Serializable,
}

impl Consistency {
    pub fn is_serializable(self) -> bool {
        self == Self::Serializable
    }
}

impl From<Consistency> for bool {
    fn from(consistency: Consistency) -> Self {
        consistency.is_serializable()
    }
}

/// Reads that are one call each.
struct Ranges {
    /// Random keys that replace the key of the template.
    keys: Option<Keys>,
    template: RangeRequest,
    must_exist: bool,
}

impl Load for Ranges {
    type ClientData = ();

    async fn perform(&self, (): &mut (), client: &mut Client, op: u64) -> Result<OpResult, CallError> {
        let mut request = self.template.clone();
        if let Some(keys) = &self.keys {
            request.key = keys.for_op(op);
        }
        let answer = client.call(&request).await?;
        if self.must_exist && answer.count == 0 {
            return Err(CallError::Protocol("key does not exist"));
        }
        Ok(OpResult { keys: answer.kvs.len() as u64, ..OpResult::default() })
    }
}

/// Reads whole lists, page by page at the revision of the first page, as a client does to fill its cache. The keys must
/// be in order, and as many as the first page has announced.
struct Lists {
    /// The range, with the size of a page as its limit.
    template: RangeRequest,
    must_exist: bool,
}

impl Load for Lists {
    type ClientData = ();

    async fn perform(&self, (): &mut (), client: &mut Client, _op: u64) -> Result<OpResult, CallError> {
        let (mut request, mut keys, mut announced) = (self.template.clone(), 0, 0);
        loop {
            let page = client.call(&request).await?;
            if keys == 0 {
                announced = page.count;
            }
            if request.revision == 0 {
                request.revision = page.header.map_or(0, |header| header.revision);
            }
            keys += page.kvs.len() as u64;
            let follows = page.kvs.first().is_none_or(|first| first.key >= request.key);
            if !follows || !page.kvs.is_sorted_by(|left, right| left.key < right.key) {
                return Err(CallError::Protocol("list out of order"));
            }
            match page.kvs.last() {
                // The first key behind the last one.
                Some(last) if page.more => request.key = [&last.key[..], &[0]].concat().into(),
                None if page.more => return Err(CallError::Protocol("empty page, and more behind it")),
                _ => break,
            }
        }
        if keys != announced.unsigned_abs() {
            return Err(CallError::Protocol("list with more or fewer keys than announced"));
        }
        if self.must_exist && keys == 0 {
            return Err(CallError::Protocol("key does not exist"));
        }
        Ok(OpResult { keys, ..OpResult::default() })
    }
}

/// Whether `bench put` has written the keys into a store that was in use. It has begun with one of two keys.
fn are_under_prefix(args: &RangeArgs) -> Result<bool> {
    let keys = Keys::new(&args.keys, args.common.seed).under(store::PREFIX);
    let address = &target::addresses(&args.common)?[0];
    interrupt::block_on(async {
        let mut client = store::connect(address, PROBE_TIMEOUT).await?;
        for key in [keys.at(0), keys.for_op(0)] {
            let serializable = args.consistency.is_serializable();
            let probe = RangeRequest { key, serializable, count_only: true, ..Default::default() };
            if client.call(&probe).await.is_ok_and(|answer| answer.count > 0) {
                return Ok(true);
            }
        }
        Ok(false)
    })
}

/// Runs `bench range`, and returns its report.
pub fn run(args: &RangeArgs) -> Result<Report> {
    let mut args = args.clone();
    if args.key.is_none() && args.keys.key_space_size == 0 {
        args.keys.key_space_size = if args.common.total > 0 { args.common.total } else { DEFAULT_TOTAL };
    }
    if args.key.is_none() && !args.common.disposable && are_under_prefix(&args)? {
        args.common.scope.prefix = store::PREFIX.to_owned();
    }
    let key = args.key.clone().unwrap_or_default();
    let (key, range_end) = match args.prefix {
        true => KeyRange::prefix(key).into_wire(),
        false => (key.into(), Bytes::from(args.range_end.clone().unwrap_or_default())),
    };
    let (common, must_exist) = (&args.common, args.must_exist);
    let template = RangeRequest {
        key,
        range_end,
        revision: args.revision,
        limit: args.limit.max(args.page_size),
        serializable: args.consistency.is_serializable(),
        count_only: args.count_only,
        keys_only: args.keys_only,
        ..Default::default()
    };
    let outcome = if args.page_size > 0 {
        driver::run(common, Arc::new(Lists { template, must_exist }))?
    } else {
        let keys = args.key.is_none().then(|| Keys::new(&args.keys, common.seed).under(&common.scope.prefix));
        driver::run(common, Arc::new(Ranges { keys, template, must_exist }))?
    };
    Ok(Report::new("range", common, &args, outcome))
}
