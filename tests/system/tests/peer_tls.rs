//! Clusters whose members show each other certificates: good ones, of strangers, expired, renewed while everything
//! runs. Who is refused, and who refuses, says why and what to do; the cluster goes on meanwhile.

use std::{
    thread,
    time::{Duration, Instant, SystemTime},
};

use daymark_tests::{
    cluster::Cluster,
    command::{Run, daymark},
    ctl::Etcdctl,
    etcd,
    pki::{self, Authority},
    wait::eventually,
};

/// How many seconds a certificate lives that expires during a test. The next one is for a machine on which a member
/// does not start within the one before.
const LIVES: [u64; 4] = [8, 16, 32, 64];

/// The newest etcdctl that is there, or nothing after saying so.
fn etcdctl(test: &str) -> Option<Etcdctl> {
    etcd::etcdctls(test).pop()
}

fn texts(flags: &[String]) -> Vec<&str> {
    flags.iter().map(String::as_str).collect()
}

/// Flags of a member of a cluster that encrypts: its own certificate, and what it asks of the others.
fn among_members(authority: &Authority, file: &str, allowed: [&str; 2]) -> Vec<String> {
    let pairs = [
        ("--peer-cert-file", format!("{file}.pem")),
        ("--peer-key-file", format!("{file}.key")),
        ("--peer-trusted-ca-file", "ca.pem".into()),
    ];
    let given = pairs.into_iter().flat_map(|(flag, file)| [flag.to_owned(), authority.file(&file)]);
    let rest = ["--peer-client-cert-auth", allowed[0], allowed[1]].map(str::to_owned);
    given.chain(rest).collect()
}

const BY_NAME: [&str; 2] = ["--peer-cert-allowed-cn", "member"];
const BY_HOST: [&str; 2] = ["--peer-cert-allowed-hostname", "localhost"];

fn put(cluster: &Cluster, ctl: &Etcdctl, what: &str) {
    let answer = cluster.ctl(ctl, &[0, 1], &format!("put key {what}"));
    assert_eq!(answer.code, Some(0), "{what}: {}", answer.stderr);
}

/// Whether a line of the log has all of this.
fn says(log: &str, words: &[&str]) -> bool {
    log.lines().any(|line| words.iter().all(|word| line.contains(word)))
}

/// A member comes with a certificate that must not be enough: it is refused, both sides say what `refusing` and
/// `refused` hold, and writes go on.
fn expect_refused(cluster: &mut Cluster, ctl: &Etcdctl, flags: &[String], refusing: &[&str], refused: &[&str]) {
    cluster.kill(2);
    let before = [0, 1, 2].map(|number| cluster.log(number).len());
    cluster.set_flags(&texts(flags));
    cluster.spawn(2);
    let mut written = 0;
    eventually("it is refused, and both sides say why", || {
        written += 1;
        put(cluster, ctl, &written.to_string());
        let since = |number: usize| cluster.log(number)[before[number]..].to_owned();
        let told = [&["rejected connection on peer endpoint"], refusing].concat();
        (says(&since(0), &told) || says(&since(1), &told)) && says(&since(2), refused)
    });
    assert!(!cluster.is_healthy(2), "it does not take part");
}

#[test]
fn members_let_in_only_members_and_certificates_rotate_under_them() {
    let Some(ctl) = etcdctl("members_let_in_only_members_and_certificates_rotate_under_them") else { return };
    let (authority, other) = (Authority::new(), Authority::new());
    authority.issue("one", "member");
    authority.issue("two", "member");
    authority.issue("client", "client");
    other.issue("one", "member");
    let good = among_members(&authority, "one", BY_NAME);
    let mut cluster = Cluster::builder(3).flags(&texts(&good)).start();
    put(&cluster, &ctl, "before");

    // It trusts them, they do not trust it.
    let ca = authority.file("ca.pem");
    let mut foreign = among_members(&other, "one", BY_NAME);
    let place = foreign.iter().position(|flag| *flag == other.file("ca.pem")).expect("it is among the flags");
    foreign[place] = ca;
    let refusing = ["invalid peer certificate", "--peer-trusted-ca-file"];
    let refused = ["refuses this member's certificate", "--peer-trusted-ca-file"];
    expect_refused(&mut cluster, &ctl, &foreign, &refusing, &refused);
    let named = among_members(&authority, "client", BY_NAME);
    let refusing = ["client certificate authentication failed", "--peer-cert-allowed-cn"];
    let refused = ["refuses this member's certificate", "--peer-cert-allowed-cn"];
    expect_refused(&mut cluster, &ctl, &named, &refusing, &refused);

    // Another certificate in the same files: a member that comes back uses it, the others look at it.
    cluster.kill(2);
    cluster.set_flags(&texts(&good));
    for ending in ["key", "pem"] {
        let fresh = std::fs::read(authority.path(&format!("two.{ending}"))).expect("issued above");
        pki::replace(&authority.path(&format!("one.{ending}")), fresh);
    }
    cluster.start(2);
    assert_eq!(cluster.ctl(&ctl, &[2], "put after rotation").code, Some(0));
    // All connections anew, with what is in the files now, on members that have run all the time.
    cluster.kill(1);
    assert_eq!(cluster.ctl(&ctl, &[0], "put without one").code, Some(0));
    cluster.start(1);
    let there = cluster.ctl(&ctl, &[1], "get after");
    assert!(there.stdout.contains("rotation"), "{}", there.stdout);
    eventually("a running member notices the change", || {
        cluster.log(0).contains("reloaded TLS certificates of members")
    });
}

