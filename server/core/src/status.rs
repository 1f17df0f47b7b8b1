//! How the parts of a member reach its [`MemberStatus`], and where a client finds it over plain HTTP.
//!
//! The status is also a form of the page `/metrics`, because `daymark status` needs it most when gRPC is not available:
//! from a member that is still starting or taking over, without a login, and with a certificate that leads into a
//! tenant. etcd and Daymark 0.7.0 ignore the query, so one request gets the best form that a server has.

use daymark_api::daymark::v1::MemberStatus;

/// The target of the HTTP request for the status.
pub const PAGE: &str = "/metrics?format=status";
/// The content type of a response that has the status and not the text of the metrics.
pub const CONTENT_TYPE: &str = "application/x-protobuf";

/// Who receives a status.
#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Audience {
    /// Anybody who may read `/metrics`. The status tells no more than the metrics, which have no addresses while
    /// there are users.
    Clients,
    /// The console of any member. The status also has the clock, the leader and the term. It lacks bookmarks and
    /// tenants, which the console lists as its user.
    Consoles,
}

/// Returns the current status of a member.
pub type Source = dyn Fn(Audience) -> MemberStatus + Send + Sync;
