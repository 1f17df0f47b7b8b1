//! `daymark backup`: what is restored for a time or a revision is what the cluster had then.

mod moments;
mod truth;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use daymark_client::kv::PutOptions;
use daymark_client::watch::WatchOptions;
use daymark_client::{Client, ClientError, KeyRange};
use daymark_tests::command::{Running, daymark};
use daymark_tests::pki::Authority;
use daymark_tests::process::{Program, Server, http_get};
use daymark_tests::wire::runtime;
use daymark_tests::{etcd, ports};
use serde_json::Value;
use tempfile::TempDir;
use tokio::time::sleep;

use super::running::{client, events, keys, revision, run};
use super::store_servers::{Minio, SECRET};
use super::{fill, path};

/// A place for backups, and the members that are restored from it.
struct Backups {
    dir: TempDir,
    place: String,
    variables: Vec<(&'static str, String)>,
}

impl Backups {
    fn in_directory() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        Self { place: path(&dir.path().join("backups")).to_owned(), dir, variables: Vec::new() }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = daymark(&["backup", args[0], if args[0] == "run" { "--to" } else { "--from" }, &self.place]);
        command.args(&args[1..]).envs(self.variables.clone());
        command
    }

    async fn once(&self, server: &Server, extra: &[&str]) -> String {
        let mut command = self.command(&["run", "--once", "--endpoints", &server.endpoint()]);
        run(command.args(extra)).await.expect("backed up")
    }

    async fn spans(&self) -> Vec<Value> {
        let listed = run(&mut self.command(&["list", "-w", "json"])).await.expect("listed");
        serde_json::from_str::<Value>(&listed).expect("JSON")["spans"].as_array().expect("spans").clone()
    }

    async fn wait_for(&self, revision: i64) {
        for _ in 0..1000 {
            if self.spans().await.last().is_some_and(|span| span["to"]["revision"] == revision) {
                return;
            }
            sleep(Duration::from_millis(50)).await;
        }
        panic!("revision {revision} is not backed up: {:?}", self.spans().await);
    }

    async fn restore(&self, args: &[&str]) -> Result<Server, String> {
        let data_dir = tempfile::tempdir_in(self.dir.path()).expect("a directory").keep();
        let mut server = Server::prepare(&Program::daymark(), &data_dir, &[]);
        let peer = format!("http://{}", server.peer_endpoint());
        let mut command =
            self.command(&["restore", "--data-dir", path(&data_dir), "--initial-advertise-peer-urls", &peer]);
        run(command.arg(format!("--initial-cluster=default={peer}")).args(args)).await?;
        server.restart();
        Ok(server)
    }

    /// The files with this ending, the oldest first.
    fn files(&self, ending: &str) -> Vec<PathBuf> {
        let files = fs::read_dir(&self.place).expect("a directory").map(|entry| entry.expect("an entry").path());
        let mut files: Vec<_> = files.filter(|file| file.extension().is_some_and(|found| found == ending)).collect();
        files.sort();
        files
    }
}

/// Creates, changes and deletes keys, some with a new lease. Returns the last revision.
async fn change(client: &Client, round: i64) -> i64 {
    // Unlike a write, a read is repeated if the member has just restarted.
    revision(client).await;
    let lease = client.lease().grant(5_000 + round, 0).await.expect("granted").id;
    for n in 0..20 {
        let options = PutOptions { lease: if n % 4 == 0 { lease } else { 0 }, ..PutOptions::default() };
        client.kv().put_with(format!("job/{:02}", round * 7 + n), format!("{round}"), options).await.expect("put");
    }
    client.kv().delete(KeyRange::prefix(format!("job/{}", round % 3))).await.expect("deleted");
    revision(client).await
}

fn now_as_text() -> String {
    let millis = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis();
    let at = format!("@{}.{:03}", millis / 1000, millis % 1000);
    let text = Command::new("date").args(["-u", "-d", &at, "+%FT%T.%3NZ"]).output().expect("date runs").stdout;
    String::from_utf8(text).expect("UTF-8").trim().to_owned()
}

fn damage(file: &Path) {
    let mut bytes = fs::read(file).expect("a file");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(file, bytes).expect("written");
}

