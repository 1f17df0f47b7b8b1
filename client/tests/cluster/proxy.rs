//! A TCP proxy on the loopback interface that cuts connections, loses answers and delays requests. It knows no gRPC.

use std::{
    fs,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinHandle,
};

/// What a proxy does to its connections.
#[derive(Clone, Debug, Default)]
struct Faults {
    is_cut: bool,
    /// A process whose connections are cut.
    banned: Option<u32>,
    /// Catches the next request that contains the text.
    trap: Option<(&'static str, Trap)>,
    /// Whether delayed requests go on.
    is_released: bool,
}

/// What happens to a caught request. In both cases the client sees a broken connection.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Trap {
    /// The server gets the request and answers it.
    LoseAnswer,
    /// The server gets the request only after [`Proxy::release`].
    Delay,
}

pub struct Proxy {
    pub address: String,
    faults: watch::Sender<Faults>,
    caught: Arc<AtomicUsize>,
    task: JoinHandle<()>,
}

impl Proxy {
    pub async fn to(target: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound").to_string();
        let (faults, caught) = (watch::Sender::new(Faults::default()), Arc::new(AtomicUsize::new(0)));
        let shared = (faults.clone(), caught.clone());
        let task = tokio::spawn(async move {
            while let Ok((client, from)) = listener.accept().await {
                let (target, (faults, caught)) = (target.clone(), shared.clone());
                tokio::spawn(async move {
                    let (mut changes, to) = (faults.subscribe(), client.local_addr().expect("connected"));
                    let is_cut = |now: &Faults| now.is_cut || now.banned.is_some_and(|pid| owns(pid, from, to));
                    tokio::select! {
                        biased;
                        () = async { drop(changes.wait_for(is_cut).await) } => {}
                        _ = forward(client, target, &faults, &caught) => {}
                    }
                });
            }
        });
        Self { address, faults, caught, task }
    }

    /// Closes all connections, also new ones, or stops doing so.
    pub fn cut(&self, is_cut: bool) {
        self.faults.send_modify(|faults| faults.is_cut = is_cut);
    }

    /// Closes the connections of one process, also new ones.
    pub fn ban(&self, pid: u32) {
        self.faults.send_modify(|faults| faults.banned = Some(pid));
    }

    pub fn catch(&self, text: &'static str, trap: Trap) {
        self.faults.send_modify(|faults| (faults.trap, faults.is_released) = (Some((text, trap)), false));
    }

    pub fn release(&self) {
        self.faults.send_modify(|faults| faults.is_released = true);
    }

    /// The number of caught requests that the server has got.
    pub fn caught(&self) -> usize {
        self.caught.load(Ordering::Relaxed)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn forward(
    mut client: TcpStream,
    target: String,
    faults: &watch::Sender<Faults>,
    caught: &AtomicUsize,
) -> std::io::Result<()> {
    let mut server = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) = (client.split(), server.split());
    let requests = async {
        let mut buffer = vec![0; 1 << 16];
        loop {
            let count = from_client.read(&mut buffer).await?;
            let bytes = &buffer[..count];
            if bytes.is_empty() {
                return Err::<_, std::io::Error>(std::io::ErrorKind::UnexpectedEof.into());
            }
            let trap = faults.borrow().trap;
            match trap.filter(|(text, _)| bytes.windows(text.len()).any(|part| part == text.as_bytes())) {
                Some((_, trap)) => return Ok((trap, bytes.to_vec())),
                None => to_server.write_all(bytes).await?,
            }
        }
    };
    let (trap, mut request) = tokio::select! {
        caught = requests => caught?,
        copied = tokio::io::copy(&mut from_server, &mut to_client) => return copied.map(drop),
    };
    faults.send_modify(|faults| faults.trap = None);
    // The frame that ends the request may come in a write of its own.
    let _ = tokio::time::timeout(std::time::Duration::from_millis(100), client.read_buf(&mut request)).await;
    let client = (trap == Trap::LoseAnswer).then_some(client);
    if trap == Trap::Delay {
        drop(faults.subscribe().wait_for(|faults| faults.is_released).await);
    }
    server.write_all(&request).await?;
    let mut answer = Vec::new();
    while !has_answer(&answer) && server.read_buf(&mut answer).await? > 0 {}
    caught.fetch_add(1, Ordering::Relaxed);
    drop(client);
    Ok(())
}

/// Whether bytes that begin at an HTTP/2 frame have a DATA or a HEADERS frame, with which an answer begins.
fn has_answer(mut bytes: &[u8]) -> bool {
    while let [high, middle, low, kind, ..] = *bytes {
        if kind <= 1 {
            return true;
        }
        bytes = bytes.get(9 + u32::from_be_bytes([0, high, middle, low]) as usize..).unwrap_or_default();
    }
    false
}

/// Whether a process has the socket that is connected from one address to another.
fn owns(pid: u32, from: SocketAddr, to: SocketAddr) -> bool {
    let ports = [from, to].map(|address| format!(":{:04X}", address.port()));
    let inode = |line: &str| {
        let fields: Vec<_> = line.split_whitespace().collect();
        (fields[1].ends_with(&ports[0]) && fields[2].ends_with(&ports[1])).then(|| format!("socket:[{}]", fields[9]))
    };
    // The table is read in pieces, and may skip a row while it changes.
    let found = (0..5).find_map(|_| fs::read_to_string("/proc/net/tcp").ok()?.lines().skip(1).find_map(inode));
    let (Some(socket), Ok(files)) = (found, fs::read_dir(format!("/proc/{pid}/fd"))) else { return true };
    files.flatten().any(|file| fs::read_link(file.path()).is_ok_and(|link| link.as_os_str() == socket.as_str()))
}
