//! What an undo has to know about the keys and values of Kubernetes.
//!
//! A key is `ROOT/[GROUP/]RESOURCE/[NAMESPACE/]NAME`, where `ROOT` is the API server's `--etcd-prefix`. Names have no
//! slash, and a group is in a key only if it has a dot.

use bytes::Bytes;
use daymark_diagnostics::kubernetes::{self, Object, Stored, View};
use prost::Message;

const DEFINITIONS: &str = "/apiextensions.k8s.io/customresourcedefinitions";

/// What a change leaves of a key.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Phase {
    Active,
    /// It has a `deletionTimestamp`.
    Terminating,
    /// It may have one: only the API server can read it.
    Encrypted,
    Deleted,
}

/// The path to `metadata.deletionTimestamp` in Kubernetes' protobuf. This is read for each change in a history, which
/// would take too long with the whole schema.
#[derive(Message)]
struct Envelope {
    #[prost(message, required, tag = "2")]
    object: AnyObject,
}

#[derive(Message)]
struct AnyObject {
    #[prost(message, required, tag = "1")]
    metadata: Metadata,
}

#[derive(Message)]
struct Metadata {
    #[prost(bytes = "vec", tag = "9")]
    deletion_timestamp: Vec<u8>,
}

impl Phase {
    /// The phase of a key with this value.
    pub fn of(value: &[u8]) -> Self {
        const FIELD: &str = "deletionTimestamp";
        let is_terminating = match value.strip_prefix(b"k8s\0") {
            Some(rest) => Envelope::decode(rest).is_ok_and(|it| !it.object.metadata.deletion_timestamp.is_empty()),
            None if value.starts_with(b"k8s:enc:") => return Self::Encrypted,
            None if str::from_utf8(value).is_ok_and(|text| !text.contains(FIELD)) => false,
            None => decode(value).is_some_and(|it| !it.fields(View::default())["metadata"][FIELD].is_null()),
        };
        if is_terminating { Self::Terminating } else { Self::Active }
    }
}

/// What an API server has to know in order to read a value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Encoding {
    /// Encryption hides the API version.
    Encrypted {
        provider: String,
        key_name: String,
    },
    Plain {
        api_version: String,
    },
}

impl Encoding {
    pub(crate) fn of(value: &[u8]) -> Option<Self> {
        Some(match kubernetes::decode(value)? {
            Stored::Encrypted(it) => Self::Encrypted { provider: it.provider, key_name: it.key_name },
            Stored::Object(it) => Self::Plain { api_version: it.api_version().to_owned() },
        })
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        matches!(self, Self::Encrypted { .. })
    }
}

/// Whether a CustomResourceDefinition has `api_version`, served or not. `None` if its versions cannot be read.
pub fn defines(definition: &[u8], api_version: &str) -> Option<bool> {
    let (_, version) = api_version.split_once('/')?;
    let fields = decode(definition)?.fields(View::default());
    Some(fields["spec"]["versions"].as_array()?.iter().any(|it| it["name"] == version))
}

/// The objects of one kind.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Resource {
    pub root: Bytes,
    /// The prefix of their keys.
    pub prefix: Bytes,
    /// The key of their definition, if they may be custom resources.
    pub definition: Option<Bytes>,
}

impl Resource {
    /// The resource of the object at `key`, whose API server has the prefix `root`.
    pub fn at(root: &[u8], key: &[u8]) -> Option<Self> {
        let root = str::from_utf8(root).ok()?;
        let (folder, definition) = match Vec::from_iter(str::from_utf8(key).ok()?.strip_prefix(root)?.split('/'))[..] {
            ["", group, resource, _, ..] if is_group(group) => {
                let definition =
                    Container::Definition { root: root.into(), group: group.into(), resource: resource.into() };
                (format!("{group}/{resource}"), Some(definition.key()))
            }
            ["", resource, _, ..] => (resource.to_owned(), None),
            _ => return None,
        };
        Some(Self { root: root.to_owned().into(), prefix: format!("{root}/{folder}/").into(), definition })
    }
}

