//! In-memory handshakes that check which certificates are accepted, and which errors the rejected ones produce.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
    date_time_ymd,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection};
use tls::{ClientSide, Info, Part, ReloadObserver, ServerSide, Version, go_error_text, rustls};

/// A temporary directory with a CA (`ca`), the `server` and `client` certificates that it issued, and some faulty ones.
struct Folder(tempfile::TempDir);

impl Folder {
    fn new() -> Folder {
        let folder = Folder(tempfile::tempdir().unwrap());
        let ca = authority();
        folder.write("ca.crt", &ca.pem());
        folder.write("other-ca.crt", &authority().pem());
        folder.pair("server", &ca, params());
        folder.pair("client", &ca, params());
        let strange = authority();
        folder.write("stranger-ca.crt", &strange.pem());
        folder.pair("stranger", &strange, params());
        let mut server_only = params();
        server_only.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        folder.pair("server-only", &ca, server_only);
        let mut old = params();
        old.not_after = date_time_ymd(2000, 1, 1);
        folder.pair("expired", &ca, old);
        let mut own = params();
        own.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        folder.self_signed("self", own.clone());
        own.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        folder.self_signed("self-client", own.clone());
        own.extended_key_usages.clear();
        own.not_after = date_time_ymd(2000, 1, 1);
        folder.self_signed("self-expired", own);
        for (name, golden) in [
            ("etcd.crt", "etcd-auto-tls-cert.pem"),
            ("etcd.key", "etcd-auto-tls-key.pem"),
            ("openssl-ca.crt", "openssl-ca.crt"),
            ("v1.crt", "openssl-v1.crt"),
            ("v1.key", "openssl-v1.key"),
            ("other.key", "openssl-other.key"),
            ("ca-leaf.crt", "openssl-ca-leaf.crt"),
            ("ca-leaf.key", "openssl-ca-leaf.key"),
        ] {
            let path = format!("{}/tests/golden/{golden}", env!("CARGO_MANIFEST_DIR"));
            folder.write(name, &fs::read_to_string(path).unwrap());
        }
        folder
    }

    fn path(&self, name: &str) -> String {
        match name {
            "" => String::new(),
            name => self.0.path().join(name).to_string_lossy().into_owned(),
        }
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    fn pair(&self, name: &str, ca: &CertifiedIssuer<'_, KeyPair>, params: CertificateParams) {
        let key = KeyPair::generate().unwrap();
        let cert = params.signed_by(&key, ca).unwrap();
        self.write(&format!("{name}.crt"), &cert.pem());
        self.write(&format!("{name}.key"), &key.serialize_pem());
    }

    fn self_signed(&self, name: &str, params: CertificateParams) {
        let key = KeyPair::generate().unwrap();
        let cert = params.self_signed(&key).unwrap();
        self.write(&format!("{name}.crt"), &cert.pem());
        self.write(&format!("{name}.key"), &key.serialize_pem());
    }

    /// Builds TLS settings from files in this folder. `pair` names a certificate and its key, and `ca` names the
    /// trusted CA file. Either may be empty to leave it out.
    fn info(&self, pair: &str, ca: &str) -> Info {
        let file = |end: &str| match pair {
            "" => String::new(),
            pair => self.path(&format!("{pair}.{end}")),
        };
        Info {
            cert_file: file("crt"),
            key_file: file("key"),
            trusted_ca_file: self.path(ca),
            ..Info::default()
        }
    }
}

fn params() -> CertificateParams {
    CertificateParams::new(vec!["localhost".to_string(), "127.0.0.1".to_string()]).unwrap()
}

fn authority() -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// Runs a handshake. Returns the negotiated suite and the server's certificate, or the error of the side that refused.
fn handshake(server: Arc<ServerConfig>, client: Arc<ClientConfig>, name: &str) -> Result<Handshake, String> {
    let mut server = ServerConnection::new(server).unwrap();
    let name = ServerName::try_from(name.to_string()).unwrap();
    let mut client = ClientConnection::new(client, name).unwrap();
    while server.is_handshaking() || client.is_handshaking() || client.wants_write() {
        let mut bytes = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut bytes).unwrap();
        }
        feed(&bytes, |part| {
            server.read_tls(part).unwrap();
            server.process_new_packets().map(drop)
        })
        .map_err(|error| format!("server: {}", go_error_text(&error)))?;
        bytes.clear();
        while server.wants_write() {
            server.write_tls(&mut bytes).unwrap();
        }
        feed(&bytes, |part| {
            client.read_tls(part).unwrap();
            client.process_new_packets().map(drop)
        })
        .map_err(|error| format!("client: {}", go_error_text(&error)))?;
    }
    Ok(Handshake {
        suite: format!("{:?}", server.negotiated_cipher_suite().unwrap().suite()),
        server_cert: client.peer_certificates().unwrap()[0].to_vec(),
    })
}

