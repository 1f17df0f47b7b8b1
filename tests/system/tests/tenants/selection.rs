//! Which tenant a call reaches, who is admitted there, and what the others are told.

use std::process::Command;

use base64::{Engine, engine::general_purpose::STANDARD};
use daymark_api::{authpb, daymark::v1, etcdserverpb as pb};
use daymark_tests::{
    caller::{Caller, get, put, watch_all},
    process::{Program, Server},
};
use serde_json::{Value, json};
use tonic::Code;

use super::{
    BAD_TOKEN, DOMAIN, Host, NO_TENANT, add_user, authentication, bound_to, branch, closed, code, creation, deletion,
    enable_auth, jwt_flag, login, names, open, rename, start, told, update,
};

/// In each tenant, and outside them, the key `name` says where it is.
async fn colours(extra: &[&str]) -> Host {
    let host = Host::start_secure_too(extra).await;
    host.root_caller.put("name", "outside").await;
    let all =
        [("blue", bound_to("blue-client")), ("azure", bound_to("blue-client")), ("green", bound_to("green-client"))];
    for (name, settings) in all.into_iter().chain([("play", open())]) {
        host.create(name, settings).await.put("name", name).await;
    }
    host
}

async fn reached(caller: &Caller) -> String {
    caller.value("name").await.expect("the key is everywhere")
}

#[tokio::test]
async fn a_certificate_reaches_its_own_tenants() {
    let host = colours(&[]).await;
    let (blue, green) = (host.certificate("blue-client").await, host.certificate("green-client").await);
    assert_eq!(reached(&blue).await, "blue", "it got the name first");
    assert_eq!(reached(&green).await, "green");
    assert_eq!(reached(&blue.tenant("azure")).await, "azure");
    assert_eq!(reached(&blue.host(&format!("azure.{DOMAIN}:2379"))).await, "azure");
    assert_eq!(told(&blue.tenant("green").refused(get("name")).await), NO_TENANT);
    assert_eq!(told(&green.host(&format!("blue.{DOMAIN}")).refused(get("name")).await), NO_TENANT);

    let stranger = host.certificate("stranger").await;
    assert_eq!(told(&stranger.refused(get("name")).await), (Code::PermissionDenied, "etcdserver: permission denied"));
    assert_eq!(told(&stranger.tenant("blue").refused(get("name")).await), NO_TENANT);
    assert_eq!(reached(&stranger.tenant("play")).await, "play");
    let root = host.certificate("root").await;
    assert_eq!(reached(&root).await, "outside");
    assert_eq!(reached(&root.tenant("green")).await, "green");

    // A connection that is open follows the settings.
    host.root_caller.ok(update("blue", closed())).await;
    assert_eq!(told(&blue.refused(get("name")).await), NO_TENANT, "it does not slip into another tenant");
    assert_eq!(reached(&blue.tenant("azure")).await, "azure");
    assert_eq!(told(&blue.tenant("blue").refused(get("name")).await), NO_TENANT);
}

#[tokio::test]
async fn a_header_or_a_host_name_selects() {
    let host = colours(&[]).await;
    assert_eq!(reached(&host.anybody.tenant("play")).await, "play");
    for name in [format!("play.{DOMAIN}"), format!("PLAY.{DOMAIN}:2379"), "play.other.example.org".into()] {
        assert_eq!(reached(&host.anybody.host(&name)).await, "play", "{name}");
    }
    for name in [DOMAIN.into(), format!("play{DOMAIN}"), "play.example.org".into(), "localhost:2379".into()] {
        assert_eq!(reached(&host.root_caller.host(&name)).await, "outside", "{name}");
    }
    // One connection serves several tenants.
    for name in ["blue", "green", "blue", "play"] {
        assert_eq!(reached(&host.root_caller.tenant(name)).await, name);
        assert_eq!(reached(&host.root_caller).await, "outside");
    }
}

#[tokio::test]
async fn under_the_root_domain_the_whole_host_name_selects() {
    let (_server, root, [blue]) = start(&["--daymark-tenant-domain=."], ["etcd.example.org"]).await;
    root.put("name", "outside").await;
    blue.put("name", "blue").await;
    assert_eq!(reached(&root.host("etcd.example.org:2379")).await, "blue");
    assert_eq!(told(&root.host("localhost:2379").refused(get("name")).await), NO_TENANT);
    for address in ["127.0.0.1:2379", "[::1]:2379"] {
        assert_eq!(reached(&root.host(address)).await, "outside");
    }
}

