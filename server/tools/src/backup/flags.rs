//! The flags that several backup commands share: the object store, the keys, and the choice of a state.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, anyhow};
use clap::{Args, ValueEnum};
use daymark_backup::{Choice, Identities, Location, NewestBackup, Recipients, Time};

use crate::blocking::Background;
use crate::etcd_snapshot::{input, progress};
use crate::times::parse_restore_time;

/// How an object store is reached. The key is in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
#[derive(Args, Clone, Debug)]
#[group(id = "object-store")]
pub struct StoreFlags {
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

impl StoreFlags {
    /// The location `text`, whose events are printed.
    pub fn location(&self, text: &str, runtime: &Background) -> Location {
        let mut location = Location::new(text, runtime.handle());
        location.progress = progress::display();
        location.store.endpoint.clone_from(&self.s3_endpoint);
        location.store.region.clone_from(&self.s3_region);
        location.store.cacert.clone_from(&self.s3_cacert);
        location.store.addressing_style = self.s3_addressing_style.map(|style| match style {
            AddressingStyle::Auto => daymark_backup::AddressingStyle::Auto,
            AddressingStyle::Path => daymark_backup::AddressingStyle::Path,
            AddressingStyle::Virtual => daymark_backup::AddressingStyle::Virtual,
        });
        location
    }

    /// Like [`Self::location`], for a command that reads the data itself. `-` is a snapshot on standard input.
    pub fn source(
        &self,
        text: &str,
        keys: &DecryptFlags,
        scratch_dir: Option<&Path>,
        runtime: &Background,
    ) -> anyhow::Result<Location> {
        let mut location = self.location(text, runtime);
        if text == "-" {
            location.set_snapshot(input::stdin()?);
        }
        if !location.is_snapshot() {
            location.identities = Arc::new(keys.identities()?);
        }
        if let Some(dir) = scratch_dir {
            location.scratch_dir = dir.into();
        }
        Ok(location)
    }
}

/// The flags that make `daymark backup run` encrypt.
#[derive(Args, Clone, Debug)]
pub struct EncryptFlags {
    /// Encrypt to this public key of age, as in age1..., or to those in this file. May be repeated. Default:
    /// DAYMARK_BACKUP_ENCRYPT_TO, with commas between keys.
    #[arg(long, value_name = "KEY")]
    encrypt_to: Vec<String>,
}

impl EncryptFlags {
    /// Returns `None` if nothing is to be encrypted.
    pub fn recipients(&self) -> anyhow::Result<Option<Recipients>> {
        if !self.encrypt_to.is_empty() {
            return Ok(Some(Recipients::parse(&self.encrypt_to)?));
        }
        Ok(variable("DAYMARK_BACKUP_ENCRYPT_TO")?.as_deref().map(Recipients::parse_list).transpose()?)
    }
}

/// The flags of the commands that read encrypted backups.
#[derive(Args, Clone, Debug)]
pub struct DecryptFlags {
    /// Decrypt with the private keys in this file of age-keygen. May be repeated. Default: the private key in
    /// DAYMARK_BACKUP_IDENTITY.
    #[arg(long, value_name = "FILE")]
    identity: Vec<PathBuf>,
}

impl DecryptFlags {
    fn identities(&self) -> anyhow::Result<Identities> {
        let mut identities = Identities::default();
        self.identity.iter().try_for_each(|path| identities.add_file(path))?;
        if self.identity.is_empty()
            && let Some(text) = variable("DAYMARK_BACKUP_IDENTITY")?
        {
            identities.add(&text).context("DAYMARK_BACKUP_IDENTITY")?;
        }
        Ok(identities)
    }
}

/// A value that is not text must not count as unset, because the backup would then be unencrypted.
fn variable(name: &str) -> anyhow::Result<Option<String>> {
    let value = std::env::var_os(name).filter(|value| !value.is_empty());
    value.map(|value| value.into_string().map_err(|_| anyhow!("the variable {name} is not text in UTF-8"))).transpose()
}

/// The flags that choose a state.
#[derive(Args, Copy, Clone, Debug)]
pub struct ChoiceFlags {
    /// Restore the state at this time, as in 14:05 (today), "2026-03-01 14:05" (both local) or 2026-03-01T14:05Z.
    /// Default: the newest.
    #[arg(long, value_parser = time)]
    time: Option<Time>,
    /// Restore the state at this revision.
    #[arg(long, conflicts_with = "time", value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    /// Look only at this series, as daymark backup list names it. Each restore or rebuild of a cluster begins a new one.
    #[arg(long, value_name = "NAME", value_parser = series_id)]
    series: Option<u32>,
}

impl From<ChoiceFlags> for Choice {
    fn from(flags: ChoiceFlags) -> Self {
        let mut choice = Self::default();
        choice.time = flags.time;
        choice.revision = flags.revision;
        choice.series = flags.series;
        choice
    }
}

fn time(text: &str) -> Result<Time, String> {
    parse_restore_time(text).map(|time| Time(time.as_millisecond()))
}

pub fn series_id(text: &str) -> Result<u32, &'static str> {
    u32::from_str_radix(text, 16)
        .map_err(|_| "eight hexadecimal digits are expected, as daymark backup list shows them")
}

/// The flags of a command that may look at backups.
#[derive(Args, Clone, Debug)]
pub struct BackupsFlags {
    /// Also check that this cluster can be restored from these backups: a directory, or an s3://, gs:// or az:// URL.
    #[arg(long, value_name = "PLACE")]
    pub backups: Option<String>,
    #[command(flatten)]
    store: StoreFlags,
}

impl BackupsFlags {
    /// Returns `None` without `--backups`, and an error if a restore of the newest state would be refused. This blocks.
    pub fn newest(&self) -> Option<anyhow::Result<NewestBackup>> {
        let read = |text: &str| Ok(daymark_backup::newest(&self.store.location(text, &Background::start()?))?);
        self.backups.as_deref().map(read)
    }
}
