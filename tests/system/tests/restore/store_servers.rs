//! What the tests of object stores and of encryption share: MinIO, a small HTTP server that plays a faulty proxy or a
//! metadata service, and commands that can reach nothing else.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, thread};

use daymark_tests::command::{Running, daymark};
use daymark_tests::pki::Authority;
use daymark_tests::process::{Program, Server};
use daymark_tests::{etcd, ports, skip};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use tempfile::TempDir;

use super::path;

/// The secret of the access key `backup`.
pub const SECRET: &str = "a-long-secret";

/// A program of `tests/tools/install.sh`, or else the one on `PATH`. Says so if there is none.
pub fn tool(test: &str, directory: &str, name: &str) -> Option<PathBuf> {
    let installed = etcd::tools_directory().join(directory).join("bin").join(name);
    let found = [installed, name.into()].into_iter().find(|tool| Command::new(tool).arg("--version").output().is_ok());
    if found.is_none() {
        skip::missing_tool(test, name, "run tests/tools/install.sh");
    }
    found
}

/// MinIO with the bucket `backups`, which has Object Lock, and the bucket `public`, which needs no credentials.
pub struct Minio {
    pub url: String,
    pub port: u16,
    _process: Running,
    _dir: TempDir,
}

impl Minio {
    /// With `pki`, it speaks TLS.
    pub fn start(test: &str, pki: Option<&Authority>) -> Option<Self> {
        let mut command = Command::new(tool(test, "minio-2025.01.20", "minio")?);
        let (dir, port) = (tempfile::tempdir().expect("a directory"), ports::free());
        let certificates = dir.path().join("certificates");
        fs::create_dir(&certificates).expect("created");
        if let Some(pki) = pki {
            let (certificate, key) = pki.make("store", |_| {});
            fs::write(certificates.join("public.crt"), certificate).expect("written");
            fs::write(certificates.join("private.key"), key).expect("written");
        }
        command.args(["server", "--quiet", "--address", &format!("127.0.0.1:{port}"), "--certs-dir"]);
        command.arg(certificates).arg(dir.path().join("data")).env_clear().env("HOME", dir.path());
        command.envs([("MINIO_ROOT_USER", "backup"), ("MINIO_ROOT_PASSWORD", SECRET), ("MINIO_DOMAIN", "localhost")]);
        // Without these, it asks the internet for a newer version, and opens a second port.
        let process = Running::start(command.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")]));

        let url = format!("{}://127.0.0.1:{port}", if pki.is_some() { "https" } else { "http" });
        let curl = |target: &str, args: &[&str]| {
            let mut curl = Command::new("curl");
            curl.args(["-qfsS", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:s3", "--user"]);
            curl.arg(format!("backup:{SECRET}")).args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]).args(args);
            curl.args(pki.iter().flat_map(|pki| ["--cacert".to_owned(), pki.file("ca.pem")]));
            curl.arg(format!("{url}/{target}")).output().expect("curl runs")
        };
        let begun = Instant::now();
        while !curl("", &[]).status.success() {
            assert!(begun.elapsed() < Duration::from_secs(120), "MinIO does not start: {:?}", curl("", &[]));
            thread::sleep(Duration::from_millis(50));
        }
        let everything =
            r#""Principal":"*","Action":"s3:*","Resource":["arn:aws:s3:::public","arn:aws:s3:::public/*"]"#;
        let policy = format!(r#"{{"Version":"2012-10-17","Statement":[{{"Effect":"Allow",{everything}}}]}}"#);
        for (target, args) in [
            ("backups", &["-XPUT", "-H", "x-amz-bucket-object-lock-enabled: true"][..]),
            ("public", &["-XPUT"]),
            ("public?policy=", &["-XPUT", "--data", &policy]),
        ] {
            let done = curl(target, args);
            assert!(done.status.success(), "{target}: {done:?}");
        }
        Some(Self { url, port, _process: process, _dir: dir })
    }
}

/// An HTTP request. The names of its headers are in lower case.
#[derive(Clone)]
pub struct Request {
    /// The method and the target, as in `GET /a?b`.
    pub line: String,
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl Request {
    fn read(stream: &mut impl Read) -> io::Result<Self> {
        let mut stream = BufReader::new(stream);
        let head = stream.by_ref().lines().take_while(|line| !line.as_ref().is_ok_and(String::is_empty));
        let head = head.collect::<io::Result<Vec<_>>>()?;
        let line = head.first().and_then(|line| line.strip_suffix(" HTTP/1.1")).ok_or(io::ErrorKind::InvalidData)?;
        let headers = head.iter().filter_map(|line| line.split_once(": "));
        let headers = headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect();
        let mut request = Self { line: line.to_owned(), headers, body: Vec::new() };
        request.body = vec![0; request.header("content-length").parse().unwrap_or(0)];
        stream.read_exact(&mut request.body)?;
        Ok(request)
    }

    /// The value of a header; empty if it is missing.
    pub fn header(&self, name: &str) -> &str {
        self.headers.iter().find(|(found, _)| found == name).map_or("", |(_, value)| value)
    }

    /// Sends it to the server on `port`, and returns the whole answer.
    pub fn forward(&self, port: u16) -> Vec<u8> {
        let headers: String = self.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        let head = format!("{} HTTP/1.1\r\nconnection: close\r\n{headers}\r\n", self.line);
        let (mut stream, mut answer) = (TcpStream::connect(("127.0.0.1", port)).expect("it listens"), Vec::new());
        // A failure shows as an answer that is cut short.
        let _ = stream.write_all(&[head.as_bytes(), &self.body].concat());
        let _ = stream.read_to_end(&mut answer);
        answer
    }
}

/// A whole HTTP answer.
pub fn answer(status: u16, body: &str) -> Vec<u8> {
    format!("HTTP/1.1 {status} -\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len()).into_bytes()
}

/// A server that sends for each request what a function returns, and then closes the connection.
pub struct Mock {
    pub url: String,
    pub port: u16,
    seen: Arc<Mutex<Vec<Request>>>,
}

impl Mock {
    /// With `pki`, it speaks TLS. It serves until the process ends.
    pub fn start(pki: Option<&Authority>, serve: impl Fn(Request) -> Vec<u8> + Send + Sync + 'static) -> Self {
        let tls = pki.map(|pki| {
            let (certificate, key) = pki.make("store", |_| {});
            let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).expect("a certificate")];
            let config = ServerConfig::builder_with_provider(Arc::new(daymark_tls::provider()));
            let config = config.with_safe_default_protocol_versions().expect("versions").with_no_client_auth();
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("a key");
            Arc::new(config.with_single_cert(chain, key).expect("they fit"))
        });
        let (port, seen) = (ports::free(), Arc::<Mutex<Vec<_>>>::default());
        let mock = Self {
            url: format!("{}://127.0.0.1:{port}", if tls.is_some() { "https" } else { "http" }),
            port,
            seen: seen.clone(),
        };
        let serve = Arc::new(move |request: Request| {
            let body = request.body.iter().copied().take(4096).collect();
            seen.lock().expect("free").push(Request {
                line: request.line.clone(),
                headers: request.headers.clone(),
                body,
            });
            serve(request)
        });
        let listener = TcpListener::bind(("127.0.0.1", port)).expect("a free port");
        thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let (serve, tls) = (serve.clone(), tls.clone());
                thread::spawn(move || match tls {
                    None => Request::read(&mut stream).and_then(|request| stream.write_all(&serve(request))),
                    Some(tls) => {
                        let mut stream = StreamOwned::new(ServerConnection::new(tls).expect("a connection"), stream);
                        Request::read(&mut stream).and_then(|request| stream.write_all(&serve(request)))
                    }
                });
            }
        });
        mock
    }

    /// The requests so far, each with the beginning of its body.
    pub fn seen(&self) -> Vec<Request> {
        self.seen.lock().expect("free").clone()
    }

    /// `daymark backup` with these arguments and no credentials. This server is each store and each metadata service
    /// that the program could ask.
    pub fn backup(&self, args: &[&str]) -> Command {
        let mut command = daymark(&[&["backup"], args].concat());
        command.env_clear().env("HOME", "/nonexistent").env("AZURE_STORAGE_ACCOUNT", "account");
        for name in [
            "AWS_ENDPOINT_URL",
            "AWS_ENDPOINT_URL_STS",
            "AWS_EC2_METADATA_SERVICE_ENDPOINT",
            "GOOGLE_BASE_URL",
            "AZURE_STORAGE_ENDPOINT",
            "AZURE_AUTHORITY_HOST",
        ] {
            command.env(name, &self.url);
        }
        command.env("IDENTITY_ENDPOINT", format!("{}/identity", self.url));
        command.envs(["GCE_METADATA_HOST", "GCE_METADATA_IP"].map(|name| (name, format!("127.0.0.1:{}", self.port))));
        command
    }

    /// The same with MinIO's access key.
    pub fn backup_with_key(&self, args: &[&str]) -> Command {
        let mut command = self.backup(args);
        command.envs([("AWS_ACCESS_KEY_ID", "backup"), ("AWS_SECRET_ACCESS_KEY", SECRET)]);
        command
    }
}

