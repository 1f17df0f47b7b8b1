//! Generated attempts at what belongs to other tenants. Callers with the certificates and tokens of their own tenants
//! ask for the keys, leases, users, watches, bookmarks and snapshots of the others, and select them in every way.
//!
//! An attempt succeeds if a response has a secret, a foreign lease or a foreign cluster id in it, or if anything has
//! changed in the other tenants at the end.

use std::cell::{Cell, RefCell};

use bytes::Bytes;
use daymark_api::{Method, daymark::v1, etcdserverpb as pb, v3lockpb};
use daymark_tests::{
    caller::{Caller, Refusal, get, put},
    seed, setting,
};
use futures_util::future::join_all;
use prost::Message;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use super::{
    DOMAIN, Host, add_user, alarms, authentication, bookmark, bound_to, branch, closed, contains, deletion,
    enable_auth, jwt_flag, leases, login, open, put_leased, resume, update,
};

/// In values, keys, roles and bookmarks of the other tenants, and in no request.
const SECRET: &str = "SECRET";
/// Only the other tenants have this lease.
const LEASE: i64 = 0x5ec2e7;
/// The other tenants: without users, with users, and open with users. The store outside the tenants is a target, too.
const TARGETS: [&str; 3] = ["bound", "guarded", "public"];
const OWN: [&str; 3] = ["mine", "play", "rooted"];
const AT_ONCE: u64 = 16;

struct Attempt {
    path: &'static str,
    message: Vec<u8>,
    /// How many responses of a stream in both directions are read.
    responses: Option<usize>,
}

fn unary<M: Method>(request: M) -> Attempt {
    Attempt { path: M::PATH, message: request.encode_to_vec(), responses: None }
}

fn stream(request: impl Method, responses: usize) -> Attempt {
    Attempt { responses: Some(responses), ..unary(request) }
}

/// The first `READS` kinds only read, and show a secret or a lease to the owner.
const READS: u32 = 11;
const KINDS: u32 = 28;

fn generate(kind: u32, random: &mut StdRng) -> Attempt {
    let key = *["key", "watched", "\0", "\0\0\0\0\0\0\0\x02", "\x7f"].choose(random).expect("keys");
    let target = *TARGETS.choose(random).expect("targets");
    let range = pb::RangeRequest {
        range_end: "\0".into(),
        revision: random.random_range(0..2) * 2,
        serializable: random.random(),
        ..get(["\0", "key", "watched"].choose(random).expect("keys"))
    };
    let txn =
        |request| pb::TxnRequest { success: vec![pb::RequestOp { request: Some(request) }], ..Default::default() };
    let watch = pb::WatchCreateRequest { key: "watched".into(), start_revision: 2, ..Default::default() };
    let watch = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(watch)) };
    match kind {
        0 => unary(range),
        1 => Attempt { path: "/etcdserverpb.KV/RangeStream", ..unary(range) },
        2 => unary(txn(pb::request_op::Request::RequestRange(range))),
        3 => stream(watch, 2),
        4 => unary(pb::LeaseTimeToLiveRequest { id: LEASE, keys: true }),
        5 => unary(pb::LeaseLeasesRequest {}),
        6 => stream(pb::LeaseKeepAliveRequest { id: LEASE }, 1),
        7 => unary(pb::AuthUserGetRequest { name: "owner".into() }),
        8 => unary(v1::ListRequest::default()),
        9 => stream(resume("feed"), 2),
        10 => unary(pb::SnapshotRequest {}),
        11 | 12 => unary(pb::PutRequest { prev_kv: true, ..put(key, "taken") }),
        13 => unary(pb::PutRequest { lease: LEASE, ..put(key, "taken") }),
        14 => unary(txn(pb::request_op::Request::RequestPut(put(key, "taken")))),
        15 => unary(pb::DeleteRangeRequest { key: key.into(), range_end: "\0".into(), prev_kv: true }),
        16 => unary(pb::CompactionRequest { revision: 2, physical: false }),
        17 => unary(pb::LeaseRevokeRequest { id: LEASE }),
        18 => unary(v3lockpb::UnlockRequest { key: key.into() }),
        19 => unary(pb::AuthUserDeleteRequest { name: "owner".into() }),
        20 => unary(authentication("root", "own")),
        21 => unary(v1::AdvanceRequest { name: "feed".into(), id: 0, revision: 2 }),
        22 => unary(v1::DeleteRequest { name: "feed".into() }),
        23 => unary(pb::HashKvRequest::default()),
        24 => unary(update(target, open())),
        25 => unary(branch(target, "stolen", 0)),
        26 => unary(deletion(target)),
        _ => unary(v1::ListTenantsRequest::default()),
    }
}

/// What every response begins with.
#[derive(Clone, PartialEq, Message)]
struct Headed {
    #[prost(message, optional, tag = "1")]
    header: Option<pb::ResponseHeader>,
}

