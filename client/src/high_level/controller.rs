//! [`Controller`] runs a reconcile loop in the style of Kubernetes. It follows one or more caches of keys ([`Store`]),
//! puts the changed keys into a [`WorkQueue`], and calls the user's function for each. An optional leader election lets
//! only one copy of the program work at a time.

use std::{fmt, pin::pin, sync::Arc, time::Duration};

use futures_util::{
    FutureExt, StreamExt,
    future::{BoxFuture, select_all, try_join_all},
    stream::FuturesUnordered,
};
use tracing::Instrument;

use super::{
    entry::{Entry, Key},
    failure::Error,
    namespace::Namespace,
    queue::{Work, WorkQueue},
    session::Session,
    store::{Change, Store},
};

/// What the reconcile function returns for one key. After an error the key is reconciled again, with growing pauses.
/// See [`Controller`] for an example.
pub type Reconciled = Result<Next, Box<dyn std::error::Error + Send + Sync>>;

/// When a key is reconciled again. See [`Controller`] for an example.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Next {
    /// When the key changes.
    OnChange,
    /// After this time, or earlier if the key changes.
    After(Duration),
}

/// Calls a function for each entry of a [`Store`], at the start and after each change.
///
/// The function gets the newest entry in the store, and never runs twice at a time for one key. It is not called for a
/// deleted key, because a controller that was not running would miss the call. If a key needs cleanup, mark its value
/// as deleted instead, and let the function clean up and delete the key.
///
/// With [`elect`](Self::elect), only one copy of the program works at a time. The namespace that the function gets is
/// then [fenced](Namespace::fenced): its writes fail once this copy no longer leads. When the copy loses the
/// leadership, running calls of the function are dropped, and the copy campaigns again.
///
/// ```no_run
/// # use std::time::Duration;
/// # use daymark_client::{Client, Controller, Error, Key, Next};
/// # async fn example(client: Client) -> Result<(), Error> {
/// let wanted = client.store("wanted/").json::<u32>().await?;
/// let running = client.store("running/").json::<u32>().await?;
/// Controller::new(&wanted)
///     .also(&running, |entry| [Key::new(format!("wanted/{}", entry.key.name()))])
///     .elect("scaler", "host-1", Duration::from_secs(10))
///     .workers(4)
///     .until(tokio::signal::ctrl_c())
///     .run(async |entry, client| {
///         let key = format!("running/{}", entry.key.name());
///         if running.get(&key).is_none_or(|now| now.value != entry.value) {
///             client.put_json(key, &entry.value).if_unchanged(&entry).await?;
///         }
///         Ok(Next::OnChange)
///     })
///     .await
/// # }
/// ```
#[must_use = "a controller does nothing until it runs"]
pub struct Controller<T> {
    reconciler: Reconciler<T>,
    election: Option<Candidacy>,
    shutdown: BoxFuture<'static, ()>,
}

struct Reconciler<T> {
    store: Store<T>,
    /// The first one is that of `store`.
    triggers: Vec<Box<dyn Trigger>>,
    workers: usize,
}

#[derive(Debug)]
struct Candidacy {
    name: Key,
    identity: Key,
    ttl: Duration,
}

impl<T: Send + Sync + 'static> Controller<T> {
    /// A controller of the entries of a store, with one worker and without an election.
    pub fn new(store: &Store<T>) -> Self {
        let reconciler = Reconciler { store: store.clone(), triggers: Vec::new(), workers: 1 };
        let controller = Self { reconciler, election: None, shutdown: std::future::pending().boxed() };
        controller.also(store, |entry| [entry.key.clone()])
    }

    /// Also reconciles when an entry of another store changes or is deleted. `owners` maps an entry of that store to
    /// the keys in the controller's own store that need reconciling. It is called for both the old and the new entry.
    pub fn also<U, I>(mut self, store: &Store<U>, owners: impl Fn(&Entry<U>) -> I + Send + Sync + 'static) -> Self
    where
        U: Send + Sync + 'static,
        I: IntoIterator<Item = Key>,
    {
        self.reconciler.triggers.push(Box::new(Owned { store: store.clone(), owners }));
        self
    }

    /// Makes the controller work only while it leads the election `name` in the namespace of the store. `identity` is
    /// the value that [`Namespace::leader`] returns. If this copy of the program dies, the next one leads after `ttl`.
    pub fn elect(mut self, name: impl AsRef<[u8]>, identity: impl AsRef<[u8]>, ttl: Duration) -> Self {
        self.election = Some(Candidacy { name: Key::new(name), identity: Key::new(identity), ttl });
        self
    }

    /// Reconciles up to this many keys at a time, at least one. All of them run in the task of [`run`](Self::run).
    pub fn workers(mut self, workers: usize) -> Self {
        self.reconciler.workers = workers.max(1);
        self
    }

    /// Stops the controller when `shutdown` is ready. The controller then begins no more reconciliations, waits for the
    /// running ones, and gives up its leadership at once.
    pub fn until(mut self, shutdown: impl Future + Send + 'static) -> Self {
        self.shutdown = shutdown.map(drop).boxed();
        self
    }

    /// Runs the controller, through all outages and times without space, until it is shut down. `reconcile` gets an
    /// entry, and the namespace to write through.
    ///
    /// # Errors
    /// An error that no new attempt can fix, such as [`Error::Denied`] for a store or the election.
    pub async fn run<F, Fut>(self, reconcile: F) -> Result<(), Error>
    where
        F: Fn(Arc<Entry<T>>, Namespace) -> Fut,
        Fut: Future<Output = Reconciled>,
    {
        let Self { reconciler, election, shutdown } = self;
        let (namespace, shutdown) = (reconciler.store.namespace(), shutdown.shared());
        let Some(Candidacy { name, identity, ttl }) = election else {
            return reconciler.work(namespace, &reconcile, shutdown).await;
        };
        let (mut lacks_space, mut failures) = (false, 0);
        loop {
            let open = async {
                // Space comes back: a nearly full disk may recover by itself, and an operator disarms an alarm.
                if std::mem::take(&mut lacks_space) {
                    namespace.caller.pause(&mut failures, &Error::NoSpace).await;
                }
                namespace.caller.persist(|| namespace.session(ttl)).await
            };
            let session = tokio::select! {
                biased;
                () = shutdown.clone() => return Ok(()),
                session = open => session,
            };
            let session = match session {
                Err(Error::NoSpace) => {
                    lacks_space = true;
                    continue;
                }
                session => session?,
            };
            let term = tokio::select! {
                biased;
                () = shutdown.clone() => return close(session, Ok(())).await,
                term = session.lead(&name, &identity) => match term {
                    Err(Error::LeaseGone | Error::TermOver) => continue,
                    // The key may have been written. It goes with this session, so it cannot block the next attempt.
                    Err(Error::NoSpace) => {
                        lacks_space = true;
                        continue;
                    }
                    term => term?,
                },
            };
            failures = 0;
            tracing::info!(election = %name, %identity, token = term.token(), "leading");
            let fenced = namespace.fenced(&term);
            let work = reconciler.work(&fenced, &reconcile, shutdown.clone());
            tokio::select! {
                biased;
                () = term.ended() => tracing::warn!(election = %name, %identity, "the term has ended"),
                outcome = work => return close(session, outcome).await,
            }
        }
    }
}

