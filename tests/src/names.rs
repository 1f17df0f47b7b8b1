//! A name server for one test, and programs that ask it instead of the machine's. Needs root: for its port, and so that
//! they find another `/etc/resolv.conf`.

use std::{
    fs,
    net::{Ipv4Addr, UdpSocket},
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use simple_dns::{
    CLASS, Name, Packet, PacketFlag, QTYPE, RCODE, ResourceRecord, TYPE,
    rdata::{RData, SRV},
};
use tempfile::TempDir;

use crate::{
    process::{Dialect, Program},
    skip,
};

const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Where a service is, as an SRV record says.
#[derive(Clone, Debug)]
pub struct Service {
    /// As in `_etcd-server._tcp.example.org`.
    pub name: String,
    pub host: String,
    pub port: u16,
}

/// Answers until the test's process ends. Every host is this machine.
pub struct NameServer {
    services: Arc<Mutex<Vec<Service>>>,
    delay: Arc<Mutex<Duration>>,
    /// Holds the settings of who asks it.
    home: TempDir,
}

impl NameServer {
    /// One that knows no services, or nothing after saying that `test` is skipped.
    pub fn start_or_skip(test: &str) -> Option<Self> {
        // One for each, since the port is fixed: all of 127.0.0.0/8 is this machine.
        let address = Ipv4Addr::new(127, rand::random_range(1..255), rand::random(), rand::random_range(1..255));
        let socket = match UdpSocket::bind((address, 53)) {
            Ok(socket) => socket,
            Err(error) => {
                skip::unable(test, &format!("there can be no name server here: {error}"));
                return None;
            }
        };
        let home = tempfile::Builder::new().prefix("daymark-names-").tempdir().expect("a temporary directory");
        let server = Self { services: Arc::default(), delay: Arc::default(), home };
        fs::write(server.home.path().join("resolv.conf"), format!("nameserver {address}\n")).expect("written");
        let anything = Program { binary: "true".into(), dialect: Dialect::Daymark, mount: None };
        anything.with_mount_or_skip(test, &server.home.path().join("resolv.conf"), RESOLV_CONF)?;
        let (services, delay) = (server.services.clone(), server.delay.clone());
        thread::spawn(move || serve(&Arc::new(socket), &services, &delay));
        Some(server)
    }

    /// The same program, which asks this name server alone.
    pub fn known_to(&self, program: &Program) -> Program {
        Program { mount: Some((self.home.path().join("resolv.conf"), RESOLV_CONF)), ..program.clone() }
    }

    /// From now on each answer takes so long.
    pub fn slow_down(&self, delay: Duration) {
        *self.delay.lock().expect("no panic") = delay;
    }

    /// All services that there are from now on.
    pub fn set(&self, services: Vec<Service>) {
        *self.services.lock().expect("no panic") = services;
    }
}

fn serve(socket: &Arc<UdpSocket>, services: &Mutex<Vec<Service>>, delay: &Mutex<Duration>) {
    let mut query = [0; 1500];
    while let Ok((length, client)) = socket.recv_from(&mut query) {
        // Who is not answered asks again.
        if let Some(answer) = answer(&query[..length], &services.lock().expect("no panic")) {
            let (socket, delay) = (socket.clone(), *delay.lock().expect("no panic"));
            thread::spawn(move || {
                thread::sleep(delay);
                let _ = socket.send_to(&answer, client);
            });
        }
    }
}

fn answer(query: &[u8], services: &[Service]) -> Option<Vec<u8>> {
    let query = Packet::parse(query).ok()?;
    let question = query.questions.first()?;
    let srv = |service: &Service| {
        let target = Name::new_unchecked(&service.host).into_owned();
        RData::SRV(SRV { priority: 0, weight: 0, port: service.port, target })
    };
    let found: Vec<_> = match question.qtype {
        QTYPE::TYPE(TYPE::SRV) => {
            services.iter().filter(|service| Name::new_unchecked(&service.name) == question.qname).map(srv).collect()
        }
        QTYPE::TYPE(TYPE::A) => vec![RData::A(Ipv4Addr::LOCALHOST.into())],
        _ => Vec::new(),
    };
    let mut answer = Packet::new_reply(query.id());
    answer.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);
    // A host is there even if it has no address of the other kind.
    if found.is_empty() && question.qtype != QTYPE::TYPE(TYPE::AAAA) {
        *answer.rcode_mut() = RCODE::NameError;
    }
    answer.questions.push(question.clone());
    let record = |data| ResourceRecord::new(question.qname.clone(), CLASS::IN, 0, data);
    answer.answers.extend(found.into_iter().map(record));
    answer.build_bytes_vec().ok()
}
