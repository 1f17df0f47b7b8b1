//! What the commands add to the operations on tenants: the progress of an online restore, and remedies for refusals.

use std::sync::{Arc, OnceLock};

use anyhow::anyhow;
use daymark_admin::snapshot::{EtcdFile, Numbering};
use daymark_admin::tenants::{self, Event};
pub(crate) use daymark_admin::tenants::{Destination, shared_names};
use daymark_client::tenant::Tenant;
use daymark_client::{Client, ClientError, Refusal};
use daymark_core::error::Error as ServerError;

use crate::client_flags::{Advice, ClientFlags, server_error};
use crate::etcd_snapshot::progress::Progress;

/// The remedy for "permission denied" from the Tenants service.
const NEEDS_CLUSTER_ROOT: &str = "only root of the cluster manages tenants, and not with the certificate of a tenant";

/// Shows the events of an online restore on stderr, until the result is dropped.
pub(crate) fn progress() -> daymark_admin::Progress<Event> {
    let bar = OnceLock::new();
    daymark_admin::Progress::new(move |event| match event {
        Event::Sent { bytes, total_bytes } => bar.get_or_init(|| Progress::begin("restoring", total_bytes)).add(bytes),
        Event::Raised { name, revision } => errln!(
            "the name {name} or one of its client names has used later revisions, so the tenant continues at \
             {revision}; its history is compacted, and running clients list again"
        ),
        Event::UsersKept { name } => errln!(
            "warning: {name} keeps its current users and roles, because the saved ones could give its clients more \
             access; to get those, restore into a new tenant"
        ),
        Event::ClientNamesWithheld { name, client_names } => errln!(
            "warning: {name} does not get the client names that were added after this backup, because the restored \
             users could give them more access; check the users, and run `daymark tenant update {name} --fleet \
             --client-name {}`",
            client_names.join(" --client-name ")
        ),
        Event::ClientNamesUnchecked { name, client_names } => errln!(
            "warning: {name} keeps its current client names, and the snapshot's users decide what these may do: {}",
            client_names.join(", ")
        ),
        _ => {}
    })
}

/// Runs [`tenants::fill`], and shows its progress.
pub(crate) async fn fill(
    root: &Client,
    destination: &Destination,
    file: Arc<EtcdFile>,
    numbering: Numbering,
) -> daymark_admin::Result<(Tenant, i64)> {
    tenants::fill(root, destination, file, numbering, &progress()).await
}

/// What the operator can do about a refusal of the Tenants service.
fn remedy(error: &ClientError) -> Option<&'static str> {
    if error.refusal() == Some(Refusal::Unimplemented) {
        return Some("this server has no tenants: it is etcd");
    }
    if daymark_client::tenant::is_unsupported(error) {
        return Some("to move all of it into a tenant, give --from-cluster");
    }
    Some(match server_error(error)? {
        ServerError::TenantProtected => "`daymark tenant update NAME --protected=false` does",
        ServerError::TenantsUnprotected => "run `daymark auth enable` first, or accept that with --allow-unprotected",
        ServerError::TenantExists => "choose another name, or see it with `daymark tenant show NAME`",
        ServerError::ClientNameIsUser => "issue a certificate with another common name, or delete that user",
        _ => return None,
    })
}

/// Adds the remedy to the error of a call of the Tenants service. Other errors stay as they are.
pub(crate) fn explain(flags: &ClientFlags, error: anyhow::Error) -> anyhow::Error {
    if error.downcast_ref().map(daymark_admin::Error::kind) == Some(daymark_admin::ErrorKind::DataExists) {
        return anyhow!("{error:#}; choose another name, or give --replace to delete its data");
    }
    let of_operation = error.downcast_ref().and_then(daymark_admin::Error::client_error);
    let Some(cause) = error.downcast_ref::<ClientError>().or(of_operation) else { return error };
    let is_silent = matches!(cause, ClientError::Unreachable(_) | ClientError::TimedOut(_));
    let explained = flags.explain(cause.clone(), NEEDS_CLUSTER_ROOT);
    match remedy(cause) {
        Some(remedy) => anyhow!("{error:#}; {remedy}"),
        None if explained.downcast_ref::<Advice>().is_some_and(|advice| error.downcast_ref() != Some(advice)) => {
            anyhow!("{error:#}; {explained}")
        }
        None if is_silent => anyhow!("{error:#}; check the endpoints, and see `daymark status`"),
        None => error,
    }
}