/// Whether an API server has written `value`.
pub fn is_object(value: &[u8]) -> bool {
    value.starts_with(b"k8s\0") || kubernetes::decode(value).is_some()
}

/// Whether `key` has the form of an object of this built-in resource in a Namespace.
pub fn is_of_resource(key: &[u8], resource: &str) -> bool {
    key.rsplit(|byte| *byte == b'/').nth(2) == Some(resource.as_bytes())
}

/// The prefixes that the API server of the object at `key` may have. Two to four parts follow the real one.
pub fn possible_roots(key: &[u8]) -> impl Iterator<Item = &[u8]> {
    (0..key.len()).rev().filter(|at| key[*at] == b'/').skip(1).take(3).map(|at| &key[..at])
}

fn decode(value: &[u8]) -> Option<Object> {
    if let Stored::Object(object) = kubernetes::decode(value)? { Some(object) } else { None }
}

fn is_group(part: &str) -> bool {
    part.contains('.') || part == "services"
}

/// An object whose deletion deletes all objects in it.
#[derive(Clone, Debug, PartialEq)]
pub enum Container {
    Namespace {
        root: String,
        name: String,
    },
    /// A CustomResourceDefinition.
    Definition {
        root: String,
        group: String,
        resource: String,
    },
}

impl Container {
    /// The Namespace `name` of the API server with this prefix.
    pub fn namespace(prefix: &str, name: &str) -> Self {
        Self::Namespace { root: prefix.strip_suffix('/').unwrap_or(prefix).into(), name: name.into() }
    }

    /// The container that is stored at `key`.
    pub fn at(key: &[u8]) -> Option<Self> {
        let (folder, name) = str::from_utf8(key).ok()?.rsplit_once('/')?;
        if let Some(root) = folder.strip_suffix("/namespaces") {
            return Some(Self::namespace(root, name));
        }
        let root = folder.strip_suffix(DEFINITIONS)?.into();
        name.split_once('.').map(|(resource, group)| Self::Definition {
            root,
            group: group.into(),
            resource: resource.into(),
        })
    }

    /// Where it is stored.
    pub fn key(&self) -> Bytes {
        Bytes::from(match self {
            Self::Namespace { root, name } => format!("{root}/namespaces/{name}"),
            Self::Definition { root, group, resource } => format!("{root}{DEFINITIONS}/{resource}.{group}"),
        })
    }

    /// The key of a Namespace's default ServiceAccount.
    pub fn default_account(&self) -> Option<Bytes> {
        let Self::Namespace { root, name } = self else { return None };
        Some(format!("{root}/serviceaccounts/{name}/default").into())
    }

    /// Whether `key` is the container itself, or an object in it.
    pub fn has(&self, key: &[u8]) -> bool {
        let (Self::Namespace { root, .. } | Self::Definition { root, .. }) = self;
        let Some(rest) = key.strip_prefix(root.as_bytes()) else { return false };
        let rest = String::from_utf8_lossy(rest);
        match (self, &rest.split('/').collect::<Vec<_>>()[..]) {
            (Self::Namespace { name, .. }, ["", "namespaces", own]) => own == name,
            (Self::Namespace { name, .. }, ["", resource, own, _]) => own == name && !is_group(resource),
            (Self::Namespace { name, .. }, ["", group, _, own, _]) => own == name && is_group(group),
            (Self::Definition { group, resource, .. }, ["", first, second, _, ..]) => {
                (first == group && second == resource) || self.key() == key
            }
            _ => false,
        }
    }
}

/// The other objects that an object cannot stay without.
pub struct Relations {
    pub uid: String,
    pub containers: Vec<Container>,
    pub owners: Vec<Owner>,
}

pub struct Owner {
    pub uid: String,
    /// As in `StatefulSet db`.
    pub title: String,
    /// Where it may be stored. A reference names a kind, from which the resource has to be guessed.
    pub keys: Vec<Bytes>,
}

