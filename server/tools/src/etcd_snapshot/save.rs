//! `daymark snapshot save`: downloads a snapshot from a running member with the `Snapshot` call, and verifies the
//! snapshot's SHA-256 during the download.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use daymark_admin::fleet::Fleet;
use daymark_admin::snapshot::PieceWriter;
use daymark_admin::source;
use daymark_backup::snapshot::{receive, save_to};
use daymark_backup::units::plural;
use daymark_client::Client;
use daymark_client::tenant::Tenant;

use super::cli::Form;
use super::reader::{Checksum, EtcdFile};
use super::{output, progress};
use crate::blocking::Background;
use crate::client_flags::ClientFlags;

/// How long the download may take to remove its incomplete file after `--command-timeout` has passed.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// The hint that is added to "permission denied" when a snapshot is refused.
pub const NEEDS_ROOT: &str = "only a user with the role root may save the state";

#[derive(Args, Clone, Debug)]
pub struct SaveArgs {
    /// The output: a file, which is replaced, a pipe, or - for standard output.
    pub file: PathBuf,
    #[command(flatten)]
    pub reach: ClientFlags,
    /// Without effect, as with etcdctl.
    #[arg(short, long, hide = true, value_enum, default_value = "simple")]
    write_out: Form,
}

/// Runs `daymark snapshot save`. The download may block on its output, such as a pipe that nobody reads. So the
/// download runs on a separate thread, and the calling thread enforces `--command-timeout`.
pub fn save(args: &SaveArgs) -> anyhow::Result<()> {
    let runtime = Background::start()?;
    let args = &SaveArgs { reach: runtime.wait(crate::connection::with_one_member(&args.reach))?, ..args.clone() };
    let client = runtime.wait(async { args.reach.client() })?;
    let limit = args.reach.command_timeout().unwrap_or(Duration::MAX);
    let work = {
        let (args, runtime) = (args.clone(), runtime.clone());
        move || download(&args, &runtime, &client, limit)
    };
    let ended = runtime.wait(async {
        tokio::time::timeout(limit.saturating_add(DISCARD_TIMEOUT), tokio::task::spawn_blocking(work)).await
    });
    ended.with_context(|| timeout_message(limit))??
}

/// Saves a snapshot that has the current revision of the tenant `name`. Returns false if the output is a stream, which
/// may be standard output.
pub async fn save_tenant(
    runtime: &Background,
    root: &Client,
    endpoints: &[String],
    name: &str,
    path: &Path,
    reads_moved_copy: bool,
) -> anyhow::Result<bool> {
    let client = root.in_tenant(name)?.as_host();
    let endpoint = source::member_with(&client, endpoints, &source::header(&client).await?).await?;
    if !reads_moved_copy {
        source::check_not_handed_over(&client).await?;
    }
    let runtime = runtime.clone();
    save_aside(path, move |write| runtime.wait(receive(&client, &endpoint, write, &progress::display())).map(drop))
        .await
}

/// Like [`save_tenant`], for a tenant of a fleet with all its parts, or for one part. Also returns its record.
pub async fn save_in_fleet(
    fleet: &Fleet,
    runtime: &Background,
    name: &str,
    path: &Path,
) -> anyhow::Result<(Tenant, bool)> {
    let (whole, record) = fleet.find(name).await?;
    let cell = fleet.cell(&record.place(name).cell).await?;
    let tenant = cell.expect(name, record.place(name)).await?;
    let is_file = if name != whole {
        errln!("note: {name} is only one part of {whole}");
        save_tenant(runtime, &cell.root, &cell.endpoints, name, path, cell.access.reads_moved_copy).await?
    } else if tenant.layout.is_none() {
        // This client is refused if the tenant is split meanwhile.
        save_tenant(runtime, &cell.access.client()?, &cell.endpoints, name, path, cell.access.reads_moved_copy).await?
    } else {
        let _progress = progress::Progress::begin("joining the parts", 0);
        let joined = fleet.joined_snapshot(name).await?;
        save_aside(path, move |write| joined.write(write)).await?
    };
    Ok((tenant, is_file))
}

/// Lets `fill` write the output at `path` on a thread that may block. Returns whether that is a file.
async fn save_aside(
    path: &Path,
    fill: impl FnOnce(&mut PieceWriter) -> daymark_admin::Result<()> + Send + 'static,
) -> anyhow::Result<bool> {
    let path = path.to_owned();
    let save = move || {
        let output = output::open(&path)?;
        let is_file = output.dir().is_some();
        save_to(output, fill)?;
        Ok(is_file)
    };
    tokio::task::spawn_blocking(save).await?
}

fn timeout_message(limit: Duration) -> String {
    format!("no snapshot within the {limit:?} of --command-timeout")
}

/// Saves the snapshot and prints the result. Removes the incomplete file if the member needs longer than `limit`.
fn download(args: &SaveArgs, runtime: &Background, client: &Client, limit: Duration) -> anyhow::Result<()> {
    let output = output::open(&args.file)?;
    // The snapshot itself may go to standard output.
    let is_file = output.dir().is_some();
    let version = save_to(output, |writer| {
        let display = progress::display();
        let answer = receive(client, args.reach.endpoint()?, writer, &display);
        let answer = runtime.wait(async { tokio::time::timeout(limit, answer).await });
        answer.with_context(|| timeout_message(limit))?.map_err(|error| match error.client_error() {
            Some(cause) => args.reach.explain(cause.clone(), NEEDS_ROOT),
            None => error.into(),
        })
    })?;
    let tell = |line: String| if is_file { outln!("{line}") } else { errln!("{line}") };
    tell(format!("Snapshot saved at {}", args.file.display()));
    if !version.is_empty() {
        tell(format!("Server version {version}"));
    }
    let tenants = is_file.then(|| EtcdFile::open(&args.file, Checksum::Ignored).and_then(|(file, _)| file.tenants()));
    if let Some(tenants) = tenants.and_then(Result::ok).filter(|tenants| !tenants.is_empty()) {
        let tenants = plural(tenants.len(), "tenant");
        errln!("it has {tenants}; daymark restores them, but etcd would not serve them");
    }
    if args.reach.reads_moved_copy() {
        return Ok(());
    }
    // The file is kept as an archive, but a scheduled job has to notice that it saves the wrong cluster.
    let ask = async { tokio::time::timeout(args.reach.answer_timeout(), source::hand_over(client)).await };
    match runtime.wait(ask) {
        Ok(Ok(None)) => {}
        // A fenced cluster refuses every client, so it cannot be mistaken for the current one. Scripts archive it.
        Ok(Ok(Some(hand_over))) if hand_over.fenced_to.is_some() => errln!("warning: {}", hand_over.error()),
        Ok(Ok(Some(hand_over))) => bail!("{}, or give --moved-copy to archive this one", hand_over.error()),
        _ => errln!("warning: the member did not say whether it has been handed over to another cluster"),
    }
    Ok(())
}
