//! The public items of the low-level API in 0.2.0, and those at the root of the crate.

mod auth {
    use daymark_client::{
        api::authpb::Permission, api::etcdserverpb::AuthStatusResponse, auth::Access, auth::Auth, error::Result,
        key_range::KeyRange,
    };

    fn access_variants(this: Access) {
        match this {
            Access::Read => {}
            Access::Write => {}
            Access::ReadWrite => {}
        }
    }
    async fn auth_enable(this: &Auth) -> Result<()> {
        Auth::enable(this).await
    }
    async fn auth_disable(this: &Auth) -> Result<()> {
        Auth::disable(this).await
    }
    async fn auth_status(this: &Auth) -> Result<AuthStatusResponse> {
        Auth::status(this).await
    }
    async fn auth_user_add(this: &Auth, name: &str, password: &str) -> Result<()> {
        Auth::user_add(this, name, password).await
    }
    async fn auth_user_add_without_password(this: &Auth, name: &str) -> Result<()> {
        Auth::user_add_without_password(this, name).await
    }
    async fn auth_user_get(this: &Auth, name: &str) -> Result<Vec<String>> {
        Auth::user_get(this, name).await
    }
    async fn auth_user_list(this: &Auth) -> Result<Vec<String>> {
        Auth::user_list(this).await
    }
    async fn auth_user_delete(this: &Auth, name: &str) -> Result<()> {
        Auth::user_delete(this, name).await
    }
    async fn auth_user_change_password(this: &Auth, name: &str, password: &str) -> Result<()> {
        Auth::user_change_password(this, name, password).await
    }
    async fn auth_user_change_password_hash(this: &Auth, name: &str, hash: &str) -> Result<()> {
        Auth::user_change_password_hash(this, name, hash).await
    }
    async fn auth_user_grant_role(this: &Auth, user: &str, role: &str) -> Result<()> {
        Auth::user_grant_role(this, user, role).await
    }
    async fn auth_user_revoke_role(this: &Auth, user: &str, role: &str) -> Result<()> {
        Auth::user_revoke_role(this, user, role).await
    }
    async fn auth_role_add(this: &Auth, role: &str) -> Result<()> {
        Auth::role_add(this, role).await
    }
    async fn auth_role_get(this: &Auth, role: &str) -> Result<Vec<Permission>> {
        Auth::role_get(this, role).await
    }
    async fn auth_role_list(this: &Auth) -> Result<Vec<String>> {
        Auth::role_list(this).await
    }
    async fn auth_role_delete(this: &Auth, role: &str) -> Result<()> {
        Auth::role_delete(this, role).await
    }
    async fn auth_role_grant_permission(
        this: &Auth,
        role: &str,
        access: Access,
        range: impl Into<KeyRange>,
    ) -> Result<()> {
        Auth::role_grant_permission(this, role, access, range).await
    }
    async fn auth_role_revoke_permission(this: &Auth, role: &str, range: impl Into<KeyRange>) -> Result<()> {
        Auth::role_revoke_permission(this, role, range).await
    }
    fn traits()
    where
        Access: Copy + Clone + std::fmt::Debug + PartialEq + Eq,
        Auth: Clone + std::fmt::Debug,
    {
    }
}

mod bookmark {
    use daymark_client::{
        bookmark::Bookmark, bookmark::BookmarkOptions, bookmark::BookmarkWatcher, bookmark::Bookmarks, bookmark::Lag,
        bookmark::State, bookmark::must_list_again, error::ClientError, error::Result, key_range::KeyRange,
        watch::Update,
    };

