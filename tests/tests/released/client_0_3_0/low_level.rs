//! The public items that 0.3.0 has added to the low-level API, and at the root of the crate.

mod bookmark {
    use daymark_client::{
        KeyRange, Result,
        api::mvccpb::Event,
        bookmark::{Bookmark, BookmarkOptions, Bookmarks, Origin, Peek},
    };

    fn origin_fields(this: Origin) {
        let Origin { start_revision, owner, id, .. } = this;
        let _: i64 = start_revision;
        let _: String = owner;
        let _: i64 = id;
    }
    async fn bookmarks_create_from(
        this: &Bookmarks,
        name: &str,
        range: impl Into<KeyRange>,
        options: BookmarkOptions,
        start_revision: i64,
    ) -> Result<Bookmark> {
        Bookmarks::create_from(this, name, range, options, start_revision).await
    }
    async fn bookmarks_create_with(
        this: &Bookmarks,
        name: &str,
        range: impl Into<KeyRange>,
        options: BookmarkOptions,
        origin: Origin,
    ) -> Result<Bookmark> {
        Bookmarks::create_with(this, name, range, options, origin).await
    }
    async fn bookmarks_rewind(this: &Bookmarks, bookmark: &Bookmark, revision: i64) -> Result<Bookmark> {
        Bookmarks::rewind(this, bookmark, revision).await
    }
    async fn bookmarks_rewind_with(
        this: &Bookmarks,
        bookmark: &Bookmark,
        revision: i64,
        events: Vec<Event>,
    ) -> Result<Bookmark> {
        Bookmarks::rewind_with(this, bookmark, revision, events).await
    }
    fn bookmarks_peek(this: &Bookmarks, bookmark: &Bookmark) -> Peek {
        Bookmarks::peek(this, bookmark)
    }
    fn traits()
    where
        Origin: Clone + std::fmt::Debug + Default,
    {
    }
}

mod bookmark_watch {
    use daymark_client::{
        Result,
        api::mvccpb::Event,
        bookmark::{BookmarkWatcher, Peek},
    };
    use std::time::Duration;

    fn bookmark_watcher_with_progress(this: BookmarkWatcher, interval: Duration) -> BookmarkWatcher {
        BookmarkWatcher::with_progress(this, interval)
    }
    async fn peek_next(this: &mut Peek) -> Result<Option<Vec<Event>>> {
        Peek::next(this).await
    }
    fn traits()
    where
        Peek: std::fmt::Debug,
    {
    }
}

mod builder {
    use daymark_client::ClientBuilder;

    fn client_builder_replicas(
        this: ClientBuilder,
        endpoints: impl IntoIterator<Item = impl Into<String>>,
    ) -> ClientBuilder {
        ClientBuilder::replicas(this, endpoints)
    }
    fn client_builder_tenant(this: ClientBuilder, name: impl Into<String>) -> ClientBuilder {
        ClientBuilder::tenant(this, name)
    }
}

mod cluster {
    use daymark_client::{Result, api::daymark::v1::ReplicasResponse, cluster::Cluster};

    async fn cluster_replica_add(this: &Cluster, peer_urls: &[String]) -> Result<ReplicasResponse> {
        Cluster::replica_add(this, peer_urls).await
    }
    async fn cluster_member_demote(this: &Cluster, id: u64) -> Result<ReplicasResponse> {
        Cluster::member_demote(this, id).await
    }
    async fn cluster_replica_list(this: &Cluster, linearizable: bool) -> Result<ReplicasResponse> {
        Cluster::replica_list(this, linearizable).await
    }
}

mod error {
    use daymark_client::ClientError;

    fn client_error_limit(this: &ClientError) -> Option<&str> {
        ClientError::limit(this)
    }
}

mod history {
    use bytes::Bytes;
    use daymark_client::{
        Result,
        api::mvccpb::{Event, KeyValue},
        history::{Difference, Fingerprint, Hash, History, Sample, Summary, Verdict, digest},
    };

