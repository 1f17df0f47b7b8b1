//! Records that a cutover has handed the source over. Without that, its backups would look like those of a cluster that
//! was lost, and their newest state like the one to restore.

use daymark_admin::{Context, Error, ErrorKind, Result, source};
use daymark_core::error::Error as ServerError;

use super::Recorder;
use crate::event::RecorderEvent;
use crate::files::catalog::Catalog;
use crate::files::changes::Position;

/// Marks the end of the newest series if a cutover has caused `failure`. The pending changes must have been written.
pub(super) fn note(recorder: &Recorder, failure: &Error) {
    if (failure.kind() == ErrorKind::TenantMoved || failure.server_error() == Some(ServerError::Moved))
        && let Err(error) = write(recorder).context("could not record the cutover")
    {
        recorder.report(RecorderEvent::UpkeepFailed(error));
    }
}

fn write(Recorder { runtime, client, place, .. }: &Recorder) -> Result<()> {
    let Some(hand_over) = runtime.block_on(source::hand_over(&client.as_host().aware_of_remains()))? else {
        return Ok(());
    };
    let catalog = Catalog::read(place)?;
    let series = catalog.series_in_order().pop().filter(|series| !catalog.is_handed_over(*series));
    let Some(last) = series.and_then(|series| catalog.last_changes(series)) else { return Ok(()) };
    // The backup of the new cluster may write to the same place.
    let position = Position::read(place, last)?;
    if position.cluster_id != hand_over.header.cluster_id || position.revision > hand_over.header.revision {
        return Ok(());
    }
    place.write(&Catalog::cutover_name(last), |write| Ok(write(b"\n", 0)?))
}
