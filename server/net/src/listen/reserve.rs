//! Lets operators in while clients hold all connections. A connection beyond the limit gets a place in the [`Reserve`]
//! until its first bytes show who has opened it. It is then served if it belongs to an operator's command, the console,
//! a scrape or a liveness probe. Any other is closed before the server has sent its HTTP/2 preface, so that a gRPC client
//! sends no call on it and turns to another member.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use daymark_core::metrics::admission::OPERATOR_MARK;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::listener::Role;
use super::socket::PREFACE;
use daymark_core::eviction::EvictionQueue;

/// The most connections beyond the limit. They use some of the files of `limits::FILES_RESERVED`.
const PLACES: usize = 64;
/// So many of them may be unidentified. Then the oldest is closed, so that silent clients cannot fill the reserve.
const UNIDENTIFIED_MAX: usize = 32;

/// The requests of HTTP/1 that are served. Readiness checks fail, so that load balancers send clients elsewhere.
const PAGES: [&[u8]; 2] = [b"GET /metrics", b"GET /livez"];
const FRAME_HEAD_BYTES: usize = 9;
const SETTINGS: u8 = 4;
const SETTING_BYTES: usize = 6;
const MAX_HEADER_LIST_SIZE: [u8; 2] = [0, 6];

/// The places for connections beyond the limit. All net threads share them.
#[derive(Clone)]
pub(crate) struct Reserve {
    places: Arc<Semaphore>,
    unidentified: Arc<EvictionQueue>,
}

/// One connection's place in the [`Reserve`].
pub(crate) struct ReservedPlace {
    _permit: OwnedSemaphorePermit,
    /// The connection waits in this queue until it is identified.
    pub unidentified: Arc<EvictionQueue>,
}

impl Reserve {
    pub fn new() -> Self {
        Self { places: Arc::new(Semaphore::new(PLACES)), unidentified: EvictionQueue::new(UNIDENTIFIED_MAX) }
    }

    /// Takes a place, if one is free.
    pub fn take(&self) -> Option<ReservedPlace> {
        let permit = self.places.clone().try_acquire_owned().ok()?;
        Some(ReservedPlace { _permit: permit, unidentified: self.unidentified.clone() })
    }
}

/// Reads until it is clear who has connected to a listener with this `role`, and adds those bytes to `received`. Returns
/// the role in which the connection is served, or `None` if it is to be closed.
pub(crate) async fn admit(socket: &mut (impl AsyncRead + Unpin), received: &mut Bytes, role: Role) -> Option<Role> {
    if matches!(role, Role::Console | Role::Metrics | Role::Starting) {
        return Some(role);
    }
    let mut bytes = BytesMut::from(&received[..]);
    let admitted = if bytes.starts_with(PREFACE) {
        let settings_at = PREFACE.len() + FRAME_HEAD_BYTES;
        fill(socket, &mut bytes, settings_at).await?;
        let [0, 0, length, SETTINGS, ..] = bytes[PREFACE.len()..] else { return None };
        let end = settings_at + usize::from(length);
        fill(socket, &mut bytes, end).await?;
        let is_mark =
            |setting: &[u8]| setting.strip_prefix(&MAX_HEADER_LIST_SIZE) == Some(&OPERATOR_MARK.to_be_bytes());
        bytes[settings_at..end].chunks(SETTING_BYTES).any(is_mark).then_some(role)
    } else {
        fill(socket, &mut bytes, PAGES[0].len()).await?;
        // In this role, the connection is closed after one response.
        (role.serves_http() && PAGES.iter().any(|page| bytes.starts_with(page))).then_some(Role::Starting)
    };
    *received = bytes.freeze();
    admitted
}

async fn fill(socket: &mut (impl AsyncRead + Unpin), bytes: &mut BytesMut, length: usize) -> Option<()> {
    while bytes.len() < length {
        socket.read_buf(bytes).await.ok().filter(|read| *read > 0)?;
    }
    Some(())
}
