//! The part of `daymark check` that says whether a configured root password protects the store.

use daymark_diagnostics::health::remedies;
use daymark_member::config::Config;
use daymark_member::member::stored_auth::{self, StoredAuth};
use daymark_member::member::wal_dir;
use daymark_storage::disk::RealDisk;
use daymark_storage::wal::Wal;

use super::machine::{Check, Outcome};

const RULE: &str = "enables authentication only in a store that never had keys, users or tenants";

/// `None` without a root password, and for a founder, which always applies it. A take-over has its own preflight.
pub fn check(config: &Config) -> Option<Check> {
    config.root_password.as_ref()?;
    let wal_dir = wal_dir(config);
    let (outcome, text) = match Wal::identity_on_disk(&RealDisk::new(), &wal_dir).ok()? {
        None if config.cluster_is_new => return None,
        None => (
            Outcome::Ok,
            format!("ETCD_ROOT_PASSWORD {RULE}; after the join, `daymark status` shows if it has no effect"),
        ),
        // A running member may replace a file of its database during the read.
        Some(_) => match stored_auth::read(&config.data_dir, &wal_dir)
            .or_else(|_| stored_auth::read(&config.data_dir, &wal_dir))
        {
            Ok(StoredAuth::Enabled) => (Outcome::Ok, "it is enabled, and root keeps the password that it has".into()),
            Ok(StoredAuth::Unused) => {
                (Outcome::Ok, "ETCD_ROOT_PASSWORD will enable it, unless the store gets keys or users first".into())
            }
            Ok(StoredAuth::Open) => {
                let remedy = remedies::ROOT_PASSWORD_IGNORED;
                (
                    Outcome::Warning,
                    format!("ETCD_ROOT_PASSWORD has no effect, and the store stays open: it {RULE}. {remedy}"),
                )
            }
            Err(error) => {
                (Outcome::Warning, format!("ETCD_ROOT_PASSWORD {RULE}, and this one cannot be read: {error}"))
            }
        },
    };
    Some(Check { outcome, subject: "authentication", text })
}
