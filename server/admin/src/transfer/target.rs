//! Surveys the target before a cutover. The copy needs only one of its endpoints, but clients will use all of them.
//! Members that were each restored as a cluster of their own would serve the old snapshot.

use std::collections::BTreeSet;
use std::time::Duration;

use daymark_client::tenant::is_unknown;
use futures_util::future::{join, join_all};

use super::Event;
use super::site::Site;
use crate::cluster::survey;
use crate::{Error, Progress, Result, source};

/// How long a member may take to respond.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Fails unless all endpoints of `target` lead to the copy, which has `cluster_id` and has reached `revision`.
/// `is_being_restored` says that the operator is still expected to start members from the snapshot.
pub async fn check(
    target: &Site,
    cluster_id: u64,
    revision: i64,
    is_being_restored: bool,
    progress: &Progress<Event>,
) -> Result<()> {
    let connection = &target.connection(TIMEOUT);
    let endpoints = connection.endpoints();
    let mut reads = Vec::new();
    for endpoint in endpoints {
        let store = target.store_at(endpoint)?;
        reads.push(async move { connection.in_time(source::header(&store)).await });
    }
    let (survey, headers) = join(survey::take(connection, endpoints), join_all(reads)).await;
    let mut reached = BTreeSet::new();
    let mut foreign = BTreeSet::new();
    let mut silent = Vec::new();
    for (endpoint, header) in endpoints.iter().zip(headers) {
        match header {
            // Clusters that were restored with the same flags have the same id.
            Ok(it) if it.cluster_id == cluster_id && it.revision >= revision => _ = reached.insert(it.member_id),
            Err(error) if !is_unknown(&error) => silent.push(Error::from(error).context(endpoint)),
            // A member that lags may not know the new tenant yet. Only the survey can tell.
            Err(_) => {}
            Ok(_) => _ = foreign.insert(endpoint.as_str()),
        }
    }
    if foreign.is_empty() {
        let strays = survey.strays.iter().filter(|it| it.cluster_id().is_some_and(|id| Some(id) != survey.cluster_id));
        foreign.extend(strays.map(|it| it.endpoint.as_str()));
    }
    require!(
        foreign.is_empty(),
        FailedPrecondition,
        "the new endpoints are not one cluster: another one responds at {}. Correct the \
         endpoints, or restore every member with the same list of all members",
        Vec::from_iter(foreign).join(", ")
    );
    // Members may be down, and their addresses need not be the advertised ones. But a silent endpoint beyond their
    // number may yet start from the snapshot as another cluster. No other cluster has a copy of a new tenant.
    if target.name().is_empty() && silent.len() > survey.members.len().saturating_sub(reached.len()) {
        require!(
            !is_being_restored,
            Conflict,
            "the new cluster has too few members for its endpoints; start or leave out {}",
            silent[0]
        );
        silent.into_iter().for_each(|error| progress.report(Event::EndpointUnknown(error)));
    }
    let absent = survey.members.iter().filter(|it| it.answer().is_none() && !reached.contains(&it.listed.id));
    absent.for_each(|member| progress.report(Event::MemberSilent { name: member.label() }));
    Ok(())
}
