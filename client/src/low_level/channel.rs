//! The connection pool of a client. `Pool` holds the connections to all configured endpoints, and picks one for each
//! attempt of a call: round robin among the members that can be reached. It also adds the auth token to requests. The
//! modules `retry` and `attempt` decide whether a failed call gets another attempt.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use tonic::{Request, metadata::MetadataValue};

use super::{
    config::{Config, Pem},
    connection::Activity,
    dial::Dialer,
    error::{ClientError, Result},
    login::Login,
    member::{Channel, Member},
    tenant::{Awareness, Selection},
};

/// Maximum size of an answer, as in etcd's client. The server bounds what it sends.
pub(crate) const ANSWER_BYTES_MAX: usize = i32::MAX as usize;

/// How long a call waits for the connection to one member before it also tries the next one.
const HEAD_START: Duration = Duration::from_millis(250);

/// The connections of one client, with its configuration and its login. Clones share all of them.
#[derive(Clone, Debug)]
pub(crate) struct Pool {
    shared: Arc<Shared>,
    /// Whether a member without a leader has to refuse the calls.
    requires_leader: bool,
    /// Whether the calls prefer the replicas. Otherwise they prefer the other endpoints.
    prefers_replicas: bool,
    /// See [`Pool::on_spare_connections`].
    uses_spare_connections: bool,
    /// See [`Pool::for_transfer`].
    transfer: Option<Arc<Activity>>,
    /// The tenant that the calls name.
    tenant: Option<Arc<Selection>>,
    /// The states of a tenant that the caller handles.
    pub(crate) aware: Awareness,
}

#[derive(Debug)]
struct Shared {
    config: Arc<Config>,
    /// One for each endpoint.
    members: Vec<Arc<Member>>,
    /// For each endpoint, whether the program has named it as a replica.
    is_replica: Vec<bool>,
    next: AtomicUsize,
    /// Present if there is a user or a token.
    login: Option<Arc<Login>>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.members.iter().for_each(|member| member.shut_down());
    }
}

impl Pool {
    /// Creates the pool without connecting. Fails if there is no endpoint, or if an endpoint or its TLS settings are
    /// invalid. Must be called inside a tokio runtime. `replicas` are further endpoints, or some of those in `config`.
    pub(crate) fn new(
        mut config: Config,
        replicas: &[String],
        pem: &Pem,
        login: Option<Login>,
        is_operator: bool,
    ) -> Result<Self> {
        for replica in replicas {
            if !config.endpoints.contains(replica) {
                config.endpoints.push(replica.clone());
            }
        }
        let is_replica = config.endpoints.iter().map(|endpoint| replicas.contains(endpoint)).collect();
        if config.endpoints.is_empty() {
            return Err(ClientError::Config("no endpoint given".to_owned()));
        }
        config.connections_per_endpoint = config.connections_per_endpoint.max(1);
        let config = Arc::new(config);
        let member = |endpoint: &String| {
            let dialer = Dialer::with_pem(endpoint, config.tls.as_ref(), pem)?;
            // The last slot is for the spare connection.
            Member::new(dialer, config.clone(), config.connections_per_endpoint + 1, is_operator).map(Arc::new)
        };
        let members = config.endpoints.iter().map(member).collect::<Result<_>>()?;
        let (next, login) = (AtomicUsize::new(0), login.map(Arc::new));
        let requires_leader = config.require_leader;
        let shared = Arc::new(Shared { config, members, is_replica, next, login });
        Ok(Self {
            shared,
            requires_leader,
            prefers_replicas: false,
            uses_spare_connections: false,
            transfer: None,
            tenant: None,
            aware: Awareness::default(),
        })
    }

    /// The same connections and the same login, for calls to `tenant`.
    pub(crate) fn selecting(&self, tenant: Option<Arc<Selection>>) -> Self {
        Self { tenant, ..self.clone() }
    }

    pub(crate) fn tenant(&self) -> Option<&Selection> {
        self.tenant.as_deref()
    }

    /// The same connections, for calls that require a leader whatever the configuration says.
    pub(crate) fn requiring_leader(&self) -> Self {
        Self { requires_leader: true, ..self.clone() }
    }

