//! Service discovery. A server announces its address with [`Namespace::register`], which writes a key with a lease. A
//! client follows these keys with [`Namespace::service`], and gets the addresses or a gRPC channel that balances over
//! them. There are no health checks: an instance is listed as long as its key exists.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::{sync::watch, task::JoinHandle};
use tonic::transport::{Channel, Endpoint, channel::Change as Balance};

use super::{
    entry::{Entry, from_json},
    events::Events,
    failure::Error,
    namespace::Namespace,
    session::Session,
    store::{Change, Store},
    task::{End, Lifetime, lifetime},
};
use crate::low_level::key_range::KeyRange;

/// Changes of instances that wait for a channel. A channel takes them only when it is used; the store holds the rest.
const BALANCE_QUEUE: usize = 1024;
/// The bounds of the pause before a registration tries a refused watch again. The pause doubles, because some users
/// may never watch.
const REFUSED_PAUSE_MIN: Duration = Duration::from_millis(100);
const REFUSED_PAUSE_MAX: Duration = Duration::from_secs(60);

impl Namespace {
    /// Registers an instance of a service. If its process dies, the instance disappears after `ttl`. See
    /// [`Registration`] for an example.
    ///
    /// # Errors
    /// As [`session`](Self::session), or if the server refuses the key.
    pub fn register(
        &self,
        service: &str,
        address: &str,
        ttl: Duration,
    ) -> impl Future<Output = Result<Registration, Error>> + Send + use<> {
        let (key, value) = (format!("{service}/{address}"), json!({ "Op": 0, "Addr": address, "Metadata": null }));
        Instance { namespace: self.clone(), key, value, ttl }.register()
    }

    /// Follows the instances of a service. See [`Service`] for an example.
    ///
    /// # Errors
    /// As [`list`](Self::list).
    pub fn service(&self, service: &str) -> impl Future<Output = Result<Service, Error>> + Send + use<> {
        let instances = self.store(format!("{service}/")).decode(|value| {
            let address = from_json::<Value>(value)?.get("Addr").and_then(Value::as_str).map(str::to_owned);
            address.ok_or_else(|| "the field Addr is missing".to_owned())
        });
        async move { Ok(Service { instances: instances.await? }) }
    }
}

/// Keeps an instance registered until it is dropped. It registers again if its lease or its key is lost.
///
/// The key is `SERVICE/ADDRESS`. The value is JSON with the address in `Addr`, as etcd's resolver for Go expects it.
///
/// ```no_run
/// # use std::time::Duration;
/// # async fn example(client: daymark_client::Client) -> Result<(), daymark_client::Error> {
/// let registration = client.register("services/web", "10.0.0.7:8080", Duration::from_secs(5)).await?;
/// let _ = tokio::signal::ctrl_c().await;
/// registration.close().await
/// # }
/// ```
#[derive(Debug)]
#[must_use = "the instance is removed when this is dropped"]
pub struct Registration {
    wanted: Lifetime,
    is_registered: watch::Receiver<bool>,
    task: JoinHandle<Result<(), Error>>,
}

impl Registration {
    /// Whether the instance is registered, as far as this process knows.
    ///
    /// ```no_run
    /// # use daymark_client::Registration;
    /// # async fn example(registration: Registration) {
    /// let health = if registration.is_registered() { "ready" } else { "not ready" };
    /// # }
    /// ```
    pub fn is_registered(&self) -> bool {
        *self.is_registered.borrow()
    }

    /// Removes the instance, and waits for that. Dropping the registration does the same in the background.
    ///
    /// # Errors
    /// As [`Session::close`].
    pub async fn close(self) -> Result<(), Error> {
        drop(self.wanted);
        self.task.await.map_err(|error| Error::Local(error.to_string()))?
    }
}

struct Instance {
    namespace: Namespace,
    key: String,
    value: Value,
    ttl: Duration,
}

impl Instance {
    async fn register(self) -> Result<Registration, Error> {
        let (session, revision) = self.enter().await?;
        let ((wanted, unwanted), (tell, is_registered)) = (lifetime(), watch::channel(true));
        Ok(Registration { wanted, is_registered, task: tokio::spawn(self.keep(session, revision, unwanted, tell)) })
    }

    /// Writes the key with a new lease. Returns the revision of that. The lease may end before the put is answered, for
    /// example while this process is paused. Then it takes another one.
    async fn enter(&self) -> Result<(Session, i64), Error> {
        let (namespace, mut failures) = (&self.namespace, 0);
        loop {
            let session = namespace.session(self.ttl).await?;
            let put = namespace.caller.persist(|| namespace.put_json(&self.key, &self.value).lease(&session));
            match session.end().limit(put).await.unwrap_or(Err(Error::LeaseGone)) {
                Err(error @ Error::LeaseGone) => namespace.caller.pause(&mut failures, &error).await,
                written => return Ok((session, written?.revision)),
            }
        }
    }

