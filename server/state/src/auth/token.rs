//! Auth tokens. A client logs in with `Authenticate`, receives a token, and sends it with every later request.
//! [`Tokens`] issues tokens and finds the user of a token. As in etcd, `--auth-token` selects one of two token kinds:
//!
//! - A simple token has the form `<random letters>.<log index>`. The login is replicated through Raft, and each member
//!   keeps the token in memory until the token has been unused for its TTL.
//! - A JSON web token ([`super::jwt`]) contains the signed user name, so it needs no replication.
//!
//! With an empty `--auth-token` there are no tokens, so only certificates identify users.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use daymark_core::error::Error;
use hashbrown::HashMap;
use parking_lot::RwLock;
use rand::RngExt;

use crate::auth::jwt::{Claims, Jwt};

/// How long a simple token stays valid after its last use, unless `--auth-token-ttl` is set. The same as in etcd.
pub const SIMPLE_TTL_DEFAULT: Duration = Duration::from_secs(300);
/// The most simple tokens that a member keeps, some 200 bytes each. Beyond it, the least recently used ones are
/// removed. Ordinary use stays below this bound, because logins are slow: at the default bcrypt cost, a core checks
/// fewer than 10,000 passwords within the default TTL of a token.
const TOKENS_MAX: usize = 65_536;
/// Most JSON web tokens in the cache of verified tokens.
const JWT_CACHE_MAX: usize = 4096;
/// Letters of a simple token before its dot.
const LETTERS: usize = 16;
/// The table of simple tokens has this many parts, each with its own lock. This number and [`TOKENS_MAX`] are powers
/// of two.
const SHARDS: usize = 16;
/// A simple token's TTL is restarted at most once in this time, so that most requests only read the token's entry.
const SLIDE_MS: u64 = 1000;

/// The source of time for the expiry of tokens. Tests replace it.
pub trait Clock: Send + Sync {
    /// The time since some fixed moment. Simple tokens expire by it.
    fn monotonic(&self) -> Duration;
    /// The time of day. JSON web tokens expire by it.
    fn wall(&self) -> SystemTime;
}

struct SystemClock(Instant);

impl Clock for SystemClock {
    fn monotonic(&self) -> Duration {
        self.0.elapsed()
    }

    fn wall(&self) -> SystemTime {
        SystemTime::now()
    }
}

/// The parsed value of `--auth-token`, which selects the kind of tokens. Two values are equal if their options are
/// equal; the contents of key files are not compared.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum TokenSpec {
    /// Simple tokens. Every member keeps each token and the name of its user in memory.
    #[default]
    Simple,
    /// JSON web tokens, with the keys and options for signing them.
    Jwt(Arc<Jwt>),
    /// No tokens: every login fails, and every token is invalid.
    Off,
}

/// An invalid value of `--auth-token`. The text tells the operator the cause and the remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenSpecError(pub String);

impl fmt::Display for TokenSpecError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for TokenSpecError {}

impl FromStr for TokenSpec {
    type Err = TokenSpecError;

    /// Parses a value of `--auth-token`. For the kind `jwt`, this also reads the key files.
    fn from_str(text: &str) -> Result<Self, TokenSpecError> {
        let (kind, options) = text.split_once(',').map_or((text, None), |(kind, options)| (kind, Some(options)));
        match (kind, options) {
            ("", None) => Ok(Self::Off),
            ("simple", None) => Ok(Self::Simple),
            ("simple", Some(_)) => Err(TokenSpecError(format!("{text:?}: simple takes no options; write just simple"))),
            ("jwt", options) => Jwt::parse(options.unwrap_or_default()).map(|jwt| Self::Jwt(Arc::new(jwt))),
            _ => Err(TokenSpecError(format!(
                "{text:?} is no kind of token: write simple, or jwt,sign-method=RS256,pub-key=<file>,priv-key=<file>,ttl=5m"
            ))),
        }
    }
}

/// The caller that a valid token identifies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verified {
    /// The name of the user who logged in. The user may have been deleted since.
    pub user: Bytes,
    /// The auth revision (etcd's counter of changes to users and roles) at which the caller counts as authenticated.
    /// For a simple token, this is the current auth revision. For a JSON web token, it is the one at the login.
    pub auth_revision: u64,
}

