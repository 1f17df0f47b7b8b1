//! Saves etcd's snapshot file, and builds a member's database from one. `daymark_admin::snapshot` parses the file.

pub(crate) mod directory;
pub(crate) mod import;
pub(crate) mod input;
pub(crate) mod output;
pub(crate) mod tenants;

pub use directory::{NewDirectory, NewMember};
pub use import::open as open_database;
pub use input::Input;
pub use output::{Output, receive, save_to};
pub use tenants::write_exported;
