//! Hashes and checks passwords with bcrypt. The Auth service calls [`Passwords`] for each login and each new password.
//! One bcrypt run keeps a core busy for about 55 ms at the default cost. Passwords are never logged.
//!
//! A flood of logins must neither slow down other requests nor keep other users from logging in:
//!
//! - Only a few passwords are checked at a time, on threads of low priority. Further logins wait in order.
//! - Only one password of each user is checked at a time. So a flood of guesses at one user's password delays the login
//!   of another user by only one check.
//! - After a restart, thousands of clients may log in at once with the same user and password. One check serves all of
//!   these logins. If the password is wrong, the waiting clients are refused after random delays, so that they do not
//!   all retry at once.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};
use std::time::Duration;

use daymark_core::allowance::Allowance;
use daymark_core::error::Error;
use daymark_core::threads;
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};
use zeroize::Zeroizing;

/// bcrypt ignores the rest of a longer password; etcd refuses to hash one.
pub const PASSWORD_BYTES_MAX: usize = 72;
/// The costs that bcrypt accepts, as powers of two.
const COSTS: RangeInclusive<u32> = 4..=31;
/// etcd's default.
const COST_DEFAULT: u32 = 10;
/// There is one thread for each four cores, but at least one and at most this many.
const THREADS_MAX: usize = 4;
/// So many checks run at normal priority, and one more in each interval: 7 % of a core at the default cost.
const ORDINARY_CHECKS: u32 = 8;
const ORDINARY_INTERVAL: Duration = Duration::from_secs(1);
/// Niceness of the threads for further checks: a busy core gives them a tenth of its time. With less, nobody could log
/// in to a busy member.
const THREAD_NICE: i32 = 10;
/// How long a login waits for the other logins of its user, and then again for a thread. Clients have given up by then.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// A login with the same wrong password as the last one needs no check. Its refusal is delayed by this time on average.
const WRONG_AGAIN_DELAY: Duration = Duration::from_secs(1);
/// Most logins of one user at the same time, some kilobytes each. More are refused at once. The largest ordinary use
/// is a cluster of 5,000 nodes whose agents share a user.
const LOGINS_PER_USER_MAX: usize = 16_384;
/// All unknown names together are treated like this many users. Otherwise a flood of unknown names would keep real
/// users from logging in.
const UNKNOWN_USERS_MAX: u64 = 16;

/// Hashes and checks passwords. The limits on concurrent checks apply to a value and all of its clones together.
#[derive(Clone)]
pub struct Passwords(Arc<Shared>);

struct Shared {
    threads: Arc<Semaphore>,
    ordinary: Mutex<Allowance>,
    /// The users that are logging in. The key is the bcrypt hash of the password.
    users: Mutex<BTreeMap<String, Weak<User>>>,
    /// Distributes unknown names over [`UNKNOWN_USERS_MAX`] hashes. It is random, so nobody can tell which names
    /// share a hash.
    unknown: RandomState,
}

/// This is locked while a password of the user is checked, and dropped after the last login of the user.
type User = tokio::sync::Mutex<LastPasswords>;

/// The last right and the last wrong password.
#[derive(Default)]
struct LastPasswords {
    right: Option<Secret>,
    wrong: Option<Secret>,
}

impl Default for Passwords {
    fn default() -> Self {
        Self::with_threads(1)
    }
}

impl Passwords {
    /// Uses up to a quarter of the machine's `cores`.
    pub fn for_cores(cores: usize) -> Self {
        Self::with_threads((cores / 4).clamp(1, THREADS_MAX))
    }

    /// Checks at most `count` passwords at a time, whatever the size of the machine.
    pub fn with_threads(count: usize) -> Self {
        let threads = Arc::new(Semaphore::new(count));
        let ordinary = Mutex::new(Allowance::new(ORDINARY_CHECKS, ORDINARY_INTERVAL));
        Self(Arc::new(Shared { threads, ordinary, users: Mutex::default(), unknown: RandomState::new() }))
    }

