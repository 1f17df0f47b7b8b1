//! Connects `daymark history` and `daymark undo` to their library, and words its events and remedies with their flags.

use anyhow::anyhow;
use daymark_admin::{Error, Progress, Remedy};
use daymark_core::text;
use daymark_diagnostics::health::finding::count;
use daymark_proxy::directory::Directory;
use daymark_undo::{Encoding, Event, Source, Store};

use super::arguments::RangeArgs;
use super::session::Session;

pub const STOP: &str = "Stop kube-controller-manager on all control plane nodes first, and start it again afterwards. \
                        Its garbage collector remembers deleted owners, and may otherwise delete restored objects, \
                        including PersistentVolumeClaims";

/// The stores of the command's tenant.
pub async fn stores(session: &Session, keys: &RangeArgs) -> anyhow::Result<Vec<Store>> {
    let flags = session.flags();
    let mut source = Source::new(session.access().clone(), session.timeout);
    source.cell = flags.cell().map(str::to_owned);
    source.progress = Progress::new(show);
    if flags.is_fleet() && source.cell.is_none() {
        source.directory = Some(Directory { client: flags.for_directory().client()? });
    }
    Ok(Store::all(&source, &keys.wire()).await?)
}

/// Adds the remedy to an error of the library. The session explains a failed call.
pub fn explain(error: anyhow::Error) -> anyhow::Error {
    let Some(own) = error.downcast_ref::<Error>() else { return error };
    own.client_error().map_or_else(|| anyhow!(with_remedy(own)), |cause| cause.clone().into())
}

pub fn with_remedy(error: &Error) -> String {
    let remedy = match error.remedy() {
        Some(Remedy::ReadBackup) => "give --from with a backup or a snapshot",
        Some(Remedy::TrustBackup) => "if you are sure that it is the right one, give --trust-backup",
        Some(Remedy::ChooseSeries) => "several series have that revision, so choose one with --series",
        Some(Remedy::NameTenant) => "a client of a tenant has to give --tenant",
        Some(Remedy::RestoreCopy) => {
            "`daymark backup restore --time` restores an earlier state into a separate cluster or tenant"
        }
        Some(Remedy::NameRevisions) => "name revisions, or give --from with a backup that covers that time",
        Some(Remedy::NamePartRevisions) => match error.tenant() {
            Some(part) => &format!("give --since, or --revision PART=REVISIONS for each, or use --tenant {part} alone"),
            None => "`daymark history` shows the revisions for --revision PART=REVISIONS",
        },
        Some(Remedy::UndoSince(first)) => {
            &format!("--since-revision {first} returns the range to the last state that was saved before")
        }
        Some(Remedy::RaiseQuota) => {
            let setting = match error.tenant() {
                Some(name) => &format!("`daymark tenant update {name} --quota-bytes BYTES`"),
                None => "--quota-backend-bytes, or the quota of the tenant",
            };
            &format!("raise it with {setting}. Do not compact without a backup: that drops the earlier values")
        }
        Some(Remedy::StopControllers) => {
            return format!("{error}. {STOP}. To take that risk, give --ignore-controllers");
        }
        _ => return error.to_string(),
    };
    format!("{error}; {remedy}")
}

fn show(event: Event) {
    let warning = match event {
        Event::AwaitingControllers => return errln!("Checking that kube-controller-manager has stopped."),
        Event::Observing(time) => return errln!("Checking for {} seconds that the objects stay.", time.as_secs()),
        Event::AlsoDeleted(at) => {
            return errln!("Note: the Namespace was also deleted earlier. --revision {at} selects that deletion.");
        }
        Event::OnlyDeletion(why) => with_remedy(&why) + ". Only a deletion of the whole Namespace can be undone",
        Event::InexactTime => "a backup knows times only to a few seconds. Check the keys, or give --revision".into(),
        Event::UncertainBeginning(key) => {
            format!("{} is encrypted, so it is uncertain where its deletion began", text::name(key))
        }
        Event::Gap { revisions, is_undone } => {
            let (first, last) = revisions.into_inner();
            let effect = if is_undone { "Keys return to their state before that gap, and a" } else { "A" };
            format!(
                "the revisions {first} to {last} are compacted, and in no backup. {effect} key that was both created \
                 and deleted in them goes unnoticed"
            )
        }
        Event::UpdatesKept { objects, example } => format!(
            "selected changes from before the deletion are kept in {}, such as {}. To take them back too, undo their \
             revisions afterwards, with --force",
            count(objects as u64, "object"),
            text::name(example)
        ),
        Event::LateBackup(part) => {
            format!("the backup of {part} may have begun after the deletion, so check its objects")
        }
        Event::EarlierUnknown(why) => {
            format!("objects that were deleted in the minutes before may go unnoticed: {}", with_remedy(&why))
        }
        Event::Retired { resource, encoding } => {
            let encoding = match encoding {
                Encoding::Encrypted { provider, key_name } => format!("with the {provider} key {key_name}"),
                Encoding::Plain { api_version } => format!("as unencrypted {api_version}"),
            };
            format!(
                "objects in {} are no longer stored {encoding}. A single unreadable object breaks all lists of its \
                 resource. Make sure that the API server has that key or version, and give --allow-unreadable",
                text::name(resource)
            )
        }
        Event::EncodingUnknown(resource) => {
            format!("{} cannot be read, so retired encryption keys and versions go unnoticed", text::name(resource))
        }
        Event::NoRoom(error) => with_remedy(&error),
        Event::ContainerMissing { key, container } => format!(
            "{} needs {}, which is missing or being deleted. Undo that first",
            text::name(key),
            text::name(container)
        ),
        Event::OwnerMissing { key, owner } => format!(
            "the owner of {}, {owner}, was not found. Restore it before kube-controller-manager runs, or the garbage \
             collector deletes what it owns again",
            text::name(key)
        ),
        Event::ControllersUnknown => {
            "the Lease of kube-controller-manager is missing or unreadable, so it may still be running".into()
        }
    };
    errln!("Warning: {warning}.");
}
