//! Tests of a complete server with TLS.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use ::tls::{ClientSide, Info, rustls};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, IsCa, KeyIdMethod,
    KeyPair, RevokedCertParams, SerialNumber, date_time_ymd,
};
use tokio_rustls::TlsConnector;

use super::*;

/// A client that trusts the server's self-signed certificate.
fn side(cert: PathBuf) -> ClientSide {
    let info = Info {
        trusted_ca_file: cert.to_string_lossy().into_owned(),
        ..Info::default()
    };
    ClientSide::new(&info, &["h2", "http/1.1"]).unwrap()
}

fn connection(side: &ClientSide) -> rustls::ClientConnection {
    let mut config = (*side.config()).clone();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    rustls::ClientConnection::new(Arc::new(config), "127.0.0.1".try_into().unwrap()).unwrap()
}

fn get_secure(address: &str, side: &ClientSide, path: &str) -> String {
    let mut connection = connection(side);
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut stream = rustls::Stream::new(&mut connection, &mut socket);
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

impl Client {
    fn connect_secure(address: &str, side: &ClientSide) -> Client {
        let connector = TlsConnector::from(side.config());
        Client::connect_by(address, async move |socket| {
            let name = "127.0.0.1".try_into().unwrap();
            connector.connect(name, socket).await.unwrap()
        })
    }
}

#[test]
fn one_address_serves_tls_and_plain_text() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(
        dir.path(),
        &[
            "--listen-client-urls=https://127.0.0.1:0,http://127.0.0.1:0",
            "--listen-peer-urls=https://127.0.0.1:0",
            "--auto-tls",
            "--peer-auto-tls",
        ],
    );
    let client = side(dir.path().join("fixtures/client/cert.pem"));
    let peer = side(dir.path().join("fixtures/peer/cert.pem"));
    let response = get_secure(&running.client, &client, "/version");
    assert!(
        response.starts_with("HTTP/1.1 200") && response.contains("\"etcdserver\":\"3.7.5\""),
        "{response}"
    );
    let response = get_secure(&running.peer, &peer, "/members");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    assert_eq!(get(&running.client, "/version").0, 200);

    let mut plain = Client::connect(&running.client);
    plain.put("foo", "bar");
    let mut secure = Client::connect_secure(&running.client, &client);
    assert_eq!(secure.get("foo").as_deref(), Some("bar"));
    // Build a response that is larger than the kernel's socket buffers. The server must flush the remainder by itself,
    // without being prompted by another request.
    let value = "x".repeat(1 << 20);
    for at in 0..24 {
        secure.put(&format!("large{at}"), &value);
    }
    let all = pb::RangeRequest {
        key: Bytes::from_static(b"large"),
        range_end: Bytes::from_static(b"largf"),
        ..Default::default()
    };
    let response: pb::RangeResponse = secure.unary("/etcdserverpb.KV/Range", &all).unwrap();
    assert_eq!(response.kvs.len(), 24);
    assert!(response.kvs.iter().all(|kv| kv.value == value));
    drop((plain, secure));
    running.server.stop(TIMEOUT).unwrap();
}

#[test]
fn connections_without_a_valid_handshake_are_closed() {
    let dir = tempfile::tempdir().unwrap();
    let more = ["--listen-client-urls=https://127.0.0.1:0", "--auto-tls"];
    let running = start(dir.path(), &more);
    let cert = dir.path().join("fixtures/client/cert.pem");
    let (client, first) = (side(cert.clone()), fs::read(&cert).unwrap());
    for garbage in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        &[0x80; 100],
        &[22, 3, 1, 0, 5, 1, 2, 3, 4, 5],
    ] {
        let mut socket = TcpStream::connect(&running.client).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.write_all(garbage).unwrap();
        let mut response = Vec::new();
        // Ignore errors, because the server may reset the connection when it closes it with unread data.
        let _ = socket.read_to_end(&mut response);
        assert!(response.len() <= 7, "at most an alert: {response:?}");
    }
    assert!(get_secure(&running.client, &client, "/health").starts_with("HTTP/1.1 200"));
    running.server.stop(TIMEOUT).unwrap();
    drop(running);
    let running = start(dir.path(), &more);
    assert_eq!(fs::read(&cert).unwrap(), first, "the certificate is reused");
    running.server.stop(TIMEOUT).unwrap();
}

