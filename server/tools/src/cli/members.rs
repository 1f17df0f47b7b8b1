//! `daymark member`: lists, adds, removes, promotes and updates the members of a cluster. It works like
//! `etcdctl member`, but also accepts the name of a member in place of the member's id. The command also retries a
//! change that the cluster refuses for a temporary reason.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use clap::{Args, Subcommand};
use daymark_api::etcdserverpb as pb;
use daymark_client::ClientError;
use daymark_core::text;
use daymark_core::values::parse_urls;
use daymark_state::published::members::name;
use serde_json::{Value, json};

use super::connection::{Connection, ConnectionArgs, Contact};
use super::output::{self, Form};

/// A cluster refuses a change until all members have been connected for 5 s, and a promotion until the learner has
/// caught up. A command repeats its request for this long.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
const SETTLE_PAUSE: Duration = Duration::from_millis(250);

#[derive(Args)]
pub struct MemberArgs {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    connection: ConnectionArgs,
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
    },
    /// Remove a member for good.
    Remove {
        #[arg(value_name = "NAME_OR_ID")]
        member: String,
    },
    /// Make a learner a voter.
    Promote {
        #[arg(value_name = "NAME_OR_ID")]
        member: String,
    },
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
        self.connection.run(async |connection| self.command.execute(connection, form).await.map(|()| ExitCode::SUCCESS))
    }
}

impl Command {
    async fn execute(&self, connection: &Connection, form: Form) -> anyhow::Result<()> {
        // `member list` must work without a quorum, so only the changes read the list linearizably.
        let Contact { client, members, .. } = connection.members(!matches!(self, Self::List)).await?;
        let cluster = client.cluster();
        let (done, member) = match self {
            Self::List => {
                return form.print(
                    &table(&members),
                    &json!({ "members": members.iter().map(member_json).collect::<Vec<_>>() }),
                );
            }
            Self::Add { name, peer_urls, learner } => {
                ensure!(!name.is_empty() && !name.contains([',', '=']), "a name must not be empty, nor contain , or =");
                ensure!(members.iter().all(|member| member.name != *name), "the cluster has a member {name} already");
                return print_added(name, settled(async || cluster.member_add(peer_urls, *learner).await).await?, form);
            }
            Self::Remove { member } => {
                let member = find(&members, member)?;
                settled(async || cluster.member_remove(member.id).await).await?;
                ("Removed", member.clone())
            }
            Self::Promote { member } => {
                let member = find(&members, member)?;
                ensure!(member.is_learner, "{} is a voter already", name(member));
                settled(async || cluster.member_promote(member.id).await).await?;
                ("Promoted", pb::Member { is_learner: false, ..member.clone() })
            }
            Self::Update { member, peer_urls } => {
                let member = find(&members, member)?;
                cluster.member_update(member.id, peer_urls).await?;
                ("Updated", pb::Member { peer_ur_ls: peer_urls.clone(), ..member.clone() })
            }
        };
        form.print(
            &format!("{done} {} ({:x}).\n", name(&member), member.id),
            &json!({ "member": member_json(&member) }),
        )
    }
}

fn url(text: &str) -> Result<String, String> {
    Ok(parse_urls(text)?.iter().map(ToString::to_string).collect())
}

/// The member with this name or id.
fn find<'a>(members: &'a [pb::Member], wanted: &str) -> anyhow::Result<&'a pb::Member> {
    let id = u64::from_str_radix(wanted, 16).ok();
    let found: Vec<_> = members.iter().filter(|member| name(member) == wanted || Some(member.id) == id).collect();
    match found[..] {
        [member] => Ok(member),
        [] => bail!(
            "there is no member {wanted:?}; the members are {}",
            members.iter().map(name).collect::<Vec<_>>().join(", ")
        ),
        _ => bail!("several members are named {wanted:?}: give the id that `daymark member list` shows"),
    }
}

/// Calls `change`, and retries for up to `SETTLE_TIMEOUT` while the cluster refuses it for a temporary reason.
async fn settled<T>(change: impl AsyncFn() -> Result<T, ClientError>) -> anyhow::Result<T> {
    let begun = Instant::now();
    loop {
        let error = match change().await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        let remedy = match error.to_string() {
            text if text.contains("in sync with leader") => "the learner has not caught up with the leader",
            text if text.contains("unhealthy cluster") || text.contains("not enough started members") => {
                "the change would endanger the quorum, because members are down or have never started"
            }
            _ => return Err(error.into()),
        };
        if begun.elapsed() >= SETTLE_TIMEOUT {
            return Err(anyhow!("{remedy}; see `daymark status` ({error})"));
        }
        tokio::time::sleep(SETTLE_PAUSE).await;
    }
}

fn print_added(new_name: &str, answer: pb::MemberAddResponse, form: Form) -> anyhow::Result<()> {
    let added = pb::Member { name: new_name.to_owned(), ..answer.member.context("the answer names no member")? };
    let others = answer.members.iter().filter(|member| member.id != added.id);
    let urls = others
        .chain([&added])
        .flat_map(|member| member.peer_ur_ls.iter().map(move |url| format!("{}={url}", name(member))));
    let settings = [
        ("ETCD_NAME", new_name.to_owned()),
        ("ETCD_INITIAL_CLUSTER", urls.collect::<Vec<_>>().join(",")),
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", added.peer_ur_ls.join(",")),
        ("ETCD_INITIAL_CLUSTER_STATE", "existing".to_owned()),
    ];
    let mut text = format!(
        "# Added {} ({:x}). Start it with an empty data directory and these settings:\n",
        text::name(new_name),
        added.id
    );
    text.extend(settings.iter().map(|(variable, value)| format!("{variable}={}\n", double_quoted(value))));
    let environment: Value = settings.into_iter().collect();
    form.print(&text, &json!({ "member": member_json(&added), "environment": environment }))
}

/// Quotes a value in the one way that a shell and systemd read alike.
fn double_quoted(value: &str) -> String {
    let escaped =
        ['\\', '"', '$', '`'].iter().fold(value.to_owned(), |value, sign| value.replace(*sign, &format!("\\{sign}")));
    format!("\"{}\"", text::line(escaped))
}

fn table(members: &[pb::Member]) -> String {
    let or_dash = |text: String| if text.is_empty() { "-".to_owned() } else { text };
    let row = |member: &pb::Member| {
        [
            or_dash(member.name.clone()),
            format!("{:x}", member.id),
            if member.is_learner { "learner" } else { "voter" }.to_owned(),
            if member.client_ur_ls.is_empty() { "never" } else { "yes" }.to_owned(),
            member.peer_ur_ls.join(","),
            or_dash(member.client_ur_ls.join(",")),
        ]
    };
    let header = ["NAME", "ID", "ROLE", "STARTED", "PEER URLS", "CLIENT URLS"].map(String::from);
    output::table(&[header].into_iter().chain(members.iter().map(row)).collect::<Vec<_>>())
}

fn member_json(member: &pb::Member) -> Value {
    json!({
        "name": member.name, "id": format!("{:x}", member.id), "is_learner": member.is_learner,
        "peer_urls": member.peer_ur_ls, "client_urls": member.client_ur_ls,
    })
}