/// Waits for the revocation, because the process may end before a background task has sent it.
async fn close(session: Session, outcome: Result<(), Error>) -> Result<(), Error> {
    if let Err(error) = session.close().await {
        tracing::warn!(%error, "the next leader has to wait for the lease to expire");
    }
    outcome
}

impl<T> Reconciler<T> {
    async fn work<F, Fut>(
        &self,
        namespace: &Namespace,
        reconcile: &F,
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), Error>
    where
        F: Fn(Arc<Entry<T>>, Namespace) -> Fut,
        Fut: Future<Output = Reconciled>,
    {
        let mut shutdown = pin!(shutdown);
        // A new leader must see all that the last one has written.
        tokio::select! {
            () = &mut shutdown => return Ok(()),
            synced = try_join_all(self.triggers.iter().map(|trigger| trigger.sync())) => synced?,
        };
        let queue = WorkQueue::new();
        let mut feeding = select_all(self.triggers.iter().map(|trigger| trigger.feed(&queue)));
        let attempt = |work: Work<Key>| async {
            let Some(entry) = self.store.get(work.key()) else { return work.done() };
            let span = tracing::debug_span!("reconcile", key = %work.key());
            match reconcile(entry, namespace.clone()).instrument(span).await {
                Ok(Next::OnChange) => {}
                Ok(Next::After(pause)) => queue.add_after(work.key().clone(), pause),
                Err(error) => return tracing::warn!(key = %work.key(), %error, "reconciliation failed"),
            }
            work.done();
            // A function that never waits must not keep the stores and the session from running.
            tokio::task::consume_budget().await;
        };
        let mut running = FuturesUnordered::new();
        let outcome = loop {
            tokio::select! {
                biased;
                () = &mut shutdown => break Ok(()),
                (error, ..) = &mut feeding => break Err(error),
                Some(()) = running.next() => {}
                work = queue.next(), if running.len() < self.workers => running.push(attempt(work)),
            }
        };
        running.count().await;
        outcome
    }
}

impl<T> fmt::Debug for Controller<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Reconciler { store, workers, .. } = &self.reconciler;
        let mut fields = f.debug_struct("Controller");
        fields.field("store", store).field("workers", workers).field("election", &self.election).finish()
    }
}

/// A store of any type whose changes cause work.
trait Trigger: Send + Sync {
    fn sync(&self) -> BoxFuture<'_, Result<(), Error>>;

    /// Queues keys for all entries and changes. Returns the error with which the cluster refuses the store.
    fn feed<'a>(&'a self, queue: &'a WorkQueue<Key>) -> BoxFuture<'a, Error>;
}

struct Owned<U, F> {
    store: Store<U>,
    owners: F,
}

impl<U, F, I> Trigger for Owned<U, F>
where
    U: Send + Sync,
    F: Fn(&Entry<U>) -> I + Send + Sync,
    I: IntoIterator<Item = Key>,
{
    fn sync(&self) -> BoxFuture<'_, Result<(), Error>> {
        self.store.sync().boxed()
    }

    fn feed<'a>(&'a self, queue: &'a WorkQueue<Key>) -> BoxFuture<'a, Error> {
        Box::pin(async move {
            let mut changes = self.store.changes();
            loop {
                let entries = match changes.next().await {
                    Ok(Change::Put { old, new }) => [old, Some(new)],
                    Ok(Change::Deleted { old }) => [Some(old), None],
                    Ok(Change::Invalid { old, .. }) => [old, None],
                    Err(error) => return error,
                };
                entries.iter().flatten().flat_map(|entry| (self.owners)(entry)).for_each(|key| queue.add(key));
            }
        })
    }
}
