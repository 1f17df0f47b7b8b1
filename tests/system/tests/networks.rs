//! Real members find each other although URLs, firewalls and name servers are in their way, and say what is. The
//! simulation has the same for every role and for long and narrow links, but it has no sockets.

use std::{
    io::{BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    thread,
    time::Duration,
};

use daymark_tests::{
    cluster::{Cluster, free_url, url},
    names::NameServer,
    ports,
    process::Program,
    wait::{WAIT_MAX, eventually},
};

/// A port at which attempts to connect get no answer, because the queue of its listener is full.
struct DeadPort {
    url: String,
    _sockets: (TcpListener, Vec<TcpStream>),
}

impl DeadPort {
    fn new() -> Self {
        let listener = TcpListener::bind(("127.0.0.1", ports::free())).expect("a free port");
        rustix::net::listen(&listener, 0).expect("a shorter queue");
        let address = listener.local_addr().expect("an address");
        let queued = (0..8).map_while(|_| TcpStream::connect_timeout(&address, Duration::from_millis(300)).ok());
        Self { url: url("http", address.port()), _sockets: (listener, queued.collect()) }
    }
}

/// Members that do not run yet. `advertised` gets the place of each and the URL on which it listens.
fn plan(program: &Program, size: usize, mut advertised: impl FnMut(usize, &str) -> String) -> Cluster {
    let mut members =
        Cluster::builder(size).program(program).in_memory().command_flags(&["--command-timeout=30s"]).build();
    let mut founders = Vec::new();
    for place in 0..size {
        let member = &mut members[place];
        let urls = advertised(place, &member.peer);
        founders.extend(urls.split(',').map(|url| format!("m{place}={url}")));
        member.relay = Some(urls);
    }
    (0..size).for_each(|place| members[place].initial_cluster = Some(founders.join(",")));
    members
}

/// Members sort their URLs, so `localhost` comes after the dead one.
#[test]
fn members_use_the_second_url_if_the_first_is_silent() {
    let dead = [(); 3].map(|()| DeadPort::new());
    let both = |place: usize, own: &str| format!("{},{}", dead[place].url, own.replace("127.0.0.1", "localhost"));
    let mut members = plan(&Program::daymark(), 3, both);
    members.start_all();
    members.ask(2, "put key value").expect(0, &[]);
}

/// Of two members, each is needed. The firewall drops attempts first, and then rejects them.
#[test]
fn a_member_behind_a_firewall_takes_part() {
    let dead = DeadPort::new();
    for wall in [dead.url.clone(), free_url("http")] {
        let mut members = plan(&Program::daymark(), 2, |place, own| if place == 1 { wall.clone() } else { own.into() });
        members.start_all();
        for place in 0..2 {
            members.kill(place);
            members.spawn(place);
            (0..2).for_each(|place| members.wait_healthy(place));
            members.ask(place, "put key value").expect(0, &[]);
        }
        eventually("status names the firewall", || members.ask(0, "status").says("m0 cannot connect to m1"));
    }
}

/// A lookup takes longer than any limit for a connection.
#[test]
fn members_find_each_other_with_a_slow_name_server() {
    let Some(names) = NameServer::start_or_skip("members_find_each_other_with_a_slow_name_server") else { return };
    names.slow_down(Duration::from_secs(3));
    let named = |place, own: &str| own.replace("127.0.0.1", &format!("m{place}.daymark.test"));
    let program = names.known_to(&Program::daymark());
    let mut members = plan(&program, 2, named);
    members.start_all();
    members.ask(1, "put key value").expect(0, &[]);
    let listed = program.command().args(["member", "list", "--endpoints", &named(0, &members.endpoint(0))]).output();
    assert!(listed.as_ref().is_ok_and(|listed| listed.status.success()), "{listed:?}");
}

#[test]
fn the_log_names_an_http_server_at_a_peer_url() {
    let proxy = TcpListener::bind(("127.0.0.1", ports::free())).expect("a free port");
    let proxy_url = url("http", proxy.local_addr().expect("an address").port());
    thread::spawn(move || {
        for mut stream in proxy.incoming().flatten() {
            let _ = stream.set_read_timeout(Some(WAIT_MAX));
            // As most servers do, it waits for the end of the request line.
            let _ = BufReader::new(&stream).read_until(b'\n', &mut Vec::new());
            let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n");
        }
    });
    let mut members =
        plan(&Program::daymark(), 2, |place, own| if place == 1 { proxy_url.clone() } else { own.into() });
    members.spawn(0);
    eventually("a warning", || members.log(0).lines().any(|line| line.contains("HTTP") && line.contains("proxy")));
}
