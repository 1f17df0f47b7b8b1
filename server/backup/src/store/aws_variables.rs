//! The `AWS_*` variables of the environment. None is ignored in silence: [`AwsVariables`] remembers which ones `s3.rs`
//! has asked for, and refuses or reports the others.

use std::collections::BTreeMap;
use std::ffi::OsString;

use daymark_admin::{Result, fail, require};

use super::transport::text_of;

/// Other programs take the address of the store from these. Without them, the backups would go to Amazon.
const OF_ENDPOINT: [&str; 4] = ["AWS_ENDPOINT", "AWS_ENDPOINTS", "AWS_S3_ENDPOINT", "AWS_S3_ENDPOINT_URL"];
/// These ask nothing of a client of S3. Amazon's platforms set some of them, and builds of the library AWS-LC others.
const UNRELATED: [&str; 6] =
    ["AWS_LC_", "AWS_PAGER", "AWS_DEFAULT_OUTPUT", "AWS_CLI_", "AWS_EXECUTION_ENV", "AWS_ENDPOINT_URL_"];

/// The variables that are set and not empty, each with whether it was asked for.
pub struct AwsVariables(BTreeMap<String, (OsString, bool)>);

impl AwsVariables {
    /// Keeps those of `environment` that begin with `AWS_`.
    pub fn new(environment: impl IntoIterator<Item = (OsString, OsString)>) -> Self {
        let all = environment.into_iter().map(|(name, value)| (name.to_string_lossy().into_owned(), (value, false)));
        Self(all.filter(|(name, (value, _))| name.starts_with("AWS_") && !value.is_empty()).collect())
    }

    /// The value of the first of these that is set. It overrides the others, so all count as obeyed.
    pub fn first(&mut self, names: &[&str]) -> Result<Option<String>> {
        let mut first = None;
        for name in names {
            if let Some((value, is_asked)) = self.0.get_mut(*name) {
                *is_asked = true;
                first.get_or_insert((name, value.clone()));
            }
        }
        first.map(|(name, value)| text_of(name, value)).transpose()
    }

    /// Whether a switch is on.
    pub fn is_true(&mut self, name: &str) -> Result<bool> {
        match self.first(&[name])?.map(|text| text.to_ascii_lowercase()).as_deref() {
            Some("true") => Ok(true),
            Some("false") | None => Ok(false),
            Some(text) => fail!(InvalidArgument, "{name} is {text:?}, and must be true or false"),
        }
    }

    /// Returns the names of the variables that nobody has asked for. Fails if a backup without one of them would go
    /// elsewhere, or be unencrypted. `has_endpoint` says whether the obeyed settings name the store.
    pub fn ignored(self, has_endpoint: bool) -> Result<Vec<String>> {
        let mut ignored = Vec::new();
        for (name, (value, _)) in self.0.into_iter().filter(|(_, (_, is_asked))| !is_asked) {
            require!(
                has_endpoint || !OF_ENDPOINT.contains(&name.as_str()),
                InvalidArgument,
                "{name} is not supported: give --s3-endpoint or AWS_ENDPOINT_URL, or unset it to use Amazon S3"
            );
            require!(
                !name.starts_with("AWS_SSE_"),
                InvalidArgument,
                "{name} is not supported: unset it, and use AWS_SERVER_SIDE_ENCRYPTION or --encrypt-to"
            );
            // EKS sets this. The service of tokens is always that of the region.
            let is_met = name == "AWS_STS_REGIONAL_ENDPOINTS" && value == "regional";
            if !is_met && !UNRELATED.iter().any(|start| name.starts_with(start)) {
                ignored.push(name);
            }
        }
        Ok(ignored)
    }
}
