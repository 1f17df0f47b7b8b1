//! The health rules about a store that takes no writes because it is damaged, or because it has moved. They are the same
//! for the store outside the tenants and for each tenant. The two causes need opposite remedies: after a switch, a store
//! that takes writes again is a second copy.

use daymark_api::etcdserverpb::AlarmType;
use daymark_core::messages::SWITCH_MEMBER_ID;
use daymark_core::text;

use super::finding::Finding;
use super::finding::Severity::{Problem, Warning};
use super::remedies;
use super::report::Report;
use super::status_errors::StatusError;
use super::tenants::Row;

/// Why a store is stopped.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stop {
    /// It has the alarm CORRUPT of a comparison, or of an operator.
    Corrupt,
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
        let mut series = report.metrics.series("etcd_debugging_server_alarms").filter(|series| series.value > 0.0);
        let is_switched = series.any(|series| series.label("server_id") == format!("{SWITCH_MEMBER_ID:x}"));
        let alarm = if is_switched { Self::Switched } else { Self::Corrupt };
        Self::of_hand_over(report.errors()).or(report.has_alarm("CORRUPT").then_some(alarm))
    }

    /// Why the tenant of `row` is stopped, if it is.
    pub fn of_tenant(row: Row<'_>) -> Option<Self> {
        let alarms = row.0.usage.iter().flat_map(|usage| &usage.alarms).filter(|it| it.alarm() == AlarmType::Corrupt);
        let alarm =
            alarms.map(|it| if it.member_id == SWITCH_MEMBER_ID { Self::Switched } else { Self::Corrupt }).max();
        row.moved_to().map(|place| Self::Moved(place.to_owned())).or(alarm)
    }

    /// The finding about the tenant with this name, or else about the store outside the tenants.
    pub fn finding(&self, tenant: Option<&str>) -> Finding {
        let store = tenant.map_or("the cluster".to_owned(), |name| format!("the tenant {name}"));
        let flag = tenant.map(|name| format!(" --tenant {name}")).unwrap_or_default();
        // The other tenants serve.
        let (severity, end) = match tenant {
            Some(name) => (Warning, format!("run `daymark tenant delete {name}` here")),
            None => (Problem, "stop this cluster".to_owned()),
        };
        match self {
            Self::Corrupt => Problem.of(
                if tenant.is_some() { "tenant-corrupt" } else { "corrupt" },
                format!("The alarm CORRUPT is active, so {store} refuses writes."),
                format!(
                    "The data of a member differs from that of the others. `daymark alarm list{flag}` names the member. \
                     The switch of a migration by Daymark 0.3.0 leaves the same alarm, which must then stay."
                ),
                remedies::corrupt(&flag),
            ),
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
