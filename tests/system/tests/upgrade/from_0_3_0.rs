//! Upgrades from 0.3.0, whose members do not know format 5, and keep no times of revisions.

use daymark_tests::released::V0_3_0;

use super::{
    begin_each_feature, catch_up_by_snapshots, kubernetes::upgrade_under_control_plane, upgrade_recorded_members,
    upgrade_with_tls,
};

#[test]
fn recorded_members_are_upgraded_under_load_leader_first() {
    upgrade_recorded_members("recorded_members_are_upgraded_under_load_leader_first", &V0_3_0, &V0_3_0);
}

#[test]
fn a_cluster_with_tls_is_upgraded_under_load_leader_last() {
    upgrade_with_tls("a_cluster_with_tls_is_upgraded_under_load_leader_last", &V0_3_0);
}

#[test]
fn each_feature_can_begin_in_the_middle_of_an_upgrade() {
    begin_each_feature("each_feature_can_begin_in_the_middle_of_an_upgrade", &V0_3_0);
}

#[test]
fn each_version_catches_up_by_a_snapshot_of_the_other() {
    catch_up_by_snapshots("each_version_catches_up_by_a_snapshot_of_the_other", &V0_3_0, &["blue"]);
}

/// Its Pods and Nodes are values that 0.3.0 stores in another way.
#[test]
fn a_control_plane_has_no_failed_call() {
    upgrade_under_control_plane("a_control_plane_has_no_failed_call", &V0_3_0);
}
