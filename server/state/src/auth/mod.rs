//! The building blocks of etcd's authentication and authorization: users, roles, tokens and passwords. The front end,
//! which receives every client request, uses this module to identify and authorize callers. The Auth service uses the
//! module to log users in. The apply thread, which executes committed Raft entries, uses it to change users and roles.
//! Nothing here depends on a transport, on Raft or on storage.
//!
//! Reading order: [`intervals`] (sets of keys), [`table`] (users, roles and permissions), [`authorize`] (a rule for
//! every request), [`token`] (etcd's simple tokens and JSON web tokens), [`jwt`] and [`keys`] (signing of JSON web
//! tokens), [`password`] (bcrypt).

pub mod intervals;
pub mod table;

pub mod authorize;

#[allow(clippy::disallowed_methods, reason = "tokens are random, and expire")]
pub mod token;

pub mod jwt;
#[allow(clippy::disallowed_methods, reason = "keys are files")]
pub mod keys;

#[allow(clippy::disallowed_methods, reason = "logins have a time-out")]
pub mod password;
