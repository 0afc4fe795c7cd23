//! Extracts the names, addresses, validity period and key usage from certificates. Trust decisions are made in
//! `verify`.

use core::net::IpAddr;

use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::asn1_rs::{Class, Tag};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

/// The names and addresses that a certificate is valid for (subject alternative names).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Names {
    /// IP addresses.
    pub ips: Vec<IpAddr>,
    /// Host names, some with wildcards.
    pub dns: Vec<String>,
}

impl Names {
    /// Reads the names. An invalid certificate has none.
    pub fn of(der: &CertificateDer<'_>) -> Names {
        let mut names = Names::default();
        let Ok((_, cert)) = X509Certificate::from_der(der) else {
            return names;
        };
        let Ok(Some(alternative)) = cert.subject_alternative_name() else {
            return names;
        };
        for name in &alternative.value.general_names {
            match name {
                GeneralName::DNSName(name) => names.dns.push((*name).to_string()),
                GeneralName::IPAddress(bytes) => names.ips.extend(ip(bytes)),
                _ => {}
            }
        }
        names
    }

    /// Whether `host` matches one of the DNS names by Go's rules. These are looser than webpki's, which rejects
    /// `*.etcd` and names with a trailing dot.
    pub(crate) fn has_host(&self, host: &str) -> bool {
        let bare = host.strip_suffix('.').unwrap_or(host);
        self.dns.iter().any(|name| match name.strip_prefix("*.") {
            Some(parent) => bare
                .split_once('.')
                .is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(parent)),
            None => name.eq_ignore_ascii_case(bare) || name.eq_ignore_ascii_case(host),
        })
    }

    /// Checks that the certificate is valid for an IP address. The error text is the same as that of Go's
    /// `Certificate.VerifyHostname`.
    pub fn check_ip(&self, ip: IpAddr) -> Result<(), String> {
        if self.ips.contains(&ip) {
            return Ok(());
        }
        if self.ips.is_empty() {
            return Err(format!(
                "x509: cannot validate certificate for {ip} because it doesn't contain any IP SANs"
            ));
        }
        let valid: Vec<String> = self.ips.iter().map(ToString::to_string).collect();
        Err(format!(
            "x509: certificate is valid for {}, not {ip}",
            valid.join(", ")
        ))
    }
}

/// The common name of a certificate's subject; empty if it has none. If there are several, the last one counts, as in
/// Go.
pub fn common_name(der: &CertificateDer<'_>) -> String {
    let Ok((_, cert)) = X509Certificate::from_der(der) else {
        return String::new();
    };
    let Some(name) = cert.subject().iter_common_name().last() else {
        return String::new();
    };
    match name.attr_value().tag() {
        _ if name.attr_value().class() != Class::Universal => String::new(),
        Tag::T61String => name.as_slice().iter().copied().map(char::from).collect(),
        Tag::BmpString if name.as_slice().len() % 2 == 0 => {
            let pairs = name.as_slice().as_chunks::<2>().0;
            let units: Vec<u16> = pairs.iter().copied().map(u16::from_be_bytes).collect();
            String::from_utf16_lossy(units.strip_suffix(&[0]).unwrap_or(&units))
        }
        _ => name.as_str().unwrap_or_default().to_owned(),
    }
}

/// When a certificate expires, in seconds since 1970. `None` if the certificate can't be parsed.
pub fn expiry(der: &CertificateDer<'_>) -> Option<i64> {
    let (_, cert) = X509Certificate::from_der(der).ok()?;
    Some(cert.validity().not_after.timestamp())
}

fn ip(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        16 => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
        _ => None,
    }
}

/// The role that a certificate is used in, which its extended key usage must allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// Client authentication.
    Client,
    /// Server authentication.
    Server,
}

/// Whether a certificate is within its validity period and allows the `wanted` use. False if it can't be parsed.
pub(crate) fn is_good_for(der: &CertificateDer<'_>, wanted: Use, now: UnixTime) -> bool {
    let Ok((_, cert)) = X509Certificate::from_der(der) else {
        return false;
    };
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let validity = cert.validity();
    if now < validity.not_before.timestamp() || now > validity.not_after.timestamp() {
        return false;
    }
    match cert.extended_key_usage() {
        Ok(None) => true,
        Ok(Some(usage)) => {
            let usage = usage.value;
            usage.any
                || match wanted {
                    Use::Client => usage.client_auth,
                    Use::Server => usage.server_auth,
                }
        }
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_common_name_can_have_old_encodings() {
        use rcgen::{CertificateParams, DnType, DnValue, KeyPair};
        for name in [
            DnValue::TeletexString("root".try_into().unwrap()),
            DnValue::BmpString("root".try_into().unwrap()),
        ] {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            let cert = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            assert_eq!(common_name(cert.der()), "root");
        }
    }

    #[test]
    fn addresses_outside_of_the_certificate_are_refused_with_gos_text() {
        let names = Names {
            ips: vec![[10, 0, 0, 1].into(), [10, 0, 0, 2].into()],
            dns: Vec::new(),
        };
        assert_eq!(names.check_ip([10, 0, 0, 2].into()), Ok(()));
        assert_eq!(
            names.check_ip([127, 0, 0, 1].into()),
            Err("x509: certificate is valid for 10.0.0.1, 10.0.0.2, not 127.0.0.1".into())
        );
        assert_eq!(
            Names::default().check_ip([127, 0, 0, 1].into()),
            Err(
                "x509: cannot validate certificate for 127.0.0.1 because it doesn't contain any IP SANs"
                    .into()
            )
        );
    }

    #[test]
    fn the_last_common_name_of_a_subject_counts() {
        use rcgen::{DnType, KeyPair};
        let subject = |names: &[(DnType, &str)]| {
            let mut params = rcgen::CertificateParams::default();
            params.distinguished_name = rcgen::DistinguishedName::new();
            for (kind, name) in names {
                params.distinguished_name.push(kind.clone(), *name);
            }
            let cert = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            common_name(cert.der())
        };
        // Add a second common name. rcgen keeps only one attribute of each type, so we disguise it as a custom type
        // with the common name's OID.
        let again = DnType::CustomDnType(vec![2, 5, 4, 3]);
        assert_eq!(subject(&[]), "");
        assert_eq!(subject(&[(DnType::OrganizationName, "o")]), "");
        assert_eq!(subject(&[(DnType::CommonName, "a"), (again, "b")]), "b");
        assert_eq!(common_name(&CertificateDer::from(vec![1])), "");
    }

    #[test]
    fn an_invalid_certificate_has_no_names() {
        assert_eq!(
            Names::of(&CertificateDer::from(vec![0x30, 0x82, 1])),
            Names::default()
        );
    }
}
