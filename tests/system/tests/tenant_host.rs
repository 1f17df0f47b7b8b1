//! The member on which the tests of tenants run, and the ways in which they reach it.

use std::process::Command;

use daymark_api::daymark::v1::{CreateTenantRequest, TenantSettings};
use daymark_api::etcdserverpb::AuthenticateRequest;
use daymark_client::{Client, Config};
use daymark_tests::caller::Caller;
use daymark_tests::command::daymark;
use daymark_tests::pki::Authority;
use daymark_tests::process::{Program, Server};
use serde_json::Value;

use crate::restore::running::{client, run};

/// The flags of every host.
pub const FLAGS: [&str; 1] = ["--bcrypt-cost=4"];
/// The domain below which the tenants of [`Host::start_secure_too`] have their host names.
pub const DOMAIN: &str = "store.example.org";

/// One member that has authentication enabled outside the tenants.
pub struct Host {
    pub server: Server,
    pub authority: Authority,
    password: &'static str,
    /// The cluster's root, by the client library.
    pub root: Client,
    /// The cluster's root, by a token.
    pub root_caller: Caller,
    /// Has neither a certificate nor a token.
    pub anybody: Caller,
}

impl Host {
    /// Starts a member without TLS, whose root has this password.
    pub async fn start(program: &Program, password: &'static str) -> Self {
        Self::of(Server::start(program, &FLAGS), Authority::new(), password).await
    }

    /// Starts a member that serves with and without TLS on one port.
    pub async fn start_secure_too(extra: &[&str]) -> Self {
        let authority = Authority::new();
        let mut flags = tls_flags(&authority);
        flags.push(format!("--daymark-tenant-domain=other.example.org,{DOMAIN}"));
        let flags: Vec<_> = flags.iter().map(String::as_str).chain(FLAGS).chain(extra.iter().copied()).collect();
        Self::of(Server::start_secure_too(&Program::daymark(), &flags), authority, "of the cluster").await
    }

    async fn of(server: Server, authority: Authority, password: &'static str) -> Self {
        enable_auth(&client(&server), password).await;
        let anybody = Caller::connect(&server.endpoint()).await;
        let login = anybody.ok(AuthenticateRequest { name: "root".into(), password: password.into() }).await;
        let root_caller = anybody.token(&login.token);
        let root = Client::new(Config::new([server.endpoint()]).with_user("root", password)).expect("a client");
        Self { server, authority, password, root, root_caller, anybody }
    }

    /// Creates a tenant, and returns the cluster's root in it.
    pub async fn create(&self, name: &str, settings: TenantSettings) -> Caller {
        let request = CreateTenantRequest { name: name.into(), settings: Some(settings), ..Default::default() };
        self.root_caller.ok(request).await;
        self.root_caller.tenant(name)
    }

    pub async fn certificate(&self, name: &str) -> Caller {
        Caller::with_certificate(&self.server.endpoint(), &self.authority, name).await
    }

    pub async fn names(&self) -> Vec<String> {
        let listed = self.root.tenants().list().await.expect("listed");
        listed.into_iter().map(|listed| listed.tenant.expect("a tenant").name).collect()
    }

    /// The cluster's root in a tenant.
    pub fn tenant(&self, name: &str) -> Client {
        self.root.in_tenant(name).expect("a name")
    }

    pub fn log_in(&self, tenant: &str, user: &str, password: &str) -> Client {
        let config = Config::new([self.server.endpoint()]).with_user(user, password);
        Client::builder(config).tenant(tenant).build().expect("a client")
    }

    /// Adds the flags that lead a command here, as root.
    pub fn connected(&self, mut command: Command) -> Command {
        command.args(["--endpoints", &self.server.endpoint(), "--user", &format!("root:{}", self.password)]);
        command
    }

    pub fn command(&self, line: &str) -> Command {
        self.connected(daymark(&line.split(' ').collect::<Vec<_>>()))
    }

    pub async fn run(&self, line: &str) -> String {
        run(&mut self.command(line)).await.unwrap_or_else(|said| panic!("{line}: {said}"))
    }

    /// Checks that the command fails with these words.
    pub async fn refuses(&self, line: &str, words: &str) {
        let said = run(&mut self.command(line)).await.expect_err(line);
        assert!(said.contains(words), "{line}: {said}");
    }

    pub async fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} -w json")).await).expect("JSON")
    }

    /// The flags that lead a move here.
    pub fn as_target(&self) -> String {
        format!("--to {} --to-user=root:{}", self.server.endpoint(), self.password)
    }
}

pub fn tls_flags(authority: &Authority) -> Vec<String> {
    authority.issue("server", "server");
    let files = [("cert-file", "server.pem"), ("key-file", "server.key"), ("trusted-ca-file", "ca.pem")];
    let flags = files.map(|(flag, file)| format!("--{flag}={}", authority.file(file)));
    flags.into_iter().chain(["--client-cert-auth".into()]).collect()
}

pub async fn enable_auth(client: &Client, password: &str) {
    let auth = client.auth();
    auth.user_add("root", password).await.expect("added");
    auth.role_add("root").await.expect("added");
    auth.user_grant_role("root", "root").await.expect("granted");
    auth.enable().await.expect("enabled");
}
