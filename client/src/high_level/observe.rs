//! What a write can be made to depend on. [`Write::if_unchanged`](crate::Write::if_unchanged) takes an [`Observed`]
//! result of a read, and finds there which key to check. [`Observation`] is the result that names its key even if that
//! key does not exist.

use std::sync::Arc;

use bytes::Bytes;

use super::entry::{Entry, Key};

/// The result of an earlier read, as [`Write::if_unchanged`](crate::Write::if_unchanged) accepts it: an
/// [`Observation`], an [`Entry`], or an `Option` or `Arc` of one. See [`Write`](crate::Write) for an example.
pub trait Observed {
    /// The key and its `mod_revision`, or `None` if the key did not exist.
    ///
    /// An [`Observation`] of a missing key returns that key and 0.
    fn observed(&self) -> Option<(&Key, i64)>;

    /// The prefix of the namespace in which the key was read. `None` stands for the namespace of the write.
    #[doc(hidden)]
    fn observed_prefix(&self) -> Option<&[u8]> {
        None
    }

    /// Whether the key had a lease.
    #[doc(hidden)]
    fn observed_a_lease(&self) -> bool {
        false
    }

    /// Whether this type cannot name a key that does not exist.
    #[doc(hidden)]
    fn forgets_missing_key(&self) -> bool {
        false
    }
}

/// A key and its entry, if it had one. A write that is [guarded](crate::Write::if_unchanged) by an observation checks
/// this key, so it also notices that a missing key was created. [`Get::observe`](crate::Get::observe) and
/// [`Store::observe`](crate::Store::observe) return one.
///
/// ```no_run
/// # async fn example(client: daymark_client::Client) -> Result<(), daymark_client::Error> {
/// let freeze = client.get("freeze").observe().await?;
/// if freeze.entry.is_none() {
///     client.put("deploy", "v2").if_unchanged(&freeze).await?;
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Observation<E = Entry> {
    /// The key that was read.
    pub key: Key,
    /// Its entry, or `None` if it did not exist.
    pub entry: Option<E>,
    /// The prefix of the namespace in which the key was read.
    prefix: Bytes,
    /// 0 for a missing key. This and `has_lease` are copies, so that the caller may take `entry` away.
    mod_revision: i64,
    has_lease: bool,
}

impl<E: Observed> Observation<E> {
    pub(crate) fn new(prefix: Bytes, key: Key, entry: Option<E>) -> Self {
        let mod_revision = entry.observed().map_or(0, |(_, mod_revision)| mod_revision);
        Self { key, prefix, mod_revision, has_lease: entry.observed_a_lease(), entry }
    }
}

impl<E> Observed for Observation<E> {
    fn observed(&self) -> Option<(&Key, i64)> {
        Some((&self.key, self.mod_revision))
    }

    fn observed_prefix(&self) -> Option<&[u8]> {
        Some(&self.prefix)
    }

    fn observed_a_lease(&self) -> bool {
        self.has_lease
    }
}

impl<T> Observed for Entry<T> {
    fn observed(&self) -> Option<(&Key, i64)> {
        Some((&self.key, self.mod_revision))
    }

    fn observed_prefix(&self) -> Option<&[u8]> {
        Some(self.origin.prefix())
    }

    fn observed_a_lease(&self) -> bool {
        self.lease.is_some()
    }
}

impl<O: Observed> Observed for Arc<O> {
    fn observed(&self) -> Option<(&Key, i64)> {
        O::observed(self)
    }

    fn observed_prefix(&self) -> Option<&[u8]> {
        O::observed_prefix(self)
    }

    fn observed_a_lease(&self) -> bool {
        O::observed_a_lease(self)
    }

    fn forgets_missing_key(&self) -> bool {
        O::forgets_missing_key(self)
    }
}

impl<O: Observed> Observed for Option<O> {
    fn observed(&self) -> Option<(&Key, i64)> {
        self.as_ref()?.observed()
    }

    fn observed_prefix(&self) -> Option<&[u8]> {
        self.as_ref()?.observed_prefix()
    }

    fn observed_a_lease(&self) -> bool {
        self.as_ref().is_some_and(O::observed_a_lease)
    }

    fn forgets_missing_key(&self) -> bool {
        true
    }
}