    fn bookmark_options_fields(this: BookmarkOptions) {
        let BookmarkOptions { prev_kv, lease, max_lag } = this;
        let _: bool = prev_kv;
        let _: i64 = lease;
        let _: Lag = max_lag;
    }
    fn call_must_list_again(error: &ClientError) -> bool {
        must_list_again(error)
    }
    async fn bookmarks_create(
        this: &Bookmarks,
        name: &str,
        range: impl Into<KeyRange>,
        options: BookmarkOptions,
    ) -> Result<Bookmark> {
        Bookmarks::create(this, name, range, options).await
    }
    async fn bookmarks_advance(this: &Bookmarks, bookmark: &Bookmark, revision: i64) -> Result<Bookmark> {
        Bookmarks::advance(this, bookmark, revision).await
    }
    async fn bookmarks_get(this: &Bookmarks, name: &str) -> Result<Bookmark> {
        Bookmarks::get(this, name).await
    }
    async fn bookmarks_list(this: &Bookmarks) -> Result<Vec<Bookmark>> {
        Bookmarks::list(this).await
    }
    async fn bookmarks_delete(this: &Bookmarks, name: &str) -> Result<()> {
        Bookmarks::delete(this, name).await
    }
    fn bookmarks_watch(this: &Bookmarks, bookmark: &Bookmark) -> BookmarkWatcher {
        Bookmarks::watch(this, bookmark)
    }
    fn bookmarks_watch_from(this: &Bookmarks, bookmark: &Bookmark, start_revision: i64) -> BookmarkWatcher {
        Bookmarks::watch_from(this, bookmark, start_revision)
    }
    async fn bookmark_watcher_next(this: &mut BookmarkWatcher) -> Result<Update> {
        BookmarkWatcher::next(this).await
    }
    fn bookmark_watcher_revision(this: &BookmarkWatcher) -> i64 {
        BookmarkWatcher::revision(this)
    }
    fn bookmark_watcher_acknowledge(this: &BookmarkWatcher) {
        BookmarkWatcher::acknowledge(this)
    }
    fn traits()
    where
        Bookmarks: Clone + std::fmt::Debug,
        BookmarkOptions: Clone + std::fmt::Debug + Default,
        BookmarkWatcher: std::fmt::Debug,
    {
    }
}

mod builder {
    use daymark_client::{Client, ClientBuilder, error::Result};
    use std::fmt;

    fn client_builder_cacert_pem(this: ClientBuilder, certificates: impl AsRef<[u8]>) -> ClientBuilder {
        ClientBuilder::cacert_pem(this, certificates)
    }
    fn client_builder_identity_pem(
        this: ClientBuilder,
        certificate: impl AsRef<[u8]>,
        key: impl AsRef<[u8]>,
    ) -> ClientBuilder {
        ClientBuilder::identity_pem(this, certificate, key)
    }
    fn client_builder_token(this: ClientBuilder, token: impl Into<String>) -> ClientBuilder {
        ClientBuilder::token(this, token)
    }
    fn client_builder_build(this: ClientBuilder) -> Result<Client> {
        ClientBuilder::build(this)
    }
    fn traits()
    where
        ClientBuilder: Clone + fmt::Debug,
    {
    }
}

mod cluster {
    use daymark_client::{
        api::etcdserverpb::MemberAddResponse, api::etcdserverpb::MemberListResponse,
        api::etcdserverpb::MemberPromoteResponse, api::etcdserverpb::MemberRemoveResponse,
        api::etcdserverpb::MemberUpdateResponse, cluster::Cluster, error::Result,
    };

    async fn cluster_member_list(this: &Cluster, linearizable: bool) -> Result<MemberListResponse> {
        Cluster::member_list(this, linearizable).await
    }
    async fn cluster_member_add(this: &Cluster, peer_urls: &[String], is_learner: bool) -> Result<MemberAddResponse> {
        Cluster::member_add(this, peer_urls, is_learner).await
    }
    async fn cluster_member_remove(this: &Cluster, id: u64) -> Result<MemberRemoveResponse> {
        Cluster::member_remove(this, id).await
    }
    async fn cluster_member_promote(this: &Cluster, id: u64) -> Result<MemberPromoteResponse> {
        Cluster::member_promote(this, id).await
    }
    async fn cluster_member_update(this: &Cluster, id: u64, peer_urls: &[String]) -> Result<MemberUpdateResponse> {
        Cluster::member_update(this, id, peer_urls).await
    }
    fn traits()
    where
        Cluster: Clone + std::fmt::Debug,
    {
    }
}

mod config {
    use daymark_client::{config::Config, config::Credentials, config::Tls};
    use std::{fmt, path::PathBuf, time::Duration};

