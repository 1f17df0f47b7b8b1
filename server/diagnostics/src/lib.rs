//! What Daymark shows an operator, in the console and in the sub-commands: what is wrong with a cluster ([`health`]),
//! who uses it ([`load`]), and what a value of [`kubernetes`] holds. The callers collect the facts, so nothing here
//! knows a socket or a store.

#![deny(clippy::unwrap_used)]

pub mod health;
pub mod kubernetes;
#[allow(clippy::disallowed_methods, reason = "samples are random and have an age")]
pub mod load;