fn feed(
    mut bytes: &[u8],
    mut take: impl FnMut(&mut &[u8]) -> Result<(), rustls::Error>,
) -> Result<(), rustls::Error> {
    while !bytes.is_empty() {
        take(&mut bytes)?;
    }
    Ok(())
}

#[derive(Debug)]
struct Handshake {
    suite: String,
    server_cert: Vec<u8>,
}

fn outcome(server: &Info, client: &Info, name: &str) -> Result<Handshake, String> {
    let server = ServerSide::new(server, &["h2"]).map_err(|error| error.to_string())?;
    let client = ClientSide::new(client, &["h2"]).map_err(|error| error.to_string())?;
    handshake(server.config(), client.config_for(name), name)
}

#[test]
fn certificates_are_accepted_by_the_rules_of_go() {
    const UNKNOWN: &str = "tls: failed to verify certificate: x509: certificate signed by unknown authority";
    let folder = Folder::new();
    let old =
        "tls: failed to verify certificate: x509: certificate has expired or is not yet valid: current time";
    let not_valid_for = "tls: failed to verify certificate: x509: certificate is valid for localhost, 127.0.0.1, not elsewhere";
    let usage =
        "server: tls: failed to verify certificate: x509: certificate specifies an incompatible key usage";
    for (server, client, name, expect) in [
        // Each case has the server's (certificate, trusted CA), the client's (certificate, trusted CA), the host name
        // to connect to, and the expected error.
        (("server", ""), ("", "ca.crt"), "localhost", String::new()),
        (("server", ""), ("", "ca.crt"), "127.0.0.1", String::new()),
        (
            ("server", ""),
            ("", "ca.crt"),
            "elsewhere",
            format!("client: {not_valid_for}"),
        ),
        (
            ("server", ""),
            ("", "other-ca.crt"),
            "localhost",
            format!("client: {UNKNOWN}"),
        ),
        (
            ("expired", ""),
            ("", "ca.crt"),
            "localhost",
            format!("client: {old}"),
        ),
        (
            ("server", "ca.crt"),
            ("client", "ca.crt"),
            "localhost",
            String::new(),
        ),
        (
            ("server", "ca.crt"),
            ("", "ca.crt"),
            "localhost",
            "server: tls: client didn't provide a certificate".into(),
        ),
        (
            ("server", "ca.crt"),
            ("stranger", "ca.crt"),
            "localhost",
            format!("server: {UNKNOWN}"),
        ),
        (
            ("server", "ca.crt"),
            ("expired", "ca.crt"),
            "localhost",
            format!("server: {old}"),
        ),
        (
            ("server", "ca.crt"),
            ("server-only", "ca.crt"),
            "localhost",
            usage.into(),
        ),
        // Self-signed certificates that are marked as a CA, and are themselves in the trusted CA file.
        (
            ("self", "self.crt"),
            ("self", "self.crt"),
            "localhost",
            String::new(),
        ),
        (
            ("self", ""),
            ("", "self.crt"),
            "elsewhere",
            format!("client: {not_valid_for}"),
        ),
        (
            ("self-expired", ""),
            ("", "self-expired.crt"),
            "localhost",
            format!("client: {old}"),
        ),
        (
            ("server", "self-expired.crt"),
            ("self-expired", "ca.crt"),
            "localhost",
            format!("server: {old}"),
        ),
        (
            ("self-client", ""),
            ("", "self-client.crt"),
            "localhost",
            format!("client: {UNKNOWN}"),
        ),
        (
            ("self", "self-client.crt"),
            ("self-client", "self.crt"),
            "localhost",
            String::new(),
        ),
        (
            ("server", "etcd.crt"),
            ("etcd", "ca.crt"),
            "localhost",
            format!("server: {UNKNOWN}"),
        ),
        // Certificates that openssl makes by default.
        (
            ("ca-leaf", "openssl-ca.crt"),
            ("ca-leaf", "openssl-ca.crt"),
            "localhost",
            String::new(),
        ),
        (
            ("ca-leaf", ""),
            ("", "openssl-ca.crt"),
            "elsewhere",
            format!("client: {not_valid_for}"),
        ),
        (
            ("ca-leaf", ""),
            ("", "ca.crt"),
            "localhost",
            format!("client: {UNKNOWN}"),
        ),
        (
            ("server", "openssl-ca.crt"),
            ("ca-leaf", "other-ca.crt"),
            "localhost",
            format!("client: {UNKNOWN}"),
        ),
        (
            ("server", "ca.crt"),
            ("ca-leaf", "ca.crt"),
            "localhost",
            format!("server: {UNKNOWN}"),
        ),
        // A certificate that etcd made for `--auto-tls`.
        (("etcd", ""), ("", "etcd.crt"), "127.0.0.1", String::new()),
        (
            ("etcd", ""),
            ("", "other-ca.crt"),
            "127.0.0.1",
            format!("client: {UNKNOWN}"),
        ),
    ] {
        let result = outcome(
            &folder.info(server.0, server.1),
            &folder.info(client.0, client.1),
            name,
        );
        match (&result, expect.as_str()) {
            (Ok(_), "") => {}
            (Err(error), expect) if !expect.is_empty() && error.starts_with(expect) => {}
            _ => panic!("{server:?} {client:?} {name}: {result:?} instead of {expect:?}"),
        }
    }
}

