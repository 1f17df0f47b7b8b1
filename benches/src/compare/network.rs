//! A network between the members whose packets can be delayed or dropped.
//!
//! Each member gets a network namespace, and so does the thread that acts as the client. The only link of each namespace
//! is a TUN device, and a thread of this process passes the IP packets between those. The faults thus happen below TCP,
//! as real ones do. The network of the machine is not touched, and the namespaces end with their last process.

use std::{
    fs::File,
    io::{self, Read, Write},
    marker::PhantomData,
    net::Ipv4Addr,
    os::{
        fd::{AsFd, AsRawFd},
        unix::{fs::OpenOptionsExt, process::CommandExt},
    },
    process::Command,
    sync::Arc,
    thread,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use rustix::{
    process::geteuid,
    thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe},
};
use tokio::{
    io::{Interest, unix::AsyncFd},
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep_until},
};

use crate::interrupt;

/// The client is host 0, and member `n` is host `n + 1`.
const CLIENT: usize = 0;
/// The default of a TUN device.
const MTU_BYTES: usize = 1500;
/// More than 10,000 requests a second cause in a quarter of a second. Further packets are dropped, as in a router.
const DELAYED_PACKETS_MAX: usize = 1 << 16;

/// Takes the address. The kernel calls the first TUN device of a namespace `tun0`.
const LINK_SCRIPT: &str = r#"
PATH=$PATH:/usr/sbin:/sbin
ip link set lo up && ip address add "$1/24" dev tun0 && ip link set tun0 up
"#;

/// What happens to the packets between one member and its peers, in both directions. Clients are not affected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkFault {
    /// Half of the round trip is added in each direction.
    Slow {
        round_trip: Duration,
    },
    /// Larger packets are dropped without an ICMP message.
    SmallMtu {
        bytes: usize,
    },
    Cut,
}

/// The member that has a fault, if any.
type Faulty = Option<(usize, LinkFault)>;

/// While this exists, the thread that has created it is in the client's namespace, and so are the threads that it starts.
pub struct Network {
    /// One for each host.
    namespaces: Vec<File>,
    /// The thread that passes the packets ends with this.
    faulty: watch::Sender<Faulty>,
    _origin: Origin,
}

/// The namespace to which this thread returns.
struct Origin {
    namespace: File,
    _not_send: PhantomData<*const ()>,
}

struct Delayed {
    until: Instant,
    target: usize,
    packet: Vec<u8>,
}

impl Network {
    pub fn create(members: usize) -> Result<Self> {
        ensure!(geteuid().is_root(), "creating a network namespace needs root");
        let origin = Origin { namespace: current_namespace()?, _not_send: PhantomData };
        let hosts = (0..=members).map(enter_new_host).collect::<Result<Vec<_>>>()?;
        let (namespaces, devices): (Vec<_>, Vec<_>) = hosts.into_iter().unzip();
        enter(&namespaces[CLIENT])?;
        let (faulty, faults) = watch::channel(None);
        thread::Builder::new().name("switch".to_owned()).spawn(|| interrupt::block_on(switch(devices, faults)))?;
        Ok(Self { namespaces, faulty, _origin: origin })
    }

    pub fn address(member: usize) -> Ipv4Addr {
        address_of(member + 1)
    }

    /// Makes `command` run in the namespace of `member`.
    pub fn attach(&self, member: usize, command: &mut Command) -> Result<()> {
        let namespace = self.namespaces[member + 1].try_clone()?;
        // etcd would send its peer traffic to the proxy of the environment, which only loopback addresses bypass.
        command.env("NO_PROXY", "*");
        // SAFETY: between fork and exec, the closure makes one system call, and neither allocates nor locks.
        unsafe { command.pre_exec(move || enter(&namespace)) };
        Ok(())
    }

    /// Gives the link of `member` a fault while `work` runs.
    pub fn with_fault(&self, member: usize, fault: LinkFault, work: impl FnOnce() -> Result<()>) -> Result<()> {
        let set = |faulty| self.faulty.send(faulty).map_err(|_| anyhow!("the network has stopped passing packets"));
        set(Some((member, fault)))?;
        let outcome = work();
        outcome.and(set(None))
    }
}

impl Drop for Origin {
    fn drop(&mut self) {
        if let Err(error) = enter(&self.namespace) {
            super::say(&format!("warning: cannot leave a network namespace: {error}"));
        }
    }
}

fn address_of(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, host as u8 + 1)
}

fn current_namespace() -> io::Result<File> {
    File::open("/proc/thread-self/ns/net")
}

fn enter(namespace: &File) -> io::Result<()> {
    Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
}

