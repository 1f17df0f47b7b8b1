//! A program against every public item of the client library, as release 0.1.0 has them. It is compiled and never
//! run. Where it no longer compiles, neither do the programs of users: give the item back, beside the new one.

use std::{fmt::Debug, io, path::PathBuf, time::Duration};

use bytes::Bytes;
use daymark_client::{
    Client, ClientError, Config, KeyRange, Result,
    api::{
        authpb::Permission,
        etcdserverpb::{
            AlarmResponse, AuthStatusResponse, CompactionResponse, DeleteRangeResponse, LeaseGrantResponse,
            LeaseLeasesResponse, LeaseRevokeResponse, LeaseTimeToLiveResponse, MemberListResponse, PutResponse,
            RangeResponse, StatusResponse, TxnResponse,
            range_request::{SortOrder, SortTarget},
        },
        mvccpb::Event,
        v3electionpb::{CampaignResponse, LeaderKey, LeaderResponse, ProclaimResponse, ResignResponse},
        v3lockpb::{LockResponse, UnlockResponse},
    },
    auth::{Access, Auth},
    cluster::Cluster,
    config::{Credentials, Tls},
    dial::{Dialer, Socket, Stream},
    election::{Election, Observer},
    kv::{DeleteOptions, GetOptions, Kv, Pieces, PutOptions},
    lease::{Keeper, Lease},
    lock::Lock,
    maintenance::Maintenance,
    txn::{Compare, Is, Op, Txn},
    watch::{Update, Watch, WatchOptions, Watcher},
};
use daymark_tests::wire::runtime;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::Code;