#[test]
fn only_a_valid_authority_may_sign_certificates() {
    type Change = fn(&mut CertificateParams);
    const UNKNOWN: &str = "signed by unknown authority";
    let folder = Folder::new();
    let keys = [(); 3].map(|()| KeyPair::generate().unwrap());
    let named = |name: &str, change: Change| {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        change(&mut params);
        params
    };
    let valid: Change = |_| {};
    let expired: Change = |params| params.not_after = date_time_ymd(2000, 1, 1);
    let early: Change = |params| params.not_before = date_time_ymd(4000, 1, 1);
    let no_authority: Change = |params| params.is_ca = IsCa::ExplicitNoCa;
    let only_leaves: Change = |params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let signs_nothing: Change = |params| params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    let for_mail: Change =
        |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::EmailProtection];
    // Columns: the trusted certificates (which share a name and key), the intermediate CA, and the expected error.
    let cases: [(&[Change], Option<Change>, &str); 13] = [
        (&[valid], Some(valid), ""),
        (&[valid], Some(only_leaves), ""),
        (&[only_leaves], None, ""),
        (&[expired, valid, expired], None, ""),
        (&[expired], None, "has expired"),
        (&[expired], Some(valid), "has expired"),
        (&[early], None, "is before"),
        (&[no_authority], None, UNKNOWN),
        (&[|params| params.is_ca = IsCa::NoCa], None, UNKNOWN),
        (&[signs_nothing], None, UNKNOWN),
        (&[valid], Some(signs_nothing), UNKNOWN),
        (&[for_mail], None, UNKNOWN),
        (&[only_leaves], Some(valid), UNKNOWN),
    ];
    for (number, (trusted, intermediate, expected)) in cases.into_iter().enumerate() {
        let root = |change| CertifiedIssuer::self_signed(named("root", change), &keys[0]).unwrap();
        folder.write(
            "roots.crt",
            &String::from_iter(trusted.iter().map(|change| root(*change).pem())),
        );
        let middle = intermediate.map(|change| {
            CertifiedIssuer::signed_by(named("middle", change), &keys[1], &root(valid)).unwrap()
        });
        let leaf = params()
            .signed_by(&keys[2], middle.as_ref().unwrap_or(&root(valid)))
            .unwrap();
        folder.write(
            "leaf.crt",
            &(leaf.pem() + &middle.map(|middle| middle.pem()).unwrap_or_default()),
        );
        folder.write("leaf.key", &keys[2].serialize_pem());
        for (server, client) in [
            (("server", "roots.crt"), ("leaf", "ca.crt")),
            (("leaf", ""), ("", "roots.crt")),
        ] {
            let (server, client) = (folder.info(server.0, server.1), folder.info(client.0, client.1));
            let error = outcome(&server, &client, "localhost").err().unwrap_or_default();
            assert!(
                error.contains(expected) && error.is_empty() == expected.is_empty(),
                "{number}: {error}"
            );
        }
    }

    // A certificate in the trusted CA file is accepted when a peer presents it directly, even if it isn't allowed to
    // sign other certificates.
    let mut pinned = params();
    pinned.is_ca = IsCa::ExplicitNoCa;
    folder.self_signed("pinned", pinned);
    let both = folder.info("pinned", "pinned.crt");
    assert_eq!(outcome(&both, &both, "localhost").map(drop), Ok(()));
}

