//! Answers the requests that other members send to this one outside of Raft. Followers forward what only the leader can
//! do: renewing a lease, reading the remaining time of a lease, and changing the membership. Any member may ask this
//! member for a hash of the keys, the state of the disk space, the newest supported data format, and a status report. A
//! [`Frontend`] handles the client requests of one thread, and its services answer other members, too.

use daymark_core::error::Error;
use daymark_core::request::Context;
use daymark_core::status::Audience;
use daymark_state::published::DiskSpace;
use daymark_storage::mvcc::layout::FORMAT_VERSION_MAX;
use prost::Message;

use super::Frontend;
use crate::peers::{PeerReply, PeerRequest};

impl Frontend {
    /// Answers a request of another member.
    pub async fn answer_member(&self, request: PeerRequest) -> Result<PeerReply, Error> {
        let context = &Context::default();
        let answer = match request {
            PeerRequest::LeaseRenew { id } => self.leases.renew(None, id).await,
            PeerRequest::LeaseTimeToLive { id } => self.leases.remaining(context, id).await,
            PeerRequest::Change { caller, change } => {
                self.cluster.lead_change(caller.as_ref(), &change).await.map(PeerReply::Changed)
            }
            PeerRequest::Hash { revision, source } => {
                self.maintenance.member_hash(revision, source).await.map(PeerReply::Hash)
            }
            PeerRequest::DiskSpace => {
                Ok(PeerReply::DiskSpace { is_ok: self.shared.published.disk_space() == DiskSpace::Ok })
            }
            PeerRequest::Quota { added_bytes } => {
                let is_ok = self.admission.quota.fits(added_bytes);
                if !is_ok {
                    self.admission.quota.raise_alarm().await;
                }
                Ok(PeerReply::DiskSpace { is_ok })
            }
            PeerRequest::Format => Ok(PeerReply::Format(FORMAT_VERSION_MAX.into())),
            PeerRequest::Applied { index } => {
                let applied = tokio::time::timeout(self.shared.settings.election, self.reader.wait_applied(index));
                applied.await.map(|()| PeerReply::Applied).map_err(|_| Error::TimedOut)
            }
            PeerRequest::HasMember { id } => {
                let has = |()| PeerReply::HasMember(self.shared.published.members.load().get(id).is_some());
                self.reader.read_barrier(context).await.map(has)
            }
            PeerRequest::Consumers => Ok(PeerReply::Consumers(self.shared.published.consumers.list())),
            // The router answers these.
            PeerRequest::InTenant(..) | PeerRequest::TenantLoad => Err(Error::TenantChanged),
            PeerRequest::Status => {
                Ok(PeerReply::Status(Box::new(self.shared.published.diagnosis.member_status(Audience::Consoles))))
            }
            PeerRequest::Report => Ok(PeerReply::Report(String::new())),
            PeerRequest::LastHour => Ok(PeerReply::Report(self.shared.last_hour().to_string())),
            PeerRequest::Load(request) => {
                self.top.report(request).await.map(|report| PeerReply::Load(report.encode_to_vec().into()))
            }
        };
        // This member may have lost the leadership. The other member then asks the new leader.
        answer.map_err(|error| if error == Error::NotPrimaryLessor { Error::NotLeader } else { error })
    }
}
