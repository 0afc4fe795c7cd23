//! Reads certificate files as a member does, in order to describe them. It keeps no private key.

use rustls::pki_types::CertificateDer;

use crate::certificate::expiry;
use crate::error::Error;
use crate::info::Info;
use crate::{files, provider, verify};

/// A certificate file that can be used.
#[derive(Debug)]
pub struct Inspected {
    /// When the file stops working, in seconds since 1970.
    pub expiry: Option<i64>,
    leaf: Option<CertificateDer<'static>>,
}

impl Inspected {
    /// Reads a chain. It stops working when any of its certificates expires.
    ///
    /// # Errors
    /// If a file cannot be read, or the private key does not match.
    pub fn pair(cert_file: &str, key_file: &str) -> Result<Inspected, Error> {
        let provider = provider::allowed(&Info::default())?;
        let pair = files::certified_key(cert_file, key_file, &provider)?;
        Ok(Inspected {
            expiry: pair.cert.iter().filter_map(expiry).min(),
            leaf: pair.cert.first().cloned(),
        })
    }

    /// Reads authorities. The last expiry counts, because an authority often stays in the file after its replacement.
    ///
    /// # Errors
    /// If the file cannot be read, or has no complete certificate.
    pub fn authorities(file: &str) -> Result<Inspected, Error> {
        Ok(Inspected {
            expiry: files::authorities(file, true)?.iter().filter_map(expiry).max(),
            leaf: None,
        })
    }

    /// Whether the first certificate of a chain is valid for a host name or an IP address.
    pub fn is_valid_for(&self, host: &str) -> bool {
        self.leaf
            .as_ref()
            .is_some_and(|leaf| verify::is_valid_for(leaf, host))
    }
}
