//! Copies a tenant at a revision. The member that gets the call pins the original, reads it in parts, and proposes them
//! as a restore would. Sharing rows instead would keep the original's history for as long as the copy lives, and each
//! read of the copy would walk back through all later changes of its key.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use daymark_api::daymark::v1;
use daymark_api::mvccpb;
use daymark_core::command::TenantChange;
use daymark_core::context::Payer;
use daymark_core::error::Error;
use daymark_state::apply::state::{auth, lease};
use daymark_state::published::DiskSpace;
use daymark_state::published::tenancy::settings;
use daymark_storage::mvcc::{KeyRange, Pin};
use prost::Message;

use super::admin::{Actor, Admin};

/// A part has about so many bytes, where a pair counts [`PAIR_BYTES`] more. All other writes wait while one is applied,
/// which takes a few milliseconds.
const PART_BYTES: usize = 512 << 10;
const PAIR_BYTES: usize = 256;
/// The leases, users or roles in one part.
const PART_ROWS: usize = 1_000;
/// The TTL in the copy of a lease that has ended since the revision. Without one, a lock would be held for ever.
const ENDED_LEASE_TTL_SECS: i64 = 60;

/// The original, at the revision of the copy.
struct Original {
    pin: Pin,
    revision: i64,
}

impl Admin {
    /// Answers `Branch`. The copy goes on if the caller leaves, so that no unfinished tenant stays behind.
    pub(super) async fn branch(&self, actor: Actor, request: v1::BranchTenantRequest) -> Result<v1::Tenant, Error> {
        let slot = self.tenants.registry.index().by_name.get(&request.name).cloned().ok_or(Error::TenantNotFound)?;
        let keyspace = self.tenants.host(slot.clone()).await?.shared.published.keyspace.clone();
        let pin = keyspace.pin();
        super::whole::check_branch(actor.context.caller.aware, &slot.tenancy.record())?;
        let revision = keyspace.read(request.revision)?.revision();
        let inherited = || v1::TenantSettings {
            client_names: Vec::new(),
            suspended: false,
            protected: false,
            ..settings(&slot.tenancy.record()).clone()
        };
        let create = v1::CreateTenantRequest {
            name: request.new_name,
            settings: Some(request.settings.unwrap_or_else(inherited)),
            fill: true,
            compact_revision: revision,
            ..Default::default()
        };
        let actor =
            Actor { text: format!("{}, as a branch of {} at revision {revision}", actor.text, request.name), ..actor };
        let this = self.clone();
        let copying = tokio::task::spawn_local(async move {
            let copy = this.change(&actor, TenantChange::Create(create)).await?;
            // A change of users must not end a copy that has been allowed.
            let actor = Actor { identity: None, ..actor };
            let filled = this.copy(&actor, copy.clone(), Arc::new(Original { pin, revision })).await;
            if filled.is_err() {
                // If this fails, too, the tenant is listed as unfinished.
                let _ = this
                    .change(&actor, TenantChange::Delete(v1::DeleteTenantRequest { name: copy.name, id: copy.id }))
                    .await;
            }
            filled.inspect_err(|error| this.zero.stop_if_broken(error))
        });
        copying.await.map_err(|_| Error::Stopped)?
    }

    async fn copy(&self, actor: &Actor, mut copy: v1::Tenant, original: Arc<Original>) -> Result<v1::Tenant, Error> {
        let read = |from: Bytes| {
            let original = original.clone();
            self.zero.pool.run(Payer::default(), move |_| original.pairs_from(from))
        };
        let (mut pairs, mut next) = read(Bytes::new()).await?;
        // Those of the revision itself are history of the copy, which comes last and in its own order.
        let (mut newest, mut attached) = (Vec::new(), BTreeSet::new());
        loop {
            attached.extend(pairs.iter().filter_map(|change| change.kv.as_ref()).map(|kv| kv.lease));
            newest
                .extend(pairs.extract_if(.., |change| {
                    change.kv.as_ref().is_some_and(|kv| kv.mod_revision == original.revision)
                }));
            let filling = self.fill(actor, &copy, v1::FillTenantRequest { compacted: pairs, ..Default::default() });
            let Some(from) = next else {
                copy = filling.await?;
                break;
            };
            (copy, (pairs, next)) = tokio::try_join!(filling, read(from))?;
        }
        newest.sort_unstable_by_key(|change| change.sub);
        // A small transaction may have changed much data, if it gave existing values to a lease.
        let (mut parts, mut bytes) = (Vec::<v1::FillTenantRequest>::new(), 0);
        for change in newest {
            if parts.is_empty() || bytes >= PART_BYTES {
                parts.push(Default::default());
                bytes = 0;
            }
            bytes += PAIR_BYTES + change.encoded_len();
            parts.last_mut().expect("there is one").changes.push(change);
        }
        attached.remove(&0);
        parts.extend(self.zero.pool.run(Payer::default(), move |_| original.tables(attached)).await?);
        for part in parts {
            copy = self.fill(actor, &copy, part).await?;
        }
        Ok(copy)
    }

