//! Certificates and keys from memory, against a server that demands a client certificate.

#![cfg(feature = "tls")]

#[allow(dead_code, reason = "other tests use the rest")]
mod fake_server;

use std::{path::PathBuf, sync::Arc};

use daymark_api::etcdserverpb::PutResponse;
use daymark_client::{Client, ClientBuilder, ClientError, Config, config::Tls};
use fake_server::{Call, FakeServer};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::{
    RootCertStore, ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::WebPkiClientVerifier,
};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "authority");
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key")).expect("a certificate"))
    }

    fn pem(&self) -> String {
        self.0.pem()
    }

    /// A certificate for 127.0.0.1, and its key.
    fn issue(&self) -> (String, String) {
        let key = KeyPair::generate().expect("a key");
        let params = CertificateParams::new(["127.0.0.1".to_owned()]).expect("a valid name");
        (params.signed_by(&key, &self.0).expect("a certificate").pem(), key.serialize_pem())
    }

    /// Starts a server that accepts the clients of this authority. Returns a configuration with its address.
    async fn serve(&self) -> Config {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).expect("an authority");
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let clients =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build().expect("a verifier");
        let (certificate, key) = self.issue();
        let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).expect("a certificate")];
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("a key");
        let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config =
            config.expect("supported versions").with_client_cert_verifier(clients).with_single_cert(chain, key);
        let acceptor = TlsAcceptor::from(Arc::new(config.expect("they match")));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound").to_string();
        let server = FakeServer::start(async |call: Call| call.answer(&PutResponse::default()));
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let Ok(mut secure) = acceptor.accept(socket).await else { continue };
                let mut plain = TcpStream::connect(server.address()).await.expect("it listens");
                tokio::spawn(async move { tokio::io::copy_bidirectional(&mut secure, &mut plain).await });
            }
        });
        Config { read_retries: 0, ..Config::new([address]) }
    }
}

async fn put(builder: ClientBuilder) -> Result<PutResponse, ClientError> {
    builder.build().expect("valid settings").kv().put("k", "v").await
}

#[tokio::test]
async fn both_ends_verify_certificates_from_memory() {
    let (authority, other) = (Authority::new(), Authority::new());
    let builder = Client::builder(authority.serve().await).cacert_pem(authority.pem());
    let ((certificate, key), (foreign, foreign_key)) = (authority.issue(), other.issue());
    let known = builder.clone().identity_pem(certificate, key);
    put(known.clone()).await.expect("each end trusts the other");

    let error = put(known.cacert_pem(other.pem())).await.expect_err("the server is not trusted");
    assert!(error.to_string().contains("the server's certificate is refused"), "{error}");
    put(builder.clone().identity_pem(foreign, foreign_key)).await.expect_err("the client is not trusted");
    put(builder).await.expect_err("the client has no certificate");
}

#[tokio::test]
async fn a_text_replaces_its_own_file_only() {
    let (authority, directory) = (Authority::new(), tempfile::tempdir().expect("a directory"));
    let (config, (certificate, key)) = (authority.serve().await, authority.issue());
    let file = |name: &str, text: &str| -> Option<PathBuf> {
        let path = directory.path().join(name);
        std::fs::write(&path, text).expect("written");
        Some(path)
    };
    let builder =
        |cacert, cert, key| Client::builder(config.clone().with_tls(Tls { cacert, cert, key, ..Tls::default() }));

    let with_ca_file = builder(file("ca", &authority.pem()), file("empty", ""), file("empty", ""));
    put(with_ca_file.identity_pem(&certificate, &key)).await.expect("the identity is from memory");
    let with_identity_files = builder(file("empty", ""), file("cert", &certificate), file("key", &key));
    put(with_identity_files.cacert_pem(authority.pem())).await.expect("the authority is from memory");
}

#[tokio::test]
async fn bad_texts_are_refused_before_anything_connects() {
    let authority = Authority::new();
    let builder = || Client::builder(Config::new(["127.0.0.1:1"])).cacert_pem(authority.pem());
    let ((certificate, key), (_, other_key)) = (authority.issue(), authority.issue());
    for (bad, cause) in [
        (builder().cacert_pem("ca.pem"), "the text of the CA certificate: there is no certificate"),
        (builder().identity_pem(&key, &certificate), "the text of the certificate: there is no certificate"),
        (builder().identity_pem(&certificate, ""), "the text of the key: there is no private key"),
        (builder().identity_pem(&certificate, other_key), "the key does not match"),
    ] {
        let error = bad.build().expect_err(cause);
        assert!(matches!(&error, ClientError::Config(text) if text.starts_with(cause)), "{error}");
    }
}

#[tokio::test]
async fn neither_key_nor_token_is_shown() {
    let authority = Authority::new();
    let (certificate, key) = authority.issue();
    let builder = Client::builder(Config::new(["127.0.0.1:1"])).cacert_pem(authority.pem());
    let builder = builder.identity_pem(certificate, &key).token("s3cret");
    let shown = format!("{builder:?} {:?}", builder.clone().build().expect("valid settings"));
    let as_numbers = format!("{:?}", key.as_bytes());
    for secret in ["s3cret", "PRIVATE KEY", &as_numbers] {
        assert!(!shown.contains(secret), "{shown}");
    }
}