    /// Returns the bcrypt hash of a password. A `cost` that bcrypt does not accept is replaced by the default, 10.
    ///
    /// # Errors
    /// [`Error::PasswordTooLong`] if the password has more than 72 bytes, and [`Error::TooManyRequests`] if no thread
    /// becomes free in time.
    pub async fn hash(&self, password: String, cost: u32) -> Result<String, Error> {
        let is_too_long = password.len() > PASSWORD_BYTES_MAX;
        let password = Secret::from(password);
        if is_too_long {
            return Err(Error::PasswordTooLong);
        }
        let hashed = self.run(move || bcrypt::hash_with_result(&*password.0, effective_cost(cost))).await?;
        let parts = hashed.map_err(|error| Error::internal(format!("bcrypt: {error}")))?;
        // etcd writes this version.
        Ok(parts.format_for_version(bcrypt::Version::TwoA))
    }

    /// Whether `hash` was made from this password. The result is false if `hash` is not a bcrypt hash.
    ///
    /// # Errors
    /// [`Error::TooManyRequests`] if the check cannot start in time, or if too many logins of the same user are in
    /// progress. `hash` identifies the user.
    pub async fn verify(&self, password: Secret, hash: String) -> Result<bool, Error> {
        let user = self.user(&hash);
        if Arc::strong_count(&user) > LOGINS_PER_USER_MAX {
            return Err(Error::TooManyRequests);
        }
        let mut checked = in_time(user.lock_owned()).await?;
        if checked.right.as_ref() == Some(&password) {
            return Ok(true);
        }
        if checked.wrong.as_ref() == Some(&password) {
            // This keeps the login in the count of the user until it is answered.
            let _user = OwnedMutexGuard::mutex(&checked).clone();
            drop(checked);
            // The delay is random, because clients that are answered together would retry together.
            sleep(WRONG_AGAIN_DELAY.mul_f64(0.5 + rand::random::<f64>())).await;
            return Ok(false);
        }
        // The thread holds the lock of the user until the check ends, even if the caller has left.
        let shared = self.0.clone();
        self.run(move || {
            let is_right = bcrypt::verify(&*password.0, &hash).unwrap_or(false);
            // A script that logs in for each command is no flood, however quick it is.
            let is_alone = || shared.users.lock().values().map(Weak::strong_count).sum::<usize>() == 1;
            if is_right && is_alone() {
                shared.ordinary.lock().give_back();
            }
            let last = if is_right { &mut checked.right } else { &mut checked.wrong };
            *last = Some(password);
            is_right
        })
        .await
    }

    /// Returns a dummy hash to pass to [`Passwords::verify`] when no user has this name. No password matches the dummy
    /// hash, but the check takes as long as for a real user. So the response time does not reveal which users exist.
    pub fn hash_of_unknown(&self, name: &str, cost: u32) -> String {
        const REST: &str = "....................................................";
        let place = b'a' + (self.0.unknown.hash_one(name) % UNKNOWN_USERS_MAX) as u8;
        format!("$2a${:02}${}{REST}", effective_cost(cost), char::from(place))
    }

    fn user(&self, hash: &str) -> Arc<User> {
        let mut users = self.0.users.lock();
        if let Some(user) = users.get(hash).and_then(Weak::upgrade) {
            return user;
        }
        users.retain(|_, user| user.strong_count() > 0);
        let user = Arc::default();
        users.insert(hash.to_owned(), Arc::downgrade(&user));
        user
    }

    /// Runs `slow` on a thread of its own, in a flood at low priority. If all threads are busy, it waits for one.
    async fn run<T: Send + 'static>(&self, slow: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        let permit = in_time(self.0.threads.clone().acquire_owned()).await?;
        let (reply, answer) = oneshot::channel();
        let is_ordinary = self.0.ordinary.lock().take(Instant::now().into_std());
        let thread = threads::spawn_thread("password", if is_ordinary { || () } else { lower_priority }, move || {
            // The caller may have left.
            let _ = reply.send(slow());
            drop(permit);
        });
        thread.map_err(|error| Error::internal(format!("cannot start a thread for a password: {error}")))?;
        answer.await.map_err(|_| Error::Stopped)
    }
}

