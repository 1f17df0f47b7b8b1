//! The tests that run the program `daymark`, in one binary.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use real files and real time")]

mod admin;
mod apply;
mod backup;
mod host;
mod installers;
mod process;
mod quota;
mod reference;
mod root_password;
mod settings;
mod status;