#[tokio::test]
async fn unknown_foreign_and_filling_tenants_look_alike() {
    let host = colours(&[]).await;
    host.root_caller.ok(v1::CreateTenantRequest { fill: true, ..creation("filling", open()) }).await;
    host.create("suspended", v1::TenantSettings { suspended: true, ..closed() }).await;
    enable_auth(&host.create("guarded", closed()).await, "right").await;
    let green = host.certificate("green-client").await;
    let (stale, stranger) = (host.anybody.token("no.1"), host.certificate("stranger").await);
    for (caller, expected) in
        [(&host.anybody, NO_TENANT), (&stale, BAD_TOKEN), (&green, NO_TENANT), (&stranger, NO_TENANT)]
    {
        let wrong_login = caller.tenant("unknown").refused(authentication("root", "wrong")).await;
        for name in ["unknown", "blue", "filling", "suspended", "guarded"] {
            for caller in [caller.tenant(name), caller.host(&format!("{name}.{DOMAIN}"))] {
                let watch = match caller.stream(watch_all(1)).await {
                    Ok(mut stream) => stream.next().await.expect_err("no response"),
                    Err(refusal) => refusal,
                };
                let refusals = [
                    ("read", caller.refused(get("name")).await),
                    ("write", caller.refused(put("name", "")).await),
                    ("status", caller.refused(pb::StatusRequest {}).await),
                    ("members", caller.refused(pb::MemberListRequest::default()).await),
                    ("auth status", caller.refused(pb::AuthStatusRequest {}).await),
                    ("snapshot", caller.snapshot().await.expect_err("no snapshot")),
                    ("watch", watch),
                ];
                for (call, refusal) in refusals {
                    assert_eq!((told(&refusal), &refusal.limit), (expected, &None), "{call} in {name}");
                }
                assert_eq!(caller.refused(authentication("root", "wrong")).await, wrong_login, "{name}");
            }
        }
    }
    for name in ["unknown", "filling"] {
        assert_eq!(told(&host.root_caller.tenant(name).refused(get("name")).await), NO_TENANT);
    }
}

