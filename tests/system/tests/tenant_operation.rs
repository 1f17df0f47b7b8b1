//! What an operator sees of tenants: the metrics and `daymark status`. `tests/operator` checks console and alerts.

use std::collections::BTreeSet;

use daymark_api::daymark::v1::{
    CreateTenantRequest, ListTenantsRequest, ListTenantsResponse, ListedTenant, TenantSettings,
};
use daymark_client::{Client, Config, config::Tls};
use daymark_tests::{
    cluster::Cluster,
    command::{Outcome, Run, daymark},
    pki::Authority,
    ports,
    process::http_get,
    wire::runtime,
};
use prost::Message;
use serde_json::json;

use crate::commands::lettered;

/// Members that identify clients by their certificates. The commands of `cluster` run as root.
pub struct SecureHost {
    pub cluster: Cluster,
    authority: Authority,
}

impl SecureHost {
    /// Starts members with authentication. `flags` are for all of them.
    pub fn start(size: usize, flags: &[&str]) -> Self {
        let authority = Authority::new();
        let mut cluster = lettered(size).tls(&authority).build();
        ["--client-cert-auth"].iter().chain(flags).for_each(|flag| cluster.add_flag(flag));
        // The certificate of the commands gets the name root.
        authority.issue("operator", "root");
        cluster.start_all();
        for line in ["user add root --no-password", "user grant-role root root", "auth enable"] {
            cluster.ask(0, line).expect(0, &[]);
        }
        Self { cluster, authority }
    }

    /// A client of one member, whose certificate has this name. Call this within a runtime.
    pub fn client(&self, place: usize, name: &str) -> Client {
        let [cacert, cert, key] = self.files(name).map(|file| Some(file.into()));
        let tls = Tls { cacert, cert, key, ..Tls::default() };
        Client::new(Config::new([&self.cluster[place].client]).with_tls(tls)).expect("valid settings")
    }

    fn files(&self, name: &str) -> [String; 3] {
        if !self.authority.path(&format!("{name}.pem")).exists() {
            self.authority.issue(name, name);
        }
        ["ca.pem".to_owned(), format!("{name}.pem"), format!("{name}.key")].map(|file| self.authority.file(&file))
    }

    fn status_as(&self, name: &str) -> Outcome {
        let [ca, cert, key] = &self.files(name);
        daymark(&["status", "--endpoints", &self.cluster[0].client, "--cacert", ca, "--cert", cert, "--key", key]).run()
    }

    /// The metrics on the port for clients, as the client with this name gets them.
    fn metrics_as(&self, name: &str) -> String {
        let [ca, cert, key] = &self.files(name);
        let url = format!("{}/metrics", self.cluster[0].client);
        let mut curl = std::process::Command::new("curl");
        curl.args(["-sf", "--noproxy", "*", "--cacert", ca, "--cert", cert, "--key", key, &url]);
        String::from_utf8(curl.output().expect("curl runs").stdout).expect("text")
    }
}

/// Creates a tenant whose client name is its own name.
pub async fn create(root: &Client, name: &str, quota_bytes: i64) {
    let settings = Some(TenantSettings { client_names: vec![name.into()], quota_bytes, ..Default::default() });
    let request = CreateTenantRequest { name: name.into(), settings, ..Default::default() };
    root.raw().write("/daymark.v1.Tenants/Create", request.encode_to_vec().into()).await.expect("created");
}

/// All tenants.
pub async fn list(root: &Client) -> Vec<ListedTenant> {
    let request = ListTenantsRequest::default().encode_to_vec().into();
    let response = root.raw().read("/daymark.v1.Tenants/List", request).await.expect("listed");
    ListTenantsResponse::decode(response).expect("a list").tenants
}

fn of_tenants(page: &str) -> Vec<&str> {
    page.lines().filter(|line| line.starts_with("daymark_tenant")).collect()
}