    fn fingerprint_fields(this: Fingerprint) {
        let Fingerprint { cluster_id, revision, samples, summary, .. } = this;
        let _: u64 = cluster_id;
        let _: i64 = revision;
        let _: Vec<Sample> = samples;
        let _: Option<Summary> = summary;
    }
    fn sample_fields(this: Sample) {
        let Sample { key, create_revision, digest, .. } = this;
        let _: Bytes = key;
        let _: i64 = create_revision;
        let _: u64 = digest;
    }
    fn summary_fields(this: Summary) {
        let Summary { revision, key_count, hash, .. } = this;
        let _: i64 = revision;
        let _: i64 = key_count;
        let _: Option<Hash> = hash;
    }
    fn hash_variants(this: Hash) {
        match this {
            Hash::Keyspace(field_0) => {
                let _: u32 = field_0;
            }
            Hash::Sum(field_0) => {
                let _: u64 = field_0;
            }
            _ => {}
        }
    }
    fn verdict_variants(this: Verdict) {
        match this {
            Verdict::Same => {}
            Verdict::Compacted { is_related } => {
                let _: bool = is_related;
            }
            Verdict::Replaced(field_0) => {
                let _: Difference = field_0;
            }
        }
    }
    fn difference_variants() -> [Difference; 3] {
        [Difference::Cluster, Difference::Revision, Difference::Keys]
    }
    fn call_digest(pair: &KeyValue) -> u64 {
        digest(pair)
    }
    fn sample_of(pair: &KeyValue) -> Sample {
        Sample::of(pair)
    }
    fn sample_matches(this: &Sample, found: Option<&KeyValue>) -> bool {
        Sample::matches(this, found)
    }
    fn fingerprint_advance(this: &mut Fingerprint, events: &[Event]) {
        Fingerprint::advance(this, events)
    }
    fn fingerprint_to_bytes(this: &Fingerprint) -> Vec<u8> {
        Fingerprint::to_bytes(this)
    }
    fn fingerprint_from_bytes(bytes: &[u8]) -> Option<Fingerprint> {
        Fingerprint::from_bytes(bytes)
    }
    async fn history_fingerprint(this: &History, revision: i64) -> Result<Fingerprint> {
        History::fingerprint(this, revision).await
    }
    async fn history_summarize(this: &History, fingerprint: &mut Fingerprint) -> Result<()> {
        History::summarize(this, fingerprint).await
    }
    async fn history_check(this: &History, fingerprint: &Fingerprint) -> Result<Verdict> {
        History::check(this, fingerprint).await
    }
    fn traits()
    where
        Fingerprint: Clone + std::fmt::Debug + PartialEq + Eq + Default,
        Sample: Clone + std::fmt::Debug + PartialEq + Eq,
        Summary: Copy + Clone + std::fmt::Debug + PartialEq + Eq,
        Hash: Copy + Clone + std::fmt::Debug + PartialEq + Eq,
        Verdict: Copy + Clone + std::fmt::Debug + PartialEq + Eq,
        Difference: Copy + Clone + std::fmt::Debug + PartialEq + Eq + std::fmt::Display,
        History: Clone + std::fmt::Debug,
    {
    }
}

mod lib {
    use daymark_client::{Client, KeyRange, Result, history::History, raw::Raw, tenant::Tenants};

    fn client_tenants(this: &Client) -> Tenants {
        Client::tenants(this)
    }
    fn client_in_tenant(this: &Client, name: &str) -> Result<Client> {
        Client::in_tenant(this, name)
    }
    fn client_history(this: &Client, range: impl Into<KeyRange>) -> History {
        Client::history(this, range)
    }
    fn client_raw(this: &Client) -> Raw {
        Client::raw(this)
    }
}

mod maintenance {
    use daymark_client::{
        Result,
        api::daymark::v1::{TopRequest, TopResponse},
        maintenance::Maintenance,
    };

