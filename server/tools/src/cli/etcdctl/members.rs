//! `etcdctl member`. Unlike `daymark member`, it takes only ids, and sends each change once.

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use daymark_api::etcdserverpb as pb;
use daymark_core::values::parse_urls;

use super::rows;
use crate::cli::data::exit::Exit;
use crate::cli::data::formats::{Json, string};
use crate::cli::data::go_strings::quote;
use crate::cli::data::printer::{Format, Printer};
use crate::cli::data::session::Session;

/// The members of a cluster. The responses to all changes but an addition have the same encoding.
type Members = pb::MemberListResponse;

#[derive(Args)]
pub struct MemberArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Show the id, state, name, peer URLs and client URLs of each member, and whether it is a learner.
    List {
        /// l: linearizable. s: serializable, which needs no quorum but may be out of date.
        #[arg(long, value_parser = ["l", "s"], default_value = "l")]
        consistency: String,
    },
    /// Add a member, and print the settings with which it has to be started.
    Add {
        name: String,
        /// The URLs at which the other members will reach it, separated by commas.
        #[arg(long, value_name = "URLS")]
        peer_urls: String,
        /// It gets the data but no vote, until it is promoted.
        #[arg(long)]
        learner: bool,
    },
    /// Remove a member permanently.
    Remove {
        #[arg(value_parser = member_id)]
        id: u64,
    },
    /// Change the peer URLs of a member.
    Update {
        #[arg(value_parser = member_id)]
        id: u64,
        /// The URLs at which the other members reach it from now on, separated by commas.
        #[arg(long, value_name = "URLS")]
        peer_urls: String,
    },
    /// Make a learner a voter.
    Promote {
        #[arg(value_parser = member_id)]
        id: u64,
    },
}

pub fn member_id(text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16).map_err(|_| "the id of a member is hexadecimal, as `member list` shows it".into())
}

impl MemberArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        if !matches!(self.command, Command::List { .. }) {
            session.refuse_tenant("a change of members")?;
            session.printer.refuse(&[Format::Table, Format::Fields])?;
        }
        let (id, done, members): (u64, &str, Members) = match self.command {
            Command::List { ref consistency } => return list(&session, consistency == "l").await,
            Command::Add { ref name, ref peer_urls, learner } => return add(&session, name, peer_urls, learner).await,
            Command::Remove { id } => {
                (id, "removed from", session.write("Cluster/MemberRemove", pb::MemberRemoveRequest { id }).await?)
            }
            Command::Update { id, ref peer_urls } => {
                let request = pb::MemberUpdateRequest { id, peer_ur_ls: urls(peer_urls)? };
                (id, "updated in", session.write("Cluster/MemberUpdate", request).await?)
            }
            Command::Promote { id } => {
                (id, "promoted in", session.write("Cluster/MemberPromote", pb::MemberPromoteRequest { id }).await?)
            }
        };
        let printer = session.printer;
        match printer.format {
            Format::Json => print_json(printer, members.header, None, &members.members),
            Format::Protobuf => printer.print_protobuf(&members),
            _ => printer.print_text(|page| page.line(&change_text(id, done, members.header))),
        }
    }
}

fn urls(text: &str) -> anyhow::Result<Vec<String>> {
    ensure!(!text.is_empty(), Exit::BadArguments.because("member peer urls not provided"));
    parse_urls(text).map_err(anyhow::Error::msg)?;
    Ok(text.split(',').map(str::to_owned).collect())
}

fn change_text(id: u64, done: &str, header: Option<pb::ResponseHeader>) -> String {
    format!("Member {id:16x} {done} cluster {:16x}", header.unwrap_or_default().cluster_id)
}

async fn list(session: &Session, linearizable: bool) -> anyhow::Result<()> {
    let list: Members = session.read("Cluster/MemberList", pb::MemberListRequest { linearizable }).await?;
    let printer = session.printer;
    match printer.format {
        Format::Json => print_json(printer, list.header, None, &list.members),
        Format::Protobuf => printer.print_protobuf(&list),
        Format::Fields => printer.print_fields(|fields| {
            fields.header(list.header);
            for member in &list.members {
                fields.id("ID", member.id).quoted("Name", &member.name);
                for (name, urls) in [("PeerURL", &member.peer_ur_ls), ("ClientURL", &member.client_ur_ls)] {
                    urls.iter().fold(&mut *fields, |fields, url| fields.quoted(name, url));
                }
                fields.add("IsLearner", member.is_learner).end_item();
            }
        }),
        Format::Simple | Format::Table => {
            let row = |member: &pb::Member| {
                [
                    format!("{:x}", member.id),
                    if member.name.is_empty() { "unstarted" } else { "started" }.to_owned(),
                    member.name.clone(),
                    member.peer_ur_ls.join(","),
                    member.client_ur_ls.join(","),
                    member.is_learner.to_string(),
                ]
            };
            let heads = ["ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER"];
            rows::print(printer, heads, list.members.iter().map(row))
        }
    }
}

async fn add(session: &Session, name: &str, peer_urls: &str, is_learner: bool) -> anyhow::Result<()> {
    let request = pb::MemberAddRequest { peer_ur_ls: urls(peer_urls)?, is_learner };
    let response: pb::MemberAddResponse = session.write("Cluster/MemberAdd", request).await?;
    let (added, printer) = (response.member.as_ref().context("the response names no member")?, session.printer);
    match printer.format {
        Format::Json => print_json(printer, response.header, Some(added), &response.members),
        Format::Protobuf => printer.print_protobuf(&response),
        _ => printer.print_text(|page| {
            let done = if added.is_learner { "added as learner to" } else { "added to" };
            page.text(&change_text(added.id, done, response.header)).line("\n");
            let cluster = response.members.iter().flat_map(|member| {
                let name = if member.id == added.id { name } else { &member.name };
                member.peer_ur_ls.iter().map(move |url| format!("{name}={url}"))
            });
            for (variable, value) in [
                ("ETCD_NAME", name),
                ("ETCD_INITIAL_CLUSTER", &cluster.collect::<Vec<_>>().join(",")),
                ("ETCD_INITIAL_ADVERTISE_PEER_URLS", peer_urls),
                ("ETCD_INITIAL_CLUSTER_STATE", "existing"),
            ] {
                page.line(&format!("{variable}={}", quote(value.as_bytes())));
            }
        }),
    }
}

/// This is the only JSON that `--hex` changes: its ids become strings.
fn print_json(
    printer: Printer,
    header: Option<pb::ResponseHeader>,
    added: Option<&pb::Member>,
    members: &[pb::Member],
) -> anyhow::Result<()> {
    let id = |id: u64| if printer.is_hex { format!("\"{id:x}\"") } else { id.to_string() };
    let header = header.map(|header| {
        let ids = Json::default().always("cluster_id", id(header.cluster_id)).always("member_id", id(header.member_id));
        ids.scalar("revision", header.revision).scalar("raft_term", header.raft_term)
    });
    let member = |member: &pb::Member| {
        Json::default()
            .always("ID", id(member.id))
            .text("name", &member.name)
            .list("peerURLs", member.peer_ur_ls.iter().map(|url| string(url)))
            .list("clientURLs", member.client_ur_ls.iter().map(|url| string(url)))
            .scalar("isLearner", member.is_learner)
    };
    let json = Json::default().optional("header", header).optional("member", added.map(member));
    printer.print_json(json.list("members", members.iter().map(member)))
}
