//! Clusters of servers as child processes, each behind a relay of [`Links`]. Started with etcd's flags, so that they
//! may be etcd's as well. Knows nothing of what clients do.
//!
//! [`Members`] starts, stops and waits for the processes, also for clusters without these relays.

mod members;

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    ops::{Deref, DerefMut},
    path::PathBuf,
    time::{Duration, Instant},
};

pub(crate) use self::members::POLL;
pub use self::members::{Member, Members, Status, WAIT_MAX, free_url, url};
use crate::{links::Links, ports, process::Program};

/// What is answered to a removal and an addition that have been made already.
const MADE_BEFORE: [&str; 2] = ["member not found", "Peer URLs already exists"];

/// Members that run, their links, and their files.
pub struct Cluster {
    members: Members,
    /// Directions between members, by place.
    pub links: Links,
}

impl Cluster {
    /// Starts a new cluster of `size` members and waits until all are healthy. `extra` goes to each.
    ///
    /// # Panics
    /// When it does not become healthy.
    pub async fn start(program: &Program, size: usize, extra: &[&str]) -> Self {
        Self::start_with_data_in(program, size, extra, &[]).await
    }

    /// The same with the data of some members elsewhere: place and directory.
    ///
    /// # Panics
    /// When it does not become healthy.
    pub async fn start_with_data_in(
        program: &Program,
        size: usize,
        extra: &[&str],
        elsewhere: &[(usize, PathBuf)],
    ) -> Self {
        let (mut members, links) = (Members::new(program, extra), Links::new());
        members.token = Some("test".into());
        for place in 0..size {
            let (peer_port, relay_port) = (ports::free(), ports::free());
            links.relay(relay_port, place, peer_port);
            let member = members.add(&format!("m{place}"), free_url("http"), url("http", peer_port));
            member.relay = Some(url("http", relay_port));
            member.state = Some("new".into());
        }
        for (place, directory) in elsewhere {
            members[*place].data_dir.clone_from(directory);
        }
        members.found();
        (0..size).for_each(|place| members.spawn(place));
        for place in 0..size {
            members.wait_healthy(place, WAIT_MAX).await;
            links.know(members.wait_status(place).await.id, place);
        }
        Self { members, links }
    }

    /// Starts a member that does not run; does not wait for it.
    pub fn restart(&mut self, place: usize) {
        self.spawn(place);
    }

    /// Whether the process is there.
    ///
    /// # Panics
    /// When it has ended by itself.
    pub fn runs(&mut self, place: usize) -> bool {
        let is_started = self.is_started(place);
        if is_started {
            self.assert_alive(place);
        }
        is_started
    }

    /// Replaces a member that does not run: removed, its directory thrown away, added again under another id and
    /// started.
    ///
    /// # Panics
    /// When the others refuse for too long.
    pub async fn replace(&mut self, place: usize) {
        let asked = (0..self.size()).find(|other| *other != place && self.is_awake(*other)).expect("somebody to ask");
        assert!(!self.is_started(place), "the member still runs");
        let port = self.client_port(asked);
        let url = self.peer_url(place);
        let list = http_post(port, "/v3/cluster/member/list", "{}");
        let list: serde_json::Value = serde_json::from_str(&list).expect("JSON");
        let id = |list: &serde_json::Value| -> String {
            let all = list["members"].as_array().expect("members");
            let member = all.iter().find(|member| member["peerURLs"][0] == url[..]).expect("it is in the list");
            member["ID"].as_str().expect("an id").to_owned()
        };
        change(port, "/v3/cluster/member/remove", &format!("{{\"ID\":\"{}\"}}", id(&list))).await;
        self.wipe(place);
        let added = change(port, "/v3/cluster/member/add", &format!("{{\"peerURLs\":[\"{url}\"]}}")).await;
        self.links.know(id(&added).parse().expect("a number"), place);
        self.members[place].state = Some("existing".into());
        self.restart(place);
    }

    /// Adds a replica, starts it and waits until it is healthy; its place. Its flags name only the first member.
    ///
    /// # Panics
    /// When the others refuse for too long.
    pub async fn add_replica(&mut self, flags: &[&str]) -> usize {
        let (place, peer_port, relay_port) = (self.size(), ports::free(), ports::free());
        self.links.relay(relay_port, place, peer_port);
        let member = self.members.add(&format!("m{place}"), free_url("http"), url("http", peer_port));
        (member.relay, member.state) = (Some(url("http", relay_port)), Some("existing".into()));
        member.flags = flags.iter().map(ToString::to_string).collect();
        self.members[place].initial_cluster = Some(self.initial_cluster(&[0, place]));
        let request = format!("{{\"peer_urls\":[\"{}\"]}}", self.peer_url(place));
        change(self.client_port(0), "/v3/replica/add", &request).await;
        self.spawn(place);
        self.wait_healthy(place, WAIT_MAX).await;
        self.links.know(self.wait_status(place).await.id, place);
        place
    }

    /// Cuts a member off from all others, in both directions.
    pub fn isolate(&self, place: usize, how: crate::links::Cut) {
        for other in (0..self.size()).filter(|other| *other != place) {
            self.links.cut(place, other, how);
            self.links.cut(other, place, how);
        }
    }

    /// Hash of the keyspace at `revision`, and the revision it was compacted at.
    pub fn hash_kv(&self, place: usize, revision: i64) -> String {
        let body = format!("{{\"revision\":{revision}}}");
        let answer = http_post(self.client_port(place), "/v3/maintenance/hashkv", &body);
        let answer: serde_json::Value = serde_json::from_str(&answer).expect("JSON");
        format!("{} compacted {}", answer["hash"], answer["compact_revision"])
    }
}

impl Deref for Cluster {
    type Target = Members;

    fn deref(&self) -> &Members {
        &self.members
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Members {
        &mut self.members
    }
}

/// Asks for a change of members, again while it may be refused for a moment. The answer has the members that there are
/// then.
async fn change(port: u16, path: &str, body: &str) -> serde_json::Value {
    let started = Instant::now();
    let mut may_be_made = false;
    loop {
        let mut answer = http_post(port, path, body);
        let is_made = MADE_BEFORE.iter().any(|text| answer.contains(text));
        if is_made && may_be_made {
            answer = http_post(port, "/v3/cluster/member/list", r#"{"linearizable":true}"#);
        }
        // The leader may be lost before it answers.
        may_be_made |= !is_made;
        let value: serde_json::Value = serde_json::from_str(&answer).unwrap_or_default();
        if value.get("members").is_some() {
            return value;
        }
        assert!(started.elapsed() < WAIT_MAX, "{path} {body}: {answer}");
        tokio::time::sleep(10 * POLL).await;
    }
}

fn http_post(port: u16, path: &str, body: &str) -> String {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(1)).expect("a running member");
    stream.set_read_timeout(Some(Duration::from_secs(60))).expect("a time-out");
    let length = body.len();
    let head =
        format!("POST {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n");
    stream.write_all((head + body).as_bytes()).expect("send");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("receive");
    let (_, body) = answer.split_once("\r\n\r\n").expect("an answer");
    body.to_owned()
}