    fn config_fields(this: Config) {
        let Config {
            endpoints,
            connections_per_endpoint,
            connect_timeout,
            request_timeout,
            read_retries,
            backoff_min,
            backoff_max,
            keepalive_interval,
            keepalive_timeout,
            watch_progress_interval,
            require_leader,
            credentials,
            tls,
        } = this;
        let _: Vec<String> = endpoints;
        let _: usize = connections_per_endpoint;
        let _: Duration = connect_timeout;
        let _: Option<Duration> = request_timeout;
        let _: u32 = read_retries;
        let _: Duration = backoff_min;
        let _: Duration = backoff_max;
        let _: Duration = keepalive_interval;
        let _: Duration = keepalive_timeout;
        let _: Duration = watch_progress_interval;
        let _: bool = require_leader;
        let _: Option<Credentials> = credentials;
        let _: Option<Tls> = tls;
    }
    fn tls_fields(this: Tls) {
        let Tls { cacert, cert, key, insecure_skip_verify } = this;
        let _: Option<PathBuf> = cacert;
        let _: Option<PathBuf> = cert;
        let _: Option<PathBuf> = key;
        let _: bool = insecure_skip_verify;
    }
    fn credentials_fields(this: Credentials) {
        let Credentials { user, password } = this;
        let _: String = user;
        let _: String = password;
    }
    fn tls_system_roots() -> Option<Tls> {
        Tls::system_roots()
    }
    fn config_new<I, S>(endpoints: I) -> Config
    where
        I: IntoIterator<Item = S>,
        S: Into<String>,
    {
        Config::new(endpoints)
    }
    fn config_with_user(this: Config, user: impl Into<String>, password: impl Into<String>) -> Config {
        Config::with_user(this, user, password)
    }
    fn config_with_tls(this: Config, tls: Tls) -> Config {
        Config::with_tls(this, tls)
    }
    fn traits()
    where
        Config: Clone + std::fmt::Debug + Default,
        Tls: Clone + std::fmt::Debug + Default + PartialEq + Eq,
        Credentials: Clone + PartialEq + Eq + fmt::Debug,
    {
    }
}

mod dial {
    use daymark_client::{config::Tls, dial::Dialer, dial::Socket, dial::Stream, error::Result};
    use std::{fmt, io};

    fn dialer_new(endpoint: &str, tls: Option<&Tls>) -> Result<Dialer> {
        Dialer::new(endpoint, tls)
    }
    fn dialer_authority(this: &Dialer) -> &str {
        Dialer::authority(this)
    }
    fn dialer_scheme(this: &Dialer) -> &'static str {
        Dialer::scheme(this)
    }
    async fn dialer_connect(this: &Dialer) -> io::Result<Stream> {
        Dialer::connect(this).await
    }
    fn stream_alias(this: Stream) -> Box<dyn Socket> {
        this
    }
    fn traits()
    where
        Dialer: Clone + std::fmt::Debug + PartialEq + Eq + fmt::Display,
    {
    }
}

mod election {
    use bytes::Bytes;
    use daymark_client::{
        api::v3electionpb::CampaignResponse, api::v3electionpb::LeaderKey, api::v3electionpb::LeaderResponse,
        api::v3electionpb::ProclaimResponse, api::v3electionpb::ResignResponse, election::Election, election::Observer,
        error::Result,
    };

    async fn election_campaign(
        this: &Election,
        name: impl Into<Bytes>,
        lease: i64,
        value: impl Into<Bytes>,
    ) -> Result<CampaignResponse> {
        Election::campaign(this, name, lease, value).await
    }
    async fn election_proclaim(
        this: &Election,
        leader: LeaderKey,
        value: impl Into<Bytes>,
    ) -> Result<ProclaimResponse> {
        Election::proclaim(this, leader, value).await
    }
    async fn election_resign(this: &Election, leader: LeaderKey) -> Result<ResignResponse> {
        Election::resign(this, leader).await
    }
    async fn election_leader(this: &Election, name: impl Into<Bytes>) -> Result<LeaderResponse> {
        Election::leader(this, name).await
    }
    async fn election_observe(this: &Election, name: impl Into<Bytes>) -> Result<Observer> {
        Election::observe(this, name).await
    }
    async fn observer_next(this: &mut Observer) -> Result<Option<LeaderResponse>> {
        Observer::next(this).await
    }
    fn traits()
    where
        Election: Clone + std::fmt::Debug,
        Observer: std::fmt::Debug,
    {
    }
}

