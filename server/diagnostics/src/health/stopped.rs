//! The health rules about a store that takes no writes because it is damaged, or because it has moved. They are the same
//! for the store outside the tenants and for each tenant. The two causes need opposite remedies: after a switch, a store
//! that takes writes again is a second copy.

use std::collections::BTreeSet;

use daymark_api::etcdserverpb::AlarmType;
use daymark_core::messages::SWITCH_MEMBER_ID;
use daymark_core::text;

use super::finding::Severity::{Problem, Warning};
use super::finding::{Finding, listing};
use super::remedies;
use super::report::Report;
use super::status_errors::StatusError;
use super::survey::Survey;
use super::tenants::Row;

/// Why a store is stopped.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stop {
    /// It has the alarm CORRUPT of a comparison, or of an operator, for the members with these IDs. The ID 0 means that
    /// no majority agrees. The list is empty if the caller may not see the alarms.
    Corrupt(BTreeSet<u64>),
    /// It has that alarm from the switch of a migration.
    Switched,
    /// Its fence says that it has moved to this place.
    Moved(String),
}

impl Stop {
    /// How a store whose `Status` has these `errors` was handed over to another cluster, if it was.
    pub fn of_hand_over<'a>(errors: impl Iterator<Item = StatusError<'a>>) -> Option<Self> {
        let stops = errors.filter_map(|error| match error {
            StatusError::Moved(place) => Some(Self::Moved(place.to_owned())),
            StatusError::Alarm { member_id: SWITCH_MEMBER_ID, .. } => Some(Self::Switched),
            _ => None,
        });
        stops.max()
    }

    /// Why the store that has answered with `report` is stopped, if it is.
    pub fn of_report(report: &Report) -> Option<Self> {
        let ids: BTreeSet<_> = report.alarms().filter(|(_, name)| *name == "CORRUPT").map(|(id, _)| id).collect();
        Self::of_hand_over(report.errors()).or((!ids.is_empty()).then(|| Self::of_alarms(ids)))
    }

    fn of_alarms(member_ids: BTreeSet<u64>) -> Self {
        if member_ids.contains(&SWITCH_MEMBER_ID) { Self::Switched } else { Self::Corrupt(member_ids) }
    }

    /// Why the tenant of `row` is stopped, if it is.
    pub fn of_tenant(row: Row<'_>) -> Option<Self> {
        let alarms = row.0.usage.iter().flat_map(|usage| &usage.alarms).filter(|it| it.alarm() == AlarmType::Corrupt);
        let ids: BTreeSet<_> = alarms.map(|it| it.member_id).collect();
        let alarm = (!ids.is_empty()).then(|| Self::of_alarms(ids));
        row.moved_to().map(|place| Self::Moved(place.to_owned())).or(alarm)
    }

    /// The finding about the tenant with this name, or else about the store outside the tenants.
    pub fn finding(&self, survey: &Survey, tenant: Option<&str>) -> Finding {
        let store = tenant.map_or("the cluster".to_owned(), |name| format!("the tenant {name}"));
        let flag = tenant.map(|name| format!(" --tenant {name}")).unwrap_or_default();
        // The other tenants serve.
        let (severity, end) = match tenant {
            Some(name) => (Warning, format!("run `daymark tenant delete {name}` here")),
            None => (Problem, "stop this cluster".to_owned()),
        };
        match self {
            Self::Corrupt(ids) => {
                let (cause, remedy) = damage(survey, ids, &flag);
                Problem.of(
                    if tenant.is_some() { "tenant-corrupt" } else { "corrupt" },
                    format!("The alarm CORRUPT is active, so {store} refuses writes."),
                    format!(
                        "{cause} The switch of a migration by Daymark 0.3.0 leaves the same alarm, which must then \
                         stay."
                    ),
                    remedy,
                )
            }
            Self::Switched => severity.of(
                "migrated",
                format!("The switch of a migration has stopped the writes of {store}."),
                "No data is damaged. The migration uses the alarm CORRUPT for that.",
                format!(
                    "If the migration has not reported its switch, run it again. Then point clients at the new \
                     cluster, and {end}. Do not end the alarm: both would take writes."
                ),
            ),
            Self::Moved(place) => severity.of(
                "moved",
                format!("A move has handed {store} over to {}.", text::name(place)),
                "What is left here serves no client. No data is damaged.",
                format!("If the move has not reported its switch, run it again. Then point clients there, and {end}."),
            ),
        }
    }
}

/// The cause and the remedy of the alarm CORRUPT for the members `ids`. `flag` selects the tenant.
fn damage(survey: &Survey, ids: &BTreeSet<u64>, flag: &str) -> (String, String) {
    if ids.contains(&0) {
        let remedy = format!(
            "Delete nothing yet. Run `daymark etcdctl endpoint hashkv --cluster{flag}`, and decide whose \
             data is right. Stop the others, run `daymark alarm disarm{flag}`, and replace them."
        );
        return ("The members have different data, and no majority agrees.".into(), remedy);
    }
    let damaged = survey.members.iter().filter(|member| ids.contains(&member.listed.id));
    let damaged: Vec<_> = damaged.map(|member| (member.label(), format!("{:x}", member.listed.id))).collect();
    if damaged.is_empty() {
        return ("The data of a member differs from that of the others.".into(), remedies::corrupt(flag));
    }
    let names = listing(damaged.iter().map(|(name, _)| name.clone()));
    let remedy = match damaged.len() == survey.members.len() {
        true => "No other member has the data, so keep the data directory. Restore a backup into a new one with \
                 `daymark backup restore`."
            .into(),
        false => {
            format!("Stop {names}, and run `daymark alarm disarm{flag}`. Then {}.", remedies::replace_members(&damaged))
        }
    };
    (format!("The alarm says that the data of {names} is damaged."), remedy)
}
