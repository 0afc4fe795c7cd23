//! Inspects certificate files for diagnostics, loading them exactly as a member would. Private keys are not retained.

use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::asn1_rs::{Oid, oid};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::public_key::PublicKey;

use crate::certificate::{Use, expiry};
use crate::error::Error;
use crate::info::Info;
use crate::{files, provider, verify};

/// The OIDs of ML-DSA-44, ML-DSA-65 and ML-DSA-87, which are the same for keys and for signatures (RFC 9881).
const ML_DSA: [Oid<'static>; 3] = [
    oid!(2.16.840.1.101.3.4.3.17),
    oid!(2.16.840.1.101.3.4.3.18),
    oid!(2.16.840.1.101.3.4.3.19),
];

/// The certificates from a file that loaded successfully.
#[derive(Debug)]
pub struct Inspected {
    /// When the certificates in the file expire, in seconds since 1970.
    pub expiry: Option<i64>,
    certificates: Vec<CertificateDer<'static>>,
}

impl Inspected {
    /// Reads a certificate chain and its private key. The chain expires as soon as any of its certificates does.
    ///
    /// # Errors
    /// If a file cannot be read, or the private key does not match.
    pub fn pair(cert_file: &str, key_file: &str) -> Result<Inspected, Error> {
        let provider = provider::allowed(&Info::default())?;
        let pair = files::certified_key(cert_file, key_file, &provider)?;
        Ok(Inspected {
            expiry: pair.cert.iter().filter_map(expiry).min(),
            certificates: pair.cert.clone(),
        })
    }

    /// Reads a CA bundle. Its expiry is that of the longest-lived CA, because old CAs often stay in the file after
    /// being replaced.
    ///
    /// # Errors
    /// If the file cannot be read, or has no complete certificate.
    pub fn authorities(file: &str) -> Result<Inspected, Error> {
        let certificates = files::authorities(file, true)?;
        Ok(Inspected {
            expiry: certificates.iter().filter_map(expiry).max(),
            certificates,
        })
    }

    /// Whether a member that trusts `ca_file` would reject this chain for the `wanted` use.
    ///
    /// Expiry doesn't count as a rejection, because it is reported separately. An expired chain is therefore verified
    /// at the last second of its validity instead of at `now`. An unreadable CA file doesn't count as a rejection
    /// either.
    pub fn is_refused(&self, ca_file: &str, wanted: Use, now: Duration) -> bool {
        let (Ok(authorities), [leaf, intermediates @ ..]) =
            (verify::Authorities::load(ca_file, true), &self.certificates[..])
        else {
            return false;
        };
        let expiry = self.expiry.and_then(|seconds| u64::try_from(seconds).ok());
        let time = expiry.map_or(now, |seconds| now.min(Duration::from_secs(seconds)));
        !authorities.accepts(leaf, intermediates, wanted, UnixTime::since_unix_epoch(time))
    }

    /// Whether a certificate of this chain names an authority in `ca_file` as its issuer. Nothing is verified.
    pub fn claims_issuer_in(&self, ca_file: &str) -> bool {
        let Ok(authorities) = verify::Authorities::load(ca_file, true) else {
            return false;
        };
        parsed(authorities.certificates())
            .any(|ca| parsed(&self.certificates).any(|cert| cert.issuer().as_raw() == ca.subject().as_raw()))
    }

    /// Describes the first feature of these certificates that etcd accepts but Mainstay doesn't, if there is one.
    pub fn unsupported(&self) -> Option<&'static str> {
        parsed(&self.certificates).find_map(|cert| {
            let constraints = cert.name_constraints().ok().flatten().map(|found| found.value);
            let mut limits = constraints
                .iter()
                .flat_map(|limits| limits.permitted_subtrees.iter().chain(&limits.excluded_subtrees))
                .flatten();
            match cert.public_key().parsed() {
                Ok(PublicKey::RSA(key)) if key.modulus.len() < 2048 / 8 => {
                    Some("an RSA key of less than 2,048 bits, whose signatures Mainstay refuses")
                }
                Ok(PublicKey::EC(point)) if point.key_size() < 256 => {
                    Some("a key on the curve P-224, whose signatures Mainstay refuses")
                }
                _ if limits.any(|limit| !matches!(limit.base, GeneralName::DNSName(_) | GeneralName::IPAddress(_))) => Some(
                    "name constraints on something other than DNS names and IP addresses, for which Mainstay refuses \
                     certificates that etcd accepts",
                ),
                _ => None,
            }
        })
    }

    /// Whether any of these certificates has an ML-DSA key or signature, which etcd can't use.
    pub fn uses_ml_dsa(&self) -> bool {
        parsed(&self.certificates).any(|cert| {
            [&cert.public_key().algorithm, &cert.signature_algorithm]
                .iter()
                .any(|used| ML_DSA.contains(&used.algorithm))
        })
    }

    /// Whether the first certificate of a chain is valid for a host name or an IP address.
    pub fn is_valid_for(&self, host: &str) -> bool {
        self.certificates
            .first()
            .is_some_and(|leaf| verify::is_valid_for(leaf, host))
    }
}

fn parsed<'a>(certificates: &'a [CertificateDer<'static>]) -> impl Iterator<Item = X509Certificate<'a>> {
    certificates
        .iter()
        .filter_map(|der| Some(X509Certificate::from_der(der).ok()?.1))
}
