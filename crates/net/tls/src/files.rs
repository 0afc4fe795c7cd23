//! Reads certificates, keys and CA certificates from PEM files, as Go's `tls.X509KeyPair` and etcd's `NewCertPool` do.

use std::fs;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{PemObject, SectionKind};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use rustls::{Error as RustlsError, InconsistentKeys};

use crate::error::Error;
use crate::webpki_gaps;

/// The maximum size of a PEM file, about four times that of a bundle of all public CAs.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// File metadata that reveals whether a file has changed, without reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    inode: u64,
    bytes: u64,
    modified_ns: (i64, i64),
    changed_ns: (i64, i64),
}

impl Stamp {
    /// Reads the metadata of a file; `None` if that fails.
    pub(crate) fn of(path: &Path) -> Option<Stamp> {
        let meta = fs::metadata(path).ok()?;
        Some(Stamp {
            inode: meta.ino(),
            bytes: meta.len(),
            modified_ns: (meta.mtime(), meta.mtime_nsec()),
            changed_ns: (meta.ctime(), meta.ctime_nsec()),
        })
    }
}

/// Reads a file of at most `bytes_max` bytes.
pub(crate) fn read(path: &Path, bytes_max: u64) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    fs::File::open(path)
        .and_then(|file| file.take(bytes_max + 1).read_to_end(&mut bytes))
        .map_err(|error| Error::file(path, &error))?;
    if bytes.len() as u64 > bytes_max {
        let error = std::io::Error::other(format!("the file is larger than {bytes_max} bytes"));
        return Err(Error::file(path, &error));
    }
    Ok(bytes)
}

/// Reads a certificate with its chain, and its key.
pub(crate) fn certified_key(
    cert_file: &str,
    key_file: &str,
    provider: &CryptoProvider,
) -> Result<Arc<CertifiedKey>, Error> {
    let cert_pem = read(Path::new(cert_file), FILE_BYTES_MAX)?;
    let key_pem = read(Path::new(key_file), FILE_BYTES_MAX)?;
    let chain = chain(&cert_pem)?;
    let key = key(&key_pem)?;
    let content = |text: &str| Error::Content(text.to_string());
    if let Some(public_key) = chain.first().and_then(webpki_gaps::public_key) {
        let loaded = provider.key_provider.load_private_key(key);
        let key = loaded.map_err(|_| content("tls: failed to parse private key"))?;
        if key.public_key() != Some(public_key) {
            return Err(content("tls: private key does not match public key"));
        }
        return Ok(Arc::new(CertifiedKey::new(chain, key)));
    }
    match CertifiedKey::from_der(chain, key, provider) {
        Ok(certified) => Ok(Arc::new(certified)),
        Err(RustlsError::InconsistentKeys(InconsistentKeys::KeyMismatch)) => {
            Err(content("tls: private key does not match public key"))
        }
        Err(RustlsError::InvalidCertificate(error)) => {
            Err(Error::Content(format!("x509: malformed certificate: {error:?}")))
        }
        Err(_) => Err(content("tls: failed to parse private key")),
    }
}

/// The kinds of the sections of a PEM file, in order.
fn kinds(pem: &[u8]) -> Vec<SectionKind> {
    <(SectionKind, Vec<u8>)>::pem_slice_iter(pem)
        .filter_map(|section| section.ok().map(|(kind, _)| kind))
        .collect()
}

fn chain(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    let chain: Vec<_> = CertificateDer::pem_slice_iter(pem)
        .filter_map(Result::ok)
        .collect();
    if !chain.is_empty() {
        return Ok(chain);
    }
    let kinds = kinds(pem);
    let text = if kinds.iter().any(is_key) {
        "tls: failed to find certificate PEM data in certificate input, but did find a private key; PEM inputs may have been switched"
    } else {
        "tls: failed to find any PEM data in certificate input"
    };
    Err(Error::Content(text.into()))
}

fn is_key(kind: &SectionKind) -> bool {
    matches!(
        kind,
        SectionKind::PrivateKey | SectionKind::RsaPrivateKey | SectionKind::EcPrivateKey
    )
}

fn key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, Error> {
    // Go accepts any PEM label that ends in "PRIVATE KEY" and tries every key format, so normalise the label.
    let relabel = |line: &str| match line.trim_end().strip_suffix(" PRIVATE KEY-----") {
        Some(start) if !start.contains("ENCRYPTED") => {
            format!(
                "{} PRIVATE KEY-----\n",
                start.split(' ').next().unwrap_or_default()
            )
        }
        _ => format!("{line}\n"),
    };
    let text: String = String::from_utf8_lossy(pem).lines().map(relabel).collect();
    if let Ok(key) = PrivateKeyDer::from_pem_slice(text.as_bytes()) {
        return Ok(PrivateKeyDer::try_from(key.secret_der().to_vec()).unwrap_or(key));
    }
    let text = if kinds(pem).contains(&SectionKind::Certificate) {
        "tls: found a certificate rather than a key in the PEM for the private key"
    } else {
        "tls: failed to find any PEM data in key input"
    };
    Err(Error::Content(text.into()))
}

/// Reads all CA certificates from a PEM file. As in etcd, an empty file is fine, but any other kind of section (such as
/// a key) is an error.
///
/// With `must_be_complete`, an empty or truncated file is an error too. Reloads need this, because reading a
/// half-written file would otherwise drop trusted CAs for a moment.
pub(crate) fn authorities(file: &str, must_be_complete: bool) -> Result<Vec<CertificateDer<'static>>, Error> {
    let pem = read(Path::new(file), FILE_BYTES_MAX)?;
    if kinds(&pem).iter().any(|kind| *kind != SectionKind::Certificate) {
        return Err(Error::Content("x509: malformed tbs certificate".into()));
    }
    let sections: Vec<_> = CertificateDer::pem_slice_iter(&pem).collect();
    if must_be_complete && (sections.is_empty() || sections.iter().any(Result::is_err)) {
        return Err(Error::Content(
            "the file has no certificate, or an incomplete one".into(),
        ));
    }
    Ok(sections.into_iter().filter_map(Result::ok).collect())
}