    async fn maintenance_top(this: &Maintenance, message: TopRequest) -> Result<TopResponse> {
        Maintenance::top(this, message).await
    }
}

mod raw {
    use bytes::Bytes;
    use daymark_client::{Result, raw::Raw};

    async fn raw_read(this: &Raw, path: &str, request: Bytes) -> Result<Bytes> {
        Raw::read(this, path, request).await
    }
    async fn raw_write(this: &Raw, path: &str, request: Bytes) -> Result<Bytes> {
        Raw::write(this, path, request).await
    }
    fn traits()
    where
        Raw: Clone + std::fmt::Debug,
    {
    }
}

mod tenant {
    use daymark_client::{
        ClientError, Result,
        api::daymark::v1::TenantResponse,
        tenant::{
            CreateTenantRequest, FillChange, FillLease, FillTenantRequest, ListTenantsRequest, ListTenantsResponse,
            ListedTenant, Order, Tenant, TenantSettings, TenantUsage, Tenants, is_suspended, is_unknown,
        },
    };

    async fn tenants_create(this: &Tenants, name: &str, settings: TenantSettings) -> Result<Tenant> {
        Tenants::create(this, name, settings).await
    }
    async fn tenants_create_with(this: &Tenants, message: CreateTenantRequest) -> Result<Tenant> {
        Tenants::create_with(this, message).await
    }
    async fn tenants_get(this: &Tenants, name: &str) -> Result<Option<ListedTenant>> {
        Tenants::get(this, name).await
    }
    async fn tenants_list(this: &Tenants) -> Result<Vec<ListedTenant>> {
        Tenants::list(this).await
    }
    async fn tenants_list_with(this: &Tenants, message: ListTenantsRequest) -> Result<ListTenantsResponse> {
        Tenants::list_with(this, message).await
    }
    async fn tenants_update(this: &Tenants, name: &str, change: impl FnMut(&mut TenantSettings)) -> Result<Tenant> {
        Tenants::update(this, name, change).await
    }
    async fn tenants_rename(this: &Tenants, name: &str, new_name: &str) -> Result<Tenant> {
        Tenants::rename(this, name, new_name).await
    }
    async fn tenants_delete(this: &Tenants, name: &str) -> Result<Tenant> {
        Tenants::delete(this, name).await
    }
    async fn tenants_delete_exactly(this: &Tenants, name: &str, id: u64) -> Result<Tenant> {
        Tenants::delete_exactly(this, name, id).await
    }
    async fn tenants_branch(
        this: &Tenants,
        name: &str,
        new_name: &str,
        revision: i64,
        settings: Option<TenantSettings>,
    ) -> Result<Tenant> {
        Tenants::branch(this, name, new_name, revision, settings).await
    }
    async fn tenants_fill(this: &Tenants, message: FillTenantRequest) -> Result<Tenant> {
        Tenants::fill(this, message).await
    }
    fn call_is_suspended(error: &ClientError) -> bool {
        is_suspended(error)
    }
    fn call_is_unknown(error: &ClientError) -> bool {
        is_unknown(error)
    }
    fn traits()
    where
        Tenants: Clone + std::fmt::Debug,
        Tenant: Clone + std::fmt::Debug + Default + Eq + std::hash::Hash,
        CreateTenantRequest: Clone + std::fmt::Debug + Default + Eq + std::hash::Hash,
        TenantResponse: Clone + std::fmt::Debug + Default + Eq + std::hash::Hash,
    {
    }
}

mod watch {
    use daymark_client::{
        api::etcdserverpb::ResponseHeader,
        watch::{Watch, Watcher},
    };

    fn watch_requiring_leader(this: Watch) -> Watch {
        Watch::requiring_leader(this)
    }
    fn watcher_header(this: &Watcher) -> Option<ResponseHeader> {
        Watcher::header(this)
    }
    fn watcher_epoch(this: &Watcher) -> u64 {
        Watcher::epoch(this)
    }
}
