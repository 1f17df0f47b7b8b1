//! Data directories made out of snapshot files: of an etcd 3.7, which is how a cluster moves to Daymark, and of
//! Daymark's own. What was asked before is asked again and compared; files that are damaged or not what they should be
//! are refused.

mod backup;
mod disasters;
mod encryption;
mod large;
mod migration;
mod mirror;
mod pairing;
pub mod running;
pub mod store_servers;
mod stores;
mod take_over;

use std::fs;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use daymark_api::etcdserverpb::{
    self as pb, kv_client::KvClient, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
    watch_client::WatchClient,
};
use daymark_api::mvccpb::{Event, KeyValue};
use daymark_tests::{
    command::daymark,
    etcd,
    process::{Program, Server},
    wire::runtime,
};
use futures_util::StreamExt;
use tonic::transport::Channel;

async fn channel(server: &Server) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{}", server.endpoint())).expect("an address");
    endpoint.connect().await.expect("the server listens")
}

fn snapshot_command(args: &[&str]) -> Output {
    daymark(&["snapshot"]).args(args).output().expect("daymark runs")
}

fn succeeds(args: &[&str]) -> String {
    let output = snapshot_command(args);
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// What is said of a refusal, which must be one.
fn fails(args: &[&str]) -> String {
    let output = snapshot_command(args);
    assert_eq!(output.status.code(), Some(1), "{args:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn path(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

fn save(server: &Server, file: &Path) {
    succeeds(&["save", path(file), "--endpoints", &server.endpoint()]);
}

/// A member that goes on from a file.
fn restored(file: &Path, data_dir: &Path, extra: &[&str]) -> Server {
    let mut server = Server::prepare(&Program::daymark(), data_dir, &[]);
    restore_for(&server, file, extra);
    server.restart();
    server
}

/// Creates the data directory of a member that does not run.
fn restore_for(server: &Server, file: &Path, extra: &[&str]) {
    let peer = format!("http://{}", server.peer_endpoint());
    let cluster = format!("default={peer}");
    let place = ["restore", path(file), "--data-dir", path(server.data_dir()), "--initial-cluster", &cluster];
    succeeds(&[&place[..], &["--initial-advertise-peer-urls", &peer], extra].concat());
}

fn current_revision(server: &Server) -> i64 {
    runtime().block_on(async {
        let range = pb::RangeRequest { key: "key".into(), ..Default::default() };
        let answer = KvClient::new(channel(server).await).range(range).await.expect("read");
        answer.into_inner().header.expect("a header").revision
    })
}

/// Everything that clients can ask of a store's content.
#[derive(Debug, PartialEq)]
struct Content {
    revision: i64,
    by_revision: Vec<Result<Vec<KeyValue>, String>>,
    events: Vec<Event>,
    leases: Vec<(i64, i64, Vec<Vec<u8>>)>,
    users: Vec<String>,
    alarms: usize,
}

/// Puts, updates, deletes, several changes in one revision, values over pages, leases, users, a compaction.
async fn fill(server: &Server) -> i64 {
    let channel = channel(server).await;
    let (mut kv, mut lease) = (KvClient::new(channel.clone()), LeaseClient::new(channel.clone()));
    for id in [7, 9, i64::MAX] {
        lease.lease_grant(pb::LeaseGrantRequest { id, ttl: 10_000 + (id & 7) }).await.expect("granted");
    }
    let put = |key: String, value: Vec<u8>, lease: i64| pb::PutRequest {
        key: key.into(),
        value: value.into(),
        lease,
        ..Default::default()
    };
    for n in 0..400_usize {
        let lease = [0, 7, 9][n % 3];
        kv.put(put(format!("key/{:03}", n % 150), vec![n as u8; n * n % 9000], lease)).await.expect("put");
    }
    kv.put(put("large".into(), vec![1; 1_200_000], 0)).await.expect("put");
    let delete = pb::DeleteRangeRequest { key: "key/050".into(), range_end: "key/060".into(), prev_kv: false };
    kv.delete_range(delete.clone()).await.expect("deleted");
    let deleted = kv.delete_range(pb::DeleteRangeRequest { key: "key/001".into(), ..Default::default() }).await;
    let compact = deleted.expect("deleted").into_inner().header.expect("a header").revision;
    kv.compact(pb::CompactionRequest { revision: compact, physical: true }).await.expect("compacted");
    for n in 0..60_usize {
        let op = |request| pb::RequestOp { request: Some(request) };
        let success = vec![
            op(pb::request_op::Request::RequestPut(put(format!("key/{n:03}"), vec![n as u8; 100], 0))),
            op(pb::request_op::Request::RequestDeleteRange(pb::DeleteRangeRequest {
                key: format!("key/{:03}", n + 61).into(),
                ..Default::default()
            })),
            op(pb::request_op::Request::RequestPut(put(format!("other/{n:03}"), Vec::new(), 9))),
        ];
        kv.txn(pb::TxnRequest { success, ..Default::default() }).await.expect("done");
    }
    kv.delete_range(delete).await.expect("deleted");
    let mut auth = pb::auth_client::AuthClient::new(channel);
    let user = pb::AuthUserAddRequest { name: "somebody".into(), password: "secret".into(), ..Default::default() };
    auth.user_add(user).await.expect("added");
    compact
}

async fn content(server: &Server, compact: i64) -> Content {
    let channel = channel(server).await;
    let mut kv = KvClient::new(channel.clone());
    let all =
        |revision| pb::RangeRequest { key: vec![0].into(), range_end: vec![0].into(), revision, ..Default::default() };
    let revision = kv.range(all(0)).await.expect("read").into_inner().header.expect("a header").revision;
    let mut by_revision = Vec::new();
    for revision in (compact - 1..=revision).step_by(7).chain([compact, compact + 1, revision, revision + 1]) {
        let answer = kv.range(all(revision)).await;
        by_revision.push(answer.map(|answer| answer.into_inner().kvs).map_err(|status| status.message().to_owned()));
    }
    let create = pb::WatchCreateRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        start_revision: compact,
        prev_kv: true,
        ..Default::default()
    };
    let request = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
    let requests = futures_util::stream::iter([request]).chain(futures_util::stream::pending());
    let mut stream = WatchClient::new(channel.clone()).watch(requests).await.expect("a stream").into_inner();
    let mut events: Vec<Event> = Vec::new();
    while events.last().and_then(|event| event.kv.as_ref()).is_none_or(|kv| kv.mod_revision < revision) {
        events.extend(stream.message().await.expect("open").expect("more").events);
    }
    let mut lease = LeaseClient::new(channel.clone());
    let ids = lease.lease_leases(pb::LeaseLeasesRequest {}).await.expect("listed").into_inner().leases;
    let mut leases = Vec::new();
    for id in ids.into_iter().map(|lease| lease.id) {
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        let told = lease.lease_time_to_live(request).await.expect("known").into_inner();
        let mut keys: Vec<_> = told.keys.iter().map(|key| key.to_vec()).collect();
        keys.sort();
        leases.push((id, told.granted_ttl, keys));
    }
    leases.sort();
    let users = pb::auth_client::AuthClient::new(channel.clone()).user_list(pb::AuthUserListRequest {}).await;
    let users = users.expect("listed").into_inner().users;
    let alarms = MaintenanceClient::new(channel).alarm(pb::AlarmRequest::default()).await.expect("listed");
    Content { revision, by_revision, events, leases, users, alarms: alarms.into_inner().alarms.len() }
}

/// That of the whole keyspace and of a revision in the middle.
async fn hashes(server: &Server, revision: i64) -> (u32, u32) {
    let mut maintenance = MaintenanceClient::new(channel(server).await);
    let mut hash =
        async |revision| maintenance.hash_kv(pb::HashKvRequest { revision }).await.expect("hashed").into_inner().hash;
    (hash(0).await, hash(revision).await)
}

fn same_content(program: &Program) {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("snapshot");
    let first = Server::start(program, &[]);
    runtime().block_on(async {
        let compact = fill(&first).await;
        save(&first, &file);
        let expected = content(&first, compact).await;
        assert!(expected.events.len() > 170 && expected.by_revision.len() > 10);
        let mut second = restored(&file, &dir.path().join("second"), &[]);
        assert_eq!(content(&second, compact).await, expected);
        // What a restart finds, with what was written meanwhile.
        let mut kv = KvClient::new(channel(&second).await);
        kv.put(pb::PutRequest { key: "more".into(), ..Default::default() }).await.expect("put");
        second.kill();
        second.restart();
        let mut kv = KvClient::new(channel(&second).await);
        let more = kv.range(pb::RangeRequest { key: "more".into(), ..Default::default() }).await.expect("read");
        assert_eq!(more.into_inner().kvs[0].mod_revision, expected.revision + 1);
        // Keys go with their lease, which was restored with them.
        let mut lease = LeaseClient::new(channel(&second).await);
        lease.lease_revoke(pb::LeaseRevokeRequest { id: 9 }).await.expect("revoked");
        let others = pb::RangeRequest { key: "other/".into(), range_end: "other0".into(), ..Default::default() };
        assert!(kv.range(others).await.expect("read").into_inner().kvs.is_empty());
        // And once more through a file of ours.
        let again = dir.path().join("again");
        save(&second, &again);
        let middle = compact + 30;
        let expected = (content(&second, compact).await, hashes(&second, middle).await);
        let third = restored(&again, &dir.path().join("third"), &[]);
        assert_eq!((content(&third, compact).await, hashes(&third, middle).await), expected);
    });
}

#[test]
fn a_snapshot_of_etcd_becomes_a_member_with_the_same_content() {
    let test = "a_snapshot_of_etcd_becomes_a_member_with_the_same_content";
    if let Some(oracle) = etcd::oracle_or_skip(test) {
        same_content(&oracle);
    }
}

#[test]
fn a_snapshot_of_daymark_becomes_a_member_with_the_same_content() {
    same_content(&Program::daymark());
}

#[test]
fn the_status_of_a_file_is_what_etcdutl_says() {
    let Some(oracle) = etcd::oracle_or_skip("the_status_of_a_file_is_what_etcdutl_says") else { return };
    let dir = tempfile::tempdir().expect("a directory");
    for (name, program) in [("etcd", oracle), ("daymark", Program::daymark())] {
        let file = dir.path().join(name);
        let server = Server::start(&program, &[]);
        runtime().block_on(fill(&server));
        save(&server, &file);
        for form in ["simple", "json", "table", "fields"] {
            let args = ["snapshot", "status", path(&file), "-w", form];
            let theirs = Command::new(etcd::tool("etcdutl")).args(args).output().expect("etcdutl runs");
            assert_eq!(succeeds(&args[1..]), String::from_utf8_lossy(&theirs.stdout), "{name}, {form}");
        }
    }
}

/// Whoever exports the variable means that store with every command.
#[test]
fn a_backup_is_of_the_store_that_the_environment_names() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = Server::start(&Program::daymark(), &[]);
    let save = |endpoints: &str| {
        let mut command = daymark(&["snapshot", "save"]);
        command.arg(dir.path().join("file")).env("ETCDCTL_ENDPOINTS", endpoints);
        command.output().expect("daymark runs")
    };
    let output = save(&server.endpoint());
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let other = Server::start(&Program::daymark(), &["--initial-cluster-token=other"]);
    let several = save(&format!("{},{}", server.endpoint(), other.endpoint()));
    assert!(String::from_utf8_lossy(&several.stderr).contains("are of different clusters"), "{several:?}");
}

#[test]
fn a_save_follows_links_and_writes_into_pipes() {
    let dir = tempfile::tempdir().expect("a directory");
    let at = |name: &str| dir.path().join(name);
    let server = Server::start(&Program::daymark(), &[]);
    let is_snapshot =
        |file: &Path| assert!(succeeds(&["status", path(file)]).contains(", 0, 0, "), "of an empty store");

    fs::create_dir(at("mount")).expect("made");
    std::os::unix::fs::symlink("mount/backup", at("link")).expect("linked");
    // The first time it leads to nothing yet.
    for _ in 0..2 {
        save(&server, &at("link"));
        assert!(fs::symlink_metadata(at("link")).expect("there").is_symlink());
        is_snapshot(&at("mount/backup"));
    }

    // `-` is standard output, here a pipe to the test.
    let output = snapshot_command(&["save", "-", "--endpoints", &server.endpoint()]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    fs::write(at("from-output"), output.stdout).expect("written");
    is_snapshot(&at("from-output"));

    let pipe = at("pipe");
    rustix::fs::mknodat(rustix::fs::CWD, &pipe, rustix::fs::FileType::Fifo, 0o600.into(), 0).expect("a pipe");
    let reader = std::thread::spawn({
        let pipe = pipe.clone();
        move || fs::read(pipe).expect("read")
    });
    save(&server, &pipe);
    fs::write(at("from-pipe"), reader.join().expect("a reader")).expect("written");
    is_snapshot(&at("from-pipe"));
    let (writer_pipe, bytes) = (pipe.clone(), fs::read(at("from-pipe")).expect("read"));
    std::thread::spawn(move || fs::write(writer_pipe, bytes));
    is_snapshot(&pipe);
    assert!(fails(&["status", path(dir.path())]).contains("is not a regular file"));
    assert!(fails(&["save", path(dir.path()), "--endpoints", &server.endpoint()]).contains("is a directory"));
}

#[test]
fn a_raised_revision_counts_as_compacted() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("snapshot");
    let first = Server::start(&Program::daymark(), &[]);
    runtime().block_on(async {
        let compact = fill(&first).await;
        save(&first, &file);
        let before = content(&first, compact).await;
        let bump = ["--bump-revision", "1000000", "--mark-compacted"];
        let mut second = restored(&file, &dir.path().join("second"), &bump);
        second.kill();
        second.restart();
        let mut kv = KvClient::new(channel(&second).await);
        let all = |revision| pb::RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            revision,
            ..Default::default()
        };
        let now = kv.range(all(0)).await.expect("read").into_inner();
        let raised = before.revision + 1_000_000;
        assert_eq!(now.header.expect("a header").revision, raised);
        let last = before.by_revision[before.by_revision.len() - 2].as_ref().expect("the newest revision");
        assert_eq!(&now.kvs, last);
        let gone = kv.range(all(raised - 1)).await.expect_err("compacted");
        assert_eq!(gone.message(), "etcdserver: mvcc: required revision has been compacted");
        assert_eq!(kv.range(all(raised)).await.expect("read").into_inner().kvs, now.kvs);
        // A snapshot has the raised revision, although no change has it.
        let again = dir.path().join("again");
        save(&second, &again);
        let status = succeeds(&["status", path(&again), "-w", "json"]);
        assert!(status.contains(&format!("\"revision\":{raised},")), "{status}");
        let third = restored(&again, &dir.path().join("third"), &[]);
        let copy = KvClient::new(channel(&third).await).range(all(0)).await.expect("read").into_inner();
        assert_eq!((copy.header.expect("a header").revision, &copy.kvs), (raised, &now.kvs));
        // A watcher from the raised revision on sees what comes next, and nothing else.
        kv.put(pb::PutRequest { key: "next".into(), ..Default::default() }).await.expect("put");
        let seen = content(&second, raised).await.events;
        assert_eq!(seen.iter().map(|event| &event.kv.as_ref().expect("a key").key[..]).collect::<Vec<_>>(), [b"next"]);
        second.kill();
        second.restart();
        assert_eq!(content(&second, raised).await.events, seen);
    });
}

