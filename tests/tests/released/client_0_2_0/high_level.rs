//! The public items of the high-level API in 0.2.0.

mod attempt {
    use daymark_client::{CallReport, Error};
    use std::time::Duration;

    fn call_report_fields(this: CallReport<'static>) {
        let CallReport { method, duration, attempts, error, .. } = this;
        let _: &'static str = method;
        let _: Duration = duration;
        let _: u32 = attempts;
        let _: Option<&'static Error> = error;
    }
    fn traits()
    where
        CallReport<'static>: std::fmt::Debug,
    {
    }
}

mod controller {
    use daymark_client::{Controller, Entry, Error, Key, Namespace, Next, Reconciled, Store};
    use std::{fmt, sync::Arc, time::Duration};

    fn next_variants(this: Next) {
        match this {
            Next::OnChange => {}
            Next::After(field_0) => {
                let _: Duration = field_0;
            }
            _ => {}
        }
    }
    fn controller_new<T: Send + Sync + 'static>(store: &Store<T>) -> Controller<T> {
        Controller::new(store)
    }
    fn controller_also<T: Send + Sync + 'static, U, I>(
        this: Controller<T>,
        store: &Store<U>,
        owners: impl Fn(&Entry<U>) -> I + Send + Sync + 'static,
    ) -> Controller<T>
    where
        U: Send + Sync + 'static,
        I: IntoIterator<Item = Key>,
    {
        Controller::also(this, store, owners)
    }
    fn controller_elect<T: Send + Sync + 'static>(
        this: Controller<T>,
        name: impl AsRef<[u8]>,
        identity: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Controller<T> {
        Controller::elect(this, name, identity, ttl)
    }
    fn controller_workers<T: Send + Sync + 'static>(this: Controller<T>, workers: usize) -> Controller<T> {
        Controller::workers(this, workers)
    }
    fn controller_until<T: Send + Sync + 'static>(
        this: Controller<T>,
        shutdown: impl Future + Send + 'static,
    ) -> Controller<T> {
        Controller::until(this, shutdown)
    }
    async fn controller_run<T: Send + Sync + 'static, F, Fut>(this: Controller<T>, reconcile: F) -> Result<(), Error>
    where
        F: Fn(Arc<Entry<T>>, Namespace) -> Fut,
        Fut: Future<Output = Reconciled>,
    {
        Controller::run(this, reconcile).await
    }
    fn reconciled_alias(this: Reconciled) -> Result<Next, Box<dyn std::error::Error + Send + Sync>> {
        this
    }
    fn traits()
    where
        Next: Copy + Clone + std::fmt::Debug + PartialEq + Eq,
        Controller<String>: fmt::Debug,
    {
    }
}

mod entry {
    use daymark_client::{Entry, Error, Key};
    use serde_core::de::DeserializeOwned;
    use std::{borrow::Borrow, fmt, ops::Deref};

    fn entry_fields(this: Entry<String>) {
        let Entry { key, value, create_revision, mod_revision, version, lease, .. } = this;
        let _: Key = key;
        let _: String = value;
        let _: i64 = create_revision;
        let _: i64 = mod_revision;
        let _: i64 = version;
        let _: Option<i64> = lease;
    }
    fn key_new(key: impl AsRef<[u8]>) -> Key {
        Key::new(key)
    }
    fn key_name(this: &Key) -> String {
        Key::name(this)
    }
    fn entry_json<T: DeserializeOwned>(this: Entry) -> Result<Entry<T>, Error> {
        Entry::json(this)
    }
    fn traits()
    where
        Key: Clone
            + Default
            + PartialEq
            + Eq
            + PartialOrd
            + Ord
            + std::hash::Hash
            + Deref<Target = [u8]>
            + AsRef<[u8]>
            + Borrow<[u8]>
            + for<'a> PartialEq<&'a str>
            + fmt::Display
            + fmt::Debug,
        Entry<String>: Clone + std::fmt::Debug + PartialEq + Eq,
    {
    }
}

mod events {
    use daymark_client::{Entry, Error, Event, Events, Key, Namespace};

