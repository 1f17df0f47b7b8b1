//! Tenants as their users and operators meet them, through the generated API. This file has what the tests share.

mod api_servers;
mod attempts;
mod faults;
mod lifecycle;
mod limits;
mod neighbours;
mod own_store;
mod selection;

use daymark_api::{
    daymark::v1::{self, TenantSettings},
    etcdserverpb as pb,
};
use daymark_tests::{
    caller::{Caller, Refusal, get, put},
    process::{Program, Server},
};
use tonic::Code;

use crate::tenant_host::{DOMAIN, FLAGS, Host, tls_flags};

const NO_TENANT: (Code, &str) = (Code::PermissionDenied, "daymark: no such tenant, or the caller may not use it");
const BAD_TOKEN: (Code, &str) = (Code::Unauthenticated, "etcdserver: invalid auth token");
const COMPACTED: (Code, &str) = (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted");
const NO_SPACE: (Code, &str) = (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded");

/// A member without authentication, and a caller in each of its new tenants.
async fn start<const N: usize>(flags: &[&str], names: [&str; N]) -> (Server, Caller, [Caller; N]) {
    let server = Server::start(&Program::daymark(), &[&FLAGS, flags].concat());
    let root = Caller::connect(&server.endpoint()).await;
    for name in names {
        root.create_tenant(name, closed()).await;
    }
    let tenants = names.map(|name| root.tenant(name));
    (server, root, tenants)
}

fn closed() -> TenantSettings {
    TenantSettings::default()
}

fn open() -> TenantSettings {
    TenantSettings { open: true, ..closed() }
}

fn bound_to(client_name: &str) -> TenantSettings {
    TenantSettings { client_names: vec![client_name.into()], ..closed() }
}

fn creation(name: &str, settings: TenantSettings) -> v1::CreateTenantRequest {
    v1::CreateTenantRequest { name: name.into(), settings: Some(settings), ..Default::default() }
}

fn update(name: &str, settings: TenantSettings) -> v1::UpdateTenantRequest {
    v1::UpdateTenantRequest { name: name.into(), settings: Some(settings), ..Default::default() }
}

fn rename(name: &str, new_name: &str) -> v1::UpdateTenantRequest {
    v1::UpdateTenantRequest { name: name.into(), new_name: new_name.into(), ..Default::default() }
}

fn deletion(name: &str) -> v1::DeleteTenantRequest {
    v1::DeleteTenantRequest { name: name.into(), id: 0 }
}

fn branch(name: &str, new_name: &str, revision: i64) -> v1::BranchTenantRequest {
    v1::BranchTenantRequest { name: name.into(), new_name: new_name.into(), revision, settings: None }
}

async fn names(root: &Caller) -> Vec<String> {
    let listed = root.ok(v1::ListTenantsRequest::default()).await.tenants;
    listed.into_iter().map(|listed| listed.tenant.expect("a tenant").name).collect()
}

async fn usage(root: &Caller, name: &str) -> v1::TenantUsage {
    let mut listed = root.ok(v1::ListTenantsRequest { name: name.into(), ..Default::default() }).await.tenants;
    listed.pop().and_then(|listed| listed.usage).expect("the tenant serves")
}

/// Adds a user with one new role.
async fn add_user(caller: &Caller, name: &str, password: &str, role: &str) {
    caller.ok(pb::AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() }).await;
    caller.ok(pb::AuthRoleAddRequest { name: role.into() }).await;
    caller.ok(pb::AuthUserGrantRoleRequest { user: name.into(), role: role.into() }).await;
}

async fn enable_auth(caller: &Caller, root_password: &str) {
    add_user(caller, "root", root_password, "root").await;
    caller.ok(pb::AuthEnableRequest {}).await;
}

fn authentication(name: &str, password: &str) -> pb::AuthenticateRequest {
    pb::AuthenticateRequest { name: name.into(), password: password.into() }
}

async fn login(caller: &Caller, name: &str, password: &str) -> String {
    caller.ok(authentication(name, password)).await.token
}

/// The flag for JSON web tokens, whose key is a file in this directory.
fn jwt_flag(directory: &tempfile::TempDir) -> String {
    let file = directory.path().join("secret");
    std::fs::write(&file, "a secret that only the servers know").expect("a file");
    format!("--auth-token=jwt,sign-method=HS256,priv-key={},ttl=30m", file.display())
}

/// Grants a lease, and writes a key with it.
async fn put_leased(caller: &Caller, key: &str, id: i64, ttl: i64) {
    caller.ok(pb::LeaseGrantRequest { id, ttl }).await;
    caller.ok(pb::PutRequest { lease: id, ..put(key, "leased") }).await;
}

async fn leases(caller: &Caller) -> Vec<i64> {
    caller.ok(pb::LeaseLeasesRequest {}).await.leases.iter().map(|lease| lease.id).collect()
}

async fn alarms(caller: &Caller) -> Vec<pb::AlarmMember> {
    caller.ok(pb::AlarmRequest::default()).await.alarms
}

fn compaction(revision: i64) -> pb::CompactionRequest {
    pb::CompactionRequest { revision, physical: true }
}

fn get_at(key: &str, revision: i64) -> pb::RangeRequest {
    pb::RangeRequest { revision, ..get(key) }
}

/// A bookmark of all keys.
fn bookmark(name: &str) -> v1::CreateRequest {
    v1::CreateRequest { name: name.into(), key: "\0".into(), range_end: "\0".into(), ..Default::default() }
}

fn resume(name: &str) -> v1::WatchRequest {
    let start = v1::WatchStart { name: name.into(), ..Default::default() };
    v1::WatchRequest { request: Some(v1::watch_request::Request::Start(start)) }
}

fn code(refusal: &Refusal) -> Code {
    Code::from(i32::from(refusal.code))
}

fn told(refusal: &Refusal) -> (Code, &str) {
    (code(refusal), &refusal.message)
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}