#[test]
fn etcd_continues_from_a_snapshot_of_a_raised_revision() {
    let Some(oracle) = etcd::oracle_or_skip("etcd_continues_from_a_snapshot_of_a_raised_revision") else { return };
    let dir = tempfile::tempdir().expect("a directory");
    let [empty, raised] = ["empty", "raised"].map(|name| dir.path().join(name));
    save(&Server::start(&Program::daymark(), &[]), &empty);
    save(&restored(&empty, &dir.path().join("second"), &["--bump-revision=1000", "--mark-compacted"]), &raised);
    let cases: [(&[&str], i64); 2] = [(&[], 1001), (&["--bump-revision=5", "--mark-compacted"], 1006)];
    for (bump, expected) in cases {
        let mut server = Server::prepare(&oracle, &dir.path().join(expected.to_string()), &[]);
        let peer = format!("http://{}", server.peer_endpoint());
        let mut restore = Command::new(etcd::tool("etcdutl"));
        restore.args(["snapshot", "restore", path(&raised), "--data-dir", path(server.data_dir())]).args(bump);
        restore.args(["--initial-cluster", &format!("default={peer}"), "--initial-advertise-peer-urls", &peer]);
        let output = restore.output().expect("etcdutl runs");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        server.restart();
        assert_eq!(current_revision(&server), expected);
    }
}