    fn event_fields(this: Event) {
        let Event { key, revision, entry, .. } = this;
        let _: Key = key;
        let _: i64 = revision;
        let _: Option<Entry> = entry;
    }
    fn namespace_events(this: &Namespace, prefix: impl AsRef<[u8]>, after_revision: i64) -> Events {
        Namespace::events(this, prefix, after_revision)
    }
    async fn events_next(this: &mut Events) -> Result<Vec<Event>, Error> {
        Events::next(this).await
    }
    fn events_revision(this: &Events) -> i64 {
        Events::revision(this)
    }
    fn traits()
    where
        Event: Clone + std::fmt::Debug + PartialEq + Eq,
        Events: std::fmt::Debug,
    {
    }
}

mod failure {
    use daymark_client::{Entry, Error, Key, error::ClientError};
    use tonic::Code;

    fn error_variants(this: Error) {
        match this {
            Error::Unreachable { endpoints, reason, .. } => {
                let _: Vec<String> = endpoints;
                let _: String = reason;
            }
            Error::NoLeader => {}
            Error::Unavailable(field_0) => {
                let _: String = field_0;
            }
            Error::OutcomeUnknown(field_0) => {
                let _: String = field_0;
            }
            Error::Conflict(field_0) => {
                let _: Option<Entry> = field_0;
            }
            Error::LeaseGone => {}
            Error::TermOver => {}
            Error::Compacted => {}
            Error::Denied(field_0) => {
                let _: String = field_0;
            }
            Error::NoSpace => {}
            Error::InvalidValue { key, reason, .. } => {
                let _: Key = key;
                let _: String = reason;
            }
            Error::Refused { code, message, .. } => {
                let _: Code = code;
                let _: String = message;
            }
            Error::Local(field_0) => {
                let _: String = field_0;
            }
            _ => {}
        }
    }
    fn error_is_transient(this: &Error) -> bool {
        Error::is_transient(this)
    }
    fn error_outcome_unknown(this: &Error) -> bool {
        Error::outcome_unknown(this)
    }
    fn traits()
    where
        Error: Clone + std::fmt::Debug + std::error::Error + From<ClientError>,
    {
    }
}

mod feed {
    use daymark_client::{Batch, Error, Event, Feed, Namespace, Write};

    fn batch_fields(this: Batch) {
        let Batch { events, .. } = this;
        let _: Vec<Event> = events;
    }
    fn namespace_feed<P: AsRef<[u8]>>(
        this: &Namespace,
        name: &str,
        prefix: P,
    ) -> impl Future<Output = Result<Feed, Error>> + Send + use<P> {
        Namespace::feed(this, name, prefix)
    }
    fn namespace_delete_feed(this: &Namespace, name: &str) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        Namespace::delete_feed(this, name)
    }
    fn batch_done(this: &Batch) -> Write {
        Batch::done(this)
    }
    async fn feed_next(this: &mut Feed) -> Result<Batch, Error> {
        Feed::next(this).await
    }
    fn traits()
    where
        Feed: std::fmt::Debug,
        Batch: Clone + std::fmt::Debug,
    {
    }
}

mod mirror {
    use daymark_client::{Error, Namespace};
    use std::convert::Infallible;

    fn namespace_mirror<P: AsRef<[u8]>>(
        this: &Namespace,
        prefix: P,
        target: &Namespace,
    ) -> impl Future<Output = Result<Infallible, Error>> + Send + use<P> {
        Namespace::mirror(this, prefix, target)
    }
}

mod namespace {
    use daymark_client::{CallReport, Namespace};

    fn namespace_namespace(this: &Namespace, prefix: impl AsRef<[u8]>) -> Namespace {
        Namespace::namespace(this, prefix)
    }
    fn namespace_on_call(this: &Namespace, hook: impl Fn(&CallReport<'_>) + Send + Sync + 'static) -> Namespace {
        Namespace::on_call(this, hook)
    }
    fn namespace_avoided_endpoints(this: &Namespace) -> Vec<String> {
        Namespace::avoided_endpoints(this)
    }
    fn traits()
    where
        Namespace: Clone + std::fmt::Debug,
    {
    }
}

mod queue {
    use daymark_client::{Work, WorkQueue};
    use std::{hash::Hash, time::Duration};

