//! Authenticates and authorizes the calls of clients, as one step of the [admission](crate::admission). [`Access`]
//! identifies the user by token or client certificate, and applies the rules of [`authorize`] to this member's current
//! table of users and roles. The result is the caller's [`Identity`] or etcd's error.
//!
//! While authentication is disabled, a check costs one atomic load. The caller's identity is then `None` in all
//! functions here.

use std::ops::ControlFlow;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use daymark_core::any_request::AnyRequest;
use daymark_core::command::Identity;
use daymark_core::error::{Code, Error};
use daymark_core::request::Context;
use daymark_core::response::Reservation;
use daymark_core::subject::{Client, KEY_BYTES_MAX};
use daymark_state::apply::state::lease;
use daymark_state::auth::authorize;
use daymark_state::auth::table::AuthTable;
use daymark_state::auth::token::TokenProblem;
use daymark_state::check;
use daymark_state::published::Published;
use tokio::sync::Semaphore;

use crate::config::requests::Settings;
use crate::pool::Pool;
use crate::read::Reader;

/// A renewal requires the permission to write every key of the lease. The check reads this many bytes of keys, and then
/// lets the net thread run other tasks before it continues.
pub const LEASE_KEYS_INLINE_BYTES_MAX: usize = 64 << 10;
/// A call such as Lock waits for other clients. Meanwhile, the member renews the caller's auth token this many times
/// within the token's lifetime. So the token is valid when the wait ends.
pub const TOKEN_USES_IN_LIFE: u32 = 3;
/// Calls of one net thread whose refusal is being delayed by [`TOKEN_WAIT`]. Further ones are refused without the
/// delay. Anybody can make up a token that causes the delay, so the number needs a bound.
pub const TOKEN_WAITS_MAX: usize = 64;
/// A simple auth token contains the index of the log entry that issued it. If this member has not applied that index
/// even after a read barrier, the member refuses the token after this delay. Such a token is made up, or was issued
/// before a restore. etcd waits for the index until the client gives up, mostly after five seconds. This delay is
/// shorter, so the client gets the refusal and logs in again.
pub const TOKEN_WAIT: Duration = Duration::from_secs(1);

/// The caller, as far as it is known without waiting.
enum Identified {
    Caller(Option<Identity>),
    /// The token may be assigned, or permissions granted, by a log entry that is not applied yet.
    NotYet,
}

/// Why a watcher is not created.
#[derive(Debug)]
pub enum Refusal {
    /// The caller may not read the range. The text is the `cancel_reason` of the response.
    Denied(String),
    /// The caller cannot be identified at the moment, for example because there is no leader. The error ends the whole
    /// watch stream, and the client then retries. A client would not retry after `Denied`.
    Unidentified(Error),
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        match error {
            Error::InvalidAuthToken
            | Error::OldAuthRevision
            | Error::UserNameEmpty
            | Error::PermissionDenied
            | Error::TenantSplit => Self::Denied(format!("rpc error: code = {:?} desc = {error}", error.code())),
            // The token could not be checked. These errors become a timeout, because etcd's client would otherwise give
            // up all watches of the stream.
            Error::NoLeader => Self::Unidentified(Error::TimedOut),
            error if error.code() != Code::Unavailable => Self::Unidentified(Error::TimedOut),
            error => Self::Unidentified(error),
        }
    }
}

/// Identifies and authorizes callers. Each thread that serves client connections has its own `Access`.
pub struct Access {
    reader: Rc<Reader>,
    published: Arc<Published>,
    settings: Arc<Settings>,
    pool: Pool,
    /// Bounds the callers that wait for an unknown token.
    token_waits: Semaphore,
}

impl Access {
    /// Creates an `Access` that gets the current users, roles and tokens from `reader`.
    pub fn new(reader: Rc<Reader>, published: Arc<Published>, settings: Arc<Settings>, pool: Pool) -> Self {
        Self { reader, published, settings, pool, token_waits: Semaphore::new(TOKEN_WAITS_MAX) }
    }

