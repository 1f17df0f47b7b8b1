//! The settings of `s3://BUCKET/PREFIX`, for Amazon S3 and compatible object stores: the options, the `AWS_*` variables,
//! and the address of the bucket.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use aws_lc_rs::digest;
use base64::prelude::{BASE64_STANDARD, Engine};
use daymark_admin::{Error, ErrorKind, Progress, Result, fail, require};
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

use super::aws_variables::AwsVariables;
use super::bucket::Store;
use super::transport::{self, RETRIES, Transport, parse_url};
use crate::error::OfKind;
use crate::event::Event;

/// The variables that the library interprets. Its other ones are for its own HTTP client, or contradict our flags.
const VARIABLES: [&str; 10] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_ROLE_ARN",
    "AWS_ROLE_SESSION_NAME",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    "AWS_REQUEST_PAYER",
];

/// What to do if no variable gives credentials, and the role of the machine fails.
const MACHINE_ADVICE: &str =
    "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give this machine a role with rights to the bucket";

/// The characters that a signature of S3 has encoded in a path.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// How an object store is reached. The key is in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct StoreOptions {
    /// The object store, as in `https://minio.example.org:9000`. Default: AWS_ENDPOINT_URL, or else Amazon S3.
    pub endpoint: Option<String>,
    /// The region of the bucket. Default: AWS_REGION, or else us-east-1.
    pub region: Option<String>,
    /// Where a request names the bucket. Default: AWS_S3_ADDRESSING_STYLE, or else auto.
    pub addressing_style: Option<AddressingStyle>,
    /// CA certificates for the object store, PEM. Default: AWS_CA_BUNDLE, or else those of this machine.
    pub cacert: Option<PathBuf>,
}

/// Where a request names the bucket.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AddressingStyle {
    /// In the host name for Amazon S3, and in the path for other stores.
    Auto,
    /// In the path.
    Path,
    /// In the host name.
    Virtual,
}

impl StoreOptions {
    /// The transport for a store that is not S3. Fails if a flag was given that such a store would ignore, because the
    /// backup would then go elsewhere than the operator thinks.
    pub(crate) fn other_transport(&self) -> Result<Transport> {
        require!(
            self.endpoint.is_none() && self.region.is_none() && self.addressing_style.is_none(),
            InvalidArgument,
            "--s3-endpoint, --s3-region and --s3-addressing-style are only for s3://BUCKET/PREFIX"
        );
        Ok(Transport::new(self.cacert.clone()))
    }

    /// Creates the client of `bucket`. The `AWS_*` variables supply the credentials, and the settings without a flag.
    pub(crate) fn open(&self, bucket: &str, progress: &Progress<Event>) -> Result<Store> {
        let Settings { builder, client, advice, ignored } = self.settings(bucket, std::env::vars_os())?;
        if !ignored.is_empty() {
            progress.report(Event::VariablesIgnored(ignored));
        }
        let store = builder
            .build()
            .map_err(|error| Error::new(ErrorKind::InvalidArgument, format!("{error}; check the variables AWS_*")))?;
        let credentials = client.credentials.get_or_init(|| store.credentials().clone()).clone();
        Ok(Store::new(store, credentials, advice))
    }