    fn work_queue_new<K: Clone + Eq + Hash>() -> WorkQueue<K> {
        WorkQueue::new()
    }
    fn work_queue_add<K: Clone + Eq + Hash>(this: &WorkQueue<K>, key: K) {
        WorkQueue::add(this, key)
    }
    fn work_queue_add_after<K: Clone + Eq + Hash>(this: &WorkQueue<K>, key: K, pause: Duration) {
        WorkQueue::add_after(this, key, pause)
    }
    async fn work_queue_next<K: Clone + Eq + Hash>(this: &WorkQueue<K>) -> Work<K> {
        WorkQueue::next(this).await
    }
    fn work_queue_len<K: Clone + Eq + Hash>(this: &WorkQueue<K>) -> usize {
        WorkQueue::len(this)
    }
    fn work_queue_is_empty<K: Clone + Eq + Hash>(this: &WorkQueue<K>) -> bool {
        WorkQueue::is_empty(this)
    }
    fn work_key<K: Clone + Eq + Hash>(this: &Work<K>) -> &K {
        Work::key(this)
    }
    fn work_done<K: Clone + Eq + Hash>(this: Work<K>) {
        Work::done(this)
    }
    fn traits()
    where
        WorkQueue<String>: Clone + std::fmt::Debug + Default,
        Work<String>: std::fmt::Debug,
    {
    }
}

mod read {
    use daymark_client::{Entry, Error, Get, List, Listing, Namespace};
    use serde_core::de::DeserializeOwned;
    use std::ops::Deref;

    fn listing_fields(this: Listing<String>) {
        let Listing { entries, revision, .. } = this;
        let _: Vec<Entry<String>> = entries;
        let _: i64 = revision;
    }
    fn namespace_get(this: &Namespace, key: impl AsRef<[u8]>) -> Get {
        Namespace::get(this, key)
    }
    fn namespace_list(this: &Namespace, prefix: impl AsRef<[u8]>) -> List {
        Namespace::list(this, prefix)
    }
    fn get_at<T>(this: Get<T>, revision: i64) -> Get<T> {
        Get::at(this, revision)
    }
    fn get_json<T, U: DeserializeOwned>(this: Get<T>) -> Get<U> {
        Get::json(this)
    }
    fn list_at<T>(this: List<T>, revision: i64) -> List<T> {
        List::at(this, revision)
    }
    fn list_json<T, U: DeserializeOwned>(this: List<T>) -> List<U> {
        List::json(this)
    }
    fn traits()
    where
        Get<String>: std::fmt::Debug + Future<Output = Result<Option<Entry<String>>, Error>>,
        List<String>: std::fmt::Debug + Future<Output = Result<Listing<String>, Error>>,
        Listing<String>: Clone
            + std::fmt::Debug
            + PartialEq
            + Eq
            + Deref<Target = [Entry<String>]>
            + IntoIterator<Item = Entry<String>, IntoIter = std::vec::IntoIter<Entry<String>>>,
    {
    }
}

mod registry {
    use daymark_client::{Error, Namespace, Registration, Service, Store};
    use std::time::Duration;
    use tonic::{transport::Channel, transport::Endpoint};

    fn namespace_register(
        this: &Namespace,
        service: &str,
        address: &str,
        ttl: Duration,
    ) -> impl Future<Output = Result<Registration, Error>> + Send + use<> {
        Namespace::register(this, service, address, ttl)
    }
    fn namespace_service(
        this: &Namespace,
        service: &str,
    ) -> impl Future<Output = Result<Service, Error>> + Send + use<> {
        Namespace::service(this, service)
    }
    fn registration_is_registered(this: &Registration) -> bool {
        Registration::is_registered(this)
    }
    async fn registration_close(this: Registration) -> Result<(), Error> {
        Registration::close(this).await
    }
    fn service_addresses(this: &Service) -> Vec<String> {
        Service::addresses(this)
    }
    fn service_store(this: &Service) -> &Store<String> {
        Service::store(this)
    }
    fn service_channel(this: &Service) -> Channel {
        Service::channel(this)
    }
    fn service_channel_with(this: &Service, endpoint: impl Fn(&str) -> Option<Endpoint> + Send + 'static) -> Channel {
        Service::channel_with(this, endpoint)
    }
    fn traits()
    where
        Registration: std::fmt::Debug,
        Service: Clone + std::fmt::Debug,
    {
    }
}

mod session {
    use daymark_client::{Error, Namespace, Session};
    use std::time::Duration;

