//! Real kube-apiservers share one cluster of three members. Each has nothing but its client certificate to select its
//! tenant. All write objects with the same names, while the leader is killed.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    process::{Command, Stdio},
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

use daymark_tests::{
    caller::Caller,
    cluster::{Cluster, free_url},
    etcd,
    pki::Authority,
    ports,
    process::{Process, http_get},
    setting,
    wait::WAIT_MAX,
    wire::runtime,
};
use serde_json::{Value, json};

use super::{bound_to, creation, enable_auth, login, tls_flags, usage};

const OBJECTS: &str = "/api/v1/namespaces/default/configmaps";
/// Each API server writes so many objects before the kill, without the killed member, and after its restart.
const OBJECTS_A_PHASE: usize = 20;
/// The API servers share the cores.
const READY_MAX: Duration = Duration::from_secs(600);

struct ApiServer<'a> {
    tenant: String,
    port: u16,
    authority: &'a Authority,
    process: Process,
}

impl<'a> ApiServer<'a> {
    fn start(tenant: String, authority: &'a Authority, members: &Cluster, store: &str) -> Self {
        let (port, file) = (ports::free(), |name: &str| authority.file(name));
        authority.issue(&tenant, &tenant);
        fs::write(authority.path(&format!("{tenant}.csv")), format!("{tenant},admin,admin,system:masters\n"))
            .expect("written");
        let mut command = Command::new(etcd::tools_directory().join("kube-apiserver/kube-apiserver"));
        for (flag, value) in [
            ("etcd-servers", store.to_owned()),
            ("etcd-cafile", file("ca.pem")),
            ("etcd-certfile", file(&format!("{tenant}.pem"))),
            ("etcd-keyfile", file(&format!("{tenant}.key"))),
            ("etcd-compaction-interval", "20s".into()),
            ("bind-address", "127.0.0.1".into()),
            ("secure-port", port.to_string()),
            ("tls-cert-file", file("server.pem")),
            ("tls-private-key-file", file("server.key")),
            ("token-auth-file", file(&format!("{tenant}.csv"))),
            ("authorization-mode", "RBAC".into()),
            ("service-cluster-ip-range", "10.96.0.0/24".into()),
            ("service-account-issuer", "daymark".into()),
            ("service-account-key-file", file("server.pem")),
            ("service-account-signing-key-file", file("server.key")),
            // Kubernetes refuses a loopback address as the endpoint of its own service.
            ("advertise-address", "127.0.0.1".into()),
            ("endpoint-reconciler-type", "none".into()),
        ] {
            command.arg(format!("--{flag}={value}"));
        }
        let log = File::create(members.home().join(format!("{tenant}.log"))).expect("a log");
        let process = Process(command.stdin(Stdio::null()).stderr(log).spawn().expect("kube-apiserver starts"));
        Self { tenant, port, authority, process }
    }

    fn curl(&self, path: &str) -> Command {
        let mut curl = Command::new("curl");
        curl.args(["-sN", "--noproxy", "*", "--cacert", &self.authority.file("ca.pem")]);
        curl.args(["-H", &format!("authorization: Bearer {}", self.tenant), "-H", "content-type: application/json"]);
        curl.arg(format!("https://127.0.0.1:{}{path}", self.port));
        curl
    }

    /// Repeats a call until its response is wanted, as Kubernetes' clients do.
    fn until(&self, path: &str, body: Option<&Value>, is_wanted: impl Fn(&Value) -> bool) -> Value {
        let begun = Instant::now();
        loop {
            let mut curl = self.curl(path);
            curl.args(["-m", "30"]).args(body.iter().flat_map(|body| ["-d".into(), body.to_string()]));
            let response = curl.output().expect("curl runs").stdout;
            let response =
                serde_json::from_slice(&response).unwrap_or_else(|_| String::from_utf8_lossy(&response).into());
            if is_wanted(&response) {
                return response;
            }
            assert!(begun.elapsed() < READY_MAX, "{}: {path}: {response}", self.tenant);
            thread::sleep(Duration::from_millis(500));
        }
    }

    fn create(&self, number: usize) {
        let object = json!({ "metadata": { "name": format!("object-{number}") }, "data": { "tenant": self.tenant } });
        // If another tenant's object has taken the name, the final comparison finds it.
        self.until(OBJECTS, Some(&object), |response| {
            response["kind"] == "ConfigMap" || response["reason"] == "AlreadyExists"
        });
    }

    /// Checks that these are the objects that it has written, each once.
    fn check(&self, what: &str, objects: &[Value], count: usize) {
        let names: BTreeSet<_> = objects.iter().map(|object| object["metadata"]["name"].to_string()).collect();
        assert_eq!((names.len(), objects.len()), (count, count), "{what} of {}", self.tenant);
        let foreign = objects.iter().find(|object| object["data"]["tenant"] != self.tenant);
        assert_eq!(foreign, None, "{what} of {}", self.tenant);
    }
}

