//! Maps Go's names for TLS cipher suites to rustls suites (crypto/tls `CipherSuites` and `InsecureCipherSuites`,
//! client/pkg/tlsutil/cipher_suites.go).

use rustls::CipherSuite;
use rustls::crypto::aws_lc_rs;

/// A parsed list of cipher suites.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CipherSuites {
    /// Whether the list had any names. An empty list allows all suites.
    pub given: bool,
    /// The allowed suites that rustls supports.
    pub allowed: Vec<CipherSuite>,
    /// Names that Go knows and rustls does not support: old suites without forward secrecy or without authenticated
    /// encryption.
    pub absent: Vec<String>,
}

/// Looks up a rustls cipher suite by its Go name. Like etcd, this accepts the two legacy names without `_SHA256`.
fn supported(name: &str) -> Option<CipherSuite> {
    let name = match name.ends_with("_WITH_CHACHA20_POLY1305") {
        true => format!("{name}_SHA256"),
        false => name.to_owned(),
    };
    let mut suites = aws_lc_rs::ALL_CIPHER_SUITES.iter().map(|suite| suite.suite());
    suites.find(|suite| format!("{suite:?}").replace("TLS13_", "TLS_") == name)
}

/// Names that Go knows and rustls does not support.
const ABSENT: [&str; 16] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

/// Parses a list of names. The error is etcd's.
pub fn cipher_suites(names: &[String]) -> Result<CipherSuites, String> {
    let mut suites = CipherSuites {
        given: !names.is_empty(),
        ..CipherSuites::default()
    };
    for name in names {
        match supported(name) {
            Some(suite) => suites.allowed.push(suite),
            None if ABSENT.contains(&name.as_str()) => suites.absent.push(name.clone()),
            None => return Err(format!("unexpected TLS cipher suite {name:?}")),
        }
    }
    Ok(suites)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_supported_unsupported_or_unknown() {
        let names = |list: &[&str]| list.iter().map(|name| (*name).to_string()).collect::<Vec<_>>();
        assert_eq!(cipher_suites(&[]), Ok(CipherSuites::default()));
        for name in [
            "TLS_AES_128_GCM_SHA256",
            "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        ] {
            assert_eq!(cipher_suites(&names(&[name])).unwrap().allowed.len(), 1);
        }
        assert!(cipher_suites(&names(&["TLS_CHACHA20_POLY1305"])).is_err());
        let suites = cipher_suites(&names(&[
            "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
            "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
        ]))
        .unwrap();
        assert_eq!(
            suites.allowed,
            [CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256]
        );
        assert_eq!(suites.absent, ["TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA"]);
        assert_eq!(
            cipher_suites(&names(&["x"])),
            Err("unexpected TLS cipher suite \"x\"".into())
        );
    }

    /// GHSA-5x4g-q5rc-36jp: neither the default nor a list of names may enable RC4, 3DES, CBC or a key exchange without
    /// forward secrecy.
    #[test]
    fn ghsa_5x4g_q5rc_36jp_insecure_suites_cannot_be_chosen() {
        for suite in aws_lc_rs::ALL_CIPHER_SUITES {
            let name = format!("{:?}", suite.suite());
            let is_secure = name.starts_with("TLS13_") || name.starts_with("TLS_ECDHE_");
            assert!(is_secure && !name.contains("_CBC_"), "{name}");
        }
        let insecure = ABSENT.map(str::to_owned);
        assert_eq!(cipher_suites(&insecure).unwrap().allowed, []);
    }
}
