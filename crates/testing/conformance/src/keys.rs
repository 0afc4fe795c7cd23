//! Generates certificate authorities and certificates for tests, along with the flags that refer to them. A "pair" is a
//! certificate and its private key, stored as `NAME.crt` and `NAME.key`.

use std::fs;
use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    IsCa, KeyPair, PKCS_ECDSA_P256_SHA256,
};

/// A certificate authority (CA).
pub type Authority = CertifiedIssuer<'static, KeyPair>;

/// A directory with certificates and their private keys.
pub struct Keys(String);

impl Keys {
    /// Uses the directory `keys` in `parent`, creating it if necessary.
    pub fn new(parent: &Path) -> Keys {
        let dir = parent.join("keys");
        fs::create_dir_all(&dir).expect("a directory");
        Keys(dir.to_string_lossy().into_owned())
    }

    /// The path of a file in the directory.
    pub fn path(&self, file: &str) -> String {
        format!("{}/{file}", self.0)
    }

    /// Makes an authority and writes its certificate to `NAME.crt`.
    pub fn authority(&self, name: &str) -> Authority {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
        let ca = CertifiedIssuer::self_signed(params, key).expect("a certificate");
        fs::write(self.path(&format!("{name}.crt")), ca.pem()).expect("written");
        ca
    }

    /// Writes `NAME.crt` and `NAME.key`, valid for a server or client on localhost. A non-empty `user` becomes the
    /// certificate's common name.
    pub fn pair(&self, name: &str, ca: &Authority, user: &str) {
        self.pair_with(name, ca, |params| {
            if !user.is_empty() {
                params.distinguished_name.push(DnType::CommonName, user);
            }
        });
    }

    /// Like [`Keys::pair`], but lets `change` modify the certificate before it is signed.
    pub fn pair_with(&self, name: &str, ca: &Authority, change: impl FnOnce(&mut CertificateParams)) {
        let hosts = ["localhost", "127.0.0.1"].map(String::from);
        let mut params = CertificateParams::new(hosts).expect("valid names");
        params.distinguished_name = DistinguishedName::new();
        // A member acts as both server and client towards its peers.
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        change(&mut params);
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
        let cert = params.signed_by(&key, ca).expect("a certificate");
        fs::write(self.path(&format!("{name}.crt")), cert.pem()).expect("written");
        fs::write(self.path(&format!("{name}.key")), key.serialize_pem()).expect("written");
    }

    /// TLS flags for a member. `prefix` is empty for the client port and `peer-` for the peer port. The member presents
    /// the certificate `pair`. Unless `ca` is empty, it also requires client certificates signed by that CA.
    pub fn server(&self, prefix: &str, ca: &str, pair: &str) -> Vec<String> {
        let mut flags = vec![
            format!("--{prefix}cert-file={}.crt", self.path(pair)),
            format!("--{prefix}key-file={}.key", self.path(pair)),
        ];
        if !ca.is_empty() {
            flags.push(format!("--{prefix}trusted-ca-file={}.crt", self.path(ca)));
            flags.push(format!("--{prefix}client-cert-auth"));
        }
        flags
    }

    /// TLS flags for etcdctl and the interop tool. The client trusts `ca` and, unless `pair` is empty, presents that
    /// certificate.
    pub fn client(&self, ca: &str, pair: &str) -> Vec<String> {
        let mut flags = vec![format!("--cacert={}.crt", self.path(ca))];
        if !pair.is_empty() {
            flags.push(format!("--cert={}.crt", self.path(pair)));
            flags.push(format!("--key={}.key", self.path(pair)));
        }
        flags
    }
}