/// Moves this thread to a new namespace, and returns that and its TUN device.
fn enter_new_host(host: usize) -> Result<(File, File)> {
    // SAFETY: only unsharing the table of file descriptors is unsafe.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.context("cannot create a network namespace")?;
    let device = create_device().context("cannot create a device with /dev/net/tun")?;
    let address = address_of(host).to_string();
    let output = Command::new("sh").args(["-c", LINK_SCRIPT, "daymark-link", &address]).output();
    let output = output.context("cannot run sh")?;
    ensure!(output.status.success(), "cannot set up a link: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok((current_namespace()?, device))
}

fn create_device() -> io::Result<File> {
    let device = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    // SAFETY: zero is valid for all fields, which are integers and pointers.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
    // SAFETY: TUNSETIFF reads and writes one `ifreq`.
    let status = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    if status == 0 { Ok(device) } else { Err(io::Error::last_os_error()) }
}

/// Passes packets between the devices, until the sender of `faults` is dropped or a device fails.
async fn switch(devices: Vec<File>, mut faults: watch::Receiver<Faulty>) -> Result<()> {
    // SAFETY: the `File` is the only owner of its descriptor, and lives unchanged as long as the `AsyncFd` around it.
    let register = |device: File| unsafe { AsyncFd::register(device) };
    let devices = devices.into_iter().map(register).collect::<Result<Arc<[_]>, _>>()?;
    let (queue, mut delayed) = mpsc::channel(DELAYED_PACKETS_MAX);
    let mut readers = JoinSet::new();
    for source in 0..devices.len() {
        readers.spawn(forward(devices.clone(), source, faults.clone(), queue.clone()));
    }
    // One queue keeps the packets in order. TCP would take reordering for a loss.
    let deliver_delayed = async {
        while let Some(Delayed { until, target, packet }) = delayed.recv().await {
            sleep_until(until).await;
            deliver(&devices[target], &packet);
        }
    };
    tokio::select! {
        Some(ended) = readers.join_next() => Ok(ended??),
        () = deliver_delayed => Ok(()),
        () = async { while faults.changed().await.is_ok() {} } => Ok(()),
    }
}

/// Handles the packets that the host `source` sends.
async fn forward(
    devices: Arc<[AsyncFd<File>]>,
    source: usize,
    faults: watch::Receiver<Faulty>,
    queue: mpsc::Sender<Delayed>,
) -> io::Result<()> {
    let mut buffer = [0; MTU_BYTES];
    loop {
        let bytes = devices[source].async_io(Interest::READABLE, |mut device| device.read(&mut buffer)).await?;
        let packet = &buffer[..bytes];
        let Some(target) = target_of(packet, devices.len()) else { continue };
        let faulty = *faults.borrow();
        match delay(faulty, [source, target], bytes) {
            Some(Duration::ZERO) => deliver(&devices[target], packet),
            Some(delay) => _ = queue.try_send(Delayed { until: Instant::now() + delay, target, packet: packet.into() }),
            None => {}
        }
    }
}

/// A packet that the device refuses is lost, and TCP sends it again.
fn deliver(device: &AsyncFd<File>, packet: &[u8]) {
    let _ = device.get_ref().write(packet);
}

/// The host to which an IPv4 packet is addressed.
fn target_of(packet: &[u8], hosts: usize) -> Option<usize> {
    let destination = packet.get(16..20).filter(|_| packet[0] >> 4 == 4)?;
    (0..hosts).find(|host| address_of(*host).octets() == destination)
}

/// The delay of a packet between two hosts, or `None` if it is dropped.
fn delay(faulty: Faulty, hosts: [usize; 2], packet_bytes: usize) -> Option<Duration> {
    match faulty.filter(|(member, _)| hosts.contains(&(member + 1)) && !hosts.contains(&CLIENT)) {
        None => Some(Duration::ZERO),
        Some((_, LinkFault::Slow { round_trip })) => Some(round_trip / 2),
        Some((_, LinkFault::SmallMtu { bytes })) => (packet_bytes <= bytes).then_some(Duration::ZERO),
        Some((_, LinkFault::Cut)) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_affects_only_the_packets_between_its_member_and_the_peers() {
        let passes = |hosts| delay(Some((0, LinkFault::Cut)), hosts, 100).is_some();
        assert_eq!([[1, 2], [3, 1]].map(passes), [false; 2]);
        assert_eq!([[2, 3], [CLIENT, 1], [1, CLIENT]].map(passes), [true; 3]);
    }

    #[test]
    fn a_slow_link_delays_packets_and_a_small_mtu_drops_large_ones() {
        let slow = LinkFault::Slow { round_trip: Duration::from_millis(500) };
        assert_eq!(delay(Some((1, slow)), [1, 2], 100), Some(Duration::from_millis(250)));
        let narrow = Some((1, LinkFault::SmallMtu { bytes: 1400 }));
        assert_eq!([1400, 1401].map(|bytes| delay(narrow, [1, 2], bytes)), [Some(Duration::ZERO), None]);
    }

    #[test]
    fn only_ipv4_packets_for_known_hosts_have_a_target() {
        let packet = |version: u8, host| [&[version << 4; 16][..], &address_of(host).octets()].concat();
        assert_eq!(target_of(&packet(4, 3), 4), Some(3));
        for packet in [packet(4, 4), packet(6, 3), Vec::new()] {
            assert_eq!(target_of(&packet, 4), None);
        }
    }
}
