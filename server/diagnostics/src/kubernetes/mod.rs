//! Reads the values that Kubernetes' API server stores, for the console and the commands. [`decode`] recognises a value
//! by its first bytes, and returns the fields as `kubectl` shows them. [`differences`] compares two objects by field.
//!
//! | a value begins with | it is | read by |
//! |---|---|---|
//! | `k8s\0` | an object of a built-in kind, in protobuf | `protobuf`, with the field names of `schema` |
//! | `{` | a custom resource or its definition, in JSON | `serde_json` |
//! | `\xd9\xd9\xf7` | a custom resource, in CBOR | `cbor` |
//! | `k8s:enc:` | encrypted at rest | nobody: only the API server has the key |
//!
//! Any client can write such bytes, so `budget` bounds the depth and the memory of a decoded value.

mod budget;
mod cbor;
mod diff;
mod protobuf;
mod schema;
#[cfg(test)]
mod tests;
mod yaml;

use std::fmt;

pub use daymark_core::object_view::View;
use daymark_core::text;
use serde_json::{Map, Value};

use budget::Budget;
pub use diff::{Change, Differences, differences};

/// Stands for a value that [`View::shows_secrets`] would show.
pub const HIDDEN: &str = "(hidden)";

/// The annotations of a Secret that are shown. They name its owner or issuer. Any other may hold the secret: kubectl
/// and Rancher copy the manifest into one, and OpenShift a token.
const HARMLESS_ANNOTATIONS: [&str; 9] = [
    "argocd.argoproj.io/tracking-id",
    "cert-manager.io/certificate-name",
    "cert-manager.io/issuer-group",
    "cert-manager.io/issuer-kind",
    "cert-manager.io/issuer-name",
    "kubernetes.io/service-account.name",
    "kubernetes.io/service-account.uid",
    "meta.helm.sh/release-name",
    "meta.helm.sh/release-namespace",
];

/// A value that Kubernetes has stored. Its `Display` form is one line that is safe for a terminal.
pub enum Stored {
    Object(Object),
    Encrypted(Encrypted),
}

/// A value that the API server has encrypted at rest.
#[derive(Debug, PartialEq)]
pub struct Encrypted {
    /// Such as `aescbc` or `kms`.
    pub provider: String,
    /// The name of the key, or of the KMS plugin, in the API server's configuration.
    pub key_name: String,
}

/// A Kubernetes object. Its fields are only available through a [`View`], so nobody shows a Secret by accident.
pub struct Object {
    fields: Value,
    /// `protobuf`, `JSON` or `CBOR`.
    pub encoding: &'static str,
    /// Why some fields are missing, as a sentence.
    pub damage: Option<&'static str>,
}

/// Decodes a value. Returns `None` if it is not one of Kubernetes.
pub fn decode(value: &[u8]) -> Option<Stored> {
    let object = if let Some(envelope) = value.strip_prefix(b"k8s\0") {
        protobuf::object(envelope)?
    } else if let Some(rest) = value.strip_prefix(b"k8s:enc:") {
        return Encrypted::read(rest).map(Stored::Encrypted);
    } else if let Some(item) = value.strip_prefix(b"\xd9\xd9\xf7") {
        Object { fields: cbor::read(item).ok()?, encoding: "CBOR", damage: None }
    } else if value.trim_ascii_start().starts_with(b"{") {
        Object { fields: Budget::default().json(value).ok()?, encoding: "JSON", damage: None }
    } else {
        return None;
    };
    (!object.kind().is_empty() && !object.api_version().is_empty()).then_some(Stored::Object(object))
}

impl Encrypted {
    /// Reads `PROVIDER:VERSION:KEY:`.
    fn read(bytes: &[u8]) -> Option<Self> {
        let parts: Vec<_> = bytes[..bytes.len().min(1024)].splitn(4, |byte| *byte == b':').collect();
        let [provider, _version, key_name, _data] = parts[..] else { return None };
        let text = |bytes| str::from_utf8(bytes).ok().map(str::to_owned);
        Some(Self { provider: text(provider)?, key_name: text(key_name)? })
    }
}

