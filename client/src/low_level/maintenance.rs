//! The client of etcd's Maintenance service: status, alarms, snapshots, defragmentation and leader transfer.
//! `Client::maintenance` returns it.

use bytes::Bytes;
use daymark_api::daymark::v1::{TopRequest, TopResponse};
use daymark_api::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, DefragmentRequest, MoveLeaderRequest, SnapshotRequest, StatusRequest,
    StatusResponse, alarm_request::AlarmAction, maintenance_client::MaintenanceClient,
};

use super::{
    channel::{ANSWER_BYTES_MAX, Pool},
    error::{ClientError, Result},
    member::Channel,
    retry,
    unary::{self, Policy},
};

/// Inspects and maintains members. A method with an `endpoint` parameter calls exactly that member, and `endpoint` must
/// be spelled as in `Config::endpoints`.
///
/// ```no_run
/// # use daymark_client::{Client, Result};
/// # async fn example(client: Client) -> Result<()> {
/// let status = client.maintenance().status("10.0.0.1:2379").await?;
/// println!("{} bytes; alarms: {:?}", status.db_size, client.maintenance().alarm_list().await?.alarms);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Maintenance {
    pool: Pool,
}

impl Maintenance {
    pub(crate) fn new(pool: Pool) -> Self {
        Self { pool }
    }

    /// Returns the status of the member at `endpoint`. The call is not retried at other members.
    pub async fn status(&self, endpoint: &str) -> Result<StatusResponse> {
        unary::at(&self.pool, endpoint, StatusRequest {}).await
    }

    /// Downloads a snapshot from the member at `endpoint`: a file in etcd's format, followed by its checksum. Returns
    /// the storage version of the member, or an empty string if that is unknown.
    ///
    /// `each` is called with every piece of the file, in order, and with the number of bytes that remain. If `each`
    /// fails, the download ends. The call is not retried. It has no timeout, because the member creates the whole file
    /// before it sends the first piece.
    ///
    /// ```no_run
    /// # use std::io::Write;
    /// # use daymark_client::maintenance::Maintenance;
    /// # async fn example(maintenance: Maintenance) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut file = std::fs::File::create("snapshot.db")?;
    /// maintenance.snapshot("10.0.0.1:2379", |piece, _| file.write_all(&piece)).await?;
    /// file.sync_all()?;
    /// # Ok(()) }
    /// ```
    pub async fn snapshot(
        &self,
        endpoint: &str,
        mut each: impl FnMut(Bytes, u64) -> std::io::Result<()>,
    ) -> Result<String> {
        let channel = self.pool.to(endpoint)?;
        let begin = || async {
            let request = self.pool.request(SnapshotRequest {});
            let mut stream = client(channel.clone()).snapshot(request).await?.into_inner();
            // A refusal may take the place of the first piece.
            let first = stream.message().await?;
            Ok::<_, ClientError>((first, stream))
        };
        let (mut next, mut stream) = retry::with_token(&self.pool, begin).await?;
        let mut version = String::new();
        while let Some(piece) = next {
            if version.is_empty() {
                version = piece.version;
            }
            each(piece.blob, piece.remaining_bytes).map_err(|error| ClientError::Local(error.to_string()))?;
            next = stream.message().await?;
        }
        Ok(version)
    }

    /// Tells who and what loads the cluster: the busiest prefixes, clients and users, slow requests and slow watchers.
    /// etcd refuses the call as unimplemented.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, maintenance::Maintenance, api::daymark::v1::TopRequest};
    /// # async fn example(maintenance: Maintenance) -> Result<()> {
    /// for row in maintenance.top(TopRequest { seconds: 30, ..Default::default() }).await?.prefixes {
    ///     println!("{:?}: {:?}, mostly from {}", row.name, row.usage, row.client);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn top(&self, message: TopRequest) -> Result<TopResponse> {
        unary::read(&self.pool, message).await
    }

    /// All active alarms of the cluster.
    pub async fn alarm_list(&self) -> Result<AlarmResponse> {
        let message = AlarmRequest { action: AlarmAction::Get.into(), ..Default::default() };
        unary::read(&self.pool, message).await
    }

    /// Raises an alarm. The cluster refuses writes that add data during `NOSPACE`, and all writes during `CORRUPT`.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, maintenance::Maintenance, api::etcdserverpb::{AlarmMember, AlarmType}};
    /// # async fn example(maintenance: Maintenance, member_id: u64) -> Result<()> {
    /// let alarm = AlarmMember { member_id, alarm: AlarmType::Nospace.into(), ..Default::default() };
    /// maintenance.alarm_activate(alarm).await?;
    /// # Ok(()) }
    /// ```
    pub async fn alarm_activate(&self, alarm: AlarmMember) -> Result<AlarmResponse> {
        self.change_alarm(AlarmAction::Activate, alarm).await
    }

    /// Clears an alarm.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, maintenance::Maintenance};
    /// # async fn example(maintenance: Maintenance) -> Result<()> {
    /// for alarm in maintenance.alarm_list().await?.alarms {
    ///     maintenance.alarm_disarm(alarm).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn alarm_disarm(&self, alarm: AlarmMember) -> Result<AlarmResponse> {
        self.change_alarm(AlarmAction::Deactivate, alarm).await
    }

    async fn change_alarm(&self, action: AlarmAction, alarm: AlarmMember) -> Result<AlarmResponse> {
        let AlarmMember { member_id, alarm } = alarm;
        let message = AlarmRequest { action: action.into(), member_id, alarm };
        unary::write(&self.pool, message).await
    }

    /// Frees the unused disk space of the member at `endpoint`. The call has no timeout, because its duration grows
    /// with the data.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Config, Result};
    /// # async fn example(client: Client, config: Config) -> Result<()> {
    /// for endpoint in &config.endpoints {
    ///     client.maintenance().defragment(endpoint).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn defragment(&self, endpoint: &str) -> Result<()> {
        unary::call(&self.pool, Policy::WaitAt(self.pool.to(endpoint)?), DefragmentRequest {}).await.map(drop)
    }

    /// Transfers the leadership to the voter with the member id `target_id`. `endpoint` must be that of the current
    /// leader.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, maintenance::Maintenance};
    /// # async fn example(maintenance: Maintenance) -> Result<()> {
    /// let target = maintenance.status("10.0.0.2:2379").await?.header.unwrap_or_default().member_id;
    /// maintenance.move_leader("10.0.0.1:2379", target).await?;
    /// # Ok(()) }
    /// ```
    pub async fn move_leader(&self, endpoint: &str, target_id: u64) -> Result<()> {
        unary::at(&self.pool, endpoint, MoveLeaderRequest { target_id }).await.map(drop)
    }
}

fn client(channel: Channel) -> MaintenanceClient<Channel> {
    MaintenanceClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}