/// Backs up while the cluster changes and restarts, and restores several times and revisions.
async fn any_moment_is_restored(backups: &Backups, program: &Program) {
    let mut server = Server::start(program, &[]);
    let (original, compact) = (client(&server), fill(&server).await);
    // More than one part of an upload.
    for n in 0..9 {
        original.kv().put(format!("large/{n}"), vec![n; 1_000_000]).await.expect("put");
    }
    let metrics = ports::free();
    let listen = format!("--listen-metrics=127.0.0.1:{metrics}");
    let mut recorder =
        Running::start(&mut backups.command(&["run", "--every", "300ms", "--endpoints", &server.endpoint(), &listen]));
    recorder.says("saved the full backup", 1).await;
    let mut moments = Vec::new();
    for round in 0..4 {
        let last = change(&original, round).await;
        backups.wait_for(last).await;
        // The first mark of the last revision may be in the next file.
        let seen = backups.spans().await[0]["to"]["time"].clone();
        let next_file = async {
            while backups.spans().await[0]["to"]["time"] == seen {
                sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), next_file).await.expect("another file is written");
        moments.push((now_as_text(), last));
        match round {
            0 => {
                server.kill();
                server.restart();
            }
            1 => {
                original.auth().user_add("later", "secret").await.expect("added");
            }
            _ => {}
        }
    }
    let gauge = http_get(metrics, "/metrics").expect("served").1;
    let success: u64 = gauge.rsplit(' ').next().and_then(|value| value.trim().parse().ok()).expect("a gauge");
    assert!(UNIX_EPOCH + Duration::from_secs(success + 60) > SystemTime::now(), "{gauge}");
    // What has happened since the last file is saved at the end.
    let last = change(&original, 4).await;
    recorder.terminate();
    assert!(recorder.end().await.success());
    assert_eq!(backups.spans().await.len(), 1);

    for (time, revision) in [&moments[0], &moments[2]] {
        let restored = backups.restore(&["--time", time]).await.expect("restored");
        assert_eq!(keys(&client(&restored), 0).await, keys(&original, *revision).await, "{time}");
    }
    let middle = moments[3].1 - 5;
    let restored = backups.restore(&["--revision", &middle.to_string(), "--keep-revision"]).await.expect("restored");
    let copy = client(&restored);
    assert_eq!(revision(&copy).await, middle);
    assert_eq!(events(&copy, compact + 1, middle).await, events(&original, compact + 1, middle).await);

    let restored = backups.restore(&[]).await.expect("restored");
    let copy = client(&restored);
    assert_eq!(keys(&copy, 0).await, keys(&original, last).await);
    assert_eq!(copy.auth().user_list().await.expect("listed"), ["later", "somebody"]);
    let lease = copy.kv().get("job/44").await.expect("read").kvs[0].lease;
    let lease = copy.lease().time_to_live(lease, true).await.expect("known");
    assert_eq!((lease.granted_ttl, lease.keys.len()), (5_004, 5));
    let refused = backups.restore(&["--time", "2001-01-01 10:00"]).await.err().expect("too early");
    assert!(refused.contains("the backups begin after 2001-01-01"), "{refused}");
    let refused = backups.restore(&["--time", "2201-01-01 10:00"]).await.err().expect("not saved yet");
    assert!(refused.contains("wait for its next save"), "{refused}");
    let refused = backups.restore(&["--revision", &(last + 1).to_string()]).await.err().expect("too late");
    assert!(refused.contains("do not have revision"), "{refused}");
}

#[test]
fn any_moment_is_restored_from_a_directory() {
    runtime().block_on(any_moment_is_restored(&Backups::in_directory(), &Program::daymark()));
}

#[test]
fn any_moment_of_etcd_is_restored_from_an_object_store() {
    let test = "any_moment_of_etcd_is_restored_from_an_object_store";
    let Some(oracle) = etcd::oracle_or_skip(test) else { return };
    let pki = Authority::new();
    let Some(store) = Minio::start(test, Some(&pki)) else { return };
    let variables = vec![
        ("AWS_ENDPOINT_URL_S3", store.url.clone()),
        ("AWS_CA_BUNDLE", pki.file("ca.pem")),
        ("AWS_ACCESS_KEY_ID", "backup".into()),
        ("AWS_SECRET_ACCESS_KEY", SECRET.into()),
    ];
    let backups = Backups { place: "s3://backups/a cluster+ü/".into(), variables, ..Backups::in_directory() };
    runtime().block_on(async {
        any_moment_is_restored(&backups, &oracle).await;
        let refused = run(backups.command(&["list"]).env("AWS_SECRET_ACCESS_KEY", "wrong")).await.expect_err("refused");
        assert!(refused.contains("check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"), "{refused}");
        let refused = run(backups.command(&["list"]).env("AWS_CA_BUNDLE", Authority::new().file("ca.pem"))).await;
        assert!(refused.is_err(), "a store with an unknown certificate gets no request");
        let server = Server::start(&Program::daymark(), &[]);
        backups.once(&server, &["--keep", "0s"]).await;
        let spans = backups.spans().await;
        assert!(spans.len() == 1 && spans[0]["from"]["revision"] == 1, "the older files are deleted: {spans:?}");
    });
}

