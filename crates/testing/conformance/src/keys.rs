//! Certificates for tests: a directory with authorities, the pairs of certificate and private key that they signed, and
//! the flags that name these files. Never starts a member.

use std::fs;
use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    IsCa, KeyPair,
};

/// An authority that signs pairs.
pub type Authority = CertifiedIssuer<'static, KeyPair>;

/// A directory with certificates and their private keys.
pub struct Keys(String);

impl Keys {
    /// The directory `keys` in `parent`, which may exist.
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
        let key = KeyPair::generate().expect("a key");
        let ca = CertifiedIssuer::self_signed(params, key).expect("a certificate");
        fs::write(self.path(&format!("{name}.crt")), ca.pem()).expect("written");
        ca
    }

    /// Writes `NAME.crt` and `NAME.key` for a server or a client on this machine. The certificate names `user` unless that
    /// is empty.
    pub fn pair(&self, name: &str, ca: &Authority, user: &str) {
        self.pair_with(name, ca, |params| {
            if !user.is_empty() {
                params.distinguished_name.push(DnType::CommonName, user);
            }
        });
    }

    /// Writes a pair as [`Keys::pair`] does, after `change` to its certificate.
    pub fn pair_with(&self, name: &str, ca: &Authority, change: impl FnOnce(&mut CertificateParams)) {
        let hosts = ["localhost", "127.0.0.1"].map(String::from);
        let mut params = CertificateParams::new(hosts).expect("valid names");
        params.distinguished_name = DistinguishedName::new();
        // A member is a server and a client of its peers.
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        change(&mut params);
        let key = KeyPair::generate().expect("a key");
        let cert = params.signed_by(&key, ca).expect("a certificate");
        fs::write(self.path(&format!("{name}.crt")), cert.pem()).expect("written");
        fs::write(self.path(&format!("{name}.key")), key.serialize_pem()).expect("written");
    }

    /// Flags of a member for its client URLs, or for its peer URLs with the prefix `peer-`. The member shows `pair` and
    /// demands certificates of the authority `ca`, or none if that is empty.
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

    /// Flags of etcdctl and of the interop tool. The client trusts the authority `ca` and shows `pair` unless that is
    /// empty.
    pub fn client(&self, ca: &str, pair: &str) -> Vec<String> {
        let mut flags = vec![format!("--cacert={}.crt", self.path(ca))];
        if !pair.is_empty() {
            flags.push(format!("--cert={}.crt", self.path(pair)));
            flags.push(format!("--key={}.key", self.path(pair)));
        }
        flags
    }
}
