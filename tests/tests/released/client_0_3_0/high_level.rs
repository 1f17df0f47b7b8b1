//! The public items that 0.3.0 has added to the high-level API.

mod events {
    use daymark_client::Namespace;
    use std::time::Duration;

    fn namespace_check_watches_every(this: &Namespace, interval: Duration) -> Namespace {
        Namespace::check_watches_every(this, interval)
    }
}

mod failure {
    use daymark_client::Error;

    fn error_variants(this: Error) {
        if let Error::HistoryReplaced(field_0) = this {
            let _: String = field_0;
        }
    }
}

mod feed {
    use daymark_client::{Entry, Error, Feed, FeedStart, Write};

    fn feed_start_fields(this: FeedStart) {
        let FeedStart { entries, revision, .. } = this;
        let _: Vec<Entry> = entries;
        let _: i64 = revision;
    }
    fn feed_start_done(this: &FeedStart) -> Write {
        FeedStart::done(this)
    }
    async fn feed_start(this: &mut Feed) -> Result<Option<FeedStart>, Error> {
        Feed::start(this).await
    }
    fn traits()
    where
        FeedStart: Clone + std::fmt::Debug,
    {
    }
}

mod mirror {
    use daymark_client::{Error, Namespace};
    use std::convert::Infallible;

    fn namespace_mirror_overwriting<P: AsRef<[u8]>>(
        this: &Namespace,
        prefix: P,
        target: &Namespace,
    ) -> impl Future<Output = Result<Infallible, Error>> + Send + use<P> {
        Namespace::mirror_overwriting(this, prefix, target)
    }
}

mod observe {
    use daymark_client::{Entry, Key, Observation, Observed};

    fn observation_fields(this: Observation) {
        let Observation { key, entry, .. } = this;
        let _: Key = key;
        let _: Option<Entry> = entry;
    }
    fn traits()
    where
        Observation<Entry<String>>: Clone + std::fmt::Debug + Observed,
    {
    }
}

mod read {
    use daymark_client::{Entry, Error, Get, Observation};

    async fn get_observe<T: 'static>(this: Get<T>) -> Result<Observation<Entry<T>>, Error> {
        Get::observe(this).await
    }
}

mod stm {
    use daymark_client::{Error, Stm};
    use serde_core::Serialize;

    fn stm_put_without_lease(this: &Stm, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        Stm::put_without_lease(this, key, value)
    }
    fn stm_update(this: &Stm, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        Stm::update(this, key, value)
    }
    fn stm_update_json(this: &Stm, key: impl AsRef<[u8]>, value: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        Stm::update_json(this, key, value)
    }
}

mod store {
    use daymark_client::{Entry, Error, Observation, Store};
    use std::{sync::Arc, time::Duration};

    fn store_observe<T>(this: &Store<T>, key: impl AsRef<[u8]>) -> Observation<Arc<Entry<T>>> {
        Store::observe(this, key)
    }
    fn store_fresh<T>(this: &Store<T>, age_max: Duration) -> Result<&Store<T>, Error> {
        Store::fresh(this, age_max)
    }
}

mod write {
    use daymark_client::{Entry, Namespace, Write};
    use serde_core::Serialize;

    fn namespace_update<T>(this: &Namespace, entry: &Entry<T>, value: impl AsRef<[u8]>) -> Write {
        Namespace::update(this, entry, value)
    }
    fn namespace_update_json<T>(this: &Namespace, entry: &Entry<T>, value: &(impl Serialize + ?Sized)) -> Write {
        Namespace::update_json(this, entry, value)
    }
    fn write_keep_lease(this: Write) -> Write {
        Write::keep_lease(this)
    }
    fn write_without_lease(this: Write) -> Write {
        Write::without_lease(this)
    }
}