#[test]
fn a_watcher_that_is_ahead_of_a_restore_is_told() {
    let (backups, server) = (Backups::in_directory(), Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        change(&client(&server), 0).await;
        backups.once(&server, &[]).await;
        let mut seen = change(&client(&server), 1).await;
        let file = Backups { place: path(&backups.files("db")[0]).to_owned(), ..Backups::in_directory() };
        // The third one restores the same state again, after the second one was backed up.
        for (place, args) in [(&file, &[][..]), (&backups, &[]), (&backups, &["--revision", "22"])] {
            let restored = place.restore(args).await.expect("restored");
            let options = WatchOptions { start_revision: seen + 1, ..WatchOptions::default() };
            let told = async { client(&restored).watch().start(KeyRange::All, options).await?.next().await };
            let told = tokio::time::timeout(Duration::from_secs(30), told).await;
            assert!(matches!(told, Ok(Err(ClientError::Compacted { .. }))), "{args:?}: {told:?}");
            if place.place == backups.place {
                seen = change(&client(&restored), 2).await;
                assert!(backups.once(&restored, &[]).await.contains("cannot be continued"));
            }
        }
    });
}

#[test]
fn single_runs_add_changes_unless_the_history_is_another() {
    let (backups, mut server) = (Backups::in_directory(), Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        let original = client(&server);
        for round in 0..3 {
            change(&original, round).await;
            backups.once(&server, &[]).await;
        }
        assert_eq!((backups.files("db").len(), backups.files("changes").len()), (1, 3));

        original.kv().compact(change(&original, 3).await, true).await.expect("compacted");
        assert!(backups.once(&server, &[]).await.contains("are compacted"));
        assert_eq!(backups.spans().await.len(), 2);

        // The same flags give the same cluster id, and these writes reach the same revisions.
        server.kill();
        fs::remove_dir_all(server.data_dir()).expect("removed");
        server.restart();
        for round in [1, 0, 3, 2, 4] {
            change(&original, round).await;
        }
        assert!(backups.once(&server, &[]).await.contains("of another cluster"));
        let restored = backups.restore(&[]).await.expect("restored");
        assert_eq!(keys(&client(&restored), 0).await, keys(&original, 0).await);

        fs::write(Path::new(&backups.place).join("notes.db"), "of somebody else").expect("written");
        backups.once(&server, &["--full-every", "1ms", "--keep", "0s"]).await;
        assert_eq!((backups.files("db").len(), backups.files("changes").len()), (2, 1));
    });
}

#[test]
fn another_history_is_noticed_after_a_delete() {
    // The steps of a cluster, and those of the one that is rebuilt with its id and reaches the same revision.
    let cases: [[&[&str]; 2]; 3] = [
        [&["back up", "put a", "put gone", "delete gone"], &["put b", "put gone", "delete gone"]],
        [&["put a", "back up", "put gone", "delete gone"], &["put b", "put gone", "delete gone"]],
        [&["back up", "put gone", "delete gone"], &["put a", "put b"]],
    ];
    for [first, rebuilt] in cases {
        let (backups, mut server) = (Backups::in_directory(), Server::start(&Program::daymark(), &[]));
        let take = async |steps: &[&'static str], server: &Server| {
            let kv = client(server).kv();
            for step in steps {
                match step.split_once(' ').expect("two words") {
                    ("put", key) => drop(kv.put(key, "").await.expect("put")),
                    ("delete", key) => drop(kv.delete(key).await.expect("deleted")),
                    _ => drop(backups.once(server, &[]).await),
                }
            }
            backups.once(server, &[]).await
        };
        runtime().block_on(async {
            take(first, &server).await;
            assert!(!backups.once(&server, &[]).await.contains("cannot be continued"), "{first:?}");
            server.kill();
            fs::remove_dir_all(server.data_dir()).expect("removed");
            server.restart();
            assert!(take(rebuilt, &server).await.contains("of another cluster"), "{first:?}");
        });
    }
}

