//! The connection pool of a client. `Pool` holds the gRPC channels to all configured endpoints, and picks one for each
//! attempt of a call: round robin among the members that can be reached. It also adds the auth token to requests. The
//! modules `retry` and `attempt` decide whether a failed call gets another attempt.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tonic::{
    Request,
    metadata::MetadataValue,
    transport::{Channel, Endpoint},
};

use super::{
    config::{Config, Pem},
    dial::Dialer,
    error::{ClientError, Result},
    login::Login,
    member::{Connector, Member},
    tenant::Selection,
};

/// Maximum size of an answer, as in etcd's client. The server bounds what it sends.
pub(crate) const ANSWER_BYTES_MAX: usize = i32::MAX as usize;

/// Bytes that a stream may receive before they are read.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// The maximum, because streams that nobody reads must not block the other calls on the connection.
const CONNECTION_WINDOW_BYTES: u32 = i32::MAX as u32;

/// A connection for one attempt, and the member that it leads to.
pub(crate) struct Route {
    pub(crate) channel: Channel,
    pub(crate) member: Arc<Member>,
}

/// The connections of one client, with its configuration and its login. Clones share all of them.
#[derive(Clone, Debug)]
pub(crate) struct Pool {
    shared: Arc<Shared>,
    /// Whether a member without a leader has to refuse the calls.
    requires_leader: bool,
    /// Whether the calls prefer the replicas. Otherwise they prefer the other endpoints.
    prefers_replicas: bool,
    /// The tenant that the calls name.
    tenant: Option<Arc<Selection>>,
}

#[derive(Debug)]
struct Shared {
    config: Config,
    /// One for each endpoint.
    members: Vec<Arc<Member>>,
    /// For each endpoint, whether the program has named it as a replica.
    is_replica: Vec<bool>,
    /// One connection to each member, then the second one to each, and so on. So consecutive calls go to different
    /// members.
    connections: Vec<Channel>,
    next: AtomicUsize,
    /// Present if there is a user or a token.
    login: Option<Arc<Login>>,
}

impl Pool {
    /// Creates the pool without connecting. Fails if there is no endpoint, or if an endpoint or its TLS settings are
    /// invalid. Must be called inside a tokio runtime. `replicas` are further endpoints, or some of those in `config`.
    pub(crate) fn new(mut config: Config, replicas: &[String], pem: &Pem, login: Option<Login>) -> Result<Self> {
        for replica in replicas {
            if !config.endpoints.contains(replica) {
                config.endpoints.push(replica.clone());
            }
        }
        let is_replica = config.endpoints.iter().map(|endpoint| replicas.contains(endpoint)).collect();
        if config.endpoints.is_empty() {
            return Err(ClientError::Config("no endpoint given".to_owned()));
        }
        let endpoints = config.endpoints.iter().map(|e| endpoint(e, &config, pem)).collect::<Result<Vec<_>>>()?;
        let rounds = config.connections_per_endpoint.max(1);
        let connect = |(endpoint, member): &(Endpoint, Arc<Member>)| {
            endpoint.connect_with_connector_lazy(Connector::new(member.clone()))
        };
        let connections = (0..rounds).flat_map(|_| endpoints.iter().map(connect)).collect();
        let members = endpoints.into_iter().map(|(_, member)| member).collect();
        let (next, login) = (AtomicUsize::new(0), login.map(Arc::new));
        let requires_leader = config.require_leader;
        let shared = Arc::new(Shared { config, members, is_replica, connections, next, login });
        Ok(Self { shared, requires_leader, prefers_replicas: false, tenant: None })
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

    /// Picks the connection for the next attempt, round robin. A member that is unreachable or still connecting is
    /// skipped if another one is in a better state (see [`Member::rank`]). Among equals, the preferred kind is taken.
    pub(crate) fn next(&self) -> Route {
        let Shared { members, is_replica, connections, .. } = &*self.shared;
        let turn = self.shared.next.fetch_add(1, Ordering::Relaxed);
        let (round, mut member) = (turn / members.len(), turn % members.len());
        let rank = |member: usize| {
            let (is_preferred, of) = (is_replica[member] == self.prefers_replicas, &members[member]);
            // Else a watch that opens while the first call connects to the only replica would stay at a voter.
            let is_replica_ready = is_preferred && is_replica[member] && !of.is_lost();
            (if is_replica_ready { 0 } else { of.rank() }, !is_preferred)
        };
        let best = (0..members.len()).map(rank).min();
        if best != Some(rank(member)) {
            if members[member].rank() != 0 {
                members[member].search();
            }
            let better: Vec<_> = (0..members.len()).filter(|other| Some(rank(*other)) == best).collect();
            // Each round takes another one, so that they share the calls. There may be none, because the ranks may just
            // have changed.
            member = better.get(round % better.len().max(1)).copied().unwrap_or(member);
        }
        let channel = connections[(round * members.len() + member) % connections.len()].clone();
        Route { channel, member: members[member].clone() }
    }

    /// The first connection to `endpoint`, for calls to one specific member. Fails unless `endpoint` is spelled exactly
    /// as in the configuration.
    pub(crate) fn to(&self, endpoint: &str) -> Result<Channel> {
        let position = self.config().endpoints.iter().position(|e| e == endpoint);
        let position = position.ok_or_else(|| ClientError::Config(format!("{endpoint} is not an endpoint")))?;
        Ok(self.shared.connections[position].clone())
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
        request
    }

    /// The pause before retry number `attempt`, which counts from 1. It doubles from `backoff_min` to `backoff_max`.
    pub(crate) fn backoff(&self, attempt: u32) -> Duration {
        let Config { backoff_min, backoff_max, .. } = self.shared.config;
        backoff_min.saturating_mul(1 << attempt.saturating_sub(1).min(16)).min(backoff_max)
    }
}

fn endpoint(address: &str, config: &Config, pem: &Pem) -> Result<(Endpoint, Arc<Member>)> {
    let dialer = Dialer::with_pem(address, config.tls.as_ref(), pem)?;
    let refused = |error: &dyn std::fmt::Display| ClientError::Config(format!("endpoint {address:?}: {error}"));
    // Tonic does not connect by itself, so it does not use this address. Requests name the origin.
    let endpoint = Endpoint::from_shared(format!("http://{}", dialer.authority())).map_err(|error| refused(&error))?;
    let origin = format!("{}://{}", dialer.scheme(), dialer.authority()).parse().map_err(|error| refused(&error))?;
    let endpoint = endpoint
        .origin(origin)
        .http2_keep_alive_interval(config.keepalive_interval)
        .keep_alive_timeout(config.keepalive_timeout)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    Ok((endpoint, Arc::new(Member::new(dialer, config))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool_of(config: Config) -> Result<Pool> {
        Pool::new(config, &[], &Pem::default(), None)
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
