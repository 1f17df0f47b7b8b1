//! Measures lower bounds for the CPU time of an update in `daymark bench updates`, and for the time until watchers have
//! its event. It needs no server. It imitates a cluster inside this process, which does only the unavoidable work: it
//! syncs a log file, and sends messages of realistic sizes over loopback TCP, without gRPC, Raft or keys. No server
//! that syncs each update and sends each event at once can be much cheaper or faster.
//!
//! Each member is one thread. It reads all messages that have arrived, writes and syncs their entries once, and then
//! writes to each of its connections once:
//!
//! ```text
//! client -- Update --> member -- Update --> leader -- Entry --> followers -- Synced --> leader -- Commit --> followers
//!                                                      every member: a reply to its client, an event to its watchers
//! ```

use std::{
    collections::VecDeque,
    fs::{self, File},
    io::{self, Write},
    net::{Ipv4Addr, TcpListener, TcpStream},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Parser;
use daymark_benches::pacing::Schedule;
use rustix::time::{ClockId, clock_gettime};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, BufReader},
    net::tcp::{OwnedReadHalf, OwnedWriteHalf},
    runtime,
    sync::mpsc,
    task::JoinSet,
};

/// The size of an object, of a reply, and the number of watchers, as in `bench updates`.
const VALUE_BYTES: usize = 1024;
const REPLY_BYTES: usize = 64;
const WATCHERS: usize = 10;
/// An event has the new and the previous value.
const EVENT_BYTES: usize = 2 * VALUE_BYTES;
/// The log is a file of zeros of this size. It is overwritten in a circle.
const LOG_BYTES: u64 = 16 << 20;
const PAGE_BYTES: usize = 4096;

/// Measure what the syncs, packets and events of `daymark bench updates` cost this machine without a server.
#[derive(Parser)]
#[command(name = "floor")]
struct FloorArgs {
    /// Number of connections of clients.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    conns: u32,
    /// Updates per second.
    #[arg(long, default_value_t = 1000.0)]
    rate: f64,
    /// Number of updates.
    #[arg(long, default_value_t = 10_000)]
    total: u64,
    /// Also write the report as JSON into this file.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Members of the cluster.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=9))]
    members: u8,
    /// Where the logs are written, on the disk that is measured. By default the directory for temporary files.
    #[arg(long)]
    dir: Option<PathBuf>,
}

/// A message to a member. An update and an entry have the number of the client and are followed by a value.
#[derive(Clone, Copy)]
enum Message {
    Update(u64),
    Entry(u64),
    /// The follower has synced this many entries.
    Synced(u64),
    /// This many entries are committed.
    Commit(u64),
}

impl Message {
    fn put(self, out: &mut Vec<u8>) {
        let (tag, number, value_bytes) = match self {
            Self::Update(client) => (0, client, VALUE_BYTES),
            Self::Entry(client) => (1, client, VALUE_BYTES),
            Self::Synced(count) => (2, count, 0),
            Self::Commit(count) => (3, count, 0),
        };
        out.push(tag);
        out.extend_from_slice(&number.to_be_bytes());
        out.resize(out.len() + value_bytes, 1);
    }

    async fn read(from: &mut BufReader<OwnedReadHalf>) -> io::Result<Self> {
        let (tag, number) = (from.read_u8().await?, from.read_u64().await?);
        if tag < 2 {
            from.read_exact(&mut [0; VALUE_BYTES]).await?;
        }
        Ok([Self::Update, Self::Entry, Self::Synced, Self::Commit][usize::from(tag)](number))
    }
}

/// The sockets of one member. Client `n` is connected to member `n % members`. Member 0 leads.
#[derive(Default)]
struct Sockets {
    clients: Vec<TcpStream>,
    watchers: Vec<TcpStream>,
    /// The followers of the leader, or the leader of a follower.
    peers: Vec<TcpStream>,
}

/// The sending half of a connection, and what waits to be written to it.
struct Output {
    socket: OwnedWriteHalf,
    bytes: Vec<u8>,
}

struct Member {
    number: u64,
    members: u64,
    log: File,
    clients: Vec<Output>,
    watchers: Vec<Output>,
    peers: Vec<Output>,
    /// The clients of the entries that are not committed yet.
    uncommitted: VecDeque<u64>,
    /// Numbers of entries: `applied <= appended`.
    appended: u64,
    applied: u64,
}

