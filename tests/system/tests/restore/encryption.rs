//! Encrypted backups: they need only a public key, show nothing of the cluster, and are files that age reads.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine};
use daymark_tests::command::{Running, daymark};
use daymark_tests::process::{Program, Server};
use daymark_tests::wire::runtime;
use daymark_tests::{etcd, random};
use tempfile::TempDir;

use super::path;
use super::running::{client, keys, run};
use super::store_servers::{Minio, Mock, not_restored, refused, restored, tool};

/// A key pair that age-keygen has made.
struct Key {
    public: String,
    /// The file with the private key.
    file: String,
}

/// A directory for backups, and keys.
struct Vault {
    dir: TempDir,
    place: PathBuf,
    age: PathBuf,
}

impl Vault {
    fn new(test: &str) -> Option<Self> {
        let dir = tempfile::tempdir().expect("a directory");
        Some(Self { place: dir.path().join("backups"), dir, age: tool(test, "age-1.3.1", "age")? })
    }

    fn key(&self, name: &str, args: &[&str]) -> Key {
        let file = path(&self.dir.path().join(name)).to_owned();
        let keygen =
            |args: &[&str]| Command::new(self.age.with_file_name("age-keygen")).args(args).output().expect("runs");
        assert!(keygen(&[args, &["-o", &file]].concat()).status.success());
        Key { public: String::from_utf8(keygen(&["-y", &file]).stdout).expect("UTF-8").trim().to_owned(), file }
    }

    fn once(&self, server: &Server, args: &[&str]) -> Command {
        daymark(
            &[&["backup", "run", "--once", "--to", path(&self.place), "--endpoints", &server.endpoint()], args]
                .concat(),
        )
    }

    fn restore(&self, args: &[&str]) -> Command {
        daymark(&[&["backup", "restore", "--from", path(&self.place)], args].concat())
    }

    async fn assert_restores(&self, restore: &mut Command, server: &Server) {
        let copy = restored(restore, self.dir.path()).await;
        assert_eq!(keys(&client(&copy), 0).await, keys(&client(server), 0).await);
    }

    /// The files with this ending, the oldest first.
    fn files(&self, ending: &str) -> Vec<PathBuf> {
        let files = fs::read_dir(&self.place).expect("a directory").map(|entry| entry.expect("an entry").path());
        let mut files: Vec<_> = files.filter(|file| path(file).ends_with(ending)).collect();
        files.sort();
        files
    }
}

fn position(bytes: &[u8], text: &str) -> Option<usize> {
    bytes.windows(text.len()).position(|window| window == text.as_bytes())
}

/// What anybody can read of a file: its bytes, and the decoded bodies of the stanzas in its header.
fn readable(file: &Path) -> Vec<u8> {
    let bytes = fs::read(file).expect("a file");
    let header = str::from_utf8(&bytes[..position(&bytes, "\n--- ").expect("a header")]).expect("text");
    let bodies = header.split("\n-> ").skip(1).map(|stanza| stanza.lines().skip(1).collect::<String>());
    let bodies: Vec<_> = bodies.flat_map(|body| BASE64_STANDARD_NO_PAD.decode(body).expect("base64")).collect();
    [bodies, bytes].concat()
}

