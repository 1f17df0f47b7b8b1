//! `daymark member`: lists, adds, removes, promotes, demotes and updates the members of a cluster. It works like
//! `etcdctl member`, but also accepts the name of a member in place of the member's id. The command also retries a
//! change that the cluster refuses for a temporary reason.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use daymark_admin::Progress;
use daymark_admin::cluster::membership::{Membership, Role};
use daymark_api::etcdserverpb as pb;
use daymark_core::messages::member_name;
use daymark_core::text;
use serde_json::{Value, json};

use super::connection::{Connection, ConnectionArgs};
use super::ensure::EnsureArgs;
use super::member_changes::{explain, url};
use super::output::{self, Form};
use super::prune_voters::PruneVotersArgs;
use super::replicas::{EnsureReplicaArgs, PruneArgs};

#[derive(Args)]
pub struct MemberArgs {
    #[command(subcommand)]
    command: MemberCommand,
    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Subcommand)]
enum MemberCommand {
    #[command(flatten)]
    Connected(Command),
    /// Before each start of a voter: replace it if it has lost its data and the other voters are healthy.
    #[command(long_about = None)]
    Ensure(EnsureArgs),
    /// Before scaling down: remove the voters that will stop, if all others are healthy.
    PruneVoters(PruneVotersArgs),
}

#[derive(Subcommand)]
enum Command {
    /// Show the members.
    List,
    /// Add a member, and print the settings with which it has to be started.
    Add {
        name: String,
        /// The URLs at which the other members will reach it.
        #[arg(long, value_name = "URLS", required = true, value_delimiter = ',', value_parser = url)]
        peer_urls: Vec<String>,
        /// It gets the data but no vote, until it is promoted.
        #[arg(long)]
        learner: bool,
        /// It gets the data but no vote, and serves all calls.
        #[arg(long, conflicts_with = "learner")]
        replica: bool,
    },
    /// Remove a member permanently.
    Remove {
        #[arg(value_name = "NAME_OR_ID")]
        member: String,
    },
    /// Promote a learner or a read replica to a voter.
    Promote {
        #[arg(value_name = "NAME_OR_ID")]
        member: String,
    },
    /// Turn a voter or a learner into a read replica, keeping its data.
    Demote {
        #[arg(value_name = "NAME_OR_ID")]
        member: String,
    },
    /// Before each start of a replica: add it if its data directory is empty.
    EnsureReplica(EnsureReplicaArgs),
    /// After scaling down: remove the replicas with the highest numbers.
    PruneReplicas(PruneArgs),
    /// Change the peer URLs of a member.
    Update {
        #[arg(value_name = "NAME_OR_ID")]
        member: String,
        /// The URLs at which the other members reach it from now on.
        #[arg(long, value_name = "URLS", required = true, value_delimiter = ',', value_parser = url)]
        peer_urls: Vec<String>,
    },
}

impl MemberArgs {
    /// Runs the sub-command of `daymark member` and prints its result.
    pub fn run(&self) -> anyhow::Result<ExitCode> {
        let form = self.connection.write_out;
        match &self.command {
            MemberCommand::Connected(command) => self
                .connection
                .run(async |connection| command.execute(connection, form).await.map(|()| ExitCode::SUCCESS)),
            MemberCommand::Ensure(arguments) => arguments.run(&self.connection),
            MemberCommand::PruneVoters(arguments) => arguments.run(&self.connection),
        }
    }
}

