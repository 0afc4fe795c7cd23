//! Certificates that are held in memory together with their keys. Times are seconds since 1970.

use std::collections::BTreeSet;
use std::net::IpAddr;

use rcgen::{DnType, Issuer, KeyPair};

use crate::error::Error;
use crate::request::Kind;
use crate::x509::{self, Certificate, DAY_SECONDS};

const AUTHORITY_DAYS: u16 = 3650;
/// The longest lifetime that Apple's systems accept.
const LEAF_DAYS: u16 = 825;
const RENEW_AFTER_DAYS: u16 = 365;

/// A certificate and its private key.
pub struct Pair {
    /// In PEM.
    pub certificate: String,
    /// In PEM.
    pub key: String,
}

impl Pair {
    /// Creates a CA that is valid for ten years.
    ///
    /// # Errors
    /// If the system has no randomness.
    pub fn authority(name: &str, now: i64) -> Result<Pair, Error> {
        let key = x509::generate_key()?;
        Ok(Pair {
            certificate: x509::sign_named_authority(name, &key, now, AUTHORITY_DAYS)?,
            key: key.serialize_pem(),
        })
    }

    /// Lets this CA, which may come from another program, issue a certificate for a server that is a client too.
    ///
    /// # Errors
    /// If the CA can't be read, or a host isn't ASCII.
    pub fn issue(&self, common_name: &str, hosts: &[String], now: i64) -> Result<Pair, Error> {
        let issuer = Issuer::from_ca_cert_pem(&self.certificate, KeyPair::from_pem(&self.key)?)?;
        let key = x509::generate_key()?;
        let mut params = x509::leaf_params(hosts, Kind::Member, now, LEAF_DAYS)?;
        params.distinguished_name.push(DnType::CommonName, common_name);
        Ok(Pair {
            certificate: params.signed_by(&key, &issuer)?.pem(),
            key: key.serialize_pem(),
        })
    }

    /// Whether this certificate is less than a year old, and has exactly these names.
    pub fn is_current(&self, common_name: &str, hosts: &[String], now: i64) -> bool {
        let Some(old) = Certificate::parse(&self.certificate) else {
            return false;
        };
        let renew_at = old.expiry - i64::from(LEAF_DAYS - RENEW_AFTER_DAYS) * DAY_SECONDS;
        now < renew_at && old.common_name == common_name && normalized(&old.hosts) == normalized(hosts)
    }
}

/// Makes lists of hosts comparable, whatever their order and spelling.
fn normalized(hosts: &[String]) -> BTreeSet<String> {
    let normalize = |host: &String| match host.parse::<IpAddr>() {
        Ok(address) => address.to_string(),
        Err(_) => host.to_lowercase(),
    };
    hosts.iter().map(normalize).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_due_after_a_year_or_when_its_names_change() {
        let now = 1_800_000_000;
        let hosts = ["*.Shop.svc", "0::1"].map(String::from);
        let issued = Pair::authority("ca", now)
            .unwrap()
            .issue("shop", &hosts, now)
            .unwrap();
        assert!(issued.is_current("shop", &hosts, now + 364 * DAY_SECONDS));
        assert!(!issued.is_current("shop", &hosts, now + 366 * DAY_SECONDS));
        assert!(!issued.is_current("other", &hosts, now));
        assert!(!issued.is_current("shop", &hosts[..1], now));
    }
}
