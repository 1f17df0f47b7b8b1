//! A real Daymark server inside the process of a test, with faults on demand. It serves etcd's v3 API to any client.
//!
//! [`Server`] keeps its data in memory and listens on a free loopback port. A [`Link`] is a proxy in front of the
//! server, whose connections the test can cut or freeze. Give the code under test a client of a link, and check the
//! outcome with a client of the server:
//!
//! ```
//! use daymark_testing::Server;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let server = Server::start().await?;
//! let link = server.link()?;
//! let jobs = link.client().store("jobs/").await?;
//!
//! link.cut();
//! server.client().put("jobs/1", "waiting").await?;
//! server.client().put("jobs/1", "running").await?;
//! server.compact().await?;
//! link.restore();
//!
//! jobs.sync().await?;
//! assert_eq!(jobs.get("jobs/1").unwrap().value, "running");
//! # Ok(()) }
//! ```
//!
//! Servers and links have threads of their own, so they work with any number of tests side by side. They install no
//! signal handler and no logger, and they write no files. The server logs through `tracing`.

#![deny(missing_docs)]

mod link;
mod relay;
mod server;

pub use link::{DelayedWrite, Link, LostAnswer};
pub use server::Server;

/// Runs the examples of the guide and of the README.
#[cfg(doctest)]
#[doc = include_str!("../../docs/guides/client.md")]
#[doc = include_str!("../README.md")]
struct Documents;
