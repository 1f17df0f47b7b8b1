//! Members of a new cluster find each other as with etcd: through one that runs already, where the first ones found it
//! and who comes later is told so, or by records in DNS. Nobody needs either of them afterwards.

use std::os::unix::process::ExitStatusExt;

use daymark_client::{Client, Config, KeyRange};
use daymark_tests::{
    cluster::Cluster,
    etcd,
    names::{NameServer, Service},
    ports,
    process::{Program, Server},
    wait::eventually,
    wire::runtime,
};

const TOKEN: &str = "8a591fab-1d72-41fa-bdf2-a27162fda1e0";
const WAITING: &str = "waiting for peers from discovery service";

/// Members that do not know each other, not started.
fn strangers(count: usize, service: &Server) -> Cluster {
    let endpoint = service.endpoint();
    let flags = ["--discovery-token", TOKEN, "--discovery-endpoints", endpoint.as_str()];
    let mut cluster = Cluster::builder(count).flags(&flags).build();
    (0..count).for_each(|number| cluster.found_anew(number, "", "new"));
    cluster
}

fn set_size(service: &Server, size: &'static str) {
    runtime().block_on(async {
        let client = Client::new(Config::new([service.endpoint()])).expect("a valid endpoint");
        client.kv().put(format!("/_etcd/registry/{TOKEN}/_config/size"), size).await.expect("put");
    });
}

/// Ids of those who have registered, in order.
fn registered(service: &Server) -> Vec<String> {
    let members = format!("/_etcd/registry/{TOKEN}/members/");
    let pairs = runtime().block_on(async {
        let client = Client::new(Config::new([service.endpoint()])).expect("a valid endpoint");
        client.kv().get(KeyRange::prefix(members.clone())).await.expect("get").kvs
    });
    pairs.iter().map(|pair| String::from_utf8_lossy(&pair.key[members.len()..]).into_owned()).collect()
}

/// Ids and names of the members as one of them knows them, each in order.
fn members(cluster: &Cluster, number: usize) -> (Vec<String>, Vec<String>) {
    let members = runtime().block_on(async {
        let client = Client::new(Config::new([cluster.endpoint(number)])).expect("a valid endpoint");
        client.cluster().member_list(true).await.expect("listed").members
    });
    let mut ids: Vec<_> = members.iter().map(|member| format!("{:x}", member.id)).collect();
    let mut names: Vec<_> = members.iter().map(|member| member.name.clone()).collect();
    ids.sort();
    names.sort();
    (ids, names)
}

fn three_find_each_other_through(program: &Program) {
    let mut service = Server::start(program, &[]);
    set_size(&service, "3");
    let mut cluster = strangers(4, &service);
    cluster.spawn(0);
    eventually("the first one waits", || cluster.log(0).contains(WAITING));
    assert_eq!(cluster.terminate(0).signal(), Some(15), "it ends when it is asked to");
    (0..3).for_each(|number| cluster.spawn(number));
    (0..3).for_each(|number| cluster.wait_healthy(number));
    let (ids, names) = members(&cluster, 0);
    assert_eq!(names, ["m0", "m1", "m2"]);
    assert_eq!(ids, registered(&service), "they have registered under their ids");

    let late = cluster.refuse(3);
    assert_eq!(late.status.code(), Some(1), "{}", late.stderr);
    assert!(late.stderr.contains("cluster is full"), "{}", late.stderr);
    assert_eq!(registered(&service), ids, "it has left no trace");

    service.kill();
    cluster.terminate(1);
    cluster.start(1);
    assert_eq!(members(&cluster, 1).0, ids, "it is back without the discovery service");
}

#[test]
fn three_find_each_other_and_a_fourth_is_too_late() {
    three_find_each_other_through(&Program::daymark());
}

#[test]
fn etcd_is_as_good_a_discovery_service() {
    let Some(oracle) = etcd::oracle_or_skip("etcd_is_as_good_a_discovery_service") else { return };
    three_find_each_other_through(&oracle);
}