    /// Authorizes a request and returns the caller's identity. For a write, the identity becomes part of the Raft
    /// command. Returns `None` while authentication is disabled, and for a request that needs no identity.
    ///
    /// Permissions are checked again when a write is applied. If that check is certain to fail, this function refuses
    /// the write, so that the write takes no log entry.
    pub(crate) async fn authorize(
        &self,
        context: &Context,
        request: AnyRequest<'_>,
    ) -> Result<Option<Identity>, Error> {
        if !self.auth_enabled() || !authorize::needs_identity(request) {
            return Ok(None);
        }
        if let Identified::Caller(caller) = self.identify_now(context)? {
            match (authorize::any_request(&self.published.auth.load(), caller.as_ref(), request), request) {
                (Ok(()), _) => return Ok(caller),
                (Err(_), AnyRequest::Unary(unary)) if check::is_authorized_again(unary) => {}
                (Err(_), AnyRequest::LeaseRenewal(_)) => {}
                (Err(refusal), _) => return Err(refusal),
            }
        }
        // Boxed, so that this rare case does not make every call larger.
        Box::pin(self.authorize_late(context, request)).await
    }

    async fn authorize_late(&self, context: &Context, request: AnyRequest<'_>) -> Result<Option<Identity>, Error> {
        // This member may not have applied the token, or permissions that were granted through another one.
        self.reader.read_barrier(context).await?;
        let Identified::Caller(caller) = self.identify_now(context)? else { return Err(Error::InvalidAuthToken) };
        let refused = authorize::any_request(&self.published.auth.load(), caller.as_ref(), request);
        if let (Err(_), AnyRequest::Unary(request)) = (&refused, request)
            && check::is_write_to_keys(request)
        {
            check::request_size(request, self.settings.max_request_bytes)?;
            // Alarms are reported before missing permissions.
            check::alarms(request, &self.published.alarms.load())?;
        }
        refused.map(|()| caller)
    }

    /// Fails with [`Error::OldAuthRevision`] if users or permissions have changed since the caller was authorized. Call
    /// this function after a read, because the data may be newer than the permissions that allowed the read.
    pub fn confirm(&self, caller: Option<&Identity>) -> Result<(), Error> {
        match caller {
            Some(_) => authorize::confirm(&self.published.auth.load(), caller),
            None => Ok(()),
        }
    }

    /// Tells who makes a call, for logs, traces and `daymark top`. While authentication is disabled, the name in the
    /// client's certificate counts as its user. A long name is cut, as keys are.
    pub fn client(&self, context: &Context) -> Client {
        if let Some(tenant) = &self.published.tenant {
            return client_in(&tenant.record().name, context);
        }
        let identified = if self.auth_enabled() { self.identify_now(context) } else { Ok(Identified::Caller(None)) };
        let mut user = match (identified, &context.caller.certificate_name) {
            (Ok(Identified::Caller(Some(caller))), _) => caller.user,
            (Ok(Identified::Caller(None)), Some(name)) => Bytes::copy_from_slice(name.as_bytes()),
            _ => Bytes::new(),
        };
        user.truncate(KEY_BYTES_MAX);
        Client { peer: context.caller.peer, user, is_tenant: false }
    }

    /// The user whose valid token or certificate the caller shows, as far as this member knows now. There is none while
    /// authentication is disabled.
    pub fn known_caller(&self, context: &Context) -> Option<Identity> {
        match self.identify_now(context) {
            Ok(Identified::Caller(caller)) => caller,
            Ok(Identified::NotYet) | Err(_) => None,
        }
    }

    /// Whether authentication is enabled.
    pub fn auth_enabled(&self) -> bool {
        self.published.is_auth_enabled()
    }