    fn namespace_session(
        this: &Namespace,
        ttl: Duration,
    ) -> impl Future<Output = Result<Session, Error>> + Send + use<> {
        Namespace::session(this, ttl)
    }
    fn session_id(this: &Session) -> i64 {
        Session::id(this)
    }
    fn session_has_ended(this: &Session) -> bool {
        Session::has_ended(this)
    }
    fn session_ended(this: &Session) -> impl Future<Output = ()> + Send + use<> {
        Session::ended(this)
    }
    async fn session_close(this: Session) -> Result<(), Error> {
        Session::close(this).await
    }
    fn traits()
    where
        Session: Clone + std::fmt::Debug,
    {
    }
}

mod stm {
    use bytes::Bytes;
    use daymark_client::{Error, Namespace, Stm};
    use serde_core::{Serialize, de::DeserializeOwned};

    fn namespace_stm<R, F, Fut>(this: &Namespace, body: F) -> impl Future<Output = Result<R, Error>> + use<R, F, Fut>
    where
        F: FnMut(Stm) -> Fut,
        Fut: Future<Output = Result<R, Error>>,
    {
        Namespace::stm(this, body)
    }
    async fn stm_get(this: &Stm, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Error> {
        Stm::get(this, key).await
    }
    async fn stm_get_json<T: DeserializeOwned>(this: &Stm, key: impl AsRef<[u8]>) -> Result<Option<T>, Error> {
        Stm::get_json(this, key).await
    }
    fn stm_put(this: &Stm, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        Stm::put(this, key, value)
    }
    fn stm_put_json(this: &Stm, key: impl AsRef<[u8]>, value: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        Stm::put_json(this, key, value)
    }
    fn stm_delete(this: &Stm, key: impl AsRef<[u8]>) {
        Stm::delete(this, key)
    }
    fn traits()
    where
        Stm: Clone + std::fmt::Debug,
    {
    }
}

mod store {
    use bytes::Bytes;
    use daymark_client::{Change, Changes, Entry, Error, Namespace, OpenStore, Store};
    use serde_core::de::DeserializeOwned;
    use std::{fmt, sync::Arc, time::Duration};

    fn change_variants(this: Change<String>) {
        match this {
            Change::Put { old, new } => {
                let _: Option<Arc<Entry<String>>> = old;
                let _: Arc<Entry<String>> = new;
            }
            Change::Deleted { old } => {
                let _: Arc<Entry<String>> = old;
            }
            Change::Invalid { old, error } => {
                let _: Option<Arc<Entry<String>>> = old;
                let _: Error = error;
            }
            _ => {}
        }
    }
    fn namespace_store(this: &Namespace, prefix: impl AsRef<[u8]>) -> OpenStore {
        Namespace::store(this, prefix)
    }
    fn open_store_json<T, U: DeserializeOwned>(this: OpenStore<T>) -> OpenStore<U> {
        OpenStore::json(this)
    }
    fn open_store_decode<T, U>(this: OpenStore<T>, decoder: fn(Bytes) -> Result<U, String>) -> OpenStore<U> {
        OpenStore::decode(this, decoder)
    }
    fn store_get<T>(this: &Store<T>, key: impl AsRef<[u8]>) -> Option<Arc<Entry<T>>> {
        Store::get(this, key)
    }
    fn store_entries<T>(this: &Store<T>) -> Vec<Arc<Entry<T>>> {
        Store::entries(this)
    }
    fn store_revision<T>(this: &Store<T>) -> i64 {
        Store::revision(this)
    }
    fn store_age<T>(this: &Store<T>) -> Duration {
        Store::age(this)
    }
    async fn store_sync<T>(this: &Store<T>) -> Result<(), Error> {
        Store::sync(this).await
    }
    fn store_changes<T>(this: &Store<T>) -> Changes<T> {
        Store::changes(this)
    }
    async fn changes_next<T>(this: &mut Changes<T>) -> Result<Change<T>, Error> {
        Changes::next(this).await
    }
    fn traits()
    where
        OpenStore<String>: std::fmt::Debug + Future<Output = Result<Store<String>, Error>>,
        Change<String>: Clone + std::fmt::Debug,
        Store<String>: Clone + fmt::Debug,
        Changes<String>: fmt::Debug,
    {
    }
}

mod term {
    use daymark_client::{Entry, Error, Namespace, Session, Term};