impl Member {
    /// Serves `total` updates, and returns the CPU time of this thread.
    async fn run(number: u64, members: u64, sockets: Sockets, log: File, total: u64) -> Result<Duration> {
        let (sender, mut inbox) = mpsc::unbounded_channel();
        let open = |sockets: Vec<TcpStream>| {
            let output = |(place, socket)| {
                let (reader, socket) = tokio::net::TcpStream::from_std(socket)?.into_split();
                let (mut reader, sender) = (BufReader::with_capacity(64 << 10, reader), sender.clone());
                tokio::spawn(async move {
                    while let Ok(message) = Message::read(&mut reader).await
                        && sender.send((place, message)).is_ok()
                    {}
                });
                Ok(Output { socket, bytes: Vec::new() })
            };
            sockets.into_iter().enumerate().map(output).collect::<io::Result<Vec<_>>>()
        };
        let (clients, watchers, peers) = (open(sockets.clients)?, open(sockets.watchers)?, open(sockets.peers)?);
        drop(sender);
        let uncommitted = VecDeque::new();
        let mut member = Self { number, members, log, clients, watchers, peers, uncommitted, appended: 0, applied: 0 };
        let (begun, mut messages, mut synced) = (thread_time(), Vec::new(), vec![0; member.peers.len()]);
        while member.applied < total {
            ensure!(inbox.recv_many(&mut messages, usize::MAX).await > 0, "the connections of a member have ended");
            member.turn(messages.drain(..), &mut synced).await?;
        }
        Ok(thread_time() - begun)
    }

    /// Handles the messages that have arrived, each with the place of its connection. `synced` has the last report of
    /// each follower.
    async fn turn(&mut self, messages: impl Iterator<Item = (usize, Message)>, synced: &mut [u64]) -> io::Result<()> {
        let (leads, before, mut committed) = (self.number == 0, self.appended, self.applied);
        for (place, message) in messages {
            match message {
                Message::Update(_) if !leads => self.send_to_peers(message),
                Message::Update(client) | Message::Entry(client) => {
                    self.uncommitted.push_back(client);
                    self.appended += 1;
                    if leads {
                        self.send_to_peers(Message::Entry(client));
                    }
                }
                Message::Synced(count) => synced[place] = count,
                Message::Commit(count) => committed = count,
            }
        }
        if self.appended > before {
            flush(&mut self.peers).await?;
            let bytes = vec![1; (self.appended - before) as usize * VALUE_BYTES];
            self.log.write_all_at(&bytes, before * VALUE_BYTES as u64 % LOG_BYTES)?;
            self.log.sync_data()?;
            if !leads {
                self.send_to_peers(Message::Synced(self.appended));
            }
        }
        if leads {
            let mut counts = [&*synced, &[self.appended]].concat();
            counts.sort_unstable();
            committed = counts[(counts.len() - 1) / 2];
            if committed > self.applied {
                self.send_to_peers(Message::Commit(committed));
            }
        }
        self.apply(committed);
        for outputs in [&mut self.peers, &mut self.clients, &mut self.watchers] {
            flush(outputs).await?;
        }
        Ok(())
    }

    fn send_to_peers(&mut self, message: Message) {
        self.peers.iter_mut().for_each(|peer| message.put(&mut peer.bytes));
    }

    /// Queues the replies and the events of newly committed entries.
    fn apply(&mut self, committed: u64) {
        for client in self.uncommitted.drain(..(committed - self.applied) as usize) {
            if client % self.members == self.number {
                self.clients[(client / self.members) as usize].bytes.extend_from_slice(&[1; REPLY_BYTES]);
            }
            self.watchers.iter_mut().for_each(|watcher| watcher.bytes.extend_from_slice(&[1; EVENT_BYTES]));
        }
        self.applied = committed;
    }
}

async fn flush(outputs: &mut [Output]) -> io::Result<()> {
    for Output { socket, bytes } in outputs {
        socket.write_all(bytes).await?;
        bytes.clear();
    }
    Ok(())
}

fn thread_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Both ends of a new connection on the loopback interface.
fn connect(listener: &TcpListener) -> io::Result<[TcpStream; 2]> {
    let ends = [TcpStream::connect(listener.local_addr()?)?, listener.accept()?.0];
    for end in &ends {
        end.set_nodelay(true)?;
        end.set_nonblocking(true)?;
    }
    Ok(ends)
}

/// A file without a name, filled with zeros page by page like a segment of Daymark's log.
fn log_file(dir: &Path) -> io::Result<File> {
    let path = dir.join(format!("daymark-floor-{}", std::process::id()));
    let mut file = File::create_new(&path)?;
    fs::remove_file(&path)?;
    (0..LOG_BYTES).step_by(PAGE_BYTES).try_for_each(|_| file.write_all(&[0; PAGE_BYTES]))?;
    file.sync_all()?;
    Ok(file)
}

/// Reads the replies of `clients` and `total` events of each of the `watchers`. Returns when each watcher got its events.
async fn receive(clients: Vec<TcpStream>, watchers: Vec<TcpStream>, total: u64) -> Result<Vec<Vec<Instant>>> {
    let (mut replies, mut events) = (JoinSet::new(), JoinSet::new());
    for socket in clients {
        let mut socket = tokio::net::TcpStream::from_std(socket)?;
        replies.spawn(async move { tokio::io::copy(&mut socket, &mut tokio::io::sink()).await });
    }
    for socket in watchers {
        let mut socket = BufReader::new(tokio::net::TcpStream::from_std(socket)?);
        events.spawn(async move {
            let (mut event, mut arrivals) = ([0; EVENT_BYTES], Vec::new());
            for _ in 0..total {
                socket.read_exact(&mut event).await?;
                arrivals.push(Instant::now());
            }
            Ok(arrivals)
        });
    }
    events.join_all().await.into_iter().collect()
}

