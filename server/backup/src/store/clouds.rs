//! The settings of `gs://BUCKET/PREFIX`, for Google Cloud Storage, and of `az://CONTAINER/PREFIX`, for Azure Blob
//! Storage. They come from environment variables.

use daymark_admin::{Error, ErrorKind, Result, require};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;

use super::bucket::Store;
use super::transport::{self, RETRIES, Transport, long_variable, parse_url, variable};
use crate::error::{OfKind, OrFail};

/// The variables of Azure that the library interprets.
const AZURE_VARIABLES: [&str; 6] = [
    "AZURE_STORAGE_SAS_TOKEN",
    "AZURE_CLIENT_ID",
    "AZURE_CLIENT_SECRET",
    "AZURE_TENANT_ID",
    "AZURE_FEDERATED_TOKEN_FILE",
    "AZURE_AUTHORITY_HOST",
];

/// Creates the client of a bucket at Google.
pub fn google(bucket: &str, transport: Transport) -> Result<Store> {
    const ADVICE: &str = "check GOOGLE_APPLICATION_CREDENTIALS or the service account of this machine, and its rights";
    const VARIABLES: &str = "GOOGLE_APPLICATION_CREDENTIALS or GOOGLE_SERVICE_ACCOUNT_KEY";
    let mut builder = GoogleCloudStorageBuilder::new()
        .with_bucket_name(bucket)
        // Batches belong to Google's JSON API, which an endpoint of its XML API need not have.
        .with_disable_bulk_delete(true)
        .with_client_options(transport::options())
        .with_retry(RETRIES)
        .with_http_connector(transport);
    if let Some(url) = variable(&["GOOGLE_BASE_URL"])? {
        builder = builder.with_base_url(parse_url(&url)?.as_str().trim_end_matches('/'));
    }
    // The key itself, for a secret of Kubernetes that becomes variables. JSON may have line breaks.
    if let Some(key) = long_variable("GOOGLE_SERVICE_ACCOUNT_KEY")? {
        builder = builder.with_service_account_key(key);
    } else if let Some(path) = variable(&["GOOGLE_APPLICATION_CREDENTIALS"])? {
        builder = builder.with_application_credentials(path);
    }
    let store = builder
        .build()
        .map_err(|error| Error::new(ErrorKind::InvalidArgument, format!("{error}; check {VARIABLES}")))?;
    let credentials = store.credentials().clone();
    Ok(Store::new(store, credentials, ADVICE))
}

/// Creates the client of a container at Azure.
pub fn azure(container: &str, transport: Transport) -> Result<Store> {
    const ADVICE: &str = "check AZURE_STORAGE_KEY, AZURE_STORAGE_SAS_TOKEN or the identity in use, and its rights";
    // Azure's own tools use the first name of each pair, and other users of the library the second one.
    let account = variable(&["AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_ACCOUNT_NAME"])?;
    let key = variable(&["AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY"])?;
    let account =
        account.or_fail(ErrorKind::InvalidArgument, "the object store needs the variable AZURE_STORAGE_ACCOUNT")?;
    require!(
        account.chars().all(|c| c.is_ascii_alphanumeric()),
        InvalidArgument,
        "{account:?} is no name of a storage account"
    );
    let mut builder = MicrosoftAzureBuilder::new()
        .with_account(account)
        .with_container_name(container)
        .with_client_options(transport::options())
        .with_retry(RETRIES)
        .with_http_connector(transport);
    if let Some(key) = key {
        builder = builder.with_access_key(key);
    }
    if let Some(url) = variable(&["AZURE_STORAGE_ENDPOINT"])? {
        builder = builder.with_endpoint(parse_url(&url)?.as_str().trim_end_matches('/').to_owned());
    }
    if let Some(url) = variable(&["IDENTITY_ENDPOINT"])? {
        builder = builder.with_msi_endpoint(parse_url(&url)?);
    }
    for name in AZURE_VARIABLES {
        if let Some(value) = variable(&[name])? {
            builder = builder.with_config(name.to_ascii_lowercase().parse().of_kind(ErrorKind::Internal)?, value);
        }
    }
    let store = builder
        .build()
        .map_err(|error| Error::new(ErrorKind::InvalidArgument, format!("{error}; check the variables AZURE_*")))?;
    let credentials = store.credentials().clone();
    Ok(Store::new(store, credentials, ADVICE))
}