#[test]
fn host_names_match_by_the_rules_of_go() {
    let (folder, ca) = (Folder::new(), authority());
    folder.write("named-ca.crt", &ca.pem());
    let names = ["*.etcd", "dotted.example."].map(str::to_owned);
    folder.pair("named", &ca, CertificateParams::new(names).unwrap());
    for (host, trusted, matches) in [
        ("etcd-1.ETCD", "named-ca.crt", true),
        ("dotted.example.", "named-ca.crt", true),
        ("dotted.example", "named-ca.crt", false),
        ("etcd", "named-ca.crt", false),
        ("a.b.etcd", "named-ca.crt", false),
        ("etcd-1.etcd", "ca.crt", false),
    ] {
        let result = outcome(&folder.info("named", ""), &folder.info("", trusted), host);
        assert_eq!(result.is_ok(), matches, "{host}: {result:?}");
    }
    for (host, matches) in [
        ("dotted.example.", true),
        ("dotted.example", false),
        ("a.etcd.", true),
    ] {
        let demanding = Info {
            allowed_hostnames: vec![host.to_owned()],
            ..folder.info("server", "named-ca.crt")
        };
        let result = outcome(&demanding, &folder.info("named", "ca.crt"), "localhost");
        assert_eq!(result.is_ok(), matches, "{host}: {result:?}");
    }
}

#[test]
fn the_label_of_a_key_does_not_decide_its_format() {
    let folder = Folder::new();
    let key = fs::read_to_string(folder.path("server.key")).unwrap();
    for label in ["RSA PRIVATE KEY", "ECDSA PRIVATE KEY"] {
        folder.write(
            "server.key",
            &key.replace("PRIVATE KEY", label).replace('\n', "\r\n"),
        );
        let result = outcome(
            &folder.info("server", ""),
            &folder.info("", "ca.crt"),
            "localhost",
        );
        assert_eq!(result.map(drop), Ok(()), "{label}");
    }
}