/// The flags of a server with a TLS listener of each kind: gRPC only, HTTP only, metrics and peers.
const ALL_KINDS: [&str; 4] = [
    "--listen-client-urls=https://127.0.0.1:0",
    "--listen-client-http-urls=https://localhost:0",
    "--listen-metrics-urls=https://127.0.0.1:0",
    "--listen-peer-urls=https://127.0.0.1:0",
];

/// Writes a CA certificate, the certificates "server", "good" and "bad" with their keys, and a list that revokes
/// "bad".
fn certificates(dir: &Path) {
    let write = |name: &str, text: &str| fs::write(dir.join(name), text).unwrap();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    write("ca.crt", &ca.pem());
    for (name, serial) in [("server", 1_u64), ("good", 2), ("bad", 3)] {
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        params.serial_number = Some(SerialNumber::from(serial));
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        let key = KeyPair::generate().unwrap();
        write(
            &format!("{name}.crt"),
            &params.signed_by(&key, &ca).unwrap().pem(),
        );
        write(&format!("{name}.key"), &key.serialize_pem());
    }
    let list = CertificateRevocationListParams {
        this_update: date_time_ymd(2020, 1, 1),
        next_update: date_time_ymd(2020, 2, 1),
        crl_number: SerialNumber::from(1_u64),
        issuing_distribution_point: None,
        revoked_certs: vec![RevokedCertParams {
            serial_number: SerialNumber::from(3_u64),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    write("list.crl", &list.signed_by(&ca).unwrap().pem().unwrap());
}

/// Connects with the given certificate, and returns the first byte of the response.
fn first_byte(dir: &Path, pair: &str, kind: ListenerKind, address: &str) -> std::io::Result<u8> {
    let file = |name: String| dir.join(name).to_string_lossy().into_owned();
    let info = Info {
        cert_file: file(format!("{pair}.crt")),
        key_file: file(format!("{pair}.key")),
        trusted_ca_file: file("ca.crt".into()),
        ..Info::default()
    };
    let mut connection = connection(&ClientSide::new(&info, &[]).unwrap());
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut stream = rustls::Stream::new(&mut connection, &mut socket);
    stream.write_all(match kind {
        ListenerKind::Client { .. } => b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0",
        _ => b"GET /health HTTP/1.1\r\nhost: x\r\n\r\n",
    })?;
    let mut byte = [0];
    stream.read_exact(&mut byte)?;
    Ok(byte[0])
}

/// GHSA-3wh4-j44w-pg92: etcd ignored the revocation list on a listener that serves only gRPC.
#[test]
fn ghsa_3wh4_j44w_pg92_revoked_certificates_are_refused_on_all_listeners() {
    let dir = tempfile::tempdir().unwrap();
    certificates(dir.path());
    let mut flags: Vec<String> = ALL_KINDS.map(str::to_owned).to_vec();
    for (prefix, who) in [("", "client-"), ("peer-", "peer-")] {
        for (flag, file) in [
            (format!("{prefix}cert-file"), "server.crt"),
            (format!("{prefix}key-file"), "server.key"),
            (format!("{prefix}trusted-ca-file"), "ca.crt"),
            (format!("{who}crl-file"), "list.crl"),
        ] {
            flags.push(format!("--{flag}={}", dir.path().join(file).display()));
        }
    }
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let running = start(&dir.path().join("data"), &flags);
    assert_eq!(running.server.addresses.len(), 4);
    for (kind, address) in &running.server.addresses {
        let good = first_byte(dir.path(), "good", *kind, address);
        assert!(good.is_ok(), "{kind:?}: {good:?}");
        let bad = first_byte(dir.path(), "bad", *kind, address);
        assert!(bad.is_err(), "{kind:?}: {bad:?}");
    }
    running.server.stop(TIMEOUT).unwrap();
}

/// CVE-2026-73500. This test is slow because it has to wait out the 10-second handshake timeout.
#[test]
fn cve_2026_73500_handshakes_that_never_end_are_given_up_on_all_listeners() {
    let dir = tempfile::tempdir().unwrap();
    let flags = [&ALL_KINDS[..], &["--auto-tls", "--peer-auto-tls"]].concat();
    let running = start(dir.path(), &flags);
    let mut sockets = Vec::new();
    for (kind, address) in &running.server.addresses {
        // Send nothing, or the beginning of a handshake.
        for words in [&b""[..], &[22, 3, 1, 2, 0, 1, 0, 1, 252, 3, 3]] {
            let mut socket = TcpStream::connect(address).unwrap();
            socket.set_read_timeout(Some(TIMEOUT)).unwrap();
            socket.write_all(words).unwrap();
            sockets.push((kind, socket));
        }
    }
    assert_eq!(sockets.len(), 8);
    for (kind, mut socket) in sockets {
        let ended = socket.read_to_end(&mut Vec::new());
        let is_reset = |error: &std::io::Error| error.kind() == std::io::ErrorKind::ConnectionReset;
        assert!(
            ended.as_ref().map_or_else(is_reset, |_| true),
            "{kind:?}: {ended:?}"
        );
    }
    running.server.stop(TIMEOUT).unwrap();
}

/// CVE-2018-16886: etcd used the name in the gateway's own certificate as the user of all gateway requests.
#[test]
fn cve_2018_16886_a_certificate_names_no_user_of_the_gateway() {
    let dir = tempfile::tempdir().unwrap();
    certificates(dir.path());
    let file = |name: &str| dir.path().join(name).to_string_lossy().into_owned();
    let (cert, key, ca) = (file("server.crt"), file("server.key"), file("ca.crt"));
    let more = [
        "--listen-client-urls=https://127.0.0.1:0",
        "--client-cert-auth",
        &format!("--cert-file={cert}"),
        &format!("--key-file={key}"),
        &format!("--trusted-ca-file={ca}"),
    ];
    let running = start(&dir.path().join("data"), &more);
    let info = Info {
        cert_file: file("good.crt"),
        key_file: file("good.key"),
        trusted_ca_file: ca,
        ..Info::default()
    };
    let side = ClientSide::new(&info, &["h2", "http/1.1"]).unwrap();
    let mut client = Client::connect_secure(&running.client, &side);
    for name in ["root", "good"] {
        let user = pb::AuthUserAddRequest {
            name: name.to_owned(),
            options: Some(api::authpb::UserAddOptions { no_password: true }),
            ..Default::default()
        };
        let _: pb::AuthUserAddResponse = client.unary("/etcdserverpb.Auth/UserAdd", &user).unwrap();
        let grant = pb::AuthUserGrantRoleRequest {
            user: name.to_owned(),
            role: "root".to_owned(),
        };
        let _: pb::AuthUserGrantRoleResponse =
            client.unary("/etcdserverpb.Auth/UserGrantRole", &grant).unwrap();
    }
    let enable = pb::AuthEnableRequest {};
    let _: pb::AuthEnableResponse = client.unary("/etcdserverpb.Auth/AuthEnable", &enable).unwrap();
    client.put("foo", "bar");
    drop(client);

    let mut connection = connection(&side);
    let mut socket = TcpStream::connect(&running.client).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut stream = rustls::Stream::new(&mut connection, &mut socket);
    let body = r#"{"key":"Zm9v"}"#;
    let head = format!(
        "POST /v3/kv/range HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all((head + body).as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    // The error message explains that the name in the client's own certificate is ignored as well.
    let refused = "CommonName of client sending a request against gateway will be ignored";
    assert!(
        response.starts_with("HTTP/1.1 400") && response.contains(refused),
        "{response}"
    );

    // Nor does the console take that name, since this could be a proxy's certificate.
    let socket = TcpStream::connect(&running.client).unwrap();
    let mut stream = rustls::StreamOwned::new(self::connection(&side), socket);
    let request = "POST /console/api/keys HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\nx-mainstay-console: 1\r\n\
                   content-type: application/json\r\ncontent-length: 2\r\n\r\n{}";
    stream.write_all(request.as_bytes()).unwrap();
    let response = std::io::read_to_string(stream).unwrap();
    assert!(response.starts_with("HTTP/1.1 401"), "{response}");
    running.server.stop(TIMEOUT).unwrap();
}
