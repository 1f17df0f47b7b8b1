//! `etcdctl endpoint` and `defrag`, which call each member by itself. They go on after a member has failed, print the
//! results of the others, and then exit with 1.

use std::time::Instant;

use anyhow::ensure;
use clap::{Args, Subcommand};
use daymark_api::etcdserverpb as pb;
use daymark_backup::units::size;
use daymark_client::ClientError;
use daymark_core::error::Error as ServerError;
use daymark_core::text;
use daymark_core::values::duration_text;
use futures_util::future::try_join_all;
use prost::Message;

use super::maintenance::alarms;
use super::rows;
use crate::cli::data::formats::{Done, Fields, Json, array, string};
use crate::cli::data::printer::{Format, Printer};
use crate::cli::data::session::Session;
use crate::client_flags::server_error;

const STATUS_HEADS: [&str; 16] = [
    "ENDPOINT",
    "ID",
    "VERSION",
    "STORAGE VERSION",
    "DB SIZE",
    "IN USE",
    "PERCENTAGE NOT IN USE",
    "QUOTA",
    "IS LEADER",
    "IS LEARNER",
    "RAFT TERM",
    "RAFT INDEX",
    "RAFT APPLIED INDEX",
    "ERRORS",
    "DOWNGRADE TARGET VERSION",
    "DOWNGRADE ENABLED",
];

#[derive(Args)]
struct Selection {
    /// Call all members of the cluster, not only --endpoints.
    #[arg(long)]
    cluster: bool,
}

impl Selection {
    async fn endpoints(&self, session: &Session) -> anyhow::Result<Vec<String>> {
        if !self.cluster {
            return Ok(session.endpoints().to_vec());
        }
        match session.in_time(session.client.cluster().member_list(true)).await {
            Ok(list) => {
                crate::cli::output::warn_of_skipped(&list.members);
                Ok(list.members.into_iter().flat_map(|member| member.client_ur_ls).collect())
            }
            Err(error) if is_login_refused(&error) => Err(error.into()),
            Err(error) => {
                let reason = session.etcdctl_text(error);
                anyhow::bail!("failed to fetch endpoints from etcd cluster member list: {reason}")
            }
        }
    }
}

/// Every other member would refuse this user, too.
fn is_login_refused(error: &ClientError) -> bool {
    server_error(error) == Some(ServerError::AuthenticationFailed)
}

#[derive(Args)]
pub struct EndpointArgs {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    selection: Selection,
}

#[derive(Subcommand)]
enum Command {
    /// Check that each endpoint serves a linearizable read, and that there is no alarm.
    Health,
    /// Show the version, the size and the state in Raft of each endpoint.
    Status,
    /// Show the hash of the history of each endpoint.
    Hashkv {
        /// Hash the history up to this revision. Default: the current one.
        #[arg(long, value_name = "REVISION")]
        rev: Option<i64>,
    },
}

impl EndpointArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        let printer = session.printer;
        printer.refuse(&[Format::Protobuf])?;
        let endpoints = self.selection.endpoints(&session).await?;
        let failure = match self.command {
            Command::Health => {
                let list = try_join_all(endpoints.iter().map(|endpoint| Health::of(&session, endpoint))).await?;
                print_health(printer, &list)?;
                list.iter().any(|health| !health.error.is_empty()).then(|| "unhealthy cluster".to_owned())
            }
            Command::Status => {
                let (list, failure) = ask_each(&session, &endpoints, "status", "Status", pb::StatusRequest {}).await?;
                print_status(printer, &list)?;
                failure
            }
            Command::Hashkv { rev } => {
                let request = pb::HashKvRequest { revision: rev.unwrap_or(0) };
                let (list, failure) = ask_each(&session, &endpoints, "hash", "HashKV", request).await?;
                print_hashes(printer, &list)?;
                failure
            }
        };
        failure.map_or(Ok(()), |failure| Err(anyhow::Error::msg(failure)))
    }
}