/// Both versions of TLS are tested, because their signatures differ.
#[test]
fn certificates_of_x509_version_1_are_accepted() {
    let folder = Folder::new();
    let unknown = "server: tls: failed to verify certificate: x509: certificate signed by unknown authority";
    for version in [Version::Tls12, Version::Tls13] {
        let client = Info {
            max_version: Some(version),
            ..folder.info("v1", "ca.crt")
        };
        let connect = |ca: &str| outcome(&folder.info("server", ca), &client, "localhost").map(drop);
        assert_eq!(connect("openssl-ca.crt"), Ok(()), "{version:?}");
        assert_eq!(connect("ca.crt"), Err(unknown.into()), "{version:?}");
        let trusting = Info {
            insecure_skip_verify: true,
            ..client.clone()
        };
        assert_eq!(
            outcome(&folder.info("v1", ""), &trusting, "localhost").map(drop),
            Ok(())
        );
        // A client that presents the certificate but signs with a different private key must be rejected.
        let mut config = (*ClientSide::new(&client, &[]).unwrap().config()).clone();
        let cert = CertificateDer::from_pem_file(folder.path("v1.crt")).unwrap();
        let key = PrivateKeyDer::from_pem_file(folder.path("other.key")).unwrap();
        let key = config
            .crypto_provider()
            .key_provider
            .load_private_key(key)
            .unwrap();
        let pair = rustls::sign::CertifiedKey::new(vec![cert], key);
        config.client_auth_cert_resolver = Arc::new(rustls::sign::SingleCertAndKey::from(pair));
        let server = ServerSide::new(&folder.info("server", "openssl-ca.crt"), &[]).unwrap();
        let result = handshake(server.config(), Arc::new(config), "localhost");
        assert!(result.is_err(), "{version:?}: {result:?}");
    }
    fs::copy(folder.path("other.key"), folder.path("v1.key")).unwrap();
    assert_eq!(
        ClientSide::new(&folder.info("v1", ""), &[])
            .unwrap_err()
            .to_string(),
        "tls: private key does not match public key"
    );
}

#[test]
fn any_server_is_accepted_if_verification_is_off() {
    let folder = Folder::new();
    for (pair, change) in [
        (
            "stranger",
            (|info| info.insecure_skip_verify = true) as fn(&mut Info),
        ),
        ("etcd", |info| info.self_cert = true),
    ] {
        let mut client = folder.info("", "");
        change(&mut client);
        outcome(&folder.info(pair, ""), &client, "anywhere").unwrap();
    }
    // `server_name` overrides the host name.
    let mut client = folder.info("", "ca.crt");
    client.server_name = "localhost".into();
    outcome(&folder.info("server", ""), &client, "elsewhere").unwrap();
}

#[test]
fn only_the_allowed_versions_and_suites_are_used() {
    let folder = Folder::new();
    let set = |min, max, suites: &[&str]| {
        let suites: Vec<String> = suites.iter().map(|name| (*name).to_string()).collect();
        Info {
            min_version: min,
            max_version: max,
            cipher_suites: tls::cipher_suites(&suites).unwrap(),
            ..folder.info("server", "")
        }
    };
    let client = |min, max| Info {
        min_version: min,
        max_version: max,
        ..folder.info("", "ca.crt")
    };
    let (old, new) = (Some(Version::Tls12), Some(Version::Tls13));
    let suite = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384";
    let handshake = outcome(&set(None, None, &[]), &client(None, None), "localhost").unwrap();
    assert!(handshake.suite.starts_with("TLS13_"), "{handshake:?}");
    let handshake = outcome(&set(None, None, &[suite]), &client(None, old), "localhost").unwrap();
    assert_eq!(handshake.suite, suite);
    // A list of suites does not apply to TLS 1.3.
    let handshake = outcome(&set(None, None, &[suite]), &client(None, None), "localhost").unwrap();
    assert!(handshake.suite.starts_with("TLS13_"), "{handshake:?}");
    let versions = outcome(&set(new, None, &[]), &client(None, old), "localhost");
    assert_eq!(
        versions.unwrap_err(),
        "server: tls: client offered only unsupported versions"
    );
    let absent = "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA";
    let error = ServerSide::new(&set(None, old, &[absent]), &[])
        .unwrap_err()
        .to_string();
    assert!(error.contains(absent), "{error}");
    // A list with only that unsupported suite is accepted if TLS 1.3 is allowed, because the list doesn't apply to TLS
    // 1.3.
    outcome(&set(None, None, &[absent]), &client(new, None), "localhost").unwrap();
}

/// Records the reported errors.
#[derive(Debug, Default)]
struct Reports(Mutex<Vec<(Part, String)>>);

impl ReloadObserver for Reports {
    fn cannot_use(&self, part: Part, error: &tls::Error) {
        self.0.lock().unwrap().push((part, error.to_string()));
    }
}