#[test]
fn api_servers_share_a_cluster_and_see_only_their_own() {
    let count = setting("DAYMARK_API_SERVERS", 10);
    let authority = Authority::new();
    let mut members = Cluster::builder(3).flags(&["--bcrypt-cost=4"]).build();
    tls_flags(&authority).iter().for_each(|flag| members.add_flag(flag));
    let secure = [(); 3].map(|()| free_url("https"));
    for (place, secure) in secure.iter().enumerate() {
        let member = &mut members[place];
        member.flags.push(format!("--listen-client-urls={},{secure}", member.client));
    }
    members.start_all();
    let (runtime, tenants) = (runtime(), Vec::from_iter((0..count).map(|number| format!("plane-{number}"))));
    let as_root = async |endpoint: &str| {
        let anybody = Caller::connect(endpoint).await;
        anybody.token(&login(&anybody, "root", "secret").await)
    };
    runtime.block_on(async {
        enable_auth(&Caller::connect(&members.endpoint(0)).await, "secret").await;
        let root = as_root(&members.endpoint(0)).await;
        for tenant in &tenants {
            root.ok(creation(tenant, bound_to(tenant))).await;
        }
    });

    let begun = Instant::now();
    // An API server gives up if its start takes too long, so they start one after the other.
    let start = |tenant: &String| {
        let server = ApiServer::start(tenant.clone(), &authority, &members, &secure.join(","));
        server.until("/readyz", None, |response| response == "ok");
        server
    };
    let mut servers: Vec<_> = tenants.iter().map(start).collect();
    println!("{count} API servers are ready after {:?}", begun.elapsed());
    let home = members.home().to_owned();
    let events = |server: &ApiServer| home.join(format!("{}.events", server.tenant));
    let watch = |server: &ApiServer| {
        let file = File::create(events(server)).expect("a file");
        Process(server.curl(&format!("{OBJECTS}?watch=true")).stdout(file).spawn().expect("curl runs"))
    };
    let _watchers: Vec<_> = servers.iter().map(watch).collect();

    let written = AtomicUsize::new(0);
    let write = |numbers: std::ops::Range<usize>, meanwhile: &mut dyn FnMut()| {
        thread::scope(|scope| {
            for server in &servers {
                let (numbers, written) = (numbers.clone(), &written);
                scope.spawn(move || {
                    for number in numbers {
                        server.create(number);
                        written.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
            meanwhile();
        });
    };
    let mut killed = 0;
    write(0..2 * OBJECTS_A_PHASE, &mut || {
        while written.load(Ordering::Relaxed) < OBJECTS_A_PHASE * tenants.len() && begun.elapsed() < 2 * READY_MAX {
            thread::sleep(Duration::from_millis(5));
        }
        let metrics = |place: usize| http_get(members.client_port(place), "/metrics").expect("metrics").1;
        killed = (0..3).find(|place| metrics(*place).contains("\netcd_server_is_leader 1")).expect("a leader");
        members.kill(killed);
        println!("the leader is killed after {} objects", written.load(Ordering::Relaxed));
    });
    write(2 * OBJECTS_A_PHASE..3 * OBJECTS_A_PHASE, &mut || members.spawn(killed));
    members.wait_healthy(killed);

    let total = 3 * OBJECTS_A_PHASE;
    for server in &mut servers {
        let list = server.until(OBJECTS, None, |response| response["items"].is_array());
        server.check("the list", list["items"].as_array().expect("items"), total);
        let read = || fs::read_to_string(events(server)).expect("a file");
        let waiting = Instant::now();
        while read().matches('\n').count() < total && waiting.elapsed() < WAIT_MAX {
            thread::sleep(Duration::from_millis(50));
        }
        let object = |line| serde_json::from_str::<Value>(line).expect("an event")["object"].take();
        server.check("the watch", &Vec::from_iter(read().lines().map(object)), total);
        assert_eq!(server.process.0.try_wait().expect("a process"), None, "{} has ended", server.tenant);
    }
    runtime.block_on(async {
        let root = as_root(&members.endpoint(killed)).await;
        assert_eq!(root.all(0).await, [], "nothing is outside the tenants");
        for tenant in &tenants {
            let pairs = root.tenant(tenant).all(0).await;
            let objects = pairs.iter().filter(|pair| pair.key.starts_with(b"/registry/configmaps/default/"));
            assert_eq!(objects.count(), total, "{tenant} on the member that was killed");
            let used = usage(&root, tenant).await;
            println!(
                "{tenant}: {} keys, revision {}, compacted at {}",
                pairs.len(),
                used.revision,
                used.compact_revision
            );
        }
    });
}
