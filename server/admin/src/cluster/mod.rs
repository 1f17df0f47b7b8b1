//! Operations on the members of one cluster, of Daymark or etcd. Each takes a [`Connection`].
//!
//! - [`survey`] collects the state of all members, which the rules of `daymark_diagnostics::health` judge.
//! - [`health`] checks whether one member serves.
//! - [`restart`] restarts all members, one at a time.
//! - [`membership`] adds, removes and changes members.

mod connection;
mod handshake;
pub mod health;
pub mod http;
pub mod membership;
pub mod probe;
pub mod restart;
pub mod survey;

pub use connection::{Connection, Contact};
pub use handshake::{TlsMismatch, tls_mismatch};

/// Does not compile unless the operations can run in `tokio::spawn`.
#[expect(dead_code, reason = "the compiler is its only user")]
fn operations_are_send(connection: &Connection, restarter: &impl restart::Restarter) -> impl Send {
    async move {
        restart::RollingRestart::plan(connection).await?.run(restarter, &Default::default()).await?;
        let mut list = membership::Membership::read(connection, Default::default()).await?;
        let member = list.add("", &[], membership::Role::Voter).await?;
        health::check_member(connection, &member).await?;
        list.promote("").await?;
        list.demote("").await?;
        list.update("", &[]).await?;
        list.remove("").await
    }
}
