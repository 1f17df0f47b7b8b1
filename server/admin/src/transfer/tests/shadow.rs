//! The first step of a shadow, which decides which stores it touches.

use std::num::NonZeroU64;
use std::time::Duration;

use daymark_client::tenant::{Fence, FenceState, Tenant};

use crate::transfer::Shadow;
use crate::transfer::machine::next;
use crate::transfer::state::{Intent, Observed, Run, Side, Step, Store, Target};

fn store(cluster_id: u64, fence: Option<Fence>) -> Store {
    Store { cluster_id, has_fence: true, tenant: Tenant { fence, ..Tenant::default() }, ..Store::default() }
}

fn moved(fence: Fence) -> Option<Fence> {
    Some(Fence { state: FenceState::Moved.into(), ..fence })
}

/// `None` if the shadow ends.
fn first_step(source: &Store, target: Store) -> Option<Step> {
    let intent = Intent::Shadow(Target::Existing, Shadow::new(Duration::ZERO, NonZeroU64::MIN));
    let seen = Observed { source: Some(source.clone()), target: Some(target), ..Observed::default() };
    next(&intent, &Run::default(), &seen).ok()
}

#[test]
fn a_shadow_opens_only_the_paused_copy_of_its_own_source() {
    let source = store(7, None);
    let own = source.pause_of_shadow();
    assert!(matches!(first_step(&source, store(8, moved(own.clone()))), Some(Step::Open(Side::Target, _))));
    for other in [store(9, None).pause_of_shadow(), Fence { destination_epoch: 7, ..own }] {
        assert!(matches!(first_step(&source, store(8, moved(other))), Some(Step::Copy { .. })));
    }
}

#[test]
fn a_shadow_refuses_a_stopped_source_and_a_copy_in_etcd() {
    let serving = store(7, None);
    for stopped in [store(7, moved(Fence::default())), Store { alarm: Some(1), ..serving.clone() }] {
        assert!(first_step(&stopped, store(8, moved(serving.pause_of_shadow()))).is_none());
    }
    assert!(first_step(&serving, Store { has_fence: false, ..store(8, None) }).is_none());
}
