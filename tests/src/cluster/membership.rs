//! Adding members to a [`Cluster`], replacing them, and the flags with which they find each other.

use std::time::Duration;

use super::{Cluster, Member, free_url, strings, url};
use crate::{
    ports,
    process::http_post,
    wait::{Deadline, WAIT_MAX},
};

/// What is answered to a removal and an addition that have been made already.
const MADE_BEFORE: [&str; 2] = ["member not found", "Peer URLs already exists"];

impl Cluster {
    /// Prepares a member on free ports, and returns its place. It does not run yet and knows of no others.
    pub fn add(&mut self, name: &str) -> usize {
        self.add_on(name, (ports::free(), ports::free()), false)
    }

    pub(super) fn add_on(&mut self, name: &str, (client_port, peer_port): (u16, u16), has_tls: bool) -> usize {
        let place = self.size();
        let scheme = |is_secure| if is_secure { "https" } else { "http" };
        let has_peer_tls = self.flags.iter().any(|flag| flag == "--peer-cert-file" || flag == "--peer-auto-tls");
        let relay = self.links.as_ref().map(|links| {
            let relay_port = ports::free();
            links.relay(relay_port, place, peer_port);
            url("http", relay_port)
        });
        self.members.push(Member {
            name: name.to_owned(),
            client: url(scheme(has_tls), client_port),
            peer: url(scheme(has_tls || has_peer_tls), peer_port),
            relay,
            data_dir: self.home.path().join(name),
            initial_cluster: None,
            state: "new".into(),
            flags: Vec::new(),
            process: None,
            is_paused: false,
        });
        place
    }

    /// Prepares a member that will join `others`, and returns its place. The test adds it to the cluster and starts it.
    pub fn prepare_joiner(&mut self, others: &[usize]) -> usize {
        let place = self.add(&format!("m{}", self.size()));
        self.found_anew(place, &self.initial_cluster(&[others, &[place]].concat()), "existing");
        place
    }

    /// Makes all members founders: each gets an `--initial-cluster` that names them all.
    pub fn found(&mut self) {
        let founders = self.initial_cluster(&Vec::from_iter(0..self.size()));
        self.members.iter_mut().for_each(|member| member.initial_cluster = Some(founders.clone()));
    }

    /// The value of `--initial-cluster` for these members.
    pub fn initial_cluster(&self, places: &[usize]) -> String {
        let part = |place: &usize| format!("{}={}", self[*place].name, self.peer_url(*place));
        places.iter().map(part).collect::<Vec<_>>().join(",")
    }

    /// Leaves the founding flags of a member out from its next start on, as they count for the first one only.
    pub fn forget_founding(&mut self, place: usize) {
        self[place].initial_cluster = None;
    }

    /// Gives a member that does not run other founding flags: `--initial-cluster` and its state.
    pub fn found_anew(&mut self, place: usize, initial_cluster: &str, state: &str) {
        self[place].initial_cluster = Some(initial_cluster.to_owned()).filter(|members| !members.is_empty());
        self[place].state = state.into();
    }

    /// It listens for peers with TLS from the next start on: the new peer URL.
    pub fn secure_peer(&mut self, place: usize) -> String {
        self[place].peer = self[place].peer.replace("http://", "https://");
        self.peer_url(place)
    }

    /// Another address for peers, from the next start on: the new peer URL.
    pub fn move_peer(&mut self, place: usize) -> String {
        let (scheme, _) = self[place].peer.split_once("://").expect("a URL");
        self[place].peer = free_url(scheme);
        self.peer_url(place)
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
        if let Some(links) = &self.links {
            links.know(id(&added).parse().expect("a number"), place);
        }
        self.members[place].state = "existing".into();
        self.spawn(place);
    }

    /// Adds a replica, starts it and waits until it is healthy; its place. Its flags name only the first member.
    ///
    /// # Panics
    /// When the others refuse for too long.
    pub async fn add_replica(&mut self, flags: &[&str]) -> usize {
        let place = self.prepare_joiner(&[0]);
        self[place].flags = strings(flags);
        let request = format!("{{\"peer_urls\":[\"{}\"]}}", self.peer_url(place));
        change(self.client_port(0), "/v3/replica/add", &request).await;
        self.spawn(place);
        self.wait_healthy_async(place, WAIT_MAX).await;
        self.register_with_links(place);
        place
    }
}

/// Asks for a change of members, again while it may be refused for a moment. The answer has the members that there are
/// then.
async fn change(port: u16, path: &str, body: &str) -> serde_json::Value {
    let deadline = Deadline::after(WAIT_MAX).every(Duration::from_millis(200));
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
        deadline.tick_async(|| format!("{path} {body}: {answer}")).await;
    }
}