#[test]
fn encrypted_backups_show_nothing_and_age_reads_them() {
    let Some(vault) = Vault::new("encrypted_backups_show_nothing_and_age_reads_them") else { return };
    let (server, ours, theirs) = (Server::start(&Program::daymark(), &[]), vault.key("a", &[]), vault.key("b", &[]));
    let list = vault.dir.path().join("recipients");
    fs::write(&list, format!("# The other team.\n\n{}\n", theirs.public)).expect("written");
    runtime().block_on(async {
        for round in 0..3 {
            client(&server).kv().put(format!("/secret/{round}"), "secret").await.expect("put");
            run(&mut vault.once(&server, &["--encrypt-to", &ours.public, "--encrypt-to", path(&list)]))
                .await
                .expect("ran");
        }
        assert_eq!(vault.files(".db").len(), 1, "the series is continued without a private key");
        for file in vault.files("") {
            assert_eq!(position(&readable(&file), "secret"), None, "{file:?}");
            let plain = Command::new(&vault.age).args(["-d", "-i", &ours.file, path(&file)]).output().expect("it runs");
            assert!(plain.status.success(), "{file:?}: {plain:?}");
            fs::write(vault.dir.path().join(file.extension().expect("an ending")), plain.stdout).expect("written");
        }
        run(&mut daymark(&["snapshot", "status", path(&vault.dir.path().join("db"))])).await.expect("a snapshot");
        refused(&mut daymark(&["snapshot", "status", path(&vault.files(".db")[0])]), &["with age --decrypt"]).await;
        run(&mut daymark(&["backup", "list", "--from", path(&vault.place)])).await.expect("listed without a key");
        let mut status = daymark(&["status", "--endpoints", &server.endpoint(), "--backups", path(&vault.place)]);
        let said = run(&mut status).await.unwrap_or_else(|said| said);
        assert!(said.contains("The backups reach revision 4") && !said.contains("whether the backups"), "{said}");
        let mut verify = daymark(&["backup", "verify", "--from", path(&vault.place), "--identity", &ours.file]);
        assert!(run(&mut verify).await.expect("verified").contains("have the hash that the cluster had"));
        vault.assert_restores(&mut vault.restore(&["--identity", &theirs.file]), &server).await;

        // A way to change the key of old backups.
        let new = vault.key("c", &[]);
        for file in vault.files("") {
            let script = r#""$0" -d -i "$1" "$3" | "$0" -r "$2" -o "$3.new" && mv "$3.new" "$3""#;
            let args = ["-c", script, path(&vault.age), &ours.file, &new.public, path(&file)];
            run(Command::new("sh").args(args)).await.expect("encrypted again");
        }
        vault.assert_restores(&mut vault.restore(&["--identity", &ours.file, "--identity", &new.file]), &server).await;
    });
}

#[test]
fn a_post_quantum_key_encrypts_into_a_bucket() {
    let test = "a_post_quantum_key_encrypts_into_a_bucket";
    let (Some(vault), Some(minio)) = (Vault::new(test), Minio::start(test, None)) else { return };
    let (server, key, port) = (Server::start(&Program::daymark(), &[]), vault.key("a", &["-pq"]), minio.port);
    let store = Mock::start(None, move |request| request.forward(port));
    runtime().block_on(async {
        // Two parts.
        for n in 0..9 {
            client(&server).kv().put(format!("large/{n}"), vec![n; 1_000_000]).await.expect("put");
        }
        for round in 0..2 {
            client(&server).kv().put("round", round.to_string()).await.expect("put");
            let mut once =
                store.backup_with_key(&["run", "--once", "--to=s3://backups", "--endpoints", &server.endpoint()]);
            let said = run(once.env("DAYMARK_BACKUP_ENCRYPT_TO", &key.public)).await.expect("backed up");
            assert_eq!(said.contains("saved the full backup"), round == 0, "{said}");
        }
        let restore = || store.backup_with_key(&["restore", "--from=s3://backups"]);
        not_restored(&mut restore(), &["it is encrypted to age1pq1", "with --identity"]).await;
        let private = fs::read_to_string(&key.file).expect("a file");
        vault.assert_restores(restore().env("DAYMARK_BACKUP_IDENTITY", private), &server).await;
    });
}

