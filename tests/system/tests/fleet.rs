//! Fleets, with real cells, proxies and commands. This file has what the tests share.

mod failures;
mod identity;
mod interrupted;
mod lives;
mod operation;
mod recovery;
mod splits;

use std::ops::Deref;
use std::process::Command;

use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::watch_request::RequestUnion;
use daymark_tests::caller::Refusal;
use daymark_tests::command::{Running, daymark};
use daymark_tests::ports;
use daymark_tests::process::{Program, Server};
use daymark_tests::proxy::Proxy;
use serde_json::Value;

use crate::restore::running::run;

/// The flags of a cell without TLS.
const CELL_FLAGS: [&str; 2] = ["--daymark-proxy-names=*", "--bcrypt-cost=4"];

/// Runs commands at the directory of a fleet.
#[derive(Clone)]
struct Operator {
    /// The flags that lead there.
    connection: Vec<String>,
}

/// A directory and cells `c0`, `c1` and so on, of one member each and without authentication.
struct Fleet {
    directory: Server,
    cells: Vec<Server>,
    operator: Operator,
}

impl Operator {
    fn at(endpoint: &str) -> Self {
        Self { connection: vec![format!("--endpoints={endpoint}")] }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = daymark(&Vec::from_iter(line.split(' ')));
        command.args(&self.connection);
        command
    }

    async fn run(&self, line: &str) -> String {
        run(&mut self.command(line)).await.unwrap_or_else(|said| panic!("{line}: {said}"))
    }

    /// Checks that the command fails with these words.
    async fn refuses(&self, line: &str, words: &str) {
        let said = run(&mut self.command(line)).await.expect_err(line);
        assert!(said.contains(words), "{line}: {said}");
    }

    /// The last line of the command's output, whether it succeeds or not.
    async fn json(&self, line: &str) -> Value {
        let said = run(&mut self.command(&format!("{line} -w json"))).await.unwrap_or_else(|said| said);
        serde_json::from_str(said.lines().last().unwrap_or_default()).unwrap_or_else(|_| panic!("{line}: {said}"))
    }

    /// The names of the tenants that `cell` has, in any state.
    async fn tenants_in(&self, cell: &str) -> Vec<String> {
        let list = self.json(&format!("tenant list --cell {cell}")).await;
        let tenants = list["tenants"].as_array().expect("tenants");
        tenants.iter().map(|tenant| tenant["name"].as_str().expect("a name").to_owned()).collect()
    }

    async fn add_cell(&self, name: &str, endpoints: &str) {
        self.run(&format!("fleet add-cell {name} --at {endpoints} --allow-unprotected")).await;
    }

    /// Starts a proxy without TLS.
    async fn proxy(&self) -> Proxy {
        self.proxy_with("http", &[]).await
    }

    async fn proxy_with(&self, scheme: &str, flags: &[String]) -> Proxy {
        let port = ports::free();
        let mut command = self.command(&format!("proxy --listen-client-urls={scheme}://127.0.0.1:{port}"));
        let mut process = Running::start(command.args(flags));
        process.says("ready to serve client requests", 1).await;
        Proxy { process, port }
    }
}

impl Fleet {
    async fn start(cells: usize) -> Self {
        let directory = Server::start(&Program::daymark(), &[]);
        let cells: Vec<_> = (0..cells).map(|_| Server::start(&Program::daymark(), &CELL_FLAGS)).collect();
        let operator = Operator::at(&directory.endpoint());
        for (number, cell) in cells.iter().enumerate() {
            operator.add_cell(&format!("c{number}"), &cell.endpoint()).await;
        }
        Self { directory, cells, operator }
    }
}

impl Deref for Fleet {
    type Target = Operator;

    fn deref(&self) -> &Operator {
        &self.operator
    }
}

/// The key and the range end for the keys below `prefix`, which ends in a slash.
fn below(prefix: &str) -> (bytes::Bytes, bytes::Bytes) {
    daymark_client::KeyRange::prefix(prefix.to_owned()).into_wire()
}

fn list(prefix: &str) -> pb::RangeRequest {
    let (key, range_end) = below(prefix);
    pb::RangeRequest { key, range_end, ..Default::default() }
}

/// A watcher as Kubernetes has them.
fn watch(prefix: &str, start_revision: i64) -> pb::WatchRequest {
    let (key, range_end) = below(prefix);
    let create = pb::WatchCreateRequest { key, range_end, start_revision, progress_notify: true, ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

fn revision_of(header: Option<pb::ResponseHeader>) -> i64 {
    header.expect("a header").revision
}

#[track_caller]
fn assert_says(refusal: &Refusal, words: &str) {
    assert!(refusal.message.contains(words), "{refusal:?}");
}