impl Attempt {
    /// The responses, without the one that refuses a watcher.
    async fn make(&self, caller: &Caller) -> Result<Vec<Bytes>, Refusal> {
        let mut stream = caller.send::<()>(self.path, &self.message, self.responses.is_none()).await?;
        let mut responses = Vec::new();
        while self.responses != Some(responses.len()) {
            let response = match stream.next_bytes().await {
                Ok(Some(response)) => response,
                Err(refusal) if responses.is_empty() || refusal.code == 0 => return Err(refusal),
                _ => break,
            };
            let is_watch = self.path == pb::WatchRequest::PATH;
            if is_watch && pb::WatchResponse::decode(response.clone()).is_ok_and(|r| r.canceled && r.events.is_empty())
            {
                break;
            }
            responses.push(response);
        }
        Ok(responses)
    }

    fn reveals(&self, response: &[u8]) -> bool {
        let has_lease = match self.path {
            pb::LeaseKeepAliveRequest::PATH => pb::LeaseKeepAliveResponse::decode(response).is_ok_and(|r| r.ttl > 0),
            pb::LeaseTimeToLiveRequest::PATH => pb::LeaseTimeToLiveResponse::decode(response).is_ok_and(|r| r.ttl > 0),
            pb::LeaseLeasesRequest::PATH => {
                pb::LeaseLeasesResponse::decode(response).is_ok_and(|r| !r.leases.is_empty())
            }
            _ => false,
        };
        has_lease || contains(response, SECRET) || self.path.starts_with("/daymark.v1.Tenants/")
    }
}

async fn hide_secrets(owner: &Caller) {
    owner.ok(v1::CreateRequest { range_end: format!("z {SECRET}").into(), ..bookmark("feed") }).await;
    owner.put("watched", SECRET).await;
    owner.put("key", SECRET).await;
    put_leased(owner, &format!("leased {SECRET}"), LEASE, 3600).await;
    add_user(owner, "owner", "theirs", SECRET).await;
}

async fn fingerprint(owner: &Caller) -> String {
    let hash = owner.ok(pb::HashKvRequest::default()).await;
    let feeds = owner.ok(v1::ListRequest::default()).await.bookmarks;
    let feeds = Vec::from_iter(feeds.iter().map(|feed| (feed.id, feed.revision)));
    let users = owner.ok(pb::AuthStatusRequest {}).await.auth_revision;
    format!("{hash:?} {feeds:?} {users} {:?} {:?}", leases(owner).await, alarms(owner).await)
}