    /// Adds a part to `copy`. That may be repeated, so it outlasts a change of the leader.
    async fn fill(&self, actor: &Actor, copy: &v1::Tenant, part: v1::FillTenantRequest) -> Result<v1::Tenant, Error> {
        if self.zero.shared.published.disk_space() != DiskSpace::Ok {
            return Err(Error::NoSpace);
        }
        let part = v1::FillTenantRequest { id: copy.id, version: copy.version, ..part };
        match self.change(actor, TenantChange::Fill(part.clone())).await {
            Err(error) if error.code() == Error::TimedOut.code() => self.change(actor, TenantChange::Fill(part)).await,
            filled => filled,
        }
    }
}

impl Original {
    /// The pairs of one part, from the key `from` on, and the key at which the next part begins.
    fn pairs_from(&self, from: Bytes) -> Result<(Vec<v1::FillChange>, Option<Bytes>), Error> {
        let (mut pairs, mut bytes, mut next) = (Vec::new(), 0, None);
        self.pin.read(self.revision).for_each(&KeyRange { start: from, ..KeyRange::all() }, &mut |key, kv| {
            if bytes >= PART_BYTES {
                next = Some(Bytes::copy_from_slice(key));
                return ControlFlow::Break(());
            }
            bytes += PAIR_BYTES + key.len() + kv.value.len();
            let pair: mvccpb::KeyValue = daymark_state::query::pair(kv.to_pair(key));
            pairs.push(v1::FillChange { kv: Some(pair), sub: kv.sub, deleted: false });
            ControlFlow::Continue(())
        })?;
        Ok((pairs, next))
    }

    /// The parts with the leases, users and roles, and the one that finishes. These have no history, so they are today's.
    /// `attached` are the leases that the keys name.
    fn tables(&self, mut attached: BTreeSet<i64>) -> Result<Vec<v1::FillTenantRequest>, Error> {
        fn decoded<M: Message + Default>(rows: std::collections::BTreeMap<Vec<u8>, Vec<u8>>) -> Result<Vec<M>, Error> {
            rows.values().map(|row| M::decode(&row[..]).map_err(|error| Error::internal(error.to_string()))).collect()
        }
        let (tables, mut leases) = (self.pin.tables()?, Vec::new());
        lease::visit_records(&tables, &mut |lease| {
            let remaining_ttl = if lease.is_expired() { 1 } else { lease.remaining_secs };
            leases.push(v1::FillLease { id: lease.id, ttl: lease.ttl_secs, remaining_ttl });
            attached.remove(&lease.id);
            ControlFlow::Continue(())
        })?;
        leases.extend(attached.into_iter().map(|id| v1::FillLease { id, ttl: ENDED_LEASE_TTL_SECS, remaining_ttl: 0 }));
        let auth = auth::pinned(&tables)?;
        let (users, roles) = (decoded(auth.users)?, decoded(auth.roles)?);
        let empty = v1::FillTenantRequest::default;
        let mut parts: Vec<_> =
            leases.chunks(PART_ROWS).map(|rows| v1::FillTenantRequest { leases: rows.to_vec(), ..empty() }).collect();
        parts.extend(users.chunks(PART_ROWS).map(|rows| v1::FillTenantRequest { users: rows.to_vec(), ..empty() }));
        parts.extend(roles.chunks(PART_ROWS).map(|rows| v1::FillTenantRequest { roles: rows.to_vec(), ..empty() }));
        parts.push(v1::FillTenantRequest {
            finish: true,
            auth_enabled: auth.is_enabled,
            auth_revision: auth.revision,
            ..empty()
        });
        Ok(parts)
    }
}