async fn in_time<T>(place: impl Future<Output = T>) -> Result<T, Error> {
    timeout(WAIT_MAX, place).await.map_err(|_| Error::TooManyRequests)
}

fn lower_priority() {
    threads::priority::lower_by(THREAD_NICE);
}

/// Returns `cost` if bcrypt accepts it, and otherwise etcd's default of 10.
pub fn effective_cost(cost: u32) -> u32 {
    if COSTS.contains(&cost) { cost } else { COST_DEFAULT }
}

/// The first 72 bytes of a password. bcrypt ignores any further bytes, so a waiting login need not keep them. The
/// stored bytes are erased when the `Secret` is dropped.
#[derive(Clone)]
pub struct Secret(Zeroizing<Vec<u8>>);

/// The time of a comparison does not reveal how many bytes of a guessed password are right.
impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        aws_lc_rs::constant_time::verify_slices_are_equal(&self.0, &other.0).is_ok()
    }
}

impl From<String> for Secret {
    fn from(password: String) -> Self {
        let password = Zeroizing::new(password.into_bytes());
        Self(Zeroizing::new(password[..password.len().min(PASSWORD_BYTES_MAX)].to_vec()))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_util::FutureExt;
    use futures_util::future::join_all;

    use super::*;

    fn secret(password: &str) -> Secret {
        password.to_owned().into()
    }

    fn on_runtime<T>(test: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime").block_on(test)
    }

    #[test]
    fn any_number_of_clients_may_share_a_user() {
        on_runtime(async {
            let passwords = Passwords::default();
            let hash = passwords.hash("right".into(), 8).await.expect("hashes");
            for (password, is_right) in [("right", true), ("wrong", false)] {
                let clients = (0..LOGINS_PER_USER_MAX).map(|_| passwords.verify(secret(password), hash.clone()));
                assert!(join_all(clients).await.iter().all(|result| result == &Ok(is_right)), "{password}");
            }
        });
    }

    #[test]
    fn only_a_flood_runs_at_low_priority() {
        on_runtime(async {
            let own_nice = || rustix::process::getpriority_process(Some(rustix::thread::gettid())).expect("its own");
            let (passwords, mut nices) = (Passwords::default(), Vec::new());
            for _ in 0..100 {
                nices.push(passwords.run(own_nice).await.expect("a thread"));
            }
            assert_eq!(nices[..ORDINARY_CHECKS as usize], [own_nice(); ORDINARY_CHECKS as usize]);
            assert!(nices.iter().any(|nice| *nice >= THREAD_NICE), "{nices:?}");
        });
    }

    #[test]
    fn right_logins_in_a_row_are_no_flood() {
        on_runtime(async {
            let passwords = Passwords::default();
            let hash = passwords.hash("right".into(), 4).await.expect("hashes");
            for _ in 0..50 {
                assert_eq!(passwords.verify(secret("right"), hash.clone()).await, Ok(true));
            }
            assert!(passwords.0.ordinary.lock().take(Instant::now().into_std()));
        });
    }

    #[test]
    fn a_flood_of_guesses_for_one_user_holds_up_no_other() {
        on_runtime(async {
            let passwords = Passwords::with_threads(1);
            let [alice, bob] = ["alice", "bob"].map(|password| passwords.hash(password.into(), 4));
            let (alice, bob) = (alice.await.expect("hashes"), bob.await.expect("hashes"));
            let done = RefCell::new(Vec::new());
            let log_in = async |password: String, hash: &str| {
                let is_right = passwords.verify(secret(&password), hash.to_owned()).await;
                done.borrow_mut().push((password, is_right));
            };
            let guesses = join_all((0..100).map(|guess| log_in(guess.to_string(), &alice)));
            futures_util::join!(guesses, log_in("bob".into(), &bob));
            let place = done.borrow().iter().position(|login| *login == ("bob".into(), Ok(true)));
            assert!(place.is_some_and(|place| place <= 2), "{place:?}");
        });
    }

    #[test]
    fn more_logins_of_a_user_than_allowed_are_refused_at_once() {
        on_runtime(async {
            // No thread: all of them wait.
            let passwords = Passwords::with_threads(0);
            let log_in = |hash: &str| Box::pin(passwords.verify(secret("x"), hash.into()));
            let mut logins: Vec<_> = (0..LOGINS_PER_USER_MAX).map(|_| log_in("alice")).collect();
            assert!(logins.iter_mut().all(|login| login.now_or_never().is_none()));
            assert_eq!(log_in("alice").now_or_never(), Some(Err(Error::TooManyRequests)));
            assert_eq!(log_in("bob").now_or_never(), None, "another user has a place");
            logins.pop();
            assert_eq!(log_in("alice").now_or_never(), None, "a client that leaves makes room");
            drop(logins);
            passwords.user("carol");
            assert_eq!(passwords.0.users.lock().len(), 1, "nothing is kept of the others");
        });
    }

    #[test]
    fn unknown_names_share_few_places() {
        let passwords = Passwords::default();
        let hashes: std::collections::BTreeSet<_> =
            (0..1000).map(|name| passwords.hash_of_unknown(&name.to_string(), 4)).collect();
        assert_eq!(hashes.len() as u64, UNKNOWN_USERS_MAX);
        for hash in hashes {
            assert!(hash.starts_with("$2a$04$") && matches!(bcrypt::verify("", &hash), Ok(false)), "{hash}");
        }
        assert!(passwords.hash_of_unknown("x", 0).starts_with("$2a$10$"));
    }

    #[test]
    fn a_password_verifies_against_its_hash_only() {
        on_runtime(async {
            let passwords = Passwords::default();
            let hash = passwords.hash("correct horse".into(), 4).await.expect("hashes");
            assert!(hash.starts_with("$2a$04$") && hash.len() == 60, "{hash}");
            assert_eq!(passwords.verify(secret("correct horse"), hash.clone()).await, Ok(true));
            for wrong in ["", "correct hors", "correct horse ", "Correct horse"] {
                assert_eq!(passwords.verify(secret(wrong), hash.clone()).await, Ok(false), "{wrong:?}");
            }
            assert_ne!(hash, passwords.hash("correct horse".into(), 4).await.expect("hashes"), "salted");
            for broken in ["", "$2a$04$", "plain", "$2a$99$xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx"] {
                assert_eq!(passwords.verify(secret("correct horse"), broken.into()).await, Ok(false), "{broken:?}");
            }
        });
    }

    /// From the test vectors of the original implementation.
    #[test]
    fn hashes_of_other_implementations_verify() {
        for (password, hash, is_right) in [
            ("U*U", "$2a$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW", true),
            ("", "$2a$05$CCCCCCCCCCCCCCCCCCCCC.7uG0VCzI2bS7j6ymqJi9CdcdxiRTWNy", true),
            ("U*V", "$2a$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW", false),
        ] {
            let verified = on_runtime(Passwords::default().verify(secret(password), hash.into()));
            assert_eq!(verified, Ok(is_right), "{password}");
        }
    }

    #[test]
    fn lengths_and_costs_are_those_of_etcd() {
        on_runtime(async {
            let (passwords, longest) = (Passwords::default(), "x".repeat(PASSWORD_BYTES_MAX));
            let hash = passwords.hash(longest.clone(), 4).await.expect("72 bytes are fine");
            assert_eq!(passwords.verify(secret(&longest), hash.clone()).await, Ok(true));
            let longer = format!("{longest}y");
            assert_eq!(passwords.verify(secret(&longer), hash).await, Ok(true), "the rest is ignored");
            assert_eq!(passwords.hash(longer, 4).await, Err(Error::PasswordTooLong));
        });
        assert_eq!([0, 3, 4, 10, 31, 32].map(effective_cost), [10, 10, 4, 10, 31, 10]);
    }
}
