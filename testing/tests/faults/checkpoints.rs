//! Stores that resume from a checkpoint. `harness/models/consumers.py` adds kills and restores.

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf};

use daymark_client::{
    Client, Config, Error, KeyRange, ListReason, Namespace, Store,
    auth::Access,
    bookmark::{Bookmark, BookmarkOptions, Lag},
};
use daymark_testing::Server;
use tempfile::TempDir;

use crate::{run, until};

const BOOKMARK: &str = "team/.store/one";

struct Site {
    server: Server,
    team: Namespace,
    home: TempDir,
}

impl Site {
    async fn start() -> Self {
        let server = Server::start_with(&["--bcrypt-cost=4"]).await.unwrap();
        let team = server.client().namespace("team/");
        for key in ["jobs/b", "jobs/d", "jobs/f"] {
            team.put(key, "v".repeat(10_000)).await.unwrap();
        }
        Self { server, team, home: tempfile::tempdir().unwrap() }
    }

    fn file(&self) -> PathBuf {
        self.home.path().join("jobs/store.checkpoint")
    }

    async fn try_open(&self, client: &Client, prefix: &str) -> Result<Store, Error> {
        client.namespace("team/").store(prefix).checkpoint("one", self.home.path().join("jobs")).await
    }

    /// Opens the store, and checks its content and why it has listed.
    async fn open(&self, reason: Option<ListReason>) -> Store {
        let store = self.try_open(&self.server.client(), "jobs/").await.unwrap();
        self.check(&store, reason).await;
        store
    }

    async fn check(&self, store: &Store, reason: Option<ListReason>) {
        assert_eq!(store.list_reason(), reason);
        let listed = self.team.list("jobs/").await.unwrap();
        assert!(store.entries().iter().map(|entry| &**entry).eq(listed.iter()));
    }

    async fn bookmark(&self) -> Bookmark {
        self.server.client().bookmarks().get(BOOKMARK).await.unwrap_or_default()
    }

    /// Returns the revision of the last change.
    async fn change(&self) -> i64 {
        self.team.delete("jobs/d").and(self.team.put("jobs/a", "")).await.unwrap();
        self.team.put("jobs/f", "first").and(self.team.put("jobs/g", "")).await.unwrap();
        self.team.put("jobs/f", "second").await.unwrap().revision
    }

    async fn wait_until_saved(&self, revision: i64) {
        until("it is saved", async || {
            let bookmark = self.bookmark().await;
            bookmark.revision >= revision && bookmark.state() == daymark_client::bookmark::State::Active
        })
        .await;
    }
}

#[tokio::test]
async fn a_store_resumes_after_a_compaction() {
    run(async {
        let site = Site::start().await;
        site.open(Some(ListReason::NoCheckpoint)).await;
        let first = fs::read(site.file()).unwrap();
        site.change().await;
        site.server.compact().await.unwrap();
        let store = site.open(None).await;
        site.wait_until_saved(site.team.delete("jobs/b").await.unwrap().revision).await;
        drop(store);
        site.open(None).await;
        let last = fs::read(site.file()).unwrap();
        assert!(last.starts_with(&first) && last.len() < first.len() + 1000, "only the changes are written");
    })
    .await;
}

#[tokio::test]
async fn a_running_store_resumes_and_replaces_its_bookmark() {
    run(async {
        let site = Site::start().await;
        let link = site.server.link().unwrap();
        let store = site.try_open(&link.client(), "jobs/").await.unwrap();
        link.cut();
        site.change().await;
        site.server.compact().await.unwrap();
        link.restore();
        store.sync().await.unwrap();
        site.check(&store, None).await;

        site.server.client().bookmarks().delete(BOOKMARK).await.unwrap();
        site.wait_until_saved(site.change().await).await;
        drop(store);
        site.open(None).await;
    })
    .await;
}