#[test]
fn members_without_a_name_that_is_allowed_are_refused() {
    let Some(ctl) = etcdctl("members_without_a_name_that_is_allowed_are_refused") else { return };
    let authority = Authority::new();
    authority.issue("good", "member");
    authority.issue_with("nameless", "member", |parameters| {
        parameters.subject_alt_names.retain(|name| matches!(name, rcgen::SanType::IpAddress(_)));
    });
    let good = among_members(&authority, "good", BY_HOST);
    let mut cluster = Cluster::builder(3).flags(&texts(&good)).start();
    let refusing = ["client certificate authentication failed", "--peer-cert-allowed-hostname"];
    let refused = ["refuses this member's certificate", "--peer-cert-allowed-hostname"];
    expect_refused(&mut cluster, &ctl, &among_members(&authority, "nameless", BY_HOST), &refusing, &refused);
    cluster.kill(2);
    cluster.set_flags(&texts(&good));
    cluster.start(2);
}

#[test]
fn a_member_whose_certificate_has_expired_is_refused_until_it_is_renewed() {
    let Some(ctl) = etcdctl("a_member_whose_certificate_has_expired") else { return };
    let authority = Authority::new();
    let mut cluster = Cluster::builder(3).flags(&["--peer-cert-file"]).build();
    for number in 0..3 {
        let file = format!("m{number}");
        authority.issue(&file, "member");
        cluster.set_flags(&texts(&among_members(&authority, &file, BY_NAME)));
        cluster.spawn(number);
    }
    (0..3).for_each(|number| cluster.wait_healthy(number));
    // All its connections anew, with one that expires.
    let expires = LIVES.into_iter().find_map(|seconds| {
        cluster.kill(2);
        let expires = SystemTime::now() + Duration::from_secs(seconds);
        authority.issue_until("m2", "member", expires);
        cluster.spawn(2);
        while !cluster.is_healthy(2) && SystemTime::now() < expires {
            thread::sleep(Duration::from_millis(20));
        }
        (SystemTime::now() < expires).then_some(expires)
    });
    let expires = expires.expect("a member starts within the life of its certificate");
    let before = [0, 1].map(|number| cluster.log(number).len());

    // Connections that stand stay, as with etcd. One more second: time in certificates is in whole ones.
    let left = expires.duration_since(SystemTime::now()).unwrap_or_default();
    thread::sleep(left + Duration::from_secs(1));
    put(&cluster, &ctl, "standing");
    assert_eq!(cluster.ctl(&ctl, &[2], "get key --print-value-only").stdout.trim(), "standing");

    let flags = among_members(&authority, "m2", BY_NAME);
    let refusing = ["invalid peer certificate", "it expired on", "renew the file of its --peer-cert-file"];
    let refused = ["refuses this member's certificate (CertificateExpired)", "renew the file of this member's"];
    expect_refused(&mut cluster, &ctl, &flags, &refusing, &refused);
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(3) {
        put(&cluster, &ctl, "meanwhile");
    }
    // The others dial it, too, and say so; once, not at each attempt.
    let unreachable = |number: usize| {
        let about = |line: &&str| line.contains("cannot reach a member") && line.contains("it expired on");
        cluster.log(number)[before[number]..].lines().filter(about).count()
    };
    let told = unreachable(0) + unreachable(1);
    assert!((1..=6).contains(&told), "told {told} times");

    authority.issue("m2", "member");
    cluster.wait_healthy(2);
    assert_eq!(cluster.ctl(&ctl, &[2], "get key --print-value-only").stdout.trim(), "meanwhile");
    assert!(cluster.log(2).contains("reloaded TLS certificates of members"), "without a restart");
}

#[test]
fn members_may_share_a_certificate_that_is_its_own_authority() {
    let Some(ctl) = etcdctl("members_may_share_a_certificate_that_is_its_own_authority") else { return };
    let authority = Authority::new();
    authority.make_self_signed("ca", "member");
    let cluster = Cluster::builder(3).flags(&texts(&among_members(&authority, "ca", BY_NAME))).start();
    put(&cluster, &ctl, "shared");
}

#[test]
fn members_with_certificates_they_made_themselves_encrypt() {
    let Some(ctl) = etcdctl("members_with_certificates_they_made_themselves_encrypt") else { return };
    let cluster = Cluster::builder(3).flags(&["--peer-auto-tls"]).start();
    assert_eq!(cluster.ctl(&ctl, &[1], "put auto tls").code, Some(0));
    assert!(cluster.log(0).contains("serving peer traffic securely"));
}