/// Posts JSON over HTTP/1.1, and returns the HTTP status and the response.
fn post(host: &Host, certificate: Option<&str>, headers: &[&str], path: &str, body: &Value) -> (u16, Value) {
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--http1.1", "--noproxy", "*", "-w", "\n%{http_code}", "-d", &body.to_string()]);
    curl.args(headers.iter().flat_map(|header| ["-H", header]));
    if let Some(name) = certificate {
        host.authority.issue(name, name);
        for (flag, file) in
            [("--cacert", "ca.pem".into()), ("--cert", format!("{name}.pem")), ("--key", format!("{name}.key"))]
        {
            curl.arg(flag).arg(host.authority.path(&file));
        }
    }
    let scheme = if certificate.is_some() { "https" } else { "http" };
    let output = curl.arg(format!("{scheme}://{}{path}", host.server.endpoint())).output().expect("curl runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let output = String::from_utf8_lossy(&output.stdout);
    let (body, status) = output.rsplit_once('\n').expect("a status");
    (status.parse().expect("a number"), serde_json::from_str(body).unwrap_or_else(|_| body.into()))
}

#[tokio::test]
async fn json_selects_in_the_same_way() {
    let host = colours(&[]).await;
    let root = format!("authorization: {}", login(&host.anybody, "root", "of the cluster").await);
    let read = |certificate, headers: &[&str]| match post(
        &host,
        certificate,
        headers,
        "/v3/kv/range",
        &json!({ "key": STANDARD.encode("name") }),
    ) {
        (200, found) => {
            let value = STANDARD.decode(found["kvs"][0]["value"].as_str().expect("a value")).expect("base64");
            String::from_utf8(value).expect("a name")
        }
        (status, error) => format!("{status} {}", error["message"].as_str().map_or(error.to_string(), Into::into)),
    };
    let refused = format!("403 {}", NO_TENANT.1);
    assert_eq!(read(None, &["Daymark-Tenant: play"]), "play");
    assert_eq!(read(None, &[&format!("host: play.{DOMAIN}:2379")]), "play");
    assert_eq!(read(None, &["daymark-tenant: blue"]), refused);
    assert_eq!(read(None, &["daymark-tenant: unknown"]), refused);
    assert_eq!(read(None, &[&root, "daymark-tenant: blue"]), "blue");
    assert_eq!(read(None, &[&root]), "outside");
    assert_eq!(read(Some("blue-client"), &[]), "blue");
    assert_eq!(read(Some("blue-client"), &["daymark-tenant: azure"]), "azure");
    assert_eq!(read(Some("blue-client"), &["daymark-tenant: green"]), refused);

    let manage = |verb: &str, body: Value| {
        assert_ne!(post(&host, None, &[], &format!("/v3/tenant/{verb}"), &body).0, 200, "{verb} without a token");
        let (status, response) = post(&host, None, &[&root], &format!("/v3/tenant/{verb}"), &body);
        assert_eq!(status, 200, "{verb}: {response}");
        response
    };
    let created = manage("create", json!({ "name": "one", "fill": true }));
    manage("fill", json!({ "id": created["tenant"]["id"], "version": 1, "finish": true }));
    manage("update", json!({ "name": "one", "new_name": "two" }));
    manage("branch", json!({ "name": "two", "new_name": "three" }));
    manage("delete", json!({ "name": "two" }));
    assert_eq!(manage("list", json!({ "name": "three" }))["tenants"][0]["tenant"]["name"], "three");
}

async fn users_stay_in_their_tenant(flags: &[&str]) {
    let host = Host::start_secure_too(flags).await;
    // The same steps as outside, so that names, passwords and the revisions of the users are equal everywhere.
    for (name, settings) in [("blue", closed()), ("green", closed()), ("play", open())] {
        let tenant = host.create(name, settings).await;
        tenant.put("name", name).await;
        enable_auth(&tenant, "of the cluster").await;
    }
    let [blue, green, play] = ["blue", "green", "play"].map(|name| host.anybody.tenant(name));
    let token = login(&blue, "root", "of the cluster").await;
    assert_eq!(reached(&blue.token(&token)).await, "blue");
    assert_eq!(told(&green.token(&token).refused(get("name")).await), BAD_TOKEN);
    assert_eq!(code(&play.token(&token).refused(get("name")).await), Code::Unauthenticated);
    assert_eq!(code(&host.anybody.token(&token).refused(get("name")).await), Code::Unauthenticated);
    assert_eq!(told(&play.refused(get("name")).await), (Code::InvalidArgument, "etcdserver: user name is empty"));
    assert_eq!(reached(&host.root_caller.tenant("green")).await, "green", "the cluster's root is root everywhere");

    // A tenant's user has the rights that the tenant gives it.
    let owner = host.root_caller.tenant("blue");
    add_user(&owner, "alice", "in blue", "reader").await;
    let perm = Some(authpb::Permission { key: "name".into(), ..Default::default() });
    owner.ok(pb::AuthRoleGrantPermissionRequest { name: "reader".into(), perm }).await;
    let alice = blue.token(&login(&blue, "alice", "in blue").await);
    assert_eq!(reached(&alice).await, "blue");
    assert_eq!(told(&alice.refused(put("name", "")).await), (Code::PermissionDenied, "etcdserver: permission denied"));
    green.refused(authentication("alice", "in blue")).await;
    host.anybody.refused(authentication("alice", "in blue")).await;
    assert_eq!(host.root_caller.ok(pb::AuthUserListRequest {}).await.users, ["root"]);

    // Other users of the cluster are nobody in a tenant, even if it has a user of their name.
    add_user(&host.root_caller, "alice", "outside", "reader").await;
    let outside = login(&host.anybody, "alice", "outside").await;
    assert_eq!(told(&blue.token(&outside).refused(get("name")).await), NO_TENANT);

    // A token does not outlive its tenant.
    let root = host.anybody.token(&login(&host.anybody, "root", "of the cluster").await);
    let token = login(&green, "root", "of the cluster").await;
    root.ok(deletion("green")).await;
    root.ok(creation("green", closed())).await;
    enable_auth(&root.tenant("green"), "another").await;
    assert_eq!(told(&green.token(&token).refused(get("name")).await), BAD_TOKEN);
}

#[tokio::test]
async fn simple_tokens_count_in_one_tenant() {
    users_stay_in_their_tenant(&[]).await;
}

#[tokio::test]
async fn signed_tokens_count_in_one_tenant() {
    let directory = tempfile::tempdir().expect("a directory");
    users_stay_in_their_tenant(&[&jwt_flag(&directory)]).await;
}

#[tokio::test]
async fn only_the_root_of_the_cluster_governs_it() {
    let host = colours(&[]).await;
    add_user(&host.root_caller, "alice", "secret", "nothing").await;
    let alice = host.anybody.token(&login(&host.anybody, "alice", "secret").await);
    let inside = [host.certificate("blue-client").await, host.anybody.tenant("play"), host.root_caller.tenant("blue")];
    for caller in inside.iter().chain([&alice]) {
        let refusals = [
            caller.refused(creation("new", open())).await,
            caller.refused(rename("green", "mine")).await,
            caller.refused(deletion("green")).await,
            caller.refused(branch("green", "mine", 0)).await,
            caller.refused(v1::ListTenantsRequest::default()).await,
            caller.refused(v1::FillTenantRequest { id: 1, version: 1, ..Default::default() }).await,
        ];
        assert!(refusals.iter().all(|refusal| code(refusal) == Code::PermissionDenied), "{refusals:#?}");
    }
    let id = host.root_caller.header().await.member_id;
    let urls = || vec![format!("http://{}", host.server.peer_endpoint())];
    for caller in &inside {
        let top = async { caller.send::<()>("/daymark.v1.Load/Top", &[], true).await?.next().await };
        let refusals = [
            caller.refused(pb::MemberAddRequest { peer_ur_ls: urls(), is_learner: true }).await,
            caller.refused(pb::MemberRemoveRequest { id }).await,
            caller.refused(pb::MemberUpdateRequest { id, peer_ur_ls: urls() }).await,
            caller.refused(pb::MemberPromoteRequest { id }).await,
            caller.refused(pb::MoveLeaderRequest { target_id: id }).await,
            caller.refused(pb::DowngradeRequest { action: 0, version: "3.6".into() }).await,
            caller.refused(v1::AddReplicaRequest { peer_urls: urls() }).await,
            caller.refused(v1::DemoteRequest::default()).await,
            caller.refused(v1::ListReplicasRequest::default()).await,
            top.await.expect_err("it shows the keys of others"),
        ];
        assert!(refusals.iter().all(|refusal| code(refusal) == Code::PermissionDenied), "{refusals:#?}");
        assert_eq!(caller.ok(pb::MemberListRequest::default()).await.members.len(), 1);
    }
    assert_eq!(names(&host.root_caller).await, ["azure", "blue", "green", "play"]);
}

#[tokio::test]
async fn tenants_need_authentication_unless_that_is_waived() {
    let host = Host::start_secure_too(&[]).await;
    host.create("blue", closed()).await;
    assert_eq!(code(&host.root_caller.refused(pb::AuthDisableRequest {}).await), Code::FailedPrecondition);
    host.root_caller.ok(deletion("blue")).await;
    host.root_caller.ok(pb::AuthDisableRequest {}).await;

    let anybody = &host.anybody;
    assert_eq!(code(&anybody.refused(creation("blue", closed())).await), Code::FailedPrecondition);
    anybody.create_tenant("blue", bound_to("blue-client")).await;
    anybody.ok(creation("green", closed())).await;
    anybody.tenant("green").put("open", "to all").await;
    let blue = host.certificate("blue-client").await;
    assert_eq!(told(&blue.tenant("green").refused(get("open")).await), NO_TENANT);

    anybody.ok(pb::AuthEnableRequest {}).await;
    assert_eq!(told(&anybody.tenant("green").refused(get("open")).await), NO_TENANT);
    anybody.token(&login(anybody, "root", "of the cluster").await).ok(pb::AuthDisableRequest {}).await;
}

#[tokio::test]
async fn the_client_of_a_deleted_tenant_stays_refused() {
    let host = colours(&[]).await;
    let green = host.certificate("green-client").await;
    host.root_caller.ok(deletion("green")).await;
    assert_eq!(told(&green.refused(put("name", "lost")).await), NO_TENANT);
    add_user(&host.root_caller, "green-client", "secret", "nothing").await;
    assert_eq!(green.refused(get("name")).await.message, "etcdserver: permission denied", "it is a user outside now");
    for user in ["root", "green-client"] {
        host.root_caller.refused(creation("new", bound_to(user))).await;
        host.root_caller.refused(update("blue", bound_to(user))).await;
    }
    let user = pb::AuthUserAddRequest { name: "blue-client".into(), password: "secret".into(), ..Default::default() };
    host.root_caller.refused(user).await;
}

#[tokio::test]
async fn a_store_without_tenants_refuses_their_names() {
    let server = Server::start(&Program::daymark(), &[&format!("--daymark-tenant-domain={DOMAIN}")]);
    let anybody = Caller::connect(&server.endpoint()).await;
    for caller in [anybody.tenant("blue"), anybody.host(&format!("blue.{DOMAIN}"))] {
        assert_eq!(told(&caller.refused(put("name", "blue")).await), NO_TENANT);
    }
    assert_eq!((names(&anybody).await, anybody.all(0).await), (vec![], vec![]));
}