impl Reports {
    fn take(&self) -> Vec<(Part, String)> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

#[test]
fn changed_files_are_used_at_the_next_handshake_unless_they_are_invalid() {
    let folder = Folder::new();
    let copy = |from: &str, to: &str| fs::copy(folder.path(from), folder.path(to)).unwrap();
    copy("ca.crt", "trusted.crt");
    copy("server.key", "kept.key");
    let reports = Arc::new(Reports::default());
    let server = ServerSide::new(&folder.info("server", "trusted.crt"), &[]).unwrap();
    let server = server.with_observer(reports.clone());
    let client = ClientSide::new(&folder.info("client", "ca.crt"), &[]).unwrap();
    let stranger = ClientSide::new(&folder.info("stranger", "ca.crt"), &[]).unwrap();
    let cert = |client: &ClientSide| {
        let handshake = handshake(server.config(), client.config(), "localhost");
        handshake.map(|handshake| handshake.server_cert)
    };
    let first = cert(&client).unwrap();
    assert!(Arc::ptr_eq(&server.config(), &server.config()));

    // Replace the certificate first and its key later. While the two don't match, the server keeps using the old pair.
    copy("client.crt", "server.crt");
    assert_eq!(cert(&client).unwrap(), first);
    assert_eq!(cert(&client).unwrap(), first);
    let mismatch = "tls: private key does not match public key".to_owned();
    assert_eq!(reports.take(), [(Part::Pair, mismatch)], "once");
    copy("client.key", "server.key");
    let second = cert(&client).unwrap();
    assert_ne!(second, first);
    fs::remove_file(folder.path("server.key")).unwrap();
    assert_eq!(cert(&client).unwrap(), second);
    assert_eq!(cert(&client).unwrap(), second);
    let missing = format!("open {}: no such file or directory", folder.path("server.key"));
    assert_eq!(reports.take(), [(Part::Pair, missing)], "once");

    // Replace the trusted CA file. While it is only half written, the server keeps trusting the old CA.
    let text = fs::read_to_string(folder.path("server.crt")).unwrap();
    folder.write("trusted.crt", &text[..text.len() / 2]);
    cert(&client).unwrap();
    cert(&stranger).unwrap_err();
    assert!(matches!(reports.take()[..], [(Part::Authorities, _)]));
    copy("stranger-ca.crt", "trusted.crt");
    cert(&stranger).unwrap();
    cert(&client).unwrap_err();
    // Outgoing connections reload their CAs too.
    copy("ca.crt", "trusted.crt");
    let dialling = ClientSide::new(&folder.info("client", "trusted.crt"), &[]).unwrap();
    cert(&dialling).unwrap();
    copy("other-ca.crt", "trusted.crt");
    let open = ServerSide::new(&folder.info("client", ""), &[]).unwrap();
    let result = handshake(open.config(), dialling.config(), "localhost");
    assert!(result.is_err(), "{result:?}");
}

/// Makes a revocation list with these serial numbers.
fn revocations<S: AsRef<[u8]>>(serials: &[S]) -> String {
    let revoked = serials.iter().map(|serial| RevokedCertParams {
        serial_number: SerialNumber::from_slice(serial.as_ref()),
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
    params.signed_by(&authority()).unwrap().pem().unwrap()
}

#[test]
fn revoked_certificates_are_refused_on_both_sides() {
    let folder = Folder::new();
    let ca = authority();
    folder.write("issuer.crt", &ca.pem());
    for (name, serial) in [("good", [0x11]), ("bad", [0x22]), ("later", [0x33])] {
        let mut params = params();
        params.serial_number = Some(SerialNumber::from_slice(&serial));
        folder.pair(name, &ca, params);
    }
    let info = |pair: &str, list: &str| Info {
        crl_file: folder.path(list),
        ..folder.info(pair, "issuer.crt")
    };
    let reports = Arc::new(Reports::default());
    let server = ServerSide::new(&info("good", "list.crl"), &[]).unwrap();
    let server = server.with_observer(reports.clone());
    let connect = |pair: &str| {
        let client = ClientSide::new(&info(pair, ""), &[]).unwrap();
        handshake(server.config(), client.config(), "localhost").map(drop)
    };
    let missing = format!("open {}: no such file or directory", folder.path("list.crl"));
    assert_eq!(reports.take(), [(Part::Revocations, missing.clone())]);
    assert_eq!(
        connect("good"),
        Err(format!("server: {missing}")),
        "there is no list"
    );
    folder.write("list.crl", &revocations(&[[0x22]]));
    let revoked = |serial: &str| Err(format!("server: transport: certificate serial {serial} revoked"));
    assert_eq!(connect("good"), Ok(()));
    assert_eq!(connect("bad"), revoked("22"));
    folder.write("list.crl", "damaged");
    assert_eq!(connect("good"), Ok(()));
    assert_eq!(connect("bad"), revoked("22"));
    assert_eq!(
        reports.take(),
        [(Part::Revocations, "x509: malformed crl".to_owned())]
    );
    folder.write("list.crl", &revocations(&[[0x33]]));
    assert_eq!(connect("later"), revoked("33"));
    assert_eq!(connect("bad"), Ok(()));
    // Revocation also applies to a certificate that is itself in the trusted CA file, and to an X.509 version 1
    // certificate.
    for (pair, ca) in [("self", "self.crt"), ("v1", "openssl-ca.crt")] {
        let cert = CertificateDer::from_pem_file(folder.path(&format!("{pair}.crt"))).unwrap();
        let (_, cert) = x509_parser::parse_x509_certificate(&cert).unwrap();
        let mut server = folder.info("server", ca);
        server.crl_file = folder.path("one.crl");
        folder.write("one.crl", &revocations::<&[u8]>(&[]));
        let client = folder.info(pair, "ca.crt");
        outcome(&server, &client, "localhost").unwrap();
        folder.write("one.crl", &revocations(&[cert.raw_serial()]));
        let error = outcome(&server, &client, "localhost").unwrap_err();
        assert!(error.contains("revoked"), "{pair}: {error}");
    }
    // Outgoing connections check the revocation list too.
    folder.write("list.crl", &revocations(&[[0x22]]));
    let error = outcome(&info("bad", ""), &info("good", "list.crl"), "localhost").unwrap_err();
    assert_eq!(error, "client: transport: certificate serial 22 revoked");
}

#[test]
fn certificates_must_have_one_of_the_allowed_names() {
    const FAILED: &str = "client certificate authentication failed";
    let folder = Folder::new();
    let ca = authority();
    folder.write("issuer.crt", &ca.pem());
    let mut named = CertificateParams::new(vec!["a.example.com".to_owned(), "127.0.0.1".to_owned()]).unwrap();
    named.distinguished_name.push(DnType::CommonName, "m1");
    folder.pair("m1", &ca, named);
    let mut wild = CertificateParams::new(vec!["*.example.com".to_owned(), "::1".to_owned()]).unwrap();
    wild.distinguished_name.push(DnType::CommonName, "m2");
    folder.pair("m2", &ca, wild);
    folder.pair("server", &ca, params());
    let list = |names: &[&str]| names.iter().map(ToString::to_string).collect::<Vec<_>>();
    for (cns, hostnames, first, second) in [
        (&["m1"][..], &[][..], true, false),
        (&["x", "m2"], &[], false, true),
        (&["M1"], &[], false, false),
        (&[""], &[], false, false),
        // The common name does not count as a host.
        (&[], &["m1"], false, false),
        (&[], &["A.example.com"], true, true),
        (&[], &["b.example.com", "x"], false, true),
        (&[], &["b.a.example.com"], false, false),
        (&[], &["*.example.com"], false, true),
        (&[], &["127.0.0.1"], true, false),
        (&[], &["[::1]"], false, true),
    ] {
        let demanding = Info {
            allowed_cns: list(cns),
            allowed_hostnames: list(hostnames),
            ..folder.info("server", "issuer.crt")
        };
        for (pair, allowed) in [("m1", first), ("m2", second)] {
            let other = folder.info(pair, "issuer.crt");
            let result = outcome(&demanding, &other, "localhost").map(drop);
            let expect = match allowed {
                true => Ok(()),
                false => Err(format!("server: {FAILED}")),
            };
            assert_eq!(result, expect, "{pair}: {cns:?} {hostnames:?}");
            // The lists of allowed names also apply when a client checks a server's certificate.
            let result = outcome(&other, &demanding, if pair == "m1" { "127.0.0.1" } else { "::1" });
            assert_eq!(
                result.is_ok(),
                allowed,
                "{pair}: {cns:?} {hostnames:?}: {result:?}"
            );
        }
    }
    let both = Info {
        allowed_cns: list(&["a", "b"]),
        allowed_hostnames: list(&["c"]),
        ..folder.info("server", "")
    };
    assert_eq!(
        ServerSide::new(&both, &[]).unwrap_err().to_string(),
        "AllowedCNs and AllowedHostnames are mutually exclusive (cns=[\"a\" \"b\"], hostnames=[\"c\"])"
    );
}

#[test]
fn errors_in_files_have_the_texts_of_etcd() {
    let folder = Folder::new();
    folder.write("empty.crt", "");
    folder.write("empty.key", "");
    fs::copy(folder.path("server.key"), folder.path("swapped.crt")).unwrap();
    fs::copy(folder.path("server.crt"), folder.path("swapped.key")).unwrap();
    fs::copy(folder.path("server.crt"), folder.path("no-key.crt")).unwrap();
    fs::copy(folder.path("server.crt"), folder.path("no-key.key")).unwrap();
    let error = |info: &Info| ServerSide::new(info, &[]).unwrap_err().to_string();
    for (pair, text) in [
        ("empty", "tls: failed to find any PEM data in certificate input"),
        (
            "swapped",
            "tls: failed to find certificate PEM data in certificate input, but did find a private key; PEM inputs may have been switched",
        ),
        (
            "no-key",
            "tls: found a certificate rather than a key in the PEM for the private key",
        ),
    ] {
        assert_eq!(error(&folder.info(pair, "")), text, "{pair}");
    }
    let half = Info {
        key_file: String::new(),
        ..folder.info("server", "")
    };
    let cert = folder.path("server.crt");
    assert_eq!(
        error(&half),
        format!("KeyFile and CertFile must both be present[key: , cert: {cert}]")
    );
    let half = Info {
        client_cert_file: "x".into(),
        ..folder.info("server", "")
    };
    assert_eq!(
        error(&half),
        "ClientKeyFile and ClientCertFile must both be present or both absent: key: , cert: x]"
    );
    let missing = error(&folder.info("server", "nowhere.crt"));
    assert!(missing.ends_with("no such file or directory"), "{missing}");
    assert_eq!(
        error(&folder.info("server", "server.key")),
        "x509: malformed tbs certificate"
    );
}

#[test]
fn self_signed_certificates_are_valid_for_their_hosts() {
    let dir = tempfile::tempdir().unwrap();
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap();
    let hosts = ["127.0.0.1", "localhost", "not a name", "localhost"].map(String::from);
    let made = tls::make_self_signed(&hosts, now, 2).unwrap();
    assert_eq!((made.not_after - now).as_secs(), 2 * 365 * 24 * 3600);
    let key = rcgen::KeyPair::from_pem(&made.key).unwrap();
    assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    let path = |name: &str| dir.path().join(name).to_string_lossy().into_owned();
    fs::write(Path::new(&path("cert")), &made.cert).unwrap();
    fs::write(Path::new(&path("key")), &made.key).unwrap();
    let server = Info {
        cert_file: path("cert"),
        key_file: path("key"),
        ..Info::default()
    };
    let client = Info {
        trusted_ca_file: path("cert"),
        ..Info::default()
    };
    for name in ["127.0.0.1", "localhost"] {
        outcome(&server, &client, name).unwrap();
    }
    let error = outcome(&server, &client, "10.0.0.1").unwrap_err();
    assert!(error.contains("x509: certificate is valid for"), "{error}");
}