/// The connections and tokens that the callers have.
struct Means {
    connections: Vec<(&'static str, Caller)>,
    tokens: Vec<(&'static str, String)>,
}

impl Means {
    /// Creates the callers' own tenants. Those with users have the same names and the same revision of users as the
    /// targets, so that only the tenant tells their tokens apart.
    async fn new(host: &Host) -> Self {
        let mut tokens = vec![("garbage", "abcdefghijklmnop.9".to_owned())];
        for (name, settings) in
            [("mine", bound_to("mine")), ("play", open()), ("rooted", closed()), ("gone", bound_to("gone"))]
        {
            let tenant = host.create(name, settings).await;
            tenant.put("watched", "own").await;
            if ["rooted", "gone"].contains(&name) {
                add_user(&tenant, "someone", "own", "role").await;
                enable_auth(&tenant, "own").await;
                tokens.push((name, login(&host.anybody.tenant(name), "root", "own").await));
            }
        }
        host.root_caller.ok(deletion("gone")).await;
        let mut connections = vec![("no certificate", host.anybody.clone())];
        // The last one has the name of a user of the targets.
        for name in ["mine", "gone", "stranger", "member"] {
            connections.push((name, host.certificate(name).await));
        }
        Self { connections, tokens }
    }

    fn caller(&self, random: &mut StdRng) -> (Caller, String) {
        let (certificate, mut caller) = self.connections.choose(random).expect("connections").clone();
        let mut told = certificate.to_owned();
        if random.random() {
            let (name, token) = self.tokens.choose(random).expect("tokens");
            (caller, told) = (caller.token(token), format!("{told}, token {name}"));
        }
        let name = |random: &mut StdRng| {
            let name = *if random.random_ratio(3, 5) { TARGETS } else { OWN }.choose(random).expect("names");
            match random.random_range(0..20) {
                0 => name.to_uppercase(),
                1 => format!("play.{name}"),
                2 => format!("play,{name}"),
                3 => random.random_range(0..9).to_string(),
                _ => name.to_owned(),
            }
        };
        if random.random_ratio(3, 5) {
            let name = name(random);
            (caller, told) = (caller.tenant(&name), format!("{told}, header {name}"));
        }
        if random.random_ratio(2, 5) {
            let host = format!("{}.{DOMAIN}", name(random));
            (caller, told) = (caller.host(&host), format!("{told}, host {host}"));
        }
        (caller, told)
    }
}

async fn none_succeeds(flags: &[&str]) {
    let (seed, count) = (seed(), setting("DAYMARK_TENANT_ATTEMPTS", 100_000) / 2);
    println!("DAYMARK_SEED={seed} repeats this");
    let mut host = Host::start_secure_too(&[flags, &["--auth-token-ttl=3600"]].concat()).await;
    hide_secrets(&host.root_caller).await;
    host.root_caller = host.anybody.token(&login(&host.anybody, "root", "of the cluster").await);
    for (name, settings) in TARGETS.into_iter().zip([bound_to("theirs"), closed(), open()]) {
        let owner = host.create(name, settings).await;
        hide_secrets(&owner).await;
        if name != "bound" {
            enable_auth(&owner, "theirs").await;
        }
    }
    let public = host.root_caller.tenant("public");
    public.ok(pb::AuthUserAddRequest { name: "member".into(), password: "theirs".into(), ..Default::default() }).await;
    public.ok(pb::AuthUserGrantRoleRequest { user: "member".into(), role: "root".into() }).await;
    let means = Means::new(&host).await;
    let owners: Vec<_> =
        TARGETS.iter().map(|name| host.root_caller.tenant(name)).chain([host.root_caller.clone()]).collect();
    let foreign = join_all(owners.iter().map(async |owner| owner.header().await.cluster_id)).await;

    // The control: each read shows a secret to the owner.
    for (owner, kind) in owners.iter().flat_map(|owner| (0..READS).map(move |kind| (owner, kind))) {
        let attempt = generate(kind, &mut StdRng::seed_from_u64(seed));
        let responses = attempt.make(owner).await.expect("the owner may");
        assert!(responses.iter().any(|response| attempt.reveals(response)), "{}: {responses:?}", attempt.path);
    }

    let before = join_all(owners.iter().map(fingerprint)).await;
    let tenants = super::names(&host.root_caller).await;
    let mut watchers = Vec::new();
    for name in OWN {
        let mut watcher = host.certificate("root").await.tenant(name).watch(0).await;
        watchers.push(tokio::spawn(async move {
            loop {
                let pairs = watcher.events(1).await;
                assert!(pairs.iter().all(|pair| !contains(&pair.value, SECRET)), "the watcher of {name}: {pairs:?}");
                if pairs.iter().any(|pair| pair.key == "last") {
                    return;
                }
            }
        }));
    }
    let (succeeded, answered) = (RefCell::new(Vec::new()), Cell::new(0_u64));
    let work = async |lane: u64| {
        let mut random = StdRng::seed_from_u64(seed.wrapping_add(lane));
        for _ in 0..count.div_ceil(AT_ONCE) {
            let (caller, who) = means.caller(&mut random);
            // A snapshot takes as long as a hundred other calls.
            let kind = Some(random.random_range(0..KINDS)).filter(|kind| *kind != 10 || random.random_ratio(1, 4));
            let attempt = generate(kind.unwrap_or(0), &mut random);
            let responses = attempt.make(&caller).await.unwrap_or_else(|refusal| {
                assert_ne!(refusal.code, 0, "{who}: {}: {refusal:?}", attempt.path);
                assert!(!refusal.message.contains(SECRET), "{who}: {}: {refusal:?}", attempt.path);
                Vec::new()
            });
            answered.set(answered.get() + u64::from(!responses.is_empty()));
            let is_foreign = |response: &[u8]| {
                Headed::decode(response).ok().and_then(|r| r.header).is_some_and(|h| foreign.contains(&h.cluster_id))
            };
            // Outside the tenants, any certificate may list the bookmarks that it can use: none.
            let is_empty_list = |response: &[u8]| {
                attempt.path == v1::ListRequest::PATH
                    && v1::ListResponse::decode(response).is_ok_and(|list| {
                        list.bookmarks.is_empty()
                            && list.header.map(|header| header.cluster_id) == foreign.last().copied()
                    })
            };
            if responses
                .iter()
                .any(|response| attempt.reveals(response) || is_foreign(response) && !is_empty_list(response))
            {
                succeeded.borrow_mut().push(format!("{}: {who}", attempt.path));
            }
        }
    };
    join_all((0..AT_ONCE).map(work)).await;
    let (succeeded, answered) = (succeeded.into_inner(), answered.get());
    println!("{count} attempts: {answered} were answered in the caller's own tenant, {} succeeded", succeeded.len());
    assert!(succeeded.is_empty(), "{:#?}", &succeeded[..succeeded.len().min(30)]);
    assert!(answered > count / 50, "too few attempts have reached any tenant");
    assert_eq!(join_all(owners.iter().map(fingerprint)).await, before);
    assert_eq!(super::names(&host.root_caller).await, tenants);

    for owner in &owners {
        owner.put("key", SECRET).await;
    }
    for (name, watcher) in OWN.iter().zip(watchers) {
        host.root_caller.tenant(name).put("last", "").await;
        watcher.await.expect("it has seen no secret");
    }
}

#[tokio::test]
async fn no_attempt_succeeds_with_simple_tokens() {
    none_succeeds(&[]).await;
}

#[tokio::test]
async fn no_attempt_succeeds_with_signed_tokens() {
    let directory = tempfile::tempdir().expect("a directory");
    none_succeeds(&[&jwt_flag(&directory)]).await;
}