mod error {
    use daymark_client::{error::ClientError, error::Result};
    use std::time::Duration;
    use tonic::{Code, Status};

    fn client_error_variants(this: ClientError) {
        match this {
            ClientError::Config(field_0) => {
                let _: String = field_0;
            }
            ClientError::Refused { code, message } => {
                let _: Code = code;
                let _: String = message;
            }
            ClientError::Unreachable(field_0) => {
                let _: String = field_0;
            }
            ClientError::Unavailable(field_0) => {
                let _: String = field_0;
            }
            ClientError::TimedOut(field_0) => {
                let _: Duration = field_0;
            }
            ClientError::Compacted { compact_revision } => {
                let _: i64 = compact_revision;
            }
            ClientError::WatchCanceled(field_0) => {
                let _: String = field_0;
            }
            ClientError::LeaseNotFound(field_0) => {
                let _: i64 = field_0;
            }
            ClientError::Local(field_0) => {
                let _: String = field_0;
            }
            ClientError::Protocol(field_0) => {
                let _: &'static str = field_0;
            }
        }
    }
    fn client_error_outcome_unknown(this: &ClientError) -> bool {
        ClientError::outcome_unknown(this)
    }
    fn result_alias<T, E>(this: Result<T, E>) -> std::result::Result<T, E> {
        this
    }
    fn traits()
    where
        ClientError: Clone + std::fmt::Debug + std::error::Error + From<Status>,
    {
    }
}

mod key_range {
    use bytes::Bytes;
    use daymark_client::key_range::KeyRange;

    fn key_range_variants(this: KeyRange) {
        match this {
            KeyRange::Key(field_0) => {
                let _: Bytes = field_0;
            }
            KeyRange::Prefix(field_0) => {
                let _: Bytes = field_0;
            }
            KeyRange::Between(field_0, field_1) => {
                let _: Bytes = field_0;
                let _: Bytes = field_1;
            }
            KeyRange::From(field_0) => {
                let _: Bytes = field_0;
            }
            KeyRange::All => {}
        }
    }
    fn key_range_key(key: impl Into<Bytes>) -> KeyRange {
        KeyRange::key(key)
    }
    fn key_range_prefix(prefix: impl Into<Bytes>) -> KeyRange {
        KeyRange::prefix(prefix)
    }
    fn key_range_between(start: impl Into<Bytes>, end: impl Into<Bytes>) -> KeyRange {
        KeyRange::between(start, end)
    }
    fn key_range_into_wire(this: KeyRange) -> (Bytes, Bytes) {
        KeyRange::into_wire(this)
    }
    fn traits()
    where
        KeyRange: Clone + std::fmt::Debug + PartialEq + Eq + From<&'static str> + From<String> + From<Bytes>,
    {
    }
}

mod kv {
    use bytes::Bytes;
    use daymark_client::{
        api::etcdserverpb::CompactionResponse, api::etcdserverpb::DeleteRangeResponse, api::etcdserverpb::PutResponse,
        api::etcdserverpb::RangeResponse, api::etcdserverpb::TxnResponse, api::etcdserverpb::range_request::SortOrder,
        api::etcdserverpb::range_request::SortTarget, error::Result, key_range::KeyRange, kv::DeleteOptions,
        kv::GetOptions, kv::Kv, kv::Pieces, kv::PutOptions, txn::Txn,
    };

