//! The commands for keys, leases, users and roles. They have the flags, the variables and the output of etcdctl 3.7, so
//! that a script can use either program. `daymark history` and `daymark undo` are additions.
//!
//! A command builds a request from its arguments, sends it through a `Session`, and gives the response to the session's
//! `Printer`. `tests/system/tests/commands/data.rs` runs both programs beside each other.

pub mod arguments;
mod auth;
pub mod exit;
pub mod formats;
pub mod go_strings;
mod history;
mod keys;
mod lease;
mod past;
pub mod printer;
mod revisions;
pub mod session;
mod txn;
mod undo;
mod values;
mod watch;

use clap::{Args, Subcommand};

use printer::Format;
pub use session::Dialect;
use session::{NEEDS_ROOT, Session, SessionArgs};

#[derive(Subcommand)]
pub enum Command {
    /// Set a key.
    Put(Connected<keys::PutArgs>),
    /// Read a key, or a range of keys.
    Get(Connected<keys::GetCommand>),
    /// Delete a key, or a range of keys.
    Del(Connected<keys::DelArgs>),
    /// Print the changes of a key, or of a range of keys, as they happen.
    Watch(Connected<watch::WatchArgs>),
    /// Show the past values of a key, or the changes to a range of keys.
    History(Connected<history::HistoryArgs>),
    /// Revert an accidental delete or other changes, from history or a backup.
    Undo(Connected<undo::UndoArgs>),
    /// Run a transaction from standard input.
    #[command(long_about = txn::HELP)]
    Txn(Connected<txn::TxnArgs>),
    /// Grant, renew, inspect or revoke leases.
    #[command(infer_subcommands = true)]
    Lease(Connected<lease::LeaseArgs>),
    /// Manage users.
    #[command(infer_subcommands = true)]
    User(Connected<auth::UserArgs>),
    /// Manage roles and their permissions.
    #[command(infer_subcommands = true)]
    Role(Connected<auth::RoleArgs>),
    /// Turn authentication on or off, or show whether it is on.
    #[command(infer_subcommands = true)]
    Auth(Connected<auth::AuthArgs>),
    /// Discard the history before a revision, with etcdctl's arguments and output.
    Compaction(Connected<keys::CompactionArgs>),
}

#[derive(Args)]
#[command(allow_negative_numbers = true)]
pub struct Connected<T: Args> {
    #[command(flatten)]
    pub own: T,
    #[command(flatten)]
    pub session: SessionArgs,
}

impl Command {
    /// Runs the command. The result goes to stdout.
    pub fn run(self, dialect: Dialect) -> anyhow::Result<()> {
        const KEYS: &str = "no role of this user has a permission for these keys; see `daymark role get`";
        let (session, who_may) = match &self {
            Self::Put(Connected { session, .. })
            | Self::Get(Connected { session, .. })
            | Self::Del(Connected { session, .. })
            | Self::Watch(Connected { session, .. })
            | Self::History(Connected { session, .. })
            | Self::Undo(Connected { session, .. })
            | Self::Txn(Connected { session, .. }) => (session, KEYS),
            Self::Lease(Connected { session, .. }) => (session, "this needs permissions for all keys of the lease"),
            Self::User(Connected { session, .. })
            | Self::Role(Connected { session, .. })
            | Self::Auth(Connected { session, .. })
            | Self::Compaction(Connected { session, .. }) => (session, NEEDS_ROOT),
        };
        session.run(dialect, who_may, &|session| Box::pin(self.execute(session)))
    }

    async fn execute(&self, session: Session) -> anyhow::Result<()> {
        // What these two change, they report in the same words in all formats.
        if !matches!(self, Self::Auth(_) | Self::Compaction(_)) {
            session.printer.refuse(&[Format::Table])?;
        }
        match self {
            Self::Put(Connected { own, .. }) => own.run(session).await,
            Self::Get(Connected { own, .. }) => own.run(session).await,
            Self::Del(Connected { own, .. }) => own.run(session).await,
            Self::Watch(Connected { own, .. }) => own.run(session).await,
            Self::History(Connected { own, .. }) => Box::pin(own.run(session)).await.map_err(past::explain),
            Self::Undo(Connected { own, .. }) => Box::pin(own.run(session)).await.map_err(past::explain),
            Self::Txn(Connected { own, .. }) => own.run(session).await,
            Self::Lease(Connected { own, .. }) => own.run(session).await,
            Self::User(Connected { own, .. }) => own.run(session).await,
            Self::Role(Connected { own, .. }) => own.run(session).await,
            Self::Auth(Connected { own, .. }) => own.run(session).await,
            Self::Compaction(Connected { own, .. }) => own.run(session).await,
        }
    }
}
