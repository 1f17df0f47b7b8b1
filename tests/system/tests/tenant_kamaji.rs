//! `--daymark-kamaji`: the requests of Kamaji's etcd driver (`internal/datastore/etcd.go`), in the order in which its
//! controller and its migration job send them.

use daymark_client::auth::Access;
use daymark_client::txn::{Op, Txn};
use daymark_client::watch::Update;
use daymark_client::{Client, KeyRange};
use daymark_tests::wire::runtime;

use crate::tenant_operation::{SecureHost, create, list};

const FLAG: &str = "--daymark-kamaji";

/// Kamaji's connection to a data store, with root's certificate.
struct Kamaji(Client);

impl Kamaji {
    async fn is_granted(&self, user: &str, schema: &str) -> bool {
        let auth = self.0.auth();
        auth.role_get(schema).await.is_ok() && auth.user_get(user).await.unwrap().iter().any(|role| role == schema)
    }

    async fn set_up(&self, user: &str, schema: &str) {
        let auth = self.0.auth();
        auth.status().await.unwrap();
        if auth.user_get(user).await.is_err() {
            auth.user_add_without_password(user).await.unwrap();
        }
        if !self.is_granted(user, schema).await {
            auth.role_add(schema).await.unwrap();
            auth.role_grant_permission(schema, Access::ReadWrite, prefix(schema)).await.unwrap();
            auth.user_grant_role(user, schema).await.unwrap();
        }
    }

    async fn revoke(&self, user: &str, schema: &str) {
        assert!(self.is_granted(user, schema).await);
        self.0.auth().role_delete(schema).await.unwrap();
    }

    async fn delete_data(&self, schema: &str) -> i64 {
        self.0.kv().delete(prefix(schema)).await.unwrap().deleted
    }

    async fn delete_user(&self, user: &str) {
        self.0.auth().user_get(user).await.unwrap();
        self.0.auth().user_delete(user).await.unwrap();
    }

    async fn migrate(&self, schema: &str, target: &Self) {
        target.0.auth().status().await.unwrap();
        for pair in self.0.kv().get(prefix(schema)).await.unwrap().kvs {
            target.0.kv().put(pair.key, pair.value).await.unwrap();
        }
    }

    /// Each tenant as `NAME:CLIENT,CLIENT`.
    async fn tenants(&self) -> Vec<String> {
        let tenants = list(&self.0).await.into_iter().filter_map(|listed| listed.tenant);
        tenants.map(|it| format!("{}:{}", it.name, it.settings.unwrap().client_names.join(","))).collect()
    }
}

fn prefix(schema: &str) -> KeyRange {
    KeyRange::prefix(format!("/{schema}/"))
}

async fn keys(client: &Client, range: KeyRange) -> Vec<String> {
    let pairs = client.kv().get(range).await.unwrap().kvs;
    pairs.iter().map(|pair| String::from_utf8_lossy(&pair.key).into_owned()).collect()
}

async fn put(client: &Client, key: &'static str) -> i64 {
    client.kv().put(key, "value").await.unwrap().header.unwrap().revision
}

#[test]
fn each_control_plane_of_kamaji_gets_a_tenant() {
    let host = SecureHost::start(3, &[FLAG]);
    runtime().block_on(async {
        const UID: &str = "5b0c1f0e-7c55-4d0a-9a53-0d1c6f1b2e77";
        let kamaji = Kamaji(host.client(0, "root"));
        for (user, schema) in [("default_blue", "default_blue"), ("green", UID), ("green", UID)] {
            kamaji.set_up(user, schema).await;
        }
        assert_eq!(kamaji.tenants().await, [format!("{UID}:green"), "default_blue:default_blue".into()]);
        assert!(list(&kamaji.0).await.iter().all(|listed| listed.tenant.as_ref().unwrap().kamaji));

        let (blue, green) = (host.client(1, "default_blue"), host.client(2, "green"));
        let mut watcher = blue.watch().start(prefix("default_blue"), Default::default()).await.unwrap();
        assert_eq!([put(&blue, "/default_blue/a").await, put(&blue, "/default_blue/b").await], [2, 3]);
        assert!(matches!(watcher.next().await, Ok(Some(Update::Events(_)))));
        assert_eq!(put(&green, "/default_blue/of-green").await, 2, "revisions and keys of its own");
        assert_eq!(keys(&kamaji.0, prefix("default_blue")).await, ["/default_blue/a", "/default_blue/b"]);
        assert_eq!(keys(&kamaji.0, KeyRange::All).await, [""; 0], "nothing is outside the tenants");

        // The API server may still run while Kamaji deletes its control plane.
        kamaji.revoke("default_blue", "default_blue").await;
        let late = host.client(0, "default_blue");
        assert!(late.kv().put("/default_blue/late", "").await.is_err());
        assert_eq!(kamaji.delete_data("default_blue").await, 2);
        assert_eq!(kamaji.tenants().await.len(), 2);
        kamaji.delete_user("default_blue").await;
        assert_eq!(kamaji.tenants().await, [format!("{UID}:green")]);
        assert!(late.kv().put("/default_blue/late", "").await.is_err());
        assert_eq!(kamaji.delete_data("default_blue").await, 0, "Kamaji repeats its steps");

        kamaji.set_up("default_blue", "default_blue").await;
        assert!(put(&blue, "/default_blue/new").await > 4, "the same name uses no revision again");
        assert_eq!(keys(&blue, KeyRange::All).await, ["/default_blue/new"]);
    });
}