#[tokio::test]
async fn a_store_says_why_it_lists_again() {
    run(async {
        let site = Site::start().await;
        let client = site.server.client();
        site.open(Some(ListReason::NoCheckpoint)).await;
        fs::write(site.file(), &fs::read(site.file()).unwrap()[..20_000]).unwrap();
        site.open(Some(ListReason::Damaged)).await;

        let outdated = fs::read(site.file()).unwrap();
        site.change().await;
        site.open(None).await;
        fs::write(site.file(), outdated).unwrap();
        site.open(Some(ListReason::OtherHistory)).await;

        site.try_open(&client, "jobs/a").await.unwrap();
        site.open(Some(ListReason::OtherHistory)).await;

        site.server.end_lease(site.bookmark().await.lease).await.unwrap();
        assert_eq!(client.bookmarks().list().await.unwrap(), [], "an abandoned bookmark ends");
        site.open(Some(ListReason::BookmarkLost)).await;

        let options = BookmarkOptions { max_lag: Lag { revisions: 1, ..Lag::default() }, ..Default::default() };
        client.bookmarks().create(BOOKMARK, KeyRange::prefix("team/jobs/"), options).await.unwrap();
        site.change().await;
        site.open(Some(ListReason::BookmarkLost)).await;
        site.open(None).await;
    })
    .await;
}

#[tokio::test]
async fn a_store_acknowledges_nothing_that_it_cannot_save() {
    run(async {
        let site = Site::start().await;
        site.open(Some(ListReason::NoCheckpoint)).await;
        // The next save after this one has to compact the file, for which it needs the temporary name.
        let saved = site.team.put("jobs/large", vec![7; 1_100_000]).await.unwrap().revision;
        site.open(None).await;
        let obstacle = site.file().with_extension("checkpoint.new");
        fs::create_dir(&obstacle).unwrap();
        let changed = site.change().await;
        let store = site.open(None).await;
        assert_eq!(site.bookmark().await.revision, saved);
        fs::remove_dir(obstacle).unwrap();
        site.wait_until_saved(changed).await;
        drop(store);
        site.open(None).await;
    })
    .await;
}

#[tokio::test]
async fn a_checkpoint_is_private() {
    run(async {
        let site = Site::start().await;
        let auth = site.server.client().auth();
        auth.role_add("reader").await.unwrap();
        auth.role_add("nothing").await.unwrap();
        auth.role_grant_permission("reader", Access::Read, KeyRange::prefix("team/jobs/")).await.unwrap();
        for (user, role) in [("root", "root"), ("ann", "reader"), ("bob", "reader"), ("eve", "nothing")] {
            auth.user_add(user, "secret").await.unwrap();
            auth.user_grant_role(user, role).await.unwrap();
        }
        auth.enable().await.unwrap();
        let open = async |user| {
            let client = Client::new(Config::new([site.server.endpoint()]).with_user(user, "secret")).unwrap();
            site.try_open(&client, "jobs/").await
        };
        let store = open("ann").await.unwrap();
        assert!(open("ann").await.unwrap_err().to_string().contains("another store is using it"));
        drop(store);
        assert!(matches!(open("eve").await, Err(Error::Denied(_))));
        assert_eq!(open("bob").await.unwrap().list_reason(), Some(ListReason::BookmarkRefused));
        assert_eq!(open("ann").await.unwrap().list_reason(), None);

        let directory = site.home.path().join("jobs");
        for path in [&directory, &site.file()] {
            assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o077, 0);
        }
        fs::set_permissions(directory, fs::Permissions::from_mode(0o777)).unwrap();
        assert!(open("ann").await.unwrap_err().to_string().contains("all users can write"));
    })
    .await;
}

#[tokio::test]
async fn listing_again_takes_no_second_lease() {
    run(async {
        let site = Site::start().await;
        site.open(Some(ListReason::NoCheckpoint)).await;
        fs::remove_file(site.file()).unwrap();
        site.open(Some(ListReason::NoCheckpoint)).await;
        let leases = site.server.client().lease().list().await.unwrap().leases;
        assert_eq!(leases.iter().map(|lease| lease.id).collect::<Vec<_>>(), [site.bookmark().await.lease]);
    })
    .await;
}

#[tokio::test]
async fn a_store_says_that_it_gets_no_new_bookmark() {
    run(async {
        let site = Site::start().await;
        site.open(Some(ListReason::NoCheckpoint)).await;
        let bookmarks = site.server.client().bookmarks();
        bookmarks.delete(BOOKMARK).await.unwrap();
        // A key may be in only eight ranges.
        for prefix in (1..=8).map(|length| &"team/jobs"[..length]) {
            bookmarks.create(prefix, KeyRange::prefix(prefix), Default::default()).await.unwrap();
        }
        site.open(Some(ListReason::BookmarkRefused)).await;
    })
    .await;
}
