//! The engine on a real keyspace, driven by hand: every rule of etcd's watch, and a comparison with a naive model on
//! random sequences. No threads, no sleeps.

mod model;
mod pressure;
mod resume;
mod rules;
mod slow;
mod world;