    fn get_options_fields(this: GetOptions) {
        let GetOptions {
            limit,
            revision,
            sort,
            serializable,
            keys_only,
            count_only,
            min_mod_revision,
            max_mod_revision,
            min_create_revision,
            max_create_revision,
        } = this;
        let _: i64 = limit;
        let _: i64 = revision;
        let _: Option<(SortTarget, SortOrder)> = sort;
        let _: bool = serializable;
        let _: bool = keys_only;
        let _: bool = count_only;
        let _: i64 = min_mod_revision;
        let _: i64 = max_mod_revision;
        let _: i64 = min_create_revision;
        let _: i64 = max_create_revision;
    }
    fn put_options_fields(this: PutOptions) {
        let PutOptions { lease, prev_kv, ignore_value, ignore_lease } = this;
        let _: i64 = lease;
        let _: bool = prev_kv;
        let _: bool = ignore_value;
        let _: bool = ignore_lease;
    }
    fn delete_options_fields(this: DeleteOptions) {
        let DeleteOptions { prev_kv } = this;
        let _: bool = prev_kv;
    }
    async fn kv_get(this: &Kv, range: impl Into<KeyRange>) -> Result<RangeResponse> {
        Kv::get(this, range).await
    }
    async fn kv_get_with(this: &Kv, range: impl Into<KeyRange>, options: GetOptions) -> Result<RangeResponse> {
        Kv::get_with(this, range, options).await
    }
    async fn kv_range_stream(this: &Kv, range: impl Into<KeyRange>, options: GetOptions) -> Result<Pieces> {
        Kv::range_stream(this, range, options).await
    }
    async fn kv_put(this: &Kv, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<PutResponse> {
        Kv::put(this, key, value).await
    }
    async fn kv_put_with(
        this: &Kv,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        options: PutOptions,
    ) -> Result<PutResponse> {
        Kv::put_with(this, key, value, options).await
    }
    async fn kv_delete(this: &Kv, range: impl Into<KeyRange>) -> Result<DeleteRangeResponse> {
        Kv::delete(this, range).await
    }
    async fn kv_delete_with(
        this: &Kv,
        range: impl Into<KeyRange>,
        options: DeleteOptions,
    ) -> Result<DeleteRangeResponse> {
        Kv::delete_with(this, range, options).await
    }
    async fn kv_txn(this: &Kv, txn: Txn) -> Result<TxnResponse> {
        Kv::txn(this, txn).await
    }
    async fn kv_compact(this: &Kv, revision: i64, physical: bool) -> Result<CompactionResponse> {
        Kv::compact(this, revision, physical).await
    }
    async fn pieces_next(this: &mut Pieces) -> Result<Option<RangeResponse>> {
        Pieces::next(this).await
    }
    async fn pieces_collect(this: Pieces) -> Result<RangeResponse> {
        Pieces::collect(this).await
    }
    fn traits()
    where
        GetOptions: Clone + std::fmt::Debug + Default,
        PutOptions: Clone + std::fmt::Debug + Default,
        DeleteOptions: Clone + std::fmt::Debug + Default,
        Kv: Clone + std::fmt::Debug,
        Pieces: std::fmt::Debug,
    {
    }
}

mod lease {
    use daymark_client::{
        api::etcdserverpb::LeaseGrantResponse, api::etcdserverpb::LeaseLeasesResponse,
        api::etcdserverpb::LeaseRevokeResponse, api::etcdserverpb::LeaseTimeToLiveResponse, error::ClientError,
        error::Result, lease::Keeper, lease::Lease,
    };

    async fn lease_grant(this: &Lease, ttl_secs: i64, id: i64) -> Result<LeaseGrantResponse> {
        Lease::grant(this, ttl_secs, id).await
    }
    async fn lease_revoke(this: &Lease, id: i64) -> Result<LeaseRevokeResponse> {
        Lease::revoke(this, id).await
    }
    async fn lease_time_to_live(this: &Lease, id: i64, keys: bool) -> Result<LeaseTimeToLiveResponse> {
        Lease::time_to_live(this, id, keys).await
    }
    async fn lease_list(this: &Lease) -> Result<LeaseLeasesResponse> {
        Lease::list(this).await
    }
    async fn lease_renew(this: &Lease, id: i64) -> Result<i64> {
        Lease::renew(this, id).await
    }
    async fn lease_keep_alive(this: &Lease, id: i64) -> Result<Keeper> {
        Lease::keep_alive(this, id).await
    }
    fn keeper_id(this: &Keeper) -> i64 {
        Keeper::id(this)
    }
    async fn keeper_lost(this: &mut Keeper) -> ClientError {
        Keeper::lost(this).await
    }
    fn traits()
    where
        Lease: Clone + std::fmt::Debug,
        Keeper: std::fmt::Debug,
    {
    }
}

mod root {
    use daymark_client::{
        Batch, CallReport, Change, Changes, Client, ClientBuilder, ClientError, Config, Controller, Entry, Error,
        Event, Events, Feed, Get, Key, KeyRange, List, Listing, Namespace, Next, Observed, OpenStore, Reconciled,
        Registration, Result, Service, Session, Stm, Store, Term, Work, WorkQueue, Write, Written, api, auth, bookmark,
        cluster, config, dial, election, error, key_range, kv, lease, lock, maintenance, txn, watch,
    };