#[test]
fn programs_of_the_released_client_library_compile() {
    // Futures do nothing until they are awaited; programs spawn them.
    fn can_be_spawned(_: impl Future + Send + 'static) {}
    runtime().block_on(async {
        // There are no certificates that it names.
        assert!(Client::new(config()).is_err());
        let client = Client::new(Config::new(["127.0.0.1:1"])).expect("a valid configuration");
        can_be_spawned(keys(client.clone()));
        can_be_spawned(transactions(client.clone()));
        can_be_spawned(watches(client.clone()));
        can_be_spawned(leases(client.clone()));
        can_be_spawned(locks_and_elections(client.clone()));
        can_be_spawned(users(client.clone()));
        can_be_spawned(members(client));
        can_be_spawned(connections());
    });
    values_have_their_traits();
    assert!(is_told_apart(&ClientError::TimedOut(Duration::ZERO)));
}

/// Every field by its name: programs may set all of them.
fn config() -> Config {
    let tls = Tls {
        cacert: Some(PathBuf::from("ca.pem")),
        cert: None::<PathBuf>,
        key: None::<PathBuf>,
        insecure_skip_verify: false,
    };
    let short: Config = Config::new(["127.0.0.1:1"]).with_user("name", String::from("password")).with_tls(tls.clone());
    Config {
        endpoints: short.endpoints,
        connections_per_endpoint: 1_usize,
        connect_timeout: Duration::from_secs(1),
        request_timeout: Some(Duration::from_secs(1)),
        read_retries: 1_u32,
        backoff_min: Duration::from_millis(1),
        backoff_max: Duration::from_secs(1),
        keepalive_interval: Duration::from_secs(1),
        keepalive_timeout: Duration::from_secs(1),
        watch_progress_interval: Duration::from_secs(1),
        require_leader: false,
        credentials: Some(Credentials { user: String::new(), password: String::new() }),
        tls: Some(tls),
    }
}

async fn keys(client: Client) -> Result<()> {
    let kv: Kv = client.kv();
    let options = GetOptions {
        limit: 0_i64,
        revision: 0_i64,
        sort: Some((SortTarget::Key, SortOrder::Ascend)),
        serializable: false,
        keys_only: false,
        count_only: false,
        min_mod_revision: 0_i64,
        max_mod_revision: 0_i64,
        min_create_revision: 0_i64,
        max_create_revision: 0_i64,
    };
    let _: RangeResponse = kv.get("key").await?;
    let _: RangeResponse = kv.get_with(String::from("key"), options.clone()).await?;
    let mut pieces: Pieces = kv.range_stream(Bytes::from_static(b"key"), options).await?;
    let _: Option<RangeResponse> = pieces.next().await?;
    let _: RangeResponse = pieces.collect().await?;
    let _: PutResponse = kv.put("key", vec![0_u8]).await?;
    let options = PutOptions { lease: 0_i64, prev_kv: false, ignore_value: false, ignore_lease: false };
    let _: PutResponse = kv.put_with(String::from("key"), "value", options).await?;
    let _: DeleteRangeResponse = kv.delete(KeyRange::prefix("key")).await?;
    let _: DeleteRangeResponse = kv.delete_with("key", DeleteOptions { prev_kv: true }).await?;
    let _: CompactionResponse = kv.compact(1_i64, true).await?;

    let (one, other) = (Bytes::from_static(b"a"), Bytes::from_static(b"b"));
    let _: [KeyRange; 3] = [KeyRange::key("a"), KeyRange::prefix(vec![0_u8]), KeyRange::between("a", one.clone())];
    let _: (Bytes, Bytes) = KeyRange::All.into_wire();
    match KeyRange::Between(one, other) {
        KeyRange::Key(key) | KeyRange::Prefix(key) | KeyRange::From(key) => drop::<Bytes>(key),
        KeyRange::Between(start, end) => drop::<(Bytes, Bytes)>((start, end)),
        KeyRange::All => {}
    }
    Ok(())
}

async fn transactions(client: Client) -> Result<()> {
    let compares: [Compare; 6] = [
        Compare::value("key", Is::Equal, "value"),
        Compare::version("key", Is::Greater, 1_i64),
        Compare::create_revision("key", Is::Less, 1_i64),
        Compare::mod_revision("key", Is::NotEqual, 1_i64),
        Compare::lease("key", Is::Equal, 1_i64),
        Compare::missing("key"),
    ];
    let ops: [Op; 4] = [
        Op::get("key", GetOptions::default()),
        Op::put("key", "value", PutOptions::default()),
        Op::delete("key", DeleteOptions::default()),
        Op::txn(Txn::default()),
    ];
    let txn: Txn = Txn::new().when(compares).then(ops.clone()).or_else(ops);
    let _: TxnResponse = client.kv().txn(txn).await?;
    Ok(())
}

async fn watches(client: Client) -> Result<()> {
    let watch: Watch = client.watch();
    let options =
        WatchOptions { start_revision: 1_i64, prev_kv: false, progress_notify: false, no_put: false, no_delete: false };
    let mut watcher: Watcher = watch.start("key", options).await?;
    match watcher.next().await? {
        Some(Update::Events(events)) => drop::<Vec<Event>>(events),
        Some(Update::Progress(revision)) => {
            let _: i64 = revision;
        }
        None => {}
    }
    let _: i64 = watcher.next_revision();
    watcher.request_progress().await;
    watcher.cancel().await;
    Ok(())
}

async fn leases(client: Client) -> Result<()> {
    let lease: Lease = client.lease();
    let _: LeaseGrantResponse = lease.grant(60_i64, 0_i64).await?;
    let _: LeaseRevokeResponse = lease.revoke(1_i64).await?;
    let _: LeaseTimeToLiveResponse = lease.time_to_live(1_i64, true).await?;
    let _: LeaseLeasesResponse = lease.list().await?;
    let _: i64 = lease.renew(1_i64).await?;
    let mut keeper: Keeper = lease.keep_alive(1_i64).await?;
    let _: i64 = keeper.id();
    Err(keeper.lost().await)
}

async fn locks_and_elections(client: Client) -> Result<()> {
    let lock: Lock = client.lock();
    let held: LockResponse = lock.lock("name", 1_i64).await?;
    let _: UnlockResponse = lock.unlock(held.key).await?;

    let election: Election = client.election();
    let won: CampaignResponse = election.campaign("name", 1_i64, "value").await?;
    let leader: LeaderKey = won.leader.unwrap_or_default();
    let _: ProclaimResponse = election.proclaim(leader.clone(), "value").await?;
    let _: LeaderResponse = election.leader("name").await?;
    let mut observer: Observer = election.observe("name").await?;
    let _: Option<LeaderResponse> = observer.next().await?;
    let _: ResignResponse = election.resign(leader).await?;
    Ok(())
}

async fn users(client: Client) -> Result<()> {
    let auth: Auth = client.auth();
    auth.enable().await?;
    let _: AuthStatusResponse = auth.status().await?;
    auth.user_add("name", "password").await?;
    auth.user_add_without_password("name").await?;
    auth.user_change_password("name", "password").await?;
    auth.user_grant_role("name", "role").await?;
    auth.user_revoke_role("name", "role").await?;
    let _: [Vec<String>; 3] = [auth.user_get("name").await?, auth.user_list().await?, auth.role_list().await?];
    auth.user_delete("name").await?;
    auth.role_add("role").await?;
    for access in [Access::Read, Access::Write, Access::ReadWrite] {
        auth.role_grant_permission("role", access, "key").await?;
    }
    let _: Vec<Permission> = auth.role_get("role").await?;
    auth.role_revoke_permission("role", KeyRange::All).await?;
    auth.role_delete("role").await?;
    auth.disable().await
}

async fn members(client: Client) -> Result<()> {
    let cluster: Cluster = client.cluster();
    let _: MemberListResponse = cluster.member_list(true).await?;
    let maintenance: Maintenance = client.maintenance();
    let _: StatusResponse = maintenance.status("127.0.0.1:1").await?;
    let _: AlarmResponse = maintenance.alarm_list().await?;
    let each = |_: Bytes, _: u64| -> io::Result<()> { Ok(()) };
    let _: String = maintenance.snapshot("127.0.0.1:1", each).await?;
    Ok(())
}

async fn connections() -> io::Result<()> {
    fn is_a_connection(_: &(impl AsyncRead + AsyncWrite + Send + Unpin + ?Sized)) {}
    let dialer: Dialer = Dialer::new("127.0.0.1:1", None::<&Tls>).map_err(io::Error::other)?;
    let _: (&str, &'static str, String) = (dialer.authority(), dialer.scheme(), dialer.to_string());
    let stream: Stream = dialer.connect().await?;
    let socket: &dyn Socket = &*stream;
    is_a_connection(socket);
    Ok(())
}

/// Every way to fail by its name: programs may go through all of them.
fn is_told_apart(error: &ClientError) -> bool {
    match error {
        ClientError::Refused { code, message } => *code == Code::Unknown && message.is_empty(),
        ClientError::Config(text)
        | ClientError::Unreachable(text)
        | ClientError::Unavailable(text)
        | ClientError::WatchCanceled(text)
        | ClientError::Local(text) => text.is_empty(),
        ClientError::TimedOut(limit) => *limit == Duration::ZERO && error.outcome_unknown(),
        ClientError::Compacted { compact_revision } => *compact_revision == 0_i64,
        ClientError::LeaseNotFound(id) => *id == 0_i64,
        ClientError::Protocol(text) => text.is_empty(),
    }
}

fn values_have_their_traits() {
    fn shared<T: Clone + Debug + Send + Sync + 'static>() {}
    fn compared<T: Clone + Debug + PartialEq + Send + Sync + 'static>() {}
    fn by_default<T: Default>() {}
    fn moved<T: Debug + Send + 'static>() {}
    shared::<(Client, Config, Kv, Watch, Lease, Auth, Lock, Election)>();
    shared::<(Cluster, Maintenance, ClientError, Compare, Op, Txn)>();
    shared::<(GetOptions, PutOptions, DeleteOptions, WatchOptions)>();
    compared::<(KeyRange, Update, Access, Tls, Credentials, Dialer)>();
    by_default::<(Config, Tls, Txn, GetOptions, PutOptions, DeleteOptions, WatchOptions)>();
    moved::<(Watcher, Keeper, Observer, Pieces)>();
}