/// Calls a `method` of the service Maintenance at one endpoint after the other. Returns the responses, and the last
/// error if there was one.
async fn ask_each<'a, T: Message + Default>(
    session: &Session,
    endpoints: &'a [String],
    what: &str,
    method: &str,
    request: impl Message + Copy,
) -> Result<(Vec<(&'a str, T)>, Option<String>), ClientError> {
    let (mut responses, mut failure) = (Vec::new(), None);
    for endpoint in endpoints {
        match session.at(endpoint)?.read(&format!("Maintenance/{method}"), request).await {
            Ok(response) => responses.push((endpoint.as_str(), response)),
            Err(error) if is_login_refused(&error) => return Err(error),
            Err(error) => {
                let reason = failure.insert(session.etcdctl_text(error));
                errln!("Failed to get the {what} of endpoint {endpoint} ({reason})");
            }
        }
    }
    Ok((responses, failure))
}

/// Go writes an empty list as `null`.
fn print_list(printer: Printer, items: impl Iterator<Item = Json>) -> anyhow::Result<()> {
    printer.print_json(array(items).unwrap_or("null".into()))
}

struct Health<'a> {
    endpoint: &'a str,
    took: String,
    /// Empty if the member is healthy.
    error: String,
}

impl<'a> Health<'a> {
    async fn of(session: &Session, endpoint: &'a str) -> Result<Self, ClientError> {
        let (member, begun) = (session.at(endpoint)?, Instant::now());
        let read = member.in_time(member.client.kv().get("health")).await;
        let took = duration_text(begun.elapsed());
        let error = match read {
            // The refusal of a user comes after the quorum has confirmed the read.
            Err(error) if server_error(&error) != Some(ServerError::PermissionDenied) => session.etcdctl_text(error),
            _ => match alarms(&member).await.map(|response| response.alarms) {
                Ok(alarms) if alarms.is_empty() => String::new(),
                Ok(alarms) => {
                    alarms.iter().fold("Active Alarm(s): ".into(), |text, it| text + it.alarm().as_str_name() + " ")
                }
                Err(_) => "Unable to fetch the alarm list".to_owned(),
            },
        };
        Ok(Self { endpoint, took, error })
    }
}

fn print_health(printer: Printer, list: &[Health]) -> anyhow::Result<()> {
    match printer.format {
        Format::Json => {
            let json = |Health { endpoint, took, error }: &Health| {
                let json = Json::default().text("endpoint", endpoint).always("health", error.is_empty());
                json.text("took", took).text("error", error)
            };
            print_list(printer, list.iter().map(json))
        }
        Format::Fields => printer.print_fields(|fields| {
            for Health { endpoint, took, error } in list {
                fields.quoted("Endpoint", endpoint).add("Health", error.is_empty()).add("Took", took);
                fields.add("Error", text::line(error)).end_item();
            }
        }),
        Format::Table => {
            let row =
                |it: &Health| [it.endpoint.into(), it.error.is_empty().to_string(), it.took.clone(), it.error.clone()];
            rows::print(printer, ["ENDPOINT", "HEALTH", "TOOK", "ERROR"], list.iter().map(row))
        }
        _ => printer.print_text(|page| {
            for Health { endpoint, took, error } in list {
                if error.is_empty() {
                    page.name(endpoint).text(" is healthy: successfully committed proposal: took = ").line(took);
                } else {
                    errln!("{endpoint} is unhealthy: failed to commit proposal: {error}");
                }
            }
        }),
    }
}

fn print_status(printer: Printer, list: &[(&str, pb::StatusResponse)]) -> anyhow::Result<()> {
    match printer.format {
        Format::Json => {
            let items =
                list.iter().map(|(at, it)| Json::default().text("Endpoint", at).always("Status", status_json(it)));
            print_list(printer, items)
        }
        Format::Fields => printer.print_fields(|fields| list.iter().for_each(|(at, it)| status_fields(fields, at, it))),
        _ => rows::print(printer, STATUS_HEADS, list.iter().map(|(at, it)| status_row(at, it))),
    }
}

fn status_json(status: &pb::StatusResponse) -> Json {
    let downgrade = status.downgrade_info.as_ref();
    let downgrade =
        downgrade.map(|it| Json::default().scalar("enabled", it.enabled).text("targetVersion", &it.target_version));
    Json::with_header(status.header)
        .text("version", &status.version)
        .scalar("dbSize", status.db_size)
        .scalar("leader", status.leader)
        .scalar("raftIndex", status.raft_index)
        .scalar("raftTerm", status.raft_term)
        .scalar("raftAppliedIndex", status.raft_applied_index)
        .list("errors", status.errors.iter().map(|error| string(error)))
        .scalar("dbSizeInUse", status.db_size_in_use)
        .scalar("isLearner", status.is_learner)
        .text("storageVersion", &status.storage_version)
        .scalar("dbSizeQuota", status.db_size_quota)
        .optional("downgradeInfo", downgrade)
}

