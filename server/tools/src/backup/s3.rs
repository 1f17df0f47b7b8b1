//! A small client for Amazon S3 and compatible object stores. `daymark backup` uses this client for
//! `s3://BUCKET/PREFIX`.
//!
//! A [`Bucket`] lists, reads, writes and deletes the objects ("files") below one prefix. Its methods block, and retry a
//! request a few times if the store or the network fails temporarily.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fmt, io};

use anyhow::{Context, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use clap::Args;
use daymark_client::config::Tls;
use daymark_client::dial::{Socket, Stream};
use daymark_tls::{Authorities, Verifier};
use http::{Method, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use md5::{Digest, Md5};
use parking_lot::Mutex;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::signature::{Request, Signer};
use crate::blocking::Background;
use crate::etcd_snapshot::save::PieceWriter;

/// Files are sent and received in parts of this size, so a failure repeats only one part. S3 demands at least 5 MiB.
const PART_BYTES: u64 = 8 << 20;
/// A file that would need more parts than this gets larger parts, to stay safely below the 10,000 that S3 allows.
const PARTS_MAX: u64 = 9_000;
/// The timeout of one request. It is enough for one part at 70 kB/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The pauses between the attempts of a request. The first retry is immediate, because the usual cause is an idle
/// connection that the store has closed.
const PAUSES_MILLIS: [u64; 4] = [0, 200, 1_000, 4_000];

/// How an object store is reached. The key is in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
#[derive(Args, Clone, Debug)]
#[group(id = "object-store")]
pub struct Flags {
    /// The object store, as in https://minio.example.org:9000. Default: AWS_ENDPOINT_URL, or else Amazon S3.
    #[arg(long, value_name = "URL")]
    #[allow(rustdoc::bare_urls, reason = "this is the text of --help")]
    s3_endpoint: Option<String>,
    /// The region of the bucket. Default: AWS_REGION, or else us-east-1.
    #[arg(long, value_name = "REGION")]
    s3_region: Option<String>,
    /// CA certificates for the object store, PEM. Default: AWS_CA_BUNDLE, or else those of this machine.
    #[arg(long, value_name = "FILE")]
    s3_cacert: Option<PathBuf>,
}

/// A client for the objects below one prefix of a bucket. The file names in its methods are relative to the prefix.
#[derive(Clone)]
pub struct Bucket {
    name: String,
    /// Empty, or ends with a slash.
    prefix: String,
    /// The path of the bucket; empty if the host names it.
    root: String,
    server: Arc<Server>,
    signer: Signer,
    runtime: Background,
}

/// An HTTP server, and the idle connections to it.
struct Server {
    authority: String,
    host: String,
    port: u16,
    tls: Option<Arc<ClientConfig>>,
    idle: Mutex<Vec<SendRequest<Full<Bytes>>>>,
}

impl Bucket {
    /// Creates a client for `location`, which is `BUCKET/PREFIX`. The access key comes from the `AWS_*` environment
    /// variables. These variables also supply the settings that are missing from `flags`. Requests will run on
    /// `runtime`. The client connects at its first request.
    pub fn open(location: &str, flags: &Flags, runtime: &Background) -> anyhow::Result<Self> {
        let variable =
            |names: &[&str]| names.iter().find_map(|name| env::var(name).ok().filter(|text| !text.is_empty()));
        let required = |name| variable(&[name]).with_context(|| format!("the object store needs the variable {name}"));
        let region = flags.s3_region.clone().or_else(|| variable(&["AWS_REGION", "AWS_DEFAULT_REGION"]));
        let signer = Signer {
            key_id: required("AWS_ACCESS_KEY_ID")?,
            secret: required("AWS_SECRET_ACCESS_KEY")?,
            session_token: variable(&["AWS_SESSION_TOKEN"]),
            region: region.unwrap_or_else(|| "us-east-1".to_owned()),
        };
        let (name, prefix) = location.split_once('/').unwrap_or((location, ""));
        ensure!(!name.is_empty(), "s3://{location} names no bucket");
        let prefix = prefix.split('/').filter(|part| !part.is_empty()).map(|part| format!("{part}/")).collect();
        let endpoint = flags.s3_endpoint.clone().or_else(|| variable(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]));
        let (url, root) = address(endpoint, &signer.region, name)?;
        let cacert = flags.s3_cacert.clone().or_else(|| variable(&["AWS_CA_BUNDLE"]).map(PathBuf::from));
        let server = Arc::new(Server::new(&url, cacert)?);
        Ok(Self { name: name.to_owned(), prefix, root, server, signer, runtime: runtime.clone() })
    }

    /// Returns the name and the size in bytes of each file directly below the prefix.
    pub fn list(&self) -> anyhow::Result<Vec<(String, u64)>> {
        let (mut files, mut token) = (Vec::new(), None::<String>);
        loop {
            let mut query = vec![("list-type", "2"), ("prefix", self.prefix.as_str()), ("delimiter", "/")];
            query.extend(token.as_deref().map(|token| ("continuation-token", token)));
            let answer = self.request(Method::GET, None, &query, None, Bytes::new())?;
            let page = roxmltree::Document::parse(str::from_utf8(answer.body())?).context("the listing is no XML")?;
            ensure!(page.root_element().has_tag_name("ListBucketResult"), "the answer is no listing of a bucket");
            for object in page.descendants().filter(|node| node.has_tag_name("Contents")) {
                let name = field(object, "Key").and_then(|key| key.strip_prefix(&self.prefix));
                let bytes = field(object, "Size").and_then(|size| size.parse().ok());
                files.extend(name.map(str::to_owned).zip(bytes));
            }
            if field(page.root(), "IsTruncated") != Some("true") {
                return Ok(files);
            }
            token = Some(field(page.root(), "NextContinuationToken").context("the listing is cut short")?.to_owned());
        }
    }

    /// Downloads the file `name` in parts, and passes each part to `take`.
    pub fn read(&self, name: &str, take: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> anyhow::Result<()> {
        let mut offset = 0;
        loop {
            let range = format!("bytes={offset}-{}", offset + PART_BYTES - 1);
            let answer = self.request(Method::GET, Some(name), &[], Some(range), Bytes::new())?;
            take(answer.body())?;
            offset += answer.body().len() as u64;
            // An answer without this header has the whole file.
            let range = answer.headers().get(header::CONTENT_RANGE).and_then(|range| range.to_str().ok());
            let bytes = range.and_then(|range| range.rsplit('/').next()?.parse::<u64>().ok());
            if answer.body().is_empty() || bytes.is_none_or(|bytes| offset >= bytes) {
                return Ok(());
            }
        }
    }

    /// Uploads the file `name`. `fill` produces the content, and passes it piece by piece to the given `PieceWriter`.
    /// The file appears in the bucket only if `fill` succeeds.
    pub fn write(&self, name: &str, fill: impl FnOnce(&mut PieceWriter) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let mut upload = Upload { bucket: self, name, id: None, tags: Vec::new(), part: Vec::new(), part_bytes: None };
        let filled = fill(&mut |piece, remaining| {
            upload.add(piece, remaining).map_err(|error| io::Error::other(format!("{error:#}")))
        });
        filled.and_then(|()| upload.finish()).inspect_err(|_| {
            if let Some(id) = &upload.id {
                // The store charges for the parts of an open upload. The caller reports the first error.
                let _ = self.request(Method::DELETE, Some(name), &[("uploadId", id)], None, Bytes::new());
            }
        })
    }

    /// Deletes a file, if it exists.
    pub fn delete(&self, name: &str) -> anyhow::Result<()> {
        self.request(Method::DELETE, Some(name), &[], None, Bytes::new()).map(drop)
    }

    /// Signs and sends a request about the file `name`, or about the bucket if there is no name. Retries temporary
    /// failures. An HTTP error status becomes an error, except for 404 on a DELETE.
    fn request(
        &self,
        method: Method,
        name: Option<&str>,
        query: &[(&str, &str)],
        range: Option<String>,
        body: Bytes,
    ) -> anyhow::Result<Response<Bytes>> {
        let path = match name {
            Some(name) => format!("{}/{}{name}", self.root, self.prefix),
            None => format!("{}/", self.root),
        };
        let mut headers = BTreeMap::from([("host", self.server.authority.clone())]);
        headers.extend(range.map(|range| ("range", range)));
        if method == Method::PUT {
            // Buckets with Object Lock demand it.
            headers.insert("content-md5", BASE64_STANDARD.encode(Md5::digest(&body)));
        }
        let mut pauses = PAUSES_MILLIS.into_iter();
        loop {
            let unsigned =
                Request { method: method.as_str(), path: &path, query, headers: headers.clone(), body: &body };
            let (target, headers) = self.signer.sign(unsigned, jiff::Timestamp::now());
            let mut request = http::Request::builder().method(&method).uri(target);
            if matches!(method, Method::PUT | Method::POST) {
                request = request.header(header::CONTENT_LENGTH, body.len());
            }
            let request = headers.into_iter().fold(request, |request, (name, value)| request.header(name, value));
            let (request, server) = (request.body(Full::new(body.clone()))?, self.server.clone());
            let answer = self.runtime.call(async move {
                tokio::time::timeout(REQUEST_TIMEOUT, server.send(request)).await.context("no answer")?
            })?;
            let error = match answer {
                Ok(answer) if answer.status().is_success() => return Ok(answer),
                Ok(answer) if answer.status() == StatusCode::NOT_FOUND && method == Method::DELETE => {
                    return Ok(answer);
                }
                Ok(answer) if is_transient(&answer) => refusal(&answer),
                Ok(answer) => return Err(refusal(&answer)),
                Err(error) => error.context(format!("the object store at {} is not reachable", self.server.authority)),
            };
            std::thread::sleep(Duration::from_millis(pauses.next().ok_or(error)?));
        }
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s3://{}/{}", self.name, self.prefix)
    }
}

/// A file that is being written. A small one takes a single request.
struct Upload<'a> {
    bucket: &'a Bucket,
    name: &'a str,
    /// The id of the multipart upload, once it has begun.
    id: Option<String>,
    /// The entity tags of the parts that were sent.
    tags: Vec<String>,
    part: Vec<u8>,
    /// The size of all parts but the last. Some stores demand that they are equal.
    part_bytes: Option<usize>,
}

impl Upload<'_> {
    fn add(&mut self, piece: &[u8], remaining: u64) -> anyhow::Result<()> {
        let part_bytes = *self.part_bytes.get_or_insert(usize::try_from(PART_BYTES.max(remaining / PARTS_MAX))?);
        self.part.extend_from_slice(piece);
        while self.part.len() > part_bytes {
            let rest = self.part.split_off(part_bytes);
            let part = std::mem::replace(&mut self.part, rest);
            self.send_part(part)?;
        }
        Ok(())
    }

    fn send_part(&mut self, part: Vec<u8>) -> anyhow::Result<()> {
        let Self { bucket, name, .. } = *self;
        if self.id.is_none() {
            let answer = bucket.request(Method::POST, Some(name), &[("uploads", "")], None, Bytes::new())?;
            self.id = Some(text_of(answer.body(), "UploadId").context("the store has begun no upload")?);
        }
        let number = (self.tags.len() + 1).to_string();
        let query = [("partNumber", number.as_str()), ("uploadId", self.id.as_deref().unwrap_or_default())];
        let answer = bucket.request(Method::PUT, Some(name), &query, None, part.into())?;
        self.tags.push(answer.headers().get(header::ETAG).context("a part has no ETag")?.to_str()?.to_owned());
        Ok(())
    }

    fn finish(&mut self) -> anyhow::Result<()> {
        let part = std::mem::take(&mut self.part);
        let Some(id) = self.id.clone() else {
            return self.bucket.request(Method::PUT, Some(self.name), &[], None, part.into()).map(drop);
        };
        self.send_part(part)?;
        let part = |(number, tag)| format!("<Part><PartNumber>{number}</PartNumber><ETag>{tag}</ETag></Part>");
        let parts: String = (1..).zip(&self.tags).map(part).collect();
        let body = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
        let answer = self.bucket.request(Method::POST, Some(self.name), &[("uploadId", &id)], None, body.into())?;
        // The store sends the status before it joins the parts, so the body may still hold an error.
        match text_of(answer.body(), "Code") {
            Some(_) => Err(refusal(&answer)),
            None => Ok(()),
        }
    }
}