/// Runs a command that has to exit with 1 and to say all of `texts`. Returns what it said.
pub async fn refused(command: &mut Command, texts: &[&str]) -> String {
    let mut running = Running::start(command);
    let (code, said) = (running.end().await.code(), running.said());
    assert!(code == Some(1) && texts.iter().all(|text| said.contains(text)), "{command:?}: {code:?}, not {texts:?}");
    said
}

/// Runs `restore`, which is `daymark backup restore` without the flags of the member, and starts that member in `dir`.
pub async fn restored(restore: &mut Command, dir: &Path) -> Server {
    let data_dir = tempfile::tempdir_in(dir).expect("a directory").keep();
    let mut server = Server::prepare(&Program::daymark(), &data_dir, &[]);
    let peer = format!("http://{}", server.peer_endpoint());
    restore.args(["--data-dir", path(&data_dir), "--initial-advertise-peer-urls", &peer]);
    super::running::run(restore.arg(format!("--initial-cluster=default={peer}"))).await.expect("restored");
    server.restart();
    server
}

/// Runs `restore` like [`refused`], and checks that it leaves nothing.
pub async fn not_restored(restore: &mut Command, texts: &[&str]) -> String {
    let dir = tempfile::tempdir().expect("a directory");
    let said = refused(restore.arg("--data-dir").arg(dir.path()), texts).await;
    let left: Vec<_> = fs::read_dir(dir.path()).into_iter().flatten().collect();
    assert!(left.is_empty(), "{said}: {left:?}");
    said
}