    fn settings(&self, bucket: &str, environment: impl Iterator<Item = (OsString, OsString)>) -> Result<Settings> {
        let mut variables = AwsVariables::new(environment);
        let region = self.region.clone().or(variables.first(&["AWS_REGION", "AWS_DEFAULT_REGION"])?);
        let region = region.unwrap_or_else(|| "us-east-1".to_owned());
        require!(!region.contains(char::is_control), InvalidArgument, "{region:?} is no region");
        let style = match (self.addressing_style, variables.first(&["AWS_S3_ADDRESSING_STYLE"])?) {
            (Some(style), _) => style,
            (None, None) => AddressingStyle::Auto,
            (None, Some(text)) => match text.to_ascii_lowercase().as_str() {
                "auto" => AddressingStyle::Auto,
                "path" => AddressingStyle::Path,
                "virtual" => AddressingStyle::Virtual,
                _ => fail!(InvalidArgument, "AWS_S3_ADDRESSING_STYLE is {text:?}, and must be auto, path or virtual"),
            },
        };
        let uses_urls = !variables.is_true("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS")?;
        let mut url_of =
            |service| Ok::<_, Error>(variables.first(&[service, "AWS_ENDPOINT_URL"])?.filter(|_| uses_urls));
        let (endpoint, sts) =
            (self.endpoint.clone().or(url_of("AWS_ENDPOINT_URL_S3")?), url_of("AWS_ENDPOINT_URL_STS")?);
        // Amazon's endpoints of S3, such as a private one, issue no credentials.
        let sts =
            sts.filter(|url| !(url.contains(".amazonaws.com") && url.split(['/', '.', '-']).any(|it| it == "s3")));
        let has_endpoint = endpoint.is_some();
        let cacert = self.cacert.clone().or(variables.first(&["AWS_CA_BUNDLE"])?.map(PathBuf::from));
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
            // An access key comes first, so the other sources of credentials have no effect beside it.
            let is_of_role = ["AWS_WEB_", "AWS_ROLE_", "AWS_CONTAINER_"].iter().any(|start| name.starts_with(start));
            if is_of_role && has(&builder, "AWS_ACCESS_KEY_ID") {
                continue;
            }
            if let Some(value) = variables.first(&[name])? {
                let is_header = matches!(name, "AWS_ACCESS_KEY_ID" | "AWS_SESSION_TOKEN");
                require!(
                    !is_header || value.is_ascii(),
                    InvalidArgument,
                    "the variable {name} has a character that is not ASCII, such as a no-break space"
                );
                builder = builder.with_config(name.to_ascii_lowercase().parse().of_kind(ErrorKind::Internal)?, value);
            }
        }
        let asks_sts = has(&builder, "AWS_WEB_IDENTITY_TOKEN_FILE") && !has(&builder, "AWS_ACCESS_KEY_ID");
        for name in ["AWS_USE_FIPS_ENDPOINT", "AWS_USE_DUALSTACK_ENDPOINT"] {
            if variables.is_true(name)? {
                require!(
                    has_endpoint,
                    InvalidArgument,
                    "{name} is not supported: name that endpoint with --s3-endpoint"
                );
                require!(
                    !asks_sts || sts.is_some(),
                    InvalidArgument,
                    "{name} is not supported: name that endpoint in AWS_ENDPOINT_URL_STS"
                );
            }
        }
        let sts = sts.or(region.starts_with("cn-").then(|| format!("https://sts.{region}.amazonaws.com.cn")));
        if let Some(url) = sts.filter(|_| asks_sts) {
            builder = builder.with_config(Key::StsEndpoint, without_slash(&parse_url(&url)?));
        }
        if let Some(url) = variables.first(&["AWS_EC2_METADATA_SERVICE_ENDPOINT"])? {
            builder = builder.with_metadata_endpoint(without_slash(&parse_url(&url)?));
        }
        let builder = with_encryption(builder, &mut variables)?;
        let advice = credentials_advice(&builder)?;
        // Other programs take any other value for false.
        let is_disabled =
            variables.first(&["AWS_EC2_METADATA_DISABLED"])?.is_some_and(|it| it.eq_ignore_ascii_case("true"));
        let ignored = variables.ignored(has_endpoint)?;
        require!(
            advice.is_some() || !(is_disabled || has(&builder, "AWS_SESSION_TOKEN")),
            InvalidArgument,
            "the object store needs the variables AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        );
        Ok(Settings { builder, client, advice: advice.unwrap_or(MACHINE_ADVICE), ignored })
    }
}