fn status_fields(fields: &mut Fields, endpoint: &str, status: &pb::StatusResponse) {
    let downgrade = status.downgrade_info.clone().unwrap_or_default();
    fields
        .header(status.header)
        .quoted("Version", &status.version)
        .quoted("StorageVersion", &status.storage_version)
        .add("DBSize", status.db_size)
        .add("DBSizeInUse", status.db_size_in_use)
        .add("DBSizeQuota", status.db_size_quota)
        .add("Leader", status.leader)
        .add("IsLearner", status.is_learner)
        .add("RaftIndex", status.raft_index)
        .add("RaftAppliedIndex", status.raft_applied_index)
        .add("Errors", format!("[{}]", text::line(status.errors.join(" "))))
        .quoted("Endpoint", endpoint)
        .quoted("DowngradeTargetVersion", &downgrade.target_version)
        .add("DowngradeEnabled", downgrade.enabled)
        .end_item();
}

fn status_row(endpoint: &str, status: &pb::StatusResponse) -> [String; STATUS_HEADS.len()] {
    let (id, downgrade) =
        (status.header.unwrap_or_default().member_id, status.downgrade_info.clone().unwrap_or_default());
    let percent_in_use = (i128::from(status.db_size_in_use) * 100).checked_div(status.db_size.into()).unwrap_or(100);
    [
        endpoint.to_owned(),
        format!("{id:x}"),
        status.version.clone(),
        status.storage_version.clone(),
        size(status.db_size as u64),
        size(status.db_size_in_use as u64),
        format!("{}%", 100 - percent_in_use),
        size(status.db_size_quota as u64),
        (status.leader == id).to_string(),
        status.is_learner.to_string(),
        status.raft_term.to_string(),
        status.raft_index.to_string(),
        status.raft_applied_index.to_string(),
        status.errors.join(", "),
        downgrade.target_version,
        downgrade.enabled.to_string(),
    ]
}

fn print_hashes(printer: Printer, list: &[(&str, pb::HashKvResponse)]) -> anyhow::Result<()> {
    match printer.format {
        Format::Json => {
            let items = list.iter().map(|(endpoint, it)| {
                let hash = Json::with_header(it.header).scalar("hash", it.hash);
                let hash =
                    hash.scalar("compact_revision", it.compact_revision).scalar("hash_revision", it.hash_revision);
                Json::default().text("Endpoint", endpoint).always("HashKV", hash)
            });
            print_list(printer, items)
        }
        Format::Fields => printer.print_fields(|fields| {
            for (endpoint, it) in list {
                fields.header(it.header).quoted("Endpoint", endpoint);
                fields.add("Hash", it.hash).add("HashRevision", it.hash_revision).end_item();
            }
        }),
        _ => {
            let rows =
                list.iter().map(|(at, it)| [(*at).to_owned(), it.hash.to_string(), it.hash_revision.to_string()]);
            rows::print(printer, ["ENDPOINT", "HASH", "HASH REVISION"], rows)
        }
    }
}

#[derive(Args)]
pub struct DefragArgs {
    #[command(flatten)]
    selection: Selection,
}

impl DefragArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        let mut is_done = true;
        for endpoint in self.selection.endpoints(&session).await? {
            let begun = Instant::now();
            let outcome =
                session.at(&endpoint)?.write::<Done>("Maintenance/Defragment", pb::DefragmentRequest {}).await;
            let took = duration_text(begun.elapsed());
            match outcome {
                // A closed output must not end the work early.
                Ok(_) => outln!("Finished defragmenting etcd member[{endpoint}]. took {took}"),
                Err(error) if is_login_refused(&error) => return Err(error.into()),
                Err(error) => {
                    is_done = false;
                    let reason = session.etcdctl_text(error);
                    errln!("Failed to defragment etcd member[{endpoint}]. took {took}. ({reason})");
                }
            }
        }
        ensure!(is_done, "not all members are defragmented");
        Ok(())
    }
}
