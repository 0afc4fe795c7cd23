//! Configures AWS-LC as the crypto provider for rustls.

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, aws_lc_rs};

use crate::error::Error;
use crate::info::{Info, Version};

/// The algorithms that verify signatures.
pub(crate) fn algorithms() -> WebPkiSupportedAlgorithms {
    aws_lc_rs::default_provider().signature_verification_algorithms
}

/// Returns a crypto provider with only the cipher suites that the settings allow. As in Go, a configured list of cipher
/// suites does not restrict TLS 1.3.
pub(crate) fn allowed(info: &Info) -> Result<Arc<CryptoProvider>, Error> {
    let mut provider = aws_lc_rs::default_provider();
    let suites = &info.cipher_suites;
    if suites.given {
        provider.cipher_suites.retain(|suite| {
            let is_new = suite.tls13().is_some();
            is_new || suites.allowed.contains(&suite.suite())
        });
    }
    let newest = info.max_version.unwrap_or(Version::Tls13);
    if newest == Version::Tls12 && provider.cipher_suites.iter().all(|suite| suite.tls13().is_some()) {
        return Err(Error::Settings(format!(
            "none of --cipher-suites is supported for TLS1.2, and --tls-max-version allows nothing newer: {}",
            suites.absent.join(",")
        )));
    }
    Ok(Arc::new(provider))
}