impl Server {
    fn new(url: &Uri, cacert: Option<PathBuf>) -> anyhow::Result<Self> {
        let authority = url.authority().context("the endpoint has no host")?;
        let tls = if url.scheme_str() == Some("https") {
            let cacert = cacert.or_else(|| Tls::system_roots()?.cacert);
            let cacert = cacert.context("this machine has no CA certificates: give --s3-cacert")?;
            let verifier = Verifier::new(Authorities::read(&cacert).map_err(|error| anyhow::anyhow!("{error}"))?);
            let builder = ClientConfig::builder_with_provider(Arc::new(daymark_tls::provider()));
            let builder = builder.with_safe_default_protocol_versions()?.dangerous();
            Some(Arc::new(builder.with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth()))
        } else {
            None
        };
        let host = authority.host().trim_matches(['[', ']']).to_owned();
        let port = authority.port_u16().unwrap_or(if tls.is_some() { 443 } else { 80 });
        Ok(Self { authority: authority.to_string(), host, port, tls, idle: Mutex::default() })
    }

    async fn send(&self, request: http::Request<Full<Bytes>>) -> anyhow::Result<Response<Bytes>> {
        let idle = self.idle.lock().pop().filter(|connection| !connection.is_closed());
        let mut connection = match idle {
            Some(connection) => connection,
            None => {
                let stream = tokio::time::timeout(CONNECT_TIMEOUT, self.connect()).await.context("no connection")??;
                let (connection, driver) = http1::handshake(TokioIo::new(stream)).await?;
                tokio::spawn(driver);
                connection
            }
        };
        connection.ready().await?;
        let (head, body) = connection.send_request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        self.idle.lock().push(connection);
        Ok(Response::from_parts(head, body))
    }

