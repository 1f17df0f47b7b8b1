//! The port for other members, with real sockets.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use daymark_core::limits;
use daymark_member::config::tls::{CertificateSource, PeerTlsOptions, TlsOptions, Versions};
use daymark_member::config::{SocketOptions, values};
use daymark_member::peers::accept::{HttpHandover, PeerAcceptor};
use daymark_member::peers::connect::dial_urls;
use daymark_member::peers::tls::PeerTls;
use daymark_net::listen::listener::{self, Role};
use daymark_raft::{CallError, Handle};
use daymark_test_support::{HANG_TIMEOUT, in_time, time_limit};
use rustls::pki_types::ServerName;

use crate::member::TestMember;

/// Otherwise anybody who can connect to the port could cut the cluster apart.
#[test]
fn silent_connections_do_not_block_members() {
    let member = TestMember::new();
    let url = values::parse_url("http://127.0.0.1:0").expect("a URL");
    let bound = listener::bind(&[url], Role::Peer, SocketOptions::default()).expect("a free port");
    let address = bound[0].local_address().expect("a port");
    PeerAcceptor::new(member.frontend.shared.raft.clone(), None, HttpHandover::default()).listen(bound);
    let silent: Vec<_> =
        (0..=limits::PENDING_PEERS_MAX).map(|_| TcpStream::connect(address).expect("connected")).collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let asked = runtime.block_on(async {
        let stream = dial_urls(&[format!("http://{address}")], None, HANG_TIMEOUT, 0).await.expect("connected");
        daymark_raft::ask(stream, Bytes::new(), time_limit(Duration::from_secs(5))).await
    });
    assert_eq!(asked, Err(CallError::NotServed), "the member answers that it does not serve this");
    drop(silent);
    member.stop();
}

#[test]
fn a_unix_socket_with_both_schemes_accepts_both() {
    let member = TestMember::new();
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("peers");
    let texts = ["unix", "unixs"].map(|scheme| format!("{scheme}://{}", path.display()));
    let urls = texts.each_ref().map(|text| values::parse_url(text).expect("a URL"));
    let bound = listener::bind(&urls, Role::Peer, SocketOptions::default()).expect("a socket");
    PeerAcceptor::new(member.frontend.shared.raft.clone(), Some(costly_tls()), HttpHandover::default()).listen(bound);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let asked = runtime.block_on(async {
        let stream = dial_urls(&texts[..1], None, HANG_TIMEOUT, 0).await.expect("connected");
        daymark_raft::ask(stream, Bytes::new(), HANG_TIMEOUT).await
    });
    assert_eq!(asked, Err(CallError::NotServed), "the member answers without TLS");
    let mut secure = UnixStream::connect(&path).expect("connected");
    secure.write_all(&client_hello()).expect("written");
    let mut record_type = [0];
    secure.read_exact(&mut record_type).expect("answered");
    assert_eq!(record_type, [0x16], "the member continues the handshake");
    member.stop();
}

/// Anybody who can connect may start a handshake, and heartbeats must not wait for it.
#[test]
fn raft_does_not_wait_for_tls_handshakes() {
    let member = TestMember::new();
    let raft = member.frontend.shared.raft.clone();
    let url = values::parse_url("https://127.0.0.1:0").expect("a URL");
    let bound = listener::bind(&[url], Role::Peer, SocketOptions::default()).expect("a free port");
    let address = bound[0].local_address().expect("a port");
    PeerAcceptor::new(raft.clone(), Some(costly_tls()), HttpHandover::default()).listen(bound);
    let hello = client_hello();
    let ask = |mut stranger: &TcpStream| stranger.write_all(&hello).expect("written");
    let hear = |mut stranger: &TcpStream| stranger.read_exact(&mut [0]).expect("answered");
    // Other work of the machine may delay raft, but not in each attempt for half of the duration of the handshakes.
    in_time(3, "raft paused for half of the duration of the handshakes", |_| {
        let strangers: Vec<_> = (0..128).map(|_| TcpStream::connect(address).expect("connected")).collect();
        let (last, others) = strangers.split_last().expect("there are some");
        // All handshakes must end before the next attempt.
        ask(last);
        hear(last);
        let begun = Instant::now();
        let pause = longest_pause(&raft, || {
            others.iter().for_each(ask);
            others.iter().for_each(hear);
        });
        let all = begun.elapsed();
        println!("raft paused for {pause:?} of {all:?}");
        pause < all / 2
    });
    member.stop();
}

/// The longest pause of raft's thread while `busy` runs.
fn longest_pause(raft: &Handle, busy: impl FnOnce()) -> Duration {
    let (running, mut ended) = tokio::sync::oneshot::channel::<()>();
    let (tell, told) = mpsc::channel();
    raft.spawn_io(Box::pin(async move {
        let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
        while tokio::time::timeout(Duration::from_millis(1), &mut ended).await.is_err() {
            longest = longest.max(last.elapsed());
            last = Instant::now();
        }
        tell.send(longest.max(last.elapsed())).expect("somebody waits");
    }));
    busy();
    drop(running);
    told.recv().expect("raft runs")
}

/// A certificate whose signatures take long.
fn costly_tls() -> Arc<PeerTls> {
    let (certificate, key) = ("../tests/keys/rsa.crt.pem".into(), "../tests/keys/rsa.pem".into());
    let server = TlsOptions {
        certificate: CertificateSource::Files { certificate, key },
        trusted_ca: None,
        client_cert_auth: false,
        revocations: None,
        allowed_hostnames: Vec::new(),
        allowed_common_names: Vec::new(),
        cipher_suites: Vec::new(),
        versions: Versions { tls12: true, tls13: true },
    };
    let options = PeerTlsOptions { server, client_certificate: None, skip_origin_check: false };
    PeerTls::open(&options).expect("good files")
}

/// The first message of a handshake.
fn client_hello() -> Vec<u8> {
    let provider = Arc::new(daymark_tls::provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider);
    let builder = builder.with_safe_default_protocol_versions().expect("versions");
    let config = builder.with_root_certificates(rustls::RootCertStore::empty()).with_no_client_auth();
    let name = ServerName::try_from("localhost").expect("a name");
    let mut connection = rustls::ClientConnection::new(Arc::new(config), name).expect("a connection");
    let mut hello = Vec::new();
    connection.write_tls(&mut hello).expect("written");
    hello
}
