//! The commands for keys, leases, users and roles. They have the flags, the variables and the output of etcdctl 3.7, so
//! that a script can use either program. `daymark history` is an addition.
//!
//! A command builds a request from its arguments, sends it through a `Session`, and gives the response to the session's
//! `Printer`. `tests/tests/commands/data.rs` runs both programs beside each other.

pub mod arguments;
mod auth;
mod formats;
mod go_strings;
mod history;
mod keys;
mod lease;
pub mod printer;
mod session;
mod txn;
mod values;
mod watch;

use clap::{Args, Subcommand};

use session::SessionArgs;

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
    /// Show the past values of a key, and what each change did.
    History(Connected<history::HistoryArgs>),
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
    /// Like compact, with the arguments and the output that etcd's tool has.
    Compaction(Connected<keys::CompactionArgs>),
}

#[derive(Args)]
#[command(allow_negative_numbers = true)]
pub struct Connected<T: Args> {
    #[command(flatten)]
    own: T,
    #[command(flatten)]
    session: SessionArgs,
}

impl Command {
    /// Runs the command. The result goes to stdout.
    pub fn run(self) -> anyhow::Result<()> {
        const KEYS: &str = "no role of this user has a permission for these keys; see `daymark role get`";
        const ROOT: &str = "this command needs a user with the role root";
        match self {
            Self::Put(Connected { own, session }) => session.run(KEYS, &|session| Box::pin(own.run(session))),
            Self::Get(Connected { own, session }) => session.run(KEYS, &|session| Box::pin(own.run(session))),
            Self::Del(Connected { own, session }) => session.run(KEYS, &|session| Box::pin(own.run(session))),
            Self::Watch(Connected { own, session }) => session.run(KEYS, &|session| Box::pin(own.run(session))),
            Self::History(Connected { own, session }) => session.run(KEYS, &|session| Box::pin(own.run(session))),
            Self::Txn(Connected { own, session }) => session.run(KEYS, &|session| Box::pin(own.run(session))),
            Self::Lease(Connected { own, session }) => {
                session.run("this needs permissions for all keys of the lease", &|session| Box::pin(own.run(session)))
            }
            Self::User(Connected { own, session }) => session.run(ROOT, &|session| Box::pin(own.run(session))),
            Self::Role(Connected { own, session }) => session.run(ROOT, &|session| Box::pin(own.run(session))),
            Self::Auth(Connected { own, session }) => session.run(ROOT, &|session| Box::pin(own.run(session))),
            Self::Compaction(Connected { own, session }) => session.run(ROOT, &|session| Box::pin(own.run(session))),
        }
    }
}
