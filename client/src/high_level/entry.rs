//! [`Key`] and [`Entry`], the types in which the high-level API (`Namespace`) returns keys and values. An entry is
//! etcd's `KeyValue` with the namespace's prefix removed from the key, and optionally with a decoded value. This file
//! also has the JSON encoding of values.

use std::{borrow::Borrow, fmt, ops::Deref, sync::Arc};

use bytes::Bytes;
use daymark_api::mvccpb::KeyValue;
use serde_core::{Serialize, de::DeserializeOwned};

use super::failure::Error;

/// A key, without the prefix of its namespace. It holds any bytes, is shown as text, and is cheap to clone.
///
/// ```
/// let key = daymark_client::Key::new("apps/web");
/// assert_eq!(key, "apps/web");
/// assert_eq!(key.name(), "web");
/// assert_eq!(format!("status/{key}"), "status/apps/web");
/// ```
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(Bytes);

impl Key {
    /// Creates a key from a copy of any text or bytes.
    pub fn new(key: impl AsRef<[u8]>) -> Self {
        Self(Bytes::copy_from_slice(key.as_ref()))
    }

    /// The part after the last slash, as text. Bytes that are not UTF-8 are replaced.
    pub fn name(&self) -> String {
        String::from_utf8_lossy(self.rsplit(|byte| *byte == b'/').next().unwrap_or_default()).into_owned()
    }
}

impl Deref for Key {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl AsRef<[u8]> for Key {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl PartialEq<&str> for Key {
    fn eq(&self, other: &&str) -> bool {
        self.0 == other.as_bytes()
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        String::from_utf8_lossy(self).fmt(f)
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.escape_ascii())
    }
}

/// A key with its value and its revisions.
///
/// ```no_run
/// # async fn example(client: daymark_client::Client) -> Result<(), daymark_client::Error> {
/// if let Some(entry) = client.get("replicas").json::<u32>().await? {
///     println!("{} is {} since revision {}", entry.key, entry.value, entry.mod_revision);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry<T = Bytes> {
    /// The key.
    pub key: Key,
    /// The value.
    pub value: T,
    /// The revision that created the key.
    pub create_revision: i64,
    /// The revision of the key's last change.
    pub mod_revision: i64,
    /// The number of changes of the key; 1 after its creation.
    pub version: i64,
    /// The id of the lease that the key is attached to, if any.
    pub lease: Option<i64>,
    pub(crate) origin: Origin,
}

/// The prefix of the namespace in which an entry was read. A write in another namespace needs it to find the key. It
/// takes no part in comparing entries.
///
/// It is one pointer, because an [`Error`] may hold an entry, and clippy warns the callers of an error of 128 bytes.
#[derive(Clone, Debug, Default, Eq)]
pub(crate) struct Origin(Option<Arc<Bytes>>);

impl Origin {
    pub(crate) fn prefix(&self) -> &[u8] {
        self.0.as_deref().map_or(&[], |prefix| prefix)
    }
}

impl PartialEq for Origin {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Entry {
    /// Converts a pair from a response, and removes the namespace's `prefix` from its key. Key and value are copied,
    /// because a slice would keep the whole response in memory.
    pub(crate) fn from_wire(pair: &KeyValue, prefix: &Bytes) -> Self {
        Self {
            key: Key::new(pair.key.get(prefix.len()..).unwrap_or_default()),
            value: Bytes::copy_from_slice(&pair.value),
            create_revision: pair.create_revision,
            mod_revision: pair.mod_revision,
            version: pair.version,
            lease: (pair.lease != 0).then_some(pair.lease),
            origin: Origin((!prefix.is_empty()).then(|| Arc::new(prefix.clone()))),
        }
    }

    /// The pair as the server stores it.
    pub(crate) fn to_wire(&self) -> KeyValue {
        let Self { key, value, create_revision, mod_revision, version, lease, origin } = self.clone();
        let key = [origin.prefix(), &key].concat().into();
        KeyValue { key, value, create_revision, mod_revision, version, lease: lease.unwrap_or(0) }
    }

    /// Decodes the value as JSON.
    ///
    /// ```no_run
    /// # use daymark_client::{Entry, Error};
    /// # async fn example(entry: Entry) -> Result<(), Error> {
    /// let replicas: u32 = entry.json()?.value;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::InvalidValue`].
    pub fn json<T: DeserializeOwned>(self) -> Result<Entry<T>, Error> {
        self.decode(from_json)
    }

    /// Decodes the value with `decoder`. Fails with [`Error::InvalidValue`].
    pub(crate) fn decode<T>(self, decoder: Decoder<T>) -> Result<Entry<T>, Error> {
        let Self { key, value, create_revision, mod_revision, version, lease, origin } = self;
        match decoder(value) {
            Ok(value) => Ok(Entry { key, value, create_revision, mod_revision, version, lease, origin }),
            Err(reason) => Err(Error::InvalidValue { key, reason }),
        }
    }
}

/// Decodes a value, or says why it is invalid.
pub(crate) type Decoder<T> = fn(Bytes) -> Result<T, String>;

pub(crate) fn from_json<T: DeserializeOwned>(value: Bytes) -> Result<T, String> {
    serde_json::from_slice(&value).map_err(|error| error.to_string())
}

/// Encodes a value as JSON. `key` is only for the error.
pub(crate) fn to_json(key: &[u8], value: &(impl Serialize + ?Sized)) -> Result<Vec<u8>, Error> {
    serde_json::to_vec(value).map_err(|error| Error::InvalidValue { key: Key::new(key), reason: error.to_string() })
}
