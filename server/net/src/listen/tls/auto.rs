//! Creates the self-signed certificate for `--auto-tls` and `--peer-auto-tls`. The TLS setup calls [`certificate`] when
//! the member starts, and gets the paths of two files: the certificate and its private key. The setup then reads these
//! files as if the operator had supplied them. The files are stored below the data directory and reused until the
//! certificate has expired. A client that wants to verify the member needs a copy of the certificate.

use std::fs;
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use daymark_tls::{Certificate, certificates};
use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose};

use super::files::TlsError;

const REMEDY: &str = "make the data directory writable for this user, or give --cert-file and --key-file";

/// Returns the paths of the certificate and of its private key in `directory`, in this order. If a file is missing or
/// the certificate has expired, first creates a new key and a certificate for `hosts`, which are host names or IP
/// addresses.
pub(super) fn certificate(
    directory: &Path,
    hosts: &[String],
    validity_years: u32,
) -> Result<(PathBuf, PathBuf), TlsError> {
    let (certificate, key) = (directory.join("cert.pem"), directory.join("key.pem"));
    let refused = |error: &dyn std::fmt::Display| {
        TlsError::new(format!("cannot make a certificate in {}: {error}", directory.display()), REMEDY)
    };
    // Clients may trust exactly this certificate, so an error of the disk must not replace it.
    let exists = |path| match fs::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        read => read.map(|_| true).map_err(|error| refused(&error)),
    };
    if exists(&certificate)? && exists(&key)? && is_current(&certificate) {
        return Ok((certificate, key));
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(|error| refused(&error))?;
    let (certificate_pem, key_pem) = make(hosts, validity_years).map_err(|error| refused(&error))?;
    // The certificate is written last, so that an interrupted start leaves no valid certificate without its key.
    write(&key, key_pem.as_bytes(), 0o600).map_err(|error| refused(&error))?;
    write(&certificate, certificate_pem.as_bytes(), 0o644).map_err(|error| refused(&error))?;
    tracing::warn!(path = %certificate.display(), hosts = ?hosts, validity_years, "made a certificate for --auto-tls");
    Ok((certificate, key))
}

fn make(hosts: &[String], validity_years: u32) -> Result<(String, String), rcgen::Error> {
    let mut parameters = CertificateParams::new(hosts.to_vec())?;
    let mut name = DistinguishedName::new();
    // The certificate has no common name, so it identifies no user.
    name.push(DnType::OrganizationName, "etcd");
    parameters.distinguished_name = name;
    let now = SystemTime::now();
    parameters.not_before = now.into();
    parameters.not_after = (now + Duration::from_secs(u64::from(validity_years) * 365 * 24 * 3600)).into();
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let key = KeyPair::generate()?;
    let certificate = parameters.self_signed(&key)?;
    Ok((certificate.pem(), key.serialize_pem()))
}

/// Whether there is a certificate that has not expired. One that is not valid yet is kept, because the clock may be
/// slow.
fn is_current(path: &Path) -> bool {
    let Ok(chain) = certificates(path) else { return false };
    let end =
        chain.first().and_then(|first| Certificate::read(first).ok()).map(|certificate| certificate.not_after().0);
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    end.is_some_and(|end| end >= now.as_secs().cast_signed())
}

fn write(path: &Path, bytes: &[u8], mode: u32) -> std::io::Result<()> {
    // An existing file would keep its mode.
    match fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_cannot_be_read_is_not_replaced() {
        for name in ["cert.pem", "key.pem"] {
            let directory = tempfile::tempdir().expect("directory");
            let open = || certificate(directory.path(), &["localhost".to_owned()], 1);
            assert!(open().is_ok());
            let path = directory.path().join(name);
            fs::remove_file(&path).expect("removed");
            std::os::unix::fs::symlink(name, &path).expect("a link to itself");
            assert!(open().is_err() && path.is_symlink(), "{name}");
        }
    }

    #[test]
    fn only_an_expired_certificate_is_replaced() {
        const DAY: Duration = Duration::from_secs(24 * 3600);
        let directory = tempfile::tempdir().expect("directory");
        let path = directory.path().join("cert.pem");
        assert!(!is_current(&path), "there is none");
        let (now, key) = (SystemTime::now(), KeyPair::generate().expect("key"));
        for (begin, end, is_kept) in [(now + DAY, now + 2 * DAY, true), (now - 2 * DAY, now - DAY, false)] {
            let mut parameters = CertificateParams::new(["localhost".to_owned()]).expect("name");
            parameters.not_before = begin.into();
            parameters.not_after = end.into();
            let certificate = parameters.self_signed(&key).expect("certificate");
            fs::write(&path, certificate.pem()).expect("written");
            assert_eq!(is_current(&path), is_kept, "{end:?}");
        }
    }
}
