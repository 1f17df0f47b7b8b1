//! Where Kubernetes keeps a resource. A part gets exactly one such prefix, so no cut runs through a resource.

use crate::Result;

/// The resources whose keys have another name than they have, by `SpecialDefaultResourcePrefixes` of kube-apiserver.
const STORED_AS: [(&str, &str); 5] = [
    ("nodes", "minions"),
    ("services", "services/specs"),
    ("endpoints", "services/endpoints"),
    ("ingresses", "ingress"),
    ("replicationcontrollers", "controllers"),
];

/// The prefix of `resource`, which is `NAME` or `GROUP/NAME`, for API servers with this `--etcd-prefix`.
pub fn prefix(etcd_prefix: &str, resource: &str) -> Result<String> {
    let is_word =
        |word: &str| !word.is_empty() && word.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    let is_valid = match resource.split_once('/') {
        Some((group, name)) => group.contains('.') && group.split('.').all(is_word) && is_word(name),
        None => is_word(resource),
    };
    if let Some((name, group)) = resource.split_once('.').filter(|_| !resource.contains('/')) {
        fail!(
            InvalidArgument,
            "write a custom resource as GROUP/NAME, as in {group}/{name}, and a built-in one without its group"
        );
    }
    require!(
        is_valid,
        InvalidArgument,
        "{resource:?} is no resource: write its plural, as in leases, or GROUP/NAME, as in argoproj.io/workflows"
    );
    require!(
        resource != "health",
        InvalidArgument,
        "API servers read this key to check their store, so it stays in the home"
    );
    let stored = STORED_AS.iter().find(|(name, _)| *name == resource).map_or(resource, |(_, stored)| stored);
    Ok(root(etcd_prefix) + stored)
}

/// What all keys of API servers with this `--etcd-prefix` begin with. They join the parts of a key as a path.
pub fn root(etcd_prefix: &str) -> String {
    etcd_prefix.split('/').filter(|step| !step.is_empty()).fold("/".into(), |root, step| root + step + "/")
}

/// The name of the part of the tenant `whole` that has `resource`.
pub fn part_name(whole: &str, resource: &str) -> String {
    format!("{whole}.{}", resource.replace('/', "."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_is_one_whole_resource() {
        assert_eq!(prefix("/registry", "nodes").ok().as_deref(), Some("/registry/minions"));
        assert_eq!(prefix("blue/", "argoproj.io/workflows").ok().as_deref(), Some("/blue/argoproj.io/workflows"));
        for bad in ["", "pods/default", "a.io/b/c", "Pods", "/pods", "pods/", "workflows.argoproj.io", "health", "../x"]
        {
            assert!(prefix("/registry", bad).is_err(), "{bad}");
        }
    }
}