/// The median time from an update to its event, over all watchers.
fn median_latency(sent: &[Instant], arrivals: &[Vec<Instant>]) -> Duration {
    let pairs = arrivals.iter().flat_map(|of_watcher| of_watcher.iter().zip(sent));
    let mut latencies: Vec<Duration> = pairs.map(|(arrived, sent)| arrived.saturating_duration_since(*sent)).collect();
    latencies.sort_unstable();
    latencies[latencies.len() / 2]
}

/// Sends the updates when they are due, from each client in turn. Returns when each one was sent.
fn send(clients: &[TcpStream], rate: f64, total: u64) -> Result<Vec<Instant>> {
    let mut sent = Vec::new();
    let (schedule, start, mut bytes) = (Schedule::new(rate), Instant::now(), Vec::new());
    for op in 0..total {
        thread::sleep(schedule.due(op).saturating_sub(start.elapsed()));
        let client = op % clients.len() as u64;
        bytes.clear();
        Message::Update(client).put(&mut bytes);
        let mut unsent = &bytes[..];
        sent.push(Instant::now());
        while !unsent.is_empty() {
            match (&clients[client as usize]).write(unsent) {
                Ok(written) => unsent = &unsent[written..],
                // The member is behind. The socket does not block, because another thread reads it.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => thread::sleep(Duration::from_millis(1)),
                Err(error) => return Err(error).context("a member has ended"),
            }
        }
    }
    Ok(sent)
}

/// Runs `work` on a new thread with a runtime of its own.
fn spawn<T: Send + 'static>(work: impl Future<Output = Result<T>> + Send + 'static) -> thread::JoinHandle<Result<T>> {
    thread::spawn(move || runtime::Builder::new_current_thread().enable_io().build()?.block_on(work))
}

/// Runs the imitated cluster for `--total` updates, and prints the CPU time of its members for each update and the
/// median time from an update to its event.
fn main() -> Result<()> {
    let args = FloorArgs::parse();
    let FloorArgs { rate, total, .. } = args;
    let members = usize::from(args.members);
    ensure!(rate > 0.0, "--rate must be above 0");
    ensure!(total > 0, "--total must not be 0");
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let mut sockets: Vec<Sockets> = (0..members).map(|_| Sockets::default()).collect();
    let (mut clients, mut replies, mut watchers) = (Vec::new(), Vec::new(), Vec::new());
    for client in 0..args.conns as usize {
        let [near, far] = connect(&listener)?;
        sockets[client % members].clients.push(far);
        replies.push(near.try_clone()?);
        clients.push(near);
    }
    for watcher in 0..WATCHERS {
        let [near, far] = connect(&listener)?;
        sockets[watcher % members].watchers.push(far);
        watchers.push(near);
    }
    // A member that has applied everything ends. Its connections stay open, because the others may still write.
    let mut kept_open = Vec::new();
    for follower in 1..members {
        let [near, far] = connect(&listener)?;
        kept_open.extend([near.try_clone()?, far.try_clone()?]);
        sockets[0].peers.push(near);
        sockets[follower].peers.push(far);
    }
    let dir = args.dir.clone().unwrap_or_else(std::env::temp_dir);
    let mut running = Vec::new();
    for (number, sockets) in (0..).zip(sockets) {
        let log = log_file(&dir).with_context(|| format!("cannot write a file in {}", dir.display()))?;
        running.push(spawn(Member::run(number, members as u64, sockets, log, total)));
    }
    let receiver = spawn(receive(replies, watchers, total));
    let sent = send(&clients, rate, total)?;
    let ended = running.into_iter().map(|member| member.join().map_err(|_| anyhow!("a member panicked"))?);
    let cpu_micros_per_op = ended.sum::<Result<Duration>>()?.as_secs_f64() * 1e6 / total as f64;
    let arrivals = receiver.join().map_err(|_| anyhow!("the receiver panicked"))??;
    let event_p50_micros = median_latency(&sent, &arrivals).as_secs_f64() * 1e6;
    println!("{total} updates at {rate}/s, {members} members: {cpu_micros_per_op:.1} us of CPU time for each update");
    println!("from update to event: p50 {event_p50_micros:.0} us");
    if let Some(path) = &args.json {
        let report = serde_json::json!({ "command": "floor", "cpu_micros_per_op": cpu_micros_per_op, "event_p50_micros": event_p50_micros });
        fs::write(path, report.to_string()).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}