    async fn connect(&self) -> anyhow::Result<Stream> {
        let stream = TcpStream::connect((self.host.as_str(), self.port)).await?;
        stream.set_nodelay(true)?;
        let Some(tls) = &self.tls else { return Ok(Box::new(stream) as Box<dyn Socket>) };
        let stream = TlsConnector::from(tls.clone()).connect(ServerName::try_from(self.host.clone())?, stream).await;
        Ok(Box::new(stream.context("TLS has failed; --s3-cacert names the store's authority")?))
    }
}

/// The URL of the server, and the path of the bucket there.
fn address(endpoint: Option<String>, region: &str, bucket: &str) -> anyhow::Result<(Uri, String)> {
    let domain = if region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
    let (url, root) = match endpoint {
        Some(url) => (url, format!("/{bucket}")),
        // Amazon's certificate fits only bucket names without dots.
        None if bucket.contains('.') => (format!("https://s3.{region}.{domain}"), format!("/{bucket}")),
        None => (format!("https://{bucket}.s3.{region}.{domain}"), String::new()),
    };
    let parsed = url.parse::<Uri>().ok().filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
    let Some(parsed) = parsed else { bail!("{url:?} is no URL of an object store, as https://host:9000 is") };
    let root = format!("{}{root}", parsed.path().trim_end_matches('/'));
    Ok((parsed, root))
}