#[test]
fn a_single_run_writes_changes_before_its_full_backup() {
    let (backups, server) = (Backups::in_directory(), Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        backups.once(&server, &[]).await;
        let last = change(&client(&server), 0).await;
        backups.once(&server, &["--full-every", "1ms"]).await;
        // Names begin with the time.
        let (changes, full) = (&backups.files("changes")[1], &backups.files("db")[1]);
        assert!(path(changes).ends_with(&format!("-1-{last}.changes")) && changes < full, "{changes:?}, {full:?}");
    });
}

#[test]
fn a_file_that_cannot_be_deleted_stops_no_backup() {
    let (backups, server) = (Backups::in_directory(), Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        backups.once(&server, &[]).await;
        // Not even root can delete a directory as a file.
        fs::create_dir(Path::new(&backups.place).join("20010101T000000.000Z-00000001-1-1.changes")).expect("created");
        let last = change(&client(&server), 0).await;
        let mut command = backups.command(&["run", "--once", "--keep=0s", "--full-every=1ms"]);
        let said = run(command.args(["--endpoints", &server.endpoint()])).await.expect_err("the failure is reported");
        assert!(said.contains("could not delete") && said.contains(&format!("backed up to revision {last}")), "{said}");
        assert_eq!(backups.files("db").len(), 1, "the other expired files are deleted");
    });
}

#[test]
fn damaged_and_missing_files_are_named() {
    let (backups, server) = (Backups::in_directory(), Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        let original = client(&server);
        for (round, extra) in [&[][..], &[], &["--full-every", "1ms"], &[]].into_iter().enumerate() {
            change(&original, round as i64).await;
            backups.once(&server, extra).await;
        }
        damage(&backups.files("db")[1]);
        let restored = backups.restore(&[]).await.expect("the older full backup serves");
        assert_eq!(keys(&client(&restored), 0).await, keys(&original, 0).await);

        let changes = backups.files("changes");
        damage(&changes[1]);
        let refused = backups.restore(&[]).await.err().expect("refused");
        assert!(refused.contains(changes[1].file_name().and_then(|name| name.to_str()).expect("a name")), "{refused}");
        fs::remove_file(&changes[1]).expect("removed");
        fs::remove_file(&backups.files("db")[1]).expect("removed");
        let refused = backups.restore(&[]).await.err().expect("an older state is not restored in silence");
        assert!(refused.contains("is missing; --revision 22 restores"), "{refused}");
    });
}

#[test]
fn changes_outlast_a_failing_place_and_a_compaction() {
    let (backups, server) = (Backups::in_directory(), Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        let (original, away) = (client(&server), backups.dir.path().join("away"));
        let mut recorder =
            Running::start(&mut backups.command(&["run", "--every=100ms", "--endpoints", &server.endpoint()]));
        recorder.says("saved the full backup", 1).await;
        fs::rename(&backups.place, &away).expect("moved");
        let last = change(&original, 0).await;
        // Each attempt follows a look at the cluster.
        let attempts = recorder.said().matches("wait in memory").count();
        recorder.says("wait in memory", attempts + 2).await;
        original.kv().compact(last, true).await.expect("compacted");
        fs::rename(&away, &backups.place).expect("moved");
        backups.wait_for(last).await;
        assert_eq!((backups.spans().await.len(), backups.files("db").len()), (1, 1));
    });
}

#[test]
fn changes_in_memory_outlast_an_outage_of_the_cluster() {
    let (backups, mut server) = (Backups::in_directory(), Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        let (original, away) = (client(&server), backups.dir.path().join("away"));
        let mut recorder =
            Running::start(&mut backups.command(&["run", "--every=100ms", "--endpoints", &server.endpoint()]));
        recorder.says("saved the full backup", 1).await;
        fs::rename(&backups.place, &away).expect("moved");
        for round in 0..2 {
            if round == 1 {
                server.kill();
                recorder.says("tries again", 1).await;
                server.restart();
            }
            let last = change(&original, round).await;
            // Each attempt follows a look at the cluster.
            let attempts = recorder.said().matches("wait in memory").count();
            recorder.says("wait in memory", attempts + 2).await;
            original.kv().compact(last, true).await.expect("compacted");
        }
        fs::rename(&away, &backups.place).expect("moved");
        backups.wait_for(revision(&original).await).await;
        assert_eq!((backups.spans().await.len(), backups.files("db").len()), (1, 1));
    });
}

