//! Generated lives of tenants in a fleet. Each is moved and split by commands that are killed at a random moment, and then
//! repeated or settled. Its clients use one proxy that follows the directory and one that lags behind it.
//!
//! Each resource has one key that one writer counts up. No call may fail, each read must return what was acknowledged
//! before it began and nothing that was not sent, and a watcher must see each count once, in order.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use daymark_api::daymark::v1::{self, fence::State};
use daymark_tests::caller::{Caller, get};
use daymark_tests::command::Running;
use daymark_tests::{seed, setting};
use futures_util::future::{join_all, join3};
use futures_util::{StreamExt, stream};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use super::{Fleet, Operator, revision_of, watch};

const CELLS: usize = 3;
const RESOURCES: [&str; 3] = ["secrets", "pods", "leases"];
const STEPS: usize = 2;
const LIVES_AT_ONCE: usize = 6;
/// How late the answers of the directory reach the second proxy.
const LAG: Duration = Duration::from_millis(300);
const CALL_PAUSE: Duration = Duration::from_millis(25);

/// What the lives share.
struct World {
    fleet: Fleet,
    proxies: [Caller; 2],
    cells: Vec<Caller>,
    /// How long the last command that was not killed took for its copy, and for the rest. `None` until there was one.
    command_times: Cell<Option<[Duration; 2]>>,
    /// How often a killed command has left each state.
    kills: RefCell<BTreeMap<String, u64>>,
}

/// One key, and how far its writer has got.
#[derive(Default)]
struct Counter {
    sent: Cell<i64>,
    /// The greatest count that was acknowledged or read, and its revision.
    known: Cell<(i64, i64)>,
    is_final: Cell<bool>,
}

/// Passes connections on to `endpoint`, and delays what comes back. Returns its own address.
async fn lagging(endpoint: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let far = TcpStream::connect(&endpoint).await.expect("the directory runs");
            let ((mut asked, mut answers), (mut answered, mut questions)) = (near.into_split(), far.into_split());
            let (delayed, mut due) = tokio::sync::mpsc::unbounded_channel();
            tokio::spawn(async move { tokio::io::copy(&mut asked, &mut questions).await });
            tokio::spawn(async move {
                let mut buffer = vec![0; 1 << 16];
                while let Ok(length @ 1..) = answered.read(&mut buffer).await {
                    let _ = delayed.send((tokio::time::Instant::now() + LAG, buffer[..length].to_vec()));
                }
            });
            tokio::spawn(async move {
                while let Some((at, bytes)) = due.recv().await {
                    tokio::time::sleep_until(at).await;
                    let _ = answers.write_all(&bytes).await;
                }
            });
        }
    });
    address
}

impl Counter {
    async fn write(&self, callers: &[Caller; 2], key: &str, is_over: &Cell<bool>) {
        // The last write is after the last step, through each proxy.
        let mut left = 2;
        while left > 0 {
            left -= i32::from(is_over.get());
            let count = self.sent.get() + 1;
            self.sent.set(count);
            let before = self.known.get().1;
            let revision = callers[count as usize % 2].put(key, &count.to_string()).await;
            assert!(revision > before, "{key}: revision {revision} after {before}");
            self.known.set((count, revision));
            self.is_final.set(left == 0);
            sleep(CALL_PAUSE).await;
        }
    }

    async fn read(&self, callers: &[Caller; 2], key: &str) {
        for caller in callers.iter().cycle().take_while(|_| !self.is_final.get()) {
            let (before, answer) = (self.known.get(), caller.ok(get(key)).await);
            let (count, revision) = answer.kvs.first().map_or((0, 0), |pair| (pair.version, pair.mod_revision));
            assert!((before.0..=self.sent.get()).contains(&count), "{key}: read {count} after {before:?}");
            assert!(answer.kvs.iter().all(|pair| pair.value == count.to_string()), "{key}: {answer:?}");
            assert!(revision_of(answer.header) >= before.1, "{key}: an old revision");
            self.known.set(self.known.get().max((count, revision)));
            sleep(CALL_PAUSE).await;
        }
    }