/// What the options and the variables ask for.
struct Settings {
    builder: AmazonS3Builder,
    client: WithMd5,
    /// What to do if the credentials fail.
    advice: &'static str,
    /// The variables that have no effect.
    ignored: Vec<String>,
}

/// Whether the library has got the variable `name`.
fn has(builder: &AmazonS3Builder, name: &str) -> bool {
    name.to_ascii_lowercase().parse().is_ok_and(|key| builder.get_config_value(&key).is_some())
}

/// Asks the store to encrypt, if a variable says so. The library would drop a key of KMS that comes without a method.
fn with_encryption(mut builder: AmazonS3Builder, variables: &mut AwsVariables) -> Result<AmazonS3Builder> {
    let (key, bucket_key) =
        (variables.first(&["AWS_SSE_KMS_KEY_ID"])?, variables.first(&["AWS_SSE_BUCKET_KEY_ENABLED"])?);
    let method = variables.first(&["AWS_SERVER_SIDE_ENCRYPTION"])?.or(key.as_ref().map(|_| "aws:kms".to_owned()));
    let is_kms = method.as_ref().is_some_and(|method| method.starts_with("aws:kms"));
    let bucket_key = bucket_key.filter(|value| is_kms || !value.eq_ignore_ascii_case("false"));
    require!(
        is_kms || (key.is_none() && bucket_key.is_none()),
        InvalidArgument,
        "AWS_SSE_KMS_KEY_ID and AWS_SSE_BUCKET_KEY_ENABLED need AWS_SERVER_SIDE_ENCRYPTION=aws:kms"
    );
    for (name, value) in
        [("server_side_encryption", method), ("sse_kms_key_id", key), ("sse_bucket_key_enabled", bucket_key)]
    {
        if let Some(value) = value {
            builder = builder.with_config(name.parse().of_kind(ErrorKind::Internal)?, value);
        }
    }
    Ok(builder)
}

/// What to do about the credentials that the variables give, or `None` if they give none. Fails if they are incomplete:
/// the library would go on to the role of the machine, which may be somebody else's.
fn credentials_advice(builder: &AmazonS3Builder) -> Result<Option<&'static str>> {
    let has = |name: &str| has(builder, name);
    let sources: [(&[&str], _); 4] = [
        (
            &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
            "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and the rights of that key",
        ),
        (
            &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
            "check AWS_WEB_IDENTITY_TOKEN_FILE, AWS_ROLE_ARN and AWS_ENDPOINT_URL_STS, and the trust policy and the \
             rights of that role",
        ),
        (&["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"], "check the role of this task, and its rights"),
        (
            &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
            "check the role of this pod, and its rights",
        ),
    ];
    if let Some((names, advice)) = sources.iter().find(|(names, _)| names.iter().any(|name| has(name))) {
        return match names.iter().find(|name| !has(name)) {
            Some(missing) => {
                Err(Error::new(ErrorKind::InvalidArgument, format!("the object store needs the variable {missing}")))
            }
            None => Ok(Some(advice)),
        };
    }
    Ok(None)
}