#[test]
fn metrics_name_few_tenants_and_only_to_the_operator() {
    let port = ports::free();
    let host = SecureHost::start(1, &[&format!("--listen-metrics-urls=http://127.0.0.1:{port}")]);
    let scrape = || http_get(port, "/metrics").expect("it answers").1;
    assert_eq!(of_tenants(&scrape()), ["daymark_tenants 0"]);

    runtime().block_on(async {
        let root = host.client(0, "root");
        let add = async |number: usize| {
            let name = format!("t{number:02}");
            create(&root, &name, if number == 50 { 60_000 } else { 1 << 20 }).await;
            if number == 50 || number >= 65 {
                host.client(0, &name).kv().put("k", vec![b'x'; 1000 * number]).await.expect("it fits");
            }
        };
        add(0).await;
        futures_util::future::join_all((1..90).map(add)).await;
    });
    let page = scrape();
    let lines = of_tenants(&page);
    let named = BTreeSet::from_iter(lines.iter().filter_map(|line| line.split('"').nth(1)));
    let expected = (70..90).chain([50]).map(|number| format!("t{number}"));
    assert!(expected.into_iter().all(|name| named.contains(&*name)), "the largest and the fullest: {named:?}");
    assert!(named.len() <= 60, "nobody lags: {named:?}");
    assert_eq!(lines.len(), BTreeSet::from_iter(&lines).len(), "a series appears twice");
    for line in
        ["daymark_tenants 90", "daymark_tenants_near_quota 1", "daymark_tenant_quota_bytes{tenant=\"t50\"} 60000"]
    {
        assert!(lines.contains(&line), "{line} is not in {lines:#?}");
    }

    let public = host.metrics_as("t00");
    assert!(public.contains("\ndaymark_tenants 90\n") && !public.contains("t89"), "{:#?}", of_tenants(&public));
}

#[test]
fn status_shows_tenants_and_warns_of_their_quotas() {
    let (host, runtime) = (SecureHost::start(3, &[]), runtime());
    let cluster = &host.cluster;
    assert!(!cluster.ask(0, "status").expect(0, &[]).stdout.to_lowercase().contains("tenant"));
    assert_eq!(cluster.ask(0, "status -w json").json()["tenants"], json!({ "count": 0 }));

    let _watchers = runtime.block_on(async {
        let root = host.client(0, "root");
        for (name, bytes) in [("calm", 10), ("near", 85_000), ("full", 60_000)] {
            create(&root, name, 100_000).await;
            host.client(0, name).kv().put("k", vec![b'x'; bytes]).await.expect("it fits");
        }
        let full = host.client(0, "full").kv();
        let puts = [full.put("a", vec![b'x'; 60_000]).await, full.put("b", vec![b'x'; 60_000]).await];
        assert!(puts.iter().any(Result::is_err));
        let watch = async |place| host.client(place, "calm").watch().start("k", Default::default()).await.unwrap();
        [watch(0).await, watch(1).await, watch(2).await]
    });
    let near = "The data of 1 tenant fills 80 % or more of the quota";
    let status = cluster.status_until(1, "The quota refuses the writes of 1 tenant: full.");
    let status = status.expect(0, &["3 tenants:", "full quota reached", &format!("{near}: near."), "--tenant near`"]);
    assert!(!status.says("add up to more"));
    cluster.until(2, "status -w json", |status| {
        let largest = &status.json()["tenants"]["largest"];
        (&largest[2]["name"], &largest[2]["watchers"]) == (&json!("calm"), &json!(3))
    });

    // Others learn the totals, but no names.
    cluster.ask(0, "user add guest --no-password").expect(0, &[]);
    let status = host.status_as("guest").expect(0, &["3 tenants:", &format!("{near}."), "--tenant NAME`"]);
    assert!(!status.says("calm"), "{}", status.stdout);

    // The remedy works as it is printed.
    cluster.ask(0, "tenant update full --quota-bytes 1125899906842624").expect(0, &[]);
    cluster
        .until(0, "status", |status| status.says("add up to more than the disk") && !status.says("refuses the writes"));
}