impl Object {
    /// Such as `apps/v1`.
    pub fn api_version(&self) -> &str {
        self.fields["apiVersion"].as_str().unwrap_or_default()
    }

    /// Such as `Deployment`.
    pub fn kind(&self) -> &str {
        self.fields["kind"].as_str().unwrap_or_default()
    }

    /// Empty if the object has no name.
    pub fn name(&self) -> &str {
        self.fields["metadata"]["name"].as_str().unwrap_or_default()
    }

    /// Empty if the object belongs to the whole cluster.
    pub fn namespace(&self) -> &str {
        self.fields["metadata"]["namespace"].as_str().unwrap_or_default()
    }

    /// Whether [`View::shows_secrets`] matters for this object.
    pub fn is_secret(&self) -> bool {
        (self.api_version(), self.kind()) == ("v1", "Secret")
    }

    /// Whether [`View::shows_managed_fields`] matters for this object.
    pub fn has_managed_fields(&self) -> bool {
        !self.fields["metadata"]["managedFields"].is_null()
    }

    /// The fields as in `kubectl get -o json`. A field that this version does not know is named by its number, as in
    /// `#12`. The API server does not store `metadata.resourceVersion`: that is the key's mod revision.
    pub fn fields(&self, view: View) -> Value {
        let mut fields = self.fields.clone();
        if !view.shows_managed_fields
            && let Some(Value::Object(metadata)) = fields.get_mut("metadata")
        {
            metadata.remove("managedFields");
        }
        if !view.shows_secrets
            && self.is_secret()
            && let Value::Object(fields) = &mut fields
        {
            hide_secret(fields);
        }
        fields
    }

    /// The fields as in `kubectl get -o yaml`. Characters that a terminal would obey are escaped.
    pub fn yaml(&self, view: View) -> String {
        yaml::document(&self.fields(view))
    }
}

/// Hides all of a Secret that is not known to be harmless. The names of its entries stay.
fn hide_secret(fields: &mut Map<String, Value>) {
    for (name, value) in fields {
        match (name.as_str(), value) {
            ("apiVersion" | "kind" | "type" | "immutable", _) => {}
            ("metadata", Value::Object(metadata)) => {
                for (name, value) in metadata {
                    match name.as_str() {
                        "annotations" => hide(value, &HARMLESS_ANNOTATIONS),
                        // A damaged annotation is named by its number, like a field that is not known.
                        _ if name.starts_with('#') => hide(value, &[]),
                        _ => {}
                    }
                }
            }
            (_, value) => hide(value, &[]),
        }
    }
}

/// Hides a value. Of a map, the names stay, and the texts of the `harmless` entries.
fn hide(value: &mut Value, harmless: &[&str]) {
    let Value::Object(entries) = value else {
        *value = HIDDEN.into();
        return;
    };
    for (name, value) in entries {
        if !(value.is_string() && harmless.contains(&name.as_str())) {
            *value = HIDDEN.into();
        }
    }
}

/// Writes `Pod shop/web`.
impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [kind, namespace, name] = [self.kind(), self.namespace(), self.name()].map(|it| text::name(cut(it)));
        match (namespace.as_str(), name.as_str()) {
            (_, "") => write!(f, "{kind}"),
            ("", _) => write!(f, "{kind} {name}"),
            _ => write!(f, "{kind} {namespace}/{name}"),
        }
    }
}

impl fmt::Display for Stored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Object(object) => object.fmt(f),
            Self::Encrypted(Encrypted { provider, key_name }) => {
                write!(f, "Encrypted at rest by {} with the key {}", text::name(provider), text::name(key_name))
            }
        }
    }
}

/// Cuts a name that is longer than any that Kubernetes accepts. The longest is that of an annotation.
fn cut(name: &str) -> &str {
    &name[..name.floor_char_boundary(317)]
}