#[test]
fn a_restored_state_does_not_start_with_the_old_log() {
    let dir = tempfile::tempdir().expect("a directory");
    let [file, data, wal] = ["snapshot", "data", "wal"].map(|name| dir.path().join(name));
    let inner = data.join("member").join("wal");
    let mut server = Server::start_on(&Program::daymark(), &data, &["--wal-dir", path(&wal)]);
    save(&server, &file);
    runtime().block_on(async {
        let put = pb::PutRequest { key: "later".into(), ..Default::default() };
        KvClient::new(channel(&server).await).put(put).await.expect("put");
    });
    server.kill();
    fs::remove_dir_all(&data).expect("removed");
    restore_for(&server, &file, &[]);

    let mut is_refused = |cause: &str| {
        let said = server.refuse(Duration::from_secs(60)).stderr;
        assert!(said.contains(cause) && said.contains(path(&inner)), "{said}");
        assert!(said.contains("start without --wal-dir"), "{said}");
    };
    is_refused("there are two logs");
    fs::remove_dir_all(&wal).expect("removed");
    fs::create_dir(&wal).expect("made");
    is_refused("the log is missing");

    // Two names of one directory are one log.
    fs::remove_dir(&wal).expect("removed");
    std::os::unix::fs::symlink(&inner, &wal).expect("linked");
    server.restart();
    assert_eq!(current_revision(&server), 1, "the later put is gone");
    server.terminate();
    assert!(!server.log().contains("there are two logs"));

    // A copy that was left behind when the log was moved does not stop the member.
    fs::remove_file(&wal).expect("removed");
    assert!(Command::new("cp").arg("-a").args([&inner, &wal]).status().expect("cp runs").success());
    server.restart();
    server.terminate();
    assert!(server.log().contains("there are two logs"));
}