/// The URL of the bucket.
fn address(endpoint: Option<String>, region: &str, bucket: &str, style: AddressingStyle) -> Result<Url> {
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
    require!(
        server.domain().is_some(),
        InvalidArgument,
        "a bucket in the host name needs an endpoint with a name, not {server}"
    );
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
    async fn add_md5(&self, request: &mut HttpRequest, credentials: &AwsCredentialProvider) -> Result<()> {
        let body = request.body().clone().collect().await.of_kind(ErrorKind::Internal)?.to_bytes();
        let md5 = HeaderValue::try_from(BASE64_STANDARD.encode(Md5::digest(&body))).of_kind(ErrorKind::Internal)?;
        request.headers_mut().insert("content-md5", md5);
        request.headers_mut().remove(header::AUTHORIZATION);
        let (credential, sha256) = (
            credentials.get_credential().await.of_kind(ErrorKind::PermissionDenied)?,
            digest::digest(&digest::SHA256, &body),
        );
        AwsAuthorizer::new(&credential, "s3", &self.region)
            .try_authorize(request, Some(sha256.as_ref()))
            .of_kind(ErrorKind::Internal)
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

    const KEY: &str = "AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=s";
    const WEB: &str = "AWS_WEB_IDENTITY_TOKEN_FILE=token AWS_ROLE_ARN=role";

    /// No client is made, so nothing is sent anywhere.
    fn settings(variables: &str) -> Result<Settings> {
        let pairs = variables.split_whitespace().map(|pair| pair.split_once('=').expect("a pair"));
        StoreOptions::default().settings("b", pairs.map(|(name, value)| (name.into(), value.into())))
    }

    #[test]
    fn the_token_goes_where_the_variables_say() {
        let (all, own) = ("AWS_ENDPOINT_URL=https://all.localhost", "AWS_ENDPOINT_URL_STS=https://own.localhost");
        for (variables, expected) in [
            (all.to_owned(), Some("https://all.localhost")),
            (format!("{all} {own}"), Some("https://own.localhost")),
            ("AWS_ENDPOINT_URL_S3=https://store.localhost".to_owned(), None),
            ("AWS_ENDPOINT_URL=https://bucket.vpce-1.s3.eu-west-1.vpce.amazonaws.com".to_owned(), None),
            (format!("{all} {own} AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=true"), None),
        ] {
            let builder = settings(&format!("{WEB} {variables}")).expect("accepted").builder;
            assert_eq!(builder.get_config_value(&Key::StsEndpoint).as_deref(), expected, "{variables}");
        }
    }

    #[test]
    fn no_variable_is_ignored_in_silence() {
        let store = "AWS_ENDPOINT_URL_S3=https://store.localhost";
        for (others, variable, remedy) in [
            ("", "AWS_SESSION_TOKEN=t", "needs the variables AWS_ACCESS_KEY_ID"),
            (KEY, "AWS_ENDPOINT=https://store.localhost", "give --s3-endpoint"),
            (KEY, "AWS_USE_FIPS_ENDPOINT=true", "with --s3-endpoint"),
            (KEY, "AWS_USE_FIPS_ENDPOINT=yes", "true or false"),
            (&format!("{WEB} {store}"), "AWS_USE_DUALSTACK_ENDPOINT=true", "in AWS_ENDPOINT_URL_STS"),
            (KEY, "AWS_SSE_CUSTOMER_KEY_BASE64=a2V5", "or --encrypt-to"),
            ("AWS_SERVER_SIDE_ENCRYPTION=AES256", "AWS_SSE_KMS_KEY_ID=k", "=aws:kms"),
            (KEY, "AWS_SSE_BUCKET_KEY_ENABLED=true", "=aws:kms"),
        ] {
            let error = settings(&format!("{others} {variable}")).err().expect(variable).to_string();
            assert!(error.contains(remedy), "{variable}: {error}");
        }
        let quiet = "AWS_STS_REGIONAL_ENDPOINTS=regional AWS_REGION=a AWS_DEFAULT_REGION=a AWS_PAGER=less AWS_NEW= A=b";
        let all = format!("{KEY} {store} {quiet} AWS_USE_FIPS_ENDPOINT=true AWS_PROFILE=a AWS_MAX_ATTEMPTS=3");
        assert_eq!(settings(&all).expect("accepted").ignored, ["AWS_MAX_ATTEMPTS", "AWS_PROFILE"]);
        let beside = settings(&format!("{KEY} AWS_ROLE_ARN=r AWS_SSE_BUCKET_KEY_ENABLED=false")).expect("accepted");
        assert_eq!(beside.ignored, ["AWS_ROLE_ARN"]);
        assert_eq!(settings("AWS_PROFILE=a").expect("the machine's role").ignored, ["AWS_PROFILE"]);
    }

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