#[test]
fn a_wrong_key_and_a_damaged_file_are_told_apart() {
    let Some(vault) = Vault::new("a_wrong_key_and_a_damaged_file_are_told_apart") else { return };
    let (server, key, wrong) = (Server::start(&Program::daymark(), &[]), vault.key("a", &[]), vault.key("b", &[]));
    runtime().block_on(async {
        for round in 0..2 {
            let value = random::bytes(200_000);
            client(&server).kv().put(format!("{round}"), value).await.expect("put");
            run(&mut vault.once(&server, &["--encrypt-to", &key.public])).await.expect("backed up");
        }
        let texts = [&key.public[..20], &wrong.public[..20], "give the right one with --identity"];
        not_restored(&mut vault.restore(&["--identity", &wrong.file]), &texts).await;
        not_restored(&mut vault.restore(&[]), &[&key.public[..20], "give the file of the private key"]).await;

        for file in [&vault.files(".db")[0], vault.files(".changes").last().expect("a file")] {
            let good = fs::read(file).expect("a file");
            let (stanza, mac) =
                (position(&good, "X25519 ").expect("a key") + 10, position(&good, "\n--- ").expect("a MAC"));
            // After the line of the MAC and the nonce.
            let payload = mac + 49 + 16;
            let changed = [stanza, mac + 10, payload - 1, good.len() / 2, good.len() - 1].map(|at| {
                let mut bytes = good.clone();
                bytes[at] = if bytes[at] == b'A' { b'B' } else { b'A' };
                bytes
            });
            // One cut is between two chunks.
            let cut = [30, payload, payload + 65_552, good.len() - 1].map(|length| good[..length].to_vec());
            for bytes in changed.into_iter().chain(cut).chain([[&good[..], b"more"].concat()]) {
                fs::write(file, bytes).expect("written");
                let name = path(file).rsplit('/').next().expect("a name");
                not_restored(&mut vault.restore(&["--identity", &key.file]), &[name, "is damaged", "a good copy"])
                    .await;
            }
            fs::write(file, good).expect("written");
        }

        run(&mut vault.once(&server, &["--encrypt-to", &key.public, "--full-every=1ms"])).await.expect("backed up");
        let newest = fs::File::options().write(true).open(&vault.files(".db")[1]).expect("opened");
        newest.set_len(100_000).expect("cut");
        vault.assert_restores(&mut vault.restore(&["--identity", &key.file]), &server).await;
    });
}

#[test]
fn other_keys_begin_a_series_and_no_key_is_refused() {
    let Some(vault) = Vault::new("other_keys_begin_a_series_and_no_key_is_refused") else { return };
    let (server, old, new) = (Server::start(&Program::daymark(), &[]), vault.key("a", &[]), vault.key("b", &[]));
    runtime().block_on(async {
        run(&mut vault.once(&server, &[])).await.expect("backed up");
        for (key, why) in [(&old, "it is not encrypted"), (&new, "it is encrypted to other keys")] {
            client(&server).kv().put(why, "").await.expect("put");
            let said = run(&mut vault.once(&server, &["--encrypt-to", &key.public])).await.expect("backed up");
            assert!(said.contains(why) && said.contains("saved the full backup"), "{said}");
            vault.assert_restores(&mut vault.restore(&["--identity", &key.file]), &server).await;
        }
        let before = vault.files("");
        refused(&mut vault.once(&server, &[]), &["are encrypted: give --encrypt-to"]).await;
        assert_eq!(vault.files(""), before);
        fs::write(vault.files(".changes").last().expect("a file"), "").expect("emptied");
        refused(&mut vault.once(&server, &[]), &["are encrypted: give --encrypt-to"]).await;
        fs::write(vault.files(".changes").last().expect("a file"), [0; 100]).expect("damaged");
        refused(&mut vault.once(&server, &[]), &["are encrypted: give --encrypt-to"]).await;
        for file in [vault.files(".db"), vault.files(".changes")].concat() {
            fs::remove_file(&file).expect("removed");
            std::os::unix::fs::symlink("/a/volume/that/is/not/mounted", &file).expect("a link");
        }
        refused(&mut vault.once(&server, &[]), &["nothing is written in the clear"]).await;
    });
}

#[test]
fn another_history_is_noticed_without_the_private_key() {
    let Some(vault) = Vault::new("another_history_is_noticed_without_the_private_key") else { return };
    let (mut server, key) = (Server::start(&Program::daymark(), &[]), vault.key("a", &[]));
    runtime().block_on(async {
        client(&server).kv().put("a", "first").await.expect("put");
        run(&mut vault.once(&server, &["--encrypt-to", &key.public])).await.expect("backed up");
        // The same id, revision and number of keys.
        server.kill();
        fs::remove_dir_all(server.data_dir()).expect("removed");
        server.restart();
        client(&server).kv().put("a", "other").await.expect("put");
        let said = run(&mut vault.once(&server, &["--encrypt-to", &key.public])).await.expect("backed up");
        assert!(said.contains("of another cluster"), "{said}");
        vault.assert_restores(&mut vault.restore(&["--identity", &key.file]), &server).await;
    });
}

