//! TCP ports for servers under test. Below the range that the kernel hands out for outgoing connections, so that a
//! server finds its port free again after a restart.
//!
//! Tests run in several processes at once. So a process claims a block of ports before it hands out one of them. The
//! claim is a UDP socket on the block's first port: the kernel gives it to one process only, until that process ends.

use std::{
    net::{Ipv4Addr, TcpStream, UdpSocket},
    ops::Range,
    sync::{Mutex, PoisonError},
};

/// Above the ports that the recorded clusters of `tests/released.rs` have. `harness/fixtures/members.py` and
/// `tests/operator/members.mjs` have ranges of their own below those.
const FIRST: u16 = 25_100;
const COUNT: u16 = 7_000;
/// Ports of one claim, which takes a file descriptor.
const BLOCK: u16 = 20;

/// A port on which nobody listens. It is handed out once, to no other process, as long as this process lives.
pub fn free() -> u16 {
    static CLAIMS: Mutex<(Vec<UdpSocket>, Range<u16>)> = Mutex::new((Vec::new(), 0..0));
    let (claims, unused) = &mut *CLAIMS.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        // Asked by connecting, not by listening there: a process that another test starts in that moment has every open
        // socket until it runs its own program, and the port would be taken.
        if let Some(port) = unused.find(|port| TcpStream::connect((Ipv4Addr::LOCALHOST, *port)).is_err()) {
            return port;
        }
        let (claim, first) = claim_block();
        claims.push(claim);
        *unused = first..first + BLOCK;
    }
}

/// Claims a block that nobody has. Returns the claim and the block's first port.
fn claim_block() -> (UdpSocket, u16) {
    let blocks = COUNT / BLOCK;
    let start = rand::random_range(0..blocks);
    let claim = |first| Some((UdpSocket::bind((Ipv4Addr::LOCALHOST, first)).ok()?, first));
    let found = (0..blocks).find_map(|step| claim(FIRST + (start + step) % blocks * BLOCK));
    found.unwrap_or_else(|| panic!("no free port between {FIRST} and {}", FIRST + COUNT))
}

#[cfg(test)]
mod tests {
    use std::{collections::HashSet, net::TcpListener, process::Command, thread};

    use super::*;

    #[test]
    fn a_free_port_can_be_listened_on_while_processes_are_started() {
        let starter = thread::spawn(|| {
            for _ in 0..300 {
                assert!(Command::new("true").status().expect("it runs").success());
            }
        });
        // Not more, because each port stays claimed, and other tests need some too.
        for _ in (0..1000).take_while(|_| !starter.is_finished()) {
            let port = free();
            if let Err(error) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
                panic!("port {port}: {error}");
            }
        }
        starter.join().expect("no panic");
    }

    /// Another process claims its blocks in the same way.
    #[test]
    fn no_port_is_handed_out_twice_or_from_a_block_that_another_has_claimed() {
        let others: Vec<_> = (0..20).map(|_| claim_block()).collect();
        let ports: HashSet<_> = (0..400).map(|_| free()).collect();
        assert_eq!(ports.len(), 400);
        assert!(others.iter().flat_map(|(_, first)| *first..first + BLOCK).all(|port| !ports.contains(&port)));
    }
}