#[test]
fn nobody_registers_for_a_cluster_without_a_size() {
    let service = Server::start(&Program::daymark(), &[]);
    for (size, words) in [(None, "size key not found"), (Some("many"), "size key is bad")] {
        if let Some(size) = size {
            set_size(&service, size);
        }
        let ended = strangers(1, &service).refuse(0);
        assert_eq!(ended.status.code(), Some(1), "{}", ended.stderr);
        assert!(ended.stderr.contains(words), "{}", ended.stderr);
        assert!(registered(&service).is_empty());
    }
}

/// The domain whose records name the members. It has several clusters.
const IN_DNS: [&str; 4] = ["--discovery-srv", "example.org", "--discovery-srv-name", "blue"];

/// Members that know nothing but that domain, not started.
fn strangers_in_dns(program: &Program, names: &NameServer, ports: &[(u16, u16)]) -> Cluster {
    let mut cluster =
        Cluster::builder(ports.len()).program(&names.known_to(program)).ports(ports).flags(&IN_DNS).build();
    (0..ports.len()).for_each(|number| cluster.found_anew(number, "", "new"));
    cluster
}

/// A record that names the member of that number.
fn record(service: &str, number: usize, port: u16) -> Service {
    Service { name: format!("_{service}._tcp.example.org"), host: format!("m{number}.example.org"), port }
}

/// Three that are founded by records, one of which starts again without them. Their ids.
fn three_find_each_other_by_dns(program: &Program, names: &NameServer, ports: &[(u16, u16); 3]) -> Vec<String> {
    let records = ports.iter().enumerate().map(|(number, (_, port))| record("etcd-server-blue", number, *port));
    names.set(records.collect());
    let mut cluster = strangers_in_dns(program, names, ports);
    (0..3).for_each(|number| cluster.spawn(number));
    (0..3).for_each(|number| cluster.wait_healthy(number));
    let (ids, called) = members(&cluster, 0);
    assert_eq!(called, ["m0", "m1", "m2"], "each has said its name");
    names.set(Vec::new());
    cluster.terminate(1);
    cluster.start(1);
    assert_eq!(members(&cluster, 1).0, ids, "it is back without the records");
    ids
}

#[test]
fn records_in_dns_found_the_same_cluster_as_with_etcd() {
    let test = "records_in_dns_found_the_same_cluster_as_with_etcd";
    let Some(names) = NameServer::start_or_skip(test) else { return };
    let ports = [(); 3].map(|()| (ports::free(), ports::free()));
    let ids = three_find_each_other_by_dns(&Program::daymark(), &names, &ports);
    let Some(oracle) = etcd::oracle_or_skip(&format!("{test} (against etcd 3.7)")) else { return };
    assert_eq!(three_find_each_other_by_dns(&oracle, &names, &ports), ids);
}

#[test]
fn nobody_founds_a_cluster_by_records_that_do_not_name_it() {
    let test = "nobody_founds_a_cluster_by_records_that_do_not_name_it";
    let Some(names) = NameServer::start_or_skip(test) else { return };
    let oracle = etcd::oracle_or_skip(&format!("{test} (against etcd 3.7)"));
    let own = ports::free();
    for program in [Some(Program::daymark()), oracle].into_iter().flatten() {
        let mut cluster = strangers_in_dns(&program, &names, &[(ports::free(), own)]);
        for (service, port, words) in [
            ("etcd-server-red", own, "error querying DNS SRV records for _etcd-server-ssl-blue"),
            ("etcd-server-ssl-blue", own, "has scheme mismatch with expected peer http://127.0.0.1"),
            ("etcd-server-blue", ports::free(), "cannot find local etcd member \"m0\" in SRV records"),
        ] {
            names.set(vec![record(service, 0, port)]);
            let ended = cluster.refuse(0);
            // Quotes are escaped in JSON.
            let said = ended.stderr.replace("\\\"", "\"");
            assert_eq!(ended.status.code(), Some(1), "{:?} {service}: {said}", program.dialect);
            assert!(said.contains(words), "{:?} {service}: {said}", program.dialect);
        }
    }
}