impl Relations {
    /// `None` unless `value` is a readable object that belongs at `key`.
    pub fn of(key: &[u8], value: &[u8]) -> Option<Self> {
        let object = decode(value)?;
        let namespace = Some(object.namespace()).filter(|name| !name.is_empty());
        let scope = namespace.map(|name| format!("/{name}")).unwrap_or_default();
        let folder = str::from_utf8(key).ok()?.strip_suffix(&format!("{scope}/{}", object.name()))?;
        let (mut root, resource) = folder.rsplit_once('/')?;
        let group = group_of(object.api_version());
        let mut containers = Vec::new();
        if let Some(outer) = root.strip_suffix(&format!("/{group}")).filter(|_| is_group(group)) {
            root = outer;
            if !matches!(group, "apiextensions.k8s.io" | "apiregistration.k8s.io") {
                containers.push(Container::Definition {
                    root: root.into(),
                    group: group.into(),
                    resource: resource.into(),
                });
            }
        }
        let root = root.strip_suffix("/services").unwrap_or(root);
        containers.extend(namespace.map(|name| Container::namespace(root, name)));
        let metadata = &object.fields(View::default())["metadata"];
        let owner = |reference: &serde_json::Value| {
            let [uid, kind, name, version] =
                ["uid", "kind", "name", "apiVersion"].map(|field| reference[field].as_str().unwrap_or_default());
            let resource = resource_of(kind);
            let folders = [format!("{root}/{resource}"), format!("{root}/{}/{resource}", group_of(version))];
            let keys =
                folders.iter().flat_map(|folder| [format!("{folder}{scope}/{name}"), format!("{folder}/{name}")]);
            Owner { uid: uid.into(), title: format!("{kind} {name}"), keys: keys.map(Bytes::from).collect() }
        };
        let owners = metadata["ownerReferences"].as_array().into_iter().flatten().map(owner).collect();
        Some(Self { uid: metadata["uid"].as_str().unwrap_or_default().into(), containers, owners })
    }
}

fn group_of(api_version: &str) -> &str {
    api_version.split_once('/').map_or("", |(group, _)| group)
}

/// The usual name of a kind in keys.
fn resource_of(kind: &str) -> String {
    let kind = kind.to_ascii_lowercase();
    match kind.as_str() {
        "node" => "minions".into(),
        "service" => "services/specs".into(),
        "endpoints" => "services/endpoints".into(),
        "ingress" => kind,
        "replicationcontroller" => "controllers".into(),
        _ if ["s", "x", "ch", "sh"].iter().any(|end| kind.ends_with(end)) => kind + "es",
        _ => match kind.strip_suffix('y').filter(|stem| !stem.ends_with(['a', 'e', 'o'])) {
            Some(stem) => format!("{stem}ies"),
            None => kind + "s",
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_has_its_objects_and_no_others() {
        for root in ["/registry", "/registry/"] {
            let has = |key: &str| Container::namespace(root, "shop").has(format!("/registry{key}").as_bytes());
            for key in ["/namespaces/shop", "/secrets/shop/a", "/services/specs/shop/a", "/example.org/carts/shop/a"] {
                assert!(has(key), "{key}");
            }
            for key in
                ["/namespaces/shop2", "/secrets/other/shop", "/example.org/shop/a", "/minions/shop", "2/pods/shop/a"]
            {
                assert!(!has(key), "{key}");
            }
        }
    }

    #[test]
    fn only_the_metadata_makes_an_object_terminating() {
        assert_eq!(Phase::of(b"k8s\0\x12\x06\x0a\x04\x4a\x02\x08\x01"), Phase::Terminating);
        assert_eq!(Phase::of(b"k8s\0\x12\x06\x0a\x04\x42\x02\x08\x01"), Phase::Active);
        let json = |part| format!(r#"{{"apiVersion":"v1","kind":"A","{part}":{{"deletionTimestamp":"now"}}}}"#);
        assert_eq!(Phase::of(json("metadata").as_bytes()), Phase::Terminating);
        assert_eq!(Phase::of(json("spec").as_bytes()), Phase::Active);
    }
}