#[test]
fn kamaji_migrates_into_a_tenant_and_out_of_it() {
    let (plain, host) = (SecureHost::start(1, &[]), SecureHost::start(1, &[FLAG]));
    runtime().block_on(async {
        let (source, target) = (Kamaji(plain.client(0, "root")), Kamaji(host.client(0, "root")));
        source.set_up("u", "x").await;
        put(&plain.client(0, "u"), "/x/a").await;
        assert_eq!(source.tenants().await, [""; 0], "the mode is off by default");

        // The data arrives before the user. A second attempt may begin with a clean-up.
        source.migrate("x", &target).await;
        assert_eq!(target.delete_data("x").await, 1);
        assert_eq!(target.tenants().await, [""; 0]);
        source.migrate("x", &target).await;
        assert_eq!(target.tenants().await, ["x:"]);
        target.set_up("u", "x").await;
        assert_eq!(keys(&host.client(0, "u"), KeyRange::All).await, ["/x/a"]);

        put(&host.client(0, "u"), "/x/b").await;
        target.migrate("x", &source).await;
        assert_eq!(keys(&plain.client(0, "u"), prefix("x")).await, ["/x/a", "/x/b"]);

        target.delete_user("u").await;
        assert_eq!(target.tenants().await, ["x:"], "data outlives its user");
        assert!(host.client(0, "u").kv().get(prefix("x")).await.is_err());
    });
}

#[test]
fn a_large_plane_is_cleaned_up_and_does_not_return() {
    let host = SecureHost::start(1, &[FLAG]);
    runtime().block_on(async {
        let (kamaji, plane) = (Kamaji(host.client(0, "root")), host.client(0, "u"));
        kamaji.set_up("u", "x").await;
        // More than one delete of a tenant may take.
        for part in 0..40 {
            let put = |number| Op::put(format!("/x/{part}/{number}"), vec![b'v'; 8000], Default::default());
            plane.kv().txn(Txn::new().then((0..125).map(put))).await.unwrap();
        }
        let seen = put(&plane, "/x/last").await;
        assert_eq!(kamaji.delete_data("x").await, 5001);
        assert!(put(&kamaji.0, "/x/migrated").await > seen);
        assert_eq!(keys(&plane, KeyRange::All).await, ["/x/migrated"]);

        kamaji.0.tenants().delete("x").await.unwrap();
        assert!(plane.kv().get("/x/migrated").await.is_err());
        assert_eq!(kamaji.tenants().await, [""; 0]);
    });
}

#[test]
fn the_kamaji_mode_takes_over_nothing_that_exists() {
    let mut host = SecureHost::start(1, &[]);
    runtime().block_on(async {
        let kamaji = Kamaji(host.client(0, "root"));
        kamaji.set_up("old", "old").await;
        put(&host.client(0, "old"), "/old/a").await;
        kamaji.set_up("unused", "unused").await;
        create(&kamaji.0, "manual", 0).await;
        put(&host.client(0, "manual"), "/manual/secret").await;
    });
    host.cluster.stop(0, rustix::process::Signal::TERM);
    host.cluster.add_flag(FLAG);
    host.cluster.spawn(0);
    host.cluster.wait_all_healthy();
    runtime().block_on(async {
        let kamaji = Kamaji(host.client(0, "root"));
        put(&host.client(0, "old"), "/old/b").await;
        put(&kamaji.0, "/old/c").await;
        for (user, schema, key) in [("other", "manual", "/manual/a"), ("upper", "Upper", "/Upper/a")] {
            kamaji.set_up(user, schema).await;
            put(&host.client(0, user), key).await;
        }
        assert_eq!(keys(&kamaji.0, KeyRange::All).await, ["/Upper/a", "/manual/a", "/old/a", "/old/b", "/old/c"]);
        assert_eq!(kamaji.delete_data("manual").await, 1);
        kamaji.delete_user("other").await;
        assert_eq!(keys(&host.client(0, "manual"), KeyRange::All).await, ["/manual/secret"]);

        // Only root's requests are redirected, and only the right to write binds.
        let (auth, reader) = (kamaji.0.auth(), host.client(0, "reader"));
        auth.user_add_without_password("reader").await.unwrap();
        auth.role_add("reads").await.unwrap();
        auth.role_grant_permission("reads", Access::Read, prefix("unused")).await.unwrap();
        auth.user_grant_role("reader", "reads").await.unwrap();
        assert!(reader.kv().put("/new/a", "").await.is_err());
        assert_eq!(kamaji.tenants().await, ["manual:manual"]);

        // A user from before the flag gets its tenant at its first call.
        put(&host.client(0, "unused"), "/unused/a").await;
        assert_eq!(kamaji.tenants().await, ["manual:manual", "unused:unused"]);
        assert!(reader.kv().put("/unused/b", "").await.is_err());
        assert_eq!(keys(&reader, prefix("unused")).await, [""; 0]);
    });
}