    /// The same connections, for reads of keys and for watches.
    pub(crate) fn preferring_replicas(&self) -> Self {
        Self { prefers_replicas: true, ..self.clone() }
    }

    /// The same members, over one further connection to each. An urgent call can thus overtake a large response, or get
    /// past a load balancer whose first backend is frozen.
    pub(crate) fn on_spare_connections(&self) -> Self {
        Self { uses_spare_connections: true, ..self.clone() }
    }

    /// The same connections, for a list or a watch. Their responses take any time on a narrow link, so timeouts count
    /// from the last piece that has arrived.
    pub(crate) fn for_transfer(&self) -> Self {
        Self { transfer: Some(Arc::default()), ..self.clone() }
    }

    /// The activity of all calls since [`Pool::for_transfer`].
    pub(crate) fn transfer(&self) -> Option<&Activity> {
        self.transfer.as_deref()
    }

    /// Avoids a replica that has failed a call, because all further attempts would go there, too. Other members share
    /// their calls anyway.
    pub(crate) fn note_unavailable(&self, failed: &Arc<Member>) {
        let Shared { members, is_replica, .. } = &*self.shared;
        if members.iter().zip(is_replica).any(|(member, is_replica)| *is_replica && Arc::ptr_eq(member, failed)) {
            failed.suspect();
        }
    }

    /// Each endpoint of the configuration, and its member.
    pub(crate) fn endpoints(&self) -> impl Iterator<Item = (&String, &Arc<Member>)> {
        self.config().endpoints.iter().zip(&self.shared.members)
    }

    /// Returns an established connection for the next attempt, or [`ClientError::Unreachable`] if no member has one.
    pub(crate) async fn next(&self) -> Result<Channel> {
        let (mut member, slot) = self.pick();
        if !self.shared.members[member].is_connected(slot) {
            member = Box::pin(self.connect_any(member, slot)).await?;
        }
        Ok(self.channel(member, slot))
    }

    /// Connects to `first`, and to further members while that fails or takes long. Returns the first that answers.
    async fn connect_any(&self, first: usize, slot: usize) -> Result<usize> {
        let Shared { members, is_replica, config, .. } = &*self.shared;
        let tier = |member: usize| (members[member].is_lost(), is_replica[member] != self.prefers_replicas);
        let mut order: Vec<_> = (first..members.len()).chain(0..first).map(|member| (tier(member), member)).collect();
        order.sort_by_key(|(tier, _)| *tier);
        let mut waiting = order.into_iter().peekable();
        let mut running = FuturesUnordered::new();
        let mut failures = Vec::new();
        loop {
            let mut head_start = HEAD_START;
            if let Some((tier, member)) = waiting.next() {
                running.push(async move { (member, members[member].connect(slot).await) });
                // A distant member is still better than a lost one, or than one of the other kind.
                if waiting.peek().is_some_and(|(next, _)| *next != tier) {
                    head_start = config.connect_timeout;
                }
            }
            tokio::select! {
                biased;
                ended = running.next() => match ended {
                    Some((member, Ok(_))) => return Ok(member),
                    Some((member, Err(cause))) => failures.push((cause, members[member].address().to_string())),
                    None => return Err(ClientError::Unreachable(summarize(failures))),
                },
                () = tokio::time::sleep(head_start), if waiting.len() > 0 => {}
            }
        }
    }

    fn channel(&self, member: usize, slot: usize) -> Channel {
        Channel { member: self.shared.members[member].clone(), slot, activity: Activity::within(self.transfer.clone()) }
    }

    /// Picks a member and one of its slots, round robin. A member that is unreachable or still connecting is
    /// skipped if another one is in a better state (see [`Member::rank`]). Among equals, the preferred kind is taken.
    fn pick(&self) -> (usize, usize) {
        let Shared { members, is_replica, config, .. } = &*self.shared;
        let turn = self.shared.next.fetch_add(1, Ordering::Relaxed);
        let (round, mut member) = (turn / members.len(), turn % members.len());
        let slots = config.connections_per_endpoint;
        let slot = if self.uses_spare_connections { slots } else { round % slots };
        let rank = |member: usize| {
            let (is_preferred, of) = (is_replica[member] == self.prefers_replicas, &members[member]);
            // Else a watch that opens while the first call connects to the only replica would stay at a voter.
            let is_replica_ready = is_preferred && is_replica[member] && !of.is_lost();
            (if is_replica_ready { 0 } else { of.rank() }, !is_preferred)
        };
        let best = (0..members.len()).map(rank).min();
        if best != Some(rank(member)) {
            if members[member].rank() != 0 {
                members[member].search(slot);
            }
            let better: Vec<_> = (0..members.len()).filter(|other| Some(rank(*other)) == best).collect();
            // Each round takes another one, so that they share the calls. There may be none, because the ranks may just
            // have changed.
            member = better.get(round % better.len().max(1)).copied().unwrap_or(member);
        }
        (member, slot)
    }

