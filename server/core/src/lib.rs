//! What all parts of a Daymark member share: the requests and replies of the API ([`request`], [`rpc`]), the
//! [`command`]s of the log, [`error`]s, [`limits`] and [`metrics`]. A change here recompiles all other parts, so only
//! what several of them need belongs here.

#![deny(clippy::unwrap_used)]

#[cfg_attr(test, allow(clippy::disallowed_methods, reason = "its tests need some instant"))]
pub mod allowance;
pub mod any_request;
pub mod budget;
pub mod command;
pub mod context;
pub mod error;
pub mod eviction;
pub mod failure;
pub mod go_duration;
pub mod limits;
pub mod lists;
#[allow(clippy::disallowed_methods, reason = "it reads the clock, and limits from files")]
pub mod machine;
pub mod memory;
pub mod messages;
#[allow(clippy::disallowed_methods, reason = "what the system says of the process is in files")]
pub mod metrics;
pub mod object_view;
pub mod parts;
pub mod positions;
#[cfg_attr(test, allow(clippy::disallowed_methods, reason = "its tests need some instant"))]
pub mod queue_pace;
mod replication_errors;
pub mod request;
#[allow(clippy::disallowed_methods, reason = "it waits for clients")]
pub mod response;
pub mod rpc;
pub mod status;
pub mod subject;
pub mod tenant_settings;
pub mod text;
pub mod threads;
#[allow(clippy::disallowed_methods, reason = "it notes times, for traces only")]
pub mod timeline;
pub mod values;
pub mod version;
#[allow(clippy::disallowed_methods, reason = "it waits for clients")]
pub mod window;