impl Command {
    async fn execute(&self, connection: &Connection, form: Form) -> anyhow::Result<()> {
        if let Self::EnsureReplica(arguments) = self
            && let Some(owner) = arguments.member.owner()?
        {
            return arguments.keep(owner, connection, form).await;
        }
        // `member list` must work without a quorum, so only the changes read the list linearizably.
        let list = match self {
            Self::List => Membership::read_any(connection).await,
            _ => Membership::read(connection, Progress::default()).await,
        };
        let mut list = list.map_err(explain)?;
        let (cluster, members, replicas) = (list.cluster.clone(), list.members.clone(), list.replicas.clone());
        let (done, member) = match self {
            Self::EnsureReplica(arguments) => return arguments.run(&cluster, &members, &replicas, form).await,
            Self::PruneReplicas(arguments) => return arguments.run(&cluster, &members, &replicas, form).await,
            Self::List => {
                return form.print(
                    &table(&members, &replicas),
                    &json!({ "members": members.iter().map(|it| member_json(it, &replicas)).collect::<Vec<_>>() }),
                );
            }
            Self::Add { name, peer_urls, learner, replica } => {
                let role = match (replica, learner) {
                    (true, _) => Role::Replica,
                    (_, true) => Role::Learner,
                    _ => Role::Voter,
                };
                let added = list.add(name, peer_urls, role).await.map_err(explain)?;
                return print_added(&added, &list.members, &list.replicas, form);
            }
            Self::Remove { member } => ("Removed", list.remove(member).await),
            Self::Promote { member } => ("Promoted", list.promote(member).await),
            Self::Demote { member } => ("Demoted", list.demote(member).await),
            Self::Update { member, peer_urls } => ("Updated", list.update(member, peer_urls).await),
        };
        let member = member.map_err(explain)?;
        // A removed member is shown in its last role.
        let replicas = if matches!(self, Self::Remove { .. }) { replicas } else { list.replicas };
        form.print(
            &format!("{done} {} ({:x}).\n", member_name(&member), member.id),
            &json!({ "member": member_json(&member, &replicas) }),
        )
    }
}

fn print_added(added: &pb::Member, members: &[pb::Member], replicas: &[u64], form: Form) -> anyhow::Result<()> {
    // Without the replicas, the settings stay right while these come and go.
    let others = members.iter().filter(|member| member.id != added.id && !replicas.contains(&member.id));
    let urls = others
        .chain([added])
        .flat_map(|member| member.peer_ur_ls.iter().map(move |url| format!("{}={url}", member_name(member))));
    let settings = [
        ("ETCD_NAME", added.name.clone()),
        ("ETCD_INITIAL_CLUSTER", urls.collect::<Vec<_>>().join(",")),
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", added.peer_ur_ls.join(",")),
        ("ETCD_INITIAL_CLUSTER_STATE", "existing".to_owned()),
    ];
    let mut text = format!(
        "# Added {} ({:x}). Start it with an empty data directory and these settings:\n",
        text::name(&added.name),
        added.id
    );
    text.extend(settings.iter().map(|(variable, value)| format!("{variable}={}\n", double_quoted(value))));
    let environment: Value = settings.into_iter().collect();
    form.print(&text, &json!({ "member": member_json(added, replicas), "environment": environment }))
}

/// Quotes a value in the one way that a shell and systemd read alike.
fn double_quoted(value: &str) -> String {
    let escaped =
        ['\\', '"', '$', '`'].iter().fold(value.to_owned(), |value, sign| value.replace(*sign, &format!("\\{sign}")));
    format!("\"{}\"", text::line(escaped))
}

fn table(members: &[pb::Member], replicas: &[u64]) -> String {
    let or_dash = |text: String| if text.is_empty() { "-".to_owned() } else { text };
    let row = |member: &pb::Member| {
        [
            or_dash(member.name.clone()),
            format!("{:x}", member.id),
            Role::of(member, replicas.contains(&member.id)).name().to_owned(),
            if member.client_ur_ls.is_empty() { "never" } else { "yes" }.to_owned(),
            member.peer_ur_ls.join(","),
            or_dash(member.client_ur_ls.join(",")),
        ]
    };
    let header = ["NAME", "ID", "ROLE", "STARTED", "PEER URLS", "CLIENT URLS"].map(String::from);
    output::table(&[header].into_iter().chain(members.iter().map(row)).collect::<Vec<_>>())
}

fn member_json(member: &pb::Member, replicas: &[u64]) -> Value {
    json!({
        "name": member.name, "id": format!("{:x}", member.id), "is_learner": member.is_learner,
        "role": Role::of(member, replicas.contains(&member.id)).name(),
        "peer_urls": member.peer_ur_ls, "client_urls": member.client_ur_ls,
    })
}