    async fn keep(
        self,
        mut session: Session,
        mut revision: i64,
        unwanted: End,
        tell: watch::Sender<bool>,
    ) -> Result<(), Error> {
        let renew = async {
            loop {
                session.end().limit(self.wait_for_loss(revision)).await;
                tell.send_replace(false);
                let mut failures = 0;
                (session, revision) = loop {
                    match self.enter().await {
                        Ok(entered) => break entered,
                        Err(error) => self.namespace.caller.pause(&mut failures, &error).await,
                    }
                };
                tell.send_replace(true);
            }
        };
        unwanted.limit(renew).await;
        session.close().await
    }

    /// Returns when the key may have been deleted. A user who may not watch it relies on the session alone.
    async fn wait_for_loss(&self, revision: i64) {
        let mut events = Events::new(&self.namespace, KeyRange::Key(self.namespace.full_key(&self.key)), revision);
        let mut pause = REFUSED_PAUSE_MIN;
        loop {
            match events.next().await {
                Ok(events) if events.iter().all(|event| event.entry.is_some()) => {}
                Ok(_) | Err(Error::Compacted) => return,
                Err(error) => {
                    if pause == REFUSED_PAUSE_MIN {
                        tracing::warn!(key = self.key, %error, "cannot watch the registration");
                    }
                    tokio::time::sleep(pause).await;
                    (events, pause) = (events.resumed(), REFUSED_PAUSE_MAX.min(2 * pause));
                }
            }
        }
    }
}

/// The current instances of a service, kept up to date by a watch. While the cluster is unreachable, it keeps the
/// instances that it last knew.
///
/// ```no_run
/// # use daymark_client::api::grpc::health::v1::health_client::HealthClient;
/// # async fn example(client: daymark_client::Client) -> Result<(), daymark_client::Error> {
/// let web = client.service("services/web").await?;
/// println!("{:?}", web.addresses());
/// let health = HealthClient::new(web.channel());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Service {
    instances: Store<String>,
}

impl Service {
    /// The addresses of all instances.
    pub fn addresses(&self) -> Vec<String> {
        self.instances.entries().iter().map(|instance| instance.value.clone()).collect()
    }

    /// The cache of the instances, whose values are their addresses. Use it to follow [changes](Store::changes), or to
    /// see how [old](Store::age) the list may be. [`Store::fresh`] refuses a list that is too old.
    ///
    /// ```no_run
    /// # use daymark_client::{Error, Service};
    /// # async fn example(web: Service) -> Result<(), Error> {
    /// let mut changes = web.store().changes();
    /// while let Ok(change) = changes.next().await {
    ///     println!("{change:?}");
    /// }
    /// # Ok(()) }
    /// ```
    pub fn store(&self) -> &Store<String> {
        &self.instances
    }

    /// A channel without TLS that spreads calls over the instances, as they come and go. A call waits while there is no
    /// instance. Calls to a dead instance fail until its lease expires.
    pub fn channel(&self) -> Channel {
        self.channel_with(|address| Endpoint::from_shared(format!("http://{address}")).ok())
    }

    /// As [`channel`](Self::channel), but `endpoint` turns each address into the settings for its connection. If it
    /// returns `None`, the channel does not use that instance.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use tonic::transport::Endpoint;
    /// # use daymark_client::Service;
    /// # async fn example(web: Service) {
    /// let channel = web.channel_with(|address| {
    ///     let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
    ///     Some(endpoint.timeout(Duration::from_secs(1)))
    /// });
    /// # }
    /// ```
    pub fn channel_with(&self, endpoint: impl Fn(&str) -> Option<Endpoint> + Send + 'static) -> Channel {
        let ((channel, balancer), mut changes) = (Channel::balance_channel(BALANCE_QUEUE), self.instances.changes());
        let remove = |old: &Entry<String>| Balance::Remove(old.key.clone());
        tokio::spawn(async move {
            loop {
                let change = tokio::select! {
                    () = balancer.closed() => return,
                    change = changes.next() => change,
                };
                let change = match change {
                    Ok(Change::Put { old: Some(old), new }) if old.value == new.value => continue,
                    Ok(Change::Put { new, .. }) => match endpoint(&new.value) {
                        Some(endpoint) => Balance::Insert(new.key.clone(), endpoint),
                        None => remove(&new),
                    },
                    Ok(Change::Deleted { old } | Change::Invalid { old: Some(old), .. }) => remove(&old),
                    Ok(Change::Invalid { old: None, .. }) => continue,
                    // The store has logged the refusal and tries again. The channel keeps its last instances.
                    Err(_) => continue,
                };
                let _ = balancer.send(change).await;
            }
        });
        channel
    }
}
