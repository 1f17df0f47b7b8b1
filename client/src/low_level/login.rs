//! Gets and renews the auth token of a client, with etcd's `Authenticate` call. `retry::with_token` asks for a token
//! before the first call, and for a new one when the server refuses the old one. At most one login is in progress, and
//! all calls that need it wait for it. Debug output never shows the password or the token.

use std::{
    sync::{Arc, Mutex},
    time::Instant,
};

use daymark_api::etcdserverpb::{AuthenticateRequest, auth_client::AuthClient};
use tonic::{
    Code, Request,
    metadata::{Ascii, MetadataValue},
};

use super::{
    channel::Pool,
    config::{Credentials, REQUEST_TIMEOUT},
    error::{ClientError, Result},
    member::Channel,
    refusal::Refusal,
    retry,
    tenant::Selection,
};

/// Identifies the token that a call was sent with. It grows with every login.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Generation(u64);

/// The token of a client, and how to get another one.
#[derive(Debug)]
pub(crate) struct Login {
    /// `None` if the client was created with a token, which cannot be renewed.
    credentials: Option<Credentials>,
    /// The tenant that a login names. It differs from that of the calls after `Client::in_tenant`.
    tenant: Option<Arc<Selection>>,
    token: Mutex<Token>,
    /// Locked during a login. Has the time and the error of the last failed login.
    under_way: Arc<tokio::sync::Mutex<Option<(Instant, ClientError)>>>,
}

#[derive(Clone, Default)]
struct Token {
    /// 0 before the first login.
    generation: u64,
    /// Absent while authentication is off.
    value: Option<MetadataValue<Ascii>>,
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Token({})", self.generation)
    }
}

impl Login {
    /// Creates a login that has no token yet, and gets one with `credentials` when it is first needed.
    pub(crate) fn new(credentials: Credentials, tenant: Option<Arc<Selection>>) -> Self {
        Self { credentials: Some(credentials), tenant, token: Mutex::default(), under_way: Arc::default() }
    }

    /// Uses a token that the program has supplied, and that cannot be renewed. Fails if the token is not a valid header
    /// value.
    pub(crate) fn with_token(token: &str) -> Result<Self> {
        let value = token_value(token).map_err(|_| ClientError::Config("a token that is no header".to_owned()))?;
        let token = Mutex::new(Token { generation: 1, value: Some(value) });
        Ok(Self { credentials: None, tenant: None, token, under_way: Arc::default() })
    }

    /// The token to send with calls. `None` before the first login, and while authentication is off.
    pub(crate) fn token(&self) -> Option<MetadataValue<Ascii>> {
        self.now().value
    }

    /// Logs in if there was no login yet. Returns the generation of the current token.
    pub(crate) async fn ensure(self: &Arc<Self>, pool: &Pool) -> Result<Generation> {
        let generation = self.now().generation;
        if generation == 0 {
            self.renew(pool, Generation(0)).await?;
        }
        Ok(Generation(self.now().generation))
    }

    /// Logs in again because the server refused the token of generation `refused`, unless another call has done so
    /// meanwhile.
    pub(crate) async fn renew(self: &Arc<Self>, pool: &Pool, refused: Generation) -> Result<()> {
        let asked = Instant::now();
        let attempt = async {
            let mut last_failure = self.under_way.clone().lock_owned().await;
            if self.now().generation != refused.0 {
                return Ok(());
            }
            // If a login failed while this call waited for its turn, the call fails with the same error. Otherwise many
            // callers would each wait for the logins of all others.
            if let Some((failed_at, error)) = &*last_failure
                && *failed_at >= asked
            {
                return Err(error.clone());
            }
            // The login is a task, so that it continues if the call that began it is dropped. Otherwise callers with
            // little time left would cancel one login after the other.
            let (login, pool) = (self.clone(), pool.clone());
            // A login always has a timeout, because all other calls wait for it.
            let limit = pool.config().request_timeout.unwrap_or(REQUEST_TIMEOUT);
            let task = tokio::spawn(async move {
                let outcome = retry::within(&pool, limit, login.log_in(&pool)).await;
                if let Err(error) = &outcome {
                    *last_failure = Some((Instant::now(), error.clone()));
                }
                outcome
            });
            task.await.map_err(|error| ClientError::Local(error.to_string()))?
        };
        retry::in_time(pool, attempt).await
    }

    async fn log_in(&self, pool: &Pool) -> Result<()> {
        let value = self.authenticate(pool).await?;
        let mut token = self.token.lock().expect("nobody panics while holding it");
        *token = Token { generation: token.generation + 1, value };
        Ok(())
    }

    async fn authenticate(&self, pool: &Pool) -> Result<Option<MetadataValue<Ascii>>> {
        let Some(Credentials { user, password }) = &self.credentials else {
            let message = "etcdserver: invalid auth token".to_owned();
            return Err(ClientError::Refused { code: Code::Unauthenticated, message });
        };
        let call = |channel: Channel| {
            let mut request = Request::new(AuthenticateRequest { name: user.clone(), password: password.clone() });
            if let Some(tenant) = &self.tenant {
                tenant.add_to(&mut request);
            }
            retry::answer(async move { AuthClient::new(channel).authenticate(request).await })
        };
        let mut attempt = 0;
        loop {
            match retry::until_sent(pool, &|| retry::hedged(pool, &call)).await {
                Ok(answer) => return token_value(&answer.token).map(Some),
                Err(error) if error.refusal() == Some(Refusal::AuthNotEnabled) => return Ok(None),
                Err(error @ ClientError::Unreachable(_)) => return Err(error),
                Err(error) if attempt < pool.config().read_retries && error.is_retryable() => {
                    attempt += 1;
                    tokio::time::sleep(pool.backoff(attempt)).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn now(&self) -> Token {
        self.token.lock().expect("nobody panics while holding it").clone()
    }
}

fn token_value(token: &str) -> Result<MetadataValue<Ascii>> {
    let value = MetadataValue::try_from(token).map_err(|_| ClientError::Protocol("a token that is no header"))?;
    let mut value: MetadataValue<Ascii> = value;
    // Keeps it out of debug output.
    value.set_sensitive(true);
    Ok(value)
}

/// Whether the server has refused a call because its token is missing, invalid or outdated. Nothing was executed, so
/// the call may be repeated after a new login.
pub(crate) fn is_token_refused(error: &ClientError) -> bool {
    !matches!(error, ClientError::Unavailable(_)) && error.refusal() == Some(Refusal::InvalidToken)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_token_helps_against_refused_ones_only() {
        let refused = |code, text: &str| ClientError::Refused { code, message: text.to_owned() };
        assert!(is_token_refused(&refused(Code::Unauthenticated, "etcdserver: invalid auth token")));
        assert!(is_token_refused(&refused(Code::InvalidArgument, "etcdserver: revision of auth store is old")));
        let watch = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
        assert!(is_token_refused(&ClientError::WatchCanceled(watch.to_owned())));
        assert!(!is_token_refused(&refused(Code::PermissionDenied, "etcdserver: permission denied")));
        assert!(!is_token_refused(&ClientError::Unavailable("etcdserver: invalid auth token".to_owned())));
    }

    #[test]
    fn neither_password_nor_token_is_shown() {
        let login = Login::new(Credentials { user: "alice".into(), password: "hunter2".into() }, None);
        *login.token.lock().expect("free") = Token { generation: 1, value: token_value("s3cret.1").ok() };
        let shown = format!("{login:?} {:?}", login.token());
        assert!(shown.contains("alice") && !shown.contains("hunter2") && !shown.contains("s3cret"), "{shown}");
    }
}
