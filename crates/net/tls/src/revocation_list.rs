//! Revocation lists as etcd uses them (transport/listener_tls.go `checkCRL`): only the serial numbers in the file
//! count. Issuer, signature and dates are ignored.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;

use gocompat::hex;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use crate::error::Error;
use crate::files;

/// The maximum size of a CRL file, enough for well over a million certificates. etcd has no limit, but it parses the whole
/// file at every handshake, and we only do when the file has changed.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// The revocation list, or the error that prevented us from reading it at startup.
pub(crate) type Revocations = Result<Arc<RevokedSerials>, Error>;

/// The serial numbers of revoked certificates.
#[derive(Debug)]
pub(crate) struct RevokedSerials(HashSet<Box<[u8]>>);

impl RevokedSerials {
    /// Reads a file that holds either one revocation list in DER format, or one or more in PEM format (which is what
    /// openssl writes).
    pub(crate) fn read(file: &str) -> Result<RevokedSerials, Error> {
        RevokedSerials::parse(&files::read(Path::new(file), FILE_BYTES_MAX)?)
    }

    fn parse(bytes: &[u8]) -> Result<RevokedSerials, Error> {
        let malformed = || Error::Content("x509: malformed crl".into());
        let mut serials = HashSet::new();
        let mut add = |der: &[u8]| {
            let (_, list) = CertificateRevocationList::from_der(der).map_err(|_| malformed())?;
            serials.extend(
                list.iter_revoked_certificates()
                    .map(|revoked| without_zeros(revoked.raw_serial()).into()),
            );
            Ok(())
        };
        if add(bytes).is_ok() {
            return Ok(RevokedSerials(serials));
        }
        let mut count = 0;
        for list in CertificateRevocationListDer::pem_slice_iter(bytes) {
            add(&list.map_err(|_| malformed())?)?;
            count += 1;
        }
        match count {
            0 => Err(malformed()),
            _ => Ok(RevokedSerials(serials)),
        }
    }

    /// Finds the first certificate that is revoked or can't be parsed. Returns its serial number, or "unknown" if it
    /// can't be parsed.
    pub(crate) fn find(&self, shown: &[&CertificateDer<'_>]) -> Option<String> {
        shown.iter().find_map(|der| match X509Certificate::from_der(der) {
            Ok((_, cert)) => {
                let serial = without_zeros(cert.raw_serial());
                self.0.contains(serial).then(|| hex(serial))
            }
            Err(_) => Some("unknown".to_owned()),
        })
    }
}

/// Strips the leading zeros that DER may add to an integer.
fn without_zeros(raw: &[u8]) -> &[u8] {
    let zeros = raw.iter().take_while(|byte| **byte == 0).count();
    &raw[zeros..]
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{
        CertificateParams, CertificateRevocationListParams, CertifiedIssuer, KeyIdMethod, KeyPair,
        KeyUsagePurpose, RevokedCertParams, SerialNumber, date_time_ymd,
    };

    fn list(serials: &[&[u8]]) -> rcgen::CertificateRevocationList {
        let mut params = CertificateParams::default();
        params.key_usages = vec![KeyUsagePurpose::CrlSign];
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let revoked = serials.iter().map(|serial| RevokedCertParams {
            serial_number: SerialNumber::from_slice(serial),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        });
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2020, 2, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&issuer).unwrap()
    }

    #[test]
    fn certificates_in_any_list_of_a_file_are_revoked() {
        let cert = |serial: &[u8]| {
            let mut params = CertificateParams::default();
            params.serial_number = Some(SerialNumber::from_slice(serial));
            let cert = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            cert.der().clone()
        };
        // The serial number `ab01` has its top bit set, so DER adds a leading zero byte to it.
        let high = cert(&[0xab, 1]);
        let low = cert(&[5]);
        let other = cert(&[6]);
        let first = list(&[&[0xab, 1]]);
        let second = list(&[&[5], &[7]]);
        let der = RevokedSerials::parse(first.der()).unwrap();
        assert_eq!(der.find(&[&other, &high]).as_deref(), Some("ab01"));
        assert_eq!(der.find(&[&other, &low]), None);
        let pem = format!("{}{}", first.pem().unwrap(), second.pem().unwrap());
        let both = RevokedSerials::parse(pem.as_bytes()).unwrap();
        assert_eq!(both.find(&[&low]).as_deref(), Some("05"));
        assert_eq!(both.find(&[&high]).as_deref(), Some("ab01"));
        assert_eq!(both.find(&[&other]), None);
        assert!(both.find(&[&CertificateDer::from(vec![1, 2])]).is_some());
    }

    #[test]
    fn files_without_a_complete_list_are_refused() {
        let pem = list(&[&[5]]).pem().unwrap();
        let key = KeyPair::generate().unwrap().serialize_pem();
        for bytes in [
            b"".as_slice(),
            b"x",
            &pem.as_bytes()[..pem.len() / 2],
            key.as_bytes(),
        ] {
            assert!(RevokedSerials::parse(bytes).is_err(), "{bytes:?}");
        }
    }
}