    fn client_new(config: Config) -> Result<Client> {
        Client::new(config)
    }
    fn client_with_token(config: Config, token: &str) -> Result<Client> {
        Client::with_token(config, token)
    }
    fn client_builder(config: Config) -> ClientBuilder {
        Client::builder(config)
    }
    fn client_kv(this: &Client) -> kv::Kv {
        Client::kv(this)
    }
    fn client_watch(this: &Client) -> watch::Watch {
        Client::watch(this)
    }
    fn client_bookmarks(this: &Client) -> bookmark::Bookmarks {
        Client::bookmarks(this)
    }
    fn client_lease(this: &Client) -> lease::Lease {
        Client::lease(this)
    }
    fn client_auth(this: &Client) -> auth::Auth {
        Client::auth(this)
    }
    fn client_lock(this: &Client) -> lock::Lock {
        Client::lock(this)
    }
    fn client_election(this: &Client) -> election::Election {
        Client::election(this)
    }
    fn client_cluster(this: &Client) -> cluster::Cluster {
        Client::cluster(this)
    }
    fn client_maintenance(this: &Client) -> maintenance::Maintenance {
        Client::maintenance(this)
    }
    fn traits()
    where
        Client: Clone + std::fmt::Debug + std::ops::Deref<Target = Namespace>,
    {
    }
}

mod lock {
    use bytes::Bytes;
    use daymark_client::{api::v3lockpb::LockResponse, api::v3lockpb::UnlockResponse, error::Result, lock::Lock};

    async fn lock_lock(this: &Lock, name: impl Into<Bytes>, lease: i64) -> Result<LockResponse> {
        Lock::lock(this, name, lease).await
    }
    async fn lock_unlock(this: &Lock, key: impl Into<Bytes>) -> Result<UnlockResponse> {
        Lock::unlock(this, key).await
    }
    fn traits()
    where
        Lock: Clone + std::fmt::Debug,
    {
    }
}

mod maintenance {
    use bytes::Bytes;
    use daymark_client::{
        api::etcdserverpb::AlarmMember, api::etcdserverpb::AlarmResponse, api::etcdserverpb::StatusResponse,
        error::Result, maintenance::Maintenance,
    };

    async fn maintenance_status(this: &Maintenance, endpoint: &str) -> Result<StatusResponse> {
        Maintenance::status(this, endpoint).await
    }
    async fn maintenance_snapshot(
        this: &Maintenance,
        endpoint: &str,
        each: impl FnMut(Bytes, u64) -> std::io::Result<()>,
    ) -> Result<String> {
        Maintenance::snapshot(this, endpoint, each).await
    }
    async fn maintenance_alarm_list(this: &Maintenance) -> Result<AlarmResponse> {
        Maintenance::alarm_list(this).await
    }
    async fn maintenance_alarm_activate(this: &Maintenance, alarm: AlarmMember) -> Result<AlarmResponse> {
        Maintenance::alarm_activate(this, alarm).await
    }
    async fn maintenance_alarm_disarm(this: &Maintenance, alarm: AlarmMember) -> Result<AlarmResponse> {
        Maintenance::alarm_disarm(this, alarm).await
    }
    async fn maintenance_defragment(this: &Maintenance, endpoint: &str) -> Result<()> {
        Maintenance::defragment(this, endpoint).await
    }
    async fn maintenance_move_leader(this: &Maintenance, endpoint: &str, target_id: u64) -> Result<()> {
        Maintenance::move_leader(this, endpoint, target_id).await
    }
    fn traits()
    where
        Maintenance: Clone + std::fmt::Debug,
    {
    }
}

mod txn {
    use bytes::Bytes;
    use daymark_client::{
        key_range::KeyRange, kv::DeleteOptions, kv::GetOptions, kv::PutOptions, txn::Compare, txn::Is, txn::Op,
        txn::Txn,
    };