/// Why a token is refused.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum TokenProblem {
    /// Unknown, expired, malformed, or signed by somebody else.
    Invalid,
    /// The simple token contains this log index, which this member has not applied yet. Retry after it is applied.
    WaitFor(u64),
}

/// The tokens of one member, shared by the threads that serve clients and the thread that applies commands.
///
/// Simple tokens are spread over sixteen shards, each with its own lock. Verifying a token takes the read lock of one
/// shard, and applying a login takes the write lock of one shard.
///
/// Memory is bounded: each shard holds at most `TOKENS_MAX / SHARDS` simple tokens, and the cache of verified JSON web
/// tokens holds at most `JWT_CACHE_MAX`.
pub struct Tokens {
    kind: Kind,
    clock: Arc<dyn Clock>,
    /// See [`Claims::tenant`].
    tenant: u64,
}

enum Kind {
    Simple(Box<SimpleTokens>),
    Jwt {
        jwt: Arc<Jwt>,
        /// A cache of tokens with a valid signature, because a verification costs as much as ten puts. Invalid tokens
        /// are not added, so nobody without a key can evict others.
        verified: RwLock<HashMap<Bytes, Claims>>,
    },
    Off,
}

impl Tokens {
    /// Creates an empty set of tokens of the kind `spec`. Simple tokens stay valid for `simple_ttl` after their last
    /// use; zero means [`SIMPLE_TTL_DEFAULT`].
    pub fn new(spec: TokenSpec, simple_ttl: Duration) -> Self {
        Self::with_clock(spec, simple_ttl, Arc::new(SystemClock(Instant::now())))
    }

    /// Like [`Tokens::new`], but reads the time from `clock`.
    pub fn with_clock(spec: TokenSpec, simple_ttl: Duration, clock: Arc<dyn Clock>) -> Self {
        let kind = match spec {
            TokenSpec::Simple => {
                let ttl = if simple_ttl.is_zero() { SIMPLE_TTL_DEFAULT } else { simple_ttl };
                Kind::Simple(Box::new(SimpleTokens { ttl_ms: ttl.as_millis() as u64, shards: Default::default() }))
            }
            TokenSpec::Jwt(jwt) => Kind::Jwt { jwt, verified: RwLock::default() },
            TokenSpec::Off => Kind::Off,
        };
        Self { kind, clock, tenant: 0 }
    }

    /// Creates an empty set of the same kind for the tenant with this cluster id. No token is valid in both.
    pub fn for_tenant(&self, tenant: u64) -> Self {
        let spec = match &self.kind {
            Kind::Simple(_) => TokenSpec::Simple,
            Kind::Jwt { jwt, .. } => TokenSpec::Jwt(jwt.clone()),
            Kind::Off => TokenSpec::Off,
        };
        Self { tenant, ..Self::with_clock(spec, self.idle_life().unwrap_or_default(), self.clock.clone()) }
    }

    /// How long a simple token stays valid without being used. `None` if this member uses no simple tokens.
    pub fn idle_life(&self) -> Option<Duration> {
        match &self.kind {
            Kind::Simple(table) => Some(Duration::from_millis(table.ttl_ms)),
            Kind::Jwt { .. } | Kind::Off => None,
        }
    }

    /// Returns the random letters for a new simple token, or `None` if this member uses no simple tokens. Applying the
    /// login appends a dot and the login's log index to the letters. The index makes the token unique.
    pub fn new_simple_letters(&self) -> Option<String> {
        const ALPHABET: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
        let Kind::Simple(_) = &self.kind else { return None };
        // A cryptographic generator.
        let mut random = rand::rng();
        Some((0..LETTERS).map(|_| char::from(ALPHABET[random.random_range(0..ALPHABET.len())])).collect())
    }

    /// Makes a simple token valid for a user. Every member calls this when it applies a login.
    pub fn assign_simple(&self, token: &str, user: &str) {
        if let Kind::Simple(table) = &self.kind {
            table.assign(token, user, self.now_ms(), table.ttl_ms);
        }
    }

