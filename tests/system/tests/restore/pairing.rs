//! A member with `--wal-dir` starts only with the log that belongs to its state.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use daymark_tests::command::daymark;
use daymark_tests::process::{Program, Server};
use daymark_tests::tree::Tree;
use daymark_tests::wire::runtime;
use tempfile::TempDir;

use super::running::client;
use super::{current_revision, path, restore_for, save};

const REFUSAL: &str = "does not belong to the state";

/// A member whose `--data-dir` and `--wal-dir` are `data` and `wal` in `home`.
struct Member {
    server: Server,
    home: TempDir,
}

impl Member {
    fn start() -> Self {
        let home = tempfile::tempdir().expect("a directory");
        let [data, wal] = ["data", "wal"].map(|name| home.path().join(name));
        Self { server: Server::start_on(&Program::daymark(), &data, &["--wal-dir", path(&wal)]), home }
    }

    fn at(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn put(&self) {
        runtime().block_on(async { client(&self.server).put("key", "value").await.expect("put") });
    }

    /// Exchanges two directories of `home`.
    fn swap(&self, one: &str, other: &str) {
        for (from, to) in [(one, "swapped"), (other, one), ("swapped", other)] {
            fs::rename(self.at(from), self.at(to)).expect("renamed");
        }
    }

    /// Expects that the member and `daymark check` refuse for this cause, and change nothing.
    fn expect_refused(&mut self, cause: &str) {
        let (data, wal) = (self.at("data"), self.at("wal"));
        let trees = || [&data, &wal].map(|dir| Tree::read(dir));
        let before = trees();
        let refused = self.server.refuse(Duration::from_secs(60));
        assert_eq!(refused.status.code(), Some(1), "{}", refused.stderr);
        for words in [REFUSAL, cause, path(&data), path(&wal), "the --wal-dir that the restore got"] {
            assert!(refused.stderr.contains(words), "{words}: {}", refused.stderr);
        }
        let mut check = daymark(&["check", "--data-dir", path(&data), "--wal-dir", path(&wal)]);
        let (url, peer) = (self.server.endpoint(), self.server.peer_endpoint());
        check.args([format!("--listen-client-urls=http://{url}"), format!("--advertise-client-urls=http://{url}")]);
        let checked = check.arg(format!("--listen-peer-urls=http://{peer}")).output().expect("daymark runs");
        let said = String::from_utf8_lossy(&checked.stdout).split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(checked.status.code() == Some(1) && said.contains(REFUSAL), "{said}");
        for (before, after) in before.iter().zip(&trees()) {
            assert_eq!(before.differences(after), [] as [PathBuf; 0]);
        }
    }
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").args(["-a", "--sparse=always"]).args([from, to]).status().expect("cp runs").success());
}

/// The second restore of one backup has the same ids as the first, and its log begins at the same entry.
#[test]
fn a_restored_state_starts_only_with_its_own_log() {
    let mut member = Member::start();
    let file = member.at("snapshot");
    save(&member.server, &file);
    for (new_log, cause) in [("first", "the log is that of member"), ("second", "one of them was restored")] {
        member.put();
        member.server.kill();
        fs::remove_dir_all(member.at("data")).expect("removed");
        restore_for(&member.server, &file, &["--wal-dir", path(&member.at(new_log))]);
        member.expect_refused(cause);
        member.swap("wal", new_log);
        member.server.restart();
        assert_eq!(current_revision(&member.server), 1, "the later put is gone");
    }
}

#[test]
fn a_copy_of_state_or_log_starts_only_with_the_other() {
    let mut member = Member::start();
    member.put();
    member.server.kill();
    copy(&member.at("data"), &member.at("other-data"));
    copy(&member.at("wal"), &member.at("other-wal"));
    member.server.restart();
    member.put();
    member.server.kill();

    // The older state with the newer log, both older ones, the newer state with the older log, both newer ones.
    for revision in [2, 3] {
        member.swap("data", "other-data");
        member.expect_refused("put back from a copy");
        member.swap("wal", "other-wal");
        member.server.restart();
        assert_eq!(current_revision(&member.server), revision);
        member.server.kill();
    }
}

/// A full volume is the usual cause, and must not keep a member from starting.
#[test]
fn a_member_starts_although_it_cannot_renew_its_pair_id() {
    let mut member = Member::start();
    member.put();
    for obstacle in ["wal/paired-state.tmp", "data/member/paired-log.tmp"] {
        member.server.kill();
        fs::create_dir(member.at(obstacle)).expect("made");
        member.server.restart();
        assert_eq!(current_revision(&member.server), 2);
    }
    assert_eq!(member.server.log().matches("state and log keep their pair id").count(), 2);
}
