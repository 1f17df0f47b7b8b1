//! Users and roles, and TLS for clients and peers.

use daymark_tests::{
    command::{Run, daymark},
    pki::Authority,
};

use super::{members, ok};

#[test]
fn a_user_has_only_the_permissions_of_its_roles() {
    let cluster = members(1).start();
    for line in [
        "role add jobs",
        "role grant-permission jobs readwrite jobs/ --prefix",
        "user add alice:secret",
        "user grant-role alice jobs",
        "user add root --no-password",
        "user grant-role root root",
        "auth enable",
    ] {
        ok(&cluster, line);
    }
    ok(&cluster, "put jobs/1 x --user=alice:secret");
    cluster.ask(0, "put other x --user=alice:secret").expect(1, &["permission denied"]);
    cluster.ask(0, "get jobs/1 --user=alice:wrong").expect(1, &["authentication failed"]);
    cluster.ask(0, "get jobs/1").expect(1, &["give --user"]);
}

#[test]
fn clients_and_peers_use_mutual_tls() {
    let authority = Authority::new();
    let cluster = members(2).tls(&authority).flags(&["--client-cert-auth", "--peer-client-cert-auth"]).start();
    ok(&cluster, "put key secret");
    assert_eq!(cluster.ask(1, "get key").expect(0, &[]).stdout, "key\nsecret\n");
    cluster.ask(0, "member list").expect(0, &[&cluster[1].peer, &cluster[1].client]);

    let mut without_certificate = daymark(&["get", "key", "--endpoints", &cluster[0].client]);
    assert_eq!(without_certificate.args(["--cacert", &authority.file("ca.pem")]).run().expect(1, &[]).stdout, "");
}
