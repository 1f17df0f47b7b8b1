//! The settings of `s3://BUCKET/PREFIX`, for Amazon S3 and compatible object stores: the flags, the `AWS_*` variables,
//! and the address of the bucket.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use anyhow::{anyhow, ensure};
use async_trait::async_trait;
use aws_lc_rs::digest;
use base64::prelude::{BASE64_STANDARD, Engine};
use clap::{Args, ValueEnum};
use http::{HeaderValue, Method, header};
use http_body_util::BodyExt;
use md5::{Digest, Md5};
use object_store::ClientOptions;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, AwsAuthorizer, AwsCredentialProvider};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use url::Url;

use super::bucket::Store;
use super::transport::{self, RETRIES, Transport, parse_url, variable};

/// The variables that the library interprets. Its other ones are for its own HTTP client, or contradict our flags.
const VARIABLES: [&str; 11] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_ROLE_ARN",
    "AWS_ROLE_SESSION_NAME",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    "AWS_SERVER_SIDE_ENCRYPTION",
    "AWS_SSE_KMS_KEY_ID",
];

/// The characters that a signature of S3 has encoded in a path.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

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
    /// Where a request names the bucket. Default: AWS_S3_ADDRESSING_STYLE, or else auto.
    #[arg(long, value_name = "STYLE", value_enum)]
    s3_addressing_style: Option<AddressingStyle>,
    /// CA certificates for the object store, PEM. Default: AWS_CA_BUNDLE, or else those of this machine.
    #[arg(long, value_name = "FILE")]
    s3_cacert: Option<PathBuf>,
}

#[derive(ValueEnum, Copy, Clone, Debug, PartialEq, Eq)]
enum AddressingStyle {
    /// In the host name for Amazon S3, and in the path for other stores.
    Auto,
    /// In the path.
    Path,
    /// In the host name.
    Virtual,
}

impl Flags {
    /// The transport for a store that is not S3. Fails if a flag was given that such a store would ignore, because the
    /// backup would then go elsewhere than the operator thinks.
    pub fn other_transport(&self) -> anyhow::Result<Transport> {
        ensure!(
            self.s3_endpoint.is_none() && self.s3_region.is_none() && self.s3_addressing_style.is_none(),
            "--s3-endpoint, --s3-region and --s3-addressing-style are only for s3://BUCKET/PREFIX"
        );
        Ok(Transport::new(self.s3_cacert.clone()))
    }