    /// Like [`Tokens::assign_simple`], for a login that a restarted member replays from its log. The TTL counts from
    /// `login_unix_ms`, so a token that has expired since then is not added.
    pub fn assign_simple_at(&self, token: &str, user: &str, login_unix_ms: u64) {
        let Kind::Simple(table) = &self.kind else { return };
        let age_ms = unix_ms(self.clock.wall()).saturating_sub(login_unix_ms);
        if age_ms < table.ttl_ms {
            table.assign(token, user, self.now_ms(), table.ttl_ms - age_ms);
        }
    }

    /// Signs a JSON web token for a user, valid from `now`. `auth_revision` is the auth revision at the login.
    ///
    /// # Errors
    /// [`Error::TokenVerifyOnly`] if this member has no private key, and [`Error::AuthenticationFailed`] if tokens are
    /// turned off.
    pub fn issue_jwt(&self, user: &str, auth_revision: u64, now: SystemTime) -> Result<String, Error> {
        match &self.kind {
            Kind::Simple(_) => Err(Error::internal("a signed token was asked for, but tokens are simple")),
            Kind::Jwt { jwt, .. } => jwt.sign_in(self.tenant, user, auth_revision, now),
            Kind::Off => Err(Error::AuthenticationFailed),
        }
    }

    /// Verifies a token and returns its user. Using a simple token restarts its TTL. `auth_revision` is the current
    /// auth revision, and `applied_index` the last log index that this member has applied.
    pub fn identify(&self, token: &[u8], auth_revision: u64, applied_index: u64) -> Result<Verified, TokenProblem> {
        match &self.kind {
            Kind::Simple(table) => {
                let index = simple_index(token).ok_or(TokenProblem::Invalid)?;
                if index > applied_index {
                    return Err(TokenProblem::WaitFor(index));
                }
                let user = table.user_of(token, self.now_ms()).ok_or(TokenProblem::Invalid)?;
                Ok(Verified { user, auth_revision })
            }
            Kind::Jwt { jwt, verified } => {
                let claims = self.claims(jwt, verified, token).ok_or(TokenProblem::Invalid)?;
                Ok(Verified { user: claims.user, auth_revision: claims.auth_revision })
            }
            Kind::Off => Err(TokenProblem::Invalid),
        }
    }

    /// Revokes all simple tokens of a user. Called when the user is deleted or gets a new password.
    pub fn drop_user(&self, user: &str) {
        if let Kind::Simple(table) = &self.kind {
            table.retain(|other| other != user.as_bytes());
        }
    }

    /// Revokes all simple tokens. Called when authentication is disabled, and when this member installs a Raft snapshot
    /// whose auth revision differs from the member's.
    pub fn drop_all(&self) {
        if let Kind::Simple(table) = &self.kind {
            table.retain(|_| false);
        }
    }

    fn claims(&self, jwt: &Jwt, verified: &RwLock<HashMap<Bytes, Claims>>, token: &[u8]) -> Option<Claims> {
        let wall = self.clock.wall();
        if let Some(claims) = verified.read().get(token) {
            return claims.is_alive(wall).then(|| claims.clone());
        }
        let claims = jwt.verify(token, wall).filter(|claims| claims.tenant == self.tenant)?;
        let mut verified = verified.write();
        if verified.len() >= JWT_CACHE_MAX {
            verified.retain(|_, claims| claims.is_alive(wall));
        }
        if verified.len() >= JWT_CACHE_MAX {
            // All are alive. Each is verified again at its next use.
            verified.clear();
        }
        verified.insert(Bytes::copy_from_slice(token), claims.clone());
        Some(claims)
    }

    fn now_ms(&self) -> u64 {
        self.clock.monotonic().as_millis() as u64
    }
}