    fn session_lead<N: AsRef<[u8]>, V: AsRef<[u8]>>(
        this: &Session,
        name: N,
        value: V,
    ) -> impl Future<Output = Result<Term, Error>> + Send + use<N, V> {
        Session::lead(this, name, value)
    }
    fn session_lock<N: AsRef<[u8]>>(
        this: &Session,
        name: N,
    ) -> impl Future<Output = Result<Term, Error>> + Send + use<N> {
        Session::lock(this, name)
    }
    fn namespace_leader<N: AsRef<[u8]>>(
        this: &Namespace,
        name: N,
    ) -> impl Future<Output = Result<Option<Entry>, Error>> + Send + use<N> {
        Namespace::leader(this, name)
    }
    fn namespace_fenced(this: &Namespace, term: &Term) -> Namespace {
        Namespace::fenced(this, term)
    }
    fn namespace_token(this: &Namespace) -> Option<i64> {
        Namespace::token(this)
    }
    fn term_token(this: &Term) -> i64 {
        Term::token(this)
    }
    fn term_has_ended(this: &Term) -> bool {
        Term::has_ended(this)
    }
    fn term_ended(this: &Term) -> impl Future<Output = ()> + Send + use<> {
        Term::ended(this)
    }
    async fn term_release(this: Term) {
        Term::release(this).await
    }
    fn traits()
    where
        Term: std::fmt::Debug,
    {
    }
}

mod write {
    use daymark_client::{Entry, Error, Namespace, Observed, Session, Term, Write, Written};
    use serde_core::Serialize;
    use std::sync::Arc;

    fn written_fields(this: Written) {
        let Written { revision, deleted, .. } = this;
        let _: i64 = revision;
        let _: i64 = deleted;
    }
    fn namespace_put(this: &Namespace, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Write {
        Namespace::put(this, key, value)
    }
    fn namespace_put_json(this: &Namespace, key: impl AsRef<[u8]>, value: &(impl Serialize + ?Sized)) -> Write {
        Namespace::put_json(this, key, value)
    }
    fn namespace_delete(this: &Namespace, key: impl AsRef<[u8]>) -> Write {
        Namespace::delete(this, key)
    }
    fn namespace_delete_prefix(this: &Namespace, prefix: impl AsRef<[u8]>) -> Write {
        Namespace::delete_prefix(this, prefix)
    }
    fn write_lease(this: Write, session: &Session) -> Write {
        Write::lease(this, session)
    }
    fn write_if_unchanged(this: Write, read: &impl Observed) -> Write {
        Write::if_unchanged(this, read)
    }
    fn write_if_absent(this: Write) -> Write {
        Write::if_absent(this)
    }
    fn write_if_mod_revision(this: Write, mod_revision: i64) -> Write {
        Write::if_mod_revision(this, mod_revision)
    }
    fn write_only_while(this: Write, term: &Term) -> Write {
        Write::only_while(this, term)
    }
    fn write_and(this: Write, other: Write) -> Write {
        Write::and(this, other)
    }
    fn traits()
    where
        Write: std::fmt::Debug + Future<Output = Result<Written, Error>>,
        Written: Copy + Clone + std::fmt::Debug + PartialEq + Eq,
        Entry<String>: Observed,
        Arc<Entry>: Observed,
        Option<Entry>: Observed,
    {
    }
}