/// Each one listens with TLS from its restart on, while others have no certificates yet.
#[test]
fn members_go_from_http_to_https_one_by_one() {
    let Some(ctl) = etcdctl("members_go_from_http_to_https_one_by_one") else { return };
    let authority = Authority::new();
    authority.issue("one", "member");
    let mut cluster = Cluster::builder(3).start();
    cluster.set_flags(&texts(&among_members(&authority, "one", BY_NAME)));
    for number in 0..3 {
        let asked = (number + 1) % 3;
        let id = cluster.member_id(&ctl, number);
        let url = cluster.secure_peer(number);
        cluster.change(&ctl, &[asked], &format!("member update {id:x} --peer-urls={url}"));
        cluster.kill(number);
        cluster.start(number);
        // The next restart must not cost the majority: all three take part, whoever leads.
        for (member, text) in [(0, "a"), (1, "b"), (2, "c")] {
            let key = format!("{number}-{text}");
            assert_eq!(cluster.ctl(&ctl, &[member], &format!("put {key} value")).code, Some(0), "{key}");
            let read = cluster.ctl(&ctl, &[(member + 1) % 3], &format!("get {key} --print-value-only"));
            assert_eq!(read.stdout.trim(), "value", "{key}");
        }
    }
}

#[test]
fn a_bad_renewal_is_reported_and_survives_an_election() {
    let authority = Authority::new();
    authority.issue("peer", "member");
    let mut cluster = Cluster::builder(3).flags(&texts(&among_members(&authority, "peer", BY_NAME))).start();
    eventually("each member has four connections from each other one", || {
        let sockets = std::fs::read_to_string("/proc/net/tcp").expect("the table of sockets");
        (0..3).all(|place| {
            let port = cluster.peer_url(place).rsplit(':').next().and_then(|port| port.parse::<u16>().ok());
            // The remote port, followed by the state "established".
            sockets.matches(&format!(":{:04X} 01 ", port.expect("a port"))).count() >= 8
        })
    });
    authority.issue("peer", "stranger");
    (0..3).for_each(|place| cluster.wait_logged(place, &["new connections with other members will fail"]));
    cluster.ask(0, "status").expect(1, &["will refuse the peer certificate", "--peer-cert-allowed-cn"]);

    let leader = cluster.reported_leader();
    cluster.kill(leader);
    for place in (0..3).filter(|place| *place != leader) {
        cluster.until(place, "put key value", |outcome| outcome.code == Some(0));
    }
    authority.issue("peer", "member");
    cluster.start(leader);
    cluster.until(0, "status", |outcome| outcome.stdout.contains("leader") && !outcome.stdout.contains("will refuse"));
}

#[test]
fn check_judges_a_peer_certificate_as_the_others_will() {
    let (authority, other) = (Authority::new(), Authority::new());
    authority.revoke("revoked.crl", &[7]);
    let mut flags = among_members(&authority, "peer", BY_NAME);
    flags.push(format!("--peer-crl-file={}", authority.file("revoked.crl")));
    let cluster = Cluster::builder(3).flags(&texts(&flags)).build();
    let check = |more: &[String]| daymark(&texts(&[&["check".to_owned()], &cluster.flags(0)[..], more].concat())).run();

    authority.issue("peer", "stranger");
    check(&[]).expect(1, &["would refuse --peer-cert-file", "--peer-cert-allowed-cn"]);
    authority.issue_numbered("peer", "member", 7);
    check(&[]).expect(1, &["it is revoked"]);
    authority.issue_with("peer", "member", |parameters| {
        parameters.subject_alt_names = vec![rcgen::SanType::IpAddress([127, 0, 0, 9].into())];
    });
    check(&[]).expect(1, &["does not name the host"]);
    authority.issue("peer", "member");
    check(&[]).expect(0, &["The member would start."]);
    other.issue("client", "member");
    let foreign = [("cert", "client.pem"), ("key", "client.key")];
    check(&foreign.map(|(kind, file)| format!("--peer-client-{kind}-file={}", other.file(file))))
        .expect(1, &["would refuse --peer-client-cert-file"]);
}

#[test]
fn members_that_allow_only_each_other_are_healthy() {
    let authority = Authority::new();
    let names = ["a", "b", "c"];
    let mut cluster = Cluster::builder(3).flags(&texts(&among_members(&authority, "a", BY_NAME))).build();
    for (place, name) in names.into_iter().enumerate() {
        authority.issue(name, name);
        let others = Vec::from_iter(names.into_iter().filter(|other| *other != name)).join(",");
        cluster.set_flags(&texts(&among_members(&authority, name, ["--peer-cert-allowed-cn", &others])));
        cluster.spawn(place);
    }
    cluster.wait_all_healthy();
    cluster.until(0, "status", |outcome| outcome.stdout.contains("leader") && !outcome.stdout.contains("will refuse"));
    daymark(&["check", "--for-restart"]).args(cluster.flags(2)).run().expect(0, &["The member would start."]);
    // The others accept its connections, but could not connect to it.
    authority.issue_with("c", "c", |it| it.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth]);
    daymark(&["check", "--for-restart"]).args(cluster.flags(2)).run().expect(1, &["would refuse --peer-cert-file"]);
}