    /// Checks that the caller may write every key that is attached to lease `id`. Renewing or revoking a lease requires
    /// this permission, because both operations decide when the keys are deleted.
    ///
    /// The keys are read in short steps, however many there are. In the pool of long reads, the check could wait
    /// behind one, and the lease could expire meanwhile.
    pub async fn permit_renewal(&self, context: &Context, caller: Option<&Identity>, id: i64) -> Result<(), Error> {
        if caller.is_none() || authorize::is_root(&self.published.auth.load(), caller) {
            return Ok(());
        }
        let mut first = Bytes::new();
        loop {
            let read = self.reader.rows(context, move |keyspace| {
                Ok(lease::attached_keys_from(keyspace, id, &first, LEASE_KEYS_INLINE_BYTES_MAX)?)
            });
            let (keys, next) = read.await?;
            self.permit_writes(caller, &keys)?;
            let Some(next) = next else { return Ok(()) };
            first = next;
            // The keys are freed first, because many renewals may wait here at the same time.
            drop(keys);
            daymark_core::threads::yield_turn().await;
        }
    }

    fn permit_writes(&self, caller: Option<&Identity>, keys: &[Bytes]) -> Result<(), Error> {
        let table = self.published.auth.load();
        if authorize::is_root(&table, caller) {
            return Ok(());
        }
        keys.iter().try_for_each(|key| authorize::write_key(&table, caller, key))?;
        self.unchanged(&table)
    }

