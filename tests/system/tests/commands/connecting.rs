//! Every command reaches the store that the user has named, or refuses. The first test finds the commands in the help,
//! so a new one is tried without being listed here.

#[allow(dead_code, reason = "this server never answers")]
#[path = "../../../../client/tests/fake_server.rs"]
mod fake_server;

use std::{
    fs::{self, File},
    process::Child,
    sync::{Arc, Mutex},
    thread,
};

use daymark_tests::{
    cluster::Cluster,
    command::{Outcome, Run, daymark},
    wait::eventually,
};

use self::fake_server::FakeServer;

/// These reach no cluster, under any name of the program. `backup restore` does with `--into-tenant`, but only after
/// it has read a backup, and it refuses a time limit. `proxy` is a server, which waits for its directory.
const LOCAL: &str = "demo,go-back,proxy,check,completion,man,version,options,snapshot status,snapshot restore,backup list,\
                     backup verify,backup restore,snapshot salvage,etcdutl hashkv,etcdutl defrag";

/// The arguments of the commands for which a 1 in each required place is not enough.
fn arguments(command: &str, endpoint: &str) -> Option<String> {
    Some(match command {
        "put" => "key value".into(),
        "watch" => "key".into(),
        "undo" => "key --revision=2".into(),
        "elect" => "key proposal".into(),
        "role grant-permission" => "role read key".into(),
        "member add" | "member update" => "1 --peer-urls=http://127.0.0.1:1".into(),
        "member ensure" => {
            "--peer-urls=http://127.0.0.1:1 --data-dir=data --initial-cluster=a=http://127.0.0.1:1".into()
        }
        "member ensure-replica" => "--peer-urls=http://127.0.0.1:1 --data-dir=data".into(),
        "member prune-replicas" => "--hosts=h{} --keep=1".into(),
        "member prune-voters" => "--from=b=http://127.0.0.1:2 --to=a=http://127.0.0.1:1".into(),
        "restart" => "--dry-run --command={name}".into(),
        "backup run" => "--to=place".into(),
        "bench compare" => format!("--to={endpoint}"),
        "migrate" => format!("--to={endpoint} --to-tenant=blue"),
        "mirror" => format!("prefix --to={endpoint} --to-tenant=blue"),
        "tenant move" => format!("blue --to={endpoint}"),
        _ => return None,
    })
}

fn own_name(command: &str) -> &str {
    command.strip_prefix("etcdctl ").or(command.strip_prefix("etcdutl ")).unwrap_or(command)
}

/// Each command below `path`, with the arguments that its usage demands.
fn commands(path: &str) -> Vec<(String, String)> {
    let words: Vec<_> = path.split_whitespace().chain(["--help"]).collect();
    let help = daymark(&words).run().expect(0, &[]).stdout;
    let (title, indent) = if path.is_empty() { ("Usage:", "  daymark ") } else { ("Commands:", "  ") };
    let listed = help.lines().skip_while(|line| *line != title).take_while(|line| !line.is_empty());
    let names = listed.filter_map(|line| line.strip_prefix(indent)?.split(' ').next());
    let inner: Vec<_> = names.filter(|name| name.starts_with(char::is_alphabetic) && *name != "help").collect();
    if !inner.is_empty() {
        return inner.iter().flat_map(|name| commands(format!("{path} {name}").trim())).collect();
    }
    let usage = help.lines().find(|line| line.starts_with("Usage:")).expect("a usage");
    let required = usage.split(' ').filter(|word| word.starts_with(['<', '-']) && !word.ends_with(']'));
    let required: Vec<_> = required.map(|word| if word.starts_with('<') { "1" } else { word }).collect();
    vec![(path.to_owned(), required.join(" "))]
}

/// A command that talks to a server that never answers.
struct Attempt {
    child: Child,
    dir: tempfile::TempDir,
    /// The tenant and the token of each call.
    calls: Arc<Mutex<Vec<[Option<String>; 2]>>>,
    _server: FakeServer,
}