    /// Resumes as etcd's client does: after the last event, or the last progress notification.
    async fn follow(&self, callers: &[Caller; 2], prefix: &str) {
        let (mut next, mut seen) = (1, 0);
        for caller in callers.iter().cycle() {
            let mut stream = caller.stream(watch(prefix, next)).await.expect("a stream");
            loop {
                if self.is_final.get() && seen == self.sent.get() {
                    return;
                }
                let response = match tokio::time::timeout(4 * CALL_PAUSE, stream.next()).await {
                    Ok(Ok(response)) => response.expect("a watch has no end"),
                    Ok(Err(refusal)) => break assert_eq!(refusal.code, tonic::Code::Unavailable as u16, "{refusal:?}"),
                    Err(_) if self.is_final.get() && seen < self.sent.get() => match stream.next().await {
                        Ok(response) => response.expect("a watch has no end"),
                        Err(refusal) => break assert_eq!(refusal.code, tonic::Code::Unavailable as u16, "{refusal:?}"),
                    },
                    Err(_) => continue,
                };
                assert!(!response.canceled, "{prefix}: {response:?}");
                if response.events.is_empty() && !response.created {
                    next = next.max(revision_of(response.header) + 1);
                }
                for pair in response.events.into_iter().filter_map(|event| event.kv) {
                    seen += 1;
                    assert_eq!(pair.value, seen.to_string(), "{prefix}: {pair:?}");
                    next = pair.mod_revision + 1;
                }
            }
        }
    }
}

impl World {
    /// What the cells have under `name`, as in `arriving frozen`.
    async fn standing(&self, names: [&str; 2]) -> String {
        let mut states = Vec::new();
        for (cell, name) in
            self.cells.iter().flat_map(|cell| names.map(|name| (cell, name))).filter(|(_, it)| !it.is_empty())
        {
            let listed = cell.ok(v1::ListTenantsRequest { name: name.into(), ..Default::default() }).await.tenants;
            states.extend(listed.into_iter().filter_map(|listed| listed.tenant).map(|tenant| {
                let departures = tenant.layout.iter().flat_map(|layout| &layout.departures);
                match tenant.fence.map_or(State::Serving, |fence| fence.state()) {
                    _ if tenant.filling => "filling".to_owned(),
                    _ if departures.into_iter().any(|it| it.name == names[1]) => "split".to_owned(),
                    state => state.as_str_name().to_lowercase(),
                }
            }));
        }
        states.sort();
        states.join(" ")
    }

    /// Runs a command, and mostly kills it: during the copy, or more often during the many short steps after it.
    async fn run_and_kill(&self, line: &str, random: &mut StdRng) {
        let (begun, mut command) = (Instant::now(), Running::start(&mut self.fleet.command(line)));
        let (times, share, phase) =
            (self.command_times.get(), random.random_range(0.0..1.0), random.random_range(0..10));
        if let (Some([copy, _]), 0..3) = (times, phase) {
            return sleep(copy.mul_f64(share)).await;
        }
        while !command.said().contains("compared: all") && !command.has_ended() {
            sleep(Duration::from_millis(2)).await;
        }
        let copied = Instant::now();
        if let (Some([_, rest]), 3..9) = (times, phase) {
            return sleep(rest.mul_f64(share)).await;
        }
        assert!(command.end().await.success(), "{line}");
        self.command_times.set(Some([copied - begun, copied.elapsed()]));
    }