#[test]
fn a_large_etcd_is_continued_only_by_the_same_run() {
    let test = "a_large_etcd_is_continued_only_by_the_same_run";
    let (Some(vault), Some(oracle)) = (Vault::new(test), etcd::oracle_or_skip(test)) else { return };
    let (mut server, key) = (Server::start(&oracle, &[]), vault.key("a", &[]));
    runtime().block_on(async {
        for n in 0..22 {
            client(&server).kv().put(format!("large/{n:02}"), vec![n; 410_000]).await.expect("put");
        }
        let mut command = daymark(&["backup", "run", "--to", path(&vault.place), "--endpoints", &server.endpoint()]);
        let mut recorder = Running::start(command.args(["--every=100ms", "--encrypt-to", &key.public]));
        recorder.says("saved the full backup", 1).await;
        server.kill();
        recorder.says("tries again", 1).await;
        server.restart();
        let last = client(&server).kv().put("later", "").await.expect("put").header.expect("a header").revision;
        let written = async {
            while vault.files(&format!("-{last}.changes")).is_empty() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(120), written).await.expect("the put is backed up");
        recorder.terminate();
        assert!(recorder.end().await.success() && !recorder.said().contains("cannot be continued"));
        let said = run(&mut vault.once(&server, &["--encrypt-to", &key.public])).await.expect("backed up");
        assert!(said.contains("has no hash of all keys") && said.contains("saved the full backup"), "{said}");
        vault.assert_restores(&mut vault.restore(&["--identity", &key.file]), &server).await;
    });
}

#[test]
fn files_of_keys_are_read_as_editors_save_them() {
    let Some(vault) = Vault::new("files_of_keys_are_read_as_editors_save_them") else { return };
    let (server, key) = (Server::start(&Program::daymark(), &[]), vault.key("a", &[]));
    let (private, file) = (fs::read_to_string(&key.file).expect("a file"), vault.dir.path().join("saved"));
    let forms: [fn(&str) -> Vec<u8>; 3] = [
        |text| format!("\u{feff}# One.\r\n\u{feff}{}", text.replace('\n', "\r\n")).into(),
        |text| format!("\u{feff}{}", text.replace('\n', "\r\n")).encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |text| text.replace('\n', " \t\n  ").into(),
    ];
    runtime().block_on(async {
        for form in forms {
            fs::write(&file, form(&format!("{}\n", key.public))).expect("written");
            run(&mut vault.once(&server, &["--encrypt-to", path(&file)])).await.expect("backed up");
            fs::write(&file, form(&private)).expect("written");
            let verify = ["backup", "verify", "--from", path(&vault.place), "--identity", path(&file)];
            run(&mut daymark(&verify)).await.expect("verified");
        }
    });
}

#[test]
fn bad_keys_are_refused_and_never_shown() {
    let Some(vault) = Vault::new("bad_keys_are_refused_and_never_shown") else { return };
    let (server, key, other) = (Server::start(&Program::daymark(), &[]), vault.key("a", &[]), vault.key("b", &["-pq"]));
    let private = fs::read_to_string(&key.file).expect("a file").lines().last().expect("a key").to_owned();
    let (empty, public) = (vault.dir.path().join("empty"), vault.dir.path().join("public"));
    fs::write(&empty, "# Nothing.\n").expect("written");
    fs::write(&public, &key.public).expect("written");
    runtime().block_on(async {
        for (given, text) in [
            (&private[..], "this is a private key"),
            (&key.file, "this is a private key"),
            (&key.public[..40], "this is no public key"),
            ("", "is neither a key"),
            (path(&empty), "has no public key"),
            (&other.public, "give only one kind"),
        ] {
            let said =
                refused(&mut vault.once(&server, &["--encrypt-to", &key.public, "--encrypt-to", given]), &[text]).await;
            assert!(!said.contains(&private) && !vault.place.exists(), "{said}");
        }
        for (given, text) in [
            (&private[..], "not the key itself"),
            (path(&public), "a private key of age-keygen is expected"),
            (path(&empty), "it has no key"),
            ("/nonexistent", "--identity /nonexistent"),
        ] {
            assert!(!not_restored(&mut vault.restore(&["--identity", given]), &[text]).await.contains(&private));
        }
    });
}
