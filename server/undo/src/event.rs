//! [`Event`], what an undo reports while it runs.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use daymark_admin::Error;

use crate::objects::Encoding;

/// A warning, or the beginning of a wait. It is exhaustive, so that a command cannot leave out a new warning.
#[derive(Clone, Debug)]
pub enum Event {
    /// The chosen time is unknown, so only the last deletion of the Namespace is undone.
    OnlyDeletion(Error),
    /// A time comes from a backup, and may be off by a few seconds.
    InexactTime,
    /// This container is encrypted, so the beginning of its deletion is a guess.
    UncertainBeginning(Bytes),
    /// Only the net effect of these revisions is known.
    Gap { revisions: RangeInclusive<i64>, is_undone: bool },
    /// So many objects keep chosen changes that precede the deletion of their container.
    UpdatesKept { objects: usize, example: Bytes },
    /// Another deletion of the Namespace ended in this revision.
    AlsoDeleted(i64),
    /// The backup of this part may have begun after the deletion.
    LateBackup(String),
    /// Not all of the history just before a deletion could be searched for other deleted objects.
    EarlierUnknown(Error),
    /// The objects below `resource` no longer use this encoding.
    Retired { resource: Bytes, encoding: Encoding },
    /// The current objects below this prefix cannot be read, so their encoding is unknown.
    EncodingUnknown(Bytes),
    /// In a dry run: the undo would exceed the quota.
    NoRoom(Error),
    /// The Namespace or the definition of `key` will be missing.
    ContainerMissing { key: Bytes, container: Bytes },
    /// An owner of `key` will be missing.
    OwnerMissing { key: Bytes, owner: String },
    /// The undo waits until kube-controller-manager no longer renews its Lease.
    AwaitingControllers,
    /// That Lease is missing or unreadable.
    ControllersUnknown,
    /// The undo waits this long to see whether the restored objects stay.
    Observing(Duration),
}
