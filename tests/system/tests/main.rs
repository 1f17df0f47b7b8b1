//! The system tests, which run the optimised program and may need root, other projects' programs, or real time. They are
//! one binary, because linking sixty would take longer than most of them run. See `docs/development/testing.md`.

mod auth;
mod bookmarks;
mod certificates;
mod chaos;
mod checker;
mod client;
mod clients;
mod cluster;
mod commands;
mod conformance;
mod console;
mod control_plane;
mod crowds;
mod damage;
mod differential;
mod discovery;
mod etcd_tests;
mod faults;
mod fleet;
mod http;
mod idle;
mod incidents;
mod install;
mod jobs;
mod joins;
mod kubernetes;
mod log_lines;
mod long_history;
mod long_use;
mod lost_disks;
mod maintenance;
mod measuring;
mod memory;
mod networks;
mod objects;
mod operations;
mod overload;
mod packaging;
mod partitions;
mod pauses;
mod peer_tls;
mod pip;
mod progress;
mod replicas;
mod restore;
mod robustness;
mod small_machine;
mod snapshots;
mod startup;
mod stops;
mod tenant_backup;
mod tenant_host;
mod tenant_kamaji;
mod tenant_moves;
mod tenant_operation;
mod tenant_tools;
mod tenant_upkeep;
mod tenants;
mod tls;
mod top;
mod traces;
mod upgrade;
mod waiting;

// The sources of the client tests' links, because the crate `daymark-testing` would compile the server for them.
#[path = "../../../testing/src/link.rs"]
mod link;
#[path = "../../../testing/src/relay.rs"]
mod relay;