/// Nothing else keeps members apart that begin with different states.
#[test]
fn all_who_restore_the_same_are_of_one_cluster_and_nobody_else() {
    let dir = tempfile::tempdir().expect("a directory");
    let [file, later] = ["file", "later"].map(|name| dir.path().join(name));
    let server = Server::start(&Program::daymark(), &[]);
    runtime().block_on(fill(&server));
    save(&server, &file);
    runtime().block_on(async {
        // It changes neither keys nor their revision.
        let grant = pb::LeaseGrantRequest { id: 1, ttl: 10_000 };
        LeaseClient::new(channel(&server).await).lease_grant(grant).await.expect("granted");
    });
    save(&server, &later);
    let raised = ["--bump-revision=5", "--mark-compacted=true"];
    let cluster_of = |file: &Path, member: &str, extra: &[&str]| {
        let target = dir.path().join("target");
        let founders = "--initial-cluster=1=http://localhost:1,2=http://localhost:2";
        let peer = format!("http://localhost:{member}");
        let args = ["restore", path(file), "--data-dir", path(&target), founders, "--name", member];
        let output = snapshot_command(&[&args[..], &["--initial-advertise-peer-urls", &peer], extra].concat());
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{said}");
        let warns = said.contains("--bump-revision 1000000000 --mark-compacted");
        assert_eq!(
            warns,
            !extra.contains(&raised[0]),
            "whose revision goes back is told how to keep watchers from harm: {said}"
        );
        fs::remove_dir_all(&target).expect("removed");
        said.rsplit_once("of cluster ").expect("it is named").1.trim().to_owned()
    };
    let states: [(&Path, &[&str]); 3] = [(&file, &[]), (&later, &[]), (&file, &raised)];
    let clusters = states.map(|(file, extra)| {
        let cluster = cluster_of(file, "1", extra);
        assert_eq!(cluster_of(file, "2", &[extra, &["--skip-hash-check=true"]].concat()), cluster);
        cluster
    });
    assert!(clusters[0] != clusters[1] && clusters[0] != clusters[2], "{clusters:?}");
}

