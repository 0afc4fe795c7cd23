//! Makes self-signed certificates for `--auto-tls` and `--peer-auto-tls` (transport/listener.go `SelfCert`).

use core::net::IpAddr;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, date_time_ymd,
};

/// The longest validity in years.
const YEARS_MAX: u64 = 1000;

/// A certificate and its key, in PEM.
pub struct SelfSigned {
    /// The certificate.
    pub cert: String,
    /// Its key.
    pub key: String,
    /// When the certificate expires, as time since the Unix epoch.
    pub not_after: Duration,
}

/// Creates a self-signed certificate for `hosts`. It is valid from `now` (the time since the Unix epoch) for `years`
/// years, counting 365 days per year.
///
/// The key is on the curve P-256, while etcd uses P-521. Every TLS library supports P-256, and a handshake with it
/// takes a hundredth of the time.
pub fn make_self_signed(hosts: &[String], now: Duration, years: u64) -> Result<SelfSigned, String> {
    let day = 24 * 60 * 60;
    let not_after = now + Duration::from_secs(years.clamp(1, YEARS_MAX) * 365 * day);
    let mut params = CertificateParams::default();
    let epoch = date_time_ymd(1970, 1, 1);
    params.not_before = epoch + now;
    params.not_after = epoch + not_after;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "etcd");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::KeyEncipherment,
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::CrlSign,
    ];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    for host in hosts.iter().filter(|host| !host.is_empty()) {
        let name = match host.parse::<IpAddr>() {
            Ok(ip) => SanType::IpAddress(ip),
            Err(_) => match host.as_str().try_into() {
                Ok(name) => SanType::DnsName(name),
                Err(_) => continue,
            },
        };
        if !params.subject_alt_names.contains(&name) {
            params.subject_alt_names.push(name);
        }
    }
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(|error| error.to_string())?;
    let cert = params.self_signed(&key).map_err(|error| error.to_string())?;
    Ok(SelfSigned {
        cert: cert.pem(),
        key: key.serialize_pem(),
        not_after,
    })
}