    async fn steps(&self, name: &str, random: &mut StdRng) {
        let mut places = vec![(name.to_owned(), 0)];
        for _ in 0..STEPS {
            let (at, is_split) = (random.random_range(0..places.len()), random.random_bool(0.5));
            let to = (places[at].1 + random.random_range(1..CELLS)) % CELLS;
            let resource = RESOURCES[places.len()];
            let (line, source, part) = match is_split {
                true => {
                    (format!("fleet split {name} {resource} --to c{to} --force"), name, format!("{name}.{resource}"))
                }
                false => (format!("fleet move {} --to c{to}", places[at].0), &*places[at].0, String::new()),
            };
            self.run_and_kill(&line, random).await;
            let state = self.standing([source, &part]).await;
            *self
                .kills
                .borrow_mut()
                .entry(format!("{}: {state}", if is_split { "split" } else { "move" }))
                .or_default() += 1;
            // Neither copy serves, so a proxy has to complete the switch.
            if ["arriving moved", "arriving split"].contains(&&*state) {
                let resource = if is_split { resource } else { RESOURCES[at] };
                self.proxies[1].tenant(name).ok(get(&format!("/registry/{resource}/{name}"))).await;
            }
            // A request of the killed command may still be under way, which both commands have to bear.
            if random.random_bool(0.4) {
                self.fleet.run(&format!("fleet settle {name}")).await;
            }
            self.fleet.run(&line).await;
            if is_split { places.push((part, to)) } else { places[at].1 = to }
        }
    }

    async fn live(&self, seed: u64) {
        let (name, is_over) = (format!("life-{seed}"), Cell::new(false));
        self.fleet.run(&format!("tenant create {name} --fleet --cell c0")).await;
        let callers = self.proxies.each_ref().map(|proxy| proxy.tenant(&name));
        let clients = join_all(RESOURCES.map(async |resource| {
            let (counter, prefix) = (Counter::default(), format!("/registry/{resource}/"));
            let key = format!("{prefix}{name}");
            join3(
                counter.write(&callers, &key, &is_over),
                counter.read(&callers, &key),
                counter.follow(&callers, &prefix),
            )
            .await;
        }));
        let steps = async {
            self.steps(&name, &mut StdRng::seed_from_u64(seed)).await;
            is_over.set(true);
        };
        tokio::join!(clients, steps);
        self.fleet.run(&format!("tenant delete {name} --fleet")).await;
    }
}

/// `DAYMARK_FLEET_LIVES` (18) sets how many. `DAYMARK_SEED` repeats the steps, but not the moments of the kills.
#[tokio::test]
async fn killed_commands_and_late_proxies_lose_nothing() {
    let (first, lives) = (seed() % 1_000_000_000, setting("DAYMARK_FLEET_LIVES", 18));
    println!("seeds from {first}");
    let fleet = Fleet::start(CELLS).await;
    let (prompt, late) = (fleet.proxy().await, Operator::at(&lagging(fleet.directory.endpoint()).await).proxy().await);
    let proxies = [Caller::connect(&prompt.endpoint()).await, Caller::connect(&late.endpoint()).await];
    let cells = join_all(fleet.cells.iter().map(async |cell| Caller::connect(&cell.endpoint()).await)).await;
    let world = World { fleet, proxies, cells, command_times: Cell::new(None), kills: RefCell::default() };
    stream::iter(first..first + lives).for_each_concurrent(LIVES_AT_ONCE, |seed| world.live(seed)).await;
    println!("{lives} lives; the killed commands have left {:#?}", world.kills.borrow());
    // A short run may miss the states that last for milliseconds.
    let all =
        ["filling serving", "arriving serving", "arriving frozen", "arriving moved", "arriving split", "moved serving"];
    let was_left = |state: &&str| world.kills.borrow().keys().any(|left| left.ends_with(state));
    assert!(
        all.into_iter().filter(was_left).count() >= if lives >= 500 { all.len() } else { 1 },
        "too little has happened"
    );
    world.fleet.run("fleet status").await;
    for cell in 0..CELLS {
        assert_eq!(world.fleet.tenants_in(&format!("c{cell}")).await, [""; 0], "nothing is left");
    }
}