    /// Returns the keys that are attached to lease `id`, in order. Fails if the caller may not read one of them, or if
    /// the list is too large for a response.
    pub async fn readable_keys(
        &self,
        context: &Context,
        caller: Option<&Identity>,
        id: i64,
        mut reservation: Reservation,
    ) -> Result<Vec<Bytes>, Error> {
        let table = self.published.auth.load_full();
        let is_asked = caller.is_some() && !authorize::is_root(&table, caller);
        let (keyspace, caller, rights) = (self.published.keyspace.clone(), caller.cloned(), table.clone());
        let keys = self.pool.run(context.payer(), move |waits| {
            let (mut keys, mut bytes) = (Vec::new(), 0);
            let mut take = |key: &[u8]| {
                waits.check()?;
                if is_asked {
                    authorize::read_key(&rights, caller.as_ref(), key)?;
                }
                bytes += key.len() + size_of::<Bytes>();
                reservation.grow_to(bytes)?;
                keys.push(Bytes::copy_from_slice(key));
                Ok(())
            };
            let mut taken = Ok(());
            lease::visit_keys_of(&keyspace, id, &mut |key| {
                taken = take(key);
                if taken.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            taken.map(|()| keys)
        });
        let keys = keys.await?;
        if is_asked {
            self.unchanged(&table)?;
        }
        Ok(keys)
    }

    /// Checks that the caller may list all leases. Listing them requires read permission for every key that has a
    /// lease.
    pub async fn permit_list_of_leases(&self, context: &Context, caller: Option<&Identity>) -> Result<(), Error> {
        if caller.is_none() {
            return Ok(());
        }
        let table = self.published.auth.load_full();
        let reads_all = |who: &Identity| table.user(&who.user).is_some_and(|user| user.may_read_everything());
        if authorize::is_root(&table, caller) {
            return Ok(());
        }
        let is_current = authorize::confirm(&table, caller).is_ok();
        if !(is_current && caller.is_some_and(reads_all)) {
            let (keyspace, caller, table) = (self.published.keyspace.clone(), caller.cloned(), table.clone());
            self.pool
                .run(context.payer(), move |waits| {
                    let mut permitted = Ok(());
                    lease::visit_attached_keys(&keyspace, &mut |key| {
                        permitted = waits.check();
                        if permitted.is_ok() {
                            permitted = authorize::read_key(&table, caller.as_ref(), key);
                        }
                        if permitted.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
                    })?;
                    permitted
                })
                .await?;
        }
        self.unchanged(&table)
    }

    /// Fails if users or permissions have changed since `table` was read. The auth revision of the caller's token is
    /// not checked here: as in etcd, an old one matters only if a key had to be checked.
    fn unchanged(&self, table: &AuthTable) -> Result<(), Error> {
        if self.published.auth.load().revision() == table.revision() { Ok(()) } else { Err(Error::OldAuthRevision) }
    }

    /// Sleeps for a moment if the caller's token names a log index that this member has not applied. (A simple token,
    /// etcd's default kind, contains the index of the log entry that assigned it.) The front end calls this before it
    /// returns [`Error::InvalidAuthToken`]. etcd waits for such an index until the caller gives up. Daymark bounds the
    /// time and the number of waiting callers, because anybody can make up such a token.
    pub async fn delay_refusal(&self, context: &Context) {
        if let Ok(Identified::NotYet) = self.identify_now(context)
            && let Ok(_place) = self.token_waits.try_acquire()
        {
            tokio::time::sleep(TOKEN_WAIT).await;
        }
    }

    /// Awaits `waiting`, and meanwhile keeps the caller's simple token alive. Such a token expires when it is not used
    /// for a while, so this function uses it regularly. With an expired token, the caller's next request would fail,
    /// for example the one that releases a lock.
    pub async fn with_token_in_use<T>(&self, context: &Context, waiting: impl Future<Output = T>) -> T {
        let life = self.published.tokens.idle_life().filter(|_| context.caller.token.is_some());
        let Some(life) = life else { return waiting.await };
        let mut waiting = pin!(waiting);
        loop {
            if let Ok(done) = tokio::time::timeout(life / TOKEN_USES_IN_LIFE, &mut waiting).await {
                return done;
            }
            // The result is ignored: the token is checked when it is needed.
            let _ = self.identify_now(context);
        }
    }

    /// Identifies the caller by token or else by certificate. There is no identity while authentication is disabled,
    /// and then no permissions are needed.
    fn identify_now(&self, context: &Context) -> Result<Identified, Error> {
        let published = &self.published;
        let table = published.auth.load();
        if !table.is_enabled() {
            return Ok(Identified::Caller(None));
        }
        let Some(token) = &context.caller.token else {
            return Ok(Identified::Caller(by_certificate(&table, context)));
        };
        match published.tokens.identify(token, table.revision(), published.applied_index()) {
            Ok(verified) => {
                let identity = Identity { user: verified.user, auth_revision: verified.auth_revision };
                Ok(Identified::Caller(Some(identity)))
            }
            Err(TokenProblem::Invalid) => Err(Error::InvalidAuthToken),
            Err(TokenProblem::WaitFor(_)) => Ok(Identified::NotYet),
        }
    }
}

/// Describes a caller in the tenant `name`. Those who read logs and `daymark top` are not the tenant's users.
pub fn client_in(name: &str, context: &Context) -> Client {
    Client {
        peer: context.caller.peer,
        user: format!("{}{name}", daymark_core::subject::TENANT_PREFIX).into(),
        is_tenant: true,
    }
}

/// Returns a context for the later steps of a call whose `caller` was identified at its start. The new context carries
/// the user's name in `certificate_name`, and has no token that could expire. Each step is still authorized with the
/// permissions that the user has at that time. Use this context only for steps that return no data to the client.
pub fn context_of_user(context: &Context, caller: Option<&Identity>) -> Context {
    match caller.and_then(|caller| std::str::from_utf8(&caller.user).ok()) {
        Some(user) => context.with_caller(|caller| (caller.token, caller.certificate_name) = (None, Some(user.into()))),
        None => context.clone(),
    }
}

fn by_certificate(table: &AuthTable, context: &Context) -> Option<Identity> {
    let name = context.caller.certificate_name.as_ref()?.as_bytes();
    // The name in the table is shared, so this costs no allocation.
    let user = table.user_name(name).unwrap_or_else(|| Bytes::copy_from_slice(name));
    Some(Identity { user, auth_revision: table.revision() })
}