    /// Creates the client of `bucket`. The `AWS_*` variables supply the credentials, and the settings without a flag.
    pub fn open(&self, bucket: &str) -> anyhow::Result<Store> {
        let region = self.s3_region.clone().or(variable(&["AWS_REGION", "AWS_DEFAULT_REGION"])?);
        let region = region.unwrap_or_else(|| "us-east-1".to_owned());
        ensure!(!region.contains(char::is_control), "{region:?} is no region");
        let style = match (self.s3_addressing_style, variable(&["AWS_S3_ADDRESSING_STYLE"])?) {
            (Some(style), _) => style,
            (None, None) => AddressingStyle::Auto,
            (None, Some(text)) => AddressingStyle::from_str(&text, true)
                .map_err(|_| anyhow!("AWS_S3_ADDRESSING_STYLE is {text:?}, and must be auto, path or virtual"))?,
        };
        let endpoint = self.s3_endpoint.clone().or(variable(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"])?);
        let cacert = self.s3_cacert.clone().or(variable(&["AWS_CA_BUNDLE"])?.map(PathBuf::from));
        let client = WithMd5 { transport: Transport::new(cacert), region: region.clone(), credentials: Arc::default() };
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_region(&region)
            // With this style, the library takes the endpoint for the whole address of the bucket.
            .with_virtual_hosted_style_request(true)
            .with_endpoint(without_slash(&address(endpoint, &region, bucket, style)?))
            // Not every store can delete several objects in one request.
            .with_disable_bulk_delete(true)
            .with_client_options(transport::options())
            .with_retry(RETRIES)
            .with_http_connector(client.clone());
        for name in VARIABLES {
            if let Some(value) = variable(&[name])? {
                builder = builder.with_config(name.to_ascii_lowercase().parse()?, value);
            }
        }
        let sts = variable(&["AWS_ENDPOINT_URL_STS"])?;
        if let Some(url) = sts.or(region.starts_with("cn-").then(|| format!("https://sts.{region}.amazonaws.com.cn"))) {
            builder = builder.with_config(Key::StsEndpoint, without_slash(&parse_url(&url)?));
        }
        if let Some(url) = variable(&["AWS_EC2_METADATA_SERVICE_ENDPOINT"])? {
            builder = builder.with_metadata_endpoint(without_slash(&parse_url(&url)?));
        }
        let advice = credentials_advice(&builder)?;
        let store = builder.build().map_err(|error| anyhow!("{error}; check the variables AWS_*"))?;
        let credentials = client.credentials.get_or_init(|| store.credentials().clone()).clone();
        Ok(Store::new(store, credentials, advice))
    }
}

/// What to do about the credentials that the library will use. Fails if their variables are incomplete: the library
/// would go on to the role of the machine, which may be somebody else's.
fn credentials_advice(builder: &AmazonS3Builder) -> anyhow::Result<&'static str> {
    let has = |name: &str| name.to_ascii_lowercase().parse().is_ok_and(|key| builder.get_config_value(&key).is_some());
    let sources: [(&[&str], _); 4] = [
        (
            &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
            "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and the rights of that key",
        ),
        (
            &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
            "check AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN, and the trust policy and the rights of that role",
        ),
        (&["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"], "check the role of this task, and its rights"),
        (
            &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
            "check the role of this pod, and its rights",
        ),
    ];
    if let Some((names, advice)) = sources.iter().find(|(names, _)| names.iter().any(|name| has(name))) {
        return match names.iter().find(|name| !has(name)) {
            Some(missing) => Err(anyhow!("the object store needs the variable {missing}")),
            None => Ok(advice),
        };
    }
    let is_disabled = variable(&["AWS_EC2_METADATA_DISABLED"])?.is_some_and(|text| text.eq_ignore_ascii_case("true"));
    ensure!(!is_disabled, "the object store needs the variables AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY");
    Ok("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give this machine a role with rights to the bucket")
}

/// The URL of the bucket.
fn address(endpoint: Option<String>, region: &str, bucket: &str, style: AddressingStyle) -> anyhow::Result<Url> {
    let is_in_host = match style {
        // Amazon's certificate fits only bucket names without dots.
        AddressingStyle::Auto => endpoint.is_none() && !bucket.contains('.'),
        style => style == AddressingStyle::Virtual,
    };
    let domain = if region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
    let server = parse_url(&endpoint.unwrap_or_else(|| format!("https://s3.{region}.{domain}")))?;
    let bucket = utf8_percent_encode(bucket, RESERVED);
    if !is_in_host {
        return parse_url(&format!("{}/{bucket}", without_slash(&server)));
    }
    ensure!(server.domain().is_some(), "a bucket in the host name needs an endpoint with a name, not {server}");
    parse_url(&format!("{}://{bucket}.{}{}", server.scheme(), server.authority(), server.path()))
}

fn without_slash(url: &Url) -> &str {
    url.as_str().trim_end_matches('/')
}

/// Adds `Content-MD5` to each upload. Buckets with Object Lock demand a checksum, and the library offers only newer
/// ones, which not every store knows. The header has to be signed, so the request is signed again.
#[derive(Clone, Debug)]
struct WithMd5 {
    transport: Transport,
    region: String,
    /// Set once the library has made them, which needs this client.
    credentials: Arc<OnceLock<AwsCredentialProvider>>,
}

impl WithMd5 {
    async fn add_md5(&self, request: &mut HttpRequest, credentials: &AwsCredentialProvider) -> anyhow::Result<()> {
        let body = request.body().clone().collect().await?.to_bytes();
        let md5 = HeaderValue::try_from(BASE64_STANDARD.encode(Md5::digest(&body)))?;
        request.headers_mut().insert("content-md5", md5);
        request.headers_mut().remove(header::AUTHORIZATION);
        let (credential, sha256) = (credentials.get_credential().await?, digest::digest(&digest::SHA256, &body));
        Ok(AwsAuthorizer::new(&credential, "s3", &self.region).try_authorize(request, Some(sha256.as_ref()))?)
    }
}

#[async_trait]
impl HttpService for WithMd5 {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // The request for a token of the metadata service is a PUT, too, but has no signature.
        let is_upload = request.method() == Method::PUT && request.headers().contains_key(header::AUTHORIZATION);
        if let Some(credentials) = self.credentials.get().filter(|_| is_upload) {
            let added = self.add_md5(&mut request, credentials).await;
            added.map_err(|error| HttpError::new_boxed(HttpErrorKind::Unknown, error.into()))?;
        }
        self.transport.call(request).await
    }
}

impl HttpConnector for WithMd5 {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Self { transport: self.transport.with_options(options), ..self.clone() }))
    }
}

#[cfg(test)]
mod tests {
    use super::AddressingStyle::{Auto, Path, Virtual};
    use super::*;

    #[test]
    fn amazon_has_the_bucket_in_the_host_and_others_in_the_path() {
        for (endpoint, bucket, style, url) in [
            (None, "b", Auto, "https://b.s3.eu-west-1.amazonaws.com"),
            (None, "b", Path, "https://s3.eu-west-1.amazonaws.com/b"),
            (None, "b.org", Auto, "https://s3.eu-west-1.amazonaws.com/b.org"),
            (Some("http://store:9000"), "b", Auto, "http://store:9000/b"),
            (Some("http://store:9000"), "b", Virtual, "http://b.store:9000"),
            (Some("https://store/s3/"), "b", Auto, "https://store/s3/b"),
            (Some("https://Store:443"), "tenant:b", Auto, "https://store/tenant%3Ab"),
        ] {
            let found = address(endpoint.map(str::to_owned), "eu-west-1", bucket, style).expect("an address");
            assert_eq!(without_slash(&found), url);
        }
        for (endpoint, style) in [("store:9000", Auto), ("http://store:99999", Auto), ("http://127.0.0.1", Virtual)] {
            assert!(address(Some(endpoint.into()), "eu-west-1", "b", style).is_err(), "{endpoint}");
        }
    }
}
