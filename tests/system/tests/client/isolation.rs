//! Cuts a member off from its peers. The relays of [`Cluster::links`] cannot do that for etcd, because its forwarded
//! lease calls do not name their sender. These links ask the kernel which process owns a connection.

use std::{
    fs,
    io::{Read, Write},
    net::SocketAddr,
};

use daymark_tests::{
    cluster::{Builder, Cluster},
    wait::WAIT_MAX,
};
use rustix::net::{self, AddressFamily, SocketType, netlink};

use crate::link::Link;

/// A [`Link`] in front of each member's peer port.
pub struct PeerLinks(Vec<Link>);

impl PeerLinks {
    /// Starts a cluster whose members reach each other through links.
    pub fn start(builder: Builder) -> (Cluster, Self) {
        let mut cluster = builder.build();
        let mut links = Vec::new();
        for place in 0..cluster.size() {
            let link = Link::to(cluster[place].peer.trim_start_matches("http://")).expect("a link");
            cluster[place].relay = Some(format!("http://{}", link.endpoint()));
            links.push(link);
        }
        cluster.found();
        cluster.start_all();
        (cluster, Self(links))
    }

    /// Cuts a member off from its peers, in both directions. Its clients still reach it.
    pub fn isolate(&self, cluster: &Cluster, member: usize) {
        self.0[member].cut();
        let pid = cluster.pid(member);
        for link in &self.0 {
            let to = link.endpoint().parse().expect("an address");
            link.cut_if(move |from| owns(pid, from, to));
        }
    }

    /// Ends the isolation of a member, and waits until it serves again.
    pub async fn rejoin(&self, cluster: &mut Cluster, member: usize) {
        self.0.iter().for_each(Link::restore);
        cluster.wait_healthy_async(member, WAIT_MAX).await;
    }
}

/// Whether a process has the socket that is connected from one address to another.
fn owns(pid: u32, from: SocketAddr, to: SocketAddr) -> bool {
    let (Some(inode), Ok(files)) = (inode_of(from, to), fs::read_dir(format!("/proc/{pid}/fd"))) else { return true };
    let socket = format!("socket:[{inode}]");
    files.flatten().any(|file| fs::read_link(file.path()).is_ok_and(|link| link.as_os_str() == socket.as_str()))
}

/// Asks the kernel for the inode of one TCP socket, see sock_diag(7). `None` if the socket is gone.
///
/// A link forwards nothing meanwhile. Reading `/proc/net/tcp` instead would take so long after tests with many
/// connections that the redials of the isolated member cut off the others, too.
fn inode_of(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    let address = |of: SocketAddr| match of {
        SocketAddr::V4(of) => [of.ip().octets(), [0; 4], [0; 4], [0; 4]].concat(),
        SocketAddr::V6(_) => unreachable!("links use IPv4"),
    };
    // nlmsghdr: length, type, NLM_F_REQUEST, sequence and sender.
    let header = [&72_u32.to_ne_bytes()[..], &SOCK_DIAG_BY_FAMILY.to_ne_bytes(), &1_u16.to_ne_bytes(), &[0; 8]];
    // inet_diag_req_v2: AF_INET, IPPROTO_TCP, all states, the ports and addresses, any interface, no cookie.
    let ports = [from.port().to_be_bytes(), to.port().to_be_bytes()].concat();
    let body = [&[2, 6, 0, 0][..], &[0xff; 4], &ports, &address(from), &address(to), &[0; 4], &[0xff; 8]];
    let kernel = net::socket(AddressFamily::NETLINK, SocketType::DGRAM, Some(netlink::SOCK_DIAG)).expect("sock_diag");
    let (mut kernel, mut answer) = (fs::File::from(kernel), [0; 512]);
    kernel.write_all(&[header.concat(), body.concat()].concat()).expect("the kernel takes the request");
    let length = kernel.read(&mut answer).expect("the kernel answers");
    // The inode ends the inet_diag_msg that follows the header.
    let inode = answer[..length].get(84..88).filter(|_| answer[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes())?;
    Some(u32::from_ne_bytes(inode.try_into().expect("four bytes")))
}
