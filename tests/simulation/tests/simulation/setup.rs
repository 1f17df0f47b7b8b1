//! What a seed decides before its cluster starts: the tenant, authentication, the kind of tokens and the checkpoints of
//! leases.

use std::fs::File;
use std::io::Write;
use std::os::fd::{AsRawFd, FromRawFd};
use std::time::Duration;

use daymark_state::auth::token::TokenSpec;
use rand::RngExt;
use rand::rngs::StdRng;

use super::lies::{Lie, Workload};
use super::neighbours;

/// The lowest that bcrypt accepts.
pub const BCRYPT_COST: u32 = 4;
/// Seeds that are a multiple of this run in a tenant.
const SEEDS_A_TENANT: u64 = 3;
/// Small, so that there are many.
const SEGMENT_BYTES: u64 = 64 << 10;

pub struct Setup {
    /// The tenant whose answers are checked. `None` is the store outside the tenants.
    pub tenant: Option<&'static str>,
    /// Whether authentication is enabled. It is for the odd seeds.
    pub has_auth: bool,
    pub tokens: TokenSpec,
    /// The interval of lease checkpoints. It is shorter than the TTLs, so that there are some.
    pub checkpoints: Option<Duration>,
    /// The size of a segment of the log. Each entry has to fit into one.
    pub segment_bytes: u64,
    /// The memory for entries that wait for the disk.
    pub queue_bytes: u64,
    pub lie: Option<Lie>,
}

impl Setup {
    pub fn new(seed: u64, lie: Option<Lie>, random: &mut StdRng) -> Self {
        Self {
            tenant: seed.is_multiple_of(SEEDS_A_TENANT).then_some(neighbours::CHECKED),
            has_auth: !seed.is_multiple_of(2),
            tokens: if random.random_ratio(1, 3) { signed_tokens() } else { TokenSpec::Simple },
            checkpoints: random.random_ratio(1, 3).then(|| Duration::from_millis(random.random_range(500..2_500))),
            segment_bytes: SEGMENT_BYTES,
            queue_bytes: daymark_raft::limits::QUEUE_BYTES_MAX,
            lie,
        }
    }

    /// Whether these clients run. A control has only those that it is about, so no other check fails first.
    pub fn runs(&self, workload: Workload) -> bool {
        let is_possible = match workload {
            Workload::Users => self.has_auth,
            Workload::Visitors => self.has_auth && self.tenant.is_some(),
            Workload::Keys | Workload::Leases | Workload::Locks => true,
        };
        is_possible && self.lie.is_none_or(|lie| lie.control().workload == workload)
    }

    pub fn lies(&self, lie: Lie) -> bool {
        self.lie == Some(lie)
    }

    pub fn has_simple_tokens(&self) -> bool {
        self.tokens == TokenSpec::Simple
    }
}

/// JSON web tokens. Their secret has to be in a file, which is in memory here.
fn signed_tokens() -> TokenSpec {
    // SAFETY: the name ends with a zero.
    let descriptor = unsafe { libc::memfd_create(c"secret".as_ptr(), 0) };
    assert!(descriptor >= 0, "a file in memory: {}", std::io::Error::last_os_error());
    // SAFETY: the descriptor is open, and has no other owner.
    let mut file = unsafe { File::from_raw_fd(descriptor) };
    file.write_all(&[b's'; 32]).expect("there is memory");
    let options = format!("jwt,sign-method=HS256,ttl=1h,priv-key=/proc/self/fd/{}", file.as_raw_fd());
    options.parse().expect("the options are valid")
}
