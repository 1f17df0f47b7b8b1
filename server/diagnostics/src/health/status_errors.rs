//! [`StatusError`]: the meaning of an entry in the `errors` of a `Status` response. etcd's API has only texts there.

use daymark_core::error::Error;
use daymark_core::messages::is_disk_error;

/// What a member reports about itself or its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatusError<'a> {
    /// An active alarm, such as `NOSPACE`.
    Alarm {
        member_id: u64,
        name: &'a str,
    },
    /// The store has moved to this place.
    Moved(&'a str),
    NoLeader,
    /// The member refuses writes because its disk is full, or nearly so.
    Disk,
    Other(&'a str),
}

impl<'a> StatusError<'a> {
    pub fn decode(text: &'a str) -> Self {
        // An alarm is in protobuf's text format, which omits a zero.
        let field = |name| text.split_whitespace().find_map(|field| field.strip_prefix(name));
        if let Some(place) = text.strip_prefix(&*Error::Moved.text()) {
            Self::Moved(place.trim_start_matches(": "))
        } else if let Some(name) = field("alarm:").filter(|name| !name.is_empty()) {
            Self::Alarm { member_id: field("memberID:").and_then(|id| id.parse().ok()).unwrap_or(0), name }
        } else if Error::of_text(text) == Some(Error::NoLeader) {
            Self::NoLeader
        } else if is_disk_error(text) {
            Self::Disk
        } else {
            Self::Other(text)
        }
    }
}