impl Attempt {
    fn start((command, required): &(String, String), tenant: &str, limit: &str) -> Self {
        let calls = Arc::<Mutex<Vec<_>>>::default();
        let seen = calls.clone();
        let server = FakeServer::start(move |call| {
            seen.lock().expect("no panic").push([call.tenant.clone(), call.token.clone()]);
            async move {
                let _open = call;
                std::future::pending().await
            }
        });
        let dir = tempfile::tempdir().expect("a directory");
        fs::write(dir.path().join("1"), "tenants: {}\n").expect("written");
        fs::write(dir.path().join("input"), if command.ends_with("txn") { "\n\n\n" } else { "word\n" })
            .expect("written");
        let output = File::create(dir.path().join("output")).expect("a file");
        let mut process = daymark(&[]);
        let given = arguments(own_name(command), &server.address()).unwrap_or(required.clone());
        process.args(format!("{command} {given} --command-timeout={limit}").split_whitespace());
        process.env("ETCDCTL_ENDPOINTS", server.address()).env("ETCDCTL_AUTH_JWT_TOKEN", "secret");
        process.env("DAYMARK_TENANT", tenant).current_dir(dir.path());
        process.stdin(File::open(dir.path().join("input")).expect("written"));
        let child = process.stdout(output.try_clone().expect("a copy")).stderr(output).spawn().expect("it starts");
        Self { child, dir, calls, _server: server }
    }

    fn has_ended(&mut self) -> bool {
        self.child.try_wait().expect("a child").is_some()
    }

    fn first_call(&self) -> Option<[Option<String>; 2]> {
        self.calls.lock().expect("no panic").first().cloned()
    }

