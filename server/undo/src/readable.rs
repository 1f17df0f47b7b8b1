//! Keeps an undo from writing objects that the API server can no longer read. One such object fails every list and
//! watch of its resource, and cannot be deleted with kubectl.
//!
//! The API server's configuration is not in the store, so the evidence is what it has written. An encoding counts as
//! retired if no object of the resource has it now, and one was written with another encoding later. That is the state
//! after a key rotation or a storage migration. The definition of a custom resource lists its versions exactly.

use std::collections::BTreeMap;

use bytes::Bytes;
use daymark_admin::{Progress, Result};
use daymark_api::etcdserverpb as pb;
use daymark_client::{KeyRange, Refusal};

use crate::event::Event;
use crate::objects::{self, Container, Encoding, Relations, Resource};
use crate::plan::{Fate, Plan, Step};
use crate::stores::{Store, read};

/// The first object usually settles the question, and each may have a megabyte.
const PAGE_KEYS: i64 = 32;

/// Gives [`Fate::Unreadable`] to the steps that are due, and would write a retired encoding.
pub async fn refuse_retired(stores: &[Store], plans: &mut [Plan<'_>], progress: &Progress<Event>) -> Result<()> {
    let due = Vec::from_iter(plans.iter_mut().flat_map(|plan| &mut plan.steps).filter(|step| step.fate == Fate::Due));
    let containers = due.iter().filter_map(|step| Some((Container::at(&step.key)?, step.before.as_ref()?)));
    let mut planned = BTreeMap::new();
    let mut roots = BTreeMap::new();
    for (Container::Namespace { root, .. } | Container::Definition { root, .. }, pair) in containers {
        planned.insert(pair.key.clone(), pair.value.clone());
        roots.insert(root.into_bytes(), true);
    }
    let mut groups = BTreeMap::<_, Vec<&mut Step>>::new();
    for step in due {
        let Some(before) = &step.before else { continue };
        // Other applications store manifests, too, but under other keys.
        let is_of_api_server = |it: &Encoding| it.is_encrypted() || Relations::of(&step.key, &before.value).is_some();
        if let Some(encoding) = Encoding::of(&before.value).filter(is_of_api_server)
            && let Some(resource) = resource_of(stores, &step.key, &mut roots).await?
        {
            groups.entry((resource, encoding)).or_default().push(step);
        }
    }
    for ((resource, encoding), steps) in groups {
        let definition = match &resource.definition {
            Some(key) if planned.contains_key(key) => planned.get(key).cloned(),
            Some(key) => read(stores, key).await?.flatten().map(|pair| pair.value),
            None => None,
        };
        let last_used =
            steps.iter().filter_map(|step| step.before.as_ref()).map(|it| it.mod_revision).fold(0, i64::max);
        match usage(stores, &resource, &encoding, definition).await? {
            Usage::Superseded(revision) if revision > last_used => {
                steps.into_iter().for_each(|step| step.fate = Fate::Unreadable);
                progress.report(Event::Retired { resource: resource.prefix, encoding });
            }
            Usage::Hidden => progress.report(Event::EncodingUnknown(resource.prefix)),
            Usage::Current | Usage::NoObjects | Usage::Superseded(_) => {}
        }
    }
    Ok(())
}

/// A key alone does not show where the API server's prefix ends, but the Namespace `default` is always right below it.
/// `roots` remembers which prefixes are those of an API server.
async fn resource_of(stores: &[Store], key: &[u8], roots: &mut BTreeMap<Vec<u8>, bool>) -> Result<Option<Resource>> {
    for root in objects::possible_roots(key) {
        if !roots.contains_key(root) {
            let default = read(stores, &[root, b"/namespaces/default"].concat().into()).await?;
            roots.insert(root.to_vec(), default.flatten().is_some());
        }
        if roots[root] {
            return Ok(Resource::at(root, key));
        }
    }
    Ok(objects::possible_roots(key).filter(|root| !root.is_empty()).last().and_then(|root| Resource::at(root, key)))
}

/// What the present objects say about an encoding.
#[derive(PartialEq)]
enum Usage {
    Current,
    /// All have other encodings. The latest was written in this revision.
    Superseded(i64),
    NoObjects,
    /// The caller may not read them.
    Hidden,
}

async fn usage(stores: &[Store], resource: &Resource, encoding: &Encoding, definition: Option<Bytes>) -> Result<Usage> {
    if let (Encoding::Plain { api_version }, Some(definition)) = (encoding, definition) {
        match objects::defines(&definition, api_version) {
            Some(true) => return scan(stores, &resource.prefix, |other| Some(!other.is_encrypted())).await,
            Some(false) => return Ok(Usage::Superseded(i64::MAX)),
            None => {}
        }
    }
    let own = scan(stores, &resource.prefix, |other| Some(other == encoding)).await?;
    let secrets = Bytes::from([&resource.root[..], b"/secrets/"].concat());
    // Resources usually share their keys with the Secrets. The revisions of two stores cannot be compared.
    let is_beside_secrets = stores.iter().any(|store| store.owns(&secrets) && store.owns(&resource.prefix));
    if own == Usage::NoObjects && encoding.is_encrypted() && is_beside_secrets {
        return scan(stores, &secrets, |other| other.is_encrypted().then_some(other == encoding)).await;
    }
    Ok(own)
}

/// Reads the objects below `prefix` until one `matches`. Those for which that returns `None` do not count.
async fn scan(stores: &[Store], prefix: &Bytes, matches: impl Fn(&Encoding) -> Option<bool>) -> Result<Usage> {
    let Some(store) = stores.iter().find(|store| store.owns(prefix)) else { return Ok(Usage::Hidden) };
    let (key, range_end) = KeyRange::Prefix(prefix.clone()).into_wire();
    let mut request = pb::RangeRequest { key, range_end, limit: PAGE_KEYS, ..Default::default() };
    let mut latest = None;
    loop {
        let page: pb::RangeResponse = match store.session.read("KV/Range", request.clone()).await {
            Err(error) if matches!(error.refusal(), Some(Refusal::PermissionDenied | Refusal::Moved)) => {
                return Ok(Usage::Hidden);
            }
            page => page?,
        };
        for pair in &page.kvs {
            match Encoding::of(&pair.value).as_ref().and_then(&matches) {
                Some(true) => return Ok(Usage::Current),
                Some(false) => latest = latest.max(Some(pair.mod_revision)),
                None => {}
            }
        }
        let Some(last) = page.kvs.last().filter(|_| page.more) else {
            return Ok(latest.map_or(Usage::NoObjects, Usage::Superseded));
        };
        request.key = [&last.key[..], &[0]].concat().into();
    }
}
