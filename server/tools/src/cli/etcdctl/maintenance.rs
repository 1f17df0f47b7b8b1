//! `etcdctl alarm`, `move-leader` and `downgrade`, and the wait before `snapshot save`.

use std::io;
use std::time::Duration;

use clap::{Args, Subcommand};
use daymark_api::etcdserverpb::{self as pb, alarm_request::AlarmAction, downgrade_request::DowngradeAction};
use daymark_client::ClientError;
use daymark_client::dial::Dialer;
use tokio::time::{Instant, sleep, timeout};

use super::members::member_id;
use crate::blocking::Background;
use crate::cli::data::exit::Exit;
use crate::cli::data::formats::{Done, Fields, Formats, Json};
use crate::cli::data::printer::Format;
use crate::cli::data::session::Session;
use crate::client_flags::ClientFlags;

const LISTENER_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Args)]
pub struct AlarmArgs {
    #[command(subcommand)]
    command: AlarmCommand,
}

#[derive(Subcommand, PartialEq)]
enum AlarmCommand {
    /// Show the active alarms.
    List,
    /// Clear all alarms, and list them. An alarm is raised again if its cause remains.
    Disarm,
}

impl AlarmArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        session.printer.refuse(&[Format::Table])?;
        let mut response = alarms(&session).await?;
        if self.command == AlarmCommand::Disarm {
            for pb::AlarmMember { member_id, alarm } in std::mem::take(&mut response).alarms {
                let request = pb::AlarmRequest { action: AlarmAction::Deactivate.into(), member_id, alarm };
                let disarmed: pb::AlarmResponse = session.write("Maintenance/Alarm", request).await?;
                response.alarms.extend(disarmed.alarms);
            }
        }
        session.printer.print(&response, |page| {
            for alarm in &response.alarms {
                if alarm.member_id != 0 {
                    page.text(&format!("memberID:{} ", alarm.member_id));
                }
                page.text("alarm:").line(alarm.alarm().as_str_name());
            }
        })
    }
}

/// The active alarms.
pub async fn alarms(session: &Session) -> Result<pb::AlarmResponse, ClientError> {
    session.in_time(session.client.maintenance().alarm_list()).await
}

impl Formats for pb::AlarmResponse {
    fn json(&self) -> Json {
        let alarm = |it: &pb::AlarmMember| Json::default().scalar("memberID", it.member_id).scalar("alarm", it.alarm);
        Json::with_header(self.header).list("alarms", self.alarms.iter().map(alarm))
    }

    fn fields(&self, fields: &mut Fields) {
        fields.header(self.header);
        for alarm in &self.alarms {
            fields.id("MemberID", alarm.member_id).add("AlarmType", alarm.alarm().as_str_name()).end_item();
        }
    }
}

#[derive(Args)]
pub struct MoveLeaderArgs {
    /// The id of the next leader.
    #[arg(value_parser = member_id)]
    id: u64,
}

impl MoveLeaderArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        session.refuse_tenant("the leadership")?;
        session.printer.refuse(&[Format::Table, Format::Fields])?;
        for endpoint in session.endpoints() {
            let member = session.at(endpoint)?;
            let status: pb::StatusResponse = member.read("Maintenance/Status", pb::StatusRequest {}).await?;
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                let request = pb::MoveLeaderRequest { target_id: self.id };
                let done: Done = member.write("Maintenance/MoveLeader", request).await?;
                let line = format!("Leadership transferred from {:x} to {:x}", status.leader, self.id);
                return session.printer.print(&done, |page| page.line(&line));
            }
        }
        Err(Exit::BadArguments.because(format!("no leader endpoint given at [{}]", session.endpoints().join(" "))))
    }
}

#[derive(Args)]
pub struct DowngradeArgs {
    #[command(subcommand)]
    command: DowngradeCommand,
}

#[derive(Subcommand)]
enum DowngradeCommand {
    /// Check whether the cluster can go back to a version.
    Validate { target_version: String },
    /// Begin the downgrade to a version. A cluster of Daymark refuses it.
    Enable { target_version: String },
    /// End a downgrade that has begun.
    Cancel,
}

impl DowngradeArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        let printer = session.printer;
        session.refuse_tenant("a downgrade")?;
        printer.refuse(&[Format::Table, Format::Fields])?;
        let (name, action, version) = match &self.command {
            DowngradeCommand::Validate { target_version } => ("validate", DowngradeAction::Validate, &**target_version),
            DowngradeCommand::Enable { target_version } => ("enable", DowngradeAction::Enable, &**target_version),
            DowngradeCommand::Cancel => ("cancel", DowngradeAction::Cancel, ""),
        };
        if version.is_empty() && action != DowngradeAction::Cancel {
            return Err(Exit::BadArguments.because("target version not provided"));
        }
        let request = pb::DowngradeRequest { action: action.into(), version: version.to_owned() };
        let done: pb::DowngradeResponse = session.write("Maintenance/Downgrade", request).await?;
        match printer.format {
            Format::Json => printer.print_json(Json::with_header(done.header).text("version", &done.version)),
            Format::Protobuf => printer.print_protobuf(&done),
            _ => printer.print_text(|page| {
                page.text(&format!("Downgrade {name} success, cluster version ")).name(&done.version).line("");
            }),
        }
    }
}

/// Waits, at most for the command timeout, while nothing listens at the endpoint. Scripts start a member and send it
/// their first command at once. The call that follows reports any failure.
pub fn wait_for_listener(flags: &ClientFlags) -> anyhow::Result<()> {
    let dialer = Dialer::new(flags.endpoint()?, flags.settings()?.0.tls.as_ref())?;
    let is_absent =
        |error: io::Error| matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound);
    Background::start()?.wait(async {
        let begun = Instant::now();
        while let Ok(connected) = timeout(LISTENER_POLL_INTERVAL, dialer.connect()).await
            && connected.is_err_and(is_absent)
            && begun.elapsed() < flags.answer_timeout()
        {
            sleep(LISTENER_POLL_INTERVAL).await;
        }
    });
    Ok(())
}