#[test]
fn the_timeout_variable_does_not_end_a_backup() {
    let (backups, server) = (Backups::in_directory(), Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        let mut command = backups.command(&["run", "--every=100ms", "--endpoints", &server.endpoint()]);
        let mut recorder = Running::start(command.env("ETCDCTL_COMMAND_TIMEOUT", "1ms"));
        recorder.says("saved the full backup", 1).await;
        backups.wait_for(change(&client(&server), 0).await).await;
        recorder.terminate();
        assert!(recorder.end().await.success());
    });
}

#[test]
fn a_stopped_backup_fails_if_its_last_write_fails() {
    let (backups, server) = (Backups::in_directory(), Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        let mut recorder = Running::start(&mut backups.command(&["run", "--endpoints", &server.endpoint()]));
        recorder.says("saved the full backup", 1).await;
        fs::rename(&backups.place, backups.dir.path().join("away")).expect("moved");
        recorder.terminate();
        assert_eq!(recorder.end().await.code(), Some(1));
        let said = recorder.said();
        assert!(said.contains("may be missing from the backup: could not write") && !said.contains("tries again"));
    });
}

#[test]
fn a_restore_does_not_guess_what_no_run_has_seen() {
    let (backups, server) = (Backups::in_directory(), Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        let original = client(&server);
        let lease = original.lease().grant(86_400, 0).await.expect("granted").id;
        backups.once(&server, &[]).await;
        original.kv().put_with("leased", "", PutOptions { lease, ..PutOptions::default() }).await.expect("put");
        // More than one file holds, so the next run writes a file before it notes a time.
        for n in 0..34 {
            original.kv().put("large", vec![n; 1_000_000]).await.expect("put");
        }
        sleep(Duration::from_millis(5_100)).await;
        let unseen = now_as_text();
        original.lease().revoke(lease).await.expect("revoked");
        backups.once(&server, &[]).await;
        let refused = backups.restore(&["--time", &unseen]).await.err().expect("refused");
        assert!(refused.contains("no backup was running") && refused.contains("from 1 "), "{refused}");
        let restored = backups.restore(&["--revision", "2"]).await.expect("restored");
        let lease = client(&restored).lease().time_to_live(lease, true).await.expect("known");
        assert_eq!((lease.granted_ttl, lease.keys.len()), (86_400, 1), "the TTL is that of the full backup");

        // As if the second run had been killed before its last file.
        fs::remove_file(backups.files("changes").last().expect("a file")).expect("removed");
        let refused = backups.restore(&["--time", &unseen]).await.err().expect("refused");
        assert!(refused.contains("no backup was running"), "{refused}");
    });
}

#[test]
fn a_snapshot_is_restored_from_a_pipe() {
    let (dir, server) = (tempfile::tempdir().expect("a directory"), Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        let last = change(&client(&server), 0).await;
        let script = r#""$0" snapshot save - --endpoints "$1" | "$0" snapshot restore - --data-dir "$2""#;
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).arg(Program::daymark().binary).arg(server.endpoint()).arg(dir.path().join("data"));
        run(&mut shell).await.expect("restored");
        let restored = Server::start_on(&Program::daymark(), &dir.path().join("data"), &[]);
        assert_eq!(keys(&client(&restored), last).await, keys(&client(&server), last).await);
    });
}

#[test]
fn the_timeout_ends_a_save_into_a_stalled_pipe() {
    let (dir, server) = (tempfile::tempdir().expect("a directory"), Server::start(&Program::daymark(), &[]));
    let pipe = dir.path().join("pipe");
    rustix::fs::mknodat(rustix::fs::CWD, &pipe, rustix::fs::FileType::Fifo, 0o600.into(), 0).expect("a pipe");
    runtime().block_on(async {
        // More than a pipe holds.
        client(&server).kv().put("large", vec![1_u8; 1_200_000]).await.expect("put");
        let mut save = daymark(&["snapshot", "save", path(&pipe), "--command-timeout=1s"]);
        save.args(["--endpoints", &server.endpoint()]);
        // Without a reader, opening the pipe blocks. With an idle reader, writing blocks.
        for has_reader in [false, true] {
            let _reader = has_reader.then(|| fs::File::options().read(true).write(true).open(&pipe).expect("opened"));
            let said = run(&mut save).await.expect_err("timed out");
            assert!(said.contains("no snapshot within the 1s of --command-timeout"), "{said}");
        }
    });
}