    fn output(&self) -> String {
        fs::read_to_string(self.dir.path().join("output")).expect("text")
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// What a command ignores, if anything.
fn fault_of(command: &(String, String)) -> Option<String> {
    let name = &command.0;
    let mut inside = Attempt::start(command, "blue", "1h");
    eventually(format!("{name} calls or ends"), || inside.first_call().is_some() || inside.has_ended());
    // These work on a tenant from outside, as root of the cluster.
    let is_outside = name.starts_with("tenant ") || name.starts_with("fleet ") || name == "migrate";
    let tenant = (!is_outside).then(|| "blue".to_owned());
    match inside.first_call() {
        Some(call) if call == [tenant, Some("secret".to_owned())] => {}
        // It first asks each member about itself. A login would need a quorum.
        Some([None, None]) if name == "status" => {}
        None if inside.output().contains("--tenant") => {}
        call => return Some(format!("{name} ignores the store or the user: {call:?}, {}", inside.output())),
    }
    drop(inside);
    let mut hurried = Attempt::start(command, "", "123ms");
    eventually(format!("{name} gives up"), || hurried.has_ended());
    let says = hurried.output();
    let has_timed_out = ["123ms", "deadline exceeded", "no answer in time"].iter().any(|words| says.contains(words));
    (!has_timed_out).then(|| format!("{name} ignores the limit: {says}"))
}

#[test]
fn no_command_ignores_store_user_or_time_limit() {
    let mut all = commands("");
    all.retain(|(name, _)| LOCAL.split(',').all(|local| local != name && local != own_name(name)));
    assert!(all.len() > 60, "{all:?}");
    let faults: Vec<_> = thread::scope(|scope| {
        let parts: Vec<_> = (all.chunks(all.len().div_ceil(4)))
            .map(|part| scope.spawn(|| part.iter().filter_map(fault_of).collect::<Vec<_>>()))
            .collect();
        parts.into_iter().flat_map(|part| part.join().expect("no panic")).collect()
    });
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

/// Runs a command against `endpoints`, with `input` on a pipe.
fn run(endpoints: &str, line: &str, input: &[u8]) -> Outcome {
    let mut command = daymark(&[]);
    command.args(line.split(' ')).env("ETCDCTL_ENDPOINTS", endpoints).env("ETCDCTL_COMMAND_TIMEOUT", "60s");
    command.run_with_input(input)
}

#[test]
fn a_transaction_is_read_whole_and_as_editors_save_it() {
    let cluster = Cluster::builder(1).start();
    let at = format!(":{},", cluster.client_port(0));
    run(&at, "txn", b"value(\"a\") = \"1\"\n\n\nput a 2\n\nget a\n\n").expect(1, &["`get a` follows the third part"]);
    assert_eq!(run(&at, "get a", b"").stdout, "");
    let text = "\u{feff}version(\"b\") = \"0\"\r\n\r\nput a \u{10a}\r\n\r\n\r\n \r\n";
    for bytes in [text.as_bytes().to_vec(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
        run(&at, "txn", &bytes).expect(0, &["SUCCESS"]);
        run(&at, "del a --prev-kv", b"").expect(0, &["\u{10a}"]);
    }
}

#[test]
fn a_load_and_a_health_check_work_inside_their_tenant() {
    let cluster = Cluster::builder(1).flags(&["--bcrypt-cost=4"]).start();
    let ask = |line: &str| run(&cluster.endpoint(0), line, b"");
    ask("tenant create blue --open --allow-unprotected --quota-bytes=64MiB").expect(0, &[]);
    ask("tenant show blue -w json").expect(0, &["67108864"]);
    ask("health --tenant=blue").expect(0, &["is healthy"]);
    ask("member add copy --replica --peer-urls=http://127.0.0.1:1").expect(0, &[]);
    ask("member list --tenant=blue").expect(0, &[&cluster.endpoint(0)]);
    ask("health --tenant=none").expect(1, &["is unhealthy"]);
    ask("status --tenant=none").expect(1, &["The tenant none does not serve"]);
    for (place, password) in [("", "host"), (" --tenant=blue --user=root:host", "word")] {
        for line in [&format!("user add root:{password}"), "user grant-role root root", "auth enable"] {
            ask(&format!("{line}{place}")).expect(0, &[]);
        }
    }
    ask("tenant update blue --open=false --user=root:host").expect(0, &[]);
    let load = "bench put --total=20 --val-size=1KiB --tenant=blue --user=root";
    run(&cluster.endpoint(0), load, b"word\n").expect(0, &["20 operations"]);
    ask("get  --prefix --count-only -w fields --tenant=blue --user=root:word").expect(0, &[r#""Count" : 20"#]);
    assert_eq!(ask("get  --prefix --user=root:host").expect(0, &[]).stdout, "");
    ask("health --tenant=blue --user=root:word").expect(0, &["is healthy"]);
    ask("tenant suspend blue --user=root:host").expect(0, &[]);
    for password in ["word", "host"] {
        ask(&format!("health --tenant=blue --user=root:{password}")).expect(1, &["is unhealthy"]);
    }
}

#[test]
fn a_silent_endpoint_does_not_stop_a_write() {
    let cluster = Cluster::builder(1).start();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let both = format!("{},{}", silent.local_addr().expect("its address"), cluster.endpoint(0));
    for line in ["put a 1", "etcdctl lock q true", "bookmark create b a", "tenant create blue --allow-unprotected"] {
        run(&both, &format!("{line} --dial-timeout=1m"), b"").expect(0, &[]);
    }
}

#[test]
fn without_a_quorum_commands_give_up_and_save_nothing_old() {
    let mut cluster = Cluster::builder(3).start();
    let (all, dir) = (cluster.endpoints_of(&[0, 1, 2]), tempfile::tempdir().expect("a directory"));
    let save = format!("snapshot save {}", dir.path().join("saved.db").display());
    cluster.terminate(0);
    run(&all, &save, b"").expect(0, &["saved"]);
    cluster.terminate(1);
    let ask = |line: &str, at: &str| daymark(&Vec::from_iter(line.split(' '))).envs([("ETCDCTL_ENDPOINTS", at)]).run();
    ask(&save, &all).expect(1, &["give only that one"]);
    ask(&save, &cluster.endpoint(2)).expect(0, &["saved"]);
    ask("tenant list", &cluster.endpoint(2)).expect(1, &["no answer within 5s"]);
}