    fn compare_value(range: impl Into<KeyRange>, is: Is, value: impl Into<Bytes>) -> Compare {
        Compare::value(range, is, value)
    }
    fn compare_version(range: impl Into<KeyRange>, is: Is, version: i64) -> Compare {
        Compare::version(range, is, version)
    }
    fn compare_create_revision(range: impl Into<KeyRange>, is: Is, revision: i64) -> Compare {
        Compare::create_revision(range, is, revision)
    }
    fn compare_mod_revision(range: impl Into<KeyRange>, is: Is, revision: i64) -> Compare {
        Compare::mod_revision(range, is, revision)
    }
    fn compare_lease(range: impl Into<KeyRange>, is: Is, lease: i64) -> Compare {
        Compare::lease(range, is, lease)
    }
    fn compare_missing(key: impl Into<Bytes>) -> Compare {
        Compare::missing(key)
    }
    fn op_get(range: impl Into<KeyRange>, options: GetOptions) -> Op {
        Op::get(range, options)
    }
    fn op_put(key: impl Into<Bytes>, value: impl Into<Bytes>, options: PutOptions) -> Op {
        Op::put(key, value, options)
    }
    fn op_delete(range: impl Into<KeyRange>, options: DeleteOptions) -> Op {
        Op::delete(range, options)
    }
    fn op_txn(txn: Txn) -> Op {
        Op::txn(txn)
    }
    fn txn_new() -> Txn {
        Txn::new()
    }
    fn txn_when(this: Txn, compares: impl IntoIterator<Item = Compare>) -> Txn {
        Txn::when(this, compares)
    }
    fn txn_then(this: Txn, ops: impl IntoIterator<Item = Op>) -> Txn {
        Txn::then(this, ops)
    }
    fn txn_or_else(this: Txn, ops: impl IntoIterator<Item = Op>) -> Txn {
        Txn::or_else(this, ops)
    }
    fn traits()
    where
        Compare: Clone + std::fmt::Debug,
        Op: Clone + std::fmt::Debug,
        Txn: Clone + std::fmt::Debug + Default,
    {
    }
}

mod watch {
    use daymark_client::{
        api::mvccpb::Event, error::Result, key_range::KeyRange, watch::Update, watch::Watch, watch::WatchOptions,
        watch::Watcher,
    };

    fn watch_options_fields(this: WatchOptions) {
        let WatchOptions { start_revision, prev_kv, progress_notify, no_put, no_delete } = this;
        let _: i64 = start_revision;
        let _: bool = prev_kv;
        let _: bool = progress_notify;
        let _: bool = no_put;
        let _: bool = no_delete;
    }
    fn update_variants(this: Update) {
        match this {
            Update::Events(field_0) => {
                let _: Vec<Event> = field_0;
            }
            Update::Progress(field_0) => {
                let _: i64 = field_0;
            }
        }
    }
    async fn watch_start(this: &Watch, range: impl Into<KeyRange>, options: WatchOptions) -> Result<Watcher> {
        Watch::start(this, range, options).await
    }
    async fn watcher_next(this: &mut Watcher) -> Result<Option<Update>> {
        Watcher::next(this).await
    }
    fn watcher_next_revision(this: &Watcher) -> i64 {
        Watcher::next_revision(this)
    }
    async fn watcher_request_progress(this: &Watcher) {
        Watcher::request_progress(this).await
    }
    async fn watcher_cancel(this: &mut Watcher) {
        Watcher::cancel(this).await
    }
    fn traits()
    where
        WatchOptions: Clone + std::fmt::Debug + Default,
        Update: Clone + std::fmt::Debug + PartialEq,
        Watch: Clone + std::fmt::Debug,
        Watcher: std::fmt::Debug,
    {
    }
}
