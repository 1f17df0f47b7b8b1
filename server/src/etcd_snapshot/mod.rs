//! etcd's snapshot file: the state of a cluster in the format of etcd's own database, so that the tools
//! of both read it. A member writes one for `Snapshot` calls (`writer`); `daymark snapshot` saves,
//! checks and restores one (`cli`). The format is described in `docs/formats/etcd-snapshot.md`.

#![allow(
    clippy::disallowed_methods,
    reason = "the tools wait and read files; `writer`, which runs in a member, may not"
)]

pub mod cli;
pub(crate) mod import;
pub(crate) mod input;
pub(crate) mod output;
pub(crate) mod progress;
pub(crate) mod reader;
pub(crate) mod restore;
pub(crate) mod save;
pub(crate) mod status;
pub mod writer;