    /// The first connection to `endpoint`, for calls to one specific member. Fails unless `endpoint` is spelled exactly
    /// as in the configuration.
    pub(crate) fn to(&self, endpoint: &str) -> Result<Channel> {
        let position = self.config().endpoints.iter().position(|e| e == endpoint);
        let position = position.ok_or_else(|| ClientError::Config(format!("{endpoint} is not an endpoint")))?;
        Ok(self.channel(position, 0))
    }

    /// The number of configured endpoints, at least 1.
    pub(crate) fn members(&self) -> usize {
        self.shared.members.len()
    }

    /// Whether all members count as unreachable at the moment.
    pub(crate) fn is_lost(&self) -> bool {
        self.shared.members.iter().all(|member| member.is_lost())
    }

    pub(crate) fn config(&self) -> &Config {
        &self.shared.config
    }

    /// The client's token and credentials; `None` if it has neither a user nor a token.
    pub(crate) fn login(&self) -> Option<&Arc<Login>> {
        self.shared.login.as_ref()
    }

    /// Wraps `message` in a request with the metadata that every call carries: the current token, the tenant and, if a
    /// leader is required, `hasleader`.
    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if self.requires_leader {
            request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        }
        if let Some(token) = self.login().and_then(|login| login.token()) {
            request.metadata_mut().insert("token", token);
        }
        if let Some(tenant) = &self.tenant {
            tenant.add_to(&mut request);
        }
        self.aware.add_to(&mut request, self.tenant());
        request
    }

    /// The pause before retry number `attempt`, which counts from 1. It doubles from `backoff_min` to `backoff_max`.
    pub(crate) fn backoff(&self, attempt: u32) -> Duration {
        let Config { backoff_min, backoff_max, .. } = *self.shared.config;
        backoff_min.saturating_mul(1 << attempt.saturating_sub(1).min(16)).min(backoff_max)
    }
}

/// Gives each cause once, with the addresses that it concerns unless it concerns all.
fn summarize(mut failures: Vec<(String, String)>) -> String {
    failures.sort();
    let describe = |group: &[(String, String)]| {
        let cause = &group[0].0;
        let addresses: Vec<_> = group.iter().map(|(_, address)| address.as_str()).collect();
        if group.len() == failures.len() { cause.clone() } else { format!("{}: {cause}", addresses.join(", ")) }
    };
    failures.chunk_by(|one, other| one.0 == other.0).map(describe).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool_of(config: Config) -> Result<Pool> {
        Pool::new(config, &[], &Pem::default(), None, false)
    }

    #[tokio::test]
    async fn endpoints_are_checked_before_anything_connects() {
        for bad in [vec![], vec!["http://"], vec!["https://127.0.0.1:1"], vec!["127.0.0.1:1", "a b:1"]] {
            let pool = pool_of(Config::new(bad.clone()));
            assert!(matches!(pool, Err(ClientError::Config(_))), "{bad:?} was accepted");
        }
        let pool = pool_of(Config::new(["127.0.0.1:1", "http://127.0.0.1:2"])).expect("both forms are accepted");
        assert!(pool.to("127.0.0.1:1").is_ok());
        assert!(pool.to("127.0.0.1:3").is_err());
    }

    #[tokio::test]
    async fn backoff_doubles_up_to_its_bound() {
        let pool = pool_of(Config::new(["127.0.0.1:1"])).expect("valid");
        let millis: Vec<_> = [1, 2, 3, 6, 7, 40].iter().map(|&n| pool.backoff(n).as_millis()).collect();
        assert_eq!(millis, [25, 50, 100, 800, 1000, 1000]);
    }
}