/// Converts `time` to milliseconds since 1970.
pub fn unix_ms(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// The log index of a simple token, `<letters>.<index>`. As in etcd, a sign is refused.
fn simple_index(token: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(token).ok()?;
    let (_, index) = text.split_once('.')?;
    if index.is_empty() || !index.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    index.parse().ok()
}

struct SimpleTokens {
    ttl_ms: u64,
    shards: [RwLock<HashMap<Bytes, SimpleToken>>; SHARDS],
}

struct SimpleToken {
    user: Bytes,
    expires_at_ms: AtomicU64,
}

impl SimpleToken {
    fn expires_at_ms(&self) -> u64 {
        self.expires_at_ms.load(Ordering::Relaxed)
    }
}

impl SimpleTokens {
    fn shard(&self, token: &[u8]) -> &RwLock<HashMap<Bytes, SimpleToken>> {
        // The letters are random, so a simple hash spreads the tokens evenly.
        let mixed =
            token.iter().take(LETTERS).fold(0usize, |sum, byte| sum.wrapping_mul(31).wrapping_add(*byte as usize));
        &self.shards[mixed % SHARDS]
    }

    fn user_of(&self, token: &[u8], now_ms: u64) -> Option<Bytes> {
        let shard = self.shard(token).read();
        let row = shard.get(token).filter(|row| row.expires_at_ms() > now_ms)?;
        let renewed = now_ms + self.ttl_ms;
        if renewed >= row.expires_at_ms() + SLIDE_MS.min(self.ttl_ms / 4) {
            row.expires_at_ms.fetch_max(renewed, Ordering::Relaxed);
        }
        Some(row.user.clone())
    }

    fn assign(&self, token: &str, user: &str, now_ms: u64, life_ms: u64) {
        let mut shard = self.shard(token.as_bytes()).write();
        // Removing expired tokens scans the shard, so it is done only when the size is a power of two. That includes a
        // full shard.
        if shard.len().is_power_of_two() {
            shard.retain(|_, row| row.expires_at_ms() > now_ms);
        }
        if shard.len() >= TOKENS_MAX / SHARDS {
            // Removes the quarter that was unused for the longest time.
            let mut expiries: Vec<_> = shard.values().map(SimpleToken::expires_at_ms).collect();
            let (_, unused, _) = expiries.select_nth_unstable(TOKENS_MAX / SHARDS / 4);
            shard.retain(|_, row| row.expires_at_ms() > *unused);
        }
        let [token, user] = [token, user].map(|text| Bytes::copy_from_slice(text.as_bytes()));
        shard.insert(token, SimpleToken { user, expires_at_ms: AtomicU64::new(now_ms + life_ms) });
    }

    /// Keeps only the tokens of users for which `is_kept` is true.
    fn retain(&self, is_kept: impl Fn(&[u8]) -> bool) {
        self.shards.iter().for_each(|shard| shard.write().retain(|_, row| is_kept(&row.user)));
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    /// A clock that the test moves.
    pub(crate) struct Manual(Mutex<Duration>);

    impl Manual {
        fn advance(&self, by: Duration) {
            *self.0.lock() += by;
        }
    }

    impl Clock for Manual {
        fn monotonic(&self) -> Duration {
            *self.0.lock()
        }

        fn wall(&self) -> SystemTime {
            SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000) + *self.0.lock()
        }
    }

    fn simple() -> (Tokens, Arc<Manual>) {
        let clock = Arc::new(Manual(Mutex::new(Duration::from_secs(5))));
        (Tokens::with_clock(TokenSpec::Simple, Duration::ZERO, clock.clone()), clock)
    }

    fn who(tokens: &Tokens, token: &str) -> Result<Bytes, TokenProblem> {
        tokens.identify(token.as_bytes(), 3, 100).map(|verified| verified.user)
    }

    fn rows(tokens: &Tokens) -> usize {
        let Kind::Simple(table) = &tokens.kind else { panic!("simple") };
        table.shards.iter().map(|shard| shard.read().len()).sum()
    }

    #[test]
    fn a_simple_token_is_letters_and_the_index_of_its_login() {
        let (tokens, _) = simple();
        let text = tokens.new_simple_letters().expect("simple");
        assert!(text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_alphabetic()), "{text}");
        assert_ne!(Some(text.clone()), tokens.new_simple_letters());
        let token = format!("{text}.42");
        tokens.assign_simple(&token, "alice");
        assert_eq!(tokens.identify(token.as_bytes(), 7, 42), Ok(Verified { user: "alice".into(), auth_revision: 7 }));
        assert_eq!(tokens.identify(token.as_bytes(), 7, 41), Err(TokenProblem::WaitFor(42)));
        assert_eq!(tokens.identify(format!("{text}.41").as_bytes(), 7, 42), Err(TokenProblem::Invalid));
    }

    #[test]
    fn a_malformed_simple_token_is_invalid() {
        let (tokens, _) = simple();
        for bad in
            ["", ".", "a", "a.", "a.b", "a.1.2", "a.+1", "a.-1", "a.1 ", "a. 1", "a.0x1", "a.99999999999999999999"]
        {
            assert_eq!(who(&tokens, bad), Err(TokenProblem::Invalid), "{bad:?}");
        }
        assert_eq!(tokens.identify(b"\xff\xfe.1", 1, 1), Err(TokenProblem::Invalid));
        assert_eq!(who(&tokens, "a.18446744073709551615"), Err(TokenProblem::WaitFor(u64::MAX)));
        assert_eq!(who(&tokens, "a.1"), Err(TokenProblem::Invalid), "well formed, never assigned");
    }

    #[test]
    fn every_use_gives_a_simple_token_a_new_life() {
        let (tokens, clock) = simple();
        tokens.assign_simple("used.1", "u");
        tokens.assign_simple("idle.2", "u");
        for _ in 0..10 {
            clock.advance(Duration::from_secs(150));
            assert!(who(&tokens, "used.1").is_ok());
        }
        assert_eq!(who(&tokens, "idle.2"), Err(TokenProblem::Invalid));
        clock.advance(Duration::from_millis(299_999));
        assert!(who(&tokens, "used.1").is_ok());
        clock.advance(Duration::from_secs(300));
        assert_eq!(who(&tokens, "used.1"), Err(TokenProblem::Invalid));
        assert_eq!(who(&tokens, "used.1"), Err(TokenProblem::Invalid), "asking did not revive it");
    }

    #[test]
    fn an_earlier_login_has_the_rest_of_its_life() {
        let (tokens, clock) = simple();
        let now = unix_ms(clock.wall());
        tokens.assign_simple_at("over.1", "u", now - 300_000);
        tokens.assign_simple_at("young.2", "u", now - 200_000);
        tokens.assign_simple_at("ahead.3", "u", now + 10_000_000);
        assert_eq!((who(&tokens, "over.1"), rows(&tokens)), (Err(TokenProblem::Invalid), 2));
        clock.advance(Duration::from_secs(100));
        assert_eq!(who(&tokens, "young.2"), Err(TokenProblem::Invalid));
        clock.advance(Duration::from_secs(199));
        assert!(who(&tokens, "ahead.3").is_ok(), "of a member whose clock is");
        clock.advance(Duration::from_secs(300));
        assert_eq!(who(&tokens, "ahead.3"), Err(TokenProblem::Invalid));
    }

    #[test]
    fn a_dropped_user_keeps_no_token_and_others_do() {
        let (tokens, _) = simple();
        for token in ["a.1", "b.2"] {
            tokens.assign_simple(token, "alice");
        }
        tokens.assign_simple("c.3", "bob");
        tokens.drop_user("alice");
        tokens.drop_user("nobody");
        assert_eq!(
            (who(&tokens, "a.1"), who(&tokens, "b.2")),
            (Err(TokenProblem::Invalid), Err(TokenProblem::Invalid))
        );
        assert_eq!(who(&tokens, "c.3"), Ok("bob".into()));
        tokens.assign_simple("d.4", "alice");
        assert_eq!(who(&tokens, "d.4"), Ok("alice".into()));
        assert_eq!(who(&tokens, "a.1"), Err(TokenProblem::Invalid));
        tokens.drop_user("alice");
        assert_eq!(who(&tokens, "d.4"), Err(TokenProblem::Invalid));
        tokens.drop_all();
        assert_eq!(who(&tokens, "c.3"), Err(TokenProblem::Invalid));
        assert_eq!(rows(&tokens), 0);
    }

    #[test]
    fn expired_tokens_are_removed() {
        let (tokens, clock) = simple();
        for login in 0..100_000u32 {
            clock.advance(Duration::from_secs(1));
            tokens.assign_simple(&format!("t{login}.1"), &format!("user-{}", login % 1000));
        }
        assert!(rows(&tokens) <= 1000, "{} rows, of which 300 have not expired", rows(&tokens));
    }

    #[test]
    fn a_flood_of_logins_does_not_evict_a_used_token() {
        let (tokens, clock) = simple();
        tokens.assign_simple("busy.1", "service");
        for login in 0..1_000_000u32 {
            if login % 20_000 == 0 {
                clock.advance(Duration::from_secs(2));
                assert_eq!(who(&tokens, "busy.1"), Ok("service".into()), "after {login} logins");
            }
            tokens.assign_simple(&format!("t{login}.1"), "flood");
        }
        assert!((TOKENS_MAX / 2..=TOKENS_MAX).contains(&rows(&tokens)), "{} rows", rows(&tokens));
        assert_eq!(who(&tokens, "t999999.1"), Ok("flood".into()));
        assert_eq!(who(&tokens, "t0.1"), Err(TokenProblem::Invalid), "it was unused for the longest time");
    }

    #[test]
    fn an_empty_kind_issues_and_accepts_no_token() {
        let tokens = Tokens::new("".parse().expect("etcd starts with it"), Duration::ZERO);
        assert_eq!(tokens.new_simple_letters(), None);
        assert_eq!(tokens.issue_jwt("alice", 1, SystemTime::UNIX_EPOCH), Err(Error::AuthenticationFailed));
        tokens.assign_simple("a.1", "alice");
        assert_eq!(who(&tokens, "a.1"), Err(TokenProblem::Invalid), "another member has issued it");
    }

    #[test]
    fn a_wrong_kind_of_token_is_explained() {
        assert_eq!("simple".parse(), Ok(TokenSpec::Simple));
        for (text, words) in
            [("Simple", "no kind of token"), ("simple,ttl=1m", "takes no options"), ("rot13", "write simple, or jwt")]
        {
            let error = text.parse::<TokenSpec>().expect_err(text);
            assert!(error.0.contains(words), "{text:?}: {error}");
        }
    }

    #[test]
    fn a_web_token_counts_only_in_its_own_tenant() {
        let clock = Arc::new(Manual(Mutex::new(Duration::ZERO)));
        let jwt = Arc::new(Jwt::with_secret(b"a secret of thirty-two characters", Duration::from_secs(300)));
        let outside = Tokens::with_clock(TokenSpec::Jwt(jwt), Duration::ZERO, clock.clone());
        let stores = [outside.for_tenant(1), outside.for_tenant(2), outside];
        for (issuer, tokens) in stores.iter().enumerate() {
            let token = tokens.issue_jwt("root", 9, clock.wall()).expect("signs");
            let accepted = stores.each_ref().map(|tokens| tokens.identify(token.as_bytes(), 9, 0).is_ok());
            assert_eq!(accepted, [0, 1, 2].map(|store| store == issuer));
        }
    }

    #[test]
    fn web_tokens_are_remembered_within_a_bound_until_they_expire() {
        let clock = Arc::new(Manual(Mutex::new(Duration::ZERO)));
        let jwt = Arc::new(Jwt::with_secret(b"a secret of thirty-two characters", Duration::from_secs(300)));
        let tokens = Tokens::with_clock(TokenSpec::Jwt(jwt), Duration::ZERO, clock.clone());
        assert_eq!(tokens.new_simple_letters(), None);
        let token = tokens.issue_jwt("alice", 9, clock.wall()).expect("signs");
        for _ in 0..2 {
            let verified = tokens.identify(token.as_bytes(), 12, 0);
            assert_eq!(verified, Ok(Verified { user: "alice".into(), auth_revision: 9 }));
        }
        for number in 0..JWT_CACHE_MAX + 10 {
            let other = tokens.issue_jwt(&format!("u{number}"), 9, clock.wall()).expect("signs");
            assert!(tokens.identify(other.as_bytes(), 9, 0).is_ok());
            let Kind::Jwt { verified, .. } = &tokens.kind else { panic!("jwt") };
            assert!(verified.read().len() <= JWT_CACHE_MAX);
        }
        clock.advance(Duration::from_secs(299));
        assert!(tokens.identify(token.as_bytes(), 9, 0).is_ok());
        clock.advance(Duration::from_secs(1));
        assert_eq!(tokens.identify(token.as_bytes(), 9, 0), Err(TokenProblem::Invalid), "remembered, but over");
        let mut forged = token.into_bytes();
        let middle = forged.len() / 2;
        forged[middle] ^= 1;
        assert_eq!(tokens.identify(&forged, 9, 0), Err(TokenProblem::Invalid));
    }
}