/// Whether another attempt may succeed.
fn is_transient(answer: &Response<Bytes>) -> bool {
    answer.status().is_server_error()
        || matches!(answer.status(), StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT)
        || text_of(answer.body(), "Code").is_some_and(|code| code == "RequestTimeout")
}

/// The store's error, with a remedy for the usual ones.
fn refusal(answer: &Response<Bytes>) -> anyhow::Error {
    let code = text_of(answer.body(), "Code").unwrap_or_else(|| answer.status().to_string());
    let remedy = match code.as_str() {
        "NoSuchBucket" => "; create the bucket first",
        "InvalidAccessKeyId" | "SignatureDoesNotMatch" => "; check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        "PermanentRedirect" | "AuthorizationHeaderMalformed" => "; give the bucket's region with --s3-region",
        "RequestTimeTooSkewed" => "; set the clock of this machine",
        _ => "",
    };
    let message = text_of(answer.body(), "Message").unwrap_or_default();
    anyhow::anyhow!("the object store answers {code}: {}{remedy}", message.trim_end_matches('.'))
}

/// The text of the first element with this name in an XML document.
fn text_of(document: &[u8], name: &str) -> Option<String> {
    let document = roxmltree::Document::parse(str::from_utf8(document).ok()?.trim_start()).ok()?;
    field(document.root(), name).map(str::to_owned)
}

fn field<'a>(node: roxmltree::Node<'a, '_>, name: &str) -> Option<&'a str> {
    node.descendants().find(|node| node.has_tag_name(name))?.text()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amazon_has_the_bucket_in_the_host_and_others_in_the_path() {
        for (endpoint, bucket, url, root) in [
            (None, "b", "https://b.s3.eu-west-1.amazonaws.com/", ""),
            (None, "b.org", "https://s3.eu-west-1.amazonaws.com/", "/b.org"),
            (Some("http://store:9000"), "b", "http://store:9000/", "/b"),
            (Some("https://store/s3/"), "b", "https://store/s3/", "/s3/b"),
        ] {
            let found = address(endpoint.map(str::to_owned), "eu-west-1", bucket).expect("an address");
            assert_eq!((found.0.to_string().as_str(), found.1.as_str()), (url, root));
        }
        assert!(address(Some("store:9000".into()), "eu-west-1", "b").is_err());
    }
}