#[test]
fn what_must_not_be_restored_is_refused_with_cause_and_remedy() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("snapshot");
    let server = Server::start(&Program::daymark(), &[]);
    runtime().block_on(fill(&server));
    save(&server, &file);
    let target = dir.path().join("target");
    let restore = |file: &Path, extra: &[&str]| {
        let said = fails(&[&["restore", path(file), "--data-dir", path(&target)][..], extra].concat());
        assert!(!target.join("member").join("db").exists(), "{said}");
        // A try that got as far as making it leaves a directory, which is not used again by mistake.
        let _ = fs::remove_dir_all(&target);
        said
    };
    let whole = fs::read(&file).expect("a file");
    let other = dir.path().join("other");
    let with = |bytes: &[u8]| fs::write(&other, bytes).expect("written");

    with(&whole[..whole.len() - 32]);
    assert!(restore(&other, &[]).contains("snapshot missing hash but --skip-hash-check=false"));
    let [cut, good] = [&other, &file].map(|file| snapshot_command(&["status", path(file)]));
    assert!(cut.status.success() && cut.stdout == good.stdout, "all that it tells of is there");
    assert!(String::from_utf8_lossy(&cut.stderr).contains("the file has no checksum"));
    assert!(good.stderr.is_empty(), "{}", String::from_utf8_lossy(&good.stderr));
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 1;
    with(&flipped);
    assert!(restore(&other, &[]).contains("expected sha256"));
    assert!(fails(&["status", path(&other)]).contains("expected sha256"));
    with(&whole[..whole.len() / 2 / 4096 * 4096]);
    assert!(restore(&other, &["--skip-hash-check"]).contains("it is cut short"));
    with(b"\x1f\x8b of gzip");
    assert!(restore(&other, &[]).contains("is packed: unpack it first, with gunzip"));
    with(b"");
    assert!(restore(&other, &[]).contains("is empty"));
    with("no snapshot at all\n".repeat(1000).as_bytes());
    let said = restore(&other, &[]);
    assert!(said.contains("it is no snapshot of etcd's form") && !said.contains("--skip-hash-check"), "{said}");
    with(b"no snapshot at all");
    assert!(restore(&other, &["--skip-hash-check"]).contains("it is no snapshot of etcd's form"));
    assert!(fails(&["status", path(&other)]).contains("it is no snapshot of etcd's form"));
    assert!(restore(&file, &["--mark-compacted"]).contains("--mark-compacted required if --bump-revision > 0"));
    assert!(restore(&file, &["--bump-revision", "5"]).contains("--mark-compacted required if --bump-revision > 0"));
    assert!(restore(&file, &["--name", "nobody"]).contains("nobody"));
    assert!(restore(&file, &["--initial-advertise-peer-urls", "h:1"]).starts_with("Error: invalid value \"h:1\""));
    assert!(restore(&dir.path().join("missing"), &[]).contains("No such file"));

    let used = dir.path().join("used");
    fs::create_dir(&used).expect("made");
    fs::write(used.join("precious"), b"data").expect("written");
    let said = fails(&["restore", path(&file), "--data-dir", path(&used)]);
    assert!(said.contains("not empty or could not be read"), "{said}");
    let said = fails(&["restore", path(&file), "--data-dir", path(&target), "--wal-dir", path(&used)]);
    assert!(said.contains("exists"), "{said}");
    assert_eq!(fs::read_dir(&used).expect("read").count(), 1, "nothing was touched");

    // A restore that was killed before its end leaves what no member starts with.
    fs::create_dir_all(target.join("member").join("db.restoring")).expect("made");
    assert!(fails(&["restore", path(&file), "--data-dir", path(&target)]).contains("not empty"));
}
