//! What a repair gives up for the disk space of its snapshot.

use std::path::Path;
use std::sync::Arc;

use daymark_storage::disk::{Disk, OpenMode};
use daymark_storage::sim_disk::SimDisk;
use daymark_storage::snapshot::{Manifest, Replacement, SnapshotFile};
use daymark_storage::{LogId, StorageError};

const STATE_BYTES: u64 = 8 << 20;
const TABLE: &str = "/member/db/000001.sst";

/// Begins a repair with so much free space. Returns its outcome, and whether the damaged state is still there.
fn begin(free_bytes: u64, snapshot_bytes: u64) -> (Result<(), StorageError>, bool) {
    let disk = SimDisk::new(1);
    disk.create_dir_all(Path::new("/member/db")).unwrap();
    disk.open(Path::new(TABLE), OpenMode::CreateNew).unwrap().write_at(&vec![1; STATE_BYTES as usize], 0).unwrap();
    disk.set_capacity(STATE_BYTES + free_bytes);
    let files = vec![SnapshotFile { name: "000002.sst".into(), bytes: snapshot_bytes, crc: 0 }];
    let manifest =
        Manifest { id: 1, cluster_id: 1, applied: LogId::default(), revision: 1, membership: "m".into(), files };
    // The reserve for writes is far more than the disk has.
    let begun = Replacement::new(Arc::new(disk.clone()), Path::new("/member"), 1 << 30).begin(manifest);
    (begun, disk.exists(Path::new(TABLE)).unwrap())
}

#[test]
fn the_damaged_state_goes_only_if_that_makes_room() {
    assert!(matches!(begin(2 * STATE_BYTES, STATE_BYTES), (Ok(()), true)), "both fit");
    assert!(matches!(begin(STATE_BYTES, STATE_BYTES), (Ok(()), false)), "only one fits");
    assert!(matches!(begin(STATE_BYTES, 3 * STATE_BYTES), (Err(StorageError::Full { .. }), true)), "nothing helps");
}
